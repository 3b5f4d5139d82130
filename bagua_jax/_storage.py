"""Make the state that devices use in pieces, in the form that ``memory=`` chooses."""

import contextlib
import dataclasses
import math
import warnings
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax import buckets
from bagua_jax._internal import precision, replication, warning
from bagua_jax._internal.replication import AxisName, axis_names, worker_local
from bagua_jax.error_feedback import ByteErrors, ErrorFeedback, Memory, OwnParts
from bagua_jax.primitives import Errors, _owned

_MAX_WASTED = 10**9  # bytes on a device that are not worth a warning
_WASTE = "GB of zeros"


@dataclasses.dataclass(frozen=True)
class Storage:
    """The form of an algorithm's errors, trackers and replicas; all are worker-local.

    Attributes:
        caller: the algorithm, named in errors.
        axis_name: the workers' axis, or ``("node", "local")``.
        bucket_bytes: of the step's buckets.
        owners: the shape of the workers; empty for whole trees.
    """

    caller: str
    axis_name: AxisName
    bucket_bytes: int
    owners: tuple[int, ...] = ()

    @classmethod
    def of(
        cls, caller: str, memory: Memory | None, axis_name: AxisName, bucket_bytes: int
    ) -> "Storage":
        """Read the ``memory`` of an algorithm that takes only its ``owners``."""
        memory = Memory() if memory is None else memory
        if not isinstance(memory, Memory) or memory != Memory(owners=memory.owners):
            raise ValueError(
                f"{caller}: memory must be a Memory that sets only `owners`, such as "
                f"Memory(owners=(8, 8)); got {memory!r}. compressed_mean, diloco and "
                "streaming_diloco take its other fields."
            )
        owners = memory.owners or ()
        shape = tuple(owners) if isinstance(owners, Sequence) else (owners,)
        return cls(caller, axis_name, bucket_bytes, shape)

    def zeros(
        self, params: Any, *, in_parts: bool = False, is_shifted: bool = False
    ) -> Any:
        """Return zeros for the device's shards, or its parts; see ``_owned.Cut``."""
        leaves = jax.tree.leaves(params)
        shape = self._shape() if self.owners and leaves else ()
        if len(shape) < (1 if in_parts else 2):
            return worker_local(precision.zeros(params), self.axis_name)
        plan = buckets.plan(params, self.bucket_bytes, self.axis_name)
        axes = axis_names(self.axis_name)
        cut = _owned.Cut(_owned.buckets_of(plan), axes, shape, in_parts, is_shifted)

        def piece(bucket, size):
            leaf = leaves[bucket[0]]
            zeros = jnp.zeros(cut.length(size), precision.wide_dtype(leaf))
            return worker_local(replication.vary_like(zeros, leaf), self.axis_name)

        return cut.holding(map(piece, plan.buckets, plan.sizes))

    def errors(self, params: Any, where: ErrorFeedback) -> Errors:
        """Return the zero errors of workers and owners."""
        return Errors(
            self.zeros(params) if where in ("worker", "both") else None,
            self.zeros(params, in_parts=True) if where in ("owner", "both") else None,
        )

    def copy(self, params: Any) -> Any:
        """Return the device's shards of the parameters.

        Outside the axes a device is unknown, and its shards are zero until the first
        update.
        """
        zeros = self.zeros(params) if self.owners else None
        if not isinstance(zeros, _owned.Owned):
            return worker_local(precision.copy(params), self.axis_name)
        if _mapped_shape(self.axis_name):
            return _owned.in_form_of(zeros, params)
        return zeros

    def _shape(self) -> tuple[int, ...]:
        shape = _mapped_shape(self.axis_name) or self.owners
        if len(shape) != len(axis_names(self.axis_name)):
            raise ValueError(
                f"{self.caller}: Memory(owners=...) must have a size for each axis of "
                f"{self.axis_name!r}, got {self.owners}. Pass workers.shape."
            )
        return shape


def _mapped_shape(axis_name: AxisName) -> tuple[int, ...]:
    """Return the sizes of the axes; none where they are not mapped."""
    try:
        return tuple(map(replication.axis_size, axis_names(axis_name)))
    except NameError:
        return ()


def warn_of_zeros(caller: str, axis_name: AxisName, *trees: Any) -> None:
    """Warn once if a device stores over 1 GB of these trees without using it.

    Args:
        caller: the algorithm.
        axis_name: the workers' axis, or ``("node", "local")``.
        *trees: errors, or trees of which a device uses its shards.
    """
    shape = _mapped_shape(axis_name)
    wasted = sum(_unused_bytes(tree, shape) for tree in trees)
    if wasted > _MAX_WASTED:
        is_int8 = any(isinstance(tree, ByteErrors) for tree in trees)
        owners = shape[0] if is_int8 and len(shape) == 1 else shape
        dtype = ', dtype="bfloat16"' * (is_int8 and len(shape) > 1)
        _once.warn(
            f"{caller}: each device stores {wasted / 1e9:.1f} {_WASTE}, because it "
            "uses only its own part of the state. To leave them out, pass "
            f"memory=Memory(owners={owners}{dtype}); see docs/gpu_traffic.md."
        )


_once = warning.Once()


def _unused_bytes(tree: Any, shape: tuple[int, ...], in_parts: bool = False) -> float:
    if isinstance(tree, ByteErrors):
        return _unused_bytes(tree.codes, shape)
    if isinstance(tree, Errors):
        of_owners = _unused_bytes(tree.owner, shape, in_parts=True)
        return _unused_bytes(tree.worker, shape) + of_owners
    if isinstance(tree, _owned.Owned | OwnParts):
        return 0
    stored = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))
    return stored * (1 - 1 / math.prod(shape if in_parts else shape[1:]))


@contextlib.contextmanager
def accepting_zeros() -> Iterator[None]:
    """Trace a step that no device will run, without :func:`warn_of_zeros`."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", f".* {_WASTE}")
        yield
