"""Read an algorithm in float64 and in float32, for one model or for typical ones."""

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax._internal.patches.numpy_constants import enable_x64, without_float64
from bagua_jax.theory._derived.step import (
    NoPredictionError,
    has_rounded_constants,
)
from bagua_jax.theory._proofs import blocks, clock, steps, symmetry
from bagua_jax.theory._proofs.program import Program, scatters_compressed
from bagua_jax.theory._proofs.steps import Layout, Step, TooLargeError
from bagua_jax.theory._proofs.symmetry import UnlikeWorkersError, Workers

MAX_VARIABLES = 48
MAX_WORKERS = blocks.MAX_CUTS
SHORTER_PERIOD = "Pass fewer local steps, or a graph that repeats sooner"

Limit = Callable[[int, int], None]
"""Refuses too many workers in the matrices, or too long a period for them."""

_VECTOR = (251,)
_TYPICAL_MODELS = [
    (1,),
    (33554467,),
    {
        "embedding": (67, 71),
        "hidden": {"bias": (71,), "kernel": (3, 3, 5, 7)},
        "norm": {"scale": ()},
        "output": {"kernel": (3, 5, 7)},
    },
    [(4096, 8192), (331,) * 3, (79,) * 4, (33,) * 5, (3, 3, 3, 5, 7)],
]


class Method(NamedTuple):
    """The steps of an algorithm.

    Attributes:
        workers: those that the matrices have.
        init: the step from the models to the first state.
        prefix: the steps before the cycle, which include one period.
        cycle: the steps that then repeat for ever.
        layout: where ``(params, state)`` holds z.
        names: of the leaves of ``(params, state)``.
        tolerance: relative sizes below this may be rounding.
    """

    workers: Workers
    init: Step
    prefix: list[Step]
    cycle: list[Step]
    layout: Layout
    names: list[str]
    tolerance: float

    @property
    def first(self) -> np.ndarray:
        """[m, 1], the state for the start 1."""
        return self.init.matrices[0].sum(1, keepdims=True)

    def equals(self, other: "Method", tolerance: float = 1e-13) -> bool:
        """Return whether all steps differ only by rounding."""
        a, b = ([each.init, *each.prefix, *each.cycle] for each in (self, other))
        return (len(a), len(self.cycle)) == (len(b), len(other.cycle)) and all(
            x.equals(y, tolerance) for x, y in zip(a, b, strict=True)
        )


class Reading(NamedTuple):
    """What the code does.

    Attributes:
        method: with the constants that the code has in float64.
        rounded: the same with those that it has in the type that it trains in.
        models: the shapes of the leaves of each model that has these steps.
        are_equal: for each stored vector, whether all workers have the same bits.
        has_second_gradient: whether it calls a gradient function. The steps do not
            show a call at the model, because they are those of exact gradients.
        asymmetry: why the workers are not reduced, if there are more than two.
    """

    method: Method
    rounded: Method
    models: set[tuple[tuple[int, ...], ...]]
    are_equal: list[bool]
    has_second_gradient: bool
    asymmetry: str = ""


def read(
    make: Callable[[], Any],
    n: int,
    learning_rate: float,
    model: Any,
    limit: Limit,
    caller: str,
) -> Reading:
    """Read a transform that was made for this learning rate.

    Args:
        make: returns the transform.
        n: the number of workers.
        learning_rate: is not taken for a rounded constant.
        model: a tree of shapes and types, or ``None`` for typical models.
        limit: is asked before the steps are read.
        caller: is named in a note on the user's error.
    """
    if n > MAX_WORKERS:
        raise TooLargeError(f"it is too large. The limit is {MAX_WORKERS:,} workers")
    read_for = functools.partial(_read_all, make, learning_rate, model, limit, caller)
    with _explaining_parts(make, model, n):
        try:
            return read_for(Workers(n, is_reduced=n > 2))
        except UnlikeWorkersError as error:
            asymmetry = str(error)
        with explaining_size(asymmetry):
            limit(n, 1)
            reading = read_for(Workers(n, is_reduced=False))
    return reading._replace(asymmetry=asymmetry)


@contextlib.contextmanager
def _explaining_parts(make: Callable[[], Any], model: Any, n: int) -> Iterator[None]:
    """Name a compressed scatter-reduce, which other checks meet only by its effects."""
    try:
        yield
    except NoPredictionError:
        model = _in_float32(_VECTOR) if model is None else model
        scatters = False
        # The refusal may be that the step cannot be traced.
        with tracing(model), contextlib.suppress(TypeError, LookupError):
            scatters = n > 1 and scatters_compressed(make, model, n)
        if not scatters:
            raise
        raise NoPredictionError(
            "it compresses a part of the vector for each worker, as the plan "
            "'scatter_reduce' does, so it treats coordinates differently. Pass "
            "plan='all_gather' to compress whole vectors"
        ) from None


def require_short(workers: int, period: int) -> None:
    """The limit of a proof that has a whole period in one inequality."""
    if 1 + min(workers, 2) * (period + 1) > MAX_VARIABLES:
        raise NoPredictionError(
            f"it is too large. Its period has {period:,} steps, whose gradients exceed "
            f"the limit of {MAX_VARIABLES} vectors. {SHORTER_PERIOD}"
        )
    require_small(1 + workers * (period + 1))


def require_small(variables: int) -> None:
    """Refuse a semidefinite program that would take many minutes."""
    if variables > MAX_VARIABLES:
        raise TooLargeError(
            "it is too large. Its state, and the gradients and compressions of a "
            f"period and one more step, are at least {variables} vectors; the limit "
            f"is {MAX_VARIABLES}. A shorter period has fewer"
        )


