"""Trace a gradient function, and compute each worker's terms of the gradients."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import eval_jaxpr

from bagua_jax._internal.facts import share_of
from bagua_jax._internal.jaxprs.forms import Body
from bagua_jax._internal.mesh_axes import Layout
from bagua_jax._internal.workarounds import sharded_products
from bagua_jax.compressors import Compressor
from bagua_jax.training._exchange import (
    arguments,
    batch,
    checked,
    control_flow,
    products,
    trees,
)
from bagua_jax.training._exchange.codecs import Codecs
from bagua_jax.training._exchange.grid import Grid, Rows
from bagua_jax.training._exchange.interpreter import Interpreter
from bagua_jax.training._exchange.sums import Sums
from bagua_jax.training._exchange.values import Gradient, Terms, Value, union
from bagua_jax.training._exchange.weights import Weight


class Call(NamedTuple):
    """A call of a gradient function, with what the user has said about its batch."""

    grad_fn: Callable[..., tuple[Any, Any]]
    params: Any
    args: tuple
    kwargs: dict[str, Any]
    batch: Any
    batch_spec: Any
    caller: str


class Traced(NamedTuple):
    """A call of a gradient function, traced and ready to run.

    Attributes:
        closed: its jaxpr. The inputs are the trained parameters, and the last outputs
            are their gradients.
        consts: the jaxpr's constants.
        params: its inputs.
        layouts: the layout of each of them.
        draws: returns the rows of the random numbers that an equation draws.
        value: makes the function's first result from the other outputs.
        structure: the tree of the gradients.
    """

    closed: Any
    consts: list[Value]
    params: list[Value]
    layouts: list[Layout]
    draws: Callable[[Any], Rows | None]
    value: Callable[[list[Any]], Any]
    structure: Any

    def run_plain(self, grid: Grid) -> tuple[list[Any], list[Any]]:
        """Run the jaxpr as it is; return the value's arrays, and the gradients."""
        consts, params = ([v.x for v in vs] for vs in (self.consts, self.params))
        run = functools.partial(eval_jaxpr, self.closed.jaxpr)
        outs = sharded_products.protected(run, grid.mesh)(consts, *params)
        return outs[: -len(params)], [*map(jnp.asarray, outs[-len(params) :])]

    def run(self, codecs: Codecs) -> Gradient:
        """Run the jaxpr with the interpreter."""
        grid, jaxpr = codecs.grid, self.closed.jaxpr
        swaps = products.to_swap(jaxpr, len(self.params))
        program = Interpreter(
            grid, Sums(grid), codecs, self.draws, control_flow.run, swaps
        )
        count = len(jaxpr.outvars) - len(self.params)
        if grid.n == 1:
            value, grads = self.run_plain(grid)
            bit = program.crossings.bit(None, None, 0, math.inf)
            outs = [*map(Value, value), *(_alone(x, bit) for x in grads)]
            program.crossings.has_sum = True
        else:
            layouts = [*[None] * count, *self.layouts]
            outs = program.run(Body(jaxpr, self.consts), self.params, layouts)
        needs = union([program.crossings.forced, *(v.needs for v in outs[:count])])
        arrays = [v.x for v in outs[:count]]
        return Gradient(arrays, outs[count:], needs, program.crossings)


