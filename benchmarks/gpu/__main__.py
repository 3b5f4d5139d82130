"""Find out whether this package is right and fast on a GPU.

``make gpu`` installs what it needs, and runs it. benchmarks/README.md describes the
parts. It prints one table, and writes benchmarks/results/gpu_NAME.json, where NAME is
the device's name. A part that cannot run on a machine says why, and is not counted as
passed. The exit status is 1 if a result is wrong, or if a part fails or ends early.
"""

import argparse
import collections
import json
import os
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import jax
from rich.console import Console
from rich.table import Table
from rich.text import Text

from bagua_jax._internal.system.machine import processor
from benchmarks.gpu import parts, rows
from benchmarks.gpu.parts import PARTS
from benchmarks.hiding import measured

_STYLES = {rows.PASSED: "green", rows.FAILED: "bold red", rows.NOT_RUN: "yellow"}
_CORES_OF_A_CHECK = 2


def run(names: list[str], minutes: float, flags: list[str]) -> dict[str, Any]:
    """Run the checks side by side, and then each timed part alone.

    Time that a part does not need goes to the next.
    """
    progress, found = Console(stderr=True), {}
    checks = [name for name in names if not PARTS[name].is_timed]
    timed = [[name] for name in names if PARTS[name].is_timed]
    at_once = max((os.cpu_count() or 1) // _CORES_OF_A_CHECK, 1)
    end = time.monotonic()

    def start(name):
        found[name] = parts.start(name, max(end - time.monotonic(), 0), *flags)
        progress.print(f"{name}: {found[name]['seconds']:.0f} s", highlight=False)

    for group in filter(None, [checks, *timed]):
        end += 60 * minutes * PARTS[group[0]].share
        with progress.status(", ".join(group)), ThreadPoolExecutor(at_once) as pool:
            list(pool.map(start, group))
    return {name: found[name] for name in names}


def table(found: dict[str, Any], device: str) -> Table:
    """Return a row for each case, and the counts of the verdicts below."""
    shown = Table("part", "case", "verdict", "result", title=device)
    for name, part in found.items():
        for k, row in enumerate(part["rows"]):
            verdict = Text(row["verdict"], _STYLES.get(row["verdict"], ""))
            shown.add_row(name * (k == 0), row["name"], verdict, Text(row["result"]))
        shown.add_section()
    shown.caption = ", ".join(f"{n} {name}" for name, n in verdicts(found).items())
    return shown


def verdicts(found: dict[str, Any]) -> collections.Counter[str]:
    return collections.Counter(x["verdict"] for p in found.values() for x in p["rows"])


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--size", choices=rows.SIZES, help="by default the largest that fits")
    add("--minutes", type=float, default=30.0, help="time limit of the default parts")
    add("--parts", nargs="+", choices=PARTS, default=[*PARTS][:-1])
    add("--gpus", type=int, default=0, help="of all processes, if several")
    add("--network", default="", help="between hosts: a preset or a file")
    add("--ports", type=int, default=1, help="network cards per host")
    add("--per-node", type=int, default=8, help="GPUs per host")
    add("--output", type=Path, help="write the results to this file")
    add("--work", choices=PARTS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.gpus and not args.work and args.parts != ["steps"]:
        parser.error("--gpus needs --parts steps, because the other parts use one host")
    if Path(args.network).is_file():
        args.network = str(Path(args.network).resolve())
    return args


def main() -> None:
    args = _arguments()
    if args.work:
        if args.gpus and args.network:
            measured.tell_xla(args.gpus, args.per_node, args.network, args.ports)
        parts.work(args.work, args.size, args.gpus, args.network, args.ports)
        return
    passed_on = "size", "gpus", "network", "ports", "per_node"
    flags = [f"--{k.replace('_', '-')}={x}" for k in passed_on if (x := vars(args)[k])]
    found = run(args.parts, args.minutes, flags)
    about = next((part["about"] for part in found.values() if part["about"]), {})
    has_failed = bool(verdicts(found)[rows.FAILED])
    if about.pop("process", 0) and not has_failed:
        return  # the first process reports for all
    device = about.get("device", "unknown")
    name = re.sub(r"\W+", "_", device.lower())
    output = args.output or parts.HOME / f"benchmarks/results/gpu_{name}.json"
    whole = {**about, "machine": processor(), "jax": jax.__version__, "parts": found}
    output.write_text(json.dumps(whole, indent=1) + "\n")
    Console().print(table(found, device))
    if about.get("platform") == "cpu":
        print("JAX found no GPU, so this says nothing about one. Try bagua-jax doctor.")
    print(f"The numbers are in {output}.")
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
