"""Read the model of a stored run, or return the run to an older version."""

import functools
import logging
import os
import secrets
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax._internal import arguments, precision
from bagua_jax.asynchrony._islands import facts as run_facts
from bagua_jax.asynchrony._islands import model
from bagua_jax.asynchrony._islands.arithmetic import MeanSteps
from bagua_jax.asynchrony._islands.blocks import reopen_blocks
from bagua_jax.asynchrony._islands.facts import Facts
from bagua_jax.asynchrony._islands.members import Members, running
from bagua_jax.asynchrony._islands.outliers import FACTOR
from bagua_jax.asynchrony._islands.records import (
    Damaged,
    Dropped,
    Listing,
    numbered,
    open_for_reading,
    read_fields,
)
from bagua_jax.asynchrony._islands.states import States, places
from bagua_jax.asynchrony._islands.versions import REWOUND, Chain, Rules
from bagua_jax.asynchrony.outer import OuterSteps, on_host
from bagua_jax.asynchrony.stores import Store, until_changed
from bagua_jax.averaging import averaging

_log = logging.getLogger("bagua_jax.asynchrony.islands")
_LEASE_S = 10.0  # the default of `Island`, for a heartbeat that does not state its own
_READER = (1 << 16) - 1  # the number under which a reader follows the records
_CURE = "To save the newest, join with the run's settings, and leave at once"


class Stored(NamedTuple):
    """A model that was read from a store."""

    arrays: dict[str, np.ndarray]  # by path, in float32 or wider
    version: int


class _Fragment(NamedTuple):
    """The arrays of one fragment at a version, and whether the run has no later one."""

    version: int
    leaves: list[np.ndarray]
    is_newest: bool = True


def read_model(
    store: str | os.PathLike[str] | Store,
    like: Any = None,
    *,
    version: int | None = None,
    secret: bytes | None = None,
) -> Any:
    """Read the outer model of a run of islands. Nothing is written to the store.

    The run may be finished, interrupted or active, and its settings are not needed.
    The newest saved state is read, and the moves after it are merged. That is not
    possible with a custom outer optimizer, exchange or compressor, a nested compressor,
    or an aggregator. Such a run can be read only at its saved versions. The last
    learner to leave always saves the newest one.

    Args:
        store: the run's store, as :class:`Island` takes it.
        like: a tree like the learners' parameters, of arrays or
            ``jax.ShapeDtypeStruct``. Paths and shapes must be the run's; the result
            gets its dtypes and shardings.
        version: an older version to read; see ``RunStatus.saved``.
        secret: as in :class:`Island`.

    Returns:
        A tree like ``like``. Without it, NumPy arrays by path, in float32 or wider.

    Raises:
        FileNotFoundError: if the store holds no run.
        ValueError: if ``like`` differs from the run's model, naming the first array
            that does; if the store has no whole state of that version; or if only a
            learner can compute the newest version.

    Example:
        >>> import tempfile
        >>> from bagua_jax.asynchrony import Island
        >>> run, params = tempfile.mkdtemp(), {"w": np.zeros(2, np.float32)}
        >>> plain = {"outer_learning_rate": 1.0, "outer_momentum": 0.0}
        >>> with Island(run, params, local_steps=50, **plain) as island:
        ...     _ = island.step({"w": island.params["w"] + 3})
        >>> read_model(run, params)["w"].tolist()
        [3.0, 3.0]
    """
    found = read_stored(store, like, version, secret, "read_model").arrays
    if like is None:
        return found
    leaves, structure = jax.tree.flatten(like)

    def one(x: np.ndarray, leaf: Any) -> jax.Array:
        x, sharding = x.astype(leaf.dtype), getattr(leaf, "sharding", None)
        if sharding is None or not getattr(leaf, "committed", True):
            return jax.device_put(x)
        return jax.make_array_from_callback(x.shape, sharding, x.__getitem__)

    return structure.unflatten(map(one, found.values(), leaves))


