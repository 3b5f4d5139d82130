"""Find the devices that JAX will use in this process, before JAX starts."""

import ctypes
import os
from importlib import metadata
from typing import Any

import jax

__all__ = ["are_cpus", "evenly", "own_gpus", "visible_gpus"]

_GPU_ENV = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


def are_cpus() -> bool:
    """Return whether JAX will use CPUs: it is configured to, or has no GPU or TPU."""
    if platforms := jax.config.values["jax_platforms"]:  # JAX sets this on TPUs
        return platforms.split(",")[0] == "cpu"
    return not (_has_gpu_plugin() and visible_gpus() != 0)


def _has_gpu_plugin() -> bool:
    """Return whether JAX's plugin for NVIDIA or AMD GPUs is installed."""
    found = metadata.entry_points(group="jax_plugins")
    return any("cuda" in each.name or "rocm" in each.name for each in found)


def visible_gpus() -> int | None:
    """Return the number of GPUs that this process may use; ``None`` if unknown.

    It asks NVIDIA's driver, because a job's limits may not be in the environment.
    """
    try:
        driver = ctypes.CDLL("libcuda.so.1")
        count = ctypes.c_int()
        if driver.cuInit(0) == 0 and driver.cuDeviceGetCount(ctypes.byref(count)) == 0:
            return count.value
        return 0
    except OSError:  # no NVIDIA driver
        pass
    for name in _GPU_ENV:
        if name in os.environ:
            listed = os.environ[name].split(",")
            ends = [k for k, each in enumerate(listed) if each.strip() in ("", "-1")]
            return min(ends, default=len(listed))
    return None


def own_gpus(count: int, local: int) -> list[int] | None:
    """Return the GPUs that this process should use.

    A launcher may show a process only its own GPUs (``srun --gpus-per-task``), or all
    GPUs of the host.

    Args:
        count: number of GPUs that it needs.
        local: its number among the processes of its host.

    Returns:
        JAX's ``local_device_ids``; ``None`` lets JAX use all visible GPUs, or those in
        ``JAX_LOCAL_DEVICE_IDS``.
    """
    if os.environ.get("JAX_LOCAL_DEVICE_IDS"):
        return None
    visible = visible_gpus()
    first = local * count
    if visible is not None and first + count > visible:
        first = 0  # only its own GPUs are visible
        count = min(count, visible)
    return list(range(first, first + count)) or None


def evenly(count: int) -> list[Any]:
    """Choose ``count`` devices, spread evenly over the processes; starts JAX."""
    each, rest = divmod(count, jax.process_count())
    return [
        device
        for index in range(jax.process_count())
        for device in jax.local_devices(index)[: each + (index < rest)]
    ]
