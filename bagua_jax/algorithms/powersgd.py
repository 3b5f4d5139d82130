"""PowerSGD: gradients of matrices averaged through their low-rank factors."""

import dataclasses
import itertools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, primitives, resizing, stacking
from bagua_jax._internal import checks, warning
from bagua_jax._internal.workarounds.decompositions import qr
from bagua_jax._internal.workarounds.fusion import delay_on_cpu, stored
from bagua_jax._internal.workarounds.products import (
    low_rank_product,
    matmul,
    transposed_matmul,
)
from bagua_jax.algorithms import gradients, precision
from bagua_jax.averaging import mean_together
from bagua_jax.compressors import numerics
from bagua_jax.entries import Facts, Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["PowerSGDState", "powersgd"]

_MIN_UNBATCHED_SIZE = 2**18  # elements; smaller matrices are multiplied in batches
_MIN_SIZE_TO_WARN = 64  # in elements; no warning if a smaller model stays uncompressed
_NO_BASIS = (1, 1)  # the shape of a placeholder; a single column is never compressed


class PowerSGDState(NamedTuple):
    """State of :func:`powersgd`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    # The right factor Q: [columns, rank] float32 for a compressed matrix, and an unused
    # zero [1, 1] otherwise; equal on all workers. Stored states may have [0, rank].
    basis: optax.Updates
    # Like params, float32, worker-local; zero for leaves that are sent exactly.
    error: optax.Updates
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    def resized(self, like, params, workers):
        """Keep the mean error, unless a worker is lost."""
        count, basis = resizing.mean((self.count, self.basis), workers)
        basis = jax.tree.map(
            lambda q, new: q if q.size else jnp.zeros(new.shape, new.dtype),
            basis,
            like.basis,
        )
        error = resizing.mean_or_zeros(self.error, workers)
        return PowerSGDState(count, basis, error, optax.tree.zeros_like(like.stamp))


@algorithm("gradient", by_leaf=True, sampling=Sampling())
def powersgd(
    *,
    axis_name: AxisName,
    rank: int = 2,
    warmup_steps: int = 0,
    min_compression: float = 2.0,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Replace gradients by a low-rank approximation of their mean.

    For each matrix one power iteration per step, which continues from the last one:

    .. math::
        M^i = g_t^i + e_t^i,\quad
        P = \mathrm{orth}\Big(\tfrac1n \sum_i M^i Q\Big),\quad
        Q' = \tfrac1n \sum_i {M^i}^\top P

        u_t = P {Q'}^\top,\quad e_{t+1}^i = M^i - u_t

    g^i is the gradient of worker i, n is the number of workers, and u is the returned
    update. e^i is the worker's approximation error, and P and Q are factors of r
    columns. A leaf of two or more dimensions is cut between two axes into its squarest
    matrix, of m rows and c columns. It is compressed if (m + c) r times
    ``min_compression`` is below m c. All other leaves are averaged exactly. Scanned
    layers [L, m, c] would share r directions: :func:`bagua_jax.stacked` gives each
    layer its own factors.

    Args:
        rank: r, at least 1; static.
        warmup_steps: number of initial steps on which gradients are averaged exactly,
            at least 0; static. Early gradients change fast; 10 % of the run is common.
        min_compression: how many times smaller than the matrix its factors must be, at
            least 1; static.
        seed: random seed of the first Q, which is drawn from N(0, 1) and equal on all
            workers.

    Warns:
        UserWarning: once for each transform, in ``init``, if no leaf is compressed, or
            if scanned layers share their factors.

    Communication:
        Two all-reduces of float32. The first sends all P and all uncompressed leaves,
        and the second sends all Q'. That is (m + c) r elements per matrix. During the
        warm-up there is one all-reduce of all gradients.

    State:
        Q of each matrix, equal on all workers, and a tree of errors like params,
        worker-local. ``bagua_jax.resize`` keeps the mean error.
        If a worker fails (``gone=`` in ``resize``), that mean is lost with it, and all
        errors start from zero; the model is not affected.

    Theory:
        u is an orthogonal projection of the mean matrix M: the squared norms of u and
        M - u add up to that of M. It is exact in one step if M has at most rank r. For
        a fixed M with singular values sigma, the angle between P and the leading
        singular subspace of M shrinks by (sigma_{r+1}/sigma_r)^2 per step. Nothing is
        lost: the sum of all updates is the sum of all mean gradients, minus the mean
        error.

    Differences from the paper:
        The paper cuts a kernel after its outputs, which come first. For most kernels
        that is the squarest matrix, which also suits other orders of the axes. QR
        replaces Gram-Schmidt. The columns of Q are normalized between steps. That
        changes no result, but prevents underflow with small gradients. Momentum is left
        to the optimizer after it.

    References:
        Vogels et al., `PowerSGD: Practical Low-Rank Gradient Compression for
        Distributed Optimization`, 2019 (arXiv 1905.13727).

    Example:
        >>> tx = powersgd(axis_name="workers", rank=1)
        >>> low = jnp.outer(jnp.arange(1.0, 9.0), jnp.linspace(-1, 1, 8))
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> mean = jax.vmap(step, axis_name="workers")(jnp.stack([low, 3 * low]))
        >>> bool(jnp.allclose(mean[0], 2 * low, atol=1e-5))
        True
        >>> tx.init(jnp.zeros((32, 4, 8))).basis.shape  # attention: 32 x (4 * 8)
        (32, 1)
    """
    caller = "powersgd"
    checks.require_at_least(caller, "rank", rank, 1, "1, 2 and 4 are common.")
    checks.require_options(caller, warmup_steps=warmup_steps)
    checks.require_static(caller, "min_compression", min_compression)
    checks.require_within(caller, "min_compression", min_compression, 1)

    def is_compressed(leaf) -> bool:
        rows, columns = numerics.squarest(jnp.shape(leaf))
        return (rows + columns) * rank * min_compression < rows * columns

    def first_basis(index, leaf):
        dtype = precision.wide_dtype(leaf)
        if not is_compressed(leaf):
            return primitives.vary_like(jnp.zeros(_NO_BASIS, dtype), leaf)
        _, columns = numerics.squarest(leaf.shape)
        key = jax.random.fold_in(jax.random.key(seed), index)
        return primitives.vary_like(
            jax.random.normal(key, (columns, rank), dtype), leaf
        )

    # It is shared between calls, because stacked(...) calls init for each part.
    doubts = _Doubts(f"factors of rank {rank} make {min_compression} times smaller")

    def init(params):
        leaves, structure = jax.tree.flatten(params)
        doubts.warn(params, any(map(is_compressed, leaves)))
        return PowerSGDState(
            count=jnp.zeros([], jnp.int32),
            basis=structure.unflatten(
                itertools.starmap(first_basis, enumerate(leaves))
            ),
            error=primitives.worker_local(precision.zeros(params), axis_name),
            stamp=None,
        )

    def mean(tree):
        arrays, structure = jax.tree.flatten(tree)
        return structure.unflatten(mean_together(arrays, axis_name) if arrays else [])

    def low_rank_step(grads, basis, error):
        """Take the paper's step. Each letter is a list with all matrices."""
        stacks = _Stacks(grads, basis, axis_name)
        m = _stored(stacks.of_matrices(optax.tree.add(grads, error)))
        q = stacks.of_bases(basis)

        p, others = mean((jax.tree.map(matmul, m, q), stacks.others(grads)))
        p = _by_shape(_orthonormal, p)
        new_q = mean(jax.tree.map(transposed_matmul, m, p))
        u = _products(p, new_q)
        e = _stored(optax.tree.sub(m, u))

        new_q = stacks.tree(_by_shape(_unit_columns, new_q, q), like=basis)
        return (
            stacks.tree(u, like=grads, others=others),
            primitives.vary_like(new_q, basis),
            stacks.tree(e, like=error),
        )

    def step(grads, state, params, plan):
        if warmup_steps and any(map(_is_basis, jax.tree.leaves(state.basis))):
            zeros = jax.tree.map(_unvarying_zeros, grads)
            u, basis, error = branches.update_one_of(
                (state.count >= warmup_steps).astype(jnp.int32),
                [
                    lambda carry: (mean(grads), *carry[1:]),
                    lambda carry: low_rank_step(grads, *carry[1:]),
                ],
                (zeros, state.basis, state.error),
                shares=(0, 1),
            )
        else:
            u, basis, error = low_rank_step(grads, state.basis, state.error)
        count = branches.increment(state.count)
        return u, PowerSGDState(count, basis, error, stamp=None)

    def recover(state, restart):
        # The errors' large parts cancel in their mean, and zero estimates the rest.
        return state._replace(error=restart.if_copy(restart.with_mean, state.error))

    facts = Facts(hides_nothing=True, stays_finite=True)
    return gradients.transform(
        caller, init, step, axis_name, recover=recover, facts=facts
    )


