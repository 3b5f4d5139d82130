"""Fine-tune distilgpt2 over slow links, with bagua_jax and with PyTorch.

Two processes train on the King James Bible, from the same weights, on the same batches,
with the same AdamW and without dropout. It needs torch, transformers, tokenizers and
the requirements of the network lab.

Step times: the two cases of a pair start in fresh processes, so that peak memory is
their own, and take turns. A repeat of a case with local steps is one whole round. Bytes
are counted at the network card. The cases named "alone" exchange nothing. Over gloo,
FSDP2 sends 1.5 times the bytes of DDP, which it would not do over NCCL.

Losses: each case trains once on the unshaped network, because losses do not depend on
the network. A case that is still above DDP's last loss continues, up to a limit of
steps. The model is the workers' mean, evaluated only at the ends of rounds. The time to
a loss is its number of steps times the median step time.

Each pair and each curve is stored when it ends. Repeat the command until it prints
"complete"; it then writes the figure. To measure a part again, pass --cases and
--again. Exits with status 1 if an exact case does not have DDP's losses, and 77 if
namespaces are not allowed.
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
from typing import Any, NamedTuple

import jax
from rich.console import Console

from bagua_jax import network as networks
from bagua_jax.experiments._costs import advice
from benchmarks.network import lab, machine
from benchmarks.network.gpt2 import ours, problem, report
from benchmarks.network.versus_ddp import ROOT, Side, keep

RESULTS = ROOT / "benchmarks" / "results" / "gpt2.json"
FIGURE = ROOT / "docs" / "figures" / "gpt2.png"
FAST = "unshaped"  # the network of the curves
WARM_UP = problem.EXACT_STEPS + 1  # covers compilation and PowerSGD's exact steps
STEPS = 2  # per repeat, without local steps
START_SECONDS = 120  # allowed for loading and compiling, in the estimate of a job
TRAINED = list(dict.fromkeys(["ddp", *(c for pair in report.PAIRS for c in pair)]))


class Job(NamedTuple):
    """The step times of a pair on a shaped network, or the curve of one case."""

    network: str
    cases: tuple[Any, ...]


def is_local(case: str) -> bool:
    """Return whether a case takes local steps."""
    return ours.CASES[case].local if case in ours.CASES else case == "post_local_sgd"


def remaining(facts: dict, cases: list[str], again: bool = False) -> list[Job]:
    """List the jobs with one of these cases that have no result, or all of them."""
    jobs = [
        Job(network, pair)
        for network in report.NETWORKS
        for pair in (*report.ALONE, *report.PAIRS)
        if again or report.key(pair) not in facts["times"].get(network, {})
    ]
    jobs += [Job(FAST, (c,)) for c in TRAINED if again or c not in facts["curves"]]
    return [job for job in jobs if set(job.cases) & set(cases)]


def estimate(job: Job, facts: dict, settings: problem.Settings) -> float:
    """Estimate a job's seconds from the times so far."""
    seconds, first = START_SECONDS, report.NETWORKS[0]
    alone = [report.step_seconds(facts, first, c) for p in report.ALONE for c in p]
    compute = max(step or 0.0 for step in alone)
    for case in job.cases:
        step = report.step_seconds(facts, first, case) or 2 * compute
        if rate := lab.NETWORKS[job.network].rate:
            steps = WARM_UP + settings.repeats * _steps_of_a_repeat(case, settings)
            exchanges = settings.repeats if is_local(case) else steps
            seconds += steps * step + exchanges * 32e-6 * facts["parameters"] / rate
        else:
            # An evaluated batch takes a third of a step.
            share = 1 + settings.held_out / settings.every / 3
            seconds += share * step * _most_steps(case, settings)
    return seconds


def _steps_of_a_repeat(case: str, settings: problem.Settings) -> int:
    return settings.local_steps if is_local(case) else STEPS


def _most_steps(case: str, settings: problem.Settings) -> int:
    if case in report.EXACT:
        return settings.every
    return settings.steps if case == "ddp" else settings.most_steps


def time_pair(sides: dict[str, Side], settings: problem.Settings, console) -> dict:
    """Time two cases in turns; return seconds per step, bytes and peak memory."""
    found: dict[str, dict] = {case: {"seconds": []} for case in sides}
    for case, side in sides.items():
        side.order(case, steps=WARM_UP)
    for repeat in range(settings.repeats):
        for case in list(sides)[:: -1 if repeat % 2 else 1]:
            answers = sides[case].order(case, steps=_steps_of_a_repeat(case, settings))
            seconds = statistics.mean(s for a in answers for s in a["seconds"])
            found[case]["seconds"].append(seconds)
            found[case]["bytes"] = statistics.mean(a["bytes"] for a in answers)
            found[case]["peak_bytes"] = max(a["peak_bytes"] for a in answers)
            console.print(f"  {case}: {seconds:.3f} s per step")
    return found


def train(side: Side, case: str, settings: problem.Settings, target, console) -> list:
    """Train a case; return (step, held-out loss), with None if it is not finite."""
    every = settings.local_steps if is_local(case) else settings.every
    losses, reached = [], target is None
    for step in range(0, _most_steps(case, settings) + 1, every):
        answers = side.order(case, steps=every if step else 0, loss=True)
        loss = statistics.fmean(a["loss"] for a in answers)
        losses.append((step, loss if math.isfinite(loss) else None))
        console.print(f"  {case}: loss {loss:.4f} after {step} steps")
        reached = reached or loss <= target
        if not math.isfinite(loss) or (reached and step >= settings.steps):
            break
    return losses


