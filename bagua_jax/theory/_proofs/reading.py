"""Read the matrices of an algorithm's steps, which one coordinate has like any other.

The *inputs* of a step are its gradients and its compression errors C(v) - v. Each has
a *query*: the point of the gradient, or v. The state z has one entry for each vector
that a worker stores, and the n models come first.
"""

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs import clock
from bagua_jax.theory._proofs.program import Program

MAX_PERIOD = 32
MAX_VARIABLES = 48
_WARMUPS = 2, 16, 128
_LENGTH = 251  # a prime, so that no other axis has this length
_MAX_ROWS = 224
_TRACED_SHAPES = [(), (3, 5, 7), (3, 3, 5, 7), (3, 3, 3, 5, 7)]
_TRACED_SHAPES += [(33554467,), (5791, 5801), (331,) * 3, (79,) * 4, (33,) * 5]
_UNLIKE = (
    "it treats coordinates differently or mixes them, so one coordinate does not stand "
    "for all"
)


class Step(NamedTuple):
    """A step with k inputs, of which the first n are the gradients at the models.

    Attributes:
        matrix: [m, m + k], the new state from the state and the inputs.
        queries: [k, m + k].
        workers: [k], whose gradient an input is; -1 for a compression.
        keys: [k], the keys of the compressions.
    """

    matrix: np.ndarray
    queries: np.ndarray
    workers: np.ndarray
    keys: list[bytes]


class Method(NamedTuple):
    """The steps of an algorithm.

    Attributes:
        first: [m, 1], the state for the start 1.
        prefix: the steps before the cycle, which include one period.
        cycle: the steps that then repeat for ever.
        axes: for each leaf of ``(params, state)`` in z, the axis of its coordinates.
        names: [m], of the entries of z.
        tolerance: relative sizes below this are rounding.
        shapes: of the parameters that were found to get the same steps.
    """

    first: np.ndarray
    prefix: list[Step]
    cycle: list[Step]
    axes: dict[int, int]
    names: list[str]
    tolerance: float
    shapes: set[tuple[int, ...]]


