"""Streaming DiLoCo: exchange one fragment of the model at a time, merge it later."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import branches, buckets
from bagua_jax._internal import checks, outer_sgd
from bagua_jax.algorithms import shards, weights
from bagua_jax.averaging import Plan, averaging, merge
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Late, algorithm
from bagua_jax.error_feedback import ErrorFeedback, Memory
from bagua_jax.primitives import AxisName, Errors
from bagua_jax.stacking import layers_of

__all__ = ["Fragment", "StreamingDiLoCoState", "streaming_diloco"]


class Fragment(NamedTuple):
    """State of one fragment; trees like params, with ``None`` for other leaves."""

    outer_state: optax.OptState  # the outer optimizer's state; equal on all workers
    # The part of the model changes that compression left unsent; each field is None or
    # worker-local.
    error: Errors
    codec: tuple[Any, ...]  # a stateful compressor's state for each bucket


class StreamingDiLoCoState(NamedTuple):
    """State of :func:`streaming_diloco`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    anchor: optax.Params  # theta, the outer model; equal on all workers, typed varying
    fragments: tuple[Fragment, ...]


def _check_config(options: Mapping[str, Any], optimizer: Mapping[str, Any]) -> None:
    outer_sgd.check_config(streaming_diloco, options)


@algorithm(
    "weight",
    "local steps",
    late=lambda o: Late(o["local_steps"] / o["fragments"], o["staleness"]),
    overlaps=True,
    by_leaf=True,
    check=_check_config,
    _replaces=outer_sgd.REPLACES,
)
@outer_sgd.refuses_ignored
def streaming_diloco(
    compressor: Compressor | None = None,
    *,
    axis_name: AxisName,
    local_steps: int,
    fragments: int,
    layers: str | tuple[str, ...] = (),
    staleness: int = 1,
    mixing: float = 0.5,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
    outer_optimizer: optax.GradientTransformation | None = None,
    plan: Plan | None = None,
    error_feedback: ErrorFeedback | Literal["auto"] = "auto",
    memory: Memory | None = None,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Exchange one fragment of the model at a time, and mix it in later.

    Each step sets :math:`\theta_i \leftarrow \theta_i + u_i`. Leaf l of the parameters
    belongs to fragment :math:`p = l \bmod P`, and so does layer l of a stacked leaf
    [L, ...] (see ``layers``). Fragment p is exchanged after the steps t with
    :math:`t \equiv \lfloor (p + 1) H / P \rfloor \pmod H`:

    .. math::
        D_p = \tfrac1n \sum_i (\theta_p - \theta_{i,p});\qquad
        \theta_p \leftarrow \theta_p + \mathrm{outer}_p(D_p)

    and merged tau steps later, when it has crossed the network:

    .. math:: \theta_{i,p} \leftarrow \alpha\, \theta_{i,p} + (1 - \alpha)\, \theta_p

    theta_i is the model of worker i, and u_i is the update from its optimizer. theta is
    the shared *outer model*, and a worker's *move* is theta - theta_i. Each fragment
    has an outer optimizer as in ``diloco``. The paper's inner optimizer is AdamW.
    Unsent errors act like additional momentum: with a coarse compressor choose a
    smaller eta and beta, or the model diverges.

    Args:
        compressor: compresses the moves, such as ``blockwise(4)``;
            ``None`` averages them exactly.
        local_steps: H, the steps between two exchanges of a fragment, at least 1;
            static.
        fragments: P, 1 .. H, so that no two are exchanged in one step; static. If there
            are fewer leaves, the last fragments are empty.
        layers: one or several keys or attribute names of the parameter tree, under
            which leaves are stacked [L, ...], as in :func:`bagua_jax.stacked`. Without
            it the fragments of a scanned model are whole leaves of very unequal size.
        staleness: tau, 0 .. H-1, the steps from an exchange to its merge; static.
        mixing: alpha in [0, 1], the weight of the worker's own model in a merge. With 1
            the workers' models are never merged, and only the outer model follows their
            mean.
        plan, error_feedback, memory: as in ``compressed_mean``.

    Returns:
        All workers must start from equal params.

    Raises:
        ValueError: if no leaves are stacked below ``layers``, or their first axes
            differ in length.

    Communication:
        At the exchange of a fragment one all-reduce of float32 for each of its buckets,
        or the messages that ``compressed_mean`` sends with the same compressor. In H
        steps that is as much as ``diloco`` sends in one. A step sends at most the
        largest fragment: 1/P of the model if leaves, or stacked layers, have equal
        sizes.

    State:
        The outer model and the outer optimizers' states, equal on all workers. With a
        compressor also one or two trees of errors, worker-local: ``bagua_jax.resize``
        keeps the mean of the workers' errors and the sum of the owners' errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps are lost; the
        outer model is not affected.

    Theory:
        Each fragment follows DiLoCo: ``fragments=1, staleness=0, mixing=0`` is
        ``diloco``. Nothing reads the outer model between an exchange and its merge.
        Therefore it is updated at the exchange, and no message is kept in the state.

    Differences from the paper:
        Moves are measured from the outer model. Without ``layers``, fragments consist
        of whole leaves. Exchanges are evenly spaced. An exchange overlaps with training
        only in ``local_training(background=True)``; otherwise it ends within its step,
        and the delay is simulated. The paper sends 4-bit floats without error feedback;
        here a compressor with error feedback is used instead.

        torchft and MaxText take the same steps, with two exceptions. In torchft a
        message leaves tau steps before the exchange and is merged at it, so that the
        first message contains fewer steps. In MaxText the leaves that are not stacked
        are the last fragment.

    References:
        Douillard et al., `Streaming DiLoCo with Overlapping Communication: Towards a
        Distributed Free Lunch`, 2025 (arXiv 2501.18512).

    Example:
        The first leaf is exchanged after the first step, and half of the mean is merged
        at once.

        >>> tx = streaming_diloco(axis_name="workers", local_steps=2, fragments=2,
        ...                       staleness=0, outer_learning_rate=1.0,
        ...                       outer_momentum=0.0)
        >>> x, u = (jnp.zeros(2), jnp.zeros(2)), jnp.array([8.0, 0.0])
        >>> step = lambda x, u: tx.update((u, u), tx.init(x), x)[0]
        >>> moves = jax.vmap(step, axis_name="workers")(x, u)
        >>> [leaf.tolist() for leaf in moves]
        [[6.0, 2.0], [8.0, 0.0]]
    """
    caller = "streaming_diloco"
    checks.require_options(caller, local_steps=local_steps, staleness=staleness)
    checks.require_at_least(caller, "fragments", fragments, 1, "It is a count.")
    if fragments > local_steps:
        raise ValueError(
            f"{caller}: fragments must be at most local_steps={local_steps}, got "
            f"{fragments}: each fragment is exchanged in its own step. Use fewer."
        )
    if staleness >= local_steps:
        raise ValueError(
            f"{caller}: staleness must be less than local_steps={local_steps}, got "
            f"{staleness}: a fragment is merged before its next exchange. Use more "
            "local steps, or a smaller staleness."
        )
    checks.require_within(caller, "mixing", mixing, 0, 1, closed_above=True)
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
        bucket_bytes=bucket_bytes,
    )
    if compressor is not None:
        exchange = weights.with_exact_statistics(exchange, caller, axis_name)
    layers = (layers,) if isinstance(layers, str) else tuple(layers)
    offsets = np.array([(p + 1) * local_steps // fragments for p in range(fragments)])

    def init(params):
        model = weights.worker_copy(params, axis_name)
        leaves, structure = jax.tree.flatten(model)
        owners = _assign_fragments(model, fragments, layers, caller)
        states = []
        for p in range(fragments):
            part = structure.unflatten(_take_fragment(leaves, p, owners))
            states.append(Fragment(outer.init(part), *exchange.init(part)))
        start = jnp.zeros([], jnp.int32), jax.random.key(seed)
        return StreamingDiLoCoState(*start, model, tuple(states))

    def step(x, state, plan):
        shards.warn_of_zeros(
            caller, axis_name, *(part.error for part in state.fragments)
        )
        count, key = branches.increment(state.count), state.key
        owners = _assign_fragments(x, fragments, layers, caller)
        own, structure = jax.tree.flatten(x)
        model, states = jax.tree.leaves(state.anchor), list(state.fragments)

        def outer_step(p, own, model, fragment):
            part, own_part = (
                structure.unflatten(_take_fragment(leaves, p, owners))
                for leaves in (model, own)
            )
            mean, error, codec = exchange.average(
                optax.tree.sub(part, own_part),
                fragment.error,
                fragment.codec,
                jax.random.fold_in(key, state.count),
                state.count // local_steps,
            )
            part, outer_state = merge(part, fragment.outer_state, mean, outer)
            model = _put_fragment(model, structure.flatten_up_to(part), p, owners)
            return own, model, Fragment(outer_state, error, codec)

        for p in range(1 + max(int(owner.max()) for owner in owners)):
            # Pass only the leaves that have a part in fragment p, because the others
            # would be copied too.
            touched = [
                [x if p in owner else None for x, owner in zip(xs, owners, strict=True)]
                for xs in (own, model)
            ]
            *touched, states[p] = branches.update_every(
                (count - offsets[p]) % local_steps == 0,
                local_steps,
                lambda carry, p=p: outer_step(p, *carry),
                (*touched, states[p]),
            )
            own, model = (
                [old if new is None else new for new, old in zip(*pair, strict=True)]
                for pair in zip(touched, (own, model), strict=True)
            )

        since = count - offsets - staleness
        # Whether each fragment is merged in this step.
        merges = (since >= 0) & (since % local_steps == 0)

        def mix(own, outer, owner):
            mixed = mixing * own + (1 - mixing) * outer
            due = merges[owner].reshape(owner.shape + (1,) * (own.ndim - owner.ndim))
            return jnp.where(due, mixed, own)

        # In a branch, so that the other steps do not read the outer model.
        own, model = branches.update_if(
            merges.any(),
            lambda carry: (list(map(mix, *carry, owners)), carry[1]),
            (own, model),
            shares=(1 - fragments / local_steps, fragments / local_steps),
        )
        return structure.unflatten(own), StreamingDiLoCoState(
            count, key, structure.unflatten(model), tuple(states)
        )

    return weights.transform(
        caller,
        init,
        step,
        axis_name,
        warmup_steps=warmup_steps,
        model_copy=weights.SharedCopy("anchor"),
    )


def _assign_fragments(
    tree: Any, fragments: int, layers, caller: str
) -> list[np.ndarray]:
    """Return the fragment index of each leaf: a scalar, or [L] for L stacked layers."""
    owners, unstacked = [], 0
    names = layers_of(tree, layers, caller)
    for leaf, name in zip(jax.tree.leaves(tree), names, strict=True):
        own = np.array(unstacked) if name is None else np.arange(leaf.shape[0])
        unstacked += name is None
        owners.append(np.asarray(own % fragments))
    return owners


def _take_fragment(
    leaves: Sequence[Any], p: int, owners: list[np.ndarray]
) -> list[Any]:
    """Return the part of each leaf that is in fragment p; ``None`` if there is none."""
    return [
        None if p not in owner else leaf[_layer_slice(p, owner)] if owner.ndim else leaf
        for leaf, owner in zip(leaves, owners, strict=True)
    ]


def _put_fragment(
    leaves: list[Any], parts: list[Any], p: int, owners: list[np.ndarray]
):
    """Replace the part of each leaf that is in fragment p."""
    return [
        leaf
        if part is None
        else leaf.at[_layer_slice(p, owner)].set(part)
        if owner.ndim
        else part
        for leaf, part, owner in zip(leaves, parts, owners, strict=True)
    ]


def _layer_slice(p: int, owner: np.ndarray) -> slice:
    """Select the layers of fragment p: p, p + P, p + 2P, ... of P fragments."""
    return slice(p, None, int(owner.max()) + 1)
