"""Fine-tune distilgpt2 over slow links, with bagua_jax and with PyTorch.

Two processes train on the King James Bible, from the same weights, on the same batches,
with the same AdamW and without dropout. It needs torch, torchft, transformers,
tokenizers and the requirements of the network lab.

The two cases of a pair start in fresh processes, so that peak memory is their own, and
train once. After a warm-up they take turns on each slow link, where steps are timed; a
repeat of a case with local steps is one whole round. All other steps use the unshaped
network, because losses do not depend on the network. Bytes are counted at the network
card. The cases named "alone" exchange nothing.

A case in the background is timed after its training, in rounds that begin and end with
no exchange under way, so that no pause hides one. The step alone takes turns with it,
and so does torchft, whose rounds end with a merge.

A case that is still above DDP's last loss continues, up to a limit of steps. The model
is the workers' mean, evaluated only at the ends of rounds. The time to a loss is its
number of steps, interpolated between evaluations, times the median step time.

PyTorch's float16 hook also takes turns with each exchange of whole gradients.

Each pair is stored when it ends. Repeat the command until it prints "complete"; it then
writes the figures. To measure a pair again, pass --cases and --again. With --again
times alone, all times start anew, also on another machine, and the losses stay. Exits
with status 1 if an exact case does not have DDP's losses, and 77 if namespaces are
not allowed.
"""

import argparse
import importlib.metadata
import json
import math
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
from rich.console import Console

from bagua_jax import network as networks
from bagua_jax.experiments._advice import advice
from benchmarks.network import lab, machine
from benchmarks.network.gpt2 import ours, problem, report
from benchmarks.network.versus_ddp import ROOT, Side, keep

RESULTS = ROOT / "benchmarks" / "results" / "gpt2.json"
FIGURE = ROOT / "docs" / "figures" / "gpt2.png"
FAST = "unshaped"  # the network of all steps that are not timed
WARM_UP = problem.EXACT_STEPS + 1  # covers compilation and PowerSGD's exact steps
START_SECONDS = 120  # allowed for loading and compiling, in the estimate of a pair
ALONE_STEPS = 5  # of a turn of the step alone, next to a case in the background
PAIRS = (*report.ALONE, *report.PAIRS, report.HOME_PAIR)
CASES = list(dict.fromkeys(case for pair in PAIRS for case in pair))
Pair = tuple[str, str]


def is_local(case: str) -> bool:
    """Return whether a case takes local steps."""
    if case in ours.CASES:
        return ours.CASES[case].local
    return case == "torchft" or "post_local" in case


def is_background(case: str) -> bool:
    """Return whether a case exchanges in the background."""
    return case in ours.CASES and ours.CASES[case].background


def worker_of(case: str) -> str:
    """Return the module whose processes run a case."""
    if case in ours.CASES:
        return "gpt2.background" if is_background(case) else "gpt2.ours"
    own_ports = {"torchft": "gpt2.streaming", report.HOOK: "gpt2.hook"}
    return own_ports.get(case, "gpt2.theirs")


def cases_of(pair: Pair) -> tuple[str, ...]:
    """Return the cases that take turns in the run of a pair."""
    if is_background(pair[0]):
        return (*pair, "alone")
    has_hook = pair[0] in report.GRADIENTS and report.HOOK not in pair
    return (*pair, report.HOOK) if has_hook else pair


def networks_of(pair: Pair) -> tuple[str, ...]:
    """Return the networks on which a pair is timed."""
    return (report.HOME,) if pair == report.HOME_PAIR else report.NETWORKS


def remaining(facts: dict, cases: list[str], again: bool = False) -> list[Pair]:
    """List the pairs with one of these cases that have no result, or all of them."""
    return [
        pair
        for pair in PAIRS
        if again or report.key(pair) not in facts["times"].get(networks_of(pair)[0], {})
        if set(pair) & set(cases)
    ]


def estimate(pair: Pair, facts: dict, settings: problem.Settings) -> float:
    """Estimate a pair's seconds from the times so far, if it exchanges float32."""
    step = 2 * (report.step_seconds(facts, report.NETWORKS[0], "alone") or 0.0)
    if pair in report.ALONE:
        return START_SECONDS
    rates = [lab.NETWORKS[name].rate or math.inf for name in networks_of(pair)]
    exchanges = settings.repeats * sum(32e-6 * facts["parameters"] / r for r in rates)
    return START_SECONDS + len(cases_of(pair)) * (
        settings.most_steps * step + exchanges
    )


