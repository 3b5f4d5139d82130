"""Build the optax transform of an algorithm that exchanges gradients."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import optax

from bagua_jax import buckets, primitives
from bagua_jax._internal import checks, precision
from bagua_jax._internal.extra_args import given_to
from bagua_jax._internal.facts import Facts, share_of
from bagua_jax._storage import warn_of_zeros
from bagua_jax.algorithms import _client, _first_update
from bagua_jax.algorithms._assembly import assemble
from bagua_jax.algorithms._cosine_exchange import cosine_averaging
from bagua_jax.algorithms._one_copy import Recover, Restart
from bagua_jax.compressors import Compressor
from bagua_jax.compressors.base import form_of
from bagua_jax.primitives import AxisName, _owned
from bagua_jax.primitives._excess import warn_of_excess
from bagua_jax.primitives._own_blocks import static

__all__ = ["Restart", "Sender", "cosine_averaging", "facts_of_mean", "transform"]


def transform(
    caller: str,
    init: Callable[[Any], Any],
    step: Callable[..., tuple[Any, Any]],
    axis_name: AxisName,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    *,
    seed: int | None = None,
    recover: Recover | None = None,
    facts: Facts = Facts(),  # noqa: B008  (immutable)
    model_copy: str | None = None,
    finish: Callable[[Any], Any] | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Make an optax transform from an algorithm's step on each worker's gradient.

    If the updates are not finite, the state keeps its old arrays; counters and keys
    advance. This costs no message, because the updates are equal on all workers.

    Args:
        caller: the algorithm, named in errors.
        init: params -> state.
        step: (gradients, state, params, plan) -> (updates, new state). ``plan`` is the
            bucket layout of the gradients. The updates are cast to their dtypes.
            It also gets ``gradient_fn``, ``full_gradient_fn`` and ``client``, if it has
            parameters of these names; see docs/writing_algorithms.md.
        axis_name: the workers' axis.
        bucket_bytes: target bucket size in bytes.
        seed: of the keys of ``client``; by default the run's, or 0.
        recover: (state, restart) -> state, for memories that must agree between
            workers; see :class:`Restart`. The transform's state then also holds the
            number of its worker: in a field ``stamp`` that ``init`` leaves ``None``,
            or else next to the algorithm's state.
        facts: what the algorithm guarantees.
        model_copy: a field of the state that ``init`` fills with the parameters. The
            first update takes them again, in case weights were loaded in between. The
            state needs a field ``count``, unless ``step`` asks for ``client``.
        finish: state -> state, after every step. It also runs after a bad step, whose
            other changes are undone.
    """
    checks.require_options(caller, bucket_bytes=bucket_bytes)
    has_client = _client.is_asked_by(step, positional=4)

    def init_fn(params):
        checks.require_floats(params, caller)
        return init(params)

    def update_fn(updates, state, params=None, **extra_args):
        checks.require_gradients(updates, None, axis_name, caller)
        params = checks.params_for(updates, state, params, init, caller)
        if model_copy:
            if params is None:
                raise ValueError(
                    f"{caller}: it keeps a copy of the parameters, and params is None. "
                    "Call tx.update(updates, state, params)."
                )
            count = extra_args["client"].count if has_client else None
            state = _first_update.renewed(
                state, model_copy, params, axis_name, caller=caller, count=count
            )
        plan = buckets.plan(updates, bucket_bytes, axis_name)
        bound = given_to(step, extra_args, caller)
        result = bound(updates, state, params, plan)
        new_updates, state = checks.pair_of(result, updates, caller, "updates")
        return optax.tree.cast_like(new_updates, updates), state

    rounds = _client.Rounds(
        axis_name=axis_name,
        bucket_bytes=bucket_bytes,
        local_steps=1,
        counter=None,
        seed=seed,
    )
    return assemble(
        caller,
        optax.GradientTransformationExtraArgs(init_fn, update_fn),
        rounds,
        has_client=has_client,
        has_equal_results=True,
        recover=recover,
        facts=facts,
        finish=finish,
    )


