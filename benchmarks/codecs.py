"""Cost of codecs on a CPU: compressing and decompressing 25 million elements.

``python benchmarks/codecs.py`` measures every codec on a vector in four parts, as
exchanges compress it, and compares the codec with a plain copy of the vector. As in
real models, the length of a part is not a multiple of 2, 32 or 512. It reports:

- CPU time of compress and of decompress, as multiples of the time of a copy: the
  minimum and the median of interleaved repeats. The time is summed over XLA's threads,
  so load on the machine changes it little. The process keeps the memory that it frees;
  otherwise a copy takes several times longer, because it writes to new pages;
- bytes that the compiled compress accesses, as multiples of the vector's size (XLA's
  ``cost_analysis``), and its temporary memory (``memory_analysis``);
- the cost of the reductions that check whether values are finite, compared with
  ``jnp.max`` and ``jnp.min``, which drop NaNs on XLA:CPU.

``--before PATH`` measures another checkout of the package as well, alternating with
this one, and adds the ratio of its CPU time to ours::

    git worktree add /tmp/before 2ad59cb
    python benchmarks/codecs.py --before /tmp/before
    git worktree remove /tmp/before

Prints a table; writes benchmarks/results/codecs.json.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from importlib import metadata
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

HOME = Path(__file__).parents[1]
RESULT = HOME / "benchmarks" / "results" / "codecs.json"
CODECS: dict[str, tuple[str, tuple]] = {
    "minmax_uint8": ("minmax_uint8", ()),
    "blockwise 8": ("blockwise", (8,)),
    "blockwise 4": ("blockwise", (4,)),
    "qsgd l2": ("qsgd", (127,)),
    "qsgd max": ("qsgd", (7, "max", 512)),
    "terngrad": ("terngrad", ()),
    "natural": ("natural", ()),
    "sign": ("sign", ()),
    "topk 1 %": ("topk", (0.01,)),
    "block_topk 1 %": ("block_topk", (0.01,)),
    "randk 1 %": ("randk", (0.01,)),
    "dct_topk": ("dct_topk", ()),
    "hadamard sign": ("hadamard", ()),
    "powersgd 2": ("powersgd", (2,)),
    "bfloat16": ("cast", ("bfloat16",)),
}
PARTS = 4
# These codecs take tens of seconds, so they get a third of the repeats.
SLOW = ("randk 1 %",)


# --- one checkout, in its own process -------------------------------------------------


def serve(size: int, into_new_pages: bool) -> None:
    """Read program names from standard input; run each once and print its cost."""
    import jax
    import jax.numpy as jnp

    from bagua_jax import compressors
    from bagua_jax._internal.system.machine import keep_freed_memory
    from bagua_jax.compressors import numerics

    if not into_new_pages:
        keep_freed_memory()  # as the training commands do
    x = jax.random.normal(jax.random.key(0), (size,))
    parts = x.reshape(PARTS, -1)
    keys = jax.random.split(jax.random.key(1), PARTS)
    programs: dict[tuple[str, str], Any] = {}

    def make(name: str, what: str) -> tuple[Any, tuple]:
        if name == "copy":
            return jax.jit(jnp.copy), (x,)
        if name == "finite":
            return jax.jit(reductions(what)), (x,)
        factory, arguments = CODECS[name]
        c = compressors.REGISTRY[factory](*arguments)
        state = c.init(parts[0])
        encode = jax.jit(jax.vmap(lambda key, x: c.compress(key, x, state)[0]))
        if what == "compress":
            return encode, (keys, parts)
        decode = jax.jit(jax.vmap(lambda payload: c.decompress(payload, parts[0])))
        return decode, (encode(keys, parts),)

    def reductions(what: str):
        plain = {
            "jnp.max |x|": lambda x: jnp.max(jnp.abs(x)),
            "jnp.min, jnp.max": lambda x: (jnp.min(x), jnp.max(x)),
            "jnp of rows": lambda x: (jnp.min(rows(x), -1), jnp.max(rows(x), -1)),
        }
        if what in plain:
            return plain[what]
        return {
            "largest_magnitude": numerics.largest_magnitude,
            "extrema": numerics.extrema,
            "extrema of rows": lambda x: numerics.extrema(rows(x)),
            "all_finite": numerics.all_finite,
        }[what]

    def rows(x):
        return x[: size - size % 500].reshape(-1, 500)

    for line in sys.stdin:
        name, what = json.loads(line)
        if (name, what) not in programs:
            program, args = make(name, what)
            compiled = program.lower(*args).compile()
            # Keep only the last program, to save memory.
            programs = {(name, what): (compiled, args)}
            jax.block_until_ready(compiled(*args))
        compiled, args = programs[name, what]
        start = time.process_time()
        jax.block_until_ready(compiled(*args))
        seconds = time.process_time() - start
        cost = compiled.cost_analysis() or {}
        memory = compiled.memory_analysis()
        answer = {
            "seconds": seconds,
            "bytes": cost.get("bytes accessed", 0.0) / (4 * size),
            "temporary": memory.temp_size_in_bytes / (4 * size),
        }
        print(json.dumps(answer), flush=True)


class Side:
    """A child process that measures programs with one checkout of the package."""

    def __init__(self, home: Path, size: int, *options: str):
        environment = {**os.environ, "PYTHONPATH": str(home), "JAX_PLATFORMS": "cpu"}
        command = [sys.executable, __file__, "--serve", str(size), *options]
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            text=True,
        )

    def measure(self, name: str, what: str) -> dict[str, float]:
        """Run a program once."""
        assert self.process.stdin is not None and self.process.stdout is not None
        print(json.dumps([name, what]), file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        if not answer:
            raise SystemExit(f"{name} {what} failed in {self.process.args}.")
        return json.loads(answer)

    def close(self) -> None:
        """End the process."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        self.process.wait()


