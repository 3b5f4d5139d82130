"""Clusters to compile for, and the chip specifications that XLA needs."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from bagua_jax._internal.arguments import require
from bagua_jax.network import Link, Network

__all__ = ["GPUS", "TPUS", "Cluster", "TpuChip"]

# From XLA's public target specifications (xla/backends/gpu/target_config/specs:
# h100_sxm, h200, b200, a100_sxm_80). The A100's 12 NVLinks and PCIe 4.0 are not in
# those files; they are from NVIDIA's data sheet.
_HOPPER = dict(
    compute_capability=9,
    core_count=132,
    fpus_per_core=128,
    clock_rate_ghz=1.98,
    l2_cache_size=52428800,
    shared_memory_per_core=233472,
    shared_memory_per_block_optin=232448,
    pcie_bandwidth=34359738368,
    active_links=18,
)
GPUS: MappingProxyType[str, dict[str, Any]] = MappingProxyType(
    {
        "a100": _HOPPER
        | dict(
            name="NVIDIA A100-SXM4-80GB",
            compute_capability=8,
            core_count=108,
            fpus_per_core=64,
            clock_rate_ghz=1.41,
            l2_cache_size=41943040,
            shared_memory_per_core=167936,
            shared_memory_per_block_optin=166912,
            memory_bandwidth=2039040000000,
            device_memory_size=85100068864,
            active_links=12,
        ),
        "h100": _HOPPER
        | dict(
            name="NVIDIA H100 80GB HBM3",
            memory_bandwidth=3352320000000,
            device_memory_size=84942979072,
        ),
        "h200": _HOPPER
        | dict(
            name="NVIDIA H200 141GB HBM3e",
            memory_bandwidth=4800000000000,
            device_memory_size=151397597184,
        ),
        "b200": _HOPPER
        | dict(
            name="NVIDIA B200",
            compute_capability=10,
            core_count=148,
            clock_rate_ghz=1.965,
            l2_cache_size=132644864,
            memory_bandwidth=7672320000000,
            device_memory_size=191514411008,
            pcie_bandwidth=68719476736,
        ),
    }
)
"""The GPUs that clusters may have, by name."""

# Settings that all four GPUs share, and the CUDA versions that the extra
# bagua-jax[plan-gpu] installs.
_GPU_CONFIG = """
threads_per_block_limit: 1024 threads_per_warp: 32 threads_per_core_limit: 2048
shared_memory_per_block: 49152 registers_per_core_limit: 65536
registers_per_block_limit: 65536 block_dim_limit_x: 2147483647 block_dim_limit_y: 65535
block_dim_limit_z: 65535 thread_dim_limit_x: 1024 thread_dim_limit_y: 1024
thread_dim_limit_z: 64 device_vendor: "NVIDIA Corporation" driver_version: "13.0.0"
runtime_version: "13.0.0" compile_time_toolkit_version: "13.0.0" dnn_version: "9.10.0"
"""


class TpuChip(NamedTuple):
    """A chip of a TPU slice.

    Attributes:
        devices: number of JAX devices per chip.
        ici: GB/s each way over all links to other chips together: half of the
            "bidirectional" bandwidth in the public specifications; for v4, six links of
            400 Gbit/s.
    """

    devices: int
    ici: float


TPUS: MappingProxyType[str, TpuChip] = MappingProxyType(
    {
        "v4": TpuChip(1, 300.0),
        "v5e": TpuChip(1, 200.0),
        "v5p": TpuChip(1, 600.0),
        "v6e": TpuChip(1, 400.0),
        "tpu7x": TpuChip(2, 600.0),
    }
)
"""The chips that TPU slices may have, by name."""


@dataclass(frozen=True)
class Cluster:
    """A GPU cluster or TPU slice to compile for; it need not be accessible.

    Make one with :meth:`parse`.

    Attributes:
        text: the text that was parsed.
        chip: a key of ``GPUS`` or ``TPUS``.
        shape: (nodes, GPUs per node), or the chips of a TPU slice along each dimension.

    Example:
        >>> cluster = Cluster.parse("2x4:h100")
        >>> cluster.num_devices, cluster.nodes.tolist()
        (8, [0, 0, 0, 0, 1, 1, 1, 1])
    """

    text: str
    chip: str
    shape: tuple[int, ...]

    @classmethod
    def parse(cls, text: str) -> Cluster:
        """Parse a cluster: ``16x8:h100``, ``8:b200`` (one node), or ``v5e:4x4``.

        Args:
            text: ``NODESxGPUS:CHIP`` or ``GPUS:CHIP`` with a chip of ``GPUS``, or
                ``CHIP:XxY`` or ``CHIP:XxYxZ`` with a chip of ``TPUS``.

        Raises:
            ValueError: if the form or the chip is unknown.
        """
        left, _, right = text.strip().lower().partition(":")
        gpu, tpu = right in GPUS, left in TPUS
        sizes = left if gpu else right
        shape = tuple(map(int, sizes.split("x"))) if _SHAPE_RE.fullmatch(sizes) else ()
        fits = len(shape) in ((1, 2) if gpu else (2, 3)) and 0 not in shape
        if not (gpu or tpu) or not fits:
            raise ValueError(
                "Cluster.parse: write NODESxGPUS:CHIP, such as 16x8:h100, or GPUS:CHIP "
                f"for one node (chips: {', '.join(GPUS)}); or for a TPU slice CHIP:XxY "
                f"or CHIP:XxYxZ, such as v5e:4x4 (chips: {', '.join(TPUS)}); got "
                f"{text!r}."
            )
        if gpu and len(shape) == 1:
            shape = (1, *shape)
        return cls(text.strip().lower(), right if gpu else left, shape)

    @property
    def platform(self) -> str:
        """JAX's name of the platform: ``"cuda"`` or ``"tpu"``."""
        return "cuda" if self.chip in GPUS else "tpu"

    @property
    def _memory_bytes(self) -> int:
        """The memory of a device; for a TPU, that of the smallest chip."""
        if self.platform == "tpu":
            return 16 * 10**9
        return int(GPUS[self.chip]["device_memory_size"])

    @property
    def has_timeline(self) -> bool:
        """Whether XLA predicts times. It does not for TPU and A100."""
        return self.platform == "cuda" and self.chip != "a100"

    @property
    def num_nodes(self) -> int:
        """Number of nodes; a TPU slice counts as one node."""
        return self.shape[0] if self.platform == "cuda" else 1

    @property
    def per_node(self) -> int:
        """Devices per node."""
        return self.num_devices // self.num_nodes

    @property
    def num_devices(self) -> int:
        """Number of JAX devices; some TPU chips have two."""
        chips = math.prod(self.shape)
        return chips if self.platform == "cuda" else chips * TPUS[self.chip].devices

    @property
    def nodes(self) -> np.ndarray:
        """The node of each device, [n], in the order of the mesh."""
        return np.repeat(np.arange(self.num_nodes), self.per_node)

    def ici(self) -> Network:
        """Return the network inside a TPU slice, from assumed constants.

        Each device has its share of its chip's links, all usable at once, and a latency
        of 1 us to any other device. This is a lower bound on times, because neither the
        torus nor its hops are modelled.

        Raises:
            ValueError: for a GPU cluster; use ``bagua_jax.network.preset``.
        """
        rule = "Cluster.ici: the cluster must be a TPU slice"
        require(self.platform == "tpu", rule, self.text)
        devices, ici = TPUS[self.chip]
        link = Link(1e-6, ici * 1e9 / devices)
        return Network.from_levels(
            1, self.num_devices, inside=link, between=link, name="ici"
        )

    def topology(self) -> dict[str, str]:
        """Return the arguments of ``jax.experimental.topologies.get_topology_desc``."""
        if self.platform == "tpu":
            sizes = "x".join(map(str, self.shape))
            # By default the compiler makes one device for each of a v4 chip's two
            # cores.
            cores = {"chip_config_name": "megacore"} if self.chip == "v4" else {}
            return {"platform": "tpu", "topology_name": f"{self.chip}:{sizes}", **cores}
        facts = dict(GPUS[self.chip])
        name, major = facts.pop("name"), facts.pop("compute_capability")
        links = facts.pop("active_links")
        numbers = " ".join(f"{key}: {value}" for key, value in facts.items())
        config = (
            f'gpu_device_info {{ {numbers} {_GPU_CONFIG} name: "{name}"\n'
            f"cuda_compute_capability {{ major: {major} }} "
            f"device_interconnect_info {{ active_links: {links} }} }}\n"
            'platform_name: "CUDA" dnn_version_info { major: 9 minor: 10 patch: 0 } '
            f'device_description_str: "{name}"'
        )
        # The format is slices x hosts x GPUs. Each node is its own slice, because a
        # slice is one NVLink domain: in jax 0.12 the cost model uses NVLink between all
        # hosts of a slice.
        topology = f"{self.num_nodes}x1x{self.per_node}"
        return {"platform": "cuda", "target_config": config, "topology": topology}

    def __str__(self) -> str:
        """Return a description."""
        if self.platform == "tpu":
            return f"{self.text}: {self.num_devices} devices of one {self.chip} slice"
        return (
            f"{self.text}: {self.num_devices} x {GPUS[self.chip]['name']}, "
            f"{self.num_nodes} node{'s' * (self.num_nodes > 1)} of {self.per_node}"
        )


_SHAPE_RE = re.compile(r"\d{1,5}(x\d{1,5})*")
