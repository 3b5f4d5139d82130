"""Let ``jax.grad`` pass a loop that runs at most once.

JAX has no reverse mode for ``lax.while_loop``. Here its derivative is that of a
conditional. A program that is not differentiated compiles to the loop alone.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax import lax
from jax.core import eval_jaxpr
from jax.custom_derivatives import SymbolicZero

from bagua_jax._internal.jaxprs import forms, running
from bagua_jax._internal.jaxprs.running import apply, evaluate


def differentiable(loop: Callable[[], Any]) -> Any:
    """Call a function whose ``while_loop`` runs once or not at all."""
    if jax.config.jax_disable_jit:  # pyright: ignore[reportAttributeAccessIssue]
        return loop()
    # The trace makes inputs of all arrays that the loop's body closes over.
    return _trace_and_run(loop, _equation, axes=[])


def rebuild(
    form: forms.Call | forms.Scan | forms.While | forms.Cond,
    run: Callable[[forms.Body, list[Any]], Sequence[Any]],
    inputs: list[Any],
) -> list[Any]:
    """Do :func:`.running.rebuild` in a program that may still be differentiated.

    A loop of :func:`differentiable` keeps its derivative. Any other custom derivative
    is lost, so asking for it raises an error.
    """
    if isinstance(form, forms.Call) and forms.is_update(form.body):
        return differentiable(functools.partial(run, form.body, inputs))
    if isinstance(form, forms.Call) and form.has_rules:
        inputs = [*map(_without_derivative, inputs)]
    return running.rebuild(form, run, inputs)


@jax.custom_jvp
def _without_derivative(x: jax.Array) -> jax.Array:
    return x


@_without_derivative.defjvp
def _(primals: Any, tangents: Any) -> Any:
    raise NotImplementedError(
        "Workers: with several workers per device, a custom derivative around a "
        "collective must be taken inside the per-worker function. Move jax.grad there."
    )


def _trace_and_run(
    fn: Callable[[], Any],
    equation: Callable[[Any, list[Any]], list[Any]],
    axes: list[tuple[Any, int]],
) -> Any:
    traced, like = jax.make_jaxpr(fn, axis_env=axes, return_shape=True)()
    body = forms.Body.of(traced)
    outputs = evaluate(body.jaxpr, body.consts, [], equation)
    return jax.tree.structure(like).unflatten(outputs)


def _equation(eqn: Any, inputs: list[Any]) -> list[Any]:
    form = forms.nested(eqn)
    if not isinstance(form, forms.While) or forms.has_effects(eqn):
        return apply(eqn, *inputs)  # the derivative would repeat the effects
    # JAX calls the rule later, when the names of a vmap's axes are no longer bound.
    axes = _bound_axes(eqn)

    @jax.custom_jvp
    def at_most_once(*inputs):
        return apply(eqn, *inputs)

    @functools.partial(at_most_once.defjvp, symbolic_zeros=True)
    def _(primals, tangents):
        dots = {k: x for k, x in enumerate(tangents) if type(x) is not SymbolicZero}

        def branch(moved):
            with jax.named_scope(str(eqn.source_info.name_stack)):
                return _as_branch(
                    form, [moved.get(k, x) for k, x in enumerate(primals)]
                )

        def derivative():
            return jax.jvp(branch, ({k: primals[k] for k in dots},), (dots,))[1]

        out_dots = _trace_and_run(derivative, lambda e, xs: apply(e, *xs), axes)
        # The values are the loop's, because vmap may batch a branch's differently.
        return at_most_once(*primals), out_dots

    return at_most_once(*inputs)


def _bound_axes(eqn: Any) -> list[tuple[Any, int]]:
    """Return the names and sizes of the axes around an equation that it uses."""
    names = {name for inner in forms.equations_in(eqn) for name in forms.axes_of(inner)}
    axes = []
    for name in sorted(names):
        with contextlib.suppress(NameError):  # a shard_map inside of it binds this one
            axes.append((name, lax.axis_size(name)))
    return axes


def _as_branch(form: forms.While, inputs: list[Any]) -> list[Any]:
    def run(body: forms.Body) -> list[Any]:
        own = form.inputs_of(body, inputs)
        return eval_jaxpr(body.jaxpr, body.consts, *own)

    (is_due,) = run(form.test)
    _, _, carry = form.split(inputs)
    return lax.cond(is_due, lambda: run(form.body), lambda: carry)
