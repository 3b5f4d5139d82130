"""Step times predicted from a calibrated network and the compiled program.

``python -m benchmarks.network.predicted`` runs `bagua-jax calibrate` between four
workers on each network of the lab, and compares what it finds with the lab's settings.
Then it predicts the step time of every case that `versus_ddp` has measured. The
exchanges are counted in the compiled program, and the calibrated network gives their
time. The compute time is the CPU time of the same program without exchanges. Nothing is
fitted to measured step times.

Writes benchmarks/results/predicted.json, the network files next to it, and
docs/figures/predicted.png. Exits with status 1 if predictions miss their goal.
"""

import argparse
import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from bagua_jax import network
from benchmarks.network import alone, lab, machine
from benchmarks.network.versus_ddp import RESULTS as MEASURED
from benchmarks.network.versus_ddp import ROOT, N, Side, keep, period

RESULTS = ROOT / "benchmarks" / "results" / "predicted.json"
FIGURE = ROOT / "docs" / "figures" / "predicted.png"
NETWORKS = ("unshaped", "1gbit", "100mbit")
UNLIMITED = "unshaped"  # the network on which only the CPU limits an exchange
REPEATS = 5  # how often each case's period of steps is timed, without exchanges
MEDIAN, WORST = 0.07, 0.20  # goals for the relative error of the predictions


def calibrate(there: lab.Lab, path: Path, arguments, console: Console) -> dict:
    """Run `bagua-jax calibrate`; return the latency and bandwidth that it finds."""
    command = [sys.executable, "-m", "bagua_jax.experiments", "calibrate"]
    command += ["--output", str(path), *(["--quick"] if arguments.quick else [])]
    with open(arguments.log, "w+b") as log:
        workers = []
        for i in range(N):
            place = {  # the variables that srun sets for one process per host
                "SLURM_JOB_ID": "1",
                "SLURM_STEP_NODELIST": there.address(0),
                "SLURM_STEP_NUM_NODES": str(N),
                "SLURM_NTASKS": str(N),
                "SLURM_PROCID": str(i),
                "SLURM_LOCALID": "0",
                "JAX_CPU_ENABLE_ASYNC_DISPATCH": "false",
                "NPROC": "1",
            }
            words = ["env", *(f"{k}={v}" for k, v in place.items()), *command]
            workers.append(there.start(i, words, stdout=log, stderr=log))
        statuses = [worker.wait() for worker in workers]
        log.seek(0)
        said = log.read().decode(errors="replace")
    if any(statuses):
        raise lab.LabError(f"calibrate ended with {statuses}:\n{said[-3000:]}")
    for line in said.splitlines():
        if not line.startswith("[Gloo]"):
            console.print(line, highlight=False)
    found = network.load(path)
    return {
        "latency_ms": 1e3 * float(found.latency[0, 1]),
        "mbit": 8e-6 * float(found.bandwidth[0, 1]),
    }


def predict(files: dict[str, Path], arguments, console: Console) -> dict:
    """Predict every case's step on every network, in ms, without a network."""
    found: dict[str, dict] = {name: {} for name in files}
    there = lab.Lab(N, lab.NETWORKS[UNLIMITED])
    with there, open(arguments.log, "w+b") as log:
        side, work = Side(there, "alone", log), {}
        for case in alone.CASES:
            name = alone.UNSHAPED.get(case, case)
            # Whether this is the variant for the unshaped network.
            own = case in alone.UNSHAPED
            fits = {
                k: str(path)
                for k, path in files.items()
                if name not in alone.UNSHAPED.values() or own == (k == UNLIMITED)
            }
            if name in arguments.cases and fits:
                work[case] = name, fits
        # Alternate between the cases, because a machine's speed changes over time.
        for repeat in range(1 + REPEATS):
            for case, (name, _) in work.items():
                # The timed repeats run after QAdam's warm-up.
                side.order(case, steps=period(name))
                if not repeat:
                    console.print(f"  {name}: warm", highlight=False)
        for case, (name, fits) in work.items():
            order = period(name), fits, str(files[UNLIMITED])
            answers = [answer["ms"] for answer in side.order(case, predict=order)]
            side.order(case, forget=True)
            for k in fits:
                found[k][name] = {
                    part: statistics.mean(answer[k][part] for answer in answers)
                    for part in answers[0][k]
                }
                told = f"{name}, {k}: {found[k][name]['step']:,.0f} ms a step"
                console.print(f"  {told}", highlight=False)
    return found


def errors(facts: dict) -> list[tuple[str, str, float, float]]:
    """Return (network, case, predicted ms, measured ms) of cases with both times."""
    return [
        (name, case, parts["step"], there["measured"][case])
        for name, there in facts["networks"].items()
        for case, parts in there.get("predicted", {}).items()
        if case in there["measured"]
    ]


