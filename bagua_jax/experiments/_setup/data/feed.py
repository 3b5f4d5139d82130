"""The batches of a run."""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.experiments._config import Conditions, ConfigError, sharding
from bagua_jax.experiments._setup.data import cohorts, partitions, split_seed
from bagua_jax.experiments.tasks._from_loss import ProblemData
from bagua_jax.experiments.tasks._tokens import tokens_of
from bagua_jax.experiments.tasks.data import Data, Shards, generator, shard

_MAX_SHARED = 4_096  # samples up to which `Shards` draws all orders once for a sweep


class Padded(NamedTuple):
    """All samples of clients of different sizes, filled up with their own.

    Attributes:
        rows: leaves [..., S, ...], as in a batch.
        mask: [..., S] bool, false for the filling.
    """

    rows: Any
    mask: Any


class Feed(NamedTuple):
    """The training data of all clients, and the order in which they use it.

    Attributes:
        run: the run.
        train: tree of arrays with N samples along the leading axis.
        members: the sample indices of each of the n clients.
        sizes: [n] their lengths.
        batch_size: B, samples per client and step.
        draw: ``(step, clients) -> [m, B]`` sample indices; ``None`` if every batch has
            all samples of its client, in the same order.
        first: steps that earlier runs have taken; their batches are skipped.
        tokens: of every sample, or of each, [N], if the task counts them.
    """

    run: Conditions
    train: Any
    members: Sequence[np.ndarray]
    sizes: np.ndarray
    batch_size: int
    draw: Callable[[int, Any], np.ndarray] | None
    first: int = 0
    tokens: int | np.ndarray | None = None

    @property
    def is_equal(self) -> bool:
        """Whether all clients have equally many samples."""
        return bool(self.sizes.min() == self.sizes.max())

    def of_clients(self) -> np.ndarray:
        """Return the samples or the tokens that each client has, [n]."""
        if isinstance(self.tokens, np.ndarray):
            return np.array([self.tokens[own].sum() for own in self.members])
        return self.sizes * (self.tokens or 1)

    def indices(self, step: int, clients: Any = slice(None)) -> np.ndarray:
        """Return the samples of the step after ``step``: [m, B]."""
        if self.draw is None:
            return self._filled(clients, self.batch_size)
        return self.draw(self.first + step, clients)

    def batch(self, step: int, clients: Any = slice(None)) -> Any:
        """Return the batches of the step after ``step``: leaves [m, B, ...]."""
        if self.draw is None:
            return self.whole(clients)
        return self.take(self.indices(step, clients))

    def whole(self, clients: Any = slice(None), size: int = 0) -> Any:
        """Return all samples of some clients; :class:`Padded` if sizes differ."""
        size = size or int(self.sizes.max())
        rows = self.take(self._filled(clients, size))
        if self.is_equal:
            return rows
        return Padded(rows, np.arange(size) < self.sizes[clients][:, None])

    def take(self, indices: np.ndarray) -> Any:
        """Return samples by their indices."""
        return jax.tree.map(lambda x: x[indices], self.train)

    def _filled(self, clients: Any, size: int) -> np.ndarray:
        who = _listed(clients, len(self.members))
        return np.array([np.resize(self.members[i], size) for i in who])

    def local_steps(self, clients: Any) -> np.ndarray:
        """Return the steps of clients in a round of ``local_epochs``."""
        return -(-self.sizes[clients] // self.batch_size) * (self.run.local_epochs or 1)

    def local_batches(self, number: int, client: int) -> Iterator[Any]:
        """Yield a client's batches, leaves [B, ...], in a round of ``local_epochs``.

        Each epoch has a new order. Its last batch is filled from the start of it.
        """
        own, epochs = self.members[client], self.run.local_epochs or 1
        if self.draw is None:
            size = self.full_length(len(own))
            batch = jax.tree.map(lambda x: x[0], self.whole([client], size))
            yield from [batch] * epochs
            return
        rng = generator(self.run.seed, "epochs", self.first + number, client)
        shape = -(-len(own) // self.batch_size), self.batch_size
        for _ in range(epochs):
            yield from map(self.take, np.resize(rng.permutation(own), shape))

    def full_length(self, samples: int) -> int:
        """Round a full batch up to a power of two, because each shape is compiled."""
        return min(1 << (samples - 1).bit_length(), self.batch_size)

    def one_of_each_shape(self) -> list[int]:
        """Return a client for each shape that :meth:`local_batches` yields."""
        if self.draw:
            return [0]
        sizes = enumerate(self.sizes.tolist())
        return [*{(size - 1).bit_length(): client for client, size in sizes}.values()]

    @property
    def steps_per_epoch(self) -> float:
        """Steps in which as many samples are used as all clients have."""
        each = float(self.sizes.mean()) / self.batch_size if self.draw else 1.0
        return each * self.run.workers / self.run.taking

    def epochs(self, steps: int) -> float:
        """Return the passes over all clients' samples in a run's first steps."""
        if not self.run.local_epochs:
            return steps / self.steps_per_epoch
        rounds = (cohorts.of_round(self.run, k, self.first) for k in range(steps))
        used = sum(self.sizes[who].sum() for who in rounds)
        return float(self.run.local_epochs * used / self.sizes.sum())


def feed(run: Conditions, data: Data, *, order_matters: bool = False) -> Feed:
    """Partition a task's data as a config says.

    Args:
        run: the run, or its experiment.
        data: data of the task.
        order_matters: whether to shuffle a batch that happens to hold a whole shard.

    Raises:
        ConfigError: if the data cannot be split so, or a batch is larger than one of
            equal shards.
    """
    return _partitioned(run, data, order_matters)._replace(tokens=tokens_of(data))


def _partitioned(run: Conditions, data: Data, order_matters: bool) -> Feed:
    if isinstance(data, ProblemData):
        return _of_problem(run, data)
    if sharding.read(run.sharding)[0] in sharding.EQUAL and not run.local_epochs:
        return _of_equal_shards(run, data, order_matters)
    members = partitions.split(run, data)
    sizes = np.array([len(own) for own in members])
    if run.samples == "full":
        return Feed(run, data.train, members, sizes, int(sizes.max()), None)
    draw = _cycling(run, members, run.samples, sizes)
    return Feed(run, data.train, members, sizes, run.samples, draw)


def _of_problem(run: Conditions, data: ProblemData) -> Feed:
    """Feed each worker its own rows, drawn with replacement as in ``theory``."""
    has_rows = run.workers in (1, data.fields["workers"])  # one worker has all
    if not has_rows or run.sharding != data.fields["sharding"]:
        stated = ", ".join(f"{name}: {x}" for name, x in data.fields.items())
        raise ConfigError(
            f"task: a problem states which rows each worker has; got workers: "
            f"{run.workers} and sharding: {run.sharding}. Write {stated}; or make the "
            "problem with another split."
        )
    members = np.array(partitions.split(run, data))
    n, samples = members.shape
    sizes = np.full(n, samples)
    size = run.samples
    if size == "full":
        return Feed(run, data.train, [*members], sizes, samples, None)
    workers = np.arange(n)[:, None]

    def draw(step: int, clients: Any) -> np.ndarray:
        places = generator(run.seed, "draw", step).integers(samples, size=(n, size))
        return members[workers, places][clients]

    return Feed(run, data.train, [*members], sizes, size, draw)


def _of_equal_shards(run: Conditions, data: Data, order_matters: bool) -> Feed:
    """Feed equal shards, whose epochs skip the samples that fill no batch."""
    shards = Shards.deal(data, run.workers, run.sharding, run.samples, run.seed)
    size, is_balanced = shards.batch_size, run.sharding == "balanced"
    is_streamed = isinstance(shards.members[0], range)  # its order is made on demand
    seed = split_seed.of_partition(run)
    if seed != run.seed and not (is_balanced or is_streamed):  # these draw only orders
        owned = shard(data.labels, run.workers, run.sharding, seed)
        shards = Shards.seeded(data.train, owned, size, run.seed)
    members, sizes = [*shards.members], np.full(run.workers, len(shards.members[0]))
    if size == sizes[0] and not is_balanced:
        if run.samples == "full" or not order_matters:
            return Feed(run, shards.train, members, sizes, size, None)
        shards = Shards.seeded(*shards[:3], run.seed)
    draw: Any = lambda step, clients: shards.indices(step)[clients]  # noqa: E731
    if (
        run.is_sampled
        and not (is_balanced or is_streamed)
        and sizes.sum() > _MAX_SHARED
    ):
        # The same batches, without an order for each absent client.
        draw = _cycling(run, members, size, sizes // size * size)
    return Feed(run, shards.train, members, sizes, size, draw)


def _cycling(
    run: Conditions, members: Sequence[np.ndarray], size: int, used: np.ndarray
) -> Callable[[int, Any], np.ndarray]:
    """Cut each client's epochs, of ``used`` shuffled samples each, into batches."""

    @functools.lru_cache(2 * run.taking)
    def order(client: int, epoch: int) -> np.ndarray:
        own, rng = members[client], generator(run.seed, "order", epoch, client)
        return own[rng.permutation(len(own))[: used[client]]]

    def batch(step: int, client: int) -> np.ndarray:
        epoch, start = divmod(step * size, int(used[client]))
        rows = order(client, epoch)[start : start + size]
        while len(rows) < size:
            epoch += 1
            rows = np.append(rows, order(client, epoch)[: size - len(rows)])
        return rows

    return lambda step, clients: np.array(
        [batch(step, int(i)) for i in _listed(clients, len(members))]
    )


def _listed(clients: Any, n: int) -> Any:
    return range(n)[clients] if isinstance(clients, slice) else clients
