"""Predict a decoder's step on a cluster of H100s, plain and with `exchange=`.

    JAX_PLATFORMS=cpu python -m benchmarks.hiding
    JAX_PLATFORMS=cpu python -m benchmarks.hiding --layout fsdp --exchange 8 --gbit 50

It needs the extra plan-gpu, and no GPU. All times are predictions of XLA's cost model,
as `audit(cluster=)` makes them; `python -m benchmarks.gpu` measures the same steps.

    hybrid      FSDP inside a node; the nodes are replicas, and they are the workers
    fsdp        FSDP over all GPUs; weights cross nodes with 8 bits, too
    replicated  each GPU has all parameters

Each row is stored when it is ready, and compiled programs are cached, so an interrupted
run continues. Results of another model or cluster are only stored with --output.
"""

import argparse
import json
import re
import resource
import sys
from pathlib import Path
from typing import Any

import jax

from bagua_jax import planning
from bagua_jax._internal.system.machine import processor
from bagua_jax.planning import _steps
from bagua_jax.wire._audit import assumed_count
from benchmarks.hiding import model, report
from benchmarks.hiding.model import CASES, LAYOUTS, PLAIN, Case, Size

HOME = Path(__file__).parents[2]
RESULTS = HOME / "benchmarks" / "results" / "hiding.json"
FIGURE = HOME / "docs" / "figures" / "hiding.png"
PAGE = HOME / "docs" / "planning.md"
CLUSTER = "4x8:h100"


def predict(
    lowered: jax.stages.Lowered, cluster: planning.Cluster, gbit: float, flags: Any
) -> dict[str, Any]:
    """Return the row of a step on one link, with the best of some sets of flags."""
    tried = []
    for name in flags:
        begin = _cpu_seconds()
        step, compiled = _steps.predict(
            lowered, cluster, planning.Constants(gbit / 8), name
        )
        spent = None if compiled.from_cache else round(_cpu_seconds() - begin, 1)
        tried.append((step, compiled, spent))
    step, compiled, spent = min(tried, key=lambda found: found[0].seconds)
    steps = [found[0] for found in tried]
    between = assumed_count(compiled).bytes_between(cluster.nodes)
    return {
        "ms": round(1e3 * step.seconds, 1),
        "waiting_ms": round(1e3 * step.waiting, 1),
        "flags": step.flags,
        "ms_by_flags": {x.flags: round(1e3 * x.seconds, 1) for x in steps},
        "memory_gb": round(step.memory / 1e9, 2),
        "between_gb": round(between / 1e9, 3),
        "compile_s": spent,
        "ms_on_links": [round(1e3 * _steps.fastest(steps, x), 1) for x in report.LINKS],
    }


def _cpu_seconds() -> float:
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def dump(found: dict[str, Any]) -> str:
    """Write results as JSON, with one line for each row."""
    head = json.dumps({k: v for k, v in found.items() if k != "rows"})[:-1]
    rows = ",\n".join(map(json.dumps, found["rows"]))
    return f'{head}, "rows": [\n{rows}\n]}}\n'


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.hiding",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add, names = parser.add_argument, [name.split()[0] for name in model.EXCHANGES]
    add("--layout", nargs="+", choices=LAYOUTS, default=[*LAYOUTS])
    add("--exchange", nargs="+", choices=names, default=names, help="8 and 4 are bits")
    add("--loop", nargs="+", choices=["scan", "python"], default=["scan", "python"])
    add("--gbit", nargs="+", type=float, help="between nodes, per GPU")
    add("--flags", nargs="+", choices=_steps.FLAGS, help="try only these sets")
    add("--cluster", default=CLUSTER)
    for name in "layers", "width", "tokens":
        add(f"--{name}", type=int, default=Size._field_defaults[name])
    add("--timeline", action="store_true", help="print each collective of each row")
    add("--show", action="store_true", help="only print and draw the stored results")
    add("--output", type=Path, metavar="FILE", help="also writes the figure next to it")
    args = parser.parse_args()
    args.size = size = Size(
        args.layers, args.width, args.tokens, min(args.tokens, 2048)
    )
    if min(size) < 1 or size.width % size.head or size.tokens % size.length:
        parser.error("--width must be a multiple of 128, and --tokens of 2048 or below")
    return args


def main() -> None:
    args = arguments()
    cluster = planning.Cluster.parse(args.cluster)
    about = {
        "cluster": cluster.text,
        "size": args.size._asdict(),
        "jax": jax.__version__,
    }
    is_usual = (cluster.text, args.size, args.flags) == (CLUSTER, Size(), None)
    output = args.output or (RESULTS if is_usual else None)
    stored = json.loads(output.read_text()) if output and output.exists() else {}
    if args.show and not stored:
        sys.exit("hiding: --show needs stored results; name their file with --output.")
    if not args.show and any(stored.get(k) != v for k, v in about.items()):
        stored = about | {"compiled_on": processor(), "rows": []}
    rows = {(Case(*row["case"]), row["gbit"]): row for row in stored["rows"]}
    for case, speeds in {} if args.show else CASES.items():
        is_chosen = (
            case.layout in args.layout
            and case.exchange.split()[0] in args.exchange
            and ("scan" if case.scanned else "python") in args.loop
        )
        if not is_chosen:
            continue
        lowered, flags = (
            model.lower(args.size, case, cluster),
            args.flags or _steps.FLAGS,
        )
        if not (args.flags or case.scanned or case.exchange == PLAIN):
            flags = ["default"]  # the others only move collectives in loops
        for gbit in args.gbit or speeds:
            print(f"{case}, {gbit:g} Gbit/s ...", end=" ", flush=True)
            row = {"case": case, "gbit": gbit} | predict(lowered, cluster, gbit, flags)
            print(", ".join(f"{ms} ms ({k})" for k, ms in row["ms_by_flags"].items()))
            if args.timeline:
                links = planning.Constants(gbit / 8)
                compiled = _steps.predict(lowered, cluster, links, row["flags"])[1]
                print(planning.timeline(compiled))
            if case.exchange != PLAIN:  # only the plain step tries all flags again
                flags = [row["flags"]]
            before = rows.get((case, gbit), {})
            if row["compile_s"] is None and before.get("ms") == row["ms"]:
                row["compile_s"] = before["compile_s"]
            rows[case, gbit] = row
            order = sorted(rows, key=lambda key: ([*CASES].index(key[0]), -key[1]))
            stored["rows"] = [rows[key] for key in order]
            if output:
                output.write_text(dump(stored))
    print(f"\n{report.table(stored)}")
    if output:
        figure = FIGURE if output == RESULTS else output.with_suffix(".png")
        report.draw(stored, figure)
        print(f"\nwritten: {output}, {figure}")
    if output == RESULTS:
        old = re.compile(r"^\| step \| Gbit/s .*\n(\|.*\n)*", re.MULTILINE)
        PAGE.write_text(
            old.sub(report.markdown(stored), PAGE.read_text("utf-8")), "utf-8"
        )


if __name__ == "__main__":
    main()
