"""Compare the losses of methods after training on the same number of tokens.

``python -m experiments.frontier`` trains the first quarter of the
steps synchronously, tunes each method of the config ``loss_table`` from there
(:mod:`.loss_table`), and writes the page experiments/findings/side_by_side.md. It stops
after 40 minutes at most; run the same command again to continue.
"""

import argparse
import dataclasses
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bagua_jax import network, wire
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._costs import peer_traffic
from bagua_jax.experiments._costs.finished_run import cumulative
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.terminal import human_bytes
from bagua_jax.experiments._setup import catalog, sweep
from bagua_jax.experiments._step import devices
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.network import GBIT, Link, Network
from experiments import articles, untuned
from experiments.loss_table import ALONE, BUDGET, Row, measure
from experiments.trials import OutOfTime, Trials

__all__ = ["NETWORKS", "Curve", "main", "race", "step_seconds"]

SCALE = 10_000
"""Times are predicted for a model this many times as large as the task ``kjv``'s."""

_KJV_PARAMETERS = 110_592

COMPUTE = 0.5
"""Seconds of compute per step of the scaled-up model: 1.1e9 parameters, 30,000 tokens
per worker, 400 TFLOP/s."""

_REFERENCE = "adamw"

Ratios = dict[str, list[float]]
"""For each network, one number per seed."""


_WAN = Link(100e-3, 0.1 * GBIT, goodput=1448 / 1538)  # goodput as in the presets

NETWORKS = {
    "a data center, 400 Gbit/s": network.preset("400gbit", 8),
    "10 Gbit/s": network.preset("10gbit", 8),
    "1 Gbit/s, 30 ms": network.preset("wan", 8),
    "100 Mbit/s, 100 ms": Network.from_levels(8, 1, inside=_WAN, between=_WAN),
}
"""Networks for predicted times; latencies are one-way, between any two of 8 workers."""


class Curve(NamedTuple):
    """Test loss of one run: ``loss[i]`` was evaluated after ``steps[i]`` steps."""

    steps: np.ndarray
    loss: np.ndarray

    def reaches(self, target: float) -> float:
        """Return the step at which the loss first reaches a target, interpolated.

        The result is NaN if it never does.

        Example:
            >>> Curve(np.array([0, 10, 20]), np.array([4.0, 3.0, 2.0])).reaches(2.5)
            15.0
        """
        best = np.minimum.accumulate(self.loss)
        if best[-1] > target:
            return float("nan")
        return float(np.interp(-target, -best, self.steps))

    def latest(self, target: float) -> float:
        """Return the step of the first evaluation at a target, or NaN."""
        return float(next(iter(self.steps[self.loss <= target]), np.nan))

    def earliest(self, target: float) -> float:
        """Return the first step after the evaluation before that one."""
        last = self.latest(target)
        return float(np.minimum(last, self.steps[self.steps < last].max(initial=0) + 1))


Arrival = Callable[[Curve, float], float]


def _curve(run: Finished) -> Curve:
    found = [(r["step"], r["eval/loss"]) for r in run.metrics if "eval/loss" in r]
    steps, loss = np.array(found, float).T
    return Curve(steps, loss)


def step_seconds(run: Finished, there: Network) -> dict[str, float]:
    """Predict the time of a step for a model ``SCALE`` times as large as ``kjv``.

    All messages grow with the model. This overestimates the time of low-rank
    compressors, whose factors grow with the square root of the model's size. A step
    computes first, and then waits for the communication that its algorithm cannot
    overlap with compute.

    Returns:
        Seconds per step during and after the warm-up, for :func:`cumulative`.
    """
    facts, prefix = run.summary["wire"], "algorithm."
    scale = SCALE * _KJV_PARAMETERS / facts.get("parameters", _KJV_PARAMETERS)
    slow = Network(
        there.latency, there.bandwidth / scale, there.nodes, there.ports, there.name
    )
    options = {
        key.removeprefix(prefix): value
        for key, value in run.settings.items()
        if key.startswith(prefix)
    }
    late = catalog.entry(options["name"]).late(options)
    steady, warmup = (
        network.communication_time(wire.WireCount.from_records(facts[key]), slow)
        for key in ("collectives", "warmup_collectives")
    )
    waits = late.exposed(steady.seconds, COMPUTE) if late else steady.seconds
    return {
        "steady": COMPUTE + waits,
        "warmup": COMPUTE + warmup.seconds,
        "warmup_steps": facts["warmup_steps"],
    }


