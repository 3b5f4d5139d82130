"""Divide a host's GPUs or TPU chips among the processes that a command starts.

By default every process of JAX opens all GPUs, and takes 75 % of the memory of the
first. Nothing here imports jax, so a supervisor takes no device itself. This module was
tried only with mocks of the driver and of the list of PCI devices.
"""

import contextlib
import ctypes
import itertools
import math
import os
import re
from collections.abc import Callable
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

from bagua_jax._internal.system.children import free_addresses

Environment = dict[str, str]

GPU_LISTS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
"""Variables that limit the GPUs of a process."""
LOCAL_IDS = "JAX_LOCAL_DEVICE_IDS"
"""The visible GPUs that a process of ``jax.distributed`` uses, by index."""

_CUDA, _HIP, _ROCR = GPU_LISTS
_FRACTIONS = ("XLA_PYTHON_CLIENT_MEM_FRACTION", "XLA_CLIENT_MEM_FRACTION")
_USUAL_FRACTION = 0.75
# Each process also needs memory outside of its share, for its CUDA context.
_MOST_PER_GPU = 8
_ON_CPUS = "or set JAX_PLATFORMS=cpu to use CPUs"

_PCI = Path("/sys/bus/pci/devices")
_GOOGLE = 0x1AE0
# PCI device IDs
_V3, _V4, _V5P, _V6E, _7X, _8T, _8I = 0x27, 0x5E, 0x62, 0x6F, 0x76, 0x7C, 0x83
_TPU_MODELS = {0x56, 0x63, _V3, _V4, _V5P, _V6E, _7X, _8T, _8I}
_TWO_DEVICES_PER_CHIP = {_V3, _7X, _8I}


# --- the devices of this host ---


def has_gpu_plugin() -> bool:
    """Return whether JAX's plugin for NVIDIA or AMD GPUs is installed."""
    found = metadata.entry_points(group="jax_plugins")
    return any("cuda" in each.name or "rocm" in each.name for each in found)


def stale_plugins() -> list[str]:
    """Describe each plugin for GPUs or TPUs that belongs to another jax, with the cure.

    pip leaves one behind when it upgrades jax without the extra for these devices.
    """
    return _stale_cuda_plugins() + _stale_libtpu()


def _stale_libtpu() -> list[str]:
    installed = _release_of("libtpu")
    pin = re.search(r"libtpu *==(\d+\.\d+\.\d+)", str(metadata.requires("jax")))
    if not installed or not pin or _numbers(installed) >= _numbers(pin[1]):
        return []
    version = _release_of("jax")
    return [
        f"libtpu is {installed}, but jax {version} asks for {pin[1]}, so TPUs may "
        f'fail. Run pip install "jax[tpu]=={version}", and restart your notebook\'s '
        "kernel."
    ]


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def _stale_cuda_plugins() -> list[str]:
    needed = _release_of("jaxlib")
    faults = []
    for cuda in ("cuda12", "cuda13"):
        installed = _release_of(f"jax-{cuda}-plugin")
        if installed and installed != needed:
            faults.append(
                f"JAX cannot use GPUs through jax-{cuda}-plugin {installed}, because "
                f'jaxlib is {needed}. Run pip install "jax[{cuda}]=={needed}", and '
                "restart your notebook's kernel."
            )
    return faults


def _release_of(package: str) -> str | None:
    try:
        return ".".join(metadata.version(package).split("+")[0].split(".")[:3])
    except metadata.PackageNotFoundError:
        return None


def visible_gpus() -> int | None:
    """Return the number of GPUs that this process may use; ``None`` if unknown.

    It asks NVIDIA's driver, because a job's limits may not be in the environment.
    """
    if (count := _nvidia_gpus()) is not None:
        return count
    if (variable := _gpu_list()) not in os.environ:
        return None
    # The other two lists select from ROCR's, and are as long at most.
    names = {variable, _ROCR} & os.environ.keys()
    return min(len(_until_invalid(os.environ[name].split(","))) for name in names)


