"""DiLoCo: workers train locally; an outer optimizer applies their mean change."""

from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike

from bagua_jax import branches, buckets
from bagua_jax._internal import checks, outer_sgd
from bagua_jax.aggregators import Aggregator
from bagua_jax.algorithms import shards, weights
from bagua_jax.averaging import Averaging, Plan, averaging, merge
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.error_feedback import ErrorFeedback, Memory
from bagua_jax.primitives import AxisName, Errors

__all__ = ["DiLoCoState", "diloco", "outer_steps"]


class DiLoCoState(NamedTuple):
    """State of :func:`diloco`; trees like params in float32, typed varying."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    anchor: optax.Params  # theta, the outer model; equal on all workers
    outer_state: optax.OptState  # the outer optimizer's state; equal on all workers
    # The part of the model changes that compression left unsent; each field is None or
    # worker-local.
    error: Errors
    codec: tuple[Any, ...]  # a stateful compressor's state for each bucket


def _check_config(options: Mapping[str, Any], optimizer: Mapping[str, Any]) -> None:
    outer_sgd.check_config(diloco, options)


@algorithm(
    "weight",
    "local steps",
    sampling=Sampling(server=("anchor", "outer_state")),
    # Its outer optimizer also follows the warm-up.
    schedule_lengths=lambda o, steps: {"outer_optimizer": steps // o["local_steps"]},
    check=_check_config,
    _replaces=outer_sgd.REPLACES,
)
@outer_sgd.refuses_ignored
def diloco(
    compressor: Compressor | None = None,
    *,
    axis_name: AxisName,
    local_steps: int,
    warmup_steps: int = 0,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
    outer_optimizer: optax.GradientTransformation | None = None,
    plan: Plan | None = None,
    error_feedback: ErrorFeedback | Literal["auto"] = "auto",
    memory: Memory | None = None,
    aggregator: Aggregator | None = None,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Apply an outer optimizer to the mean model change of H local steps (DiLoCo).

    Each step sets :math:`\theta_i \leftarrow \theta_i + u_i`. After every H-th step:

    .. math::
        D = \tfrac1n \sum_i (\theta - \theta_i);\qquad
        \theta_i, \theta \leftarrow \theta + \mathrm{outer}(D)

    theta_i is the model of worker i, and u_i is the update from its optimizer. theta is
    the shared *outer model*. A worker's *move* is theta - theta_i, and D is the mean
    move. The default outer optimizer is SGD with Nesterov momentum:
    :math:`v \leftarrow \beta v + D`, and a step of :math:`-\eta (D + \beta v)`. The
    paper's inner optimizer is AdamW.

    Related methods are special cases:

    ================================  ============================================
    method                            arguments
    ================================  ============================================
    local SGD                         ``outer_learning_rate=1, outer_momentum=0``
    MuLoCo                            Muon before it,
                                      ``blockwise(2, 64, keep_zero=False)``,
                                      ``plan="all_gather", memory=Memory(decay=0.9)``,
                                      ``outer_learning_rate=0.64`` (0.8 squared)
    SNOO                              one worker
    DiLoCo with a lazy start (Pier)   ``warmup_steps``: a tenth of the run
    ================================  ============================================

    FedAvgM, FedAdam and FedYogi differ from these settings and from optax's optimizers;
    use ``fedavgm``, ``fedadam`` and ``fedyogi``.

    Unsent errors act like additional momentum. With a coarse compressor choose a
    smaller eta and beta, or the model diverges. So it can with Lion as the inner
    optimizer, whose steps keep their size near an optimum: try ``outer_momentum=0.5``.

    Args:
        compressor: compresses the moves; ``None`` averages them exactly.
        local_steps: H, at least 1; 500 in the paper; static.
        warmup_steps: number of initial steps after each of which the models are
            averaged, at least 0; static. The outer optimizer observes their mean move
            without changing the model, so that its momentum is built up when the
            warm-up ends.
        plan, error_feedback, memory, aggregator: as in ``compressed_mean``.

    Returns:
        All workers must start from equal params, which may be loaded after ``init``.

    Communication:
        Every H steps one all-reduce of float32 for each bucket, or the messages that
        ``compressed_mean`` sends with the same compressor. In the warm-up one
        all-reduce per step.

    State:
        The outer model and the outer optimizer's state, equal on all workers. With a
        compressor also one or two trees of errors, worker-local: ``bagua_jax.resize``
        keeps the mean of the workers' errors and the sum of the owners' errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps are lost; the
        outer model is not affected.

    Theory:
        ``outer_momentum=0, outer_learning_rate=1`` is ``local_sgd``. On a quadratic of
        curvature h, with inner learning rate gamma, the outer iteration is stable if
        :math:`\eta s < (2 + 2\beta)/(1 + 2\beta)`, :math:`s = 1 - (1 - \gamma h)^H`.
        When the inner learning rate has decayed to 0, the model keeps moving because of
        the outer momentum for about :math:`1/(1 - \beta)` exchanges.

    Differences from the paper:
        Compression with error feedback, and the warm-up, are additions. The whole model
        is exchanged at once; ``streaming_diloco`` exchanges fragments, which can
        overlap with training.

    References:
        Douillard et al., `DiLoCo: Distributed Low-Communication Training of Language
        Models`, 2023 (arXiv 2311.08105). Thérien et al., `MuLoCo: Muon is a Practical
        Inner Optimizer for DiLoCo`, 2025 (arXiv 2505.23725).

    Example:
        >>> tx = diloco(axis_name="workers", local_steps=1, outer_learning_rate=0.5,
        ...             outer_momentum=0.5)
        >>> params, updates = jnp.array([[4.0], [4.0]]), jnp.array([[4.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [5.5, 5.5]
    """
    caller = "diloco"
    outer = weights.outer_optimizer(
        caller, outer_learning_rate, outer_momentum, outer_optimizer, axis_name
    )
    exchange = averaging(
        caller,
        compressor,
        axis_name,
        plan=plan,
        error_feedback=error_feedback,
        memory=memory,
        aggregator=aggregator,
        bucket_bytes=bucket_bytes,
    )
    if compressor is not None:
        exchange = weights.with_exact_statistics(
            exchange, caller, axis_name, aggregator
        )
    return outer_steps(
        caller, exchange, outer, axis_name, local_steps, warmup_steps, seed
    )


