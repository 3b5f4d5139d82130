"""A proved upper bound for a finished run, from the transform that has trained it.

- ``losses`` measures the workers' losses, their optimum, and the start;
- ``method`` gets the proof for them, or names a learning rate that has one;
- ``outer`` carries it over to an outer model;
- ``records`` turns it into the run's metrics, and holds these against the run.
"""

import dataclasses
from collections.abc import Sequence

from bagua_jax.experiments._setup.data import feed, inputs
from bagua_jax.experiments.runs import _as_trained, _theory
from bagua_jax.experiments.runs._as_trained import Result
from bagua_jax.experiments.runs._proved import losses, method, outer, records
from bagua_jax.experiments.runs._theory import Records
from bagua_jax.theory._proofs.period import Problems

_OF_DRAWS = "the bound is on the mean over draws, so one seed can be above it"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Proved:
    """The bound of runs that differ in their seed.

    Attributes:
        records: their mean. A metric ends where rounding stops one of the runs.
        speeds: by metric, s of the slowest run: it falls like exp(-s step).
        rounding: by metric, the level at which rounding stops a run.
        problems: the class of losses of each seed.
        assumptions: further ones, in words.
    """

    records: Records
    speeds: dict[str, float]
    rounding: dict[str, float]
    problems: tuple[Problems, ...]
    assumptions: tuple[str, ...]


def of(runs: Sequence[Result]) -> Proved:
    """Return the bound of runs that differ in their seed, within a command.

    Raises:
        ConfigError: with the reason, if one of them has none.
    """
    each = []
    for done in runs:
        with _theory.refusing(done, "proved bound"):
            each.append(_of_run(done))
    stopped = {key for own in each for key in own.rounding}
    return Proved(
        records=_mean([own.records for own in each]),
        speeds={key: min(x.speeds[key] for x in each) for key in each[0].speeds},
        rounding={key: max(x.rounding.get(key, 0) for x in each) for key in stopped},
        problems=tuple(own.problems[0] for own in each),
        assumptions=tuple(dict.fromkeys(x for own in each for x in own.assumptions)),
    )


def _mean(of_seeds: Sequence[Records]) -> Records:
    """Average each metric at the steps where all seeds have its bound."""
    known = [{(x["step"], key) for x in own for key in x} for own in of_seeds]
    common = set.intersection(*known)
    means = (
        {key: value for key, value in x.items() if (x["step"], key) in common}
        for x in _theory.mean(of_seeds)
    )
    return [x for x in means if len(x) > 1]


def _of_run(done: Result) -> Proved:
    _theory.require_covered(done)
    with _as_trained.unchanged(done) as run:
        given = inputs.of(run)
        batches = feed.feed(run, given.data)
        losses.require_covered(given.task, batches)
        method.require_extra()
        measured = losses.of(run, given, batches)
        bound = method.bound_of(run, given.task, batches, measured)
        if done.summary["diverged"]:
            raise ValueError(f"it has diverged in spite of a proof, {records.BROKEN}")
        found, rounding = records.of(
            done.metrics,
            measured,
            bound,
            lambda: records.precision_of(run, given.task, batches, measured),
            outer.steps_of_models(done, run, given.task, batches),
        )
    return Proved(
        records=found,
        speeds={k: bound.speed * x.power / 2 for k, x in measured.metrics.items()},
        rounding=rounding,
        problems=(measured.problems,),
        assumptions=(*bound.assumptions, *[_OF_DRAWS] * bound.is_random),
    )
