"""Predict a finished run, from the transform that has trained it."""

import contextlib
import dataclasses
import json
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.tree_util import keystr
from optax.contrib import ScheduleFreeState

from bagua_jax._internal import replication
from bagua_jax._internal.local_steps import Briefing, ClientFacts
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup import building
from bagua_jax.experiments._setup.data import feed, inputs
from bagua_jax.experiments._step import needs
from bagua_jax.experiments._store.folders import OUTER_MODEL, OWN_MODELS
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.experiments.runs import _as_trained
from bagua_jax.experiments.runs._as_trained import Result
from bagua_jax.experiments.tasks import Task, _from_loss, _from_quadratic
from bagua_jax.theory import _by_name, _names
from bagua_jax.theory._by_name import AXIS
from bagua_jax.theory._derived import curves
from bagua_jax.theory._derived.step import NotLinearError
from bagua_jax.theory._losses.problem import FOREIGN_GRADIENT, LossProblem
from bagua_jax.theory.problems import Quadratic

Records = list[dict[str, Any]]
Factory = Callable[..., Any]
Select = Callable[[optax.OptState], list[Any]]

ERROR = "_error"
"""The end of the key of a standard error."""

# Any other field that a run has set is refused, and so is a field of a later version.
_COVERED = frozenset(
    "task workers where sharding batch_size compute seed steps epochs rounds "
    "global_batch_size eval_every eval_workers algorithm optimizer".split()
)
_INSTEAD = {
    "accumulate": "multiply batch_size by it",
    "local_epochs": "use the algorithm's local_steps",
    "seconds": "use steps",
}
_LINEAR = "The theory covers sgd with any momentum, and compressors such as randk"
_DISTANCE = "eval/distance_to_optimum"


class OnlyBounded(ConfigError):
    """A run has no prediction, and its theory is a proved bound if it has any."""


class _Unpredictable(ValueError):
    """The reason for an :class:`OnlyBounded`."""


@dataclasses.dataclass(frozen=True)
class _Prediction:
    curve: curves.Curve
    least_loss: float | None  # the task quadratic records no loss


def of(runs: Sequence[Result]) -> Records:
    """Return the mean prediction of runs that differ in their seed, within a command.

    Raises:
        ConfigError: with the reason, if one of them has none.
    """
    each = []
    for done in runs:
        with refusing(done, "theory"):
            each.append(_of_run(done))
    # All estimates use the same samples, so their errors do not average out.
    return mean(each)


@contextlib.contextmanager
def refusing(done: Result, result: str) -> Iterator[None]:
    """Turn a reason into a ``ConfigError`` that says which run lacks the result."""
    try:
        yield
    except (ValueError, RunError) as error:
        why = str(error).removesuffix(".")
        kind = OnlyBounded if isinstance(error, _Unpredictable) else ConfigError
        raise kind(
            f"{done.summary['label']} has no {result}: {why}."
        ) from error.__cause__


def mean(of_seeds: Sequence[Records]) -> Records:
    """Average the records of the steps that all seeds have."""
    each = [{record["step"]: record for record in records} for records in of_seeds]
    return [
        {key: float(np.mean([x[step].get(key, 0) for x in each])) for key in record}
        | {"step": step}
        for step, record in each[0].items()
        if all(step in x for x in each)
    ]


def _of_run(done: Result) -> Records:
    require_covered(done)
    with _as_trained.unchanged(done) as run:
        task = inputs.task_of(run)
        problem = _from_loss.problem_of(task)
        is_built_in = tasks._read_name(run.task).name == "quadratic"
        if not (problem or is_built_in or _from_quadratic.problem_of(task)):
            raise _Unpredictable(
                "the theory covers the task quadratic, and problems of "
                "theory.from_loss. Make one of a quadratic loss and its data"
            )
        measured = {
            x["step"]: x for x in done.metrics if _DISTANCE in x or not x["step"]
        }
        scored = outer_model_of(done)
        found = _shared_prediction(run, task, problem, sorted(measured), scored)
    if len(measured) > 1 and not any(found.curve.points.keys() - {0}):
        raise ValueError(
            "its steps are random, and no evaluation is at the end of a round. Use a "
            "multiple of the round's steps as eval_every"
        )
    return [_record(found, step, measured[step]) for step in found.curve.points]