# --- both checkouts, alternating ------------------------------------------------------


def in_turns(sides: dict[str, Side], name: str, what: str, repeats: int) -> dict:
    """Measure one program with all checkouts, alternating between them."""
    found: dict[str, list[dict[str, float]]] = {side: [] for side in sides}
    for _ in range(repeats):
        for side, process in sides.items():
            found[side].append(process.measure(name, what))
    return {
        side: {
            **rows[-1],
            "seconds": min(row["seconds"] for row in rows),
            "median": statistics.median(row["seconds"] for row in rows),
        }
        for side, rows in found.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--size", type=int, default=25_000_012)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--before", type=Path, help="another checkout to compare with")
    parser.add_argument("--only", nargs="*", help="names of codecs, or 'finite'")
    parser.add_argument("--serve", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--into-new-pages", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.size % PARTS:
        parser.error(f"--size must be a multiple of {PARTS}.")
    if options.serve:
        serve(options.serve, options.into_new_pages)
        return
    from bagua_jax._internal.system.machine import processor

    sides = {"now": Side(HOME, options.size)}
    if options.before:
        sides["before"] = Side(options.before.resolve(), options.size)
    plain = Side(HOME, options.size, "--into-new-pages")
    copies = copying(sides["now"]), copying(plain)
    plain.close()
    load = os.getloadavg()
    wanted = [name for name in CODECS if not options.only or name in options.only]
    try:
        rows = measure_all(sides, wanted, options.repeats)
        finite = {}
        if not options.only or "finite" in options.only:
            finite = measure_reductions(sides["now"], options.repeats)
    finally:
        for side in sides.values():
            side.close()
    result = {
        "machine": processor(),
        "load": [load, os.getloadavg()],
        "jax": metadata.version("jax"),
        "elements": options.size,
        "repeats": options.repeats,
        "copy": copies[0],
        "copy into new pages": copies[1],
        "codecs": rows,
        "reductions": finite,
    }
    show(result)
    if not options.only:
        RESULT.write_text(json.dumps(result, indent=1) + "\n")


def copying(side: Side) -> float:
    return min(side.measure("copy", "")["seconds"] for _ in range(3))


def measure_all(sides: dict[str, Side], wanted: list[str], repeats: int) -> list[dict]:
    rows = []
    for name in wanted:
        row: dict[str, Any] = {"codec": name, "copy": copying(sides["now"])}
        for what in ("compress", "decompress"):
            times = -(-repeats // 3) if name in SLOW else repeats
            row[what] = in_turns(sides, name, what, times)
        rows.append(row)
        print(name, json.dumps(row["compress"]), file=sys.stderr)
    return rows


def measure_reductions(side: Side, repeats: int) -> dict[str, dict]:
    forms = (
        "jnp.max |x|",
        "largest_magnitude",
        "all_finite",
        "jnp.min, jnp.max",
        "extrema",
        "jnp of rows",
        "extrema of rows",
    )
    found: dict[str, list[dict]] = {form: [] for form in forms}
    for _ in range(repeats):
        for form in forms:
            found[form].append(side.measure("finite", form))
    return {
        form: {**rows[0], "seconds": min(row["seconds"] for row in rows)}
        for form, rows in found.items()
    }


def show(result: dict) -> None:
    """Print the table of codecs and the table of reductions."""
    title = (
        f"{result['elements']:,} elements; {result['machine']}; load {result['load']}"
    )
    console = Console()
    table = Table(title=title)
    heads = ("codec", "encode", "was/now", "decode", "was/now", "bytes", "temporary")
    for column in heads:
        table.add_column(column, no_wrap=True)
    for row in result["codecs"]:
        cells = []
        for what in ("compress", "decompress"):
            now = row[what]["now"]["seconds"]
            before = row[what].get("before")
            cells.append(f"{now / row['copy']:.1f}")
            cells.append(f"{before['seconds'] / now:.2f}" if before else "")
        cost = row["compress"]["now"]
        table.add_row(
            row["codec"], *cells, f"{cost['bytes']:.1f}", f"{cost['temporary']:.2f}"
        )
    console.print(table)
    ms = (1e3 * result[k] for k in ("copy", "copy into new pages"))
    console.print(
        "Times are multiples of the time of a plain copy. "
        "Bytes and memory of encoding are multiples of the vector's size."
    )
    console.print("A copy takes {:.0f} ms, and {:.0f} into new pages.".format(*ms))
    table = Table(title="reductions alone")
    for column in ("form", "CPU ms", "bytes", "temporary"):
        table.add_column(column, no_wrap=True)
    for form, cost in result["reductions"].items():
        table.add_row(
            form,
            f"{1e3 * cost['seconds']:.1f}",
            f"{cost['bytes']:.1f}",
            f"{cost['temporary']:.2f}",
        )
    console.print(table)


if __name__ == "__main__":
    main()
