"""Evaluate calls, loops, branches and ``shard_map`` with the interpreter's values."""

import functools
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.mesh_axes import Layout
from bagua_jax.training._exchange import dimensions, sums
from bagua_jax.training._exchange.crossings import bytes_of, exact
from bagua_jax.training._exchange.grid import Rows
from bagua_jax.training._exchange.interpreter import Interpreter
from bagua_jax.training._exchange.values import Value, barrier, common_kind, union

_Layouts = Sequence[Layout | None]
_TRIPS = 16  # assumed for a while_loop, in estimates of bytes


def run(
    program: Interpreter,
    eqn: Any,
    form: forms.Known,
    ins: list[Value],
    layouts: _Layouts,
) -> list[Value] | None:
    """Evaluate an equation's bodies; return ``None`` if it has to run as it is."""
    with jax.named_scope(str(eqn.source_info.name_stack) or eqn.primitive.name):
        match form:
            case forms.Call():
                return _call(program, eqn, form, ins, layouts)
            case forms.Scan() if form.length:
                return _scan(program, eqn, form, ins, layouts)
            case forms.While() if not form.is_batched:
                return _while_loop(program, eqn, form, ins)
            # Inside a shard_map, workers may take different branches.
            case forms.Cond() if program.sums.may_scale(ins[0]):
                return _cond(program, eqn, form, ins)
            case forms.ShardMap() if not program.is_manual:
                if set(program.grid.axes) <= form.axes:
                    return _shard_map(program, eqn, form, ins, layouts)
    return None


def _call(
    program: Interpreter,
    eqn: Any,
    form: forms.Call,
    ins: list[Value],
    layouts: _Layouts,
) -> list[Value]:
    """Evaluate the body of a call in place."""
    if isinstance(form, forms.Remat) and any(form.barrier):
        # Without the barrier XLA would undo the recomputation of jax.checkpoint.
        ins = barrier(ins, form.barrier)
    inner = replace(program, path=(*program.path, id(eqn)))
    outs = inner.run(form.body, _constrain(program, ins, form.in_shardings), layouts)
    return _constrain(program, outs, form.out_shardings)


def _constrain(
    program: Interpreter, values: list[Value], shardings: Sequence[Any]
) -> list[Value]:
    """Apply the shardings of an inner ``jit``."""
    values, grid = list(values), program.grid
    for i, sharding in enumerate(shardings):
        if isinstance(sharding, NamedSharding) and not program.is_manual:
            v, move = values[i], lax.with_sharding_constraint
            x = (jax.reshard if grid.is_explicit else move)(v.x, sharding)
            said = v.is_data and not v.terms and grid.rows(sharding)
            values[i] = replace(v, x=x, rows=said or v.rows)
    return values


def _convert(
    program: Interpreter, values: Sequence[Value], kinds: Sequence[Value]
) -> list[Value]:
    """Give values the descriptions and the arrays of :func:`.common_kind`."""
    found = []
    for v, kind in zip(values, kinds, strict=True):
        terms = None
        if kind.terms:
            with program.at(v.x) as here:
                parts = here.sums.like(v.terms and v.terms.parts, v.x)
                rest = None if kind.terms.rest is None else v.rest_or_zeros()
            terms = replace(kind.terms, parts=parts, rest=rest)
        found.append(replace(kind, x=v.x, terms=terms))
    return found


def _settle(
    program: Interpreter, carry: list[Value], step: Callable[..., Any]
) -> list[Value]:
    """Find descriptions of a loop's carry that hold in all iterations."""
    kinds = [common_kind(v, v) for v in carry]
    while kinds:
        after = jax.eval_shape(step, _convert(program, carry, kinds))
        kinds, before = list(map(common_kind, kinds, after)), kinds
        if kinds == before:
            break
    return kinds


