"""Read the matrices of a program's steps, which one coordinate has like any other.

The *inputs* of a step are its gradients and its compression errors C(v) - v. Each has
a *query*: the point of the gradient, or v. The state z has one entry for each vector
that a worker stores, and the models come first.
"""

import dataclasses
import math
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs import blocks, clock, coins
from bagua_jax.theory._proofs.blocks import LEAF, UNLIKE, Blocks
from bagua_jax.theory._proofs.program import Compressors, Program
from bagua_jax.theory._proofs.symmetry import Workers, are_close

_MAX_ROWS = 256
_OTHER_SCALE = math.e / 2  # each point is read twice, with other rounding errors
_PARTS = (
    "it compresses parts of a vector, or several vectors as one, so one coordinate "
    "does not stand for all. If it has the argument, pass plan='all_gather'"
)
_CONSTANT = (
    "a coordinate with only zeros does not stay zero, so it adds a constant or a NaN, "
    "or its state starts with one"
)


class TooLargeError(NoPredictionError):
    """A proof would take many minutes."""


class Source(NamedTuple):
    """Where an input comes from.

    Attributes:
        worker: who computes it.
        compressors: the class of a compression; ``None`` for a gradient.
        key: a number that compressions with the same random keys share.
        sides: those of the step's coins on which it is used.
    """

    worker: int
    compressors: Compressors | None
    key: int
    sides: frozenset[int] = frozenset()


class Step(NamedTuple):
    """A step with k inputs, of which the first are the gradients at the models.

    Attributes:
        matrices: [sides, m, m + k], the new state from the state and the inputs.
        probabilities: [sides]. A step without a coin has one side.
        queries: [k, m + k].
        sources: [k].
    """

    matrices: np.ndarray
    probabilities: np.ndarray
    queries: np.ndarray
    sources: list[Source]

    def equals(self, other: "Step", tolerance: float = 1e-13) -> bool:
        """Return whether two steps differ only by rounding."""
        a, b = (np.vstack([*step.matrices, step.queries]) for step in (self, other))
        return (
            (self.sources, self.matrices.shape) == (other.sources, other.matrices.shape)
            and np.allclose(self.probabilities, other.probabilities, 0, tolerance)
            and are_close(a, b, tolerance)
        )


Layout = dict[int, Blocks]
"""For each leaf of ``(params, state)`` that is data, the coordinates that it holds."""


def read(program: Program, workers: Workers, count: int) -> tuple[list[Step], Layout]:
    """Return ``init``, as a step from the models, and then the first steps."""
    models = [Blocks.of_leaf(i, x.shape) for i, x in enumerate(program.params)]
    start = _Run(models, workers)
    leaves = clock.start(program, [*map(start.fresh, models)])
    start.results = {i: Blocks.of(leaves[i]) for i in program.data}
    layout = {i: _by_worker(x) for i, x in start.results.items()}
    runs = [[start]]
    while len(runs) <= count:
        runs.append([])
        for side in coins.sides():
            run = _Run(models, workers)
            run.step(program, leaves, layout, side)
            runs[-1].append(run)
        leaves = runs[-1][0].leaves
        if _grow(layout, runs[-1]):  # a part of the state held only zeros so far
            del runs[1:]
            leaves = clock.start(program)
    keys = _Keys()
    return [_joined(sides, layout, keys) for sides in runs], layout


def places(x: Blocks) -> Iterator[tuple[tuple[int, ...], int]]:
    """Yield each block of data on a worker, and the model's leaf that it serves."""
    for index in map(tuple, np.argwhere(x.origins[0] >= 0).tolist()):
        yield index, int(x.origins[0, *index]) // LEAF


def _by_worker(x: Blocks) -> Blocks:
    """Give each worker's copy of each vector its own block."""
    x = x.merged().cut(0)
    for axis, stride in enumerate(x.strides):
        x = x.cut(axis) if not stride and x.spans(axis) else x
    origins = np.broadcast_to(blocks.common_origins(x.origins), x.origins.shape)
    return dataclasses.replace(x, origins=origins)


def _laid_out(x: Blocks, like: Blocks) -> Blocks:
    """Return x with the edges and coordinates of both."""
    return blocks.combined(lambda values, _: values, [x, like])


def _grow(layout: Layout, runs: Sequence["_Run"]) -> bool:
    """Add the coordinates that steps have stored, and return whether there are any."""
    has_grown = False
    for i, result in (pair for run in runs for pair in run.results.items()):
        old = layout[i]
        new = layout[i] = _by_worker(_laid_out(old, result))
        has_grown |= new.edges != old.edges or (new.origins != old.origins).any()
    return bool(has_grown)


@dataclasses.dataclass(eq=False)
class _Call:
    """A gradient or a compression, with the workers' keys [n, ...]."""

    compressors: Compressors | None
    keys: np.ndarray
    leaves: list[int]


