"""Predict the bytes that a step needs on a GPU, without its activations.

States are counted in their shapes. Temporaries are estimated from the largest array,
by factors that ``tests/planning/test_advised_memory.py`` compares with compiled steps.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import optax

from bagua_jax import Workers
from bagua_jax.entries import Entry
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.planning.clusters import GPUS

GB = 1e9
_GIB = {  # of the GPUs that `plan` does not know
    "gb200": 173,
    "gh200": 89,
    "l40s": 44,
    "rtx2080ti": 11,
    "rtx3090": 24,
    "rtx4090": 24,
    "rtxpro6000": 89,
}
_UNKNOWN_GIB = 24  # for a GPU that is named by its generation of PCIe
_ACTIVATIONS = 0.25  # share of the memory


@dataclasses.dataclass(frozen=True)
class Footprint:
    """Bytes on one GPU."""

    parameters: float
    gradients: float
    optimizer: float
    algorithm: float
    temporary: float

    @property
    def total(self) -> float:
        """The sum of all fields."""
        return sum(dataclasses.astuple(self))


@dataclasses.dataclass(frozen=True)
class Budget:
    """The bytes of a GPU, and those of them that are kept for activations."""

    size: float
    activations: float

    @classmethod
    def of(
        cls, gpu: str, size_gb: float | None = None, activations_gb: float | None = None
    ) -> "Budget":
        """Return the budget of a GPU by its name, unless flags state it.

        >>> Budget.of("h100", 40).room / GB
        30.0
        """
        size = _GIB.get(gpu, _UNKNOWN_GIB) * 2**30
        size = GPUS.get(gpu, {}).get("device_memory_size", size)
        size = size if size_gb is None else size_gb * GB
        if activations_gb is None:
            return cls(size, _ACTIVATIONS * size)
        if activations_gb * GB >= size:
            raise ConfigError(
                f"--activations: must be less than the {size / GB:.0f} GB of a GPU; "
                f"got {activations_gb:g}. For a larger GPU, give --gpu-memory."
            )
        return cls(size, activations_gb * GB)

    @property
    def room(self) -> float:
        """Bytes for all but activations."""
        return self.size - self.activations

    def holds(self, footprint: Footprint) -> bool:
        """Return whether a step leaves room for the activations."""
        return footprint.total <= self.room

    def __str__(self) -> str:
        return (
            f"Activations come on top. Of an assumed {self.size / GB:.0f} GB per GPU "
            f"(--gpu-memory), {self.activations / GB:.0f} GB are kept for them "
            "(--activations)."
        )


def nbytes(tree: Any) -> int:
    """Count the bytes of a tree of arrays or their types."""
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))


def state_bytes(
    make: Callable[[Any], optax.GradientTransformation], params: Any, shape: Any
) -> int:
    """Count one device's state of ``make(axis_name)``, on workers of this shape."""
    workers = Workers.abstract(shape)
    axes = list(zip(workers.axes, workers.shape, strict=True))
    init = jax.make_jaxpr(make(workers.axis_name).init, axis_env=axes)
    arrays: list[Any] = list(init(params).out_avals)
    return nbytes([x for x in arrays if x.ndim])  # no counters


def largest_array(parameters: float) -> float:
    """Estimate the elements of a transformer's embedding, its largest array.

    A power law passes through GPT-2 and Llama 3 with 8 billion parameters. Beyond that
    the vocabulary stays, and only the width grows.

    >>> [round(largest_array(x) / 1e6) for x in (124.4e6, 8.03e9, 70e9)]
    [39, 525, 1080]
    """
    ratio = parameters / 8.03e9
    return min(525e6 * ratio ** (0.6264 if ratio < 1 else 1 / 3), parameters / 3)


def temporary_copies(entry: Entry) -> float:
    """Return an algorithm's temporaries, in float32 copies of the largest array."""
    if entry.family == "gossip":
        return 5.6
    if entry.is_optimizer:
        return 5
    return 3 if entry.own_params else 1.5


def with_owners(
    algorithm: str, arguments: Mapping[str, Any], shape: Any
) -> dict[str, Any] | None:
    """Return a config's ``memory`` with ``owners``; ``None`` if that is not open."""
    is_ours = ":" not in algorithm
    if not is_ours or "memory" not in catalog.parameters(algorithm):
        return None
    memory = arguments.get("memory") or {}
    if memory.get("owners") or memory.get("dtype") == "int8":
        return None
    if arguments.get("compressor") is None and algorithm == "demo":
        return None
    return {**memory, "owners": list(Workers.abstract(shape).shape)}


def gpus_needed(
    footprint_on: Callable[[int], Footprint], budget: Budget, per_node: int
) -> str:
    """Say over how many GPUs, in whole nodes, a model must be sharded."""
    for gpus in range(per_node, 2**16, per_node):
        if budget.holds(footprint_on(gpus)):
            return (
                f"With FSDP over all of them, {gpus:,} GPUs would do: --cluster "
                f"{gpus // per_node}x{per_node}."
            )
    return "No number of these GPUs would do with FSDP alone; split the layers too."


def plain(weights: float, optimizer: float, largest: float, shards: int) -> Footprint:
    """Predict a step without an algorithm.

    Args:
        weights: bytes of all parameters.
        optimizer: bytes of the optimizer's whole state.
        largest: elements of the largest array. FSDP gathers it.
        shards: GPUs over which the model is sharded.
    """
    own = weights / shards
    gathered = 4 * largest * (shards > 1)
    return Footprint(own, own, optimizer / shards, 0, gathered)


def table(rows: Sequence[tuple[str, int, Footprint]], budget: Budget) -> Table:
    """Tabulate labels, with the GPUs that share a model, and the GB on each."""
    headers = ["GB per GPU", "shards", "params", "grads", "optimizer", "algorithm"]
    cells = [
        [
            label,
            str(shards),
            *(f"{x / GB:,.1f}" for x in (*dataclasses.astuple(used), used.total)),
            "yes" if budget.holds(used) else "NO",
        ]
        for label, shards, used in rows
    ]
    return Table([*headers, "temp.", "sum", "fits"], cells)


def facts(footprint: Footprint, budget: Budget) -> dict[str, Any]:
    """Describe a footprint for JSON."""
    used = dataclasses.asdict(footprint) | {"total": footprint.total}
    return {"bytes_per_gpu": used, "fits": budget.holds(footprint)}