def _scan(
    program: Interpreter,
    eqn: Any,
    form: forms.Scan,
    ins: list[Value],
    layouts: _Layouts,
) -> list[Value]:
    """Evaluate a ``scan``, and exchange the gradient of each layer in its body."""
    (consts, carry, xs), count, grid = form.split(ins), form.num_carry, program.grid
    # A carried total of replicated gradients is exchanged once, after the loop. One of
    # sharded gradients takes exchanged terms, or it would not be sharded.
    totals = [to if to and grid.has_workers(to) else None for to in layouts[:count]]
    layers = [
        None if to is None or grid.has_workers(to[:1]) else to[1:]
        for to in layouts[count:]
    ]

    @functools.partial(jax.jit, inline=forms.INLINE)  # each kind is traced once
    @program.codecs.packing_gathers
    def body(carry, xs):
        inner = program.inside(eqn, form.length, is_in_scan=True)
        outs = inner.run(form.body, [*consts, *carry, *xs], [*totals, *layers])
        outs = inner.send(outs, [*[None] * count, *layers], (eqn,))
        return outs[:count], outs[count:]

    def step(carry, xs):
        carry, ys = body(carry, xs)
        return _convert(program, carry, kinds), ys

    def first(x):
        with program.at(x):
            return lax.index_in_dim(x, 0, 0, keepdims=False)

    for i, (v, var) in enumerate(zip(xs, form.split(eqn.invars)[2], strict=True)):
        if v.rows and v.rows.axis == 0:
            program.crossings.cut = program.crossings.cut or exact(eqn, bytes_of(var))
        elif v.weight and v.weight.layout[0]:  # the layers themselves are the shards
            program.note_exact(v.weight, (eqn, i), bytes_of(var))
    xs = [_sliced(program, v) for v in xs]
    kinds = _settle(
        program, carry, lambda carry: body(carry, jax.tree.map(first, xs))[0]
    )
    last, ys = lax.scan(step, _convert(program, carry, kinds), xs, **form.options)
    return [*last, *(_stacked(program, v) for v in ys)]


def _sliced(program: Interpreter, v: Value) -> Value:
    """Describe one step of a ``scan`` over a value, whose arrays stay whole."""
    rows = v.rows and Rows(v.rows.axis - 1, v.rows.blocks)
    if rows and rows.axis < 0:  # micro-batches: divide the rows of each
        is_divisible = dimensions.fits(Rows(0), jnp.shape(v.x)[1:], program.grid.n)
        rows = Rows(0) if is_divisible else None
    with program.at(v.x):
        terms = v.terms and replace(v.terms, parts=jnp.swapaxes(v.terms.parts, 0, 1))
    return replace(v, terms=terms, rows=rows, weight=v.weight and v.weight.sliced())


def _stacked(program: Interpreter, v: Value) -> Value:
    """Describe the results of a ``scan``, given the description of one step."""
    terms = v.terms
    if terms:
        with program.at(v.x):
            parts = jnp.swapaxes(terms.parts, 0, 1)
        terms = replace(terms, parts=parts, size=terms.size * len(v.x))
    rows = v.rows and Rows(v.rows.axis + 1, v.rows.blocks)
    return replace(v, terms=terms, rows=rows, weight=v.weight and v.weight.stacked())


def _while_loop(
    program: Interpreter, eqn: Any, form: forms.While, ins: list[Value]
) -> list[Value]:
    """Evaluate a ``while_loop``."""
    of_test, of_body, start = form.split(ins)

    def traced_once(body, consts):
        run = lambda carry: program.inside(eqn, _TRIPS).run(body, [*consts, *carry])  # noqa: E731
        return jax.jit(run, inline=forms.INLINE)

    test, step = traced_once(form.test, of_test), traced_once(form.body, of_body)
    kinds = _settle(program, start, step)
    start = _convert(program, start, kinds)
    (predicate,) = jax.eval_shape(test, start)
    # Neither JAX nor XLA removes every unused form from a while_loop. So a sum that the
    # loop only adds to is carried as terms alone.
    read = (predicate.needs, program.crossings.forced)
    needed = union([*read, *((v.terms or v).needs for v in kinds)])
    is_lean = [bool(v.terms and not v.terms.sums & needed) for v in kinds]

    def lean(carry):
        pairs = zip(carry, is_lean, strict=True)
        return [replace(v, x=None) if yes else v for v, yes in pairs]

    def full(carry):
        carry = list(carry)
        for i in (i for i, yes in enumerate(is_lean) if yes):
            with program.at(start[i].x) as here:
                x = here.sums.total(carry[i].terms, start[i].x)
            carry[i] = replace(carry[i], x=x)
        return carry

    outs = lax.while_loop(
        jaxprs.pruned(lambda carry: test(full(carry))[0].x),
        jaxprs.pruned(lambda carry: lean(_convert(program, step(full(carry)), kinds))),
        lean(start),
    )
    return [_needing(v, predicate.needs) for v in full(outs)]


