"""Inspect and run jaxprs."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.core import Tracer
from jax.extend import source_info_util
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal, jaxpr_as_fun

from bagua_jax._internal import replication

__all__ = [
    "CALLS",
    "INLINED",
    "apply",
    "as_result",
    "as_traced",
    "backward",
    "body_of",
    "called",
    "callee",
    "can_run_varying",
    "describe",
    "eval_varying",
    "evaluate",
    "exchanges",
    "in_batches",
    "loop_sizes",
    "outlives",
    "pointless_collective",
    "replacing",
    "run_varying",
]

# Primitives that name an axis but do not communicate.
_LOCAL = {"axis_index", "pvary", "pcast", "shard_map"}


def exchanges(jaxpr: Any, axes: Sequence[str]) -> bool:
    """Return whether a jaxpr has a collective over the workers."""
    return any(
        (_axes_of(eqn.params) & set(axes) and eqn.primitive.name not in _LOCAL)
        or any(exchanges(inner, axes) for inner in called(eqn))
        for eqn in jaxpr.eqns
    )


def pointless_collective(
    jaxpr: Any, suspects: Sequence[bool], axes: Sequence[str]
) -> str | None:
    """Find a collective over values that are equal on all workers.

    The inputs of the jaxpr are equal on all workers, so a value can differ between
    workers only if it depends on ``axis_index``.

    Args:
        jaxpr: a per-worker jaxpr from ``jax.make_jaxpr``.
        suspects: for each input, whether to report collectives over values that depend
            on it.
        axes: names of the workers' axes.

    Returns:
        The name of the first such collective's primitive, or ``None``.
    """
    found: list[str] = []

    def walk(jaxpr, inputs):
        # Map each value to two flags: whether it differs between workers, and whether
        # it depends on an input that `suspects` marks.
        known = dict(zip(jaxpr.invars, inputs, strict=True))
        for eqn in jaxpr.eqns:
            reads = [
                (False, False) if isinstance(v, Literal) else known.get(v, (False,) * 2)
                for v in eqn.invars
            ]
            differs = any(d for d, _ in reads)
            suspect = any(s for _, s in reads)
            name = eqn.primitive.name
            if name == "axis_index":
                differs = True
            elif _axes_of(eqn.params) & set(axes) and name not in _LOCAL:
                if suspect and not differs:
                    found.append(name)
            for inner in called(eqn):
                # In loops and branches any value may depend on any input.
                one_by_one = len(inner.invars) == len(reads) and not differs
                merged = [(differs, suspect)] * len(inner.invars)
                walked = walk(inner, reads if one_by_one else merged)
                differs = differs or any(d for d, _ in walked)
                suspect = suspect or any(s for _, s in walked)
            known.update(dict.fromkeys(eqn.outvars, (differs, suspect)))
        return [
            (False, False) if isinstance(v, Literal) else known.get(v, (False,) * 2)
            for v in jaxpr.outvars
        ]

    walk(jaxpr, [(False, bool(s)) for s in suspects])
    return found[0] if found else None


def _axes_of(params: dict[str, Any]) -> set[str]:
    """Return the names of axes in an equation's parameters."""
    found = set()
    for key in ("axes", "axis_name"):
        value = params.get(key, ())
        found |= set(value) if isinstance(value, tuple | list) else {value}
    return {name for name in found if isinstance(name, str)}


def called(equation: Any) -> list[Any]:
    """Return the jaxprs inside an equation: loop bodies, branches and callees."""
    found = []
    for value in equation.params.values():
        for item in value if isinstance(value, tuple | list) else (value,):
            inner = getattr(item, "jaxpr", item)
            if hasattr(inner, "eqns"):
                found.append(inner)
    return found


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
        jitted = jax.jit(function, inline=True)  # both calls below share one trace
        traced, shapes = jax.make_jaxpr(lambda: jitted(*args), return_shape=True)()
        if not has(traced.jaxpr):
            return jitted(*args)
        return jax.tree.structure(shapes).unflatten(jaxpr_as_fun(rewrite(traced))())

    return function if jax.config.values["jax_disable_jit"] else run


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
                    with _at_line_of(eqn):
                        outs = apply(eqn, *read(eqn.invars))
                    env.update(zip(eqn.outvars, outs, strict=True))
            if deferred:
                outs = run_together(deferred, [read(eqn.invars) for eqn in deferred])
                env.update(zip((e.outvars[0] for e in deferred), outs, strict=True))
            waiting = later
        return jax.tree.structure(shapes).unflatten(read(jaxpr.outvars))

    return run


def loop_sizes(equation: Any) -> tuple[int, int]:
    """Count the constants and the carried values of a ``lax.scan``."""
    # jax 0.12 describes the inputs as trees, not by counts.
    if "ft_in" in equation.params:
        constants, carried, _ = equation.params["ft_in"].unpack()
        return len(constants), len(carried)
    return equation.params["num_consts"], equation.params["num_carry"]


def outlives(x: Any) -> bool:
    """Return whether a value stays alive as long as its trace.

    A trace for ``jax.jit`` references the arguments of its operations. Other values are
    freed with their last reference.
    """
    return type(x).__name__ == "DynamicJaxprTracer"


@contextlib.contextmanager
def as_traced(equation: Any) -> Iterator[Callable[..., Any]]:
    """Yield a function that runs an equation in the context where it was traced."""
    params = equation.primitive.get_bind_params(equation.params)
    names = str(equation.source_info.name_stack)
    with jax.named_scope(names), equation.ctx.manager:
        yield functools.partial(equation.primitive.bind, **params)


