"""What a driver tells about its trainer, and the data that all drivers share."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from benchmarks.trainers.edits import Edit

DEVICES = 4
STEPS = 6
SAVED = 3  # the step at which a run is stopped and resumed
LOCAL_STEPS, OUTER_RATE, OUTER_MOMENTUM = 2, 0.7, 0.9  # SAVED is in mid-round
ROWS, POSITIONS, VOCABULARY = 8, 16, 128
WIDTH, HIDDEN, LAYERS = 64, 256, 4


class Run(NamedTuple):
    """The steps that one start of a trainer has run."""

    losses: list[float]
    compiled: Any  # the training step
    kept: Any = None  # the last state of an exchange in `sharded`


# train(folder, steps) trains up to a step, and saves the trainer's own checkpoint. It
# starts from the checkpoint in the folder, if there is one.
Train = Callable[[Path, int], Run]


class Exchange(NamedTuple):
    """A trainer, and the edits that make it use the name ``exchange``."""

    name: str
    train: Train
    edits: Sequence[Edit]
    keeps_state: bool = False  # then it gets error feedback, else a compressor
    slices: int = 0  # if set, only bytes between these blocks of devices count
    shards: int = 0  # if set, it gets PowerSGD, for a model in as many shards


class Local(NamedTuple):
    """A trainer, and the edits that make it use ``diloco(axis)``."""

    name: str
    train: Train
    edits: Sequence[Edit]
    oracle: Edit  # wraps the unchanged step in `oracle.Loop`
    workers: int
    rival: Train | None = None  # the trainer's own DiLoCo
    worker_of: tuple[int, ...] = ()  # of each device, if not in blocks of neighbours
    has_background: bool = False  # whether it also runs with background=True


def mesh_of(**sizes: int) -> jax.sharding.Mesh:
    kinds, devices = (AxisType.Auto,) * len(sizes), jax.devices()[:DEVICES]
    return jax.make_mesh(tuple(sizes.values()), tuple(sizes), kinds, devices=devices)


def place(tree: Any, mesh: jax.sharding.Mesh, *spec: Any) -> Any:
    return jax.device_put(tree, NamedSharding(mesh, P(*spec)))


def tokens(step: int, rows: int | None = None) -> np.ndarray:
    """Return the batch of a step: sequences that count upwards, so there is a rule."""
    first = np.random.default_rng(step).integers(
        VOCABULARY // 2, size=(rows or ROWS, 1)
    )
    return np.int32(first + np.arange(POSITIONS))


def next_token_loss(logits: jax.Array, tokens: jax.Array) -> jax.Array:
    """Return the mean over the tokens that a mask keeps; their number varies."""
    losses = optax.softmax_cross_entropy_with_integer_labels(
        logits[:, :-1], tokens[:, 1:]
    )
    mask = tokens[:, 1:] % 5 > 0
    return (losses * mask).sum() / mask.sum()