def _cond(
    program: Interpreter, eqn: Any, form: forms.Cond, ins: list[Value]
) -> list[Value]:
    """Evaluate a ``cond``, a ``switch`` or a choice by platform."""
    index, operands = form.split(ins)
    share = 1 if form.platforms else 1 / len(form.bodies)  # of the calls that take one

    def branch(body):
        run = lambda xs: program.inside(eqn, share).run(body, xs)  # noqa: E731
        return jax.jit(run, inline=forms.INLINE)

    branches = list(map(branch, form.bodies))
    found = zip(*(jax.eval_shape(f, operands) for f in branches), strict=True)
    kinds = [functools.reduce(common_kind, same, same[0]) for same in found]
    converted = [lambda xs, f=f: _convert(program, f(xs), kinds) for f in branches]
    return [_needing(v, index.needs) for v in form.switch(index.x, converted, operands)]


def _shard_map(
    program: Interpreter,
    eqn: Any,
    form: forms.ShardMap,
    ins: list[Value],
    layouts: _Layouts,
) -> list[Value]:
    """Evaluate a ``shard_map``. A ``psum`` over the workers is a sum over rows."""
    grid, ins = program.grid, list(ins)
    is_divided = [bool(grid.rows(spec)) for spec in form.in_specs]
    for i, (v, spec) in enumerate(zip(ins, form.in_specs, strict=True)):
        if v.rows and v.rows.axis != (grid.rows(spec) or Rows(-1)).axis:
            program.note((eqn, i), exact(eqn, bytes_of(eqn.invars[i])))
        ins[i] = v if is_divided[i] else program.whole(v, (eqn, i))
    is_data = any(v.is_data for v in ins)
    out_specs = []  # shard_map reads this list after it has traced the body

    def body(*xs):
        args = [
            Value(x, weight=v.weight, needs=v.needs, is_data=divided)
            for x, v, divided in zip(xs, ins, is_divided, strict=True)
        ]
        devices = grid.size(tuple(form.axes - set(grid.axes)))  # of one worker
        inner = program.inside(eqn, devices, sums=sums.ManualSums(grid))
        outs = inner.run(form.body, args, layouts)
        for i, spec in enumerate(form.out_specs):
            rows = grid.rows(spec)
            terms = None if rows or outs[i].is_data else outs[i].terms
            rows = rows if is_data else None
            outs[i] = Value(outs[i].x, terms, rows, None, outs[i].needs, is_data)
            if terms:
                size = terms.size * grid.size(sum(grid.layout(spec), ()))
                outs[i] = replace(outs[i], terms=replace(terms, size=size))
            specs = jax.tree.map(lambda _, spec=spec: spec, outs[i])
            if specs.terms:
                own = replace(specs.terms, parts=P(grid.axes, *spec.partitions))
                specs = replace(specs, terms=own)
            out_specs.append(specs)
        return outs

    with eqn.ctx.manager:
        mapped = jax.shard_map(
            body, in_specs=form.in_specs, out_specs=out_specs, **form.options
        )
        return mapped(*(v.x for v in ins))


def _needing(v: Value, needs: int) -> Value:
    terms = v.terms and replace(v.terms, needs=v.terms.needs | needs)
    return replace(v, terms=terms, needs=v.needs | needs)
