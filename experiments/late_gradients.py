"""Train Adam and Muon on late gradients: experiments/findings/late_gradients.md."""

import dataclasses
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import optax

from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._step import devices
from experiments import articles
from experiments.trials import OutOfTime, Trial, Trials, climb

__all__ = ["extrapolated", "main", "measure"]

_DELAYS = 0, 1, 4, 16
_RATES = {"Adam": 0.005, "Muon": 0.01}
_START_STEPS, _STEPS, _BUDGET = 1280, 600, 7
_CONFIG = {
    "experiment": "late_gradients",
    "task": "kjv(width=32)",
    "workers": 1,  # its batch of 8 equals an all-reduce of 8 workers with 1 sample each
    "batch_size": 8,
    "steps": _STEPS,
    "eval_every": _STEPS,
    "checkpoint_every": _START_STEPS,
    "optimizer": {"name": "adamw", "learning_rate": 0.005, "b2": 0.99},
    "algorithms": ["delayed_gradients"],
}

Results = Mapping[tuple[str, bool], list[Trial]]
"""The best trial for each delay, by optimizer and by whether it extrapolates."""


def extrapolated(
    learning_rate: optax.ScalarOrSchedule, muon: bool = False, ahead: int = 0
) -> optax.GradientTransformation:
    r"""Make Adam or Muon with parameters extrapolated by ``ahead`` steps.

    With the optimizer's update u and k = ``ahead``, parameters move by
    :math:`u_t + k (u_t - u_{t-1})`. This keeps them at :math:`x_t + k u_t`, where x is
    the start plus the sum of the plain updates. The first update is not extrapolated;
    with late gradients it is zero.
    """
    adam = optax.adam(learning_rate, b2=0.99)
    inner = optax.contrib.muon(learning_rate) if muon else adam
    return optax.chain(inner, optax.scale_by_optimistic_gradient(1.0, ahead))


def measure(trials: Trials) -> Results:
    """Tune the learning rate for each delay, from the best rate of the previous one."""

    def series(name: str, extrapolates: bool):
        best = (0,)
        for delay in _DELAYS:

            def trial(point, delay=delay):
                own = _algorithm_configs(name, delay, delay * extrapolates)
                config = dataclasses.replace(trials.config, algorithms=own)
                return trials.trial(config, 2.0 ** point[0])

            tried = climb(lambda point: trial(point).loss, best, _BUDGET)
            best = min(tried, key=tried.__getitem__)
            yield trial(best)

    return {(name, x): [*series(name, x)] for name in _RATES for x in (False, True)}


def _algorithm_configs(name: str, delay: int, ahead: int):
    optimizer = {
        "name": "experiments.late_gradients:extrapolated",
        "learning_rate": f"cosine({_RATES[name]}, warmup_steps=30)",
        "muon": name == "Muon",
        "ahead": ahead,
    }
    own = {"name": "delayed_gradients", "staleness": delay, "optimizer": optimizer}
    return configs.parse_algorithms([own | {"label": f"{name}-{delay}-{ahead}"}])


_PAGE = """\
# Late gradients with Adam and Muon

*Question.* An all-reduce that overlaps with the next steps delivers its gradient late.
How much loss does that cost with Adam and with Muon? Does it help to compute the
gradient where the model is expected to be when it arrives?

The small transformer of [Losses at equal tokens](side_by_side.md) takes {start:,} steps
of AdamW, to a test loss of {first:.3f}. It continues for {steps} steps of 512
characters with `delayed_gradients`, a new optimizer, and a cosine decay to zero.
*Extrapolated* means that gradients are computed at the model plus its last step times
the delay. That needs one more copy of the parameters and no communication:

```text
optax.chain(
    delayed_gradients(axis_name="workers", staleness=delay),
    optimizer,
    optax.scale_by_optimistic_gradient(1.0, delay),
)
```

{answers}

{table}

Cells have the test loss and the peak learning rate, the best of up to {budget} that are
a factor of two apart. All runs have the same start and the same batches.

![loss against delay](../figures/late_gradients.png)

**Limits.** There is one seed, so small differences mean little.
The model is small and the runs are short. Momentum is not tuned: Adam has
0.9, and Muon 0.95 in Nesterov's form, which itself looks ahead. Muon also trains the
embeddings. The gradients of the last steps never arrive.

**Repeat it** with `python -m experiments.late_gradients --out again`.
[late_gradients.json](late_gradients.json) has every run. Measured on {machine}.
"""


def _final_losses(series: list[Trial]) -> np.ndarray:
    return np.array([trial.loss for trial in series])


def _format_page(found: Results) -> str:
    def cell(trial):
        return f"{trial.loss:.3f} ({trial.rate:g})"

    def costs(*key):
        loss = _final_losses(found[key])
        gaps = (loss[_DELAYS.index(delay)] / loss[0] - 1 for delay in (1, 4, 16))
        return "{:+.1%}, {:+.1%} and {:+.1%}".format(*gaps)

    head = ["delay", *(name + ", extrapolated" * x for name, x in found)]
    rows = zip(_DELAYS, *(map(cell, own) for own in found.values()), strict=True)
    exact = found["Adam", False][0]
    return _PAGE.format(
        start=_START_STEPS,
        first=exact.losses[0],
        steps=_STEPS,
        answers="\n".join(
            f"- **{name}:** delays of 1, 4 and 16 steps change the loss by "
            f"{costs(name, False)};\n  extrapolated by {costs(name, True)}."
            for name in _RATES
        ),
        table=articles.table(head, rows),
        budget=_BUDGET,
        machine=exact.machine,
    )


def _plot_losses(found: Results, path: Path) -> None:
    with articles.figure(path, 1, 1, size=(8, 4.5)) as (panel,):
        for (name, x), series in found.items():
            style = f"C{[*_RATES].index(name)}o{'--' if x else '-'}"
            label = name + ", extrapolated" * x
            panel.plot([*map(str, _DELAYS)], _final_losses(series), style, label=label)
        panel.set(xlabel="delay in steps", ylabel="test loss, nats per character")


def main(argv: Sequence[str] | None = None) -> int:
    """Train the missing runs, and write the page; return 3 if runs are left."""
    parser = articles.parser("Train Adam and Muon on late gradients.")
    parser.add_argument("--minutes", type=float, default=40, help="time limit")
    given = parser.parse_args(argv)
    config = configs.parse_experiment(_CONFIG)
    devices.prepare(config)
    page = given.out / "findings" / "late_gradients.md"
    try:
        found = measure(
            Trials(config, _START_STEPS, page.with_suffix(".json"), given.minutes)
        )
    except OutOfTime as error:
        print(error, file=sys.stderr)
        return 3
    articles.write(page, _format_page(found))
    _plot_losses(found, given.out / "figures" / "late_gradients.png")
    return 0


if __name__ == "__main__":
    sys.exit(main())
