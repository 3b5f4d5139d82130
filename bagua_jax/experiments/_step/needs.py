"""What a run's algorithm asks of the runner, read from one trace of its step."""

import dataclasses
import warnings

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import jaxprs
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.local_steps import Briefing, ClientFacts
from bagua_jax.experiments._config import ConfigError, Run, names
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup import building, catalog, personal
from bagua_jax.experiments._step import float64
from bagua_jax.experiments.tasks import Task

AXIS = "workers"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Needs:
    """The inputs that an algorithm uses, besides a gradient.

    Attributes:
        gradient: whether it calls ``gradient_fn``.
        full_gradient: whether it calls ``full_gradient_fn``.
        reads: the facts that it reads from ``client``, such as "size".
        records: the names of the numbers that it records.
        is_silent: whether it has no collective, so that no weight can matter.
    """

    gradient: bool = False
    full_gradient: bool = False
    reads: frozenset[str] = frozenset()
    records: tuple[str, ...] = ()
    is_silent: bool = False


def needs_of(run: Run, task: Task) -> Needs:
    """Trace a run's algorithm on the shapes of the task's model.

    Raises:
        ConfigError: if the algorithm refuses the model, or weights by size.
    """
    if not (names.is_own(run.algorithm.name) or run._is_by_size):
        return Needs()  # a step has all that ours need, and a trace takes time
    options = {**run.algorithm.arguments, "seed": None}
    factory = catalog.entry(run.algorithm.name).factory
    clients = run.shape, run.taking, run._is_by_size, run.personal
    key = factory, task.init, repr(options), clients
    known: dict[tuple, Needs] = caches.command().needs
    if key not in known:
        with warnings.catch_warnings(action="ignore"):  # the run shows them
            known[key] = _trace(building.endless(run), task)
    return known[key]


def require_no_facts(run: Run, task: Task, setting: str) -> None:
    """Refuse a setting that runs the algorithm apart from the step, if that matters."""
    needs = needs_of(run, task)
    if needs.records or needs.reads & {"size", "seed"}:
        raise ConfigError(
            f"{setting}: {run.algorithm.name} would run apart from the step, where "
            "client has no size, no records and no seed of the run. Use none of these "
            f"(weights.transform takes a seed), or run it without {setting}."
        )


def model_shapes(run: Run, task: Task) -> optax.Params:
    """Return the shapes and dtypes of one worker's parameters."""
    return jax.eval_shape(
        lambda key: float64.cast(run, task.init(key)), jax.random.key(0)
    )


def _trace(run: Run, task: Task) -> Needs:
    turns = building.MAX_TRACED_STEPS
    tx = accepting(catalog.relaxation(run, AXIS, turns, task.stacks()))
    briefing = Briefing(population=run.workers)
    calls = set()

    def gradient(kind):
        return lambda params: calls.add(kind) or params

    def step(params):
        one = jnp.ones([], int)
        weight = jnp.ones([]) if run._is_by_size else None
        briefing.facts = ClientFacts(one, one, weight, {})
        extra = extra_args(gradient("batch"), gradient("full"))
        tx.update(params, tx.init(params), params, briefing=briefing, **extra)

    shapes = personal.exchanged(run, model_shapes(run, task))
    trace = jax.make_jaxpr(step, axis_env=[(AXIS, min(run.peers, run.taking))])
    try:
        traced = trace(shapes)
    except Exception as error:
        raise building.refusal(run, error) from error
    constant = set() if run._is_by_size else {"weight"}
    return Needs(
        gradient="batch" in calls,
        full_gradient="full" in calls,
        reads=frozenset(briefing.reads - constant),
        records=tuple(sorted(briefing.numbers)),
        is_silent=not jaxprs.exchanges(traced.jaxpr, [AXIS]),
    )
