"""Trace a step whose compressor and gradients are unknown, and prove it linear.

``predict`` tests linearity with inputs, which can miss a threshold. A proof must not,
so here every operation on *data*, in every branch, must be of a linear kind. Data is
what depends on parameters or gradients; the rest of the state is the *clock*.
"""

import functools
import inspect
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import source_info_util
from jax.extend.core import Primitive
from jax.interpreters import ad, batching

from bagua_jax import compressors, primitives
from bagua_jax._internal import structures
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.jaxprs import flow, forms, kinds, running
from bagua_jax.compressors import numerics
from bagua_jax.theory._by_name import AXIS, update
from bagua_jax.theory._derived.step import NoPredictionError, equations, prune
from bagua_jax.theory._proofs import coins

COPIES = kinds.ALIASES | {"device_put", "stop_gradient"}
MOVES = COPIES | kinds.RESHAPES | kinds.REORDERINGS | kinds.SLICES
"""Operations that only rearrange one array."""

ONLY_THE_CLASS = "Only the compressor that delta= or omega= stands for may be nonlinear"
PASS_THE_CLASS = (
    "Instead of c, pass delta=c.facts.delta(d) for d parameters, or "
    "omega=c.facts.omega(d) if c is unbiased. Write a function as "
    "make(learning_rate, compressor)"
)

# These are linear in all of their float inputs together. Data is always float.
_SUMS = COPIES | kinds.MOVES | kinds.SIGNED_SUMS
_SUMS |= {"cumsum", "psum", "reduce_sum", "scatter", "scatter-add", "select_n"}

_is_subtype = functools.cache(jnp.issubdtype)  # it is asked for every operation

ORACLE = Primitive("oracle")
"""``worker, key, *arrays -> arrays``: the leaves of a gradient, or a compressed vector.

The worker's index makes sure that under ``vmap`` the first axis is that of the workers.
"""


def _batched(axis, args, dims, **params):
    if all(dim is None for dim in dims):
        return ORACLE.bind(*args, **params), dims[2:]
    args = [
        jax.lax.broadcast(x, [axis.size]) if dim is None else jnp.moveaxis(x, dim, 0)
        for x, dim in zip(args, dims, strict=True)
    ]
    return ORACLE.bind(*args, **params), [0] * len(args[2:])


def _differentiated(*_, **__):
    raise NoPredictionError("it differentiates a gradient or a compressor")


ORACLE.multiple_results = True
ORACLE.def_abstract_eval(lambda worker, key, *arrays, compressors: arrays)
batching.fancy_primitive_batchers[ORACLE] = _batched
ad.primitive_jvps[ORACLE] = _differentiated


class Compressors(NamedTuple):
    """The class of compressors that an argument stands for; one constant is set.

    ``draws`` says that a contraction is known to be random, so its keys are checked.
    """

    argument: str
    delta: float | None = None
    omega: float | None = None
    draws: bool = False

    @property
    def error(self) -> float:
        """The bound of |C(v) - v|^2 / |v|^2."""
        return (self.omega or 0.0) if self.delta is None else 1 - self.delta

    @property
    def is_random(self) -> bool:
        """Whether the bound holds in the mean over independent draws."""
        return bool(self.omega)

    @property
    def needs_fresh_keys(self) -> bool:
        """Whether the bound fails for a vector that depends on the draw."""
        return self.is_random or self.draws

    def stand_in(self) -> compressors.Compressor:
        """Return a compressor of which only the constant is known."""

        def compress(key, x, state):
            bits = 0 if key is None else jax.random.key_data(key)
            return _ask(self, bits, [x.ravel()])[0].reshape(x.shape), state

        _, delta, omega, _ = self
        exact = compressors.identity()
        facts = exact.facts._replace(
            name="the worst compressor",
            linear=False,
            unbiased=delta is None,
            omega=None if omega is None else lambda _: omega,
            delta=None if delta is None else lambda _: delta,
        )
        return exact._replace(compress=compress, facts=facts)

    def with_other_bytes(self, *, is_longer: bool) -> compressors.Compressor:
        """Return a stand-in that states fewer bytes, and may have a longer payload."""
        usual = self.stand_in()
        usual = usual._replace(facts=usual.facts._replace(payload_bytes=lambda _: 1))
        if not is_longer:
            return usual

        def compress(key, x, state):
            payload, state = usual.compress(key, x, state)
            return jnp.stack([payload, payload]), state

        return usual._replace(
            compress=compress,
            decompress=lambda payload, like: usual.decompress(payload[0], like),
        )


def _ask(kind: Compressors | None, key: Any, arrays: list[Any]) -> list[jax.Array]:
    worker = primitives.axis_index(AXIS, "worst_case")
    return ORACLE.bind(worker, jnp.ravel(key), *arrays, compressors=kind)


