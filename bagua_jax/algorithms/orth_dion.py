"""Orth-Dion: Dion whose right factor is orthonormal, too."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import checks
from bagua_jax._internal.workarounds.decompositions import qr
from bagua_jax.algorithms.dion import orthonormal_steps
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["orth_dion"]


@algorithm("optimizer", by_leaf=True, takes=("matrices",))
def orth_dion(
    learning_rate: optax.ScalarOrSchedule = 0.01,
    *,
    axis_name: AxisName,
    rank: int = 64,
    momentum: float = 0.0,
    weight_decay: float = 0.0,
    matrices: Callable[[Any], Any] | None = None,
    others: optax.GradientTransformation | None = None,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Step along the low-rank polar factor of matrices' momenta (Orth-Dion).

    For each matrix of m rows and n columns with m >= n (a wider matrix is transposed),
    where U and V have r columns:

    .. math::
        M^i \leftarrow M^i + G^i,\quad
        U = \mathrm{orth}\Big(\tfrac1n \sum_i M^i V\Big),\quad
        W = \tfrac1n \sum_i {M^i}^\top U,\quad
        V = \mathrm{orth}(W)

        M^i \leftarrow M^i - (1 - \mu) U W^\top,\quad
        X \leftarrow (1 - \gamma \lambda) X - \gamma\, U V^\top

    X is the parameter matrix, G^i is the gradient of worker i, and M^i is its momentum.
    In the factors 1/n, n is the number of workers. ``dion`` only scales the columns of
    W to unit length. If they are not orthogonal, its steps are up to :math:`\sqrt r`
    times longer in some directions than in others.

    Args:
        rank: r, at least 1, or the shorter side of a matrix if that is less; static.
        momentum: mu, in [0, 1): the share of :math:`U W^\top` that stays in M.
        matrices: as in ``dion``.
        others: optimizer of all other leaves, whose gradients are averaged exactly.
            ``None`` is SGD with gamma and lambda.
        seed: random seed of the first V, which is drawn from N(0, 1).

    Communication:
        The same as ``dion`` with the same rank: two all-reduces with (m + n) r float32
        numbers per matrix, or one all-reduce of the whole gradient if that is smaller.

    State:
        As for ``dion``: :class:`~bagua_jax.algorithms.dion.DionState`, with V as its
        basis.
        If a worker fails (``gone=`` in ``resize``), the mean is lost with it, and
        factored momenta start from zero; the model is not affected.

    Differences from the original:
        The defaults are those of the published code, where mu is 1 - beta. That code
        leaves the signs of V to the QR decomposition, so that some columns may step
        uphill; here each column of V has a positive product with its column of W. Wide
        matrices are transposed here.

    References:
        Nakamori et al., `Orth-Dion: Eliminating Geometric Mismatch in Distributed
        Low-Rank Spectral Optimization`, 2026 (arXiv 2605.16341). Code:
        github.com/Pro-Place/ansh-orth-dion, 54398e9, ``OrthDion``.

    Example:
        >>> tx = orth_dion(0.5, axis_name="workers", rank=1)
        >>> low = jnp.outer(jnp.ones(8), jnp.ones(8))
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> moved = jax.vmap(step, axis_name="workers")(jnp.stack([low, 3 * low]))
        >>> moved[:, 0, 0].round(4).tolist()  # a matrix of norm 1, times the rate
        [-0.0625, -0.0625]
    """
    caller = "orth_dion"
    checks.require_at_least(caller, "rank", rank, 1, "It is a number of columns.")
    checks.require_options(caller, momentum=momentum, weight_decay=weight_decay)
    if others is None:
        others = optax.sgd(learning_rate)
        if isinstance(weight_decay, jax.Array) or weight_decay > 0:
            others = optax.chain(optax.add_decayed_weights(weight_decay), others)
    return orthonormal_steps(
        caller,
        learning_rate,
        _orthonormalize,
        others,
        axis_name=axis_name,
        rank=lambda side: min(rank, side),
        scale=lambda inputs, outputs: 1.0,
        momentum=momentum,
        weight_decay=weight_decay,
        matrices=matrices,
        seed=seed,
    )


def _orthonormalize(w: jax.Array) -> jax.Array:
    """Return Q of the QR decomposition of ``w``, with R's diagonal not negative."""
    q, triangle = qr(w)
    signs = jnp.sign(jnp.diagonal(triangle, axis1=-2, axis2=-1))
    return q * jnp.where(signs == 0, 1, signs)[..., None, :]