def outer_model_of(done: Result) -> Select | None:
    """Return ``optimizer states -> leaves`` of the outer model that was scored."""
    if not (path := done.summary.get(OUTER_MODEL)):
        return None
    top = path.removeprefix(".opt_state")

    def select(state: optax.OptState) -> list[Any]:
        leaves = ((keystr(k), x) for k, x in jax.tree.leaves_with_path(state))
        return [
            x for k, x in leaves if k == top or k.startswith((f"{top}.", f"{top}["))
        ]

    return select


def require_covered(done: Result) -> None:
    """Raise a ``ValueError`` if a run's settings rule out any theory."""
    if done.run is None or done.summary.get("async"):
        raise ValueError("it is not a result of `bagua-jax run` or `sweep`")
    if others := sorted(done.run.identity.keys() - _COVERED):
        cures = [f", and {_INSTEAD[x]}" for x in others if x in _INSTEAD]
        raise ValueError(
            f"the theory does not cover {' or '.join(others)}. Run it without "
            f"{'them' if others[1:] else 'that field'}{''.join(cures)}"
        )
    if done.run.compute == "bfloat16":
        raise ValueError("rounding to bfloat16 is not linear. Use compute: float32")
    if done.run.algorithm._wait:
        raise ValueError("the theory does not cover wait. Run it without that field")
    if OWN_MODELS in done.summary:
        raise ValueError(
            "its results are of the workers' own models, and the theory predicts "
            "their mean"
        )
    name = done.run.algorithm.name
    if name in _names.NOT_LINEAR and _by_name.is_built_in(name):
        raise ValueError(_names.NOT_LINEAR[name].partition(";")[0])


def _shared_prediction(
    run: Run,
    task: Task,
    problem: LossProblem | None,
    times: list[int],
    scored: Select | None,
) -> _Prediction:
    """Predict once for all seeds, unless the data or a fixed draw depend on them."""

    def key(identity: dict[str, Any]) -> str:
        return json.dumps([identity, times, bool(scored)], default=repr)

    algorithm = run.identity["algorithm"] | {"seed": None}
    of_all = key(run.identity | {"seed": None, "algorithm": algorithm})
    of_seed = key(run.identity)
    known: dict[str, _Prediction] = caches.command().predictions
    if found := known.get(of_seed) or known.get(of_all):
        return found
    found = _predict(run, task, problem, times, scored)
    # A user's function may draw with NumPy, which no program shows.
    gets_seed = names.is_own(run.algorithm.name) and "seed" in run.algorithm.arguments
    is_of_seed = problem is None or gets_seed or found.curve.has_fixed_draw
    known[of_seed if is_of_seed else of_all] = found
    return found


def _predict(
    run: Run,
    task: Task,
    problem: LossProblem | None,
    times: list[int],
    scored: Select | None,
) -> _Prediction:
    batches = feed.feed(run, inputs.data_of(run))
    build = builder(run, task, batches.sizes)

    def make(_: Any) -> optax.GradientTransformationExtraArgs:
        return build(None)

    is_single = run.compute != "float64"
    if problem is None:
        given = _from_quadratic.problem_of(task)
        quadratic = _with_noise_of(run, given) if given else _quadratic_of(batches)
        start = np.asarray(task.init(jax.random.key(run.seed)))
        code = curves.CodeOfRun(
            make, quadratic, start, is_single=is_single, scored=scored
        )
        least_loss = given.least_loss if given else None
    else:
        rows = _with_batches_of(run, problem)._rows
        layout = problem._layout
        start = layout.vectors(problem.params, (), "theory")
        code = curves.CodeOfRun(
            make, rows, start, layout.on_vectors, is_single=is_single, scored=scored
        )
        least_loss = problem.least_loss
    rate = building.learning_rate(run)  # only a scale for the test of linearity
    try:
        curve = curves.curve(code, rate if isinstance(rate, float) else 1.0, times)
    except NotLinearError as error:
        kind = ValueError if batches.draw else _Unpredictable  # a proof has no noise
        raise kind(f"{error}. {_LINEAR}") from None
    return _Prediction(curve, least_loss)


def _with_batches_of(run: Run, problem: LossProblem) -> LossProblem:
    if problem._expansion.miss:
        raise ValueError(
            "its loss is not quadratic, so its gradient is not linear. theory.predict "
            "approximates the floor of a smooth loss"
        )
    if problem._has_foreign_gradient:
        raise ValueError(FOREIGN_GRADIENT)
    if run.workers < problem.n:
        problem = _of_one_worker(problem)
    return problem._with_batch_size(
        None if run.batch_size == "full" else run.batch_size
    )