class Training:
    """One case in its processes, with its timings and its held-out losses.

    Attributes:
        turn: the steps of a timed repeat.
        times: for each network the seconds per step, bytes and peak memory.
        losses: pairs (step, loss), with ``None`` for a loss that is not finite.
    """

    def __init__(
        self,
        case: str,
        side: Side,
        there: lab.Lab,
        settings: problem.Settings,
        console: Console,
        evaluates: bool,
    ) -> None:
        self._case, self._side, self._there = case, side, there
        self._settings, self._console, self._evaluates = settings, console, evaluates
        self._step, self.turn = 0, settings.local_steps if is_local(case) else 1
        self.turn *= problem.HOME_ROUNDS if case in report.HOME_PAIR else 1
        self.times: dict[str, dict] = {}
        self.losses: list[tuple[int, float | None]] = []
        self._evaluate()

    def advance(self, steps: int, network: str = FAST, is_timed: bool = True) -> None:
        """Train on a network, and evaluate at the end of each round."""
        every, answers = self._settings.local_steps, []
        while steps:
            now = min(steps, every - self._step % every) if self._evaluates else steps
            self._there.reshape(lab.NETWORKS[network])
            answers += self._side.order(self._case, steps=now)
            self._step, steps = self._step + now, steps - now
            if self._step % every == 0:
                self._evaluate()
        if network != FAST and is_timed:
            found = self.times.setdefault(network, {"seconds": [], "medians": []})
            each = [s for answer in answers for s in answer["seconds"]]
            seconds = statistics.mean(each)
            found["seconds"].append(seconds)
            found["medians"].append(statistics.median(each))
            found["bytes"] = statistics.mean(a["bytes"] for a in answers)
            found["peak_bytes"] = max(a["peak_bytes"] for a in answers)
            self._console.print(f"  {self._case}: {seconds:.3f} s per step, {network}")

    def finish(self, target: float | None) -> None:
        """Train as long as DDP, and then until the target is reached, or the limit."""
        settings = self._settings
        while self._evaluates and self._step < settings.most_steps:
            losses = [loss for _, loss in self.losses if loss is not None]
            if len(losses) < len(self.losses):
                return
            if self._case in report.EXACT and len(losses) > 1:
                return
            reached = target is None or min(losses) <= target
            if reached and self._step >= settings.steps:
                return
            self.advance(settings.local_steps - self._step % settings.local_steps)

    def settle(self, network: str) -> None:
        """Stop evaluating; go on until the last fragment of a round is merged."""
        self._evaluates = False
        staleness = ours.CASES[self._case].arguments(self._settings)["staleness"]
        last = -(-max(self._step, 1) // self.turn) * self.turn + staleness
        self.advance(last - self._step, network, is_timed=False)

    def _evaluate(self) -> None:
        if self._evaluates:
            self._there.reshape(lab.NETWORKS[FAST])
            answers = self._side.order(self._case, loss=True)
            loss = statistics.fmean(a["loss"] for a in answers)
            self.losses.append((self._step, loss if math.isfinite(loss) else None))
            self._console.print(f"  {self._case}: loss {loss:.4f}, step {self._step}")


def run(pair: Pair, facts: dict, settings: problem.Settings, console: Console) -> None:
    """Run a pair in fresh processes, and add its results to the facts."""
    first = report.HOME if pair == report.HOME_PAIR else FAST  # a delay cannot change
    there = lab.Lab(problem.WORKERS, lab.NETWORKS[first])
    with there, tempfile.TemporaryFile("a+b") as log:
        trainings = {}
        for case in cases_of(pair):
            side = Side(there, worker_of(case), log)
            evaluates = (
                pair in report.PAIRS and case in pair and case not in facts["curves"]
            )
            trainings[case] = one = Training(
                case, side, there, settings, console, evaluates
            )
            if case == "alone" and case not in pair:
                one.turn = ALONE_STEPS
            if is_background(case):
                one.finish(report.last_loss(facts, "ddp"))
                one.settle(first)
            else:
                one.advance(max(WARM_UP, one.turn * (first == FAST)), first, False)
        repeats = settings.rounds if is_local(pair[0]) else settings.repeats
        for network in networks_of(pair):
            there.reshape(lab.NETWORKS[network])
            verified = there.verify()
            for repeat in range(repeats):
                for one in list(trainings.values())[:: -1 if repeat % 2 else 1]:
                    one.advance(one.turn, network)
            facts["times"].setdefault(network, {})[report.key(pair)] = {
                **verified,
                "cases": {case: one.times[network] for case, one in trainings.items()},
                "machine": machine.describe("torchft"),
                "date": time.strftime("%Y-%m-%d"),
                "load_average": os.getloadavg(),
            }
        for case, one in trainings.items():
            one.finish(None if case == "ddp" else report.last_loss(facts, "ddp"))
            if one.losses:
                facts["curves"][case] = one.losses


def predict(facts: dict, model: advice.Model, settings: problem.Settings) -> dict:
    """Return `what-if`'s seconds per step, by network and case. It has no FSDP.

    It gets the link's stated rate, and our measured step without an exchange: that of
    the case's own run, if it has one.
    """
    found: dict[str, dict] = {}
    for name in facts["times"]:
        if (compute := report.step_seconds(facts, name, "alone")) is None:
            continue
        with tempfile.TemporaryDirectory() as folder:
            file, rate = Path(folder, "link.yaml"), lab.NETWORKS[name].rate
            latency = 20 + 1000 * lab.NETWORKS[name].delay
            file.write_text(
                f"between: {{latency: {latency:g} us, bandwidth: {rate} Mbit/s}}"
            )
            link = networks.load(file, problem.WORKERS)
        found[name] = {}
        for case, setting in ours.CASES.items():
            if setting.algorithm and report.rows_of(facts, name, case):
                own = report.step_seconds(facts, name, "alone", beside=case) or compute
                question = advice.Question(model, link, "h100", own, 0.0)
                arguments = setting.arguments(settings)
                option = advice.Option(
                    case, setting.algorithm, arguments, background=setting.background
                )
                row = advice.predict(option, question, advice.usual(question))
                found[name][case] = row.step
    return found


def _release(facts: Any) -> str:
    return str(facts).replace("+cpu", "")


def _arguments() -> tuple[argparse.ArgumentParser, argparse.Namespace]:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--minutes", type=float, default=40, help="of this piece; 0 only reports")
    add("--cases", nargs="+", choices=CASES, default=CASES, metavar="CASE")
    add("--again", choices=["times", "all"], help="replace these results of --cases")
    add("--tiny", action="store_true", help="a few steps of a tiny random model")
    add("--out", type=Path, default=RESULTS)
    arguments = parser.parse_args()
    if arguments.tiny and arguments.out == RESULTS:
        parser.error("--tiny needs --out, such as --out tiny.json.")
    return parser, arguments


def main() -> int:
    """Run the pairs that fit into this piece; print the tables."""
    (parser, arguments), start = _arguments(), time.monotonic()
    settings = problem.TINY if arguments.tiny else problem.Settings()
    try:
        version = importlib.metadata.version("transformers")
        importlib.metadata.version("torch")
        importlib.metadata.version("torchft")
    except importlib.metadata.PackageNotFoundError as error:
        parser.error(
            f"{error.name} is missing: "
            "pip install torch transformers torchft 'opentelemetry-sdk<1.46'"
        )
    same = {
        "machine": f"{machine.describe()}, transformers {version}",
        "settings": settings._asdict(),
    }
    facts: dict[str, Any] = same | {"times": {}, "curves": {}, "predicted": {}}
    if arguments.out.exists():
        facts = json.loads(arguments.out.read_text())
    if arguments.again == "times" and arguments.cases == CASES and arguments.minutes:
        facts |= {"machine": same["machine"], "times": {}}
    for name, now in same.items():
        # PyTorch's build for CPUs counts as the same; each pair stores its own.
        if arguments.minutes and _release(facts[name]) != _release(now):
            parser.error(
                f"{arguments.out} was measured with the {name} {facts[name]}, and this "
                f"run has {now}. Delete the file, or pass another --out."
            )
    problem.provide(settings, ROOT)
    if arguments.minutes:
        lab.enter()
    os.environ["OMP_NUM_THREADS"] = "1"

    console, data = Console(width=130, highlight=False), problem.Problem()
    shapes = jax.eval_shape(lambda w: w, data.weights())
    facts["parameters"] = sum(x.size for x in shapes.values())
    pairs = remaining(facts, arguments.cases, bool(arguments.again))
    for k, pair in enumerate(pairs if arguments.minutes else []):
        end = time.monotonic() - start + estimate(pair, facts, settings)
        if k and end > 60 * arguments.minutes:
            break
        console.print(f"{k + 1} of {len(pairs)}: {report.key(pair)}")
        if arguments.again == "all":
            for case in set(pair) & set(arguments.cases):
                facts["curves"].pop(case, None)
        run(pair, facts, settings, console)
        keep(facts, arguments.out)
    model = advice.Model(shapes, facts["parameters"])
    facts["predicted"] = predict(facts, model, settings)
    console.print(facts["machine"])
    report.show(facts, console)
    if facts["times"]:
        keep(facts, arguments.out)
    if left := remaining(facts, CASES):
        minutes = sum(estimate(pair, facts, settings) for pair in left) / 60
        console.print(f"{len(left)} pairs remain, at most {minutes:.0f} minutes")
    else:
        is_usual = arguments.out == RESULTS
        figure = FIGURE if is_usual else arguments.out.with_suffix(".png")
        report.draw(facts, figure)
        for name, cases in ("bars", report.BARS), ("headline", report.HEADLINE):
            report.draw_bars(facts, cases, figure.with_stem(f"{figure.stem}_{name}"))
        console.print(f"complete: wrote {arguments.out}, {figure} and two bar charts")
    for difference in report.differing(facts):
        console.print(f"trains differently: {difference}")
    return 1 if report.differing(facts) else 0


if __name__ == "__main__":
    sys.exit(main())