def _is_basis(q: jax.Array) -> bool:
    """Return whether a leaf of ``basis`` is a factor Q, and no placeholder."""
    return len(q) > 1


def _orthonormal(left: jax.Array) -> jax.Array:
    return qr(left)[0]


def _unit_columns(right: jax.Array, old: jax.Array) -> jax.Array:
    """Normalize the columns of factors [k, columns, rank]; zero ones stay ``old``."""
    length = numerics.length(right, axis=1)
    return jnp.where(length == 0, old, right / jnp.where(length == 0, 1, length))


def _unvarying_zeros(x: jax.Array) -> jax.Array:
    return jnp.zeros(x.shape, precision.wide_dtype(x))


@dataclasses.dataclass
class _Doubts:
    """Warn of parameters that a transform compresses poorly."""

    rule: str
    has_compressed: bool = False
    once: warning.Once = dataclasses.field(default_factory=warning.Once)

    def warn(self, params: optax.Params, is_compressed: bool) -> None:
        """Examine a tree, of which a leaf ``is_compressed`` or none."""
        self.has_compressed |= is_compressed
        leaves = jax.tree.leaves_with_path(params)
        size = sum(jnp.size(leaf) for _, leaf in leaves)
        if size >= _MIN_SIZE_TO_WARN and not self.has_compressed:
            path, largest = max(leaves, key=lambda item: jnp.size(item[1]))
            self.once.warn(
                "powersgd: nothing is compressed, and all gradients are averaged "
                f"exactly: no leaf is a matrix that {self.rule}. The largest, "
                f"'{jax.tree_util.keystr(path)}', has shape {jnp.shape(largest)}. For "
                "vectors use an element-wise compressor, as in bytegrad."
            )
        elif is_compressed and stacking.find_layers(params):
            self.once.warn(
                "powersgd: all scanned layers share their factors. Give each layer its "
                "own: bagua_jax.stacked(powersgd(...), 'layers')."
            )
        elif is_compressed and (doubt := stacking._unnamed_stack(params, "powersgd")):
            self.once.warn(doubt)


