"""Real asynchrony: local steps that never wait, and threads that mix models.

- :class:`Island`: learners that share an outer model (DiLoCo), without
  ``jax.distributed``. They may die, return and join. They communicate through a folder,
  through a :class:`Hub` that serves a folder to other hosts, or through an :class:`S3`
  bucket. :func:`read_model` reads their model, and :func:`rewind` returns to an older
  one.
- :class:`Replica`: a worker's parameters, changed by its training loop and by a thread.
- :class:`Rounds`: runs any parameter-exchanging algorithm in the background, over
  collectives of ``jax.distributed``. Exchanges wait for one another, but training steps
  do not.
- :class:`PairGossip`: averages of two workers at a time, without ``jax.distributed``,
  so that a worker may die and come back. It needs the extra ``async``.
- :func:`replay`: repeats a run in one process, from its logged events.

The deterministic counterparts, with a staleness that you set in advance, are
the algorithms ``async_model_average``, ``delayed_choco`` and ``delayed_gradients``.
"""

from bagua_jax.asynchrony._islands.arithmetic import Arithmetic
from bagua_jax.asynchrony._islands.records import Move, Record, read_records
from bagua_jax.asynchrony._islands.status import LearnerStatus, RunStatus, read_status
from bagua_jax.asynchrony._islands.stored import read_model, rewind
from bagua_jax.asynchrony.events import Event, event, read, replay, staleness
from bagua_jax.asynchrony.hub import Hub, open_store
from bagua_jax.asynchrony.islands import Island
from bagua_jax.asynchrony.pairs import PairArithmetic, PairGossip
from bagua_jax.asynchrony.replica import Moment, Replica
from bagua_jax.asynchrony.rounds import Exchange, Rounds, make_exchange
from bagua_jax.asynchrony.s3 import S3
from bagua_jax.asynchrony.stores import Folder, Store, Unreachable

__all__ = [
    "Arithmetic",
    "Event",
    "Exchange",
    "Folder",
    "Hub",
    "Island",
    "LearnerStatus",
    "Moment",
    "Move",
    "PairArithmetic",
    "PairGossip",
    "Record",
    "Replica",
    "Rounds",
    "RunStatus",
    "S3",
    "Store",
    "Unreachable",
    "event",
    "make_exchange",
    "open_store",
    "read",
    "read_model",
    "read_records",
    "read_status",
    "replay",
    "rewind",
    "staleness",
]
__dir__ = __all__.copy  # tab completion shows public names only