def race(
    chosen: Mapping[str, Sequence[Finished]],
    *,
    in_bfloat16: bool = False,
    of_reference: Arrival = Curve.reaches,
    of_others: Arrival = Curve.reaches,
) -> dict[str, Ratios]:
    """Compare how fast each algorithm reaches the loss that AdamW has halfway through.

    Args:
        chosen: runs by label, one for each seed; they must include ``adamw``.
        in_bfloat16: whether the reference sends half of the bytes of ``adamw``.
        of_reference: gives the step at which a curve of the reference has the loss.
        of_others: the same for all other labels.

    Returns:
        Speedup over AdamW for each seed, by label and network; NaN if a run never
        reaches the loss. ``"tokens"`` is the speedup in tokens.
    """
    found: dict[str, Ratios] = {}
    curves = {label: [_curve(run) for run in runs] for label, runs in chosen.items()}
    halfway = [float(np.interp(c.steps[-1] / 2, *c)) for c in curves[_REFERENCE]]
    target = float(np.mean(halfway))
    taken = {}
    for label, own in curves.items():
        arrival = of_reference if label == _REFERENCE else of_others
        taken[label] = np.array([arrival(curve, target) for curve in own])
    usual = chosen[_REFERENCE][0]
    if in_bfloat16:
        usual = usual._replace(summary=peer_traffic.scaled(usual.summary, 0.5))
    for label, runs in chosen.items():
        reference = np.mean(taken[_REFERENCE])
        found[label] = {"tokens": (reference / taken[label]).tolist()}
        for name, there in NETWORKS.items():
            cost = step_seconds(usual, there)
            exact = cumulative(np.array([reference]), cost)[0]
            own = cumulative(taken[label], step_seconds(runs[0], there))
            found[label][name] = (exact / own).tolist()
    return found


# --- the page ---


_PAGE = """\
# Losses at equal tokens

*Question.* After a common start, how much loss does each method cost, and how many
bytes does it save?

Eight simulated workers train a transformer of {parameters:,} parameters on
{tokens:,} tokens (`{task}`).
The first {start:,} steps are synchronous AdamW. Every method continues from there for
{steps:,} steps on the same batches, with a cosine decay. Losses are measured, bytes are
counted in compiled programs, and times are predicted.

{answer}

{losses}

`adamw` and `muon` average exact gradients in every step. `alone` is one worker that
continues without the others, and `mean` averages the models without an outer optimizer.
*Gain kept* is (alone - method) / (alone - AdamW): 1 is as good as AdamW, and 0 is no
better than working alone. Compare `muloco` with `muon`, its inner optimizer. Bytes are
those that a worker sends after the common start, and *times fewer* compares them with
float32: halve it for bfloat16. With the start included, no method saves more than a
factor of four.

![loss against tokens, bytes and seconds](../figures/{figure})

## Predicted time to a loss

Each cell says how many times sooner than AdamW **with a bfloat16 all-reduce** a method
reaches the loss that AdamW has half way from the common start to the end. JAX runs
that all-reduce in mixed precision; the rows `adamw` and `muon` send float32. Rates are
per worker. This target favors cheap steps, and low learning rates, because AdamW's rate
has not decayed yet: a method can reach it first and still end with a worse loss.
The loss is known only at evaluations, so a cell has the range that these allow. A range
that includes 1 shows no difference.

{speedups}

Times combine these loss curves with the messages of a model of 1.1 billion parameters,
scaled in proportion, and {compute} s of compute per step. Only `streaming` communicates
during that time. The messages of `powersgd` are overestimated, because they grow with
the square root of a matrix's size.

## Tuning

Each method has the same budget: up to {budget} runs of full length with the first seed.
The search doubles or halves the learning rate while that helps, then varies a second
hyperparameter. Unless all four neighbours of the best setting were tried, a better one
may be near; a larger `--budget` continues the search. The first seed's test loss
chooses the setting, and other seeds have no part in the choice.

{tuning}

{untuned}## Limits

- The model is small, and the order may differ for large ones. Seeds also change the
  test split, so compare methods seed by seed.
- Compression ratios, the number of local steps and the batch size are not tuned.
  PowerSGD and DeMo compress narrow matrices less than those of a large model.
- Methods with AdamW inherit its moments; Muon and DeMo start without momentum.
- A tuned method is scored by its outer model, if it has one. All other losses are those
  of the workers' mean, and the exchange that this mean needs is not counted.
- A method with fewer than 100 outer rounds is not ranked (128 for SparseLoCo, which
  sends one element in 64 per round). Short runs from scratch mostly show which method
  first leaves the plateau on which the model knows only pairs of characters.

## Repeat it

```bash
python -m experiments.frontier --config {config} --out again
```

The command stops between two runs, within `--minutes` (40), and continues when it is
called again. [{results}]({results}) has every run.
Measured on {machine}. Other machines and compiler flags round differently.
[A larger version](../../benchmarks/README.md#on-a-gpu)
is prepared for one GPU.
"""


