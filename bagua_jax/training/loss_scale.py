"""Dynamic loss scaling for gradients in float16."""

import math
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike

from bagua_jax import branches
from bagua_jax._internal import checks
from bagua_jax._internal.extra_args import GradientFn, wrapped
from bagua_jax._internal.replication import AxisName
from bagua_jax._internal.workarounds import rounding
from bagua_jax.training import guards

__all__ = ["LossScaleState", "dynamic_loss_scale", "scale_gradient"]

_MAX_SCALE = 2.0**126  # the largest power of two whose inverse is a normal float32


def scale_gradient(loss: jax.Array, scale: ArrayLike) -> jax.Array:
    r"""Return the loss unchanged, but multiply its gradient by ``scale``.

    .. math:: y = \ell,\qquad \nabla y = s\, \nabla \ell

    Wrap the loss with it inside the function that is differentiated. Unlike the usual
    product ``scale * loss``, the returned loss stays unscaled and cannot overflow.

    Args:
        loss: any shape, floating. Use float32, because its dtype must hold the scale.
        scale: [], the ``scale`` of :class:`LossScaleState`; no gradient flows into it.

    Returns:
        The loss.

    Example:
        >>> loss, grad = jax.value_and_grad(lambda x: scale_gradient(x**2, 8.0))(3.0)
        >>> float(loss), float(grad)
        (9.0, 48.0)
    """
    return _scale_tangent(loss, scale)


@jax.custom_jvp
def _scale_tangent(loss: jax.Array, scale: ArrayLike) -> jax.Array:
    del scale
    return loss


@_scale_tangent.defjvp
def _scale_tangent_jvp(primals, tangents):
    loss, scale = primals
    return loss, tangents[0] * jnp.asarray(scale).astype(loss.dtype)


class LossScaleState(NamedTuple):
    """State of :func:`dynamic_loss_scale`; only the inner state may vary by worker."""

    scale: jax.Array  # [] float32, a power of two, for the next step's gradients
    good_steps: jax.Array  # [] int32, steps since the last change or skipped step
    inner_state: Any  # SkipNotFiniteState, with the counts of skipped steps


