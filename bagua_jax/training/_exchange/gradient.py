"""Trace a gradient function, and compute each worker's terms of the gradients."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import eval_jaxpr

from bagua_jax.training._exchange import arguments, batch, trees
from bagua_jax.training._exchange.codecs import Codecs
from bagua_jax.training._exchange.grid import Layout, Rows
from bagua_jax.training._exchange.interpreter import Crossings, Interpreter
from bagua_jax.training._exchange.sums import Sums
from bagua_jax.training._exchange.values import Terms, Value, union
from bagua_jax.training._exchange.weights import Weight


class Gradient(NamedTuple):
    """The results of ``grad_fn(params, ...) -> (value, grads)``.

    Attributes:
        value: the first result.
        leaves: the gradient of each trained parameter.
        structure: the tree of the gradients.
        needs: the crossings that XLA must run to compute ``value``.
        crossings: the operations that combine rows of different workers.
    """

    value: Any
    leaves: list[Value]
    structure: Any
    needs: int
    crossings: Crossings


class Call(NamedTuple):
    """A call of a gradient function, with what the user has said about its batch."""

    grad_fn: Callable[..., tuple[Any, Any]]
    params: Any
    args: tuple
    kwargs: dict[str, Any]
    batch: Any
    batch_spec: Any
    caller: str


def evaluate(
    call: Call,
    codecs: Codecs,
    layouts: list[Layout] | None,
    complain: Callable[[int, Layout], str | None],
) -> Gradient:
    """Run a gradient function with the interpreter.

    Args:
        call: the function and its arguments.
        codecs: the workers, and compressors for weights and for gradients in loops.
        layouts: the layout of each trained parameter; ``None`` if all are replicated.
        complain: gets the index of a parameter and its real layout, once that is known,
            and returns the text of a warning or ``None``.

    Raises:
        ValueError: if the function does not return a value and gradients.
    """
    grid, caller = codecs.grid, call.caller
    closed, named, rebuild, structure = _trace(call)
    rows, is_assumed, drawn = batch.find(grid, closed, named, call.batch_spec, caller)
    consts = closed.consts
    if is_assumed:
        consts = arguments.expect_rows(grid, consts, rows, caller)
    params = trees.trained(call.params)
    leaves, names = jax.tree.leaves(params), trees.names(params)
    layouts = layouts or [((),) * jnp.ndim(x) for x in leaves]
    leaves = arguments.expect_layouts(grid, leaves, names, complain, caller)

    def as_weight(x, layout):
        is_far = any(axis in grid.far for axes in layout for axis in axes)
        if codecs.weights is None or not is_far:
            return Value(x)
        return Value(x, weight=Weight(layout, tuple(range(len(layout)))))

    is_named = named is not None and not isinstance(named, int)
    inputs = [
        Value(x, rows=own, is_data=bool(own) or not is_named)
        for x, own in zip(consts, rows, strict=True)
    ]
    unpaired = None if any(rows) else Rows(0)  # then the loss draws its batch itself
    draws = lambda eqn: drawn.get(id(eqn), unpaired)  # noqa: E731
    program = Interpreter(grid, Sums(grid), codecs, draws)
    count = len(closed.out_avals) - len(leaves)
    if grid.n == 1:
        outs = list(map(Value, eval_jaxpr(closed.jaxpr, consts, *leaves)))
        outs[count:] = [_alone(v.x) for v in outs[count:]]
        program.crossings.has_sum = True
    else:
        weights = list(map(as_weight, leaves, layouts))
        outs = program.run(closed.jaxpr, inputs, weights, [*[None] * count, *layouts])
    value = rebuild([v.x for v in outs[:count]])
    needs = union(v.needs for v in outs[:count])
    return Gradient(value, outs[count:], structure, needs, program.crossings)


def _alone(x: Any) -> Value:
    """Describe the gradient of a single worker: it is the only term."""
    x = jnp.asarray(x)
    return Value(x, Terms(x[None], sums=1, is_bfloat16=False))


def _trace(call: Call) -> tuple[Any, Any, Callable[[list[Any]], Any], Any]:
    """Trace a call with the trained parameters as inputs; all else is a constant.

    Returns:
        The closed jaxpr, whose last outputs are the gradients; the named batch; a
        function that makes the value from the other outputs; the gradients' structure.
    """
    args, kwargs, named = call.args, call.kwargs, call.batch
    hosted = [x for x in jax.tree.leaves(named) if isinstance(x, np.ndarray)]
    if hosted:  # a trace keeps the identity of JAX arrays only
        arrays = {id(x): jnp.asarray(x) for x in hosted}
        swap = lambda x: arrays.get(id(x), x)  # noqa: E731
        args, kwargs, named = jax.tree.map(swap, (args, kwargs, named))
    found: list[Any] = []

    def flat(params):
        out = call.grad_fn(trees.with_trained(call.params, params), *args, **kwargs)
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
        found[:] = *jax.tree.flatten(value), jax.tree.structure(grads)
        arrays = [x for x in found[0] if isinstance(x, jax.Array)]
        return [*arrays, *jax.tree.leaves(grads)]

    closed = jax.make_jaxpr(flat)(trees.trained(call.params))
    leaves, tree, structure = found
    kept = [None if isinstance(x, jax.Array) else x for x in leaves]

    def rebuild(arrays):
        own = map(jnp.asarray, arrays)
        return tree.unflatten(next(own) if x is None else x for x in kept)

    return closed, named, rebuild, structure
