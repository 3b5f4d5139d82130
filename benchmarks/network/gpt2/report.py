"""Tables, goals and the figure, from stored results."""

import itertools
import statistics
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console
from rich.table import Table

from bagua_jax.experiments._reports.drawing.figures import drawing
from benchmarks.network.gpt2 import ours, problem

RATES = {"1gbit": "1 Gbit/s", "100mbit": "100 Mbit/s"}
NETWORKS = tuple(RATES)
# A link as between two homes. Only the steps of one pair are timed there.
HOME, HOME_PAIR = "20mbit-30ms", ("background_4bit_long", "post_local_sgd_long")
TITLES = RATES | {HOME: "20 Mbit/s, 30 ms"}
ALONE = (("alone", "torch_alone"),)
PAIRS = (
    ("exact", "ddp"),
    ("bfloat16", "ddp_fp16"),
    ("bytegrad", "ddp_fp16"),
    ("powersgd", "ddp_powersgd"),
    ("fsdp", "fsdp2"),
    ("fsdp_8bit", "fsdp2_bf16"),
    ("diloco", "post_local_sgd"),
    ("streaming_diloco_4bit", "post_local_sgd"),
    ("background_4bit", "torchft"),
    ("background_exact", "torchft"),
)
BARS = {
    "ddp": "PyTorch: DDP",
    "ddp_fp16": "PyTorch: float16 hook",
    "ddp_powersgd": "PyTorch: PowerSGD hook",
    "post_local_sgd": "PyTorch: post-local SGD",
    "torchft": "torchft: streaming DiLoCo",
    "bytegrad": "bagua_jax: bytegrad, 8 bits",
    "powersgd": "bagua_jax: PowerSGD",
    "background_exact": "bagua_jax: streaming DiLoCo",
    "background_4bit": "bagua_jax: the same with 4 bits",
}
# The README's cases, all of which are ours.
HEADLINE = {
    "exact": "plain all-reduce",
    "bytegrad": "8-bit gradients",
    "powersgd": "PowerSGD",
    "background_4bit": "4-bit streaming DiLoCo",
}
# Our exchanges of whole gradients are also compared with PyTorch's fastest at 1 Gbit/s.
GRADIENTS, HOOK = ("exact", "bfloat16", "bytegrad", "powersgd"), "ddp_fp16"
COMPRESSED_FSDP = ("fsdp_8bit", "fsdp2_bf16")
# These cases compute DDP's losses. Their first evaluations are checked against DDP's,
# and then DDP's curve is used for them.
EXACT, ROUNDING = ("exact", "fsdp", "fsdp2"), 1e-4
# PyTorch's PowerSGD hook must start with exact steps; ours need not.
STARTS_AS = {"ddp_powersgd": "ddp"}


class Goal(NamedTuple):
    """A ratio of ours to theirs, and its highest acceptable value."""

    network: str
    what: str
    ratio: float
    at_most: float


def key(pair: tuple[str, str]) -> str:
    """Return the name under which the times of a pair are stored."""
    return " / ".join(pair)


def rows_of(facts: dict, network: str, case: str, beside: str = "") -> list[dict]:
    """Return a case's measurements: one for each run, or for each with ``beside``."""
    runs = [pair["cases"] for pair in facts["times"].get(network, {}).values()]
    return [run[case] for run in runs if case in run and (beside or case) in run]


def step_seconds(
    facts: dict, network: str, case: str, beside: str = ""
) -> float | None:
    """Return the median of the case's fastest run, or None if it has no run."""
    rows = rows_of(facts, network, case, beside)
    return min((statistics.median(row["seconds"]) for row in rows), default=None)


def differing(facts: dict) -> list[str]:
    """Find exact cases whose losses are not DDP's."""
    expected = dict(facts["curves"].get("ddp", []))
    return [
        f"{case}: {loss} after {step} steps, ddp {expected[step]}"
        for case in EXACT
        for step, loss in facts["curves"].get(case, [])
        if expected.get(step) and abs((loss or 0) / expected[step] - 1) > ROUNDING
    ]


def curve(facts: dict, case: str) -> list:
    """Return the (step, held-out loss) of a case; a loss of None is not finite."""
    curves = facts["curves"]
    same = case in EXACT and case in curves and not differing(facts)
    return curves.get("ddp" if same else case, [])


def last_loss(facts: dict, case: str) -> float | None:
    """Return the loss after as many steps as DDP takes."""
    return dict(curve(facts, case)).get(facts["settings"]["steps"])


