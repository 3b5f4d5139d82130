"""Exchanges of models with neighbours."""

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, topologies
from bagua_jax._internal import remainders
from bagua_jax._storage import Storage, warn_of_zeros
from bagua_jax.algorithms._one_copy import Recover
from bagua_jax.algorithms.weights._transforms import transform
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName, _mixing, _owned
from bagua_jax.primitives._narrow_gossip import mix_narrow
from bagua_jax.topologies import MixingStep, Topology
from bagua_jax.topologies.needs import require_doubly_stochastic, static


def graph_of(
    topology: str | Topology,
    axis_name: AxisName,
    caller: str,
    require: Callable[[Topology, str], None] = require_doubly_stochastic,
) -> Callable[[], Topology]:
    """Check a topology at construction; build it when the number of workers is known.

    Args:
        topology: a name, or a ``Topology``.
        axis_name: the workers' axis, or ``("node", "local")``.
        caller: the algorithm, named in errors.
        require: raises for a topology that the algorithm cannot use. By default rows
            and columns of W must sum to 1. Push-sum needs only
            :func:`require_column_stochastic`, and sums of messages need :func:`static`.

    Returns:
        A function to call in ``update``. It returns the topology for the axis's size.

    Raises:
        ValueError: if the topology is unknown or refused. The returned function raises
            it if the topology is made for another number of workers, or cannot be built
            for this number.
    """
    topologies.require_known(topology, caller)
    if isinstance(topology, Topology):
        require(topology, caller)

    def graph() -> Topology:
        n = primitives.num_peers(axis_name, caller)
        built = topologies.resolve(topology, n, caller)
        require(built, caller)
        return built

    return graph


def mix(
    x: Any, plan: buckets.Layout, topology: Topology, axis_name: AxisName, step: Any = 0
) -> Any:
    r"""Mix a tree with the neighbours': :math:`\sum_j W_{ij} x_j`.

    W is the topology's mixing matrix, and x_j is the tree of worker j. ``step`` selects
    W if the topology changes from step to step.
    """
    mix_bucket = functools.partial(primitives.d_fp_s, axis_name=axis_name, step=step)
    rotation = topology, step
    return plan.unpack(
        plan.collect(mix_bucket, x, rotation=rotation, batched=topology.period > 1)
    )


def mix_as_stored(
    x: Any, plan: buckets.Layout, topology: Topology, axis_name: AxisName, step: Any
) -> Any:
    """Do :func:`mix` with messages in the plan's dtypes, which may be narrower."""

    def mix_bucket(x, dtype, topology):
        if remainders.is_narrow(dtype):
            return mix_narrow(x, dtype, topology, axis_name=axis_name, step=step)
        return primitives.d_fp_s(x, topology, axis_name=axis_name, step=step)

    dtypes = [(plan.leaves[bucket[0]].dtype,) for bucket in plan.buckets]
    rotates = topology.period > 1
    mixed = plan.collect(
        mix_bucket, x, extras=dtypes, rotation=(topology, step), batched=rotates
    )
    return plan.unpack(mixed)


def exchange(
    fn: Callable[..., tuple[jax.Array, ...]],
    x: Any,
    *memories: Any,
    plan: buckets.Layout,
    axis_name: AxisName,
    caller: str,
    padding: str = "edge",
    keys: jax.Array | None = None,
    batched: bool = False,
    extras: Sequence[tuple[Any, ...]] | None = None,
) -> tuple[Any, ...]:
    """Apply a function that communicates to each bucket of some trees.

    In a hierarchy the devices of a node first average ``x``. Each device then calls the
    function for its shard, and the node gathers the new ``x``.

    Args:
        fn: (vector of x, vectors of memories) -> (new x, new memories). It is called
            with a ``key``, too, if ``keys`` are given.
        x: the tree to exchange.
        *memories: trees from the algorithm's state. In a hierarchy, a device needs only
            its own shard of them.
        plan: the bucket layout of the trees.
        axis_name: the workers' axis, or ``("node", "local")``.
        caller: the algorithm, named in errors.
        padding: see ``CompressorFacts.padding``.
        keys: as for ``Layout.map``.
        batched: whether accelerators may call ``fn`` once, under ``vmap``, for buckets
            of equal shape. Large models then compile faster; ``fn`` must be pure.
        extras: further arguments of ``fn`` for each bucket, as for ``Layout.collect``.

    Returns:
        A tree for each result, worker-local.
    """

    def on_shard(x, *args, **key):
        own, more = args[: len(memories)], args[len(memories) :]
        shard = primitives.node_shard(x, axis_name, caller, padding)
        new, *results = fn(shard.value, *map(shard.take, own), *more, **key)
        # The last results get the forms of the last memories, and others are whole.
        forms = [*[x] * len(results), *own][len(own) :]
        return shard.gather(new), *map(shard.put, results, forms)

    results = _owned.map_buckets(
        plan,
        on_shard,
        x,
        *memories,
        padding=padding,
        keys=keys,
        batched=batched,
        extras=extras,
    )
    return primitives.worker_local(results, axis_name)


def send(
    x: jax.Array,
    compressor: Compressor,
    mixing: MixingStep,
    axis_name: AxisName,
    key: jax.Array | None,
    relative: bool = False,
) -> tuple[jax.Array, jax.Array]:
    r"""Send the compressed vector C(x) to the neighbours.

    Return this worker's :math:`C(x_i)`, and the sum :math:`\sum_j W_{ij} C(x_j)` with
    the weights W of ``mixing``. With ``relative``, the sum is :math:`\sum_j W_{ij}
    (C(x_j) - C(x_i))`. Use that for a running sum: its rounding error is far smaller.
    """
    peers = primitives.peer_axis(axis_name)
    own, *theirs = primitives.exchange_compressed(
        x, compressor, mixing, axis_name=peers, key=key
    )
    if relative:
        return own, _mixing.weighted_differences(own, theirs, mixing, peers)
    return own, primitives.mix(own, tuple(theirs), mixing, axis_name=peers)