def dynamic_loss_scale(
    tx: optax.GradientTransformation,
    axis_name: AxisName,
    *,
    initial: float = 2.0**15,
    growth_interval: int = 2000,
    max_consecutive: int | None = None,
    scaled_gradient_fn: bool | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Divide gradients by a scale that adapts, and skip steps that overflow.

    .. math:: u = \mathrm{tx}(g / s),\qquad s \leftarrow
        \begin{cases} s / 2 & \text{after a step that is not finite} \\
                      2 s & \text{after } N \text{ finite ones} \\
                      s & \text{else} \end{cases}

    Here g is the scaled gradient, s the scale, and u the update.

    Gradients in float16 vanish below 6e-8 and overflow above 65,504. Differentiate
    ``scale_gradient(loss, state.scale)``, and wrap the whole optimizer chain with this
    transform, which includes :func:`bagua_jax.skip_not_finite`. All workers then use
    the same scale, the algorithm compresses and remembers unscaled gradients, and a
    step that overflows does not change its state. bfloat16 has the range of float32 and
    needs no scale.

    Args:
        tx: a chain with our transforms, or any other transform.
        axis_name: the axis, or axes, of the workers; it must cover all workers.
        initial: scale of the first step: a power of two, so that division is exact.
        growth_interval: N, number of finite steps in a row before the scale doubles.
        max_consecutive: as in :func:`bagua_jax.skip_not_finite`. The first steps may be
            skipped, one for each time that the initial scale is halved.
        scaled_gradient_fn: whether the ``gradient_fn`` and ``full_gradient_fn`` that
            you pass to ``update`` return gradients of the scaled loss, which are then
            divided. It is required if ``tx`` calls one.

    Returns:
        The transform, with a :class:`LossScaleState`. ``tx`` gets gradients in float32
        or wider, because unscaled ones would vanish in float16. The state has
        ``scale``, ``good_steps``, and ``skip_not_finite``'s state as ``inner_state``.

    Communication:
        That of ``skip_not_finite(tx)``: at most one all-reduce of 4 bytes per step.

    Raises:
        ValueError: if initial is not a power of two in [2^-126, 2^126], growth_interval
            is not an integer >= 1, or max_consecutive is not an integer >= 0. In
            ``update``, if ``scaled_gradient_fn`` is needed and not set.
        NameError: in ``update``, if the axis is not mapped.

    Example:
        >>> tx = dynamic_loss_scale(optax.sgd(1.0), "workers")
        >>> def train(x):
        ...     state, scales = tx.init(x), []
        ...     for _ in range(3):
        ...         def loss(x):
        ...             error = (x.astype(jnp.float16) - 1) / 2
        ...             loss = error.astype(jnp.float32) ** 2
        ...             return scale_gradient(loss, state.scale)
        ...         update, state = tx.update(jax.grad(loss)(x), state)
        ...         x = x + update
        ...         scales.append(state.scale)
        ...     return x, jnp.stack(scales)
        >>> x, scales = jax.vmap(train, axis_name="workers")(jnp.full(2, 5.0))
        >>> x.tolist(), scales[0].tolist()  # 2^15 and 2^14 overflow
        ([3.0, 3.0], [16384.0, 8192.0, 8192.0])

    References:
        Micikevicius et al., `Mixed Precision Training
        <https://arxiv.org/abs/1710.03740>`_, 2018, section 3.2.
    """
    if not _is_power_of_two(initial):
        raise ValueError(
            "dynamic_loss_scale: initial must be a power of two in [2^-126, 2^126], so "
            f"that division by it is exact; got {initial!r}."
        )
    checks.require_at_least(
        "dynamic_loss_scale",
        "growth_interval",
        growth_interval,
        1,
        "The scale doubles after this many finite steps.",
    )
    guarded = guards.skip_not_finite(tx, axis_name, max_consecutive)

    def init_fn(params):
        return LossScaleState(
            scale=jnp.full([], initial, jnp.float32),
            good_steps=jnp.zeros([], jnp.int32),
            inner_state=guarded.init(params),
        )

    def update_fn(updates, state, params=None, **extra_args):
        def unscale(g):
            dtype = jnp.promote_types(g.dtype, jnp.float32)
            return rounding.keep_range(g).astype(dtype) * (1 / state.scale).astype(
                dtype
            )

        def unscaled(gradient_fn: GradientFn) -> GradientFn:
            def call(x):
                if scaled_gradient_fn is None:
                    raise ValueError(
                        "dynamic_loss_scale: its transform asks for a second gradient. "
                        "Pass scaled_gradient_fn=True if gradient_fn returns gradients "
                        "of the scaled loss, and False if it divides them by the scale."
                    )
                grads = gradient_fn(x)
                return jax.tree.map(unscale, grads) if scaled_gradient_fn else grads

            return call

        new_updates, inner_state = guarded.update(
            jax.tree.map(unscale, updates),
            state.inner_state,
            params,
            **wrapped(extra_args, unscaled),
        )
        finite = cast(guards.SkipNotFiniteState, inner_state).last_finite
        good_steps = jnp.where(finite, branches.increment(state.good_steps), 0)
        grows = good_steps >= growth_interval
        change = jnp.where(finite, jnp.where(grows, 2.0, 1.0), 0.5)
        return new_updates, LossScaleState(
            scale=jnp.clip(state.scale * change, 1 / _MAX_SCALE, _MAX_SCALE),
            good_steps=jnp.where(grows, 0, good_steps),
            inner_state=inner_state,
        )

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _is_power_of_two(value: Any) -> bool:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    return 1 / _MAX_SCALE <= value <= _MAX_SCALE and math.frexp(value)[0] == 0.5