def trace(
    call: Call,
    grid: Grid,
    layouts: list[Layout] | None,
    complain: Callable[[int, Layout], str | None],
    gathers: Sequence[Compressor | None] | None = None,
) -> Traced:
    """Trace a gradient function, and describe its inputs for the interpreter.

    Args:
        call: the function and its arguments.
        grid: the workers.
        layouts: the layout of each trained parameter; ``None`` if all are replicated.
        complain: gets the index of a parameter and its real layout, once that is known,
            and returns the text of a warning or ``None``.
        gathers: the compressor that the user has chosen for the gather of each
            parameter; ``None`` if there was no choice.

    Raises:
        ValueError: if the function does not return a value and gradients.
    """
    caller = call.caller
    closed, named, leaves, rebuild, structure = _trace(call)
    found = batch.find(grid, closed, named, call.batch_spec, caller, leaves)
    consts, names = closed.consts, trees.names(trees.trained(call.params))
    if found.is_assumed:
        consts = arguments.expect_rows(grid, consts, found.rows, caller)
    is_batch = [bool(rows) for rows in found.in_params]
    of_weights = lambda i, layout: None if is_batch[i] else complain(i, layout)  # noqa: E731
    leaves = arguments.expect_layouts(grid, leaves, names, of_weights, caller)

    layouts, params = list(layouts or [((),) * jnp.ndim(x) for x in leaves]), []
    for i, (x, rows) in enumerate(zip(leaves, found.in_params, strict=True)):
        weight = None
        if rows:  # a part of the batch in the differentiated tree
            layouts[i] = tuple(grid.axes * (d == rows.axis) for d in range(x.ndim))
        elif any(axis in grid.far for axes in layouts[i] for axis in axes):
            codec, order = gathers[i] if gathers else None, tuple(range(x.ndim))
            is_kept_exact = bool(gathers) and (not codec or share_of(codec) >= 1)
            weight = Weight(layouts[i], order, codec, is_kept_exact, name=names[i])
        params.append(Value(x, rows=rows, weight=weight, is_data=bool(rows)))
    is_named = named is not None and not isinstance(named, int)
    inputs = [
        Value(x, rows=own, is_data=bool(own) or not is_named)
        for x, own in zip(consts, found.rows, strict=True)
    ]
    # Without a batch among the inputs, the loss draws its batch itself.
    unpaired = None if any([*found.rows, *is_batch]) else Rows(0)
    draws = lambda eqn: found.drawn.get(id(eqn), unpaired)  # noqa: E731
    return Traced(closed, inputs, params, layouts, draws, rebuild, structure)


def _alone(x: Any, bit: int) -> Value:
    """Describe the gradient of a single worker: it is the only term."""
    return Value(x, Terms(x[None], sums=bit, is_bfloat16=False))


def _trace(call: Call) -> tuple[Any, Any, list[Any], Callable[[list], Any], Any]:
    """Trace a call with the trained parameters as inputs; all else is a constant.

    Returns:
        The closed jaxpr, whose last outputs are the gradients; the named batch; the
        jaxpr's inputs; a function that makes the value from the other outputs; the
        gradients' structure.
    """
    tree, args, kwargs, named = call.params, call.args, call.kwargs, call.batch
    hosted = [x for x in jax.tree.leaves(named) if isinstance(x, np.ndarray)]
    if hosted:  # a trace keeps the identity of JAX arrays only
        arrays = {id(x): jnp.asarray(x) for x in hosted}
        swap = lambda x: arrays.get(id(x), x)  # noqa: E731
        tree, args, kwargs, named = jax.tree.map(swap, (tree, args, kwargs, named))
    found: list[Any] = []

    def flat(params):
        out = call.grad_fn(trees.with_trained(tree, params), *args, **kwargs)
        value, grads = (
            out if isinstance(out, tuple | list) and len(out) == 2 else (0, ())
        )
        shapes = [list(map(jnp.shape, jax.tree.leaves(x))) for x in (grads, params)]
        if shapes[0] != shapes[1] or not shapes[0]:
            raise ValueError(
                f"{call.caller}: the function must return (value, gradients), with one "
                f"gradient for each of the {len(shapes[1])} arrays of floats in its "
                f"first argument; got {jax.tree.map(jnp.shape, out)}. Use "
                "jax.value_and_grad, not jax.grad."
            )
        leaves, form = jax.tree.flatten(value)
        kept = [None if isinstance(x, jax.Array) else x for x in leaves]
        found[:] = kept, form, jax.tree.structure(grads)
        arrays = [x for x in leaves if isinstance(x, jax.Array)]
        return [*arrays, *jax.tree.leaves(grads)]

    closed = jax.make_jaxpr(flat)(trained := trees.trained(tree))
    closed, raise_errors = checked.as_results(closed)
    kept, value, structure = found

    def rebuild(arrays):
        own = map(jnp.asarray, raise_errors(arrays))
        return value.unflatten(next(own) if x is None else x for x in kept)

    return closed, named, jax.tree.leaves(trained), rebuild, structure