def _page(
    rows: Mapping[str, Row],
    trials: Trials,
    figure: str,
    budget: int = BUDGET,
    untuned: str = "",
) -> str:
    config, facts = trials.config, rows[_REFERENCE].wire
    order = sorted(rows.values(), key=lambda row: row.losses.mean())
    ranked = [row for row in order if not row.unranked]
    tokens = facts["tokens"] * (trials.start_steps + config.steps)
    machines = {trial.machine for row in order for trial in row.seeds}
    return _PAGE.format(
        parameters=facts["parameters"],
        tokens=tokens,
        task=config.task,
        start=trials.start_steps,
        steps=config.steps,
        answer=_diloco_summary(rows),
        losses=_loss_table(rows, ranked),
        figure=figure,
        speedups=_speedup_table(ranked, facts["tokens"] * config.steps),
        compute=COMPUTE,
        budget=budget,
        tuning=_tuning_table(rows),
        untuned=untuned,
        config=config.experiment,
        results=trials.file.name,
        machine="; ".join(sorted(machines)),
    )


def _diloco_summary(rows: Mapping[str, Row]) -> str:
    """Summarize the result of DiLoCo; the loss gap is the largest over all seeds."""
    own, exact = rows.get("diloco"), rows[_REFERENCE]
    if own is None or own.unranked:
        return ""
    gap = np.ceil(1000 * np.abs(own.losses / exact.losses - 1).max()) / 10
    return articles.paragraph(
        f"After a synchronous first quarter, DiLoCo with {own.run.workers} workers and "
        f"an exchange every {own.run.algorithm.arguments['local_steps']} steps ends "
        f"within {gap:.1f}% of AdamW's loss at equal tokens ({len(own.seeds)} seeds). "
        f"In the other three quarters it sends {exact.sent / own.sent:.0f} times "
        "fewer bytes."
    )


def _loss_table(rows: Mapping[str, Row], ranked: Sequence[Row]) -> str:
    exact, alone = (rows[label].losses.mean() for label in (_REFERENCE, ALONE))
    head = ["method", "test loss by seed", "against AdamW", "gain kept"]
    head += ["bytes per step", "times fewer", "outer rounds"]
    cells = [
        [
            f"`{row.run.label}`",
            ", ".join(f"{loss:.3f}" for loss in row.losses),
            f"{row.losses.mean() / exact - 1:+.1%}",
            f"{(alone - row.losses.mean()) / (alone - exact):.2f}",
            human_bytes(row.sent),
            f"{rows[_REFERENCE].sent / row.sent:,.0f}" if row.sent else "",
            row.rounds or "",
        ]
        for row in ranked
    ]
    refused = [
        f"`{label}` is not ranked: {row.unranked}."
        for label, row in rows.items()
        if row.unranked
    ]
    return "\n\n".join([articles.table(head, cells), *refused])