def outer_steps(
    caller: str,
    exchange: Averaging,
    outer: optax.GradientTransformationExtraArgs,
    axis_name: AxisName,
    local_steps: int,
    warmup_steps: int = 0,
    seed: int = 0,
    *,
    follows: bool = True,
    weight: Callable[[weights.Client], ArrayLike] | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Make a transform that applies an outer optimizer every ``local_steps`` steps.

    The outer optimizer's gradient is the mean of the workers' *moves*. A move is the
    shared outer model minus a worker's model.

    Args:
        caller: the algorithm, named in errors.
        exchange: how the moves are averaged.
        outer: the outer optimizer, as ``weights.outer_optimizer`` returns it.
        axis_name: as in :func:`diloco`.
        local_steps: as in :func:`diloco`.
        warmup_steps: as in :func:`diloco`.
        seed: as in :func:`diloco`.
        follows: whether the outer optimizer's state is updated during the warm-up.
        weight: returns the factor on a client's move; by default ``client.weight``.
    """
    checks.require_options(caller, local_steps=local_steps, warmup_steps=warmup_steps)

    def init(params):
        theta = weights.worker_copy(params, axis_name)
        start = jnp.zeros([], jnp.int32), jax.random.key(seed)
        return DiLoCoState(*start, theta, outer.init(theta), *exchange.init(theta))

    def step(theta_i, state, plan, client):
        shards.warn_of_zeros(caller, axis_name, state.error)
        count, key, *carry = state

        def outer_step(theta_i, theta, outer_state, error, codec):
            factor = weight(client) if weight else client.weight
            weighted = {} if checks.is_one(factor) else {"weight": factor}
            mean, error, codec = exchange.average(
                optax.tree.sub(theta, theta_i),
                error,
                codec,
                jax.random.fold_in(key, count),
                client.round,
                **weighted,
            )
            theta, outer_state = merge(theta, outer_state, mean, outer)
            return theta, theta, outer_state, error, codec

        theta_i, *carry = client.at_end(outer_step, theta_i, *carry)
        return theta_i, DiLoCoState(count, key, *carry)

    if warmup_steps and follows:
        step = _with_warmup(step, warmup_steps, local_steps, outer, axis_name)

    return weights.transform(
        caller,
        init,
        step,
        axis_name,
        warmup_steps=0 if follows else warmup_steps,
        local_steps=local_steps,
        counter="count",
        model_copy=weights.SharedCopy("anchor"),
    )


def _with_warmup(step, warmup_steps, local_steps, outer, axis_name):
    """Average the models after each step of a warm-up; then call ``step``."""

    def warm_up(theta_i, state, plan):
        """Average the models; update the outer state but discard its step."""
        mean = weights.average(theta_i, plan, axis_name)
        move = optax.tree.sub(state.anchor, mean)
        _, outer_state = outer.update(move, state.outer_state, state.anchor)
        old, new = (state.anchor, state.outer_state), (mean, outer_state)
        theta, outer_state = _select_if_due(state.count, local_steps, new, old)
        return mean, state._replace(anchor=theta, outer_state=outer_state)

    def step_or_warm_up(theta_i, state, plan, client):
        return branches.update_one_of(
            (state.count < warmup_steps).astype(jnp.int32),
            [
                lambda carry: step(carry[0], carry[1], plan, client),
                lambda carry: warm_up(carry[0], carry[1], plan),
            ],
            (theta_i, state),
            shares=(1, 0),
        )

    return step_or_warm_up


def _select_if_due(count: jax.Array, local_steps: int, new: Any, old: Any) -> Any:
    """Return the tree ``new`` once every ``local_steps`` steps, else ``old``."""
    is_last = (count + 1) % local_steps == 0
    return jax.tree.map(lambda a, b: jnp.where(is_last, a, b), new, old)