@contextlib.contextmanager
def explaining_size(asymmetry: str) -> Iterator[None]:
    """Say in a refusal for size why each worker counts."""
    try:
        yield
    except TooLargeError as error:
        if not asymmetry:
            raise
        raise TooLargeError(
            f"{error}. It does not treat its workers alike ({asymmetry}), so each of "
            "them counts. Use fewer workers"
        ) from None


def _read_all(
    make: Callable[[], Any],
    learning_rate: float,
    given: Any,
    limit: Limit,
    caller: str,
    workers: Workers,
) -> Reading:
    trace = functools.partial(_trace, make, workers)
    model = _in_float32(_VECTOR) if given is None else given
    second_gradients = []

    def run(program: Program) -> Method:
        second_gradients.append(program.has_second_gradient)
        return _method(workers, learning_rate, program, limit)

    def trace_wide(model: Any) -> Program:
        try:
            return trace(jax.tree.map(lambda x: x.update(dtype=np.float64), model))
        except TypeError:  # code that was written for float32 may not accept float64
            return trace(model)

    try:
        program = trace_wide(model)
    except (TypeError, KeyError, IndexError) as error:
        if given is not None:
            raise
        if "shapes" not in str(error):
            error.add_note(
                f"{caller}: without params=, the model has the shape {_VECTOR}."
            )
            raise
        raise NoPredictionError(
            f"it must treat all coordinates alike, but with {_VECTOR[0]} of them: "
            f"{error} If it is written for one model, pass params="
        ) from error
    method = run(program)
    with _saying("in float32"):
        rounded = run(trace(model))
        if not rounded.equals(method, 1e-6):
            raise NoPredictionError("it has other steps than in float64")
    are_equal = _equal_vectors(make, rounded, model)
    models = {_shapes(model)}
    waiting = [*map(_in_float32, _TYPICAL_MODELS)] if given is None else []
    for model in waiting:
        with _saying(
            "its steps depend on the size of the model or on its tree; params= takes "
            f"yours. With the shapes {list(_shapes(model))}"
        ):
            try:
                program = trace(model)
            except NoPredictionError:
                raise
            except Exception:  # the code is not written for such a model
                leaves = jax.tree.leaves(model)
                waiting += leaves if len(leaves) > 1 else []
                continue
            other = run(program)
            # Other operations may round other constants; float64 then decides.
            if not other.equals(rounded) and not (
                other.equals(rounded, 1e-6) and run(trace_wide(model)).equals(method)
            ):
                raise NoPredictionError("its coordinates get other steps")
        models.add(_shapes(model))
    return Reading(method, rounded, models, are_equal, any(second_gradients))


def require_same_steps(
    reading: Reading,
    makes: Iterable[Callable[[], Any]],
    learning_rate: float,
    model: Any,
) -> None:
    """Refuse code whose steps change with compressors of other bytes.

    The first of ``makes`` that can be read decides: code may use a payload as a vector.
    """
    workers = reading.method.workers
    model = _in_float32(_VECTOR) if model is None else model
    other = None
    for make in makes:
        with contextlib.suppress(TypeError, ValueError):  # also a coin that is too rare
            other = other or _method(
                workers, learning_rate, _trace(make, workers, model)
            )
    if other is None or not other.equals(reading.rounded):
        raise NoPredictionError(
            "its steps depend on the bytes of its compressor, and delta and omega say "
            "nothing about those. Pass such a number as an argument, or compute it "
            "from the constant, as in 1 / (1 + compressor.facts.omega(x.size))"
        )


def _equal_vectors(make: Callable[[], Any], method: Method, model: Any) -> list[bool]:
    with tracing(model):
        is_equal = symmetry.equal_leaves(make, model, method.workers.n)
    places = (
        (i, leaf) for i, x in method.layout.items() for _, leaf in steps.places(x)
    )
    return [is_equal[i] for i, leaf in places if leaf == 0]


@contextlib.contextmanager
def _saying(where: str) -> Iterator[None]:
    try:
        yield
    except UnlikeWorkersError:
        raise
    except NoPredictionError as error:
        raise type(error)(f"{where} {error}") from None


def _in_float32(shapes: Any) -> Any:
    return jax.tree.map(
        lambda shape: jax.ShapeDtypeStruct(shape, np.float32),
        shapes,
        is_leaf=lambda x: isinstance(x, tuple),
    )


def _shapes(model: Any) -> tuple[tuple[int, ...], ...]:
    return tuple(x.shape for x in jax.tree.leaves(model))


@contextlib.contextmanager
def tracing(model: Any) -> Iterator[None]:
    """Trace in the precision of a model."""
    is_wide = any(x.dtype == np.float64 for x in jax.tree.leaves(model))
    with enable_x64() if is_wide else without_float64(), warnings.catch_warnings():
        # The bytes of a stand-in say nothing about those of a real compressor.
        warnings.filterwarnings("ignore", ".* sends more than the exact mean")
        yield


def _trace(make: Callable[[], Any], workers: Workers, model: Any) -> Program:
    with tracing(model):
        if workers.is_reduced:
            symmetry.require_alike(make, model, workers.n)
        return Program(make, model, workers.n)


def _method(
    workers: Workers, learning_rate: float, program: Program, limit: Limit | None = None
) -> Method:
    warmup, period = clock.find_period(program)
    if limit:
        limit(workers.count, period)
    begin = (-(-warmup // period) + 1) * period
    (init, *later), layout = steps.read(program, workers, begin + period)
    tolerance = 2.5e-7 if has_rounded_constants(program.step, learning_rate) else 1e-11
    prefix, cycle = later[:begin], later[begin:]
    return Method(workers, init, prefix, cycle, layout, program.names, tolerance)
