"""Time eight replicas of a decoder with DiLoCo on one device, against the peers.

``python -m benchmarks.one_gpu`` has two parts:

- **studies**: ``bagua-jax run`` with its defaults, against a loop over replicas in
  plain JAX, and with ``--exogym`` against EXO Gym and its nanoGPT.
- **turns**: simulated workers at once and in turn, around the size at which the
  library changes from one to the other.
"""

import argparse
import json
import sys
from pathlib import Path

import jax
from rich.console import Console
from rich.table import Table

from bagua_jax._internal.system.machine import keep_freed_memory, processor
from benchmarks.one_gpu import peers, turns
from benchmarks.one_gpu.study import STEPS, STUDIES


def studies(names: list[str], entrants: dict, console: Console) -> dict:
    table = Table("study", "program", "step, s", "to ours", "whole run, s", "to ours")
    table.caption = f"A whole run has {STEPS} steps. Above 1, ours is faster."
    found: dict = {name: {} for name in names}
    for name in names:
        for label, peer in entrants.items():
            with console.status(f"{name}: {label}"):
                times = peers.measure(peer, name)
            found[name][label] = times._asdict()
            ours = peers.Times(**found[name][peers.OURS])
            step = f"{times.step:.3f}", f"{times.step / ours.step:.2f}"
            whole = f"{times.whole:.1f}", f"{times.whole / ours.whole:.2f}"
            table.add_row(name, label, *step, *whole)
            console.print(f"{name}, {label}: {step[0]} s a step, {whole[0]} s in all")
    console.print(table)
    return found


def of_turns(console: Console) -> list[dict]:
    keep_freed_memory()  # as a run does
    table = Table("model", "products, MB", "at once, ms", "in turn, ms", "chosen")
    rows = list(turns.rows())
    for row in rows:
        ms = (f"{1e3 * seconds:.2f}" for seconds in row["seconds"].values())
        size = f"{row['product_bytes'] / 2**20:.1f}"
        table.add_row(row["name"], size, *ms, row["chosen"])
    console.print(table)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parts = ["studies", "turns"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument(
        "--studies",
        nargs="+",
        choices=STUDIES,
        default=["small", "medium", "vocabulary"],
    )
    parser.add_argument("--exogym", type=Path, help="a checkout of EXO Gym")
    parser.add_argument("--torch", default=sys.executable, help="a Python for EXO Gym")
    parser.add_argument("--output", type=Path, help="write the results to this file")
    args = parser.parse_args()
    console, entrants = Console(), dict(peers.IN_JAX)
    if args.exogym:
        entrants["EXO Gym"] = peers.exogym(args.exogym, args.torch)
    found = {"machine": processor(), "jax": jax.__version__}
    if "studies" in args.parts:  # first: until then this process takes no GPU
        found["studies"] = studies(args.studies, entrants, console)
    if "turns" in args.parts:
        found["turns"] = of_turns(console)
    found["device"] = jax.devices()[0].device_kind
    if args.output:
        args.output.write_text(json.dumps(found, indent=1) + "\n")


if __name__ == "__main__":
    main()