def show(facts: dict, console: Console) -> list[float]:
    """Print the tables; return the absolute values of the relative errors."""
    table = Table(title="the lab's networks as `bagua-jax calibrate` finds them")
    for column in ("network", "set", "payload, plain sockets", "found", "latency"):
        table.add_column(column, justify="left" if column == "network" else "right")
    for name, there in facts["networks"].items():
        rate = lab.NETWORKS[name].rate
        table.add_row(
            name,
            f"{rate:,} Mbit/s" if rate else "-",
            f"{there['throughput_mbit']:,} Mbit/s",
            f"{there['calibrated']['mbit']:,.1f} Mbit/s",
            f"{there['calibrated']['latency_ms']:.2f} ms",
        )
    console.print(table)
    rows = errors(facts)
    if not rows:
        return []
    table = Table(title="ms of a step: predicted / measured (error)")
    table.add_column("case")
    for name in facts["networks"]:
        table.add_column(name, justify="right")
    for case in dict.fromkeys(case for _, case, *_ in rows):
        cells = {
            name: f"{p:,.0f} / {m:,.0f} ({p / m - 1:+.0%})"
            for name, of, p, m in rows
            if of == case
        }
        table.add_row(case, *(cells.get(name, "-") for name in facts["networks"]))
    console.print(table)
    for name in facts["networks"]:
        own = [abs(p / m - 1) for at, _, p, m in rows if at == name]
        if own:
            told = f"median error {statistics.median(own):.0%}, worst {max(own):.0%}"
            console.print(f"{name}: {told}", highlight=False)
    off = [abs(p / m - 1) for *_, p, m in rows]
    console.print(
        f"{len(off)} predictions: median error {statistics.median(off):.1%} (goal "
        f"{MEDIAN:.0%}), worst {max(off):.1%} (goal {WORST:.0%})",
        highlight=False,
    )
    return off


def draw(facts: dict, path: Path) -> None:
    """Draw each prediction's error, case by case."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    rows = errors(facts)
    cases = list(dict.fromkeys(case for _, case, *_ in rows))
    with plt.style.context(str(ROOT / "bagua_jax" / "experiments" / "bagua.mplstyle")):
        figure, axes = plt.subplots(figsize=(7, 0.8 + 0.3 * len(cases)))
        axes.axvspan(-100 * WORST, 100 * WORST, color="grey", alpha=0.12, linewidth=0)
        axes.axvspan(-100 * MEDIAN, 100 * MEDIAN, color="grey", alpha=0.2, linewidth=0)
        axes.axvline(0, color="grey", linewidth=0.8)
        for name, marker in zip(facts["networks"], "osD^", strict=False):
            of = [(p, m, cases.index(case)) for n, case, p, m in rows if n == name]
            off = [100 * (p / m - 1) for p, m, _ in of]
            axes.plot(off, [k for *_, k in of], marker, label=name)
        axes.set_yticks(range(len(cases)), cases)
        axes.invert_yaxis()
        axes.set_xlabel("predicted step against the measured one, %")
        axes.legend(fontsize="small")
        figure.savefig(path, dpi=150)
        plt.close(figure)


def main() -> int:
    """Calibrate and predict; print the tables, write numbers and figure."""
    parser = argparse.ArgumentParser(description=__doc__)
    cases = [name for name in alone.CASES if name not in alone.UNSHAPED]
    parser.add_argument(
        "--calibrate",
        nargs="*",
        default=NETWORKS,
        help="networks to calibrate; the others keep their last calibration",
    )
    parser.add_argument("--cases", nargs="*", default=cases, help="cases to predict")
    parser.add_argument(
        "--measured", type=Path, default=MEASURED, help="results of versus_ddp"
    )
    parser.add_argument("--quick", action="store_true", help="calibrate --quick")
    parser.add_argument("--out", type=Path, default=RESULTS)
    parser.add_argument("--log", type=Path, default=Path("/dev/shm/predicted.log"))
    arguments = parser.parse_args()
    for flag, given, known in (
        ("--calibrate", arguments.calibrate, NETWORKS),
        ("--cases", arguments.cases, cases),
    ):
        if wrong := [name for name in given if name not in known]:
            parser.error(f"{flag} must be among {', '.join(known)}; got {wrong}.")
    lab.enter()
    os.environ["OMP_NUM_THREADS"] = "1"

    console, start = Console(width=130), time.monotonic()
    facts: dict[str, Any] = {"machine": machine.describe(), "networks": {}}
    if arguments.out.exists():
        facts["networks"] = json.loads(arguments.out.read_text())["networks"]
    files = {k: arguments.out.with_name(f"network_{k}.yaml") for k in NETWORKS}
    for name in arguments.calibrate:
        console.print(f"{name}, after {time.monotonic() - start:.0f} s")
        with lab.Lab(N, lab.NETWORKS[name]) as there:
            found: dict[str, Any] = {**there.verify()}
            found["calibrated"] = calibrate(there, files[name], arguments, console)
        facts["networks"][name] = found
        keep(facts, arguments.out)
    measured = json.loads(arguments.measured.read_text())
    facts["steps_measured_on"] = measured["machine"]
    if arguments.cases:
        if UNLIMITED not in facts["networks"]:
            parser.error(
                f"{UNLIMITED} has not been calibrated: --calibrate {UNLIMITED}."
            )
        console.print(f"predictions, after {time.monotonic() - start:.0f} s")
        there = {k: files[k] for k in facts["networks"]}
        for name, predicted in predict(there, arguments, console).items():
            steps = measured["networks"].get(name, {"cases": {}})["cases"]
            facts["networks"][name]["predicted"] = predicted
            facts["networks"][name]["measured"] = {
                k: statistics.median(steps[k]["step_ms"])
                for k in predicted
                if k in steps
            }
    facts["load_average"] = os.getloadavg()
    facts["seconds"] = round(time.monotonic() - start)
    keep(facts, arguments.out)
    off = show(facts, console)
    console.print(f"wrote {arguments.out} after {facts['seconds']} s")
    if not off:
        return 0
    figure = FIGURE if arguments.out == RESULTS else arguments.out.with_suffix(".png")
    draw(facts, figure)
    console.print(f"wrote {figure}")
    return int(statistics.median(off) > MEDIAN or max(off) > WORST)


if __name__ == "__main__":
    sys.exit(main())