def steps_to(losses: list, target: float) -> float | None:
    """Return the steps to a loss, or None if it is never reached or training diverges.

    Steps are interpolated between evaluations, or a case that misses the target by a
    rounding error would pay for a whole round.
    """
    if any(loss is None for _, loss in losses):
        return None
    for (start, before), (end, after) in itertools.pairwise(losses):
        if after <= target < before:
            return start + (end - start) * (before - target) / (before - after)
    return None


def seconds_of(
    facts: dict, network: str, case: str, steps: float | None
) -> float | None:
    """Return the time of a case's first steps, or None if it cannot be computed."""
    own = step_seconds(facts, network, case)
    first = step_seconds(facts, network, STARTS_AS.get(case, case))
    if steps is None or own is None or first is None:
        return None
    return steps * own + min(steps, problem.EXACT_STEPS) * (first - own)


def seconds_to_target(facts: dict, network: str, case: str) -> float | None:
    """Return the time until a case first has DDP's last loss, or None."""
    target = last_loss(facts, "ddp")
    steps = None if target is None else steps_to(curve(facts, case), target)
    return seconds_of(facts, network, case, steps)


def goals(facts: dict) -> list[Goal]:
    """Return the ratios of all goals whose parts are measured."""
    found = []
    for network, times in facts["times"].items():
        for pair in PAIRS:
            if key(pair) in times:
                cases = times[key(pair)]["cases"]
                one, other = (statistics.median(cases[c]["seconds"]) for c in pair)
                most = 0.6 if (network, pair) == ("100mbit", COMPRESSED_FSDP) else 1.0
                found.append(Goal(network, f"step: {key(pair)}", one / other, most))
                if pair[0] == "powersgd" and HOOK in cases:
                    ratio = one / statistics.median(cases[HOOK]["seconds"])
                    found.append(Goal(network, f"step: powersgd / {HOOK}", ratio, 1.0))
        # A best case is only known after all cases have run.
        if all(key(p) in times and curve(facts, c) for p in PAIRS for c in p):
            best = []
            for side in zip(*PAIRS, strict=True):
                ends = {c: seconds_to_target(facts, network, c) for c in side}
                best += sorted((s, c) for c, s in ends.items() if s)[:1]
            if len(best) == 2:
                what = f"time to DDP's last loss: {best[0][1]} / {best[1][1]}"
                found.append(Goal(network, what, best[0][0] / best[1][0], 1 / 1.5))
        found += _background_goals(facts, network)
    one, other = (last_loss(facts, case) for case in COMPRESSED_FSDP)
    if one and other:
        found.append(Goal("any", f"loss: {key(COMPRESSED_FSDP)}", one / other, 1.01))
    return found


def _background_goals(facts: dict, network: str) -> list[Goal]:
    """Return the goals of the background case with the fastest step on a network."""
    runs = [
        (name, run["cases"])
        for run in facts["times"][network].values()
        for name in run["cases"]
        if name in ours.CASES and ours.CASES[name].background
    ]
    if not runs:
        return []

    def median(cases, name):
        return statistics.median(cases[name]["seconds"])

    name, cases = min(runs, key=lambda r: median(r[1], r[0]) / median(r[1], "alone"))
    (other,) = set(cases) - set(ours.CASES)
    own, peak = median(cases, name), cases[name]["peak_bytes"]
    theirs = max(row["peak_bytes"] for row in rows_of(facts, network, other))
    found = [
        Goal(network, f"step: {name} / alone", own / median(cases, "alone"), 1.1),
        Goal(network, f"peak memory: {name} / {other}", peak / theirs, 1.0),
    ]
    if predicted := facts["predicted"].get(network, {}).get(name):
        off = max(own / predicted, predicted / own)
        found.append(Goal(network, f"step and prediction: {name}", off, 1.2))
    target = last_loss(facts, "ddp")
    steps = [target and steps_to(curve(facts, case), target) for case in (name, other)]
    if steps[0] and steps[1]:
        ratio = steps[0] * own / (steps[1] * median(cases, other))
        what = f"time to DDP's last loss, in one run: {name} / {other}"
        found.append(Goal(network, what, ratio, 0.5 if network == "100mbit" else 1.0))
    return found


