"""SparseLoCo: local steps, then sparse, low-bit updates with decaying errors."""

from typing import Any

import jax
import optax

from bagua_jax import aggregators, buckets, stacking
from bagua_jax._internal.warning import warn
from bagua_jax.algorithms import shards, weights
from bagua_jax.algorithms.diloco import outer_steps
from bagua_jax.averaging import Averaging, averaging
from bagua_jax.compressors import Compressor, block_topk, chain, identity, table
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName, Errors

__all__ = ["sparse_loco"]


@algorithm("weight", "local steps", sampling=Sampling(server=("anchor", "outer_state")))
def sparse_loco(
    compressor: Compressor | None = None,
    *,
    axis_name: AxisName,
    local_steps: int = 30,
    outer_learning_rate: float = 1.0,
    decay: float = 0.95,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    sparse_vectors: bool = False,
    memory: Memory | None = None,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Average sparsified model changes after H local steps (SparseLoCo).

    Each step sets :math:`\theta_i \leftarrow \theta_i + u_i`. After every H-th step:

    .. math::
        e_i \leftarrow \beta e_i + (\theta - \theta_i),\quad
        q_i = C(e_i),\quad e_i \leftarrow e_i - q_i

        \theta_i, \theta \leftarrow \theta - \eta \,\mathrm{mean}_{i \in S}\, q_i
        \min\Big(1, \frac{\mathrm{median}_j \|q_j\|}{\|q_i\|}\Big)

    where S is the set of workers that sent an element. theta_i is the model of worker
    i, and u_i is the update from its optimizer. theta is the shared outer model,
    theta - theta_i is the worker's *move*, and e_i holds its unsent errors. The method
    is ``diloco`` with these settings. There is no outer momentum, because the errors
    act like one. The paper's inner optimizer is AdamW.

    Biases and gains (leaves of at most one dimension, if the model also has matrices)
    are sent whole, by all workers. In scanned layers the dimensions of one layer count
    (:func:`bagua_jax.stacking.dimensions`).

    Args:
        compressor: C. ``None`` sends the 64 largest of 4,096 elements, in 12 bits for
            each index and 2 for each value: ``chain(block_topk(64 / 4096), table(2))``.
            Biases and gains use only the second part of a ``chain``, and float32 with
            other compressors.
        decay: beta, in (0, 1].
        bucket_bytes: target size in bytes of a bucket, which has one norm and one
            quantization table; static. With 1 every leaf has its own, as in the
            original.
        sparse_vectors: compress biases and gains like matrices.

    Returns:
        All workers must start from equal params.

    Warns:
        UserWarning: if a leaf counts as a matrix and looks like the stacked scale
            vectors (gains) of scanned layers.

    Communication:
        Every H steps one all-gather of the payload for each bucket, n - 1 payloads. By
        default 4,096 elements of matrices take 112 bytes, and 4,096 elements of biases
        and gains, which have their own buckets, 1,024 bytes and a table of 16 bytes.

    State:
        The same as in ``diloco``: the outer model and the errors. ``bagua_jax.resize``
        keeps the mean of the errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps are lost; the
        outer model is not affected.

    Theory:
        The errors are the sum of all moves minus all messages, both discounted by beta.

    Differences from the original:
        The original sends a byte for every 2-bit code, 160 bytes for 4,096 elements.
        Its blocks are squares of 64 by 64 elements, ours are 4,096 consecutive
        elements. It has norms and tables for each tensor, we have them for each bucket.
        In the original, eta also scales the errors' input, so that the outer step is
        eta squared; with eta = 1 that is the same.

    References:
        Sarfi et al., `Communication Efficient LLM Pre-training with SparseLoCo`, 2025
        (arXiv 2508.15706).

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax.compressors import topk
        >>> tx = sparse_loco(topk(0.5), axis_name="workers", local_steps=1)
        >>> updates = jnp.array([[4.0, 0.0], [0.0, 4.0]])
        >>> step = lambda u: tx.update(u, tx.init(0 * u), 0 * u)[0]
        >>> jax.vmap(step, axis_name="workers")(updates).tolist()  # each has one sender
        [[4.0, 4.0], [4.0, 4.0]]
    """
    exchange = sparse_exchange(
        compressor, axis_name, decay, bucket_bytes, sparse_vectors, memory
    )
    caller = "sparse_loco"
    outer = weights.outer_optimizer(caller, outer_learning_rate, 0.0, None, axis_name)
    return outer_steps(
        caller,
        weights.with_exact_statistics(exchange, caller, axis_name),
        outer,
        axis_name,
        local_steps,
        warmup_steps,
        seed,
        follows=False,
    )


def sparse_exchange(
    compressor: Compressor | None,
    axis_name: AxisName,
    decay: float = 0.95,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    sparse_vectors: bool = False,
    memory: Memory | None = None,
) -> Averaging:
    """Return the ``Averaging`` of :func:`sparse_loco`; see its arguments there."""
    caller = "sparse_loco"
    owners = shards.Storage.of(caller, memory, axis_name, bucket_bytes).owners
    published = chain(block_topk(64 / 4096), table(2))
    compressor = published if compressor is None else compressor

    def make_averaging(compressor, published, senders):
        return averaging(
            caller,
            compressor,
            axis_name,
            plan="all_gather",
            error_feedback="worker",
            memory=Memory(decay=decay, owners=owners or 0),
            aggregator=aggregators.median_norm_clip(senders=senders),
            published=published.facts.name,
            bucket_bytes=bucket_bytes,
        )

    exchange = make_averaging(compressor, published, senders=True)
    if not sparse_vectors:
        whole = compressor.facts.quantizer or identity()
        vectors = make_averaging(whole, whole, senders=False)
        exchange = _split_by_ndim(exchange, vectors, caller)
    return exchange


def _split_by_ndim(matrices: Averaging, vectors: Averaging, caller: str) -> Averaging:
    """Use one ``Averaging`` for the matrices of a tree, and another for its vectors."""

    def groups(tree):
        """Pair each ``Averaging`` with the indices of the leaves that it averages."""
        if doubt := stacking._unnamed_stack(tree, caller):
            warn(doubt)  # sparse vectors are the paper's method too
        ndims = jax.tree.leaves(stacking.dimensions(tree))
        matrix_indices = [i for i, ndim in enumerate(ndims) if ndim > 1]
        vector_indices = [i for i, ndim in enumerate(ndims) if ndim < 2]
        if matrix_indices and vector_indices:
            return [(matrices, matrix_indices), (vectors, vector_indices)]
        # Only one kind of leaf, for example a single flat vector.
        return [(matrices, range(len(ndims)))]

    def select(tree, positions):
        """Replace the leaves of other groups by ``None``."""
        leaves, structure = jax.tree.flatten(tree)
        kept = set(positions)
        return structure.unflatten(
            x if i in kept else None for i, x in enumerate(leaves)
        )

    def join(tree, parts) -> Any:
        """Build a tree like ``tree`` from each group's (positions, tree)."""
        if isinstance(parts[0][1], shards.Owned):
            return shards.joined([part for _, part in parts])
        leaves = {}
        for positions, part in parts:
            leaves.update(zip(positions, jax.tree.leaves(part), strict=True))
        structure = jax.tree.structure(tree)
        return structure.unflatten(leaves[i] for i in range(len(leaves)))

    def init(tree):
        return Errors(
            join(
                tree,
                [
                    (positions, exchange.init(select(tree, positions))[0].worker)
                    for exchange, positions in groups(tree)
                ],
            )
        ), ()

    def call_per_group(method, tree, errors, codec, *arguments):
        sent, unsent = [], []
        for exchange, positions in groups(tree):
            own = select(tree, positions)
            if isinstance(errors.worker, shards.Owned):
                old = errors._replace(worker=errors.worker.only(own))
            else:
                old = errors._replace(worker=select(errors.worker, positions))
            result, new, _ = getattr(exchange, method)(own, old, codec, *arguments)
            sent.append((positions, result))
            unsent.append((positions, new.worker))
        return sent, Errors(join(tree, unsent)), codec

    def average(tree, *arguments, weight=1.0):
        means, errors, codec = call_per_group("average", tree, *arguments, weight)
        return join(tree, means), errors, codec

    def offer(tree, *arguments):
        messages, errors, codec = call_per_group("offer", tree, *arguments)
        return [message for _, message in messages], errors, codec

    def mean(messages, weights=None, *, like):
        means = [
            (positions, exchange.mean(own, weights, like=select(like, positions)))
            for (exchange, positions), *own in zip(groups(like), *messages, strict=True)
        ]
        return join(like, means)

    return Averaging(init, average, offer, mean)
