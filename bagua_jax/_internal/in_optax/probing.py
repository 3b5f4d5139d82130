"""Run the jaxpr of some transforms on the host, as if each array had one element.

The real arrays are traced or large, and a running chain has no ``init`` for smaller
ones. So a number stands for each array: an operation that moves or sums elements keeps
it, and a product of matrices multiplies two numbers. NaN stands for an unknown value,
such as another worker's message.

The state is unknown, so there are several *cases*. Counters take many values, arrays
are 0 or 1, and other numbers, such as an injected rate, are between 0 and 1. All cases
run at once: each value is a float64 array that broadcasts to ``[runs, cases, sizes]``.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.running import evaluate

SIZES = np.array([-1e8, -1e4, -1, -1e-4, 1e-4, 1, 1e4, 1e8])
"""The values of an update or a parameter. Reversing the array negates them."""

# The third step repeats the counters of the first, so that a transform that acts only
# in every k-th step acts twice.
_COUNTER_OFFSETS = 0, 1, 0
_MOST_ITERATIONS = 10

_KEEPING = kinds.MOVES | kinds.REDUCTIONS | kinds.CUMULATIVE | kinds.PSUMS
_KEEPING |= {"complex", "conj", "real", "scatter", "sort"}
_KEEPING -= {"argmax", "argmin"}
_IN_NUMPY = (
    "abs add asinh atan atan2 cbrt ceil cos exp exp2 expm1 floor imag log log1p log2 "
    "pow round sign sin sqrt square tan tanh"
)
_FUNCTIONS: dict[str, Callable[..., Any]] = {
    **{name: getattr(np, name) for name in _IN_NUMPY.split()},
    "add_any": np.add,
    "and": np.logical_and,
    "clamp": lambda low, x, high: np.clip(x, low, high),
    "div": np.divide,
    "dot_general": np.multiply,
    "eq": np.equal,
    "ge": np.greater_equal,
    "gt": np.greater,
    "iota": lambda: 0,
    "is_finite": np.isfinite,
    "le": np.less_equal,
    "logistic": lambda x: 1 / (1 + np.exp(-x)),
    "lt": np.less,
    "max": np.maximum,
    "min": np.minimum,
    "mul": np.multiply,
    "ne": np.not_equal,
    "neg": np.negative,
    "not": np.logical_not,
    "or": np.logical_or,
    "rem": np.fmod,
    "rsqrt": lambda x: x**-0.5,
    "sub": np.subtract,
}


class Run(NamedTuple):
    """Three steps. Numbers are multiples of :data:`SIZES`, and equal for all leaves.

    Attributes:
        updates: the update that the transforms get in each step.
        start: the first parameters.
        applies: whether each result is added to the parameters.
    """

    updates: tuple[float, float, float]
    start: float = 0
    applies: bool = False


class Results(NamedTuple):
    """The updates that transforms return.

    Attributes:
        updates: an array ``[runs, steps, leaves, cases, sizes]``. The cases begin with
            arrays of zeros, and with the smallest counters.
        is_complete: false if they pass an operation that has no rule here, such as a
            decomposition. Its results count as 1.
    """

    updates: np.ndarray
    is_complete: bool


def run(
    jaxpr: Any, arguments: tuple[Any, Any, Any], leaves: int, runs: Sequence[Run]
) -> Results:
    """Run a closed jaxpr of ``(updates, state, params) -> (updates, state)``.

    Args:
        jaxpr: the transforms.
        arguments: the trees that it was traced with. Only their structure is read.
        leaves: the number of updates that it returns.
        runs: the inputs.
    """
    n_updates, n_state, n_params = (len(jax.tree.leaves(x)) for x in arguments)
    types = jaxpr.in_avals[n_updates : n_updates + n_state]
    counters = _counters(jaxpr.jaxpr)
    arrays = np.repeat([0.0, 1.0], len(counters))[:, None]
    numbers = np.repeat([0.01, 0.5], len(counters))[:, None]
    counters = np.tile(counters, 2)[:, None]
    machine = _Machine(len(counters))
    shape = len(runs), len(counters), len(SIZES)

    def of_runs(values: Sequence[float]) -> np.ndarray:
        return np.reshape(values, (-1, 1, 1))

    state = [numbers if _is_scalar(t, jnp.inexact) else arrays for t in types]
    params = [of_runs([x.start for x in runs]) * SIZES] * n_params
    applies = of_runs([x.applies for x in runs])
    steps = []
    for step, offset in enumerate(_COUNTER_OFFSETS):
        updates = [of_runs([x.updates[step] for x in runs]) * SIZES] * n_updates
        state = [
            counters + offset if _is_scalar(t, jnp.integer) else np.asarray(x)
            for t, x in zip(types, state, strict=True)
        ]
        with np.errstate(all="ignore"):
            outputs = machine.run(forms.Body.of(jaxpr), updates + state + params)
            if leaves == n_params:
                pairs = zip(params, outputs[:leaves], strict=True)
                params = [np.where(applies, p + u, p) for p, u in pairs]
        if len(outputs) == leaves + n_state:
            state = outputs[leaves:]
        steps.append([np.broadcast_to(x, shape) for x in outputs[:leaves]])
    stacked = np.reshape(steps, (len(steps), leaves, *shape))
    return Results(np.moveaxis(stacked, 2, 0), machine.is_complete)


def _is_scalar(aval: Any, kind: Any) -> bool:
    return not aval.shape and jnp.issubdtype(aval.dtype, kind)


def _counters(jaxpr: Any) -> np.ndarray:
    """Return the first steps, and those around each whole number in the program."""
    numbers = {2.0}
    for eqn in forms.all_equations(jaxpr):
        literals = (v for v in eqn.invars if isinstance(v, Literal))
        numbers |= {float(v.val) for v in literals if _is_scalar(v.aval, jnp.integer)}
    return np.unique([max(x - back, 0) for x in numbers for back in (0, 1, 2)])


def _choose(index: np.ndarray, options: Sequence[np.ndarray]) -> np.ndarray:
    chosen = options[0]
    for k, option in enumerate(options[1:], 1):
        chosen = np.where(index >= k, option, chosen)
    return _unless_unknown(chosen, [index])


def _unless_unknown(result: Any, inputs: Sequence[np.ndarray]) -> np.ndarray:
    for x in inputs:
        result = np.where(np.isnan(x), np.nan, result)
    return result


def _cast(x: Any, aval: Any) -> np.ndarray:
    """Give a result a value that its type can hold. Floats are not rounded."""
    if aval.dtype == jnp.bool_:
        x = np.sign(np.abs(x))
    elif jnp.issubdtype(aval.dtype, jnp.integer):
        x = np.trunc(x)
    return np.asarray(x, np.float64)


def _is_probed(x: np.ndarray) -> bool:
    """Return whether a value is computed from the updates or the parameters."""
    return np.ndim(x) == 3


class _Machine:
    """Runs jaxprs on one number per array."""

    def __init__(self, cases: int):
        self._cases = cases
        self.is_complete = True

    def run(self, body: forms.Body, inputs: Sequence[np.ndarray]) -> list[np.ndarray]:
        consts = [*map(self._constant, body.consts)]
        return evaluate(body.jaxpr, consts, inputs, self._equation, self._constant)

    def _constant(self, x: Any) -> np.ndarray:
        """Each case gets another element of an array. A traced one may be a mask."""
        dtype = jax.typeof(x).dtype
        is_number = jnp.issubdtype(dtype, jnp.number) or dtype == jnp.bool_
        if isinstance(x, Tracer) or not is_number or not np.size(x):
            return np.array(0.5 if _is_scalar(jax.typeof(x), jnp.inexact) else 1.0)
        elements = np.asarray(x).real.ravel()
        if len(elements) == 1:
            return np.array(elements[0].astype(dtype).real, np.float64)
        chosen = np.linspace(0, len(elements) - 1, self._cases).astype(int)
        return elements[chosen, None].astype(np.float64)

    def _equation(self, eqn: Any, xs: list[np.ndarray]) -> list[np.ndarray]:
        match forms.nested(eqn):
            case forms.Call(body=body) | forms.ShardMap(body=body):
                return self.run(body, xs)
            case forms.Cond() as form:
                index, operands = form.split(xs)
                branches = (self.run(body, operands) for body in form.bodies)
                return [_choose(index, x) for x in zip(*branches, strict=True)]
            case forms.Scan() as form if form.length:
                consts, carry, scanned = form.split(xs)
                outputs = []
                for _ in range(min(form.length, _MOST_ITERATIONS)):
                    outputs = self.run(form.body, consts + carry + scanned)
                    carry = outputs[: form.num_carry]
                return outputs
        results = self._operation(eqn, xs)
        return [*map(_cast, results, (v.aval for v in eqn.outvars))]

    def _operation(self, eqn: Any, xs: list[np.ndarray]) -> list[Any]:
        name = eqn.primitive.name
        if kinds.is_copy(eqn):
            return xs
        if name in _KEEPING:
            return [next(filter(_is_probed, xs), xs[0])] * len(eqn.outvars)
        if name == "integer_pow":
            return [xs[0] ** eqn.params["y"]]
        if name == "select_n":
            return [_choose(xs[0], xs[1:])]
        if name in _FUNCTIONS:
            return [_unless_unknown(_FUNCTIONS[name](*xs), xs)]
        self.is_complete &= not any(map(_is_probed, xs))
        is_received = bool(xs and forms.axes_of(eqn))
        return [_unless_unknown(np.nan if is_received else 1, xs)] * len(eqn.outvars)
