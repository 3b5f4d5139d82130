"""Score a run whose clients have their own models; see ``_setup.personal``.

If the test rows have clients, each is scored by the model of its client. Otherwise each
metric is the mean over the clients' models. No average of models is ever scored.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.experiments._config import ConfigError, Run, sharding
from bagua_jax.experiments._setup import personal, server
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step import evaluation, float64
from bagua_jax.experiments._step.devices import to_host
from bagua_jax.experiments.tasks import Data, Task, _chunks, _owners, _scores
from bagua_jax.experiments.tasks._supervised import Evaluation
from bagua_jax.training._per_worker import convolutions
from bagua_jax.training._rows.samples import dependence

type Model = Any  # (params, model state); a part has None for the other leaves

NOBODY = -1
"""The worker of a client without training rows. It has the model of the start."""
_MAX_BYTES = 2**26  # of the own leaves that are copied at once


class Models(NamedTuple):
    """The models of a run's n workers.

    Attributes:
        shared: the leaves that all have.
        own: takes [k] workers, and returns their other leaves, [k, ...] on the host.
        trained: the workers that have had a turn. All others have :data:`NOBODY`'s.
    """

    shared: Model
    own: Callable[[np.ndarray], Model]
    trained: np.ndarray

    def in_parts(self, workers: np.ndarray) -> Iterator[tuple[np.ndarray, Model]]:
        """Yield places in ``workers`` and their own leaves, a few at a time."""
        each = sum(x.nbytes for x in jax.tree.leaves(self.own(workers[:1])))
        parts = min(len(workers), math.ceil(len(workers) * each / _MAX_BYTES))
        for places in np.array_split(np.arange(len(workers)), max(1, parts)):
            yield places, self.own(workers[places])


def _joined(shared: Model, own: Model) -> Model:
    return jax.tree.map(
        lambda x, y: y if x is None else x, shared, own, is_leaf=lambda x: x is None
    )


@dataclasses.dataclass(frozen=True)
class Holders:
    """Which worker holds the model of each client.

    Attributes:
        names: the clients' ids. If the workers do not consist of the task's clients,
            these are the workers' numbers.
        workers: [clients] int; :data:`NOBODY` for a client without training rows.
        of_test: [N] the worker of each test row; ``None`` if the rows have none.
        has_clients: whether the names are those of the task's clients.
    """

    names: list[_owners.Name]
    workers: np.ndarray
    of_test: np.ndarray | None = None
    has_clients: bool = False

    @classmethod
    def of(cls, feed: Feed, data: Data) -> "Holders":
        """Give each client the worker that has all its training rows."""
        count = len(feed.sizes)
        numbered = cls([*range(count)], np.arange(count))
        owners = _owners.owners_of(data)
        names = _owners.names_of(data)
        is_chosen = sharding.read(feed.run.sharding)[0] in ("natural", "own")
        if owners is None or not (names and is_chosen):
            return numbered
        used = owners[np.concatenate(feed.members)]
        users = np.arange(count).repeat(feed.sizes)
        workers = np.full(len(names), NOBODY)
        workers[used] = users
        if (workers[used] != users).any():  # the split has divided a client
            return numbered
        tested = _owners.clients_of(data)
        return cls(names, workers, tested and workers[tested.of_test], True)

    def by_name(self) -> dict[_owners.Name, int]:
        """Return the worker of each client, for JSON."""
        names = _owners.for_json(self.names)
        return dict(zip(names, self.workers.tolist(), strict=True))

    def summary(self, trained: np.ndarray) -> dict[str, Any]:
        """Say how the models are scored, and name the clients that never trained."""
        has_rows = self.workers != NOBODY
        masks = {
            "without_rows": ~has_rows,
            "without_turn": has_rows & ~np.isin(self.workers, trained),
        }
        names = _owners.for_json(self.names)
        lists = {k: [names[i] for i in np.flatnonzero(x)] for k, x in masks.items()}
        return {"by_client": self.of_test is not None, **lists}


class Scorer:
    """Scores the own models of one run.

    Raises:
        ConfigError: if the test rows have clients, and cannot be scored apart.
    """

    def __init__(self, run: Run, task: Task, feed: Feed, data: Data):
        self.holders = Holders.of(feed, data)
        self._run = run
        self._start: Model = None
        self._blocks: list[_Blocks] = []
        if (of_test := self.holders.of_test) is None:
            return
        has_ancestor = bool(run.start_from or run.resume_from)
        if NOBODY in of_test and has_ancestor and not server.has_server(run):
            raise ConfigError(
                f"algorithms.{run.label}: some test rows are of clients without "
                "training rows. They keep the model of the start, which only a server "
                "stores. Write participation: 1.0."
            )
        self._task = _chunks.limited(task, feed.batch_size // run.accumulate)
        self._blocks = _blocks_of(run, self._task, of_test, data.test)

    def begin(self, rows: Model) -> None:
        """Take the first models [n, ...] of workers that have no server."""
        self._start = jax.tree.map(lambda x: to_host(x)[0].copy(), rows)

    def of_workers(self, rows: Model) -> Models:
        """Wrap their later models."""
        rows = jax.tree.map(to_host, rows)

        def own(workers: np.ndarray) -> Model:
            def take(x: np.ndarray, first: np.ndarray) -> np.ndarray:
                taken = x[workers]
                taken[workers == NOBODY] = first
                return taken

            return jax.tree.map(take, rows, self._start)

        shared = jax.tree.map(lambda _: None, rows)
        return Models(shared, own, np.arange(self._run.workers))

    def measure(
        self,
        judge: Callable[..., dict],
        models: Models,
        test: Any,
        *,
        each_worker: bool,
        is_rising: bool,
        loss: float,
        by_client: _scores.ByClient,
    ) -> dict[str, Any]:
        """Return the metrics of ``evaluation.measure``, whose arguments these are."""
        test = jax.device_put(test)
        models = models._replace(shared=jax.device_put(models.shared))
        of_workers = {}
        if self._blocks:
            metrics, scores = self._of_own_rows(models, test)
        else:
            each, scores = self._of_all_rows(models, judge, test)
            metrics = {k: float(np.mean([x[k] for x in each])) for k in each[0]}
            of_workers = evaluation.of_workers(each) if each_worker else {}
        metrics |= evaluation.of_clients(by_client, scores)
        distance = _distance(models, self._run.workers)
        metrics = evaluation.without_undefined(
            metrics, (models.shared, distance), is_rising=is_rising, loss=loss
        )
        return metrics | of_workers | {"consensus/distance_sq": distance}

    def _of_own_rows(
        self, models: Models, test: Any
    ) -> tuple[dict[str, float], _scores.Scores]:
        of_blocks, summarize = _compiled(self._task)
        results = None
        for blocks in self._blocks:
            for places, own in models.in_parts(blocks.workers):
                rows = blocks.rows[places]
                parts = jax.device_get(of_blocks(models.shared, own, rows, test))
                if results is None:
                    results = jax.tree.map(_empty, blocks.shapes)
                put = functools.partial(_put, rows)
                jax.tree.map(put, results, parts, blocks.axes)
        means, scores = summarize(results, test)
        return evaluation.numbers(means, scores), scores

    def _of_all_rows(
        self, models: Models, judge: Callable[..., dict], test: Any
    ) -> tuple[list[dict[str, float]], _scores.Scores]:
        """Return the metrics of each worker, and the mean of the sums of each row."""
        workers, counts = _distinct(models, self._run.workers)
        each = []
        sums: Any = None
        for places, own in models.in_parts(workers):
            for i, count in enumerate(counts[places].tolist()):
                row = jax.tree.map(lambda x, i=i: x[i], own)
                params, state = _joined(models.shared, row)
                means, scores = evaluation.split(judge(params, test, state))
                each += [evaluation.numbers(means, scores)] * count
                terms = jax.tree.map(lambda x: np.asarray(x, float), scores.sums)
                sums = sums or jax.tree.map(np.zeros_like, terms)
                sums = jax.tree.map(lambda x, y, k=count: x + k * y, sums, terms)
        return each, _scores.Scores(sums=sums)


def scorer_of(run: Run, task: Task, feed: Feed, data: Data) -> Scorer | None:
    """Return the scorer of a run, if its clients have their own models."""
    return Scorer(run, task, feed, data) if personal.has_own_models(run) else None


def _distinct(models: Models, workers: int) -> tuple[np.ndarray, np.ndarray]:
    """Return a worker for each different model, and how many workers have it."""
    counts = np.ones(len(models.trained), int)
    if not (waiting := workers - len(models.trained)):
        return models.trained, counts
    return np.array([*models.trained, NOBODY]), np.array([*counts, waiting])


def _distance(models: Models, workers: int) -> float:
    """Return the mean squared distance of the workers' parameters from their mean."""
    distinct, counts = _distinct(models, workers)

    def mean(of_leaf: Callable[[int, np.ndarray], np.ndarray]) -> list[np.ndarray]:
        totals: dict[int, np.ndarray] = {}
        for places, (params, _) in models.in_parts(distinct):
            for k, x in enumerate(jax.tree.leaves(params)):
                total = np.einsum("i,i...", counts[places], of_leaf(k, x.astype(float)))
                totals[k] = totals.get(k, 0) + total
        return [x / workers for x in totals.values()]

    origin, _ = models.own(distinct[:1])  # equal models then have exactly 0
    origin = [x.astype(float) for x in jax.tree.leaves(origin)]
    with np.errstate(invalid="ignore", over="ignore"):
        shifts = mean(lambda k, x: x - origin[k])
        squares = mean(lambda k, x: (x - origin[k] - shifts[k]) ** 2)
        return float(sum(x.sum() for x in squares))


