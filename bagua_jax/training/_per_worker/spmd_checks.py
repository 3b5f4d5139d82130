"""Detect per-worker arrays [n, ...] passed to ``Workers.spmd`` as replicated."""

import itertools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import jaxprs
from bagua_jax.training._per_worker import mapping
from bagua_jax.training._per_worker.specs import is_spec, leaf_names, spec_leaves


def remember_stacked(args, flat_specs, out_specs, out_types, spec, n, grown) -> None:
    """Record leaves that were passed replicated and returned with a worker axis.

    Args:
        args: arguments of a program, as it was traced.
        flat_specs: specs of their leaves.
        out_specs: a tree like the output, with the spec of each leaf.
        out_types: a tree like the output: shapes and dtypes on one worker.
        spec: the spec of a leaf with one row per worker.
        n: number of workers.
        grown: (argument, structure, leaf) -> shapes [n, ...] that the leaf would have
            as an argument of the next call; this function adds to it.
    """
    outputs = [(out_specs, out_types)]
    if isinstance(out_specs, tuple | list) and not is_spec(out_specs):
        outputs += zip(out_specs, out_types, strict=True)
    specs = iter(flat_specs)
    for k, arg in enumerate(args):
        leaves, structure = jax.tree.flatten(arg)
        in_specs = list(itertools.islice(specs, len(leaves)))
        for found, types in outputs:
            if jax.tree.structure(found, is_leaf=is_spec) != structure:
                continue
            for name, leaf, before, after, new in zip(
                leaf_names(arg),
                leaves,
                in_specs,
                spec_leaves(found),
                jax.tree.leaves(types),
                strict=True,
            ):
                if before == P() and after == spec and np.shape(leaf) == new.shape:
                    shapes = grown.setdefault((k, structure, name), set())
                    shapes.add((n, *new.shape))


def check_not_restacked(args, flat_specs, grown) -> None:
    """Refuse a leaf with one row per worker that is passed back as replicated.

    Such a call has a new shape, so JAX traces it. The check runs only during tracing
    and costs nothing in compiled calls.

    Raises:
        ValueError: with the name of the leaf.
    """
    specs = iter(flat_specs)
    for k, arg in enumerate(args):
        structure = jax.tree.structure(arg)
        for name, leaf in zip(leaf_names(arg), jax.tree.leaves(arg), strict=True):
            shape = np.shape(leaf)
            is_replicated = next(specs) == P()
            if is_replicated and shape in grown.get((k, structure, name), ()):
                raise ValueError(
                    f"Workers.spmd: leaf [{k}]{name} was passed as P(), equal on all "
                    "workers. It came back with one row per worker, and is now passed "
                    f"as P() again, with shape {shape}: every call would add an axis. "
                    "Use Workers.loop, which finds the specs of a carried state; or "
                    "declare the leaf in init with bagua_jax.worker_local; or average "
                    "it in the step."
                )


def check_missing_in_specs(
    workers: Any, fn: Callable[..., Any], args: tuple, flat_specs: list
) -> None:
    """Raise if ``in_specs`` are missing and a collective reads an argument [n, ...].

    Raises:
        ValueError: with the name of the argument.
    """
    n = workers.num_workers
    suspects = [np.shape(x)[:1] == (n,) for x in jax.tree.leaves(args)]
    if n == 1 or not any(suspects):
        return
    jaxpr = mapping.trace(workers, fn, args, flat_specs).jaxpr
    collective = jaxprs.pointless_collective(jaxpr, suspects, workers.axes)
    if collective is not None:
        at = suspects.index(True)
        raise ValueError(
            "Workers.spmd: without in_specs every argument is taken as equal on all "
            f"workers. Argument {leaf_names(args)[at]} has shape "
            f"{np.shape(jax.tree.leaves(args)[at])}, which looks like one row for each "
            f"of the {n} workers, and {collective} would combine it with itself. Pass "
            "in_specs=workers.spec if it is such a stack, or in_specs=P() if it is "
            "equal on all workers."
        )