def show(facts: dict, console: Console) -> None:
    """Print a table for each network, and one of the goals."""

    def cell(value: Any, form: str) -> str:
        return "-" if value is None else format(value, form)

    columns = "s per step", "min to max", "what-if predicts", "MB sent", "peak GB"
    columns += f"loss after {facts['settings']['steps']} steps", "s to DDP's last loss"
    for network in facts["times"]:
        table = Table(title=f"{facts['settings']['model']}, {TITLES[network]}")
        table.add_column("case", no_wrap=True)
        for column in columns:
            table.add_column(column, justify="right")
        for side in zip(*ALONE, *PAIRS, HOME_PAIR, strict=True):
            for case in dict.fromkeys(side):
                if not (rows := rows_of(facts, network, case)):
                    continue
                seconds = [s for row in rows for s in row["seconds"]]
                table.add_row(
                    case,
                    f"{step_seconds(facts, network, case):.3f}",
                    f"{min(seconds):.3f} to {max(seconds):.3f}",
                    cell(facts["predicted"].get(network, {}).get(case), ".3f"),
                    f"{rows[0]['bytes'] / 1e6:.2f}",
                    f"{max(row['peak_bytes'] for row in rows) / 1e9:.2f}",
                    cell(last_loss(facts, case), ".4f"),
                    cell(seconds_to_target(facts, network, case), ",.1f"),
                )
            table.add_section()
        console.print(table)
    table = Table("network", "ours / theirs", "ratio", "at most", "", title="goals")
    for network, what, ratio, most in goals(facts):
        verdict = "met" if ratio <= most else "missed"
        table.add_row(network, what, f"{ratio:.3f}", f"{most:.2f}", verdict)
    console.print(table)


def draw(facts: dict, path: Path) -> None:
    """Plot loss against time on each network. The cases of a pair share a color."""
    colors: dict[str, str] = {}
    for k, pair in enumerate(PAIRS):
        colors |= {case: f"C{k}" for case in pair if case not in colors}
    networks = [name for name in NETWORKS if name in facts["times"]]
    with drawing() as plt:
        figure, grid = plt.subplots(
            1, len(networks), figsize=(11, 4.5), sharey=True, squeeze=False
        )
        lines = {}
        for axes, network in zip(grid[0], networks, strict=True):
            for case in sorted(colors, key=lambda c: c not in ours.CASES):
                points = [
                    (seconds, loss)
                    for step, loss in curve(facts, case)
                    if loss and (seconds := seconds_of(facts, network, case, step))
                ]
                if points:
                    own = case in ours.CASES
                    style = "o-" if own else "^:" if case == "torchft" else "x--"
                    style = "s-." if own and ours.CASES[case].background else style
                    (lines[f"{'bagua_jax' if own else 'PyTorch'}: {case}"],) = (
                        axes.plot(
                            *zip(*points, strict=True),
                            style,
                            color=colors[case],
                            markersize=3,
                        )
                    )
            if target := last_loss(facts, "ddp"):
                lines["DDP's last loss"] = axes.axhline(target, color="grey", ls=":")
            axes.set(title=RATES[network], xscale="log")
            axes.set_xlabel("seconds (steps × step time)")
            axes.xaxis.set_major_locator(plt.LogLocator(subs=(1, 3)))
            axes.xaxis.set_major_formatter("{x:,g}")
            axes.xaxis.set_minor_formatter("")
        grid[0, 0].set_ylabel("held-out loss")
        figure.legend(lines.values(), lines, loc="outside right center")
        figure.suptitle(
            f"{facts['settings']['model']}, {problem.WORKERS} CPU processes"
        )
        figure.savefig(path, dpi=150)


def draw_bars(facts: dict, cases: dict[str, str], path: Path) -> None:
    """Plot the seconds to the all-reduce's last loss; the baselines are grey."""
    size = 9, 1.2 + 0.25 * len(cases)
    relaxed = ours.CASES.keys() - set(EXACT)
    with drawing() as plt:
        figure, grid = plt.subplots(1, len(NETWORKS), figsize=size, sharey=True)
        for axes, network in zip(grid, NETWORKS, strict=True):
            ends = [seconds_to_target(facts, network, case) for case in cases]
            colors = ["C1" if case in relaxed else "grey" for case in cases]
            bars = axes.barh([*cases.values()], [s or 0 for s in ends], color=colors)
            labels = [f"{s:,.0f}" if s else "not reached" for s in ends]
            axes.bar_label(bars, labels, padding=3)
            axes.set(title=RATES[network], xlabel="seconds to the all-reduce's loss")
            axes.margins(x=0.18)
            axes.grid(False, axis="y")
        grid[0].invert_yaxis()
        figure.suptitle(
            f"{facts['settings']['model']}, {problem.WORKERS} CPU processes"
        )
        figure.savefig(path, dpi=150)
