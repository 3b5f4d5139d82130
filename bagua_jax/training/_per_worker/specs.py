"""Specs: how the leaves of arguments and results are divided among workers.

Every leaf has one of these specs:

- ``P()``: replicated, equal on all workers;
- ``P("workers")``: one row per worker, [n, ...]; a worker sees its row;
- ``"batch"``: a global batch [B, ...]; a worker sees its B / n rows;
- ``P(None, "workers")``: batches [steps, B, ...], split along the second axis.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

BATCH = "batch"


def is_spec(x: Any) -> bool:
    """Return whether x is the spec of a leaf, not a tree of specs."""
    return isinstance(x, P | str)


def spec_leaves(specs: Any) -> list[Any]:
    """Flatten a tree of specs."""
    return jax.tree.leaves(specs, is_leaf=is_spec)


def leaf_names(tree: Any) -> list[str]:
    """Name the leaves of a tree of arrays or specs by their paths."""
    paths = jax.tree_util.tree_leaves_with_path(tree, is_leaf=is_spec)
    return [jax.tree_util.keystr(path) for path, _ in paths]


def shape_of(x: Any) -> jax.ShapeDtypeStruct:
    """Return the shape and dtype of an array or a Python number."""
    return jax.ShapeDtypeStruct(np.shape(x), jnp.result_type(x))


def is_raw_key(x: Any) -> bool:
    """Return whether x looks like a key of ``jax.random.PRNGKey``: uint32[2]."""
    return np.shape(x) == (2,) and jnp.result_type(x) == jnp.uint32


def batch_axis(workers: Any, spec: P | str) -> int | None:
    """Return the axis of a batch that the workers divide; ``None`` for other specs."""
    if isinstance(spec, str):
        return 0 if spec == BATCH else None
    is_later = len(spec) > 1 and P(spec[-1]) == workers.spec
    return len(spec) - 1 if is_later and not any(spec[:-1]) else None


def mesh_spec(workers: Any, spec: P | str) -> P:
    """Return the ``PartitionSpec`` by which ``shard_map`` divides a leaf."""
    return workers.spec if isinstance(spec, str) else spec


def broadcast(args: tuple, specs: Any, caller: str, name: str = "in_specs") -> list:
    """Return the spec of each leaf of the arguments.

    Args:
        args: the arguments.
        specs: one spec, or a tuple with a spec or a tree of specs (a prefix) for each.
        caller: named in errors.
        name: name of the caller's argument that holds the specs, for errors.
    """
    if is_spec(specs):
        specs = (specs,) * len(args)
    try:
        full = jax.tree.broadcast(tuple(specs), tuple(args), is_leaf=is_spec)
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"{caller}: {name} must be one spec, or a tuple with a spec or tree of "
            f"specs (a prefix) for each of the {len(args)} arguments; got {specs!r}: "
            f"{error}"
        ) from None
    return spec_leaves(full)


def flat_specs(workers: Any, args: tuple, in_specs: Any, caller: str) -> list[Any]:
    """Return the spec of each leaf of the arguments, and check the leaf's shape."""
    flat = broadcast(args, in_specs, caller)
    n = workers.num_workers
    for name, leaf, spec in zip(
        leaf_names(args), jax.tree.leaves(args), flat, strict=True
    ):
        shape, divided = np.shape(leaf), batch_axis(workers, spec)
        if spec not in (P(), workers.spec) and divided is None:
            raise ValueError(
                f"{caller}: in_specs must be P(), {workers.spec} (workers.spec), "
                f"'batch' (workers.batch), or {P(None, *workers.spec)} for batches "
                f"that are divided along their second axis; got {spec} for argument "
                f"{name}. For any other sharding use jax.shard_map inside the function."
            )
        if divided is not None and (len(shape) <= divided or shape[divided] % n):
            which = f"axis {divided}" if divided else "leading axis"
            key = " It looks like a jax.random.PRNGKey: pass it with the spec P()."
            raise ValueError(
                f"{caller}: argument {name} is a batch, so the number of workers, {n}, "
                f"must divide its {which}; got shape {shape}.{key * is_raw_key(leaf)}"
            )
        if spec == workers.spec and shape[:1] != (n,):
            raise ValueError(
                f"{caller}: argument {name} has the spec {workers.spec}, so its "
                f"leading axis must have one row for each of the {n} workers; got "
                f"shape {shape}."
            )
    return flat


def input_specs(
    workers: Any, inputs: tuple, in_specs: Any, flat: bool, caller: str
) -> tuple:
    """Return a spec, or tree of specs, for each input of a training step.

    By default each array is a batch; numbers and keys are replicated. If ``flat`` is
    false, every input has one row per worker instead.
    """
    if in_specs is not None:
        return (in_specs,) * len(inputs) if is_spec(in_specs) else tuple(in_specs)
    if not flat:
        return (workers.spec,) * len(inputs)
    arrays = [x for x in jax.tree.leaves(inputs) if np.ndim(x)]
    sizes = {np.shape(x)[0] for x in arrays if not is_raw_key(x)}
    if len(sizes) > 1:
        name = "workers.batch"
        if caller == "data_parallel":
            name = f"P({workers.axis_name!r})"
        raise ValueError(
            f"{caller}: by default all inputs are batches [B, ...] of one length, but "
            f"their leading axes have sizes {sorted(sizes)}. Pass in_specs: ({name}, "
            "P()) splits the first input among the workers and replicates the second. "
            "If one of them is the optimizer's state, make it part of the first "
            "argument: step((params, opt_state), batch). Or keep the step's arguments "
            "and jax.jit, and use bagua_jax.value_and_grad(loss_fn, workers, "
            "exchange=...)."
        )

    def spec(x):
        is_key = is_raw_key(x) and sizes != {2}
        return P() if is_key or not np.ndim(x) else BATCH

    return tuple(jax.tree.map(spec, x) for x in inputs)


def batch_specs(workers: Any, inputs: tuple, in_specs: Any) -> Any:
    """Interpret ``P(axis)`` like ``jax.jit``: a batch of B rows, B / n per worker.

    :meth:`bagua_jax.Workers.loop` interprets the same spec as one row per worker, and
    drops the axis.
    """
    if in_specs is None:
        return None
    specs = (in_specs,) * len(inputs) if is_spec(in_specs) else tuple(in_specs)
    try:
        full = jax.tree.broadcast(specs, tuple(inputs), is_leaf=is_spec)
    except (TypeError, ValueError):
        return in_specs  # flat_specs raises the error
    if not any(spec == workers.spec for spec in spec_leaves(full)):
        return in_specs
    return jax.tree.map(
        lambda spec: BATCH if spec == workers.spec else spec, specs, is_leaf=is_spec
    )