def _speedup_table(ranked: Sequence[Row], tokens: int) -> str:
    chosen = {r.run.label: r.finished() for r in ranked if r.run.label != ALONE}
    found = race(chosen, in_bfloat16=True)
    ends = Curve.earliest, Curve.latest
    least, most = (
        race(chosen, in_bfloat16=True, of_reference=first, of_others=second)
        for first, second in (ends, ends[::-1])
    )

    def cell(label: str, column: str) -> str:
        mean, low, high = (np.mean(x[label][column]) for x in (found, least, most))
        if not np.isfinite(mean):
            return f"not in {tokens:,} tokens"
        gain = Estimate(mean, np.nan, low, high, is_gain=True)
        if label == _REFERENCE or not gain.is_range:  # its steps cancel
            return f"{mean:.1f}"
        return gain.text().removesuffix("x")

    cells = [
        [f"`{label}`", *(cell(label, column) for column in own)]
        for label, own in found.items()
    ]
    return articles.table(["method", "in tokens", *NETWORKS], cells)


def _tuning_table(rows: Mapping[str, Row]) -> str:
    head = ["method", "fixed", "peak rate", "second", "runs", "all neighbours tried"]
    shown = "local_steps", "fragments", "compressor", "rank", "topk"
    cells = []
    for label, row in rows.items():
        given = row.run.algorithm.arguments
        names = [name for name in shown if given.get(name)]
        if "block" in given and given["block"] is None:  # BAGUA's original codec
            names.append("block")
        fixed = ", ".join(f"`{name}={given[name]}`" for name in names)
        tuned = f"{row.seeds[0].rate:g}", "`{}={}`".format(*row.second), row.tried
        cells.append([f"`{label}`", fixed, *tuned, "yes" if row.settled else "no"])
    return articles.table(head, cells)


def _plot_losses(rows: Mapping[str, Row], path: Path) -> None:
    """Plot test loss against tokens, bytes and predicted seconds."""
    from matplotlib import ticker

    with articles.figure(path, 2, 3, size=(12, 8)) as panels:
        for label, row in rows.items():
            if row.unranked:
                continue
            steps = np.array(row.seeds[0].steps[1:])
            loss = np.mean([trial.losses[1:] for trial in row.seeds], 0)
            tokens = rows[_REFERENCE].wire["tokens"] * steps
            if label == ALONE:
                legend = "alone, on its share of the tokens"
                panels[0].plot(tokens, loss, ":", color="0.5", label=legend)
                continue
            panels[0].plot(tokens, loss, label=label)
            panels[1].plot(row.sent * steps, loss)
            for panel, net in zip(panels[2:], NETWORKS.values(), strict=True):
                cost = step_seconds(row.finished()[0], net)
                panel.plot(cumulative(steps, cost), loss)
        panels[0].locator_params(axis="x", nbins=4)
        names = ["tokens after the common start", "bytes that a worker sends"]
        names += [f"predicted seconds: {name}" for name in NETWORKS]
        for i, (panel, name) in enumerate(zip(panels, names, strict=True)):
            panel.set_xlabel(name)
            if i not in (0, 2):
                panel.set_xscale("log")
            panel.set_ylabel("" if i % 3 else "test loss, nats per token")
            panel.xaxis.set_major_formatter(ticker.EngFormatter())
            panel.xaxis.set_minor_formatter(ticker.NullFormatter())


