"""Partition the training samples among the clients."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from bagua_jax._internal.warning import warn
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Conditions, names, sharding
from bagua_jax.experiments._setup.data import inputs, split_seed
from bagua_jax.experiments.config.messages import ConfigError, describe_exception, quote
from bagua_jax.experiments.tasks._owners import clients_of, owners_of
from bagua_jax.experiments.tasks.data import Data, generator, shard

_LEAST_SAMPLES = 10  # NIID-Bench draws again until every client has this many
_MAX_DRAWS = 1_000
_MAX_SHARES = 2 * 10**7  # random numbers in all draws: a few seconds


def split(run: Conditions, data: Data) -> list[np.ndarray]:
    """Return the indices of each client's samples, by the config's ``sharding``.

    ``dirichlet_classes`` gives no more to a client that has its even share of all
    samples. It draws again until all clients have 10 samples, up to 1,000 times.
    For equal parts, ``libsvm`` repeats a few samples at half weight instead of leaving
    some out, so its ``data.train`` has more rows than its file. A single worker gets
    the samples of all natural clients.

    Raises:
        ConfigError: if the data cannot be split so, or a custom split has an empty
            client, a wrong number of clients, or an index out of range.
    """
    rule, number = sharding.read(run.sharding)
    labels, n = np.asarray(data.labels), run.workers
    seed = split_seed.of_partition(run)
    match rule:
        case "own":
            parts = _call(run, data, seed)
            if n == 1 < len(parts):  # the function has fixed clients
                parts = [np.concatenate(parts)]
            return _checked(parts, run, len(labels))
        case "natural" if n == 1 and owners_of(data) is not None:
            return [np.arange(len(labels))]
        case "natural":
            return _by_owner(data, n)
        case "dirichlet_classes":
            return _by_class(labels, n, number, seed)
        case "shards":
            return _sorted_shards(labels, n, int(number), seed)
    return [*shard(data.labels, n, "iid" if rule == "balanced" else run.sharding, seed)]


def title_of(runs: Sequence[Conditions]) -> str:
    """Return the title of some runs' task; that of a table counts each unused row."""
    title = inputs.task_of(runs[0]).title
    if tasks._read_name(runs[0].task).name != "table":
        return title
    rows = len(inputs.data_of(runs[0]).labels)
    equal = {x.workers for x in runs if sharding.read(x.sharding)[0] in sharding.EQUAL}
    for n in sorted(n for n in equal if rows % n):
        title += f"; {n:,} equal parts leave out {rows % n:,} of {rows:,} training rows"
    return title


def can_pool(config: Conditions) -> bool:
    """Return whether a single worker gets as much of the data as all workers do."""

    def share(run: Conditions) -> float:
        data = inputs.data_of(run)
        return len(np.unique(np.concatenate(split(run, data)))) / len(data.labels)

    alone = Conditions(
        config.experiment,
        config.task,
        workers=1,
        sharding=config.sharding,
        compute=config.compute,
        seed=config.seed,
    )
    of_all = share(config)
    try:
        return share(alone) >= of_all
    except ConfigError:  # the function needs several workers
        return False


def _grouped(owners: np.ndarray) -> list[np.ndarray]:
    order = np.argsort(owners, kind="stable")
    return np.split(order, np.cumsum(np.bincount(owners))[:-1])


def _by_owner(data: Data, n: int) -> list[np.ndarray]:
    if (owners := owners_of(data)) is None:
        raise ConfigError(
            "sharding: natural needs the owner of each sample, and this task has none. "
            "Give clients= to table or from_model, or write sharding: module:function."
        )
    if len(parts := _grouped(owners)) != n:
        clients = clients_of(data)
        named = f" They are {quote(clients.names[: len(parts)])}." if clients else ""
        raise ConfigError(
            f"workers: with sharding: natural it is the number of the data's clients; "
            f"got {n}.{named} Write workers: {len(parts)}."
        )
    return parts


