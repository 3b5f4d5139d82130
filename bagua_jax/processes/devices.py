"""Find the devices that JAX will use in this process, before JAX starts."""

import os
from typing import Any

import jax

from bagua_jax._internal.system import accelerators
from bagua_jax._internal.system.accelerators import visible_gpus

__all__ = ["are_cpus", "evenly", "may_use_gpus", "own_gpus", "visible_gpus"]

# With one of these variables, each process of a host may see other GPUs.
_LIMITED_BY = (*accelerators.GPU_LISTS, "NVIDIA_VISIBLE_DEVICES", "SLURM_LOCALID")
_OF_MPI = ("OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "PALS_LOCAL_RANKID")


def are_cpus() -> bool:
    """Return whether JAX will use CPUs: it is configured to, or has no GPU or TPU."""
    if platforms := jax.config.values["jax_platforms"]:  # JAX sets this on TPUs
        return platforms.split(",")[0] == "cpu"
    return not (accelerators.has_gpu_plugin() and visible_gpus() != 0)


def may_use_gpus() -> bool:
    """Return whether JAX will start a backend for GPUs, even if not as its default."""
    if platforms := jax.config.values["jax_platforms"]:
        return bool({*platforms.split(",")} - {"cpu", "tpu"})
    return not are_cpus()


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

    Raises:
        ValueError: if it would get a GPU of another process.
    """
    if os.environ.get(accelerators.LOCAL_IDS):
        return None
    visible = visible_gpus()
    first = local * count
    if visible is not None and first + count > visible:
        if visible and local and _all_see_the_same(visible, count, local):
            raise ValueError(
                f"processes: {local + 1} processes on this host need {first + count} "
                f"GPUs, and there are {visible}. Start fewer processes per host, set "
                f"{accelerators.LOCAL_IDS} in each, or set JAX_PLATFORMS=cpu."
            )
        first = 0  # only its own GPUs are visible
        count = min(count, visible)
    return list(range(first, first + count)) or None


def _all_see_the_same(visible: int, count: int, local: int) -> bool:
    """Return whether the other processes of this host see this process's GPUs."""
    names = os.environ.keys()
    is_torchrun = "LOCAL_WORLD_SIZE" in names
    is_task = os.environ.get("SLURM_LOCALID") == str(local)
    if is_task or not (is_torchrun or names & _OF_MPI):
        return not names & _LIMITED_BY
    # These launchers give no process a list of its own, but a user's wrapper may.
    return (
        not names & accelerators.GPU_LISTS
        or os.environ.get("SLURM_GPUS_ON_NODE") == str(visible)
        or (is_torchrun and visible > count)
    )


def evenly(count: int) -> list[Any]:
    """Choose ``count`` devices, spread evenly over the processes; starts JAX."""
    each, rest = divmod(count, jax.process_count())
    return [
        device
        for index in range(jax.process_count())
        for device in jax.local_devices(index)[: each + (index < rest)]
    ]
