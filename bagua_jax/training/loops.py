"""Compile training loops, and infer which state leaves differ between workers."""

import functools
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import primitives
from bagua_jax._internal import mesh_axes, remainders, replication, structures
from bagua_jax._internal.jaxprs import collectives
from bagua_jax.training._per_worker import (
    branching,
    home_mesh,
    mapping,
    meshes,
    mistakes,
)
from bagua_jax.training._per_worker.donation import require_unused
from bagua_jax.training._per_worker.mapping import Traced
from bagua_jax.training._per_worker.specs import (
    BATCH,
    batch_axis,
    flat_specs,
    input_specs,
    is_spec,
    leaf_names,
    shape_of,
    spec_leaves,
)

__all__ = [
    "SHARED",
    "Loop",
    "average",
    "input_specs",
    "make",
    "shape_of",
    "spec_leaves",
    "step_specs",
]

SHARED = P()
"""The spec of a leaf that is equal on all workers."""


class Loop(NamedTuple):
    """A compiled training loop; see :meth:`bagua_jax.Workers.loop`.

    Attributes:
        init: ``init(*init_args) -> state``.
        step: ``step(state, *inputs)``, returns the step function's result; has the
            attribute ``lower``.
        specs: a tree like the state: ``P()``, or ``P("workers")`` for a leaf with one
            row per worker.
        types: a tree like the state: shape and dtype on one worker.
        promoted: names of the leaves that ``init`` makes equal on all workers and
            ``step`` makes different. They have one row per worker from the start.
        average: ``average(state) -> state`` without worker axes, to evaluate or export:
            the mean of the workers' floating leaves, and worker 0's other leaves.
        stack: ``stack(state) -> state`` adds the worker axes to a state without them,
            such as that of ``tx.init``: all workers start from the same values. Leaves
            that already have a worker axis stay as they are.
        workers: the workers that it runs on.
        on: ``on(workers) -> Loop``: the same loop on other workers with the same axis
            names and the same number of samples per worker. It traces the step and does
            not run it.
    """

    init: Callable[..., Any]
    step: Any  # a function with attributes, as jax.jit returns it
    specs: Any
    types: Any
    promoted: tuple[str, ...]
    average: Callable[[Any], Any]
    stack: Callable[[Any], Any]
    workers: Any
    on: Callable[[Any], "Loop"]


