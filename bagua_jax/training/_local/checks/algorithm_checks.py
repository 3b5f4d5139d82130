"""Check that an algorithm exchanges models between the workers, and nothing else."""

import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import Any

import jax
from jax.sharding import PartitionSpec as P

from bagua_jax import entries, primitives
from bagua_jax._internal import jaxprs, precision, structures, warning
from bagua_jax.training._local.arrays import placing
from bagua_jax.training._per_worker import mapping
from bagua_jax.training.workers import Workers

_MIN_BYTES_TO_WARN = 2**22


def peers(algorithm: Any, params: Any, specs: Sequence[P], workers: Workers) -> Workers:
    """Return the workers as the algorithm sees them: nodes, unless it names both axes.

    Raises:
        ValueError: if it would average different shards of a parameter.
    """
    if len(workers.axes) == 1:
        return workers
    node, local = workers.axes

    def step(params):
        params = primitives.worker_local(precision.wide(params), workers.axis_name)
        return algorithm.update(params, algorithm.init(params), params)[0]

    shared = [P()] * len(specs)
    traced = mapping.trace(
        dataclasses.replace(workers, mesh=None), step, (params,), shared
    )
    if not jaxprs.exchanges(traced.jaxpr, [local]):
        return dataclasses.replace(workers, shape=workers.shape[:1], axis_name=node)
    if any(placing.dimension_of(spec, local) is not None for spec in specs):
        raise ValueError(
            f"local_training: the parameters are sharded over {local!r}, so the "
            f"algorithm must not average over that axis. Give it axis_name={node!r}; "
            "each device then exchanges its shard with the other nodes."
        )
    return workers


def require_weight_side_state(state: Any, peers: Workers) -> None:
    """Raise if a state is that of an algorithm that needs gradients."""
    placements = {e.factory.__module__: e.placement for e in entries.REGISTRY.values()}
    modules = [
        m for m in _modules(state) if m.startswith("bagua_jax.") and m in placements
    ]
    # The state of fedprox is a pair with that of its optimizer, but it is no chain.
    is_optimizer = any(placements[m] == "local optimizer" for m in modules)
    parts = state if type(state) is tuple and not is_optimizer else ()
    if any(_packages(part) == {"optax"} for part in parts):
        raise ValueError(
            "local_training: algorithm must not contain an optimizer, because the step "
            "has applied its own; got a chain with a transform of optax. Pass the "
            f"algorithm alone, such as diloco(axis_name={peers.axis_name!r}, "
            "local_steps=30)."
        )
    if modules and placements[modules[0]] == "gradient":
        raise _gradient_side(modules[0].rpartition(".")[2])
    if modules and placements[modules[0]] != "weight":
        raise ValueError(
            "local_training: algorithm must exchange models, as diloco does; got "
            f"{modules[0].rpartition('.')[2]}, which is an optimizer and needs "
            "gradients. Use it as the step's optimizer, inside "
            "bagua_jax.spread(algorithm, workers)."
        )


def is_ours(algorithm: Any, structure: Any) -> bool:
    """Return whether an algorithm and its state are only ours and optax's."""

    def package(x):
        return str(getattr(x, "__module__", "")).partition(".")[0]

    state = structure.unflatten([0] * structure.num_leaves)
    parts = jax.tree.leaves(state, is_leaf=lambda x: package(x) == "bagua_jax")
    update, *_ = getattr(algorithm.update, "args", None) or [algorithm.update]
    packages = set(map(package, parts))
    return packages == {"bagua_jax"} and package(update) in ("bagua_jax", "optax")


def require_same_arrays(old: Any, new: Any) -> None:
    """Raise if an update adds arrays to an algorithm's state, or removes some."""
    if len(jax.tree.leaves(old)) != len(jax.tree.leaves(new)):
        raise ValueError(
            "local_training: algorithm must keep the structure of its state, but "
            f"{structures.change(old, new)}. Let its init return that structure."
        )


def require_own_updates(updates: Any, peers: Workers) -> None:
    """Raise if JAX's types show that an algorithm returns one mean to all workers."""
    if all(
        primitives.is_invariant(u, peers.axis_name) for u in jax.tree.leaves(updates)
    ):
        raise _gradient_side("a transform whose result is equal on all workers")


def require_axes(jaxpr: Any, mesh_axes: Sequence[str], peers: Workers) -> None:
    """Raise unless a traced algorithm communicates over the workers' axes."""
    used = [axis for axis in mesh_axes if jaxprs.exchanges(jaxpr, [axis])]
    if peers.shape[0] > 1 and not used:
        raise ValueError(
            f"local_training: algorithm must communicate over {peers.axis_name!r}, but "
            "it sends nothing. Take a mean of the models in its step, or pass an "
            f"algorithm such as diloco(axis_name={peers.axis_name!r}, local_steps=30)."
        )
    if set(used) - set(peers.axes):
        raise ValueError(
            f"local_training: algorithm must communicate over {peers.axis_name!r} "
            f"only, but it uses the axes {used}. Pass an algorithm such as "
            f"diloco(axis_name={peers.axis_name!r}, local_steps=30). For two levels, "
            "give Workers.on both axes."
        )


def warn_if_repeated(params: Sequence[Any], specs: Sequence[P], peers: Workers) -> None:
    """Warn if the devices of a worker each send a copy of the same parameters."""
    sizes = dict(getattr(peers.mesh, "shape", {}))
    inside = {a: size for a, size in sizes.items() if a not in peers.axes and size > 1}
    total = sent = 0
    for x, spec in zip(params, specs, strict=True):
        copies = [n for a, n in inside.items() if placing.dimension_of(spec, a) is None]
        total, sent = total + 4 * x.size, sent + 4 * x.size * math.prod(copies)
    if total >= _MIN_BYTES_TO_WARN and sent > 1.5 * total:
        unused = [
            a for a in inside if all(placing.dimension_of(s, a) is None for s in specs)
        ]
        pair = (peers.axes[0], *unused[:1])
        cure = f", or use Workers.on(mesh, {pair}, joined=None) and axis_name={pair}"
        cure = cure if unused and len(peers.axes) == 1 else ""
        warning.warn(
            "local_training: devices of a worker hold copies of the same parameters, "
            f"and each exchanges its copy, so a worker sends {sent / total:.1f} times "
            "the bytes of one model. Shard the parameters over "
            f"{', '.join(map(repr, inside))}{cure}."
        )


def _gradient_side(got: str) -> ValueError:
    return ValueError(
        f"local_training: algorithm must exchange models, as diloco does; got {got}, "
        "which exchanges gradients. Use it inside the step instead: "
        "bagua_jax.value_and_grad(loss_fn, workers, exchange=algorithm)."
    )


def _modules(state: Any) -> Iterator[str]:
    """Yield the modules of the named tuples in a state, outer ones first."""
    if hasattr(state, "_fields"):
        yield type(state).__module__
    if isinstance(state, tuple | list | dict):
        for part in state.values() if isinstance(state, dict) else state:
            yield from _modules(part)


def _packages(state: Any) -> set[str]:
    return {module.partition(".")[0] for module in _modules(state)}
