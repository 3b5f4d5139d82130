"""Warn of a compressed mean that sends more bytes than the exact one."""

import jax
import numpy as np

from bagua_jax._internal import precision, warning
from bagua_jax._internal.replication import AxisName, axis_names, num_peers
from bagua_jax.buckets import Layout
from bagua_jax.compressors import Compressor
from bagua_jax.compressors.compatibility import Plan, is_stateful

_MIN_SIZE_TO_WARN = 2**16  # elements; latency decides the time of smaller models
_MARGIN = 1.01  # for padding


def dtypes_of(layout: Layout) -> list[np.dtype]:
    """Return the dtype of each bucket."""
    return [layout.leaves[bucket[0]].dtype for bucket in layout.buckets]


def warn_of_excess(
    caller: str,
    compressor: Compressor,
    layout: Layout,
    axis_name: AxisName,
    plan: Plan | None = None,
) -> bool:
    """Warn if a mean of these buckets sends more than the exact one; name a cure.

    Args:
        caller: the algorithm.
        compressor: any.
        layout: the buckets, in the dtypes that an exact mean would send.
        axis_name: in a hierarchy, the bytes between nodes count.
        plan: ``None`` for that of :func:`mean_and_own`.

    Returns:
        Whether it sends more.
    """
    if sum(layout.sizes) < _MIN_SIZE_TO_WARN or compressor.facts.name == "identity":
        return False
    n = num_peers(axis_name, caller)
    plan = plan or ("linear_sum" if compressor.facts._is_summed else "all_gather")

    def sent_by(plan: Plan) -> float:
        parts = n if plan in ("scatter_reduce", "ring") else 1
        vectors = [
            jax.ShapeDtypeStruct((-(-size // parts),), precision.wide_dtype(dtype))
            for size, dtype in zip(layout.sizes, dtypes_of(layout), strict=True)
            if size
        ]
        payloads = parts * sum(map(compressor.facts.payload_bytes, vectors))
        return (n - 1) * payloads * (1 if plan == "all_gather" else 2 / n)

    exact = _exact_bytes(layout, n)
    if sent_by(plan) <= _MARGIN * exact:
        return False
    cure = "Compress more, or use the exact mean."
    other = "linear_sum" if compressor.facts.linear else "scatter_reduce"
    is_possible = compressor.facts.linear or not is_stateful(compressor)
    if is_possible and sent_by(other) < exact:
        cure = (
            f"With plan={other!r}, as compressed_mean takes it without an aggregator, "
            f"it sends {sent_by(other) / sum(layout.sizes):.2f}. That changes results, "
            "and may change the state."
        )
    what = f"{caller}: {compressor.facts.name} by {plan}"
    _warn(what, sent_by(plan), layout, axis_name, n, cure)
    return True


def warn_of_gather(
    caller: str, message_bytes: int, layout: Layout, axis_name: AxisName, cure: str
) -> None:
    """Warn if gathering a message from each worker sends more than the exact mean."""
    n = num_peers(axis_name, caller)
    sent = (n - 1) * message_bytes
    is_large = sum(layout.sizes) >= _MIN_SIZE_TO_WARN
    if is_large and sent > _MARGIN * _exact_bytes(layout, n):
        _warn(f"{caller}: gathering all messages", sent, layout, axis_name, n, cure)


def _exact_bytes(layout: Layout, n: int) -> float:
    return 2 * (n - 1) / n * sum(x.size * x.dtype.itemsize for x in layout.leaves)


def _warn(
    what: str, sent: float, layout: Layout, axis_name: AxisName, n: int, cure: str
) -> None:
    size = sum(layout.sizes)
    peers = "workers" if len(axis_names(axis_name)) == 1 else "nodes"
    warning.warn(
        f"{what} sends more than the exact mean between {n} {peers} without a server: "
        f"{sent / size:.2f} bytes per parameter instead of "
        f"{_exact_bytes(layout, n) / size:.2f}. {cure}"
    )