def make(
    workers: Any,
    init: Callable[..., Any],
    step: Callable[..., Any],
    init_args: tuple,
    inputs: tuple,
    in_specs: Any,
    flat: bool,
    donate: bool,
    caller: str,
    out: Any = None,
) -> Loop:
    """Compile a loop as :meth:`bagua_jax.Workers.loop` describes it.

    ``out`` has the same meaning as in :func:`bagua_jax.data_parallel`. ``caller`` is
    the function name that error messages show.
    """
    init_args, inputs = tuple(init_args), tuple(inputs)
    in_specs = input_specs(workers, inputs, in_specs, flat, caller)
    try:
        carried = _infer_state(workers, init, step, init_args, inputs, in_specs, caller)
    except (TypeError, ValueError) as error:
        if hint := _manual_axes_hint(error, workers.axis_name):
            error.add_note(f"{caller}: {hint}")
        raise
    specs, types, promoted, args, arg_specs, traced = carried
    if flat and workers.num_workers > 1:
        mistakes.check(workers, step, args, arg_specs, traced, promoted, caller, out)
    example, example_traced = _trace_signature(args, arg_specs), traced

    def start(*args):
        replicated = [P()] * len(jax.tree.leaves(args))
        return mapping.run(workers, init, args, replicated, specs)

    def advance(*args):
        arg_specs = flat_specs(workers, args, (specs, *in_specs), caller)
        traced = example_traced
        if _trace_signature(args, arg_specs) != example:
            traced = mapping.trace(workers, step, args, arg_specs)
        new = _find_state(args[0], traced.specs)
        if new is None:
            raise _missing_state_error(caller, types, traced.types)
        for name, before, after in zip(
            leaf_names(specs), spec_leaves(specs), spec_leaves(new), strict=True
        ):
            if before == P() and after != P():
                raise ValueError(
                    f"{caller}: state leaf {name} differs between workers after a step "
                    "with these inputs, but not with the example inputs that the loop "
                    "was built with. Build it with inputs of this structure."
                )
        if new is traced.specs:  # the step returns the state alone
            return mapping.run(workers, step, args, arg_specs, specs)
        kinds = _output_kinds(workers, traced, flat, out, caller)

        def step_reduced(*args):
            state, *others = step(*args)
            reduce = lambda x, kind: _reduce_output(x, kind, workers.axis_name)  # noqa: E731
            return (state, *jax.tree.map(reduce, tuple(others), kinds))

        out_specs = jax.tree.map(
            lambda k: P() if k in ("mean", "sum") else k, kinds, is_leaf=is_spec
        )
        return mapping.run(workers, step_reduced, args, arg_specs, (specs, *out_specs))

    def average_state(state):
        leaves, structure = jax.tree.flatten_with_path(state)
        # A state from a plain init has no worker axes before its first step.
        of_one = {path: x.shape for path, x in jax.tree.leaves_with_path(types)}
        pairs = zip(leaves, spec_leaves(specs), strict=True)
        return structure.unflatten(
            x if spec == P() or x.shape == of_one.get(path) else average(x)
            for (path, x), spec in pairs
        )

    def stack(state):
        shapes = jax.tree.leaves(types)
        found = [
            workers.spec if np.ndim(x) > t.ndim else P()
            for x, t in zip(jax.tree.leaves(state), shapes, strict=True)
        ]
        return mapping.run(workers, lambda s: s, (state,), found, specs)

    def on(others):
        if others.axis_name != workers.axis_name:
            raise ValueError(
                f"Loop.on: the workers' axis must be {workers.axis_name!r}, as in the "
                f"step; got {others.axis_name!r}."
            )

        def resize_input(x, spec):
            shape = [*np.shape(x)]
            axis = 0 if spec == workers.spec else batch_axis(workers, spec)
            if axis is not None:
                shape[axis] = shape[axis] // workers.num_workers * others.num_workers
            return jax.ShapeDtypeStruct(tuple(shape), jnp.result_type(x))

        leaves, structure = jax.tree.flatten(inputs)
        leaf_specs = flat_specs(workers, inputs, in_specs, caller)
        examples = structure.unflatten(map(resize_input, leaves, leaf_specs))
        shapes = jax.tree.map(shape_of, init_args)
        options = in_specs, flat, donate, caller, out
        return make(others, init, step, shapes, examples, *options)

    for function, like in ((advance, step), (start, init)):
        function.__name__ = getattr(like, "__name__", function.__name__)
        function.__doc__ = like.__doc__
    compiled = _compile_step(workers, advance, specs, donate)
    may_crash = donate and isinstance(workers.mesh, Mesh)
    return Loop(
        init=meshes.jit(workers, start),
        step=_checked(compiled, caller) if may_crash else compiled,
        specs=specs,
        types=types,
        promoted=promoted,
        average=meshes.jit(workers, average_state),
        stack=_keeping_unit_axes(workers, meshes.jit(workers, stack)),
        workers=workers,
        on=on,
    )


def _checked(step: Any, caller: str) -> Any:
    """Let a step refuse a state that it has overwritten."""

    @functools.wraps(step)
    def checked(state, *inputs):
        require_unused(caller, state)
        return step(state, *inputs)

    return checked


def step_specs(
    workers: Any,
    init: Callable[..., Any],
    step: Callable[..., Any],
    init_args: tuple,
    inputs: tuple,
    in_specs: tuple,
    caller: str,
) -> tuple[Any, tuple[Any, ...]]:
    """Infer the specs of a step's state, and of its other outputs.

    Args:
        workers: the workers that run the step.
        init: makes the state.
        step: ``step(state, *inputs)``, returns a tuple with the state first.
        init_args: arguments of ``init``.
        inputs: arguments of ``step``, after the state.
        in_specs: specs of the inputs.
        caller: named in errors.
    """
    carried = _infer_state(workers, init, step, init_args, inputs, in_specs, caller)
    return carried.specs, carried.traced.specs[1:]


