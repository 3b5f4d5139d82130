"""Return copies of functions in which some equations run differently."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import (
    ClosedJaxpr,  # pyright: ignore[reportPrivateImportUsage]
    Jaxpr,
    Literal,
    jaxpr_as_fun,
)
from jax.interpreters.partial_eval import dce_jaxpr

from bagua_jax._internal.jaxprs.forms import Body, called
from bagua_jax._internal.jaxprs.running import apply, at_line_of, evaluate
from bagua_jax._internal.workarounds.tracing import inline


def replacing(
    function: Callable[..., Any], primitive: Any, rule: Callable[..., Any]
) -> Callable[..., Any]:
    """Return a copy of ``function`` in which ``rule`` replaces one primitive.

    Args:
        function: a function of arrays; its loops, branches and calls are searched, too.
        primitive: the primitive to replace.
        rule: ``rule(*inputs, **params)``, with results of the primitive's types.
    """

    def has(jaxpr):
        return any(
            e.primitive is primitive or any(map(has, called(e))) for e in jaxpr.eqns
        )

    def rewrite(x):
        if isinstance(x, Jaxpr):
            return x.replace(eqns=[rewrite_equation(eqn) for eqn in x.eqns])
        if isinstance(x, ClosedJaxpr):
            return ClosedJaxpr(rewrite(x.jaxpr), x.consts)
        return tuple(map(rewrite, x)) if type(x) is tuple else x

    def rewrite_equation(eqn):
        if eqn.primitive is not primitive:
            return eqn.replace(params={k: rewrite(v) for k, v in eqn.params.items()})
        as_call = jax.jit(functools.partial(rule, **eqn.params))
        with eqn.ctx.manager:
            (call,) = jax.make_jaxpr(as_call)(*(v.aval for v in eqn.invars)).eqns
        return call.replace(invars=eqn.invars, outvars=eqn.outvars)

    def run(*args):
        jitted = inline(function)  # both calls below share one trace
        traced, shapes = jax.make_jaxpr(lambda: jitted(*args), return_shape=True)()
        if not has(traced.jaxpr):
            return jitted(*args)
        return jax.tree.structure(shapes).unflatten(jaxpr_as_fun(rewrite(traced))())

    return function if jax.config.values["jax_disable_jit"] else run


def without_dead_code(closed: Any) -> Body:
    """Remove the equations that no output needs, also inside calls and scans."""
    jaxpr = closed.jaxpr
    live, _ = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars), instantiate=True)
    return Body(live, closed.consts)


def only_outputs(closed: Any, wanted: Sequence[bool]) -> tuple[Body, list[bool]]:
    """Keep some outputs and all inputs; return also which inputs are still read."""
    _, reads = dce_jaxpr(closed.jaxpr, list(wanted))
    live, _ = dce_jaxpr(closed.jaxpr, list(wanted), instantiate=True)
    return Body(live, closed.consts), list(reads)


def pruned(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a copy of a function of arrays that computes only what it returns."""

    def run(*args):
        closed, shapes = jax.make_jaxpr(function, return_shape=True)(*args)
        body, leaves = without_dead_code(closed), jax.tree.leaves(args)
        outs = evaluate(*body, leaves, lambda eqn, xs: apply(eqn, *xs))
        return jax.tree.structure(shapes).unflatten(outs)

    return run


def in_batches(
    function: Callable[..., Any],
    is_deferred: Callable[[Any], bool],
    run_together: Callable[[list[Any], list[list[Any]]], Sequence[Any]],
) -> Callable[..., Any]:
    """Return a copy of ``function`` that runs some of its equations together.

    A deferred equation waits until nothing else can run. Effects keep their order.

    Args:
        function: a function of arrays.
        is_deferred: chooses equations with one output, outside of loops and calls.
        run_together: gets equations and the inputs of each, and returns their outputs.
    """

    def run(*args):
        closed, shapes = jax.make_jaxpr(function, return_shape=True)(*args)
        jaxpr, waiting = closed.jaxpr, closed.jaxpr.eqns
        env = dict(zip(jaxpr.constvars, closed.consts, strict=True))
        env.update(zip(jaxpr.invars, jax.tree.leaves(args), strict=True))

        def read(atoms):
            return [a.val if isinstance(a, Literal) else env[a] for a in atoms]

        while waiting:
            deferred, later, is_effect_waiting = [], [], False
            for eqn in waiting:
                is_ready = all(isinstance(v, Literal) or v in env for v in eqn.invars)
                if not is_ready or (eqn.effects and is_effect_waiting):
                    later.append(eqn)
                    is_effect_waiting |= bool(eqn.effects)
                elif is_deferred(eqn):
                    deferred.append(eqn)
                else:
                    with at_line_of(eqn):
                        outs = apply(eqn, *read(eqn.invars))
                    env.update(zip(eqn.outvars, outs, strict=True))
            if deferred:
                outs = run_together(deferred, [read(eqn.invars) for eqn in deferred])
                env.update(zip((e.outvars[0] for e in deferred), outs, strict=True))
            waiting = later
        return jax.tree.structure(shapes).unflatten(read(jaxpr.outvars))

    return run