def traced(
    make: Callable[[], Any], like: Any, trace: Callable[[Callable], Callable]
) -> tuple[Any, Any, Any]:
    """Return the jaxprs of ``init`` and the step, and the types of their results."""
    tree = jax.tree.structure(like)

    def gradient(x):
        return tree.unflatten(_ask(None, 0, tree.flatten_up_to(x)))

    def step(both, gradients):
        x, state = both
        moves, state = update(make(), gradients, state, x, extra_args(gradient))
        return jax.tree.map(jnp.add, x, moves), state

    init, both = trace(lambda x: (x, accepting(make()).init(x)))(like)
    closed, after = trace(step)(both, like)
    if [a.shape for a in closed.out_avals] != [a.shape for a in init.out_avals]:
        change = structures.change(both[1], after[1]) or "the update has another shape"
        raise NoPredictionError(f"a step changes the shapes of its state: {change}")
    return init, closed, both


def scatters_compressed(make: Callable[[], Any], model: Any, n: int) -> bool:
    """Return whether a worker's step gives a class of compressors to ``c_lp_s``."""

    def trace(function):
        return jax.make_jaxpr(function, axis_env=[(AXIS, n)], return_shape=True)

    _, step, _ = traced(make, model, trace)
    file = Path(inspect.getfile(inspect.unwrap(primitives.c_lp_s)))
    asks = (eqn for eqn in equations(step.jaxpr) if eqn.primitive is ORACLE)
    return any(file in _files(eqn.source_info) for eqn in asks)


def _files(source: Any) -> set[Path]:
    """Return the files of the calls that have led to an operation."""
    frames = source.traceback.frames if source.traceback else ()
    return {Path(frame.file_name) for frame in frames}


class Program:
    """The traced ``init`` and step of all workers, for parameters [n, ...].

    Attributes:
        params: the types of the parameters' leaves, which come first among ``leaves``.
        leaves: the types of the leaves of ``(params, state)``.
        names: their paths.
        live: the indices of those that can influence the parameters.
        data: those of them that are data.
        init: ``*params -> leaves``.
        step: ``*leaves, *gradients ->`` the live leaves.
    """

    def __init__(self, make: Callable[[], Any], model: Any, n: int):
        def trace(function):
            return jax.make_jaxpr(jax.vmap(function, axis_name=AXIS), return_shape=True)

        like = jax.tree.map(lambda x: x.update(shape=(n, *x.shape)), model)
        init, closed, both = traced(make, like, trace)
        self.params, self.leaves = jax.tree.leaves(like), jax.tree.leaves(both)
        self.names = [
            ("params", "state")[path[0].idx] + jax.tree_util.keystr(path[1:])
            for path, _ in jax.tree.leaves_with_path(both)
        ]
        given = [True] * len(self.params)
        self.init = forms.Body.of(init)
        self.live, self.step = prune(closed, len(given))
        first = flow.propagate(init, given, any, _require_linear)
        self.data, grown = [], [i for i in self.live if first[i]]
        while grown != self.data:
            self.data = grown
            marks = [i in self.data for i in range(len(self.leaves))]
            new = flow.propagate(self.step.jaxpr, marks + given, any, _require_linear)
            grown = sorted({*self.data, *itertools.compress(self.live, new)})

    @property
    def has_second_gradient(self) -> bool:
        """Whether ``gradient_fn`` or ``full_gradient_fn`` can influence the model."""
        return any(
            eqn.primitive is ORACLE and not eqn.params["compressors"]
            for eqn in equations(self.step.jaxpr)
        )


def is_float(x: Any) -> bool:
    """Return whether a number, an array or a type has real floats."""
    return _is_subtype(getattr(x, "dtype", type(x)), jnp.floating)


def _require_linear(eqn: Any, is_data: list[bool]) -> list[bool]:
    """Return which results of an operation are data."""
    name, where = eqn.primitive.name, running.describe(eqn)
    if name == "optimization_barrier":
        return is_data
    if eqn.primitive is ORACLE or not eqn.outvars:
        return [True] * len(eqn.outvars)
    if forms.label(eqn) is not None:
        return is_data
    if forms.is_draw(eqn) and eqn.outvars[0].aval.size > eqn.invars[0].aval.size:
        _require_no_compressor("it is random")
        raise coins.refusal(f"it draws an array ({where()})")
    if forms.nested(eqn) or "callback" in name or forms.has_effects(eqn):
        _require_no_compressor("its code cannot be read")
        raise NoPredictionError(f"the code of {where()} cannot be read")
    if any(is_data):
        is_linear = (
            name in _SUMS
            or name == "convert_element_type"
            or (name in ("mul", "dot_general") and not all(is_data))
            or (name == "integer_pow" and eqn.params["y"] == 1)
            or (name == "div" and not is_data[1])
        )
        if not is_linear or eqn.outvars[0].aval.dtype not in (np.float32, np.float64):
            _require_no_compressor("it is not linear")
            raise NoPredictionError(
                f"it is not linear. It applies {where()} to an array that depends on "
                f"the gradients or parameters. {ONLY_THE_CLASS}"
            )
    return [any(is_data)] * len(eqn.outvars)


def _require_no_compressor(fault: str) -> None:
    """Name the compressor, if one of the library has made the current operation."""
    files = _files(source_info_util.current())
    helpers = Path(numerics.__file__)  # these also serve code that does not compress
    if any(file.parent == helpers.parent for file in files - {helpers}):
        raise NoPredictionError(
            f"{fault}, because it uses a particular compressor c, and a proof is for "
            f"a class of them. {PASS_THE_CLASS}"
        )