def average(x: jax.Array) -> jax.Array:
    """Average floating arrays [n, ...] over the workers; take others from worker 0."""
    if not jnp.issubdtype(x.dtype, jnp.inexact):
        return x[0]
    wide = jnp.promote_types(x.dtype, jnp.float32)
    return jnp.mean(x, 0, dtype=wide).astype(x.dtype)


# --- the state ------------------------------------------------------------------------


class _LoopState(NamedTuple):
    """The state that a step carries, and the step that was traced with it."""

    specs: Any
    types: Any  # shapes and dtypes on one worker
    promoted: tuple[str, ...]
    args: tuple  # arguments of the traced step
    arg_specs: list  # specs of their leaves
    traced: Traced


def _infer_state(
    workers, init, step, init_args, inputs, in_specs, caller
) -> _LoopState:
    """Find specs for the state that are the same before and after a step.

    The search starts from the specs that ``init`` returns. Each leaf that the step
    makes different on the workers gets a worker axis, and the step is traced again.
    If a branch hides such leaves from the types, :mod:`.branching` finds them.
    """
    replicated = [P()] * len(jax.tree.leaves(init_args))
    start, types, _ = mapping.trace(workers, init, init_args, replicated)
    names = leaf_names(types)
    leaves, structure = jax.tree.flatten(types)
    first = spec_leaves(start)
    # A step would leave remainders that are equal on all workers unused.
    stacked = functools.partial(jax.tree.map, lambda _: workers.spec)
    specs = spec_leaves(remainders.change(start, stacked))
    refusal: TypeError | None = None  # of a branch, with the first specs
    while True:
        state = structure.unflatten(
            jax.ShapeDtypeStruct((workers.num_workers, *x.shape), x.dtype)
            if spec == workers.spec
            else x
            for x, spec in zip(leaves, specs, strict=True)
        )
        tree, args = structure.unflatten(specs), (state, *inputs)
        found = flat_specs(workers, args, (tree, *in_specs), caller)
        try:
            traced = mapping.trace(workers, step, args, found)
        except TypeError as error:
            if not replication.has_unequal_branches(error):
                raise
            grown = branching.specs_without_types(workers, step, args, found)
            if grown is None or grown == specs:
                raise
            specs = grown
            refusal = error
            continue
        jaxpr = traced.jaxpr
        if refusal and collectives.exchanges_on_own_condition(jaxpr, workers.axes):
            raise refusal  # the workers would deadlock
        new_specs, new = (_find_state(state, x) for x in (traced.specs, traced.types))
        if new_specs is None or new is None:
            raise _missing_state_error(caller, types, traced.types)
        for name, old, x in zip(names, leaves, jax.tree.leaves(new), strict=True):
            if (old.shape, old.dtype) != (x.shape, x.dtype):
                cure = "cast it in the step: x.astype(old.dtype)"
                if old.shape != x.shape:
                    cure = "keep its shape in the step"
                raise ValueError(
                    f"{caller}: state leaf {name} is {old.dtype}{list(old.shape)} in "
                    f"init and comes back from step as {x.dtype}{list(x.shape)}. "
                    f"Change init, or {cure}."
                )
        both = zip(specs, spec_leaves(new_specs), strict=True)
        grown = [workers.spec if workers.spec in pair else P() for pair in both]
        # vmap refuses a shared counter in a branch that only some workers take.
        if grown == specs and (workers.mesh is None or workers.per_device > 1):
            if collectives.branches_on_own_condition(jaxpr, workers.axes):
                grown = branching.specs_by_program(workers, jaxpr, args, found)
        if grown == specs:
            changes = zip(names, first, specs, strict=True)
            promoted = tuple(name for name, a, b in changes if a != b)
            return _LoopState(tree, types, promoted, args, found, traced)
        specs = grown


def _trace_signature(args: tuple, specs: list) -> tuple:
    """Return the structure, types and specs on which :func:`mapping.trace` depends."""
    leaves, structure = jax.tree.flatten(args)
    return structure, [*map(shape_of, leaves)], specs