def run(job: Job, facts: dict, data: problem.Problem, console: Console) -> None:
    """Run a job in fresh processes, and add its result to the facts."""
    there = lab.Lab(problem.WORKERS, lab.NETWORKS[job.network])
    with there, tempfile.TemporaryFile("a+b") as log:
        verified = {} if job.network == FAST else there.verify()
        sides = {
            case: Side(there, "gpt2.ours" if case in ours.CASES else "gpt2.theirs", log)
            for case in job.cases
        }
        if job.network == FAST:
            (case,), target = job.cases, report.last_loss(facts, "ddp")
            losses = train(sides[case], case, data.settings, target, console)
            facts["curves"][case] = losses
            return
        facts["times"].setdefault(job.network, {})[report.key(job.cases)] = {
            **verified,
            "cases": time_pair(sides, data.settings, console),
            "date": time.strftime("%Y-%m-%d"),
            "load_average": os.getloadavg(),
        }


def predict(facts: dict, model: advice.Model, settings: problem.Settings) -> dict:
    """Return `what-if`'s seconds per step, by network and case. It has no FSDP.

    It gets the link's stated rate, and our measured step without an exchange.
    """
    found: dict[str, dict] = {}
    for name in facts["times"]:
        if (compute := report.step_seconds(facts, name, "alone")) is None:
            continue
        with tempfile.TemporaryDirectory() as folder:
            file, rate = Path(folder, "link.yaml"), lab.NETWORKS[name].rate
            file.write_text(f"between: {{latency: 20 us, bandwidth: {rate} Mbit/s}}")
            link = networks.load(file, problem.WORKERS)
        question = advice.Question(model, link, "h100", compute, 0.0)
        usual, found[name] = advice.usual(question), {}
        for case, setting in ours.CASES.items():
            if setting.algorithm:
                arguments = setting.arguments(settings)
                if "compressor" in arguments:
                    arguments["compressor"] = "{}({!r})".format(
                        *arguments["compressor"]
                    )
                option = advice.Option(case, setting.algorithm, arguments)
                found[name][case] = advice.predict(option, question, usual).step
    return found


def _arguments() -> tuple[argparse.ArgumentParser, argparse.Namespace]:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    cases = [*dict.fromkeys(c for pair in report.ALONE for c in pair), *TRAINED]
    add("--minutes", type=float, default=40, help="of this piece; 0 only reports")
    add("--cases", nargs="+", choices=cases, default=cases, metavar="CASE")
    add("--again", action="store_true", help="replace the results of --cases")
    add("--tiny", action="store_true", help="a few steps of a tiny random model")
    add("--out", type=Path, default=RESULTS)
    arguments = parser.parse_args()
    if arguments.tiny and arguments.out == RESULTS:
        parser.error("--tiny needs --out, such as --out tiny.json.")
    return parser, arguments


def main() -> int:
    """Run the jobs that fit into this piece; print the tables."""
    (parser, arguments), start = _arguments(), time.monotonic()
    settings = problem.TINY if arguments.tiny else problem.Settings()
    try:
        version = importlib.metadata.version("transformers")
        importlib.metadata.version("torch")
    except importlib.metadata.PackageNotFoundError as error:
        parser.error(f"{error.name} is missing: pip install torch transformers")
    same = {
        "machine": f"{machine.describe()}, transformers {version}",
        "settings": settings._asdict(),
    }
    facts: dict[str, Any] = same | {"times": {}, "curves": {}, "predicted": {}}
    if arguments.out.exists():
        facts = json.loads(arguments.out.read_text())
    for name, now in same.items():
        if arguments.minutes and facts[name] != now:
            parser.error(
                f"{arguments.out} was measured with the {name} {facts[name]}, and this "
                f"run has {now}. Delete the file, or pass another --out."
            )
    if problem.VARIABLE not in os.environ:  # the lab has no internet
        folder = ROOT / "runs" / "benchmark-gpt2" / Path(settings.model).name
        folder.mkdir(parents=True, exist_ok=True)
        problem.prepare(settings, folder)
        os.environ[problem.VARIABLE] = str(folder)
    if arguments.minutes:
        lab.enter()
    os.environ["OMP_NUM_THREADS"] = "1"

    console, data = Console(width=130, highlight=False), problem.Problem()
    shapes = jax.eval_shape(lambda w: w, data.weights())
    facts["parameters"] = sum(x.size for x in shapes.values())
    jobs = remaining(facts, arguments.cases, arguments.again)
    for k, job in enumerate(jobs if arguments.minutes else []):
        end = time.monotonic() - start + estimate(job, facts, settings)
        if k and end > 60 * arguments.minutes:
            break
        console.print(f"{k + 1} of {len(jobs)}: {job.network}, {', '.join(job.cases)}")
        run(job, facts, data, console)
        keep(facts, arguments.out)
    model = advice.Model(shapes, facts["parameters"])
    facts["predicted"] = predict(facts, model, settings)
    console.print(facts["machine"])
    report.show(facts, console)
    if facts["times"]:
        keep(facts, arguments.out)
    if left := remaining(facts, ["alone", *TRAINED]):
        minutes = sum(estimate(job, facts, settings) for job in left) / 60
        console.print(f"{len(left)} jobs remain, roughly {minutes:.0f} minutes")
    else:
        is_usual = arguments.out == RESULTS
        figure = FIGURE if is_usual else arguments.out.with_suffix(".png")
        report.draw(facts, figure)
        console.print(f"complete: wrote {arguments.out} and {figure}")
    for difference in report.differing(facts):
        console.print(f"trains differently: {difference}")
    return 1 if report.differing(facts) else 0


if __name__ == "__main__":
    sys.exit(main())
