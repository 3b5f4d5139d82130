"""Run jaxprs and their equations on other values."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.core import Tracer
from jax.extend import source_info_util
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms


def evaluate(
    jaxpr: Any,
    consts: Sequence[Any],
    args: Sequence[Any],
    equation: Callable[[Any, list[Any]], Sequence[Any]],
    literal: Callable[[Any], Any] = lambda x: x,
) -> list[Any]:
    """Walk through a jaxpr with values of any kind, and return its outputs.

    Operations that ``equation`` traces keep the source line of the original.

    Args:
        jaxpr: an open jaxpr.
        consts: a value for each of its constants.
        args: a value for each of its inputs.
        equation: ``(eqn, inputs) -> outputs``, both lists of values.
        literal: makes the value of a literal from its number.
    """
    env = dict(zip(jaxpr.constvars, consts, strict=True))
    env.update(zip(jaxpr.invars, args, strict=True))
    run_equations(jaxpr.eqns, env, equation, literal)
    return read(jaxpr.outvars, env, literal)


def run_equations(
    equations: Sequence[Any],
    env: dict[Any, Any],
    equation: Callable[[Any, list[Any]], Sequence[Any]],
    literal: Callable[[Any], Any] = lambda x: x,
) -> None:
    """Do the work of :func:`evaluate` for some equations, and add their values."""
    for eqn in equations:
        with at_line_of(eqn):
            outputs = equation(eqn, read(eqn.invars, env, literal))
            env.update(zip(eqn.outvars, outputs, strict=True))


def read(
    atoms: Sequence[Any],
    env: Mapping[Any, Any],
    literal: Callable[[Any], Any] = lambda x: x,
) -> list[Any]:
    """Return the values of variables and literals."""
    return [literal(a.val) if isinstance(a, Literal) else env[a] for a in atoms]


def rebuild(
    form: forms.Call | forms.Scan | forms.While | forms.Cond,
    run: Callable[[forms.Body, list[Any]], Sequence[Any]],
    inputs: Sequence[Any],
) -> list[Any]:
    """Build a call, a loop or a branch again, and return its outputs.

    A call is inlined, without its shardings and its custom derivatives.

    Args:
        form: the form of an equation.
        run: evaluates one of its bodies on a list of arrays.
        inputs: the equation's arrays.
    """
    match form:
        case forms.Scan():
            consts, carry, xs = form.split(inputs)

            def step(carry, x):
                outputs = list(run(form.body, [*consts, *carry, *x]))
                return outputs[: len(carry)], outputs[len(carry) :]

            carry, stacked = lax.scan(step, carry, xs, **form.options)
            return [*carry, *stacked]
        case forms.While():
            return _while_loop(form, run, inputs)
        case forms.Cond():
            index, operands = form.split(inputs)
            branches = [functools.partial(run, body) for body in form.bodies]
            return list(form.switch(index, branches, operands))
        case forms.Remat() if any(form.barrier):
            inputs, at = list(inputs), [k for k, yes in enumerate(form.barrier) if yes]
            held = lax.optimization_barrier([inputs[k] for k in at])
            for k, x in zip(at, held, strict=True):
                inputs[k] = x
    return list(run(form.body, list(inputs)))


def _while_loop(form: forms.While, run: Callable, inputs: Sequence[Any]) -> list[Any]:
    of_test, of_body, carry = form.split(inputs)

    def test(carry):
        return run(form.test, of_test + carry)[0]

    def body(carry):
        return list(run(form.body, of_body + carry))

    if not form.is_batched:
        return lax.while_loop(test, body, carry)

    def body_where_true(carry):  # the predicate has the first axes of each array
        goes_on = test(carry)
        return [
            lax.select(
                lax.broadcast_in_dim(goes_on, x.shape, range(goes_on.ndim)), y, x
            )
            for x, y in zip(carry, body(carry), strict=True)
        ]

    return lax.while_loop(lambda carry: test(carry).any(), body_where_true, carry)


def apply(equation: Any, *xs: Any) -> list[Any]:
    """Run an equation on other inputs, and return its outputs."""
    if equation.primitive.name in ("custom_lin", "custom_vjp_call"):
        xs = tuple(map(as_result, xs))
    with as_traced(equation) as run:
        out = run(*xs)
    return out if equation.primitive.multiple_results else [out]


@contextlib.contextmanager
def as_traced(equation: Any) -> Iterator[Callable[..., Any]]:
    """Yield a function that runs an equation in the context where it was traced."""
    params = equation.primitive.get_bind_params(equation.params)
    with in_scope_of(equation), equation.ctx.manager:
        yield functools.partial(equation.primitive.bind, **params)


def in_scope_of(equation: Any) -> contextlib.AbstractContextManager:
    """Give new operations the names of an equation, which ``wire.count`` reads."""
    return jax.named_scope(str(equation.source_info.name_stack))


def as_result(x: Any) -> Any:
    """Turn a constant into the result of an operation, before a backward pass saves it.

    JAX passes constants to a backward pass as NumPy arrays, which a tracer cannot
    index.
    """
    return x if isinstance(x, Tracer) else lax.optimization_barrier(jnp.asarray(x))


def backward(equation: Any) -> Callable[..., tuple[Any, ...]]:
    """Return the backward pass of a ``custom_lin``: the derivative of a custom rule.

    Returns:
        A function of residuals and cotangents, which returns the cotangents of the
        inputs that the equation has.
    """
    count = equation.params["num_res"]
    tangents = [v.aval for v in equation.invars[count:]]

    def run(*args):
        def linear(*xs):
            return apply(equation, *args[:count], *xs)

        return jax.linear_transpose(linear, *tangents)(list(args[count:]))

    return run


def outlives(x: Any) -> bool:
    """Return whether a value stays alive as long as its trace.

    A trace for ``jax.jit`` references the arguments of its operations. Other values are
    freed with their last reference.
    """
    return type(x).__name__ == "DynamicJaxprTracer"


def at_line_of(equation: Any) -> Any:
    """Give new operations the stack of an equation, below that of the current call.

    The stack of an equation ends where the trace of its jaxpr began.
    """
    own, outer = equation.source_info.traceback, source_info_util.current().traceback
    return source_info_util.user_context(own + outer if own and outer else own or outer)


def describe(equation: Any) -> Callable[[], str]:
    """Return a function that names the current equation of :func:`evaluate` by line."""
    source = source_info_util.current()
    words = lambda: (equation.primitive.name, source_info_util.summarize(source))  # noqa: E731
    return lambda: " at ".join(filter(None, words()))