def facts_of_mean(compressor: Compressor) -> Facts:
    """Return the facts of an algorithm that only averages compressed gradients.

    Example:
        >>> from bagua_jax.compressors import cast
        >>> facts_of_mean(cast("bfloat16")).share
        0.5
    """
    known = compressor.facts
    has_bound = known.delta is not None or known.max_error is not None
    return Facts(
        hides_nothing=form_of(compressor).is_cast,
        stays_finite=has_bound and not known.assumes and known.range is None,
        share=share_of(compressor),
    )


@dataclasses.dataclass(frozen=True)
class Sender:
    """Send a compressed tree to all workers; ``primitives.mean_and_own`` for trees.

    Attributes:
        caller: the algorithm, named in errors.
        compressor: C, stateless.
        axis_name: the workers' axis, or ``("node", "local")``.
        check: the result of ``compatibility.require_compressor``.
        is_fed_back: whether the error of a message is sent later, as in EF21. If not,
            each array gets its own blocks; see ``primitives.own_blocks``.

    Example:
        >>> import jax.numpy as jnp
        >>> from bagua_jax.compressors import topk
        >>> send = Sender("mine", topk(0.5), "w")
        >>> step = lambda g: send(g, buckets.plan(g), minus=jnp.ones(2))
        >>> mean, own = jax.vmap(step, axis_name="w")(jnp.array([[2.0, 4], [7, 2]]))
        >>> mean[0].tolist(), own.tolist()
        ([3.0, 1.5], [[0.0, 3.0], [6.0, 0.0]])
    """

    caller: str
    compressor: Compressor
    axis_name: AxisName
    check: Callable[[int], None] = lambda d: None
    is_fed_back: bool = False

    def __call__(
        self,
        tree: Any,
        plan: buckets.Layout,
        key: jax.Array | None = None,
        *,
        minus: Any = None,
    ) -> tuple[Any, Any]:
        """Return the workers' mean of C(tree - minus), and this worker's own term.

        Args:
            tree: this worker's tree. In a hierarchy, a node sends its mean.
            plan: its bucket layout.
            key: for a random compressor; equal on all workers, and new in each step.
            minus: a memory like ``tree``, or from ``shards.Storage``. In a hierarchy
                it is the node's, and a device reads only its shard.

        Returns:
            The mean, equal on all workers; and the own term, in the form of ``minus``.
            Both are float32 or wider.

        Communication:
            For each bucket one all-gather of the payload, or one all-reduce if payloads
            may be added.
        """
        caller, compressor, axis_name = self.caller, self.compressor, self.axis_name
        padding = compressor.facts.padding
        warn_of_zeros(caller, axis_name, minus)
        if minus is not None and len(primitives.axis_names(axis_name)) == 1:
            # Then only one tree is joined into buckets.
            tree = optax.tree.sub(precision.wide(tree), minus)
            minus = None

        def exchange(x, old, codec, key=None):
            shard = primitives.node_shard(x, axis_name, caller, padding)
            self.check(shard.value.size)
            sent = precision.wide(shard.value)
            if old is not None:
                sent = sent - shard.take(old)
            peers = primitives.peer_axis(axis_name)
            mean, own = primitives.mean_and_own(sent, codec, axis_name=peers, key=key)
            return shard.gather(mean), shard.put(own, x if old is None else old)

        if self.is_fed_back:
            codecs = [(static(compressor),)] * len(plan.buckets)
        else:
            codecs = primitives.own_blocks(compressor, plan, axis_name=axis_name)
        mean, own = _owned.map_buckets(
            plan,
            exchange,
            tree,
            minus,
            padding=padding,
            keys=key,
            extras=codecs,
            is_bulky=warn_of_excess(caller, compressor, plan, axis_name),
            batched=True,
        )
        return mean, own