def read(make: Callable[[], Any], n: int, learning_rate: float) -> Method:
    """Read a transform that was made for this learning rate."""
    require_small(1 + 2 * n)
    try:
        program = _trace(make, n, (_LENGTH,))
    except TypeError as error:
        if "shapes" not in str(error):
            raise
        raise NoPredictionError(
            f"it must treat all coordinates alike, but with {_LENGTH} of them: {error}"
        ) from None
    shapes = {i: program.leaves[i].shape for i in program.data}
    if any(shape.count(_LENGTH) != 1 for shape in shapes.values()):
        raise NoPredictionError(f"{_UNLIKE}: its state is not made of whole vectors")
    axes = {i: shape.index(_LENGTH) for i, shape in shapes.items()}
    names = [
        f"{program.names[i]}{list(index)}"
        for i, axis in axes.items()
        for index in np.ndindex(*np.delete(shapes[i], axis))
    ]
    run = _Run(program, 1 / (learning_rate or 1))
    _read_step(program, axes, run.at(0))  # refuses before the search for a period
    for warmup, period in itertools.product(_WARMUPS, range(1, MAX_PERIOD + 1)):
        if run.repeats(warmup, period):
            break
    else:
        raise NoPredictionError(
            f"its steps do not repeat with a period of at most {MAX_PERIOD} after a "
            f"warm-up of fewer than {_WARMUPS[-1]} steps, as under a schedule or with "
            "a late switch. Pass the method of its last phase, with constant settings"
        )
    require_small(1 + n * (period + 1))
    begin = (-(-warmup // period) + 1) * period
    steps = [_read_step(program, axes, run.at(t)) for t in range(begin + period)]
    tried = _require_any_shape(make, run, begin, period, len(names) // n)
    ones, zeros = (
        rows_of(clock.start(program, [np.full((n, _LENGTH), x)], _refuse), axes)
        for x in (1.0, 0.0)
    )
    if zeros.any():
        raise NoPredictionError("its state starts with a constant other than 0")
    is_single = any(
        map(_is_rounded, program.constants - {learning_rate, -learning_rate})
    )
    tolerance = 2.5e-7 if is_single else 1e-11
    return Method(
        ones[:, :1], steps[:begin], steps[begin:], axes, names, tolerance, tried
    )


def require_small(variables: int) -> None:
    """Refuse a semidefinite program that would take many minutes."""
    if variables > MAX_VARIABLES:
        raise NoPredictionError(
            "it is too large. Its state, and the gradients and compressions of a "
            f"period and one more step, are at least {variables} vectors; the limit "
            f"is {MAX_VARIABLES}. Use fewer workers or a shorter period"
        )


def rows_of(leaves: list[Any], axes: dict[int, int]) -> np.ndarray:
    """Return z [m, d] from the leaves of ``(params, state)``."""
    moved = (np.moveaxis(np.asarray(leaves[i]), axis, -1) for i, axis in axes.items())
    return np.vstack([x.reshape(-1, x.shape[-1]) for x in moved])


def _refuse(*_: Any) -> np.ndarray:
    raise NoPredictionError("it compresses in init. Start from zeros or from the model")


def _is_rounded(x: float) -> bool:
    """Return whether a number looks rounded to float32, as 1/3 would be."""
    return float(np.float32(x)) == x and np.frexp(x)[0] * 2**16 % 1 > 0


def _trace(make: Callable[[], Any], n: int, shapes: Any) -> Program:
    def traced(dtype):
        like = jax.tree.map(
            lambda shape: jax.ShapeDtypeStruct((n, *shape), dtype),
            shapes,
            is_leaf=lambda x: isinstance(x, tuple),
        )
        return Program(make, like)

    try:
        return traced(np.float64)
    except TypeError:  # code that was written for float32 may not accept float64
        with jax.enable_x64(False):
            return traced(np.float32)


def _read_step(program: Program, axes: dict[int, int], leaves: list[Any]) -> Step:
    """Run a step once, with another unit vector in each of the first coordinates.

    The next coordinates get random vectors, and the last one gets zeros.
    """
    pool = np.random.default_rng(0).standard_normal((_MAX_ROWS, _LENGTH))
    pool[:, :_MAX_ROWS], pool[:, -1] = np.eye(_MAX_ROWS), 0
    used, queries, workers, keys = 0, [], [], []

    def fresh(like: np.ndarray) -> np.ndarray:
        nonlocal used
        begin, used = used, used + like.size // _LENGTH
        if used > _MAX_ROWS:
            raise NoPredictionError(
                f"it is too large. A step has more than {_MAX_ROWS} stored vectors, "
                "gradients and compressions. Use fewer workers"
            )
        return pool[begin:used].reshape(like.shape)

    def oracle(x, tags, is_gradient):
        if x.shape[-1] != _LENGTH:
            raise NoPredictionError(
                "it compresses parts of a vector, or several vectors as one, so one "
                "coordinate does not stand for all. If it has the argument, pass "
                "plan='all_gather'"
            )
        queries.extend(x.reshape(-1, _LENGTH))
        for tag in tags.reshape(-1, tags.shape[-1]):
            workers.append(int(tag[0]) if is_gradient else -1)
            keys.append(b"" if is_gradient else tag.tobytes())
        return fresh(x) if is_gradient else x + fresh(x)

    leaves = list(leaves)
    for i, axis in axes.items():
        leaves[i] = np.moveaxis(fresh(np.moveaxis(leaves[i], axis, -1)), -1, axis)
    m, n = used, len(leaves[0])
    gradients = oracle(leaves[0], np.arange(n)[:, None], True)
    new = rows_of(clock.step(program, leaves, [gradients], oracle), axes)
    # Under vmap every branch runs, so some inputs have no effect.
    out, is_kept = np.vstack([new, *queries]), np.arange(used) < m + n
    for j in reversed(range(m + n, used)):
        is_kept[j] = out[is_kept, j].any()
    out, kept = out[is_kept], np.flatnonzero(is_kept)
    if out[:, -1].any():
        raise NoPredictionError(
            "a coordinate with only zeros does not stay zero, so it adds a constant or "
            "a NaN, or mixes coordinates"
        )
    slopes = out[:, kept]
    if not abs(slopes @ pool[kept] - out).max() <= 1e-12 * abs(out).max():
        raise NoPredictionError(_UNLIKE)
    own = kept[m:] - m
    return Step(slopes[:m], slopes[m:], np.array(workers)[own], [keys[j] for j in own])


class _Run:
    """A run in which each coordinate gets the same inputs, times its own factor."""

    def __init__(self, program: Program, gradient_size: float):
        self.program, self.gradient_size = program, gradient_size
        self.n, rng = program.params[0].shape[0], np.random.default_rng(0)
        self._factors = [rng.uniform(1, 2, x.shape[1:]) for x in program.params]
        self._states = [clock.start(program, self._spread(np.ones(self.n)), _refuse)]

    def _spread(self, numbers: np.ndarray) -> list[np.ndarray]:
        return [np.multiply.outer(numbers, factor) for factor in self._factors]

    def at(self, t: int) -> list[Any]:
        """Return the leaves before a step."""
        size = self.gradient_size

        def oracle(x, _, is_gradient):
            return x * (0.37 * size if is_gradient else 0.71)

        while (count := len(self._states)) <= t:
            g = self._spread(np.random.default_rng(count).normal(0, size, self.n))
            self._states.append(clock.step(self.program, self._states[-1], g, oracle))
        return self._states[t]

    def repeats(self, t: int, period: int) -> bool:
        return clock.repeats(self.program, self.at(t), self.at(t + period), period)

    def models(self, t: int) -> np.ndarray:
        """Return the models [n, coordinates] without their factors."""
        pairs = zip(self.at(t), self._factors, strict=False)
        return np.hstack([(x / factor).reshape(self.n, -1) for x, factor in pairs])


def _require_any_shape(
    make: Callable[[], Any], first: _Run, begin: int, period: int, delay: int
) -> set[tuple[int, ...]]:
    """Test that other models get the same steps; return the shapes of their leaves."""

    def traced(*choices: Any) -> Program | None:
        for shapes in choices:
            try:
                return _trace(make, first.n, shapes)
            except NoPredictionError as error:
                raise NoPredictionError(f"with the shape {shapes} {error}") from None
            except Exception:  # the code is not written for such a model
                continue

    def layer(a: int, b: int) -> Program | None:
        return traced({"bias": (b,), "kernel": (a, b)}, (a, b), (a * b,))

    def follows(run: _Run) -> bool:
        for t in range(begin + (1 + delay) * period + 1):
            due = first.models(t)[:, :1]
            if not abs(run.models(t) - due).max() <= 1e-9 * (1 + abs(due).max()):
                return False
        return True

    if not follows(first):
        raise NoPredictionError(_UNLIKE)
    tiny, medium, large = traced((1,), (2,)), layer(67, 71), layer(2**12, 2**13)
    tried = [(_LENGTH,)]
    others = map(traced, _TRACED_SHAPES)
    for program in filter(None, itertools.chain([tiny, medium, large], others)):
        shapes = [x.shape[1:] for x in program.params]
        if program is large:  # its leaves are in different buckets
            is_same = program.arithmetic == (medium or first.program).arithmetic
        elif program in (tiny, medium) or shapes == [()]:
            run = _Run(program, first.gradient_size)
            is_same = follows(run) and run.repeats(begin, period)
        else:
            is_same = program.resembles(first.program)
            if min(shapes[0]) > MAX_PERIOD:  # no other axis is as long
                is_same &= program.keeps_coordinates_together()
        if not is_same:
            raise NoPredictionError(
                "its steps depend on the size of the model, or differ between its "
                f"coordinates, with the shapes {shapes}"
            )
        tried += shapes
    return set(tried)