def _find_state(state: Any, out: Any) -> Any:
    """Return the state in a step's output: the whole output or its first element."""
    structure = jax.tree.structure(state)
    if jax.tree.structure(out, is_leaf=is_spec) == structure:
        return out
    if isinstance(out, tuple) and out and not is_spec(out):
        if jax.tree.structure(out[0], is_leaf=is_spec) == structure:
            return out[0]
    return None


def _missing_state_error(caller: str, state: Any, out: Any) -> ValueError:
    found = structures.change_in_result(state, out) or (
        f"That is {jax.tree.structure(state)}; got {jax.tree.structure(out)}."
    )
    return ValueError(
        f"{caller}: step must return the state, or a tuple with the state first, with "
        f"the structure that init returns. {found}"
    )


def _manual_axes_hint(error: Exception, axis_name: Any) -> str:
    """Explain JAX's errors about manual axes, which come from our ``shard_map``."""
    if replication.has_unequal_axes(error):
        return (
            "a branch or a loop in the step has values that are equal on all workers "
            "in one branch or at the loop's start, but differ between workers in the "
            "other branch or at the loop's end. If it is in an optimizer before an "
            f"exchange, write bagua_jax.local(optimizer, {axis_name!r}) in the chain. "
            "If an optimizer takes the loss, pass the "
            f"mean: value=jax.lax.pmean(loss, {axis_name!r}). Declare state that "
            "differs between workers in init, with bagua_jax.worker_local."
        )
    text = str(error).lower()
    if re.search(r"\bmanual\b", text) and re.search(r"sharding|spec\b", text):
        return (
            f"inside the step {axis_name!r} is the axis of workers, and each worker "
            "has its part of the batch. Leave this axis out of shardings "
            "(out_sharding, reshard, with_sharding_constraint), and name other axes "
            "with a PartitionSpec alone, without a mesh."
        )
    return ""


# --- other outputs --------------------------------------------------------------------


def _output_kinds(workers: Any, traced: Traced, flat: bool, out: Any, caller: str):
    """Return a spec, "mean" or "sum" for each output of the step except the state."""
    specs = traced.specs[1:]
    prefix = out if isinstance(out, tuple) else (out or "mean",) * len(specs)
    try:
        wanted = jax.tree.broadcast(prefix, specs, is_leaf=is_spec)
    except (TypeError, ValueError):
        wanted = None
    if wanted is None or not set(jax.tree.leaves(wanted)) <= {"mean", "sum"}:
        raise ValueError(
            f"{caller}: out must be 'mean' or 'sum', or a tuple with one, or a tree of "
            f"them, for each of the {len(specs)} outputs after the state; got {out!r}."
        )

    def kind(spec, x, reduction):
        if not flat or spec == P():
            return spec
        if x.ndim:
            return BATCH
        is_float = jnp.issubdtype(x.dtype, jnp.inexact)
        return reduction if is_float or reduction == "sum" else spec

    return jax.tree.map(kind, specs, traced.types[1:], wanted, is_leaf=is_spec)


def _reduce_output(x: jax.Array, kind: Any, axis_name: Any) -> jax.Array:
    if kind == "sum":
        return primitives.total(x, axis_name)
    if kind == "mean":
        return primitives.c_fp_s(x[None], axis_name=axis_name)[0]
    return x


# --- a state that is sharded over further mesh axes -----------------------------------


def _compile_step(
    workers: Any,
    advance: Callable[..., Any],
    specs: Any,
    donate: bool,
) -> Any:
    """Compile a step that keeps the shardings that the state has in the first call."""
    options = {"donate_argnums": 0} if donate else {}
    mesh = workers.mesh

    def jit(step, pinned):
        def shardings_of(state, results):
            return _shardings_at_home(workers, state, specs, pinned, results)

        return home_mesh.jit(workers, step, shardings_of, **options)

    if not isinstance(mesh, Mesh) or set(mesh.axis_names) == set(workers.axes):
        return jit(advance, None)
    cache: list[Any] = []

    def compiled(state):
        if not cache:
            placed = jax.tree.map(lambda x: _sharding_on_mesh(x, mesh), state)
            cache.append(jit(_pin_shardings(advance, placed), placed))
        return cache[0]

    def step(state, *inputs):
        return compiled(state)(state, *inputs)

    step.lower = lambda state, *inputs: compiled(state).lower(state, *inputs)  # type: ignore[attr-defined]
    step.__name__, step.__doc__ = advance.__name__, advance.__doc__
    return _keeping_unit_axes(workers, step)