def read_stored(
    where: Any, like: Any, version: int | None, secret: bytes | None, caller: str
) -> Stored:
    """Read a model as :func:`read_model` does, with its version."""
    own = None if like is None else model.arrays_of(like, caller)
    store, facts = open_run(where, secret, caller, own)
    _require_arrays(facts, own, caller)
    arrays, count = facts.arrays, facts.value("fragments")
    store = _Overlay(store)
    if version is not None:
        _return_to(store, facts, arrays, version, caller)
    leaves: dict[int, np.ndarray] = {}
    versions, is_whole = [], True
    is_idle = functools.cache(lambda: running(store, _LEASE_S) is None)
    for p, indices in enumerate(model.divide(arrays, count)):
        part = [arrays[k] for k in indices]
        found = _read_fragment(store, str(p), part, facts, is_idle, caller)
        leaves |= dict(zip(indices, found.leaves, strict=True))
        versions.append(found.version)
        is_whole &= found.is_newest
    if not is_whole or version not in (None, min(versions)):
        wanted = "the newest version" if version is None else f"version {version}"
        raise ValueError(
            f"{caller}: {wanted} is not saved, and only a learner can compute it, "
            "because the run has a custom outer optimizer, exchange or compressor. "
            f"{_CURE}. Or ask for the saved version {min(versions)}, with "
            f"version={min(versions)} or `export --version {min(versions)}`."
        )
    return Stored({x.path: leaves[k] for k, x in enumerate(arrays)}, min(versions))


def rewind(
    store: str | os.PathLike[str] | Store, version: int, *, secret: bytes | None = None
) -> None:
    """Return a run to an older version, and delete all later ones.

    Learners that join afterwards continue from that version, with its outer optimizer
    and its step. Blocks of data that were trained on later are offered again.

    Args:
        store: the run's store, as :class:`Island` takes it.
        version: a saved version (``RunStatus.saved``), or any version from the second
            newest of these on. ``Island(keep_states=...)`` keeps more of them.
        secret: as in :class:`Island`.

    Raises:
        FileNotFoundError: if the store holds no run.
        ValueError: if the store does not have that version, or a learner is running.

    Example:
        >>> import tempfile
        >>> from bagua_jax.asynchrony import Island
        >>> run, params = tempfile.mkdtemp(), np.zeros(2, np.float32)
        >>> with Island(run, params, local_steps=1) as island:
        ...     for _ in range(5):
        ...         params = island.step(params + 1)
        >>> rewind(run, 3)
        >>> with Island(run, params, local_steps=1) as island:
        ...     island.version, island.run_step
        (3, 3)
    """
    opened, facts = open_run(store, secret, "rewind")
    if (who := running(opened, _LEASE_S)) is not None:
        raise ValueError(f"rewind: learner {who} is running. Stop all learners first.")
    _return_to(_Overlay(opened), facts, facts.arrays, version, "rewind")  # only checks
    opened.put("run", REWOUND + secrets.token_hex(8).encode())
    reopen_blocks(opened, version)
    _return_to(opened, facts, facts.arrays, version, "rewind")


def open_run(
    where: Any, secret: bytes | None, caller: str, own: list[model.Array] | None = None
) -> tuple[Store, Facts]:
    """Open a store without changing it; raise if it holds no run."""
    store = open_for_reading(where, secret)
    try:
        facts = run_facts.read(store, caller, own)
    except NotADirectoryError:
        facts = None
    if facts is None:
        raise FileNotFoundError(
            f"{caller}: no islands have used {where}. Name the store that the learners "
            "pass to Island."
        )
    return store, facts