CALLS = ("jit", "pjit", "closed_call", "core_call")
"""Names of the primitives that call a single function."""


def callee(equation: Any) -> Any:
    """Return the closed jaxpr of the function that one of ``CALLS`` calls."""
    params = equation.params
    return params["jaxpr" if "jaxpr" in params else "call_jaxpr"]


INLINED = (
    *CALLS,
    *("remat", "remat2", "checkpoint"),
    *("custom_jvp_call", "custom_vjp_call", "custom_vjp_call_jaxpr"),
)
"""Names of the primitives that only call a function, if nothing differentiates them."""


def body_of(equation: Any) -> tuple[Any, Sequence[Any]]:
    """Return the jaxpr and the constants of a call, a ``scan`` or a ``shard_map``."""
    inner = callee(equation)
    return getattr(inner, "jaxpr", inner), getattr(inner, "consts", ())


def _at_line_of(equation: Any) -> Any:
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

    def read(atoms):
        return [literal(a.val) if isinstance(a, Literal) else env[a] for a in atoms]

    for eqn in jaxpr.eqns:
        with _at_line_of(eqn):
            env.update(zip(eqn.outvars, equation(eqn, read(eqn.invars)), strict=True))
    return read(jaxpr.outvars)


def apply(equation: Any, *xs: Any) -> list[Any]:
    """Run an equation on other inputs, and return its outputs."""
    if equation.primitive.name in ("custom_lin", "custom_vjp_call"):
        xs = tuple(map(as_result, xs))
    with as_traced(equation) as run:
        out = run(*xs)
    return out if equation.primitive.multiple_results else [out]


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


def run_varying(function: Callable[..., Any], args: Any, axes: Sequence[str]) -> Any:
    """Call a function with all values, constants included, typed as varying.

    Inside ``shard_map`` both results of a ``lax.cond`` need equal types, and so does
    the carry of a loop before and after an iteration. In a function written for a
    single worker, some of these values are constants, which JAX types as invariant
    while the others are varying.

    Args:
        function: a function of ``args``, without collectives and captured tracers.
        args: a tree; leaves that are not arrays are passed unchanged.
        axes: the axes that ``shard_map`` maps here.

    Returns:
        The result of the function; all arrays vary over the axes.
    """
    leaves, structure = jax.tree.flatten(args)
    array_indices = [i for i, x in enumerate(leaves) if isinstance(x, jax.Array)]

    def call_with_arrays(*arrays):
        own = dict(zip(array_indices, arrays, strict=True))
        mixed = [own.get(i, x) for i, x in enumerate(leaves)]
        return function(*structure.unflatten(mixed))

    arrays = [leaves[i] for i in array_indices]
    untyped = [
        jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=x.weak_type) for x in arrays
    ]
    traced, shapes = jax.make_jaxpr(call_with_arrays, return_shape=True)(*untyped)
    results = eval_varying(traced, arrays, tuple(axes))
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


def can_run_varying(jaxpr: Any, axes: Sequence[str]) -> bool:
    """Return whether :func:`eval_varying` keeps a jaxpr's values and derivatives."""
    return not exchanges(jaxpr, axes) and not _has_custom_backward(jaxpr)


def _has_custom_backward(jaxpr: Any) -> bool:
    return any(
        eqn.primitive.name.startswith("custom_vjp")
        or any(map(_has_custom_backward, called(eqn)))
        for eqn in jaxpr.eqns
    )


def eval_varying(closed: Any, arguments: Sequence[Any], axes: tuple[str, ...]) -> list:
    """Run a jaxpr equation by equation; all inputs and results vary over the axes."""

    def varying(xs):
        return replication.worker_local([jnp.asarray(x) for x in xs], axes)

    def equation(eqn, inputs):
        return _run_equation(eqn, varying(inputs), axes)

    jaxpr, consts = getattr(closed, "jaxpr", closed), getattr(closed, "consts", ())
    return varying(evaluate(jaxpr, consts, arguments, equation))


def _run_equation(eqn: Any, inputs: list[Any], axes: tuple[str, ...]) -> Sequence[Any]:
    name, params = eqn.primitive.name, eqn.params

    def inner(closed):
        return lambda *arguments: eval_varying(closed, arguments, axes)

    if name == "pvary":  # the inputs vary over `axes` already
        return replication.worker_local(inputs, tuple(params["axes"]))
    if name == "cond":
        return lax.switch(inputs[0], [*map(inner, params["branches"])], *inputs[1:])
    if name == "while":
        test, body = inner(params["cond_jaxpr"]), inner(params["body_jaxpr"])
        first = params["cond_nconsts"]
        last = first + params["body_nconsts"]
        return lax.while_loop(
            lambda carry: test(*inputs[:first], *carry)[0],
            lambda carry: body(*inputs[first:last], *carry),
            inputs[last:],
        )
    if name == "scan":
        body, (first, carried) = inner(params["jaxpr"]), loop_sizes(eqn)
        last = first + carried

        def step(carry, x):
            results = body(*inputs[:first], *carry, *x)
            return results[:carried], results[carried:]

        options = {key: params[key] for key in ("length", "reverse", "unroll")}
        carry, stacked = lax.scan(step, inputs[first:last], inputs[last:], **options)
        return [*carry, *stacked]
    if name in INLINED:
        body = params.get("call_jaxpr", params.get("jaxpr"))
        return inner(body)(*inputs)
    with as_traced(eqn) as bind:
        results = bind(*inputs)
    return results if eqn.primitive.multiple_results else [results]
