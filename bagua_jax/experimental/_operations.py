"""A traced training step as one list of operations, and the places to cut it.

A *cut* is a value at which one compiled program ends. The library requests cuts with
``cut_marks.mark``. An *exchange* is a collective operation.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Literal as Constant

from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.workarounds.cut_marks import group_of
from bagua_jax._internal.workarounds.fusion import unordered_buckets
from bagua_jax.training.workers import Workers
from bagua_jax.wire import scoped_trips

# A loop with exchanges is unrolled if it has at most this many iterations. Each
# iteration then has its own programs.
_MAX_UNROLLED = 32
_COLLECTIVE = re.compile(
    r"(unreduced_)?(p(sum|max|min|permute|broadcast)|psum_invariant|all_gather|"
    r"all_to_all|ragged_all_to_all|reduce_scatter|psum_scatter|psend|precv)"
    r"(_invariant|_reduced|_scatter|2)*(_start|_p)?"
)


class Operation(NamedTuple):
    """A jaxpr equation of the step, with integer IDs for its inputs and outputs."""

    equation: Any
    reads: tuple[Any, ...]  # IDs of its input values, or constants
    makes: tuple[int, ...]  # IDs of its output values
    path: tuple[int, ...]  # positions in nested jaxprs

    @property
    def numbers(self) -> list[int]:
        """IDs of the values that it reads, without constants."""
        return [v for v in self.reads if isinstance(v, int)]


class FlatStep(NamedTuple):
    """A step as one list of operations, after some branches were chosen."""

    operations: tuple[Operation, ...]
    types: tuple[Any, ...]  # abstract type of each value
    inputs: tuple[int, ...]
    outputs: tuple[Any, ...]
    constants: dict[int, Any]  # arrays that the step closes over
    # Maps each value at which a program ends to all values of the same cut.
    cuts: dict[int, tuple[int, ...]]
    branches: tuple[Operation, ...]  # branches that are not chosen yet


class TracedStep:
    """A per-worker function, traced for one set of argument shapes and dtypes.

    Attributes:
        out_structure: structure of its output.
    """

    def __init__(self, workers: Workers, fn: Any, in_specs: Any, args: tuple):
        with unordered_buckets():
            traced = workers.spmd(fn, in_specs).trace(*args)
        closed, self.out_structure = traced.jaxpr, jax.tree.structure(traced.out_info)
        ((mapped, form),) = (
            (eqn, form)
            for eqn in closed.jaxpr.eqns
            if isinstance(form := forms.nested(eqn), forms.ShardMap)
        )
        self._mesh, self._jaxpr = workers.mesh, form.body.jaxpr
        known = dict(zip(closed.jaxpr.constvars, closed.consts, strict=True))
        order = {v: k for k, v in enumerate(closed.jaxpr.invars)}
        # Each input is an argument, with a position, or a constant, with a value.
        self._arg_indices = [
            None if isinstance(v, Constant) else order.get(v) for v in mapped.invars
        ]
        self._constants = [
            v.val if isinstance(v, Constant) else known.get(v) for v in mapped.invars
        ]
        made: list[Any] = list(mapped.outvars)
        self._result_positions = [made.index(v) for v in closed.jaxpr.outvars]
        self._num_inputs = len(closed.jaxpr.invars)
        self._slice_and_stack_cache: dict[int, tuple[Any, Any]] = {}

    def flatten(self, choices: Mapping[tuple[int, ...], int]) -> FlatStep:
        """List the operations.

        Args:
            choices: for the paths of some branches, the index of the branch to take.
        """
        operations: list[Operation] = []
        types: list[Any] = []
        constants: dict[int, Any] = {}
        cuts: dict[int, tuple[int, ...]] = {}

        grouped: dict[str, list[Any]] = {}  # marked values, by group name
        ungrouped: set[Any] = set()  # marked values that have no group

        def add_cut(values) -> None:
            together = tuple(v for v in values if isinstance(v, int))
            cuts.update(dict.fromkeys(together, together))

        def new_value(aval) -> int:
            types.append(aval)
            return len(types) - 1

        def inline(jaxpr, consts, arguments, path) -> list[Any]:
            env: dict[Any, Any] = dict(zip(jaxpr.invars, arguments, strict=True))
            for var, value in zip(jaxpr.constvars, consts, strict=True):
                env[var] = new_value(var.aval)
                constants[env[var]] = value

            def read(v):
                return v if isinstance(v, Constant) else env[v]

            for k, eqn in enumerate(jaxpr.eqns):
                here, reads = (*path, k), [read(v) for v in eqn.invars]
                inner, inputs, form = None, reads, forms.nested(eqn)
                if isinstance(form, forms.Call) and form.is_plain:
                    inner = form.body if _has_cuts(eqn) else None
                elif isinstance(form, forms.Scan) and _should_unroll(eqn, form):
                    made = unroll(eqn, form, reads, here)
                    env.update(zip(eqn.outvars, made, strict=True))
                    continue
                elif here in choices:
                    inner, inputs = _chosen_branch(form, choices[here], reads)
                    if inner is None:
                        env.update(zip(eqn.outvars, inputs, strict=True))
                        continue
                if inner is not None:
                    is_branch = here in choices
                    if is_branch:  # XLA does not fuse into or out of a branch
                        add_cut(inputs)
                    made = inline(inner.jaxpr, inner.consts, inputs, here)
                    if is_branch:
                        add_cut(made)
                elif (group := group_of(eqn)) is not None:
                    made = reads
                    if group:
                        grouped.setdefault(group, []).extend(made)
                    else:
                        add_cut(made)
                        # If one operation separates two marks, only the second mark is
                        # a cut, so that a vector is packed and padded in one program.
                        for op in reversed(operations):
                            if made[0] in op.makes:
                                for v in ungrouped.intersection(op.numbers):
                                    cuts.pop(v, None)
                                break
                        ungrouped.update(made)
                else:
                    made = [new_value(v.aval) for v in eqn.outvars]
                    op = Operation(eqn, tuple(reads), tuple(made), here)
                    operations.append(op)
                env.update(zip(eqn.outvars, made, strict=True))
            return [read(v) for v in jaxpr.outvars]

        def unroll(eqn, form, reads, path) -> list[Any]:
            body, length, num_carry = form.body, form.length, form.num_carry
            fixed, carry, stacks = form.split(reads)
            take, stack = self._trace_slice_and_stack(eqn, form)
            rows: list[list[Any]] = [[]] * length
            iterations = range(length)
            for k in reversed(iterations) if form.reverse else iterations:
                at = new_value(take.in_avals[0])
                constants[at] = np.int32(k)
                here = (*path, k)
                row = inline(take.jaxpr, take.consts, [at, *stacks], here)
                made = inline(body.jaxpr, body.consts, [*fixed, *carry, *row], here)
                carry, rows[k] = made[:num_carry], made[num_carry:]
                # Cut after each iteration, so that all iterations have equal programs
                # and equal rounding. Values at the end of a branch are cut already.
                add_cut([v for v in carry if v not in cuts])
            joined = [v for row in rows for v in row]
            return [*carry, *inline(stack.jaxpr, stack.consts, joined, path)]

        inputs = [-1] * self._num_inputs
        arguments = []
        for var, value, position in zip(
            self._jaxpr.invars, self._constants, self._arg_indices, strict=True
        ):
            number = new_value(var.aval)
            arguments.append(number)
            if position is None:
                constants[number] = value
            else:
                inputs[position] = number
        outputs = inline(self._jaxpr, [], arguments, ())
        outputs = [outputs[k] for k in self._result_positions]
        for group in grouped.values():
            add_cut(group)
        for k, number in enumerate(inputs):
            if number < 0:  # an argument that the function does not read
                inputs[k] = new_value(None)
        return FlatStep(
            tuple(operations),
            tuple(types),
            tuple(inputs),
            tuple(outputs),
            constants,
            cuts,
            _undecided_branches(operations),
        )

    def _trace_slice_and_stack(self, eqn, form: forms.Scan) -> tuple[Any, Any]:
        """Trace how a scan slices its inputs per iteration and stacks its outputs."""
        if id(eqn) not in self._slice_and_stack_cache:
            stacked = [v.aval for v in form.split(eqn.invars)[2]]
            made = [v.aval for v in form.body.jaxpr.outvars[form.num_carry :]]
            made *= form.length

            def take(k, *stacks):
                return [
                    jax.lax.dynamic_index_in_dim(x, k, keepdims=False) for x in stacks
                ]

            def stack(*rows):
                width = len(rows) // form.length
                return [jax.numpy.stack(rows[k::width]) for k in range(width)]

            def trace():  # inside shard_map, where types say which values vary
                index = jax.ShapeDtypeStruct((), np.int32)
                traced.append(jax.make_jaxpr(take)(index, *stacked))
                traced.append(jax.make_jaxpr(stack)(*made))
                return ()

            traced: list[Any] = []
            mesh = self._mesh
            jax.eval_shape(jax.shard_map(trace, mesh=mesh, in_specs=(), out_specs=()))
            self._slice_and_stack_cache[id(eqn)] = traced[0], traced[1]
        return self._slice_and_stack_cache[id(eqn)]


# --- branches and exchanges -----------------------------------------------------------


def _undecided_branches(operations: Iterable[Operation]) -> tuple[Operation, ...]:
    """Find branches with exchanges whose condition does not depend on an exchange."""
    exchanged: set[int] = set()  # values that depend on an exchange
    found = []
    for op in operations:
        reads_exchanged = not exchanged.isdisjoint(op.numbers)
        if _is_branch(op.equation) and _has_cuts(op.equation):
            if condition_of(op) not in exchanged:
                found.append(op)
        if reads_exchanged or is_exchange(op.equation):
            exchanged.update(op.makes)
    return tuple(found)


def _is_branch(eqn: Any) -> bool:
    """Return whether an equation is a ``cond``, or a ``branches.update_if`` loop."""
    form = forms.nested(eqn)
    if isinstance(form, forms.While):
        return scoped_trips(f"{eqn.source_info.name_stack}/while") is not None
    return isinstance(form, forms.Cond)


def condition_of(op: Operation) -> Any:
    """Return the value that selects the branch."""
    form = forms.nested(op.equation)
    return form.split(op.reads)[2][0] if isinstance(form, forms.While) else op.reads[0]


def _chosen_branch(form: Any, choice: int, reads: list[Any]) -> tuple[Any, list[Any]]:
    """Return the body of a branch, or None if it does nothing, and its inputs."""
    if isinstance(form, forms.While) and not choice:
        return None, form.split(reads)[2]
    body = form.body if isinstance(form, forms.While) else form.bodies[choice]
    return body, form.inputs_of(body, reads)


def is_exchange(eqn: Any) -> bool:
    """Return whether an equation is a collective, or contains one."""
    name = eqn.primitive.name
    return bool(_COLLECTIVE.fullmatch(name)) or any(map(is_exchange, _sub_eqns(eqn)))


def _has_cuts(eqn: Any) -> bool:
    """Return whether an equation contains a ``cut_marks.mark`` or a collective."""
    return any(
        group_of(e) is not None or is_exchange(e) or _has_cuts(e)
        for e in _sub_eqns(eqn)
    )


def _should_unroll(eqn: Any, form: forms.Scan) -> bool:
    return form.length <= _MAX_UNROLLED and is_exchange(eqn)


def _sub_eqns(eqn: Any) -> list[Any]:
    """Return the equations of the functions that an equation calls."""
    return [inner for jaxpr in forms.called(eqn) for inner in jaxpr.eqns]