# --- each row by the model of its client ---


class _Blocks(NamedTuple):
    """b blocks of B test rows, each of one worker.

    Attributes:
        workers: [b].
        rows: [b, B] indices; a short block repeats its rows.
        shapes: the results of all N rows, as ``Evaluation.of_samples`` returns them.
        axes: the axis of the rows in each of them.
    """

    workers: np.ndarray
    rows: np.ndarray
    shapes: Any
    axes: Any


def _blocks_of(run: Run, task: Task, of_test: np.ndarray, test: Any) -> list[_Blocks]:
    """Cut each worker's rows into blocks. Every length of a block is compiled.

    One length serves all workers, and at most doubles the rows. But if a row's result
    may depend on its batch, each worker's rows are one block.
    """
    evaluate = task.evaluate
    cure = (
        "For the mean of the clients' models, give the task a test set without clients"
    )
    if not isinstance(evaluate, Evaluation):
        raise ConfigError(
            f"algorithms.{run.label}: each test row needs the model of its client, and "
            f"the task's own evaluate takes one model. {cure}."
        )
    model, test = jax.eval_shape(
        lambda test: float64.cast(
            run, (task.params_and_state(jax.random.key(0)), test)
        ),
        test,
    )

    def compute(samples: Any) -> Any:
        params, state = jax.tree.map(lambda x: jax.numpy.zeros_like(x), model)
        return evaluate.of_samples(params, samples, **_given(task, state))

    order = np.argsort(of_test, kind="stable")
    workers, firsts = np.unique(of_test[order], return_index=True)
    length = max(2, math.ceil(len(order) / len(workers)))  # a model may squeeze 1
    is_independent = evaluate.is_independent or not dependence(compute, test, length)
    by_length: dict[int, list[tuple[int, np.ndarray]]] = {}
    for worker, rows in zip(workers.tolist(), np.split(order, firsts[1:]), strict=True):
        size = length if is_independent else max(2, len(rows))
        by_length.setdefault(size, []).extend(
            (worker, np.resize(rows[start : start + size], size))
            for start in range(0, len(rows), size)
        )
    shapes = jax.eval_shape(compute, test)
    size = min(by_length)
    axes = _chunks.sample_axes(compute, test, size)
    if -1 in jax.tree.leaves(axes):
        raise ConfigError(
            f"algorithms.{run.label}: each test row needs the model of its client, and "
            "an output of the model has no axis of samples: "
            f"{jax.tree.map(np.shape, shapes)}. Return one value per sample, and "
            f"reduce them in the loss. {cure}."
        )
    columns = (map(np.array, zip(*x, strict=True)) for x in by_length.values())
    return [_Blocks(holders, rows, shapes, axes) for holders, rows in columns]


def _given(task: Task, state: Any) -> dict[str, Any]:
    return {} if task.init_state is None else {"state": state}


@functools.lru_cache(maxsize=4)
def _compiled(task: Task) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """Return the two halves of a task's evaluation; the first takes many blocks."""
    evaluate = task.evaluate
    assert isinstance(evaluate, Evaluation)

    def of_blocks(shared: Model, own: Model, rows: jax.Array, test: Any) -> Any:
        def of_block(block: tuple[Model, jax.Array]) -> Any:
            params, state = _joined(shared, block[0])
            given = _given(task, state)
            compute = functools.partial(evaluate.of_samples, params, **given)
            return evaluate.results(compute, jax.tree.map(lambda x: x[block[1]], test))

        return jax.lax.map(convolutions.looped(of_block, 1), (own, rows))

    return jax.jit(of_blocks), jax.jit(evaluate.summarize)


def _empty(like: jax.ShapeDtypeStruct) -> np.ndarray:
    return np.empty(like.shape, like.dtype)


def _put(rows: np.ndarray, whole: np.ndarray, parts: np.ndarray, axis: int) -> None:
    np.moveaxis(whole, axis, 0)[rows] = np.moveaxis(parts, axis + 1, 1)