def _by_class(labels: np.ndarray, n: int, alpha: float, seed: int) -> list[np.ndarray]:
    """Divide each class by shares from Dir(alpha), as Li et al., arXiv 2102.02079."""
    rng = generator(seed, "classes")
    classes = _grouped(np.unique(labels, return_inverse=True)[1])

    def draw() -> np.ndarray:
        """Return the samples of each class and client."""
        counts, sizes = [], np.zeros(n, int)
        for members in classes:
            shares = rng.dirichlet(np.full(n, alpha)) + 1e-300
            ends = np.cumsum(shares * (sizes < len(labels) / n))  # full ones get none
            cuts = (ends / ends[-1] * len(members)).astype(int)
            counts.append(np.diff(cuts, prepend=0))
            sizes += counts[-1]
        return np.array(counts)

    counts = draw()
    for _ in range(min(_MAX_DRAWS, _MAX_SHARES // counts.size)):
        if counts.sum(0).min() >= _LEAST_SAMPLES:
            break
        counts = max(counts, draw(), key=lambda x: x.sum(0).min())
    if (least := counts.sum(0).min()) < _LEAST_SAMPLES:
        message = (
            f"sharding: no draw of dirichlet_classes({alpha:g}) gives each of {n:,} "
            f"clients {_LEAST_SAMPLES} of the {len(labels):,} samples; in the best one "
            f"a client has {least}. Use fewer workers, or a larger alpha."
        )
        if not least:
            raise ConfigError(message)
        warn(message)
    owners = np.empty(len(labels), int)
    for members, row in zip(classes, counts, strict=True):
        owners[rng.permutation(members)] = np.repeat(np.arange(n), row)
    return _grouped(owners)


def _sorted_shards(labels: np.ndarray, n: int, k: int, seed: int) -> list[np.ndarray]:
    """Sort by label, and deal k of n k shards: McMahan et al., arXiv 1602.05629."""
    if n * k > len(labels):
        raise ConfigError(
            f"sharding: {n:,} clients with {k:,} shards need {n * k:,} samples, and "
            f"there are {len(labels):,}. Use fewer workers or shards."
        )
    shards = np.array_split(np.argsort(labels, kind="stable"), n * k)
    hands = generator(seed, "shards").permutation(n * k).reshape(n, k)
    return [np.concatenate([shards[i] for i in hand]) for hand in hands]


def _call(run: Conditions, data: Data, seed: int) -> Any:
    name, given = names.read_call(run.sharding, {"iid": None}, "sharding")
    function = names.find(name, {}, "split", "sharding")
    try:
        further = dict([*names.signature(function).items()][3:])
        given = names.bind(name, further, given, "sharding")
        parts = function(data, run.workers, seed, **given)
        if isinstance(parts, Mapping):
            parts = [parts[key] for key in sorted(parts)]
        return [np.asarray(sorted(x) if isinstance(x, set) else x) for x in parts]
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(
            f"sharding: {name}(data, workers, seed) must return an array of indices "
            f"for each client, and failed: {describe_exception(error)}."
        ) from error


def _checked(parts: list[np.ndarray], run: Conditions, count: int) -> list[np.ndarray]:
    where = f"sharding: {run.sharding}"
    if len(parts) != run.workers:
        raise ConfigError(
            f"{where} returned {len(parts):,} clients, and workers is {run.workers:,}. "
            "Return one array of indices for each worker."
        )
    for client, part in enumerate(parts):
        if not part.size:
            raise ConfigError(
                f"{where} leaves client {client} empty. Give each at least one sample."
            )
        if part.ndim != 1 or part.dtype.kind not in "iu":
            raise ConfigError(
                f"{where} must give client {client} a vector of integer indices; got "
                f"{part.dtype} of shape {part.shape}. For a mask, use np.flatnonzero."
            )
        for index in part[(part < 0) | (part >= count)][:1]:
            raise ConfigError(
                f"{where} gives client {client} the index {index}, which is out of "
                f"range. Use the rows of data.train, from 0 to {count - 1}."
            )
    return [part.astype(np.int64) for part in parts]