class _Run:
    """One side of a step, in which each stored vector and input gets new points."""

    def __init__(self, models: list[Blocks], workers: Workers):
        self.models = models
        self.workers = workers
        self.side = next(coins.sides())
        self.leaves: list[Any] = []
        self.results: Layout = {}
        self._vectors = [0] * len(models)
        self._queries: list[list[tuple[_Call, np.ndarray]]] = [[] for _ in models]

    def step(
        self, program: Program, leaves: list[Any], layout: Layout, side: coins.Side
    ) -> None:
        leaves = [
            self.fresh(layout[i]) if i in layout else x for i, x in enumerate(leaves)
        ]
        gradients = self._gradients(leaves[: len(self.models)], self.models)
        self.side = side
        self.leaves = clock.step(program, leaves, gradients, self._ask, side)
        self.results = {i: Blocks.of(self.leaves[i]).merged() for i in layout}

    def fresh(self, like: Blocks, refusal: str = UNLIKE) -> Blocks:
        """Return an array in which each vector is a new variable."""
        points = np.kron(self.workers.points, [1, _OTHER_SCALE])
        count = points.shape[1]
        columns = {}
        for index, leaf in places(like):
            pairs = zip(like.edges[1:], index, strict=True)
            size = math.prod(edges[k + 1] - edges[k] for edges, k in pairs)
            if size != math.prod(self.models[leaf].shape[1:]):
                raise NoPredictionError(refusal)
            columns[index] = 1 + count * self._vectors[leaf]
            self._vectors[leaf] += 1
        end = max(columns.values(), default=0) + count
        if end > 1 + 2 * _MAX_ROWS:
            raise TooLargeError(
                f"it is too large. A step has more than {_MAX_ROWS} stored vectors, "
                "gradients and compressions"
            )
        values = np.zeros((*like.origins.shape, end))
        for index, column in columns.items():
            values[:, *index, column : column + count] = points
        return like.with_values(values)

    def _ask(
        self, compressors: Compressors | None, keys: np.ndarray, vectors: list[Any]
    ) -> list[Blocks]:
        xs = [*map(Blocks.of, vectors)]
        if compressors:
            return [self._compressed(compressors, keys, *xs)]
        likes = [  # under a further vmap there are several gradients
            model.broadcast(x.shape, [0, *range(keys.ndim - 1, len(x.shape))])
            for model, x in zip(self.models, xs, strict=True)
        ]
        return self._gradients(xs, likes)

    def _gradients(self, points: list[Blocks], likes: list[Blocks]) -> list[Blocks]:
        points = [
            _by_worker(_laid_out(*pair)) for pair in zip(points, likes, strict=True)
        ]
        gradients = [*map(self.fresh, points)]
        for same in zip(*map(places, points), strict=True):
            call = _Call(None, np.zeros(0), [leaf for _, leaf in same])
            for index, leaf in same:
                self._queries[leaf].append((call, points[leaf].values[:, *index]))
        return gradients

    def _compressed(
        self, compressors: Compressors, keys: np.ndarray, x: Blocks
    ) -> Blocks:
        x = _by_worker(x)
        for axis in range(1, keys.ndim - 1):
            x = x.cut(axis)
        if x.values[..., 0].any():
            raise NoPredictionError(_CONSTANT)
        errors = self.fresh(x, _PARTS)
        calls = {
            row: _Call(
                compressors, keys[:, *row], (x.origins[0, *row] // LEAF).tolist()
            )
            for row in np.ndindex(keys.shape[1:-1])
        }
        for index, leaf in places(x):
            self._queries[leaf].append((calls[index[:-1]], x.values[:, *index]))
        return blocks.combined(np.add, [x, errors])

    def as_step(self, layout: Layout, keys: "_Keys") -> Step:
        """Return the step that all leaves have."""
        stored: list[list[np.ndarray]] = [[] for _ in self.models]
        for i, like in layout.items():
            x = _laid_out(self.results[i], like)
            if x.values[..., 0].any() or not np.isfinite(x.values).all():
                raise NoPredictionError(_CONSTANT)
            if x.edges != like.edges:
                raise NoPredictionError(UNLIKE)
            for index, leaf in places(like):
                stored[leaf].append(x.values[:, *index])
        matrices, calls = zip(
            *map(self._of_leaf, range(len(stored)), stored), strict=True
        )
        for matrix, of_leaf in zip(matrices, calls, strict=True):
            if (
                [c.compressors for c in of_leaf] != [c.compressors for c in calls[0]]
                or matrix.shape != matrices[0].shape
                or not are_close(matrix, matrices[0])
            ):
                raise NoPredictionError(f"{UNLIKE}: its leaves get different steps")
        sources = []
        for same in zip(*calls, strict=True):
            parts = list(dict.fromkeys(same))  # such as one for each bucket
            if sum(len(call.leaves) for call in parts) != len(stored):
                raise NoPredictionError(_PARTS if parts[0].compressors else UNLIKE)
            sources += keys.sources(parts, self.workers)
        matrix, queries = np.split(matrices[0], [len(stored[0]) * self.workers.count])
        return Step(matrix[None], np.ones(1), queries, sources)

    def _of_leaf(
        self, leaf: int, stored: list[np.ndarray]
    ) -> tuple[np.ndarray, list[_Call]]:
        """Return the rows of the new state and of the queries, and their calls."""
        count = self.workers.count
        queries = self._queries[leaf]
        width = 1 + 2 * count * self._vectors[leaf]
        vectors = [*stored, *(query for _, query in queries)]
        results = np.array([blocks.widened(x[:, :width], width) for x in vectors])
        slopes = _without_noise(results[..., 1::2], results[..., 2::2] / _OTHER_SCALE)
        if not queries:
            return self.workers.rows(slopes), []
        # Under vmap every branch runs, so some inputs have no effect.
        reads = slopes.reshape(len(vectors), -1, len(vectors), count)
        is_kept = np.arange(len(vectors)) <= len(stored)
        for j in reversed(range(len(stored) + 1, len(vectors))):
            is_kept[j] = reads[is_kept, :, j].any()
        if results[is_kept, :, 0].any():
            raise NoPredictionError(_CONSTANT)
        matrix = self.workers.rows(slopes[is_kept][..., is_kept.repeat(count)])
        return matrix, [queries[j][0] for j in np.flatnonzero(is_kept[len(stored) :])]


def _without_noise(slopes: np.ndarray, again: np.ndarray) -> np.ndarray:
    """Remove what is zero in exact arithmetic, such as a stored rounding error.

    Size alone cannot tell it from a faint term, but that is the same in both readings.
    """
    sizes = abs(slopes)
    is_faint = sizes < 1e-14 * sizes.max((0, 1))
    is_noise = abs(slopes - again) > np.where(is_faint, 1e-9, 1e-2) * sizes
    return np.where(is_noise, 0, slopes)


class _Keys:
    """Numbers the random keys of a run, and refuses draws that share only some."""

    def __init__(self):
        self._numbers: dict[Hashable, int] = {}
        self._users: dict[bytes, tuple[Hashable, str]] = {}

    def claim(self, keys: Iterable[bytes], user: Hashable, refusal: str) -> None:
        """Note who uses keys. One that must be alone in this gives a refusal."""
        for key in keys:
            earlier, its_refusal = self._users.setdefault(key, (user, refusal))
            if earlier != user and (refusal or its_refusal):
                raise NoPredictionError(refusal or its_refusal)

    def sources(self, parts: list[_Call], workers: Workers) -> list[Source]:
        """Return each worker's source for an input that these calls make together."""
        compressors = parts[0].compressors
        if not compressors:
            return [Source(i, None, 0) for i in range(workers.count)]
        refusal = clock.SAME_KEY if compressors.needs_fresh_keys else ""
        keys = np.stack([call.keys for call in parts], 1)
        users: list[Hashable] = [of_worker.tobytes() for of_worker in keys]
        if workers.is_reduced and len(set(users)) > 1:
            together = keys.tobytes()
            users = [(together, i) for i in range(workers.n)]
        for user, of_worker in zip(users, keys, strict=True):
            self.claim(
                (key.tobytes() for key in of_worker), (compressors, user), refusal
            )
        return [
            Source(i, compressors, self._numbers.setdefault(user, len(self._numbers)))
            for i, user in enumerate(users[: workers.count])
        ]


def _joined(runs: list[_Run], layout: Layout, keys: _Keys) -> Step:
    """Return one step with the distinct sides, and with the inputs of all of them."""
    sides: list[Step] = []
    probabilities = np.zeros(len(runs))
    for run in runs:
        step = run.as_step(layout, keys)
        same = next(
            (k for k, side in enumerate(sides) if side.equals(step)), len(sides)
        )
        sides += [step] if same == len(sides) else []
        probabilities[same] += run.side.probability
    if len(sides) > 1:
        for coin in {coin for run in runs for coin in run.side.ranges}:
            keys.claim([coin.key], object(), clock.SAME_COIN)
    m = sides[0].matrices.shape[2] - len(sides[0].sources)
    unit = np.eye(m + sum(len(side.sources) for side in sides))
    inputs: dict[tuple[Source, tuple[float, ...]], set[int]] = {}
    matrices = []
    for k, side in enumerate(sides):
        columns = list(range(m))
        for source, query in zip(side.sources, side.queries, strict=True):
            name = source, tuple(query[: len(columns)] @ unit[columns])
            inputs.setdefault(name, set()).add(k)
            columns.append(m + list(inputs).index(name))
        matrices.append(side.matrices[0] @ unit[columns])
    width = m + len(inputs)
    return Step(
        np.array(matrices)[..., :width],
        probabilities[: len(sides)],
        np.reshape([query[:width] for _, query in inputs], (-1, width)),
        [
            source._replace(sides=frozenset(used))
            for (source, _), used in inputs.items()
        ],
    )