def _of_one_worker(problem: LossProblem) -> LossProblem:
    """Return what a baseline trains, if that is the loss by which it is measured."""
    pooled = problem._pooled()
    measured = problem._expansion.whole.mean(0)
    miss = abs(pooled._expansion.whole[0] - measured).max()
    tolerance = 1e-4 if problem._full.is_single else 1e-9
    if pooled._expansion.miss or not miss <= tolerance * abs(measured).max():
        raise ValueError(
            "its one worker has all rows, and the loss on them is not the mean of the "
            "workers' losses. Let the loss average its rows"
        )
    return pooled


def _with_noise_of(run: Run, problem: Quadratic) -> Quadratic:
    """Return a problem of ``theory.quadratic`` as the batches of a run sample it."""
    size = run.batch_size
    if run.workers == problem.n:
        sigma = 0.0 if size == "full" else problem.sigma / size**0.5
        return problem._replace(sigma=sigma)
    if size != "full":
        raise ValueError(
            "its one worker draws among the losses of all. Use batch_size: full"
        )
    return Quadratic(problem.curvature.mean(0)[None], problem.optimum[None])


def _quadratic_of(batches: feed.Feed) -> Quadratic:
    """Return the workers' losses in the task ``quadratic``."""
    used = np.sort(np.concatenate(batches.members))
    has_all = np.array_equal(used, np.arange(len(batches.train["target"])))
    if not (batches.is_equal and has_all) or batches.run.sharding == "balanced":
        raise _Unpredictable(
            "the theory needs all samples in equal, fixed shards. Use sharding: label "
            "or iid"
        )
    if batches.draw:
        raise ValueError(
            "its epochs reshuffle the samples, and the theory needs independent "
            "batches. Use batch_size: full, or a problem of theory.from_loss"
        )
    rows = batches.whole()
    h, b = (np.asarray(rows[name], float) for name in ("curvature", "target"))
    return Quadratic(h.mean(1), (h * b).sum(1) / h.sum(1))


def builder(
    run: Run, task: Task, sizes: np.ndarray
) -> Callable[[Factory | None], optax.GradientTransformationExtraArgs]:
    """Return a function that builds the run's transform, with its step's keywords.

    It takes a replacement of the algorithm's factory. ``sizes`` [n] are the workers'
    numbers of samples.
    """
    asked = needs.needs_of(run, task)
    layers = task.stacks()

    def build(factory: Factory | None) -> optax.GradientTransformationExtraArgs:
        with warnings.catch_warnings(action="ignore"):  # the run has shown them
            algorithm = building.relaxation(run, AXIS, None, layers, factory)
            tx = building.chain_of(run, layers).around(algorithm)

        def update(updates, state, params=None, **extra):
            if any(map(_is_free, jax.tree.leaves(state, is_leaf=_is_free))):
                raise ValueError(
                    "a schedule-free optimizer evaluates another model than it trains. "
                    "Use sgd"
                )
            if asked.reads or asked.records:
                numbers: Any = dict.fromkeys(asked.records, np.nan)
                worker = replication.axis_index(AXIS)
                size = jnp.asarray(sizes)[worker] if np.ptp(sizes) else int(sizes[0])
                facts = ClientFacts(worker, size, None, numbers)
                extra["briefing"] = Briefing(
                    facts=facts, population=run.workers, seed=run.seed
                )
            with warnings.catch_warnings(action="ignore"):
                return tx.update(updates, state, params, **extra)

        return optax.GradientTransformationExtraArgs(tx.init, update)

    return build


def _is_free(state: object) -> bool:
    return isinstance(state, ScheduleFreeState)


def _record(found: _Prediction, step: int, measured: dict[str, Any]) -> dict[str, Any]:
    """Name a point's numbers as the run has recorded them."""

    def named(numbers: np.ndarray, least_loss: float | None) -> dict[str, Any]:
        _, consensus, gap, gradient = numbers
        if least_loss is None:
            return {"eval/excess_loss": gap, "consensus/distance_sq": consensus}
        return {
            "eval/gap": gap,
            "eval/loss": gap + least_loss,
            "eval/gradient_norm_sq": gradient,
            "consensus/distance_sq": consensus,
        }

    values, errors = found.curve.points[step]
    known = named(values, found.least_loss)
    if not found.curve.is_random:  # otherwise E|x| is not the root of E|x|^2
        known[_DISTANCE] = np.sqrt(values[0])
    record = {key: known[key] for key in measured if key in known}
    if errors is not None:
        spread = named(errors, None if found.least_loss is None else 0.0)
        record |= {key + ERROR: spread[key] for key in record}
    return {"step": step} | record