def _shardings_at_home(
    workers: Any, state: Any, specs: Any, pinned: Any, results: Any
) -> Any:
    """Return the shardings of a step's results on the user's mesh, if they are certain.

    Args:
        workers: the workers.
        state: the state that the step gets.
        specs: its specs over the workers.
        pinned: as in :func:`_pin_shardings`, or ``None``.
        results: the types of the step's results.
    """
    home, _ = workers._in_users_program
    has_shards = home.size > workers.num_workers

    def of_state(old, spec, pin=()):
        if pin == () and has_shards and np.ndim(old):
            return None
        new = meshes.sharding_on(home, spec if pin == () else pin.spec, workers.mesh)
        given = getattr(old, "sharding", None)
        if isinstance(given, NamedSharding) and given.mesh == home:
            return given if given.is_equivalent_to(new, old.ndim) else None
        return None  # JAX would not donate an array whose sharding seems to change

    def of_output(x):
        return None if x.ndim else NamedSharding(home, P())

    trees = (state, specs) if pinned is None else (state, specs, pinned)
    shardings = jax.tree.map(of_state, *trees)
    if _find_state(state, results) is results:
        return shardings
    return shardings, *jax.tree.map(of_output, results[1:])


def _sharding_on_mesh(x: Any, mesh: Mesh) -> Any:
    """Return the sharding of x on a mesh with these axes, or () if it has none."""
    sharding = getattr(x, "sharding", None)
    if not isinstance(sharding, NamedSharding) or not sharding.spec:
        return ()
    if tuple(sharding.mesh.axis_names) != tuple(mesh.axis_names):
        return ()
    return NamedSharding(mesh, sharding.spec)


def _pin_shardings(advance: Callable[..., Any], placed: Any) -> Callable[..., Any]:
    """Constrain the new state to these shardings, so that XLA cannot change them."""

    def pin(x, sharding):
        return x if sharding == () else lax.with_sharding_constraint(x, sharding)

    def run(state, *inputs):
        return _map_state(pin, advance(state, *inputs), state, placed)

    run.__name__, run.__doc__ = advance.__name__, advance.__doc__
    return run


def _map_state(fn: Callable[[Any, Any], Any], out: Any, state: Any, other: Any) -> Any:
    """Map over the new state in a step's result, and over another tree like it."""
    if jax.tree.structure(out) == jax.tree.structure(state):
        return jax.tree.map(fn, out, other)
    return jax.tree.map(fn, out[0], other), *out[1:]


def _keeping_unit_axes(workers: Any, program: Callable[..., Any]) -> Any:
    """Keep explicit axes of size 1 in the state's types; XLA's shardings lack them."""
    if not mesh_axes.is_explicit(workers.home) or 1 not in workers.home.axis_sizes:
        return program

    @functools.wraps(program)
    def run(state, *inputs):
        return _map_state(_with_spec_of, program(state, *inputs), state, state)

    return run


def _with_spec_of(new: Any, old: Any) -> Any:
    """Give an array the spec of an old one, if both describe the same placement."""
    found = getattr(new, "sharding", None)
    wanted = getattr(old, "sharding", None)
    if found is wanted:
        return new
    if not isinstance(found, NamedSharding) or not isinstance(wanted, NamedSharding):
        return new
    is_renamed = found.mesh == wanted.mesh and found.spec != wanted.spec
    if (
        is_renamed
        and new.shape == old.shape
        and found.is_equivalent_to(wanted, new.ndim)
    ):
        return jax.device_put(new, wanted)
    return new