def _require_arrays(facts: Facts, own: list[model.Array] | None, caller: str) -> None:
    """Check that the run describes its arrays, and that a reader has the same."""
    run = facts.arrays
    if own is None:
        if not run:
            raise ValueError(
                f"{caller}: the store does not describe the arrays of its model. Call "
                "asynchrony.read_model(store, like) with the learners' parameters."
            )
        return
    alike = [
        x._replace(dtype=y.dtype, is_statistic=y.is_statistic)
        for x, y in zip(own, run, strict=False)
    ]
    differs = model.first_difference(alike + own[len(run) :], "like", run)
    mine, theirs = run_facts.model_text(run), facts.stated["the model"]
    if mine != theirs:
        differs = f"the model is {mine} in like and {theirs} in the run"
    if differs:
        raise ValueError(f"{caller}: {differs}. Pass the learners' parameters.")


def _shapes(arrays: Sequence[model.Array]) -> list[jax.ShapeDtypeStruct]:
    """Return the shapes and dtypes of these arrays in the outer model."""
    return [
        jax.ShapeDtypeStruct(tuple(x.shape), precision.wide_dtype(np.dtype(x.dtype)))
        for x in arrays
    ]


def _return_to(
    store: Store, facts: Facts, arrays: Sequence[model.Array], version: int, caller: str
) -> None:
    """Cut every fragment's chain at a version, or raise if one does not have it."""
    arguments.require_at_least(caller, "version", version, 0, "It counts outer steps.")
    parts = model.divide(arrays, facts.value("fragments")) if arrays else []
    for p, place in enumerate(list(places(store))):
        names, states = store.names(place), States(store, place)
        found, kept = Listing.of(names), numbered(names, "kept")
        start = max((k for k in found.states if k <= version), default=None)
        name = f"state.{start}"
        if start is None or not _has_moves(store, place, range(start, version)):
            if version not in kept:
                raise ValueError(
                    f"{caller}: the store does not have version {version}. It has the "
                    f"saved versions {sorted({*kept, *found.states})}, and its newest "
                    f"is {found.newest}."
                )
            name = f"kept.{version}"
        likes = _shapes([arrays[k] for k in parts[p]]) if parts else []
        try:
            states.verify(name, likes)
        except Damaged as error:
            raise Damaged(f"{caller}: {error}. Choose another version.") from None
        if name.startswith("kept."):
            store.put(f"{place}/state.{version}", store.get(f"{place}/{name}") or b"")
        states.cut(version)


def _has_moves(store: Store, place: str, versions: range) -> bool:
    """Whether the store has the records of these versions, and their moves."""
    names, records = set(store.names(place)), read_fields(store, place)
    return all(
        k in records and names.issuperset([f"round.{k}", *records[k]["moves"]])
        for k in versions
    )


def _read_fragment(
    store: "_Overlay",
    place: str,
    part: list[model.Array],
    facts: Facts,
    is_idle: Callable[[], bool],
    caller: str,
) -> _Fragment:
    """Return the newest version of a fragment that can be read."""
    version, heard, leaves = _read_newest_state(store, place, part, caller)
    found = Listing.of(store.names(place))
    waiting = any(x.count > heard.get(str(x.learner), 0) for x in found.moves)
    if version >= found.newest and not (waiting and is_idle()):
        return _Fragment(version, leaves)
    can_merge = facts.schema["is_plain"]
    if can_merge is None:
        can_merge = _leads_to(store, place, part, facts, version, leaves)
    merged = _follow_records(store, place, part, facts, is_idle) if can_merge else None
    if merged and merged[0] >= version:
        return _Fragment(*merged)
    return _Fragment(version, leaves, is_newest=False)


def _read_newest_state(
    store: "_Overlay", place: str, part: list[model.Array], caller: str
) -> tuple[int, dict[str, int], list[np.ndarray]]:
    """Return the newest whole state: version, counts of merged moves, and model."""
    faults = []
    while states := Listing.of(store.names(place)).states:
        name = f"state.{states[-1]}"
        try:
            head, arrays = States(store, place).load(name, _shapes(part))
            return states[-1], head["heard"], [np.array(x) for x in arrays]
        except Damaged as error:
            _log.warning("%s, so that state is not used.", error)
            faults.append(str(error))
        except Dropped:
            pass
        store.drop(f"{place}/{name}")  # only from this reader's view
    raise Damaged(
        f"{caller}: the store has no whole state of the model: "
        f"{'; '.join(faults) or 'none was saved yet'}."
    )


