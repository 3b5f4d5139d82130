"""Dion: orthonormal steps from low-rank factors of the workers' own momenta."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, primitives, resizing, stacking
from bagua_jax._internal import checks
from bagua_jax._internal.workarounds.decompositions import qr
from bagua_jax._internal.workarounds.products import matmul, transposed_matmul
from bagua_jax.algorithms import gradients, precision, rates
from bagua_jax.algorithms._kernel_layouts import warn_of_outputs_first
from bagua_jax.averaging import average_batched
from bagua_jax.compressors import numerics
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["DionState", "dion", "orthonormal_steps"]


class DionState(NamedTuple):
    """State of :func:`dion`; ``None`` for leaves that are not matrices."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    momentum: optax.Updates  # M [..., m, n] float32; worker-local if it is factored
    basis: optax.Updates  # Q [..., min(m, n), r] float32; equal on all workers
    others: optax.OptState  # optimizer state of all other leaves; equal on all workers

    def resized(self, like, params, workers):
        """Keep the mean momentum, unless a worker is lost."""
        count, basis = resizing.mean((self.count, self.basis), workers)
        others = resizing.walk(self.others, like.others, params, workers)
        return DionState(
            count, resizing.mean_or_zeros(self.momentum, workers), basis, others
        )


@algorithm("optimizer", by_leaf=True, takes=("matrices",))
def dion(
    learning_rate: optax.ScalarOrSchedule = 0.01,
    *,
    axis_name: AxisName,
    rank_fraction: float = 0.25,
    momentum: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.01,
    matrices: Callable[[Any], Any] | None = None,
    others: optax.GradientTransformation | None = None,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Step along the orthonormalized momentum of matrices, at a low rank (Dion).

    For each matrix of m rows and n columns with m >= n (a wider matrix is transposed),
    where P and Q have r columns:

    .. math::
        M^i \leftarrow M^i + G^i,\quad
        P = \mathrm{orth}\Big(\tfrac1n \sum_i M^i Q\Big),\quad
        R = \tfrac1n \sum_i {M^i}^\top P

        M^i \leftarrow M^i - (1 - \mu) P R^\top,\quad
        Q = R / (\|R\|_{\text{column}} + \epsilon),\quad
        X \leftarrow (1 - \gamma \lambda) X
        - \gamma \sqrt{\tfrac{\text{outputs}}{\text{inputs}}}\, P Q^\top

    X is the parameter matrix, G^i is the gradient of worker i, and M^i is its momentum.
    In the factors 1/n, n is the number of workers. The part that P and R miss stays in
    the momentum, which therefore also acts as error feedback. A leaf of more than two
    dimensions is a stack of matrices of its last two, such as the scanned layers of a
    transformer [L, m, n]: each has its own factors.

    Args:
        rank_fraction: r as a share of min(m, n), rounded up, in (0, 1]; static.
        momentum: mu, in [0, 1).
        eps: epsilon > 0.
        matrices: params -> a tree of booleans, true for the leaves that this method
            updates. ``None`` selects all leaves of two or more dimensions; for stacked
            layers, only the dimensions of one layer count, as in
            :func:`bagua_jax.stacking.matrices`. Embeddings and the last layer of a
            language model should be left out:
            ``matrices=bagua_jax.stacking.layer_matrices``.
        others: the optimizer of all other leaves, whose gradients are averaged exactly.
            ``None`` for AdamW with gamma, lambda, and betas of 0.9 and 0.95.
        seed: random seed of the first Q, which is drawn from N(0, 1) and equal on all
            workers.

    Raises:
        ValueError: in ``init`` without ``matrices``, if a leaf would count as a matrix
            and looks like the stacked scale vectors (gains) of scanned layers.

    Warns:
        UserWarning: if kernels seem to have their outputs first, as in Equinox.

    Communication:
        Two all-reduces of float32. The first sends all P and the gradients that are not
        factored, and the second sends all R. That is (m + n) r elements per matrix. If
        this is not less than m n, or the fraction is 1, the matrix's gradient is
        averaged exactly.

    State:
        For each matrix, M (worker-local if the matrix is factored) and Q; and the state
        of ``others``. ``bagua_jax.resize`` keeps the mean momentum, because the next
        step depends only on this mean.
        If a worker fails (``gone=`` in ``resize``), the mean is lost with it, and
        factored momenta start from zero; the model is not affected.

    Theory:
        Parameters and the mean momentum move like those of one worker with the mean
        gradient, for any momenta of the workers. On a fixed M of full rank,
        :math:`P Q^\top` converges to the nearest orthonormal matrix, Muon's step.

    Differences from the original:
        The published code has a default rank_fraction of 1, which factors nothing; our
        default of a quarter follows the paper. That code orthonormalizes by a
        randomized Cholesky QR, and its first exchange is of whole gradients. Neither
        changes a step, if the momentum has full rank. Outputs are the last dimension,
        as in flax.

    References:
        Ahn et al., `Dion: Distributed Orthonormalized Updates`, 2025 (arXiv
        2504.05295).

    Example:
        >>> tx = dion(0.5, axis_name="workers", rank_fraction=1 / 8, weight_decay=0.0)
        >>> low = jnp.outer(jnp.ones(8), jnp.ones(8))
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> moved = jax.vmap(step, axis_name="workers")(jnp.stack([low, 3 * low]))
        >>> moved[:, 0, 0].round(4).tolist()  # a matrix of norm 1, times the rate
        [-0.0625, -0.0625]

        Kernels of Equinox and PyTorch have their outputs first, so transpose them. This
        also serves ``orth_dion`` and ``demo``:

        >>> def transposed(tx):
        ...     flip = lambda tree: jax.tree.map(jnp.transpose, tree)
        ...     def update(grads, state, params=None):
        ...         updates, state = tx.update(flip(grads), state, flip(params))
        ...         return flip(updates), state
        ...     return optax.GradientTransformation(lambda p: tx.init(flip(p)), update)
        >>> transposed(tx).init(jnp.zeros((64, 32, 3, 3))).basis.shape
        (3, 3, 32, 4)
    """
    caller = "dion"
    why = "It is a fraction of the full rank."
    checks.require_share(caller, "rank_fraction", rank_fraction, why)
    checks.require_options(
        caller, momentum=momentum, eps=eps, weight_decay=weight_decay
    )
    decays = isinstance(weight_decay, jax.Array) or weight_decay > 0
    if others is None and decays:
        others = optax.adamw(learning_rate, 0.9, 0.95, weight_decay=weight_decay)
    elif others is None:
        others = optax.adam(learning_rate, 0.9, 0.95)

    def normalized(r):  # scales each column to unit length
        return r / (numerics.length(r, axis=-2) + eps)

    return orthonormal_steps(
        caller,
        learning_rate,
        normalized,
        others,
        axis_name=axis_name,
        rank=lambda side: math.ceil(rank_fraction * side * (1 - 1e-12)),
        scale=lambda inputs, outputs: (outputs / inputs) ** 0.5,
        momentum=momentum,
        weight_decay=weight_decay,
        matrices=matrices,
        seed=seed,
    )


def orthonormal_steps(
    caller: str,
    learning_rate: optax.ScalarOrSchedule,
    normalized: Callable[[jax.Array], jax.Array],
    others: optax.GradientTransformation,
    *,
    axis_name: AxisName,
    rank: Callable[[int], int],
    scale: Callable[[int, int], float],
    momentum: float,
    weight_decay: float,
    matrices: Callable[[Any], Any] | None,
    seed: int,
) -> optax.GradientTransformationExtraArgs:
    """Make the transform of :func:`dion`, or of a variant that computes Q differently.

    P, Q, R and the rank r are as in the equations of :func:`dion`.

    Args:
        caller: name of the optimizer, for errors.
        learning_rate: as in :func:`dion`.
        normalized: function from R [..., n, r] to Q of the same shape.
        others: optimizer of all leaves that are not matrices.
        axis_name: the workers' axis, or ``("node", "local")``.
        rank: function from the shorter side of a matrix to r.
        scale: function from the numbers of inputs and outputs of a matrix to a factor
            for its steps.
        momentum: the share of P R^T that stays in the momentum.
        weight_decay: as in :func:`dion`.
        matrices: as in :func:`dion`.
        seed: as in :func:`dion`.
    """
    decays = isinstance(weight_decay, jax.Array) or weight_decay > 0
    others = optax.with_extra_args_support(others)

    def is_factored(x) -> bool:
        rows, columns = x.shape[-2:]
        return (rows + columns) * rank(min(rows, columns)) < rows * columns

    def sent(shape) -> int:
        *stack, rows, columns = shape
        factors = (rows + columns) * rank(min(rows, columns))
        return math.prod(stack) * min(factors, rows * columns)

    def init(params):
        leaves, structure = jax.tree.flatten(precision.wide(params))
        ndims = structure.flatten_up_to(
            stacking.dimensions(params, None if matrices is None else (), caller)
        )
        chosen = [n > 1 and x.size > 0 for n, x in zip(ndims, leaves, strict=True)]
        if matrices is not None and leaves:
            given = structure.flatten_up_to(matrices(params))
            chosen = [a and bool(b) for a, b in zip(chosen, given, strict=True)]
        rest: list[Any] = list(leaves)
        momenta: list[Any] = [None] * len(leaves)
        bases: list[Any] = [None] * len(leaves)
        for i, x in enumerate(leaves):
            if chosen[i]:
                zeros, rest[i] = jnp.zeros_like(x), None
                own = primitives.worker_local(zeros, axis_name)
                momenta[i] = own if is_factored(x) else zeros
                side = min(x.shape[-2:])
                shape = *x.shape[:-2], side, rank(side)
                key = jax.random.fold_in(jax.random.key(seed), i)
                basis = jax.random.normal(key, shape, x.dtype)
                bases[i] = primitives.vary_like(basis, x)
        momenta, bases, rest = map(structure.unflatten, (momenta, bases, rest))
        warn_of_outputs_first(caller, momenta, sent)
        return DionState(jnp.zeros([], jnp.int32), momenta, bases, others.init(rest))

    # Each leaf is updated by one of the next three generators. A generator yields an
    # array, and receives its mean over the workers.

    def factored_step(g, m, q):
        m = m + g
        m_times, m_transposed_times, _ = _oriented_matmuls(m)
        p = _orthonormalize((yield m_times(m, q)))
        r = yield m_transposed_times(m, p)
        return finish_step(m, p, r, q)

    def dense_step(g, m, q):
        m = m + (yield g)
        m_times, m_transposed_times, _ = _oriented_matmuls(m)
        p = _orthonormalize(m_times(m, q))
        return finish_step(m, p, m_transposed_times(m, p), q)

    def non_matrix_step(g):
        return (yield g), None, None

    def finish_step(m, p, r, q):
        *_, outer = _oriented_matmuls(m)
        m = m - (1 - momentum) * outer(p, r)
        is_zero = jnp.all(r == 0, axis=(-2, -1), keepdims=True)  # no gradient yet
        q = jnp.where(is_zero, q, normalized(r))
        return jnp.where(is_zero, 0, outer(p, q)), m, q

    def step(updates, state, params, plan):
        if params is None and decays:
            raise ValueError(
                f"{caller}: weight decay needs the parameters, but params is None. "
                "Call tx.update(updates, state, params)."
            )
        rate = rates.at(learning_rate, state.count)
        grads, structure = jax.tree.flatten(precision.wide(updates))
        momenta, bases = map(structure.flatten_up_to, (state.momentum, state.basis))

        steps = []
        for g, m, q in zip(grads, momenta, bases, strict=True):
            rule = factored_step if m is not None and is_factored(g) else dense_step
            steps.append(non_matrix_step(g) if m is None else rule(g, m, q))
        directions, new_momenta, bases = zip(
            *average_batched(steps, axis_name), strict=True
        )

        def non_matrix_leaves(tree: Any) -> Any:  # replaces the matrices by None
            if tree is None:
                return None
            pairs = zip(jax.tree.leaves(tree), momenta, strict=True)
            return structure.unflatten([x if m is None else None for x, m in pairs])

        means = structure.unflatten(directions)
        wide = None if params is None else precision.wide(params)
        # Allow dtype promotion: optax mixes its integer step count with floats.
        with jax.numpy_dtype_promotion("standard"):
            moves, others_state = non_matrix_leaves(means), state.others
            if moves is not None:  # else the whole model is one matrix
                moves, others_state = others.update(
                    moves, others_state, non_matrix_leaves(wide)
                )
        moves = structure.flatten_up_to(moves)
        for i, g in enumerate(grads):
            if momenta[i] is not None:
                inputs, outputs = g.shape[-2:]
                move = scale(inputs, outputs) * directions[i]
                if decays:
                    move = move + weight_decay * jax.tree.leaves(wide)[i]
                moves[i] = jnp.negative(rate) * move
        return structure.unflatten(moves), DionState(
            branches.increment(state.count),
            structure.unflatten(new_momenta),
            structure.unflatten(bases),
            others_state,
        )

    return gradients.transform(caller, init, step, axis_name)


def _oriented_matmuls(m: jax.Array) -> tuple[Callable[..., jax.Array], ...]:
    """Return functions for M Q, M^T P and P Q^T; M is m, or its transpose if wide.

    The functions avoid transposing m, because that takes longer than multiplying a
    large matrix by a few columns.
    """
    if m.shape[-2] < m.shape[-1]:
        return transposed_matmul, matmul, lambda p, q: matmul(q, p.mT)
    return matmul, transposed_matmul, lambda p, q: matmul(p, q.mT)


def _orthonormalize(x: jax.Array) -> jax.Array:
    return qr(x)[0]