def beyond(tried: Sequence[float], best: float) -> float | None:
    """Return the learning rate to try next: half the lowest, or twice the highest.

    Returns:
        ``None`` if rates both below and above ``best`` have been tried.

    Example:
        >>> beyond([0.1, 0.2, 0.4], 0.4), beyond([0.1, 0.2, 0.4], 0.2)
        (0.8, None)
    """
    if best == min(tried):
        return best / 2
    return 2 * best if best == max(tried) else None


def _load_config(source: str, flags: Sequence[str]) -> configs.ExperimentConfig:
    """Read a config, and set the fields that flags such as ``--steps 60`` name."""
    words = [w for f in flags for w in (f.split("=", 1) if f[:2] == "--" else [f])]
    if len(words) % 2:
        raise ConfigError(f"flags must be --FIELD VALUE, got {' '.join(flags)}.")
    fields = {
        name.removeprefix("--").replace("-", "_"): configs.read_yaml(value, name)
        for name, value in zip(words[::2], words[1::2], strict=True)
    }
    config = configs.load(source)
    if names := fields.pop("algorithms", None):
        chosen = configs.select(config, configs.parse_algorithms(names))
        config = dataclasses.replace(config, algorithms=chosen)
    config = sweep.expand(config, fields)
    if config.algorithms[0].label != _REFERENCE or config.workers != 8:
        raise ConfigError(
            f"the study needs 8 workers and the baseline {_REFERENCE} as its first "
            f"algorithm, got {config.workers} and {config.algorithms[0].label}."
        )
    return config


_LARGER_STUDY = """\
The larger study, --config loss_table_gpu, has not run on a GPU. Eight simulated
workers take 1,300 synchronous steps, then 130 rounds of 30, on 213 million bytes.
powersgd treats the stacked matrices of all layers as one. The study needs 250 MB of
.txt files, each of at most 128 MiB. Debian's linux-source-6.12 has enough:

  mkdir corpus
  tar -xOf /usr/src/linux-source-6.12.tar.xz --wildcards '*.c' | head -c 250M |
    split -C 50M --additional-suffix=.txt - corpus/
  python -m experiments.frontier --config loss_table_gpu \\
    --text corpus --minutes 25

No run starts that would end after the limit, judging by the longest one. The exit
status is 3 while runs are left; call it again to continue. The last call writes
side_by_side_gpu.md next to the results. To continue on another machine, take the same
text and experiments/findings/side_by_side_gpu.json. Without the folder runs, the
common start is trained again, which on a GPU may round differently.
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Train the runs that are missing, and write the page.

    Returns:
        0 if the page is written, 2 after an error, and 3 if runs are left.
    """
    parser = articles.parser(
        "Tune and compare methods after a common start. Other flags set fields of the\n"
        "config, such as --text corpus."
    )
    parser.epilog = _LARGER_STUDY
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--config", default="loss_table", help="such as loss_table_gpu")
    parser.add_argument("--minutes", type=float, default=40, help="time limit")
    parser.add_argument(
        "--budget", type=int, default=BUDGET, help="tuning runs per method"
    )
    given, flags = parser.parse_known_args(argv)
    try:
        config = _load_config(given.config, flags)
        devices.prepare(config)
        suffix = config.experiment.removeprefix("loss_table")
        page = given.out / "findings" / f"side_by_side{suffix}.md"
        file = page.with_suffix(".json")
        trials = Trials(config, config.steps // 3, file, given.minutes)
        rows = measure(trials, given.budget)
        if reason := rows[_REFERENCE].unranked:
            raise RunError(f"{_REFERENCE}: {reason}. Lower the learning rate.")
        is_published = given.config == "loss_table" and not flags
        section = untuned.section(untuned.measure(trials)) if is_published else ""
    except (ConfigError, RunError, OutOfTime) as error:
        print(error, file=sys.stderr)
        return 3 if isinstance(error, OutOfTime) else 2
    figure = f"frontier{suffix}.png"
    articles.write(page, _page(rows, trials, figure, given.budget, section))
    _plot_losses(rows, given.out / "figures" / figure)
    return 0


if __name__ == "__main__":
    sys.exit(main())