# --- batches and hints to the compiler, which change no result ---


class _Stacks:
    """The compressed leaves of a tree as stacks of matrices [k, rows, columns].

    A leaf's matrix has a column for each row of its factor Q. Small matrices of one
    shape and type share a stack, which compiles faster but needs two more passes over
    memory.
    """

    def __init__(self, grads: optax.Updates, basis: optax.Updates, axis_name: AxisName):
        leaves = jax.tree.leaves(grads)
        types = primitives.leaf_types(grads, axis_name)
        self._groups: dict[tuple, list[int]] = {}
        self._others: list[int] = []
        for i, (x, q) in enumerate(zip(leaves, jax.tree.leaves(basis), strict=True)):
            if not _is_basis(q):
                self._others.append(i)
                continue
            shape = x.size // len(q), len(q)
            alone = i if x.size >= _MIN_UNBATCHED_SIZE else None
            self._groups.setdefault((shape, types[i], alone), []).append(i)

    def of_matrices(self, tree: optax.Updates) -> list[jax.Array]:
        """Stack the compressed leaves."""
        leaves = jax.tree.leaves(tree)
        return [
            jnp.stack([leaves[i].reshape(shape) for i in group])
            for (shape, *_), group in self._groups.items()
        ]

    def of_bases(self, basis: optax.Updates) -> list[jax.Array]:
        """Stack the factors Q."""
        leaves = jax.tree.leaves(basis)
        return [
            jnp.stack([leaves[i] for i in group]) for group in self._groups.values()
        ]

    def others(self, tree: optax.Updates) -> list[jax.Array]:
        """Return the leaves that are not compressed."""
        leaves = jax.tree.leaves(tree)
        return [leaves[i] for i in self._others]

    def tree(
        self, stacks: list[jax.Array], like: Any, others: Sequence[jax.Array] = ()
    ) -> Any:
        """Replace the compressed leaves of a tree, and the others if they are given."""
        leaves, structure = jax.tree.flatten(like)
        for stack, group in zip(stacks, self._groups.values(), strict=True):
            for k, i in enumerate(group):
                leaves[i] = stack[k].reshape(leaves[i].shape)
        for i, x in zip(self._others, others, strict=False):
            leaves[i] = x
        return structure.unflatten(leaves)


def _stored(stacks: list[jax.Array]) -> list[jax.Array]:
    """Let a CPU compute new matrices once, in place of their inputs."""
    return [stored(stack, on="cpu", is_private=True) for stack in stacks]


def _products(lefts: list[jax.Array], rights: list[jax.Array]) -> list[jax.Array]:
    """Return each P Q^T. A CPU computes two at a time, so that few are in memory."""
    products: list[jax.Array] = []
    for left, right in zip(lefts, rights, strict=True):
        if earlier := products[-2:-1]:
            left = delay_on_cpu(left, earlier)
        products.append(low_rank_product(left, right))
    return products


def _by_shape(fn: Callable[..., jax.Array], *lists: list[jax.Array]) -> list[jax.Array]:
    """Map ``fn`` over stacks of factors, with one call for all of equal shape."""
    alike: dict[Hashable, list[int]] = {}
    for i, x in enumerate(lists[0]):
        kind = x.shape[1:], x.dtype, primitives.varying_axes(x)
        alike.setdefault(kind, []).append(i)
    results = {}
    for group in alike.values():
        joined = fn(*(jnp.concatenate([xs[i] for i in group]) for xs in lists))
        parts = jax.lax.split(joined, [len(lists[0][i]) for i in group])
        results.update(zip(group, parts, strict=True))
    return [results[i] for i in range(len(results))]