def _until_invalid(ids: list[str]) -> list[str]:
    return [*itertools.takewhile(lambda x: x.strip() not in ("", "-1"), ids)]


def _nvidia_gpus() -> int | None:
    """Return the count of NVIDIA's driver; ``None`` if it is missing or unused."""
    if os.environ.get("JAX_PLATFORMS", "").startswith("rocm"):
        return None
    try:
        driver, count = ctypes.CDLL("libcuda.so.1"), ctypes.c_int()
    except OSError:
        return None
    works = driver.cuInit(0) == 0 and driver.cuDeviceGetCount(ctypes.byref(count)) == 0
    return count.value if works else 0


def _gpu_list() -> str:
    """Return the variable that decides which GPUs a process sees.

    Schedulers may set all three. NVIDIA reads only its own, and AMD reads that one only
    if HIP's is empty.
    """
    if _nvidia_gpus() is not None:
        return _CUDA
    if os.environ.get(_HIP):
        return _HIP
    return next((name for name in GPU_LISTS if name in os.environ), _CUDA)


def _mig_instances(variable: str) -> list[str]:
    """Return the listed GPUs if some are MIG instances, which drivers may not count.

    Before R570 a process sees only the first instance.
    """
    names = variable, "NVIDIA_VISIBLE_DEVICES"  # the second is that of containers
    listed = _until_invalid(_listed(names[variable not in os.environ]))
    return listed if any(x.startswith("MIG-") for x in listed) else []


def kind() -> str:
    """Return the devices that a child process will use: "gpu", "tpu" or "cpu"."""
    chosen = os.environ.get("JAX_PLATFORMS", "").partition(",")[0]
    if chosen in ("", "tpu") and _tpu_chips():
        return "tpu"
    may_use_gpus = chosen in ("cuda", "rocm", "gpu") or not chosen and has_gpu_plugin()
    return "gpu" if may_use_gpus and visible_gpus() != 0 else "cpu"


def may_be_used() -> bool:
    """Return whether a child process may compute on other devices than CPUs.

    Unlike :func:`kind`, it allows for every plugin of JAX.
    """
    if chosen := os.environ.get("JAX_PLATFORMS", "").partition(",")[0]:
        return chosen != "cpu"
    has_plugin = find_spec("jax_plugins") or metadata.entry_points(group="jax_plugins")
    return bool(has_plugin) or kind() != "cpu"


def _tpu_models() -> list[int]:
    """Return the PCI device ID of each TPU chip of this host."""
    found = []
    for device in _PCI.glob("*.0") if find_spec("libtpu") else ():
        with contextlib.suppress(OSError, ValueError):
            ids = [int((device / x).read_text(), 16) for x in ("vendor", "device")]
            found += [ids[1]] * (ids[0] == _GOOGLE and ids[1] in _TPU_MODELS)
    return found


def _tpu_chips() -> list[str]:
    """Return the numbers of the TPU chips that this process may use."""
    count = len(_tpu_models())
    return (_listed("TPU_VISIBLE_CHIPS") or [*map(str, range(count))])[:count]


def _devices_per_chip() -> int:
    return 2 if _tpu_models()[0] in _TWO_DEVICES_PER_CHIP else 1


def _listed(variable: str) -> list[str]:
    return [x.strip() for x in os.environ.get(variable, "").split(",") if x.strip()]


# --- dividing them ---


def gpu_seats(each: int) -> list[Environment] | None:
    """Return variables for as many processes of ``jax.distributed`` as have GPUs.

    All GPUs stay visible, so that NCCL can use the links between them.

    Args:
        each: GPUs per process.

    Returns:
        ``None`` if the number of GPUs is not known.
    """
    if (visible := visible_gpus()) is None:
        return None
    ids = _listed(LOCAL_IDS) or [*map(str, range(visible))]
    return [{LOCAL_IDS: group} for group in _groups(ids, each)]


