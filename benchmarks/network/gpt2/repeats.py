"""Time DiLoCo against torchft and PyTorch, in alternating repeats.

The two cases of a pair stay loaded and take turns, which needs 16 GB of memory. DDP
mostly waits for the link, and runs alone. A repeat is a round of local steps, or one
step of DDP, and every second repeat reverses the order. The steps to DDP's loss are
read from the stored curves of ``python -m benchmarks.network.gpt2``, because losses do
not depend on the link. A ratio compares the turns of one repeat. Most steps of a round
exchange nothing, so its median step shows how fast each side computes.
"""

import argparse
import itertools
import json
import os
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console

from benchmarks.network import lab, machine
from benchmarks.network.gpt2 import __main__ as pairs
from benchmarks.network.gpt2 import problem, report
from benchmarks.network.versus_ddp import ROOT, Side, keep

RESULTS = pairs.RESULTS.with_stem("gpt2_repeats")
OURS = "background_4bit"
CASES = {
    OURS: "bagua_jax: 4-bit streaming DiLoCo",
    "torchft": report.BARS["torchft"],
    "ddp": report.BARS["ddp"],
}
PLAIN = {"diloco": "bagua_jax: DiLoCo", "post_local_sgd": report.BARS["post_local_sgd"]}
# The cases that take turns, and their links.
RUNS = {
    (OURS, "torchft"): report.NETWORKS,
    ("ddp",): report.NETWORKS,
    tuple(PLAIN): report.NETWORKS[:1],
}


def measure(
    cases: Sequence[str],
    networks: Sequence[str],
    settings: problem.Settings,
    repeats: int,
) -> dict[str, dict]:
    """Let some cases take turns; return ``Training.times`` of each."""
    console = Console(highlight=False)
    there = lab.Lab(problem.WORKERS, lab.NETWORKS[pairs.FAST])
    with there, tempfile.TemporaryFile("a+b") as log:
        trainings = {}
        for case in cases:
            console.print(f"starting {case}")
            side = Side(there, pairs.worker_of(case), log)
            one = pairs.Training(case, side, there, settings, console, evaluates=False)
            if case == OURS:
                one.settle(pairs.FAST)
            else:
                one.advance(max(pairs.WARM_UP, one.turn))
            trainings[case] = one
        for network in networks:
            there.reshape(lab.NETWORKS[network])
            there.verify()
            for repeat in range(repeats):
                for one in list(trainings.values())[:: -1 if repeat % 2 else 1]:
                    one.advance(one.turn, network)
    return {case: one.times for case, one in trainings.items()}


def stored_steps() -> dict[str, float | None]:
    """Return the steps that each case needs for DDP's last loss."""
    facts = json.loads(pairs.RESULTS.read_text())
    _, target = report.curve(facts, "ddp")[-1]
    curves = {case: report.curve(facts, case) for case in CASES | PLAIN}
    return {case: report.steps_to(curve, target) for case, curve in curves.items()}


def to_loss(facts: dict, case: str, network: str) -> list[float]:
    """Return the seconds to DDP's loss, by the step time of each repeat."""
    return [facts["steps"][case] * s for s in facts["times"][case][network]["seconds"]]


def table(facts: dict) -> str:
    """Return medians with their ranges, in Markdown."""

    def cell(values, form):
        middle = statistics.median(values)
        return f"{middle:{form}} ({min(values):{form}} to {max(values):{form}})"

    lines = ["| link | case | median step | s per step | s to loss | ours / theirs |"]
    lines.append("|---|---|--:|--:|--:|--:|")
    for cases, network in itertools.product((CASES, PLAIN), report.NETWORKS):
        first, title = next(iter(cases)), report.RATES[network]
        if network not in facts["times"].get(first, {}):
            continue
        ours = to_loss(facts, first, network)
        for case, name in cases.items():
            own = to_loss(facts, case, network)
            ratios = [a / b for a, b in zip(ours, own, strict=True)]
            ratio = "" if case == first else cell(ratios, ".3f")
            times = facts["times"][case][network]
            median = statistics.median(times["medians"])
            step = f"{median:.2f} | {cell(times['seconds'], '.2f')}"
            seconds = statistics.median(own)
            lines.append(f"| {title} | {name} | {step} | {seconds:,.0f} | {ratio} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--repeats", type=int, default=3, help="on each link; 0 only reports")
    add("--tiny", action="store_true", help="try the setup with a tiny random model")
    add("--out", type=Path, default=RESULTS)
    given = parser.parse_args()
    if given.tiny and given.out == RESULTS:
        parser.error("--tiny needs --out, such as --out tiny.json.")
    if given.repeats:
        settings = problem.TINY if given.tiny else problem.Settings()
        problem.provide(settings, ROOT)
        lab.enter()
        os.environ["OMP_NUM_THREADS"] = "1"
        times = {}
        for cases, networks in RUNS.items():
            times |= measure(cases, networks, settings, given.repeats)
        facts = {
            "machine": machine.describe("torchft", "transformers"),
            "date": time.strftime("%Y-%m-%d"),
            "settings": settings._asdict(),
            "steps": stored_steps(),
            "times": times,
            "load_average": os.getloadavg(),
        }
        keep(facts, given.out)
    facts = json.loads(given.out.read_text())
    print(f"{facts['machine']}\n\n{table(facts)}\n\nSee {given.out}.")


if __name__ == "__main__":
    main()
