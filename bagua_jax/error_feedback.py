"""Error feedback: keep the compression error, and add it to the next message."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp

from bagua_jax import branches, primitives
from bagua_jax._internal import checks, precision
from bagua_jax._internal.arguments import require
from bagua_jax.buckets import Layout
from bagua_jax.compressors import Compressor
from bagua_jax.compressors.compatibility import ErrorFeedback
from bagua_jax.compressors.numerics import largest_magnitude, randomly_up
from bagua_jax.primitives import AxisName, Errors, _by_array, _owned

__all__ = [
    "ByteErrors",
    "ErrorFeedback",
    "Memory",
    "OwnParts",
    "init_errors",
    "scatter_reduce",
]

_INT8_MAX = 127  # largest int8 code


def init_errors(params: Any, where: ErrorFeedback, axis_name: AxisName) -> Errors:
    """Return worker-local zero errors shaped like ``params``, in float32 or wider."""

    def zeros(wanted: bool):
        if not wanted:
            return None
        error = precision.zeros(params)
        return primitives.worker_local(error, axis_name)

    return Errors(zeros(where in ("worker", "both")), zeros(where in ("owner", "both")))


def scatter_reduce(
    tree: Any,
    errors: Errors,
    plan: Layout,
    compressor: Compressor,
    *,
    axis_name: AxisName,
    key: jax.Array | None = None,
    check: Callable[[int], None] = lambda d: None,
) -> tuple[Any, Errors]:
    """Average every bucket of a tree with ``primitives.c_lp_s`` and error feedback.

    Without errors, a compressor with ``facts.block`` gives each array its own blocks,
    because nothing would later send an array that a neighbour has rounded to zero.

    Args:
        tree: this worker's tree.
        errors: the unsent parts of earlier messages, trees like ``tree`` or ``None``.
        plan: the bucket layout of the tree.
        compressor: stateless.
        axis_name: the workers' axis.
        key: PRNG key of this step, equal on all workers; buckets derive their own.
        check: raises for lengths of vectors that the compressor cannot be used for.

    Returns:
        The mean, which is equal on all workers, and the new errors, which vary between
        workers.

    Communication:
        For each bucket, the same as :func:`bagua_jax.primitives.c_lp_s`.
    """
    if all(error is None for error in errors) and _by_array.is_needed(plan, compressor):
        check(-(-max(plan.sizes) // primitives.axis_size(axis_name)))
        return _by_array.mean(tree, plan, compressor, axis_name, key), errors

    def exchange(x, worker, owner, key=None):
        check(primitives.part_length(x, axis_name))
        mean, residuals = primitives.c_lp_s(
            x, compressor, Errors(worker, owner), axis_name=axis_name, key=key
        )
        return mean, *residuals

    mean, *residuals = _owned.map_buckets(
        plan,
        exchange,
        tree,
        *errors,
        padding=compressor.facts.padding,
        keys=key,
        batched=True,
    )
    return mean, Errors(*residuals)


@dataclasses.dataclass(frozen=True)
class Memory:
    r"""How errors are stored between exchanges.

    Let g be the vector to send, and e the stored error. If h = g + e is compressed to
    q, the next error is

    .. math:: e' = \beta e + (1 - \beta) \rho (h - q)

    The defaults are classic error feedback, :math:`e' = h - q`. Other values drop a
    part of the errors, so that the updates no longer add up to the gradients. This
    helps if errors stay unsent for long, with few bits or many local steps, because old
    errors no longer match the current model.

    Attributes:
        decay: rho, the share of an error that is kept, in (0, 1]; 0.95 in SparseLoCo,
            0.9 in MuLoCo. Use it with compressors that drop elements.
        smoothing: beta, the decay of a moving average of errors, in [0, 1); 0.8 in
            LoCo. Use it only with compressors that round every element. With other
            compressors, an element that was sent would stay in the error.
        reset: number of exchanges after which errors are set to zero; 0 for never.
        dtype: dtype of the stored errors: ``"float32"``, ``"bfloat16"``, or ``"int8"``
            with a scale for each leaf and stochastic rounding. ``"int8"`` needs a
            quarter of the memory and adds noise of about 1/127 of the largest error.
        owners: the shape of the workers, ``workers.shape``: ``(nodes, devices per
            node)``, or ``(n,)``. A device then stores only the part of errors and
            replicas that it uses, as one vector for each bucket. With 0 it stores whole
            trees that are zero elsewhere. Results are the same. ``init`` needs the
            shape if it runs outside the axes. Inside them it takes their sizes, so a
            run can continue on other workers. A number n saves as much as ``(n,)``, and
            also works with ``"int8"``, but only for exactly n workers.

    Raises:
        ValueError: if a value is out of range.

    References:
        Xie et al., `LoCo: Low-Bit Communication Adaptor for Large-scale Model
        Training`, 2024 (arXiv 2407.04480), for the moving average, the reset and 8
        bits. Sarfi et al., `Communication Efficient LLM Pre-training with SparseLoCo`,
        2025 (arXiv 2508.15706), for the decay.

    Example:
        >>> from bagua_jax.algorithms import compressed_mean
        >>> from bagua_jax.compressors import topk
        >>> halved = compressed_mean(
        ...     topk(0.5), axis_name="workers", memory=Memory(decay=0.5))
        >>> g = jnp.array([[1.0, 3.0]])
        >>> step = lambda g: halved.update(g, halved.init(g))[1].error.worker
        >>> jax.vmap(step, axis_name="workers")(g).tolist()
        [[0.5, 0.0]]
    """

    decay: float = 1.0
    smoothing: float = 0.0
    reset: int = 0
    dtype: Literal["float32", "bfloat16", "int8"] = "float32"
    owners: int | Sequence[int] = 0

    def __post_init__(self) -> None:
        """Raise if a value is out of range."""
        why = (
            "It is the fraction of the error that is kept; error_feedback='none' keeps "
            "nothing."
        )
        checks.require_share("Memory", "decay", self.decay, why)
        checks.require_within("Memory", "smoothing", self.smoothing, 0, 1)
        checks.require_at_least("Memory", "reset", self.reset, 0, "0 is never.")
        choices = get_args(type(self).__annotations__["dtype"])
        checks.require_choice("Memory", "dtype", self.dtype, choices)
        why = "It is the number or the shape of the workers; 0 if that is not known."
        if not isinstance(self.owners, tuple | list):
            checks.require_at_least("Memory", "owners", self.owners, 0, why)
            return
        shape = tuple(self.owners)
        object.__setattr__(self, "owners", shape)  # configs have lists
        rule = "Memory: owners must be (n,) or (nodes, devices per node)"
        require(len(shape) in (1, 2), rule, shape, "Pass workers.shape.")
        for size in shape:
            checks.require_at_least("Memory", "owners", size, 1, why)
        require(
            self.dtype != "int8",
            "Memory: dtype='int8' has a scale per leaf, so owners must be a number",
            shape,
            "With a shape, use dtype='bfloat16'.",
        )

    def require_owners(self, caller: str, axis_name: AxisName) -> None:
        """Raise unless there is one axis of workers, and ``owners`` is its size."""
        n = primitives.axis_size(axis_name, caller)
        if not isinstance(axis_name, str) or n != self.owners:
            raise ValueError(
                f"{caller}: Memory(owners=...) must be the number of workers on one "
                f"axis, here {n} on {axis_name!r}; got {self.owners}. Pass their shape "
                "instead: owners=workers.shape."
            )

    def store(self, errors: Errors, key: jax.Array | None = None) -> Any:
        """Convert errors to the stored dtype; round to nearest without a key."""
        if self.dtype == "int8":
            codes, scales = zip(*(_to_int8(tree, key) for tree in errors), strict=True)
            return ByteErrors(Errors(*codes), Errors(*scales))
        if self.dtype == "bfloat16":
            return jax.tree.map(lambda e: e.astype(jnp.bfloat16), errors)
        return errors

    def recall(self, stored: Any) -> Errors:
        """Return errors in float32 or wider."""
        return stored.decoded() if self.dtype == "int8" else precision.wide(stored)

    def keep(
        self,
        old: Errors,
        unsent: Errors,
        exchanges: jax.Array,
        key: jax.Array,
        axis_name: AxisName | None,
    ) -> Any:
        """Return the errors to store after an exchange.

        Args:
            old: the errors before the exchange, as :meth:`recall` returned them.
            unsent: the new compression error: the compressor's input minus its output.
            exchanges: [] int32, the number of exchanges before this one.
            key: PRNG key, equal on all workers; each worker derives its own key from
                it.
            axis_name: the workers' axis; ``None`` if the key is this worker's own.
        """
        new = unsent
        injected = isinstance(self.smoothing, jax.Array) or isinstance(
            self.decay, jax.Array
        )
        if injected or self.smoothing or self.decay != 1:
            kept = (1 - self.smoothing) * self.decay
            new = jax.tree.map(lambda e, u: self.smoothing * e + kept * u, old, unsent)
        if self.reset:
            is_kept = branches.increment(exchanges) % self.reset != 0
            # Use `where`: multiplying by zero would turn an infinite error into NaN.
            new = jax.tree.map(lambda e: jnp.where(is_kept, e, jnp.zeros_like(e)), new)
        if self.dtype == "int8" and axis_name is not None:
            key = primitives.worker_key(key, axis_name)
        return self.store(new, key)


class OwnParts(NamedTuple):
    """Errors of the part of each bucket that this worker averages for all workers."""

    buckets: tuple[jax.Array, ...]  # each [ceil(bucket size / number of workers)]

    def resized(self, like, params, workers):
        """Keep the errors of all owners: join their parts, and split them again."""

        def cut(old, new):
            flat, size = old.value.reshape(-1), new.size
            flat = jnp.pad(flat, (0, max(size - flat.size, 0)))[:size]
            return flat.reshape(new.shape)

        return jax.tree.map(cut, self, like)


class ByteErrors(NamedTuple):
    """Errors in 8 bits: each is an int8 code times the scale of its leaf."""

    codes: Errors  # each None, or int8 like params; worker-local
    scales: Errors  # each None, or [leaves] float32; worker-local

    def decoded(self) -> Errors:
        """Return errors in float32."""

        def decode(codes, scales):
            if codes is None:
                return None
            leaves, structure = jax.tree.flatten(codes)
            pairs = zip(leaves, scales, strict=True)
            return structure.unflatten([c.astype(s.dtype) * s for c, s in pairs])

        return Errors(*map(decode, *self))

    def resized(self, like, params, workers):
        """Resize like :class:`Errors`, and round again."""

        def decode(codes, scales):
            def leaf(i, c):
                scale = scales.value[..., i].reshape(-1, *(1,) * (c.value.ndim - 1))
                return dataclasses.replace(c, value=c.value * scale)

            leaves, structure = jax.tree.flatten(codes)
            return structure.unflatten([leaf(i, c) for i, c in enumerate(leaves)])

        wide = [
            None if codes is None else decode(codes, scales)
            for codes, scales in zip(*self, strict=True)
        ]
        errors = Errors(*wide).resized(like.codes, params, workers)
        return jax.vmap(Memory(dtype="int8").store)(errors)


def _to_int8(tree: Any, key: jax.Array | None) -> tuple[Any, jax.Array | None]:
    """Round a tree to codes of -127 .. 127 times a scale for each leaf."""
    if tree is None:
        return None, None
    leaves, structure = jax.tree.flatten(tree)
    codes, scales = [], []
    for i, x in enumerate(leaves):
        scale = largest_magnitude(x, axis=None).astype(jnp.float32) / _INT8_MAX
        level = x.astype(scale.dtype) / jnp.where(scale == 0, 1, scale)
        if key is None:
            level = jnp.rint(level)
        else:
            below = jnp.floor(level)
            level = below + randomly_up(jax.random.fold_in(key, i), level - below)
        # If an element is not finite, the scale is NaN, and so are the decoded errors.
        codes.append(jnp.clip(level, -_INT8_MAX, _INT8_MAX).astype(jnp.int8))
        scales.append(scale)
    together = jnp.stack(scales) if scales else jnp.zeros((0,), jnp.float32)
    return structure.unflatten(codes), together
