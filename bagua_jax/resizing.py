"""Resume a training state of n workers with m workers."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax import processes
from bagua_jax._internal.old_versions import layouts

__all__ = [
    "Leaf",
    "agreed",
    "by_mass",
    "mean",
    "mean_or_zeros",
    "resize",
    "spread",
    "total",
    "walk",
    "whole",
]


@dataclass(frozen=True)
class Leaf:
    """A state array as seen outside the per-worker program, for resizing rules."""

    value: jax.Array  # [n, ...] if stacked, otherwise equal on all workers
    stacked: bool
    name: str
    # Devices per node in a hierarchy. The rows of a node's devices are consecutive.
    devices: int = 1
    gone: tuple[int, ...] = ()  # rows of lost workers: zero, and excluded from means

    @property
    def living(self) -> jax.Array:
        """The rows of the workers that were not lost."""
        if not self.gone:
            return self.value
        rows = np.setdiff1d(np.arange(self.value.shape[0]), self.gone)
        return self.value[rows]


def resize(
    state: tuple[Any, ...],
    specs: Any,
    like: Any,
    *,
    workers: int,
    nodes: int | None = None,
    gone: Sequence[int] = (),
) -> Any:
    r"""Convert a training state of n workers to one of m workers.

    Means over the workers are preserved, and every new worker starts from them:

    .. math::
        x_k = \tfrac1n \sum_i x_i,\qquad d_k = \tfrac1n \sum_i d_i,\qquad
        e_k = \sum_i e_i \text{ on the part that } k \text{ owns},\qquad k = 1..m

    where x is a parameter or moment, d is a worker's error feedback, and e is the error
    feedback of the worker that owns a part of the vector. Push-sum preserves its mass,
    so it weights each model by the worker's mass w:
    :math:`x_k = \sum_i w_i x_i / \sum_i w_i` and :math:`w_k = 1`, including messages in
    flight. Copies of neighbours' models become the new model. Leaves that are equal on
    all workers do not change. Differences between the workers' models are lost. The
    section "State" of every algorithm lists which other parts are preserved, and which
    are reset. A custom state can define its own rule::

        class MyState(NamedTuple):
            momentum: Any  # worker-local, and averaged
            memory: Any  # of the last step, and reset

            def resized(self, like, params, workers):
                return MyState(resizing.mean(self.momentum, workers), like.memory)

    A state of :func:`bagua_jax.spread` has no specs, so pass ``None``::

        like = new_models, new_tx.init(new_models)
        models, opt_state = resize((models, opt_state), None, like, workers=m)

    Args:
        state: the state of n workers, as it is outside the per-worker program: a tuple
            of the parameters, the optimizer's state, and everything else that the loop
            carries.
        specs: the specs of its leaves, such as ``loop.specs``. With ``None``, a leaf
            has one row per worker if its first dimension is m in ``like``, but not in
            ``state``. Use that for a state of :func:`bagua_jax.spread`.
        like: a state of m workers, such as the new loop's ``init(...)``. The result has
            its shapes, and its values for parts that are reset.
        workers: m; in a hierarchy, the total over all nodes.
        nodes: the old number of nodes, in a hierarchy.
        gone: indices of old workers whose rows are lost. They are not read: means are
            those of the other workers, and sums lack the error feedback of the lost
            ones. Leaves that are equal on all workers are not affected.

    Returns:
        A tuple like ``like``, for the new loop's ``step``. It is not placed on devices,
        unless ``like`` is distributed over several processes.

    Raises:
        ValueError: if the state is not such a tuple; if the workers form a hierarchy
            and ``nodes`` is missing or does not fit; if integers or keys, which cannot
            be averaged, differ between workers; if a leaf would have another shape or
            dtype than in ``like``; if ``gone`` lists a worker that does not exist, or
            lists all workers.

    Communication:
        Each of several processes reads the whole state, and all must call this.

    Example:
        >>> import optax
        >>> from bagua_jax import Workers, algorithms, value_and_grad, worker_local
        >>> def loop_of(n):
        ...     workers = Workers.simulate(n)
        ...     average = algorithms.local_sgd(axis_name="workers", local_steps=9)
        ...     tx = optax.chain(optax.sgd(0.5), average)
        ...     def init():
        ...         x = worker_local(jnp.zeros(2), "workers")
        ...         return x, tx.init(x)
        ...     def step(state, target):
        ...         x, opt = state
        ...         updates, opt = tx.update(x - target, opt, x)
        ...         return optax.apply_updates(x, updates), opt
        ...     return workers.loop(init, step, inputs=(jnp.zeros((n, 2)),))
        >>> two, three = loop_of(2), loop_of(3)
        >>> state = two.step(two.init(), jnp.array([[2.0, 4.0], [4.0, 0.0]]))
        >>> state = resize(state, two.specs, three.init(), workers=3)
        >>> state[0].tolist()
        [[1.5, 1.0], [1.5, 1.0], [1.5, 1.0]]

    References:
        The rules are this project's own. Each preserves the invariant of its algorithm,
        and is tested.
    """
    if isinstance(workers, bool) or not isinstance(workers, int) or workers < 1:
        raise ValueError(
            f"resize: workers must be an integer >= 1, got {workers!r}. It is the "
            "new number of workers."
        )
    if not isinstance(state, tuple) or len(state) < 2 or len(state) != len(like):
        raise ValueError(
            "resize: state and like must be tuples of the parameters, the optimizer's "
            f"state and the rest, of one length; got {type(state).__name__} and "
            f"{type(like).__name__}. Put them into one tuple."
        )
    layouts.refuse_old(state, "resize")
    is_large = lambda x: hasattr(x, "_resizes_on_host")  # noqa: E731
    on_host = any(map(is_large, jax.tree.leaves(state, is_leaf=is_large)))
    read = _to_host if on_host else _fetch_if_distributed
    placed_like, like = like, jax.tree.map(read, like)
    if specs is None:
        specs = _specs_by_shapes(state, like, workers, nodes)
    params, *rest = _wrap_leaves(state, specs, nodes, frozenset(gone), on_host)
    common_model = next((m for m in map(_find_model_rule, rest) if m is not None), None)
    model = params if common_model is None else common_model(params)
    new_params = mean(model, workers)
    resized = (
        new_params,
        *(
            walk(part, part_like, new_params, workers)
            for part, part_like in zip(rest, like[1:], strict=True)
        ),
    )
    if hasattr(like, "_make"):  # a NamedTuple
        resized = like._make(resized)
    _require_same_types(resized, like)
    return jax.tree.map(spread, resized, placed_like)


def walk(tree: Any, like: Any, params: Any, workers: int) -> Any:
    """Resize a tree of :class:`Leaf` to a new number of workers.

    Leaves are averaged, except in states that have their own rule: a method
    ``resized(like, params, workers)``. That method gets the matching subtree of
    ``like``, and the new parameters.
    """
    parts, structure = jax.tree.flatten(tree, is_leaf=lambda x: hasattr(x, "resized"))
    likes = structure.flatten_up_to(like)
    return structure.unflatten(
        mean(part, workers)
        if isinstance(part, Leaf)
        else part.resized(part_like, params, workers)
        for part, part_like in zip(parts, likes, strict=True)
    )


def mean(tree: Any, workers: int) -> Any:
    """Give every new worker the mean of the old ones; integers must be equal."""

    def average(leaf: Leaf):
        if not leaf.stacked:
            return leaf.value
        rows = leaf.living
        if not jnp.issubdtype(leaf.value.dtype, jnp.inexact):
            if not np.all(_rows_agree(rows)):
                raise ValueError(
                    f"resize: leaf {leaf.name} differs between workers and cannot "
                    "be averaged. Make it equal on all workers first, or remove it "
                    "from the state and initialize it again."
                )
            return _replicate(rows[0], workers)
        rows = np.asarray(rows)  # NumPy, because JAX would compile for every shape
        wide = jnp.promote_types(rows.dtype, jnp.float32)
        middle = np.mean(rows, 0, dtype=wide).astype(rows.dtype)
        # Do not round elements that are equal on all workers.
        return _replicate(np.where(_rows_agree(rows), rows[0], middle), workers)

    return jax.tree.map(average, tree)


def mean_or_zeros(tree: Any, workers: int) -> Any:
    """Do :func:`mean`, but give zeros if a worker is lost.

    Use it for memories whose large parts cancel only in the mean over all workers. A
    worker that subtracts the *mean* message from its own memory keeps its differences
    from the others for ever. The survivors' mean would be the lost one's differences,
    which grow with the run. The true mean is small, so zero is the better estimate.
    """

    def resized(leaf: Leaf) -> jax.Array:
        average = mean(leaf, workers)
        return jnp.zeros_like(average) if leaf.gone else average

    return jax.tree.map(resized, tree)


def whole(tree: Any) -> Any:
    """Reassemble vectors that are sharded over a node's devices.

    In the input, each device's vector is zero outside its shard. In the result, every
    device has the whole vector, of which it later reads its own shard. Vectors that are
    already whole, and those without a hierarchy, do not change.
    """

    def join(leaf: Leaf):
        if not leaf.stacked or leaf.devices == 1:
            return leaf
        n, *shape = leaf.value.shape
        lost = np.isin(np.arange(n), leaf.gone).reshape(-1, leaf.devices)
        rows = leaf.value.reshape(*lost.shape, *shape)
        first = rows[np.arange(len(lost)), lost.argmin(1)]  # a row that is not lost
        is_lost = lost.reshape(*lost.shape, *(1,) * len(shape))
        same = ((rows == first[:, None]) | is_lost).all(1)
        node = jnp.where(same, first, rows.sum(1, dtype=rows.dtype))
        gone = np.flatnonzero(np.repeat(lost.all(1), leaf.devices))
        node = jnp.repeat(node, leaf.devices, 0)
        return replace(leaf, value=node, gone=tuple(gone.tolist()))

    return jax.tree.map(join, tree)


def total(tree: Any, workers: int) -> Any:
    """Give each new worker the exact sum of the old workers' disjoint parts.

    Each new worker reads only its own part of the sum. Vectors that are equal on all
    workers, such as results of this function, do not change.
    """

    def add(leaf: Leaf):
        if not leaf.stacked:
            return leaf.value
        rows = np.asarray(leaf.living)
        added = rows.sum(0, dtype=rows.dtype)
        return _replicate(np.where(_rows_agree(rows), rows[0], added), workers)

    return jax.tree.map(add, tree)


def by_mass(params: Any, masses: Any, *in_flight: Any) -> Any:
    r"""Average models by their mass: :math:`\sum (w x + y) / \sum (w + m)`.

    Args:
        params: x, the workers' models, as a tree of :class:`Leaf`.
        masses: a list of :class:`Leaf`: first the workers' masses w, then the mass m of
            each tree in ``in_flight``.
        *in_flight: y, messages that were sent but not yet received. Each is a tree like
            ``params``, with models multiplied by their mass.

    Returns:
        A tree of :class:`Leaf` of one worker.
    """
    mass = sum(m.value.sum() for m in masses)
    nothing_in_flight = not sum(np.sum(m.value) for m in masses[1:])

    def average(leaf, *parts):
        held = masses[0].value.reshape(-1, *(1,) * (leaf.value.ndim - 1)) * leaf.value
        whole = held.sum(0) + sum(x.value.sum(0) for x in parts)
        middle = (whole / mass).astype(leaf.value.dtype)
        rows = leaf.living
        kept = jnp.where(_rows_agree(rows) & nothing_in_flight, rows[0], middle)
        return replace(leaf, value=kept[None], gone=())

    return jax.tree.map(average, params, *in_flight)


def agreed(tree: Any, like: Any, workers: int) -> Any:
    """Keep leaves that are equal on all workers, and reset others to those of ``like``.

    Use it for opaque compressor state.
    """

    def keep(leaf: Leaf, new: Any):
        if leaf.stacked and not np.all(_rows_agree(leaf.living)):
            return new
        return _replicate(leaf.living[0], workers) if leaf.stacked else leaf.value

    return jax.tree.map(keep, tree, like)


def _rows_agree(rows: Any) -> Any:
    """Return for each element whether it is equal in all rows."""
    if jnp.issubdtype(rows.dtype, jax.dtypes.prng_key):
        rows = jax.random.key_data(rows)
        return (rows == rows[:1]).all(0).all(-1)
    return (rows == rows[:1]).all(0)


def _replicate(x: Any, workers: int) -> jax.Array:
    if isinstance(x, np.ndarray):
        return jax.device_put(np.broadcast_to(x, (workers, *x.shape)))
    return jnp.broadcast_to(x, (workers, *x.shape))


def _fetch_if_distributed(x: Any) -> Any:
    """Copy an array that is distributed over several processes to each of them."""
    if not isinstance(x, jax.Array) or x.is_fully_addressable:
        return x
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
        data = _fetch_if_distributed(jax.random.key_data(x))
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
    return jnp.asarray(processes.fetch(x))


def _to_host(x: Any) -> Any:
    """Copy an array to NumPy; keys only leave their mesh."""
    if not isinstance(x, jax.Array):
        return x
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
        data = _to_host(jax.random.key_data(x))
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
    return np.asarray(x if x.is_fully_addressable else processes.fetch(x))


def spread(x: Any, like: Any) -> Any:
    """Shard an array like ``like``, if that spans several processes."""
    if isinstance(x, jax.ShapeDtypeStruct):
        raise TypeError(
            "resize: a part of this state is reset, and `like` has only shapes. Pass a "
            "state with values, as init returns it."
        )
    sharding = getattr(like, "sharding", None)
    if sharding is None or sharding.is_fully_addressable:
        return x
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
        data = spread(jax.random.key_data(x), like)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
    whole = np.asarray(x)
    return jax.make_array_from_callback(x.shape, sharding, lambda at: whole[at])


def _specs_by_shapes(state: Any, like: Any, workers: int, nodes: int | None) -> Any:
    """Find the leaves whose first dimension changes with the number of workers."""
    new = {path: np.shape(x)[:1] for path, x in jax.tree.leaves_with_path(like)}
    old = {path: np.shape(x)[:1] for path, x in jax.tree.leaves_with_path(state)}
    lengths = {old[path] for path in old if new.get(path) == (workers,) != old[path]}
    stacked = P("workers" if nodes is None else ("node", "local"))

    def spec(path, _):
        return stacked if old[path] in lengths and new.get(path) != old[path] else P()

    return jax.tree.map_with_path(spec, state)


def _wrap_leaves(
    state: tuple[Any, ...],
    specs: Any,
    nodes: int | None,
    gone: frozenset[int],
    on_host: bool,
) -> Any:
    """Convert every array to a :class:`Leaf`."""
    paths, structure = jax.tree_util.tree_flatten_with_path(state)
    kinds = jax.tree.leaves(specs, is_leaf=lambda x: isinstance(x, P))
    if len(kinds) != len(paths):
        raise ValueError(
            f"resize: specs must have a spec for each of the {len(paths)} leaves of "
            f"the state, got {len(kinds)}. Pass the specs of its own loop: loop.specs."
        )
    leaves = []
    for (path, value), spec in zip(paths, kinds, strict=True):
        name = jax.tree_util.keystr(path)
        value = _to_host(value) if on_host else _fetch_if_distributed(value)
        if not (on_host and isinstance(value, np.ndarray)):
            value = jnp.asarray(value)
        devices = 1
        if any(isinstance(entry, tuple) and len(entry) > 1 for entry in spec):
            if not nodes or value.shape[0] % nodes:
                raise ValueError(
                    f"resize: leaf {name} has {value.shape[0]} workers in nodes "
                    f"({spec}), so nodes must be the number of nodes, which divides "
                    f"the number of workers; got nodes={nodes!r}. It is the first "
                    "entry of Workers.shape."
                )
            devices = value.shape[0] // nodes
        stacked = spec != P()
        lost = tuple(sorted(gone)) if stacked else ()
        if lost:
            _check_lost_workers(lost, value.shape[0])
            if isinstance(value, np.ndarray):
                value = value.copy()
                value[list(lost)] = 0
            elif not jnp.issubdtype(value.dtype, jax.dtypes.prng_key):
                value = value.at[np.array(lost)].set(0)
        leaves.append(Leaf(value, stacked, name, devices, lost))  # type: ignore[arg-type]
    sizes = {leaf.name: leaf.value.shape[0] for leaf in leaves if leaf.stacked}
    if len(set(sizes.values())) > 1:
        raise ValueError(f"resize: leaves have different numbers of workers: {sizes}.")
    return structure.unflatten(leaves)


def _check_lost_workers(gone: tuple[int, ...], workers: int) -> None:
    if gone[0] < 0 or gone[-1] >= workers or len(gone) == workers:
        raise ValueError(
            f"resize: gone must name some of the workers 0 to {workers - 1}, and leave "
            f"one or more; got {gone}. If all are lost, start from a checkpoint."
        )


def _find_model_rule(tree: Any) -> Any:
    """Return the first ``common_model`` method in a state, or ``None``."""
    parts = jax.tree.leaves(tree, is_leaf=lambda x: hasattr(x, "common_model"))
    return next(
        (part.common_model for part in parts if hasattr(part, "common_model")), None
    )


def _require_same_types(found: Any, like: Any) -> None:
    def types_by_path(tree):
        return {
            jax.tree_util.keystr(path): (np.shape(x), jnp.result_type(x).name)
            for path, x in jax.tree_util.tree_leaves_with_path(tree)
        }

    have, want = types_by_path(found), types_by_path(like)
    for name in want | have:
        if have.get(name) != want.get(name):
            raise ValueError(
                f"resize: leaf {name} would be {have.get(name, 'missing')}, and is "
                f"{want.get(name, 'missing')} in like. Create `like` with the same "
                "transform and parameters, for the new number of workers."
            )