def _leads_to(
    store: "_Overlay",
    place: str,
    part: list[model.Array],
    facts: Facts,
    version: int,
    leaves: list[np.ndarray],
) -> bool:
    """Whether the stated settings lead to a saved model from the state before it.

    Without an older state there is nothing to test. The result is then true, with a
    warning.
    """
    if Listing.of(store.names(place)).states[0] >= version:
        _log.warning(
            "the store does not say if its run had a custom outer_optimizer. Its last "
            "moves are merged with its outer_learning_rate and outer_momentum. %s.",
            _CURE,
        )
        return True
    store = _Overlay(store)
    States(store, place).cut(version)
    store.drop(f"{place}/state.{version}")
    reached, found = _follow_records(store, place, part, facts) or (-1, [])
    return reached == version and all(
        np.linalg.norm(x - y) <= 1e-4 * np.linalg.norm(y)
        for x, y in zip(found, leaves, strict=True)
    )


def _follow_records(
    store: "_Overlay",
    place: str,
    part: list[model.Array],
    facts: Facts,
    is_idle: Callable[[], bool] = bool,
) -> tuple[int, list[np.ndarray]] | None:
    """Merge the moves after a state like a learner; ``None`` if that cannot be done.

    Moves without a record are merged if ``is_idle``, that is, if no learner is running.
    """
    zeros = [np.zeros(x.shape, x.dtype) for x in _shapes(part)]
    if (steps := _arithmetic(zeros, part[0].is_statistic, facts)) is None:
        return None
    store = _Overlay(store)
    rules = Rules(discount=facts.value("discount"), refuse_above=FACTOR)
    members = Members(store, _READER, _LEASE_S, dict)
    try:
        data = np.frombuffer(facts.data, np.uint8)
        chain = Chain(store, place, steps, zeros, data, members, rules)
        chain.join()
        if chain.waiting() and is_idle():
            chain.merge_rest()
        chain.finish_saving()
    except ValueError:  # the state has other arrays than these settings make
        return None
    finally:
        members.leave()
    return chain.version, [np.array(x) for x in on_host(chain.outer.model)]


def _arithmetic(part: Any, is_statistic: bool, facts: Facts) -> OuterSteps | None:
    """Return the computations that a run's facts describe; ``None`` if they do not."""
    try:
        compressor = run_facts.compressor_of(facts.value("compressor"))
        exchange = averaging(
            "read_model",
            compressor,
            "learners",
            plan=None if compressor is None else "all_gather",
            bucket_bytes=facts.value("bucket_bytes"),
            own_blocks=facts.schema["own_blocks"],
        )
        options = map(facts.value, ("outer_learning_rate", "outer_momentum"))
        optimizer = run_facts.default_optimizer(*options)
    except ValueError:
        return None
    if is_statistic:
        return MeanSteps(part)
    return OuterSteps(part, exchange, optimizer, weighted=facts.value("weighted"))


class _Overlay:
    """A view of a store that keeps all writes and deletions to itself."""

    def __init__(self, store: Store):
        self._store, self._changes = store, dict[str, bytes | None]()

    def put(self, name: str, data: bytes, once: bool = False) -> bool:
        if once and (found := self.get(name)) is not None:
            return found == data
        self._changes[name] = data
        return True

    def get(self, name: str) -> bytes | None:
        return self._changes[name] if name in self._changes else self._store.get(name)

    def names(
        self, place: str, known: Sequence[str] | None = None, wait_s: float = 0.0
    ) -> list[str]:
        def look() -> list[str]:
            found = set(self._store.names(place))
            for path, data in self._changes.copy().items():
                folder, _, name = path.rpartition("/")
                if folder == place:
                    found = found - {name} if data is None else found | {name}
            return sorted(found)

        return until_changed(look, known, wait_s, (0.05, 0.5))

    def drop(self, name: str) -> None:
        self._changes[name] = None