def compressed_gossip(
    caller: str,
    gossip: Callable[..., tuple[jax.Array, ...]],
    make_state: Callable[..., Any],
    compressor: Compressor,
    axis_name: AxisName,
    topology: str | Topology,
    *,
    why_static: str = "its memories need constant weights",
    memories: int,
    memories_of: Callable[[Any], Sequence[Any]] = lambda state: state[2:],
    bucket_bytes: int,
    seed: int,
    memory: Memory | None = None,
    recover: Recover | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Make an optax transform of gossip whose messages are compressed.

    Args:
        caller: the algorithm, named in errors.
        gossip: ``(send, x, *memories) -> (new x, *new memories)``, all vectors of one
            bucket. ``send(z)`` returns :math:`C(z_i)` and :math:`\sum_j W_{ij} C(z_j)`;
            it also takes ``relative``, as :func:`send` does.
        make_state: ``(count, key, *memories) -> state``.
        compressor: C.
        axis_name: the workers' axis, or ``("node", "local")``.
        topology: defines the mixing matrix W, which must not change between steps.
        why_static: a clause that explains why W must not change.
        memories: number of trees like params in the state. They start from zero.
        memories_of: state -> memories.
        bucket_bytes: target bucket size in bytes.
        seed: random seed of the compressor.
        memory: its ``owners`` lets a device store only its shard of the memories.
        recover: as in ``gradients.transform``.
    """
    resolve = graph_of(topology, axis_name, caller, static(why_static))
    check_length = compatibility.require_compressor(caller, compressor)
    storage = Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        zeros = [storage.zeros(params) for _ in range(memories)]
        return make_state(jnp.zeros([], jnp.int32), jax.random.key(seed), *zeros)

    def step(x, state, plan):
        mixing = resolve().steps[0]
        old = memories_of(state)
        warn_of_zeros(caller, axis_name, *old)

        def gossip_bucket(x, *memories, key):
            check_length(x.shape[0])
            send_bucket = functools.partial(
                send, compressor=compressor, mixing=mixing, axis_name=axis_name, key=key
            )
            return gossip(send_bucket, x, *memories)

        x, *new = exchange(
            gossip_bucket,
            x,
            *old,
            plan=plan,
            axis_name=axis_name,
            caller=caller,
            padding=compressor.facts.padding,
            keys=jax.random.fold_in(state.key, state.count),
            batched=True,
        )
        return x, make_state(branches.increment(state.count), state.key, *new)

    return transform(caller, init, step, axis_name, bucket_bytes, recover=recover)


def exchange_with_numbers(
    fn: Callable[..., tuple[jax.Array, ...]],
    trees: Sequence[Any],
    numbers: Sequence[jax.Array],
    plan: buckets.Layout,
    rotation: tuple[Topology, jax.Array] | None = None,
) -> list[tuple[Any, jax.Array]]:
    """Apply a function to each bucket of some trees, and to one number for each tree.

    The numbers are appended to the first bucket that does not vary over other mesh
    axes, such as an expert axis. If every bucket does, or if a device stores only its
    shard of a tree, the numbers are exchanged in a separate message.

    Args:
        fn: takes a vector of each tree, returns a tuple of vectors of the same length.
        trees: trees with the structure of the plan.
        numbers: this worker's scalars, one for each tree.
        plan: the bucket layout of the trees.
        rotation: a topology and the step. ``fn`` then takes ``topology``; accelerators
            branch once for all buckets, and pass only the graph of this step.

    Returns:
        The tree and the number of each result.
    """
    axes = primitives.varying_axes(numbers[0])
    fits = [primitives.varying_axes(x) <= axes for x in jax.tree.leaves(trees[0])]
    carriers = [k for k, b in enumerate(plan.buckets) if all(fits[i] for i in b)][:1]
    if any(isinstance(tree, _owned.Owned) for tree in trees):
        carriers = []
    extras = [
        (tuple(numbers) if k in carriers else (),) for k in range(len(plan.buckets))
    ]

    def on_bucket(*args, **graph):
        *vectors, appended = args
        if not appended:
            return fn(*vectors, **graph), []
        results = fn(*map(jnp.append, vectors, appended), **graph)
        return tuple(v[:-1] for v in results), [v[-1] for v in results]

    rotates = rotation is not None and rotation[0].period > 1
    outputs = _owned.collect(
        plan,
        on_bucket,
        *trees,
        padding="edge",
        extras=extras,
        rotation=rotation,
        batched=rotates,
    )
    results = zip(*(vectors for vectors, _ in outputs), strict=True)
    if carriers:
        arrived = outputs[carriers[0]][1]
    else:
        graph = {"topology": rotation[0]} if rotation else {}
        arrived = [v[0] for v in fn(*(number[None] for number in numbers), **graph)]
    forms = itertools.chain(trees, itertools.repeat(None))
    unpack = functools.partial(_owned.unpack, plan)
    return list(zip(map(unpack, results, forms), arrived, strict=True))


def correct(adapted: Any, params: Any, previous: Any) -> Any:
    """Return ``adapted + params - previous``, the correction of exact diffusion.

    ``adapted`` is the model after this step's update, and ``previous`` is the same
    value from the last step. ``params - previous`` is thus the effect of the last
    exchange. In float32 the rounding errors of that difference pile up over thousands
    of steps; docs/writing_algorithms.md shows a form that avoids this.
    """
    return jax.tree.map(lambda psi, x, old: psi + (x - old), adapted, params, previous)