def offered() -> int | None:
    """Count the GPUs or TPU devices of this host; ``None`` on CPUs, or if unknown."""
    if (found := kind()) == "tpu":
        return len(_tpu_chips()) * _devices_per_chip()
    return (len(_listed(LOCAL_IDS)) or visible_gpus()) if found == "gpu" else None


def devices_for(count: int, workers: int) -> int:
    """Count the devices of a process whose workers may share them.

    Args:
        count: the number of processes on this host.
        workers: workers per process.

    Raises:
        ValueError: if the workers cannot be divided equally among those devices.
    """
    if not (total := offered()):
        return workers
    each = min(workers, max(total // count, 1))
    if workers % each:
        raise ValueError(
            f"the {workers} workers of a process cannot be divided equally among its "
            f"{each} devices. Use a multiple of {count * each} workers on this host."
        )
    return each


def for_one_program(count: int, each: int) -> list[Environment]:
    """Give own devices to the processes of one program of ``jax.distributed``.

    Args:
        count: the number of processes on this host.
        each: devices per process.

    Returns:
        The environment variables of each process.

    Raises:
        ValueError: if there are too few devices; NCCL cannot share a GPU.
    """
    found = kind()
    if found == "tpu" and count > 1:
        return _tpu_slice(count, each)
    seats = gpu_seats(each) or []
    if len(seats) >= count:
        return seats[:count]
    if found != "gpu" or visible_gpus() is None:
        return [{}] * count
    gpus = offered()
    raise ValueError(
        f"{count} processes that run collectives need {count * each} GPUs, and this "
        f"host offers {gpus}. Start fewer on this host, simulate the workers with "
        f"`bagua-jax run --where simulate`, {_ON_CPUS}."
    )


def for_separate_programs(
    count: int, each: int, say: Callable[[str], None]
) -> list[Environment]:
    """Give own devices, or shares of GPUs, to processes that run no common collective.

    Args:
        count: the number of processes on this host.
        each: devices per process.
        say: prints how GPUs are shared.

    Returns:
        The environment variables of each process.

    Raises:
        ValueError: if there are too many processes for the devices.
    """
    found = kind()
    if found == "tpu" and count > 1:
        return _tpu_chip_each(count, each)
    variable, visible = _gpu_list(), visible_gpus() or 0
    ids = (_listed(variable) or [*map(str, range(visible))])[:visible]
    if visible and each == 1:
        ids = _mig_instances(variable) or ids
    groups = _groups(ids, each)
    if len(groups) >= count:
        return [{variable: group} for group in groups[:count]]
    if found != "gpu" or not visible:
        return [{}] * count
    if not groups:
        raise ValueError(
            f"each process needs {each} GPUs, and this host offers {visible}. Use "
            f"fewer workers or --where simulate, {_ON_CPUS}."
        )
    memory = _memory_share(count, len(groups), say)
    return [{variable: groups[k % len(groups)]} | memory for k in range(count)]


def for_one_process() -> Environment:
    """Give a process the first of the GPUs that a command may divide."""
    index = int((_listed(LOCAL_IDS) or ["0"])[0])
    return for_separate_programs(index + 1, 1, lambda message: None)[index]


def _groups(ids: list[str], each: int) -> list[str]:
    return [",".join(ids[k * each : (k + 1) * each]) for k in range(len(ids) // each)]


def _memory_share(count: int, groups: int, say: Callable[[str], None]) -> Environment:
    """Limit the memory of processes that share GPUs, unless the user has done so."""
    sharing = math.ceil(count / groups)
    text = f"{sharing} processes share a GPU"
    if os.environ.get("XLA_PYTHON_CLIENT_PREALLOCATE") in ("false", "False", "0"):
        say(f"up to {text}, and take memory as they need it.")
        return {}
    given = next((name for name in _FRACTIONS if os.environ.get(name)), "")
    share = float(os.environ[given]) if given else _USUAL_FRACTION / sharing
    if given and share * sharing > 1:
        raise ValueError(
            f"{text}, and {given} gives each {share:.0%} of its memory. Lower or unset "
            f"that variable, or start at most {groups} processes."
        )
    if not given and sharing > _MOST_PER_GPU:
        raise ValueError(
            f"{count} processes are too many: {sharing} would share a GPU. Start at "
            f"most {groups * _MOST_PER_GPU}, set {_FRACTIONS[0]} to the share of each, "
            f"{_ON_CPUS}."
        )
    say(f"up to {text}; each gets {share:.1%} of its memory.")
    return {} if given else {_FRACTIONS[0]: f"{share:.4f}"}


def _tpu_chip_each(count: int, each: int) -> list[Environment]:
    chips, per_chip = _tpu_chips(), _devices_per_chip()
    if each > per_chip or count > len(chips):
        devices = "one device" if per_chip == 1 else "one or two devices"
        raise ValueError(
            f"each process gets one TPU chip; this host has {len(chips)}, and {count} "
            f"processes need {count * math.ceil(each / per_chip)}. Start at most "
            f"{len(chips)} processes with {devices} each, {_ON_CPUS}."
        )
    return [
        _tpu_process(chip, ("1,1,1", "1,1,1"), [address], 0)
        for chip, address in zip(chips, free_addresses(count), strict=False)
    ]


def _tpu_slice(count: int, each: int) -> list[Environment]:
    chips = _tpu_chips()
    layouts = _tpu_layouts(_tpu_models()[0], len(chips))
    own, rest = divmod(len(chips), count)  # chips per process
    per_chip, layout = _devices_per_chip(), layouts.get(own)
    if layout is None or rest or each not in (own, own * per_chip):
        counts = {1, *(len(chips) // size for size in layouts)}
        raise ValueError(
            f"the {len(chips)} TPU chips of this host cannot be divided among {count} "
            f"processes of {count * each} workers. Use {len(chips) * per_chip} workers "
            f"in {' or '.join(map(str, sorted(counts)))} processes, {_ON_CPUS}."
        )
    addresses = free_addresses(count)
    return [
        _tpu_process(group, layout, addresses, k)
        for k, group in enumerate(_groups(chips, own))
    ]


def _tpu_layouts(model: int, chips: int) -> dict[int, tuple[str, str]]:
    """Return the grid of processes and that of each one's chips, by chips per process.

    They are those of ``jax._src.test_multiprocess``.
    """
    if chips == 2:
        mesh, half = (1, 2, 1) if model in (_V5P, _8T) else (2, 1, 1), (1, 1, 1)
    elif chips == 4:
        mesh, half = ((4, 1, 1), (2, 1, 1)) if model == _8I else ((2, 2, 1), (1, 2, 1))
    elif chips == 8:
        meshes = {_V6E: (2, 4, 1), _V4: (2, 2, 2), _7X: (2, 2, 2)}
        mesh, half = meshes.get(model, (4, 2, 1)), (2, 2, 1)
    else:
        return {}
    return {
        math.prod(block): (
            ",".join(str(n // k) for n, k in zip(mesh, block, strict=True)),
            ",".join(map(str, block)),
        )
        for block in ((1, 1, 1), half)
    }


def _tpu_process(
    chips: str, layout: tuple[str, str], addresses: list[str], index: int
) -> Environment:
    return {
        "TPU_VISIBLE_CHIPS": chips,
        "TPU_PROCESS_BOUNDS": layout[0],
        "TPU_CHIPS_PER_PROCESS_BOUNDS": layout[1],
        "TPU_PROCESS_ADDRESSES": ",".join(addresses),
        "TPU_PROCESS_PORT": addresses[index].rpartition(":")[2],
        "CLOUD_TPU_TASK_ID": str(index),
        "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
    }
