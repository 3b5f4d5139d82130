"""Compile per-worker programs ahead of time for clusters, with a cache."""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import importlib.metadata
import json
import math
import os
import platform
import re
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal.arguments import require, require_within
from bagua_jax._internal.system import durable, extras, local_folders, target
from bagua_jax.network import Network
from bagua_jax.planning.clusters import Cluster
from bagua_jax.planning.schedule import Schedule, read_schedule
from bagua_jax.primitives import AxisName, on_nodes
from bagua_jax.training.workers import Workers

__all__ = [
    "CompileError",
    "Compiled",
    "Constants",
    "Memory",
    "MissingCompiler",
    "compile",
    "compile_lowered",
    "lower",
]


class CompileError(RuntimeError):
    """XLA failed to compile a program."""


class MissingCompiler(CompileError):
    """The compiler for a cluster is not installed; the message names the package."""


class Constants(NamedTuple):
    """Constants of XLA's analytical ("SoL") model of the links between GPUs.

    XLA gets each time rounded to whole microseconds, and at least one.

    Attributes:
        nic_speed_gbps: gigabytes per second between nodes, for each GPU.
        rtt_us: round-trip time between nodes, in microseconds.
        chunk_prep_us: time to prepare a chunk of a message.
        nccl_op_launch_us: time to launch a collective.
        gpus_per_node: number of GPUs per node; 0 means that of the cluster.

    Example (25 Gbit/s for each GPU):
        >>> Constants(25 / 8).nic_speed_gbps
        3.125
    """

    nic_speed_gbps: float
    rtt_us: float = 1.0
    chunk_prep_us: float = 1.0
    nccl_op_launch_us: float = 5.0
    gpus_per_node: int = 0

    @classmethod
    def of(cls, network: Network) -> Constants:
        """Make the constants from a network's links between nodes.

        A GPU has its share of the node's ports, at the bandwidth of the slowest link
        between nodes; the round trip is twice the longest latency. For a single node
        the constants are 100 GB/s and 1 us, and have no effect.

        Example (eight GPUs share a network card of 10 Gbit/s):
            >>> from bagua_jax import network
            >>> nic = Constants.of(network.preset("10gbit", 16, 8)).nic_speed_gbps
            >>> round(8 * 8 * nic, 3)
            9.415
        """
        between = network.nodes[:, None] != network.nodes
        if not between.any():
            return cls(100.0, gpus_per_node=network.num_devices)
        per_node = round(network.num_devices / network.num_nodes)
        share = min(network.ports / per_node, 1.0)
        speed = share * float(network.bandwidth[between].min()) / 1e9
        trip = 2e6 * float(network.latency[between].max())
        return cls(speed, rtt_us=trip, gpus_per_node=per_node)

    def __str__(self) -> str:
        """Return a description."""
        return (
            f"{self.nic_speed_gbps:.4g} GB/s per GPU between nodes, round trip "
            f"{self.rtt_us:.4g} us, chunk {self.chunk_prep_us:.4g} us, launch "
            f"{self.nccl_op_launch_us:.4g} us"
        )


class Memory(NamedTuple):
    """Bytes on one device, from XLA; the names are those of ``memory_analysis()``."""

    argument_size_in_bytes: int
    output_size_in_bytes: int
    alias_size_in_bytes: int
    temp_size_in_bytes: int
    generated_code_size_in_bytes: int

    @property
    def total(self) -> int:
        """Total bytes; outputs that reuse the memory of an argument count once."""
        arguments, outputs, aliases, temporaries, code = self
        return arguments + outputs - aliases + temporaries + code


class Compiled(NamedTuple):
    """A program compiled for a cluster, as text; it cannot be run.

    Attributes:
        cluster: the cluster.
        constants: the constants of XLA's link model; ``None`` for XLA's defaults.
        hlo: optimized and scheduled HLO, as text.
        memory: the memory use of one device.
        schedule: XLA's predicted schedule; ``None`` for TPU and A100.
        from_cache: whether it was read from the cache.
    """

    cluster: Cluster
    constants: Constants | None
    hlo: str
    memory: Memory
    schedule: Schedule | None
    from_cache: bool

    def as_text(self) -> str:
        """Return the optimized HLO, as ``jax.stages.Compiled`` does."""
        return self.hlo

    def memory_analysis(self) -> Memory:
        """Return the bytes on one device, as ``jax.stages.Compiled`` does."""
        return self.memory


def compile(
    fn: Callable[..., Any],
    args: tuple,
    cluster: Cluster,
    *,
    in_specs: Any = P(),  # noqa: B008
    axis_name: AxisName = "workers",
    shards: Mapping[str, int] | None = None,
    shard_specs: Any = P(),  # noqa: B008
    per_device: int = 1,
    constants: Constants | None = None,
    options: Mapping[str, Any] | None = None,
    **jit: Any,
) -> Compiled:
    """Compile a per-worker function for a cluster ahead of time.

    Args:
        fn: per-worker function, as ``Workers.spmd`` takes it.
        args: its arguments, arrays or ``jax.ShapeDtypeStruct``, in the shapes that
            ``Workers.spmd`` takes.
        cluster: the cluster.
        in_specs: as in ``Workers.spmd``.
        axis_name: ``"workers"``, or ``("node", "local")`` for a mesh of two axes.
        shards: if a worker is a group of devices, the axes over which it shards its
            arrays, and their sizes, such as ``{"fsdp": 8}``. These devices are in the
            same node.
        shard_specs: how a worker shards its arguments, as in ``Workers.placed``.
        per_device: number of workers that share each device; bytes are then those of a
            device.
        constants: the constants of the link model that XLA's scheduler uses; ``None``
            for XLA's defaults. There is no such model for TPU and A100.
        options: compiler options, such as
            ``{"xla_gpu_all_gather_combine_threshold_bytes": "1"}``.
        **jit: options of ``jax.jit``, such as ``donate_argnums``.

    Returns:
        The compiled program as text, with its memory and schedule.

    Raises:
        ValueError: if specs or shards do not fit; if constants are passed for a TPU
            slice or A100s.
        MissingCompiler: if the compiler for this platform is not installed.
        CompileError: if XLA fails to compile the program.

    Example (needs ``bagua-jax[plan-gpu]``)::

        cluster = Cluster.parse("16x8:h100")
        compiled = planning.compile(
            step, (state, batch), cluster,
            in_specs=(specs, P("workers")), constants=Constants(100 / 8),
        )
        wire.count(compiled), planning.timeline(compiled)
    """
    lowered = lower(
        fn,
        args,
        cluster,
        in_specs=in_specs,
        axis_name=axis_name,
        shards=shards,
        shard_specs=shard_specs,
        per_device=per_device,
        **jit,
    )
    return compile_lowered(lowered, cluster, constants=constants, options=options)


def lower(
    fn: Callable[..., Any],
    args: tuple,
    cluster: Cluster,
    *,
    in_specs: Any = P(),  # noqa: B008
    axis_name: AxisName = "workers",
    shards: Mapping[str, int] | None = None,
    shard_specs: Any = P(),  # noqa: B008
    per_device: int = 1,
    **jit: Any,
) -> jax.stages.Lowered:
    """Lower a per-worker function for a cluster; needs no plugin and no device.

    Arguments and errors are those of :func:`compile`. The result can be compiled
    several times, with different constants or options.
    """
    size = math.prod((shards or {}).values())
    if size < 1 or cluster.per_node % size:
        raise ValueError(
            f"planning.lower: shards={shards} must divide the {cluster.per_node} "
            f"devices of a node, because a worker cannot span nodes of {cluster.text}."
        )
    per_node = cluster.per_node // size * per_device
    is_flat = isinstance(axis_name, str)
    shape = cluster.num_nodes * per_node if is_flat else (cluster.num_nodes, per_node)
    workers = Workers.abstract(shape, axis_name, shards, per_device=per_device)
    program = workers.spmd(fn, in_specs, **jit)
    placed = workers.placed(args, in_specs, shard_specs)
    nodes = cluster.nodes[::size].repeat(per_device)
    with on_nodes(nodes), target.planning_for(cluster._memory_bytes):
        traced = program.trace(*placed)
    return traced.lower(lowering_platforms=(cluster.platform,))


def compile_lowered(
    lowered: jax.stages.Lowered,
    cluster: Cluster,
    *,
    constants: Constants | None = None,
    options: Mapping[str, Any] | None = None,
) -> Compiled:
    """Compile a program lowered by :func:`lower` or by ``jax.jit`` on an abstract mesh.

    Results are cached in the user's cache folder, or in ``BAGUA_JAX_CACHE``. The key
    covers the program, the cluster, constants, options and versions. The environment's
    ``XLA_FLAGS`` and ``LIBTPU_INIT_ARGS`` are ignored.

    Args:
        lowered: a program for ``cluster.num_devices`` partitions.
        cluster: the cluster.
        constants: as in :func:`compile`.
        options: as in :func:`compile`.

    Raises:
        ValueError: if constants are negative, or passed for a TPU slice or A100s.
        CompileError: as :func:`compile`.
    """
    if constants is not None:
        rule = (
            "planning.compile: constants apply only to GPUs for which XLA predicts "
            "times"
        )
        require(cluster.has_timeline, rule, cluster.text)
        for name, value in constants._asdict().items():
            least = 1e-9 if name == "nic_speed_gbps" else 0
            require_within("planning.compile", name, value, least)
    request, program, key = _describe(lowered, cluster, constants, options)
    path = _cache_path(f"{key}.json.gz")
    entry = _read_cache_entry(path) if path else None
    result = entry or _run(request, program)
    if path and entry is None:
        _write_atomically(path, json.dumps(result).encode())
    schedule = result["schedule"]
    return Compiled(
        cluster=cluster,
        constants=constants,
        hlo=result["hlo"],
        memory=Memory(**result["memory"]),
        schedule=None if schedule is None else Schedule.of_json(schedule),
        from_cache=entry is not None,
    )


def _optimized_hlo(lowered: jax.stages.Lowered, cluster: Cluster) -> str:
    """Return the HLO of :func:`compile_lowered` for GPUs, several times as fast.

    The compiler is stopped before it generates machine code. Results are cached.
    """
    request, program, key = _describe(lowered, cluster, None, None)
    path = _cache_path(f"{key}.hlo.gz")
    with contextlib.suppress(OSError, EOFError, zlib.error):
        if path:
            return gzip.decompress(path.read_bytes()).decode()
    optimized = _run_until_optimized(request, program)
    hlo = optimized.hlo if optimized else _run(request, program)["hlo"]
    if path:
        _write_atomically(path, hlo.encode())
    return hlo


def _describe(
    lowered: jax.stages.Lowered,
    cluster: Cluster,
    constants: Constants | None,
    options: Mapping[str, Any] | None,
) -> tuple[dict[str, Any], str, str]:
    """Return the request and the program for the compiler, and their cache key."""
    program = _SOURCE_LOCATION.sub("unknown", lowered.as_text(debug_info=True))
    request = {
        "topology": cluster.topology(),
        "options": (_FORCE_NCCL_OPTIONS if cluster.has_timeline else {})
        | dict(options or {}),
        "flags": _xla_flags(cluster, constants),
        "versions": _versions(cluster),
    }
    digest = hashlib.sha256(json.dumps([_CACHE_FORMAT, request, program]).encode())
    return request, program, digest.hexdigest()[:40]


# From jax 0.11.2, XLA replaces small all-reduces by its own kernels, which its link
# model cannot time. NCCL's collectives can be timed.
_FORCE_NCCL_OPTIONS = (
    {"xla_gpu_experimental_use_collective_kernels": ""}
    if jax.__version_info__ >= (0, 11, 2)
    else {}
)
_CACHE_FORMAT = 3  # format of cache entries; a new number invalidates old ones
_SOURCE_LOCATION = re.compile(r'"(?:[^"\\]|\\.)*":\d+:\d+(?: to (?:\d+)?:\d+)?')


_DUMP_FLAG = "--xla_dump_latency_hiding_schedule=true"


def _xla_flags(cluster: Cluster, constants: Constants | None) -> list[str]:
    """Return XLA flags that dump the cost of every instruction, and the schedule."""
    if not cluster.has_timeline:
        gpu = cluster.platform == "cuda"
        return ["--xla_gpu_enable_analytical_sol_latency_estimator=false"] * gpu
    estimator, *links = _link_flags(cluster, constants)
    return [estimator, "--xla_gpu_collect_cost_model_stats=true", _DUMP_FLAG, *links]


def _link_flags(cluster: Cluster, constants: Constants | None) -> list[str]:
    """Return the flags that let XLA's scheduler plan for these links."""
    flags = ["--xla_gpu_enable_analytical_sol_latency_estimator=true"]
    if constants is not None:
        gpus = constants.gpus_per_node or cluster.per_node
        stated = constants._replace(gpus_per_node=gpus)._asdict()
        written = f"nic_speed_gbps={stated.pop('nic_speed_gbps'):.9g}"
        # XLA silently ignores the others unless they are positive integers.
        written += "".join(f",{k}={max(1, round(x))}" for k, x in stated.items())
        flags.append(f"--xla_gpu_analytical_latency_estimator_options={written}")
    return flags


# --- installed compilers ------------------------------------------------------------

_PLUGINS = {"cuda": ("jax-cuda13-plugin", "jax-cuda12-plugin"), "tpu": ("libtpu",)}
_EXTRAS = {"cuda": "plan-gpu", "tpu": "plan-tpu"}


def _versions(cluster: Cluster) -> dict[str, str]:
    found = {}
    for name in ("jax", "jaxlib", *_PLUGINS[cluster.platform]):
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            found[name] = importlib.metadata.version(name)
    if not found.keys() & {*_PLUGINS[cluster.platform]}:
        if platform.system() != "Linux":
            raise MissingCompiler(
                "planning.compile: the compilers for GPUs and TPUs exist only for "
                "Linux and WSL. `bagua-jax what-if` predicts times without them."
            )
        raise MissingCompiler(
            f"planning.compile: compiling for {cluster.text} needs "
            f"{_PLUGINS[cluster.platform][0]}, which is not installed (no GPU or TPU "
            f"is needed). {extras.install(_EXTRAS[cluster.platform])}"
        )
    return found


# --- compiling in a separate process ------------------------------------------------


@contextlib.contextmanager
def _workspace(request: Mapping[str, Any], program: str) -> Iterator[Path]:
    """Make a temporary folder with the inputs of ``child.py``."""
    with tempfile.TemporaryDirectory(prefix="bagua-jax-plan-") as name:
        folder = Path(name)
        (folder / "request.json").write_text(json.dumps(request), "utf-8")
        (folder / "program.mlir").write_text(program, "utf-8")
        yield folder


class _Optimized(NamedTuple):
    hlo: str
    temporary_bytes: int


def _run_until_optimized(
    request: Mapping[str, Any], program: str, limit_s: float = math.inf
) -> _Optimized | None:
    """Return what XLA dumps before code generation; None if there is nothing.

    Raises:
        TimeoutError: after ``limit_s`` seconds.
    """
    deadline = time.monotonic() + limit_s
    with _workspace(request, program) as folder:
        flags = [flag for flag in request["flags"] if flag != _DUMP_FLAG]
        command = _child_command(str(folder), [*flags, f"--xla_dump_to={folder}"])
        quiet = subprocess.DEVNULL
        with subprocess.Popen(**command, stdout=quiet, stderr=quiet) as child:
            try:
                while child.poll() is None and not _finished_dump(folder):
                    if time.monotonic() > deadline:
                        raise TimeoutError(f"not compiled after {limit_s:g} s")
                    time.sleep(0.05)
            finally:
                child.kill()
        dump = _finished_dump(folder)
        if dump is None:
            return None
        buffers = dump.with_stem(f"{dump.stem}-buffer-assignment")
        sizes = re.findall(
            r"allocation \d+: size (\d+),.*preallocated-temp",
            buffers.read_text("utf-8"),
        )
        return _Optimized(dump.read_text("utf-8"), sum(map(int, sizes)))


def _finished_dump(folder: Path) -> Path | None:
    """Return the file of the optimized HLO, once it and its buffers are complete.

    Since jax 0.12, XLA writes these files in parallel. Then it rewrites its options.
    """
    for dump in folder.glob("*after_optimizations.txt"):
        module = dump.name.partition(".")[0]
        for options in folder.glob(f"{module}.*.debug_options"):
            if options.stat().st_mtime_ns >= dump.stat().st_mtime_ns:
                return dump
    return None


def _run(request: Mapping[str, Any], program: str) -> dict[str, Any]:
    """Compile in a new process, because XLA reads its flags only once."""
    with _workspace(request, program) as folder:
        name, flags = str(folder), request["flags"]
        if _DUMP_FLAG in flags:
            flags = [*flags, f"--xla_dump_to={folder}"]
        cache, kernels, speed = _kernel_cache_path(request), folder / "kernels", ()
        if cache is not None:  # XLA updates the file in place, so use a copy
            with contextlib.suppress(OSError, EOFError, zlib.error):
                kernels.write_bytes(gzip.decompress(cache.read_bytes()))
            speed = (
                f"--xla_gpu_kernel_cache_file={kernels}",
                "--xla_gpu_enable_llvm_module_compilation_parallelism=true",  # required
            )
            flags = [
                *flags,
                *(f for f in speed if _name_of(f) not in _unsupported_flags),
            ]
        done = _run_child(name, flags)
        output = _UNKNOWN_FLAGS_ERROR.search(done.stdout)
        if output:  # retry without the optional flags that this XLA does not know
            lacking = {_name_of(f) for f in output[1].split()} & {*map(_name_of, speed)}
            if lacking:
                _unsupported_flags.update(lacking)
                flags = [flag for flag in flags if _name_of(flag) not in lacking]
                done = _run_child(name, flags)
        try:
            result = json.loads((folder / "result.json").read_text("utf-8"))
        except (OSError, ValueError):
            output = "\n".join(done.stdout.strip().splitlines()[-12:])
            raise CompileError(
                "planning.compile: the compiler returned no result for "
                f"{request['topology']['platform']} with versions "
                f"{request['versions']} (exit status {done.returncode}):\n{output}"
            ) from None
        if cache is not None and kernels.exists():
            _write_atomically(cache, kernels.read_bytes())
        if _DUMP_FLAG not in flags:
            return result | {"schedule": None}
        texts = [p.read_text("utf-8") for p in folder.glob("*.schedule.txt")]
        # XLA does not schedule programs without collectives, and writes no file.
        schedule = read_schedule(texts[0]).computations if texts else ()
        return result | {"schedule": schedule}


_UNKNOWN_FLAGS_ERROR = re.compile(r"Unknown flags? in XLA_FLAGS: (.*)")
_unsupported_flags: set[str] = set()
"""Optional flags, for faster compilation, that this version of XLA does not know."""


def _name_of(flag: str) -> str:
    return flag.partition("=")[0]


def _child_command(folder: str, flags: Sequence[str]) -> dict[str, Any]:
    environment = os.environ | {
        "JAX_PLATFORMS": "cpu",  # do not use this machine's accelerators
        "XLA_FLAGS": " ".join(flags),
        "LIBTPU_INIT_ARGS": "",
        "TPU_SKIP_MDS_QUERY": "1",
        "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
        "TF_CPP_MIN_LOG_LEVEL": "2",
    }
    script = str(Path(__file__).with_name("child.py"))
    return {"args": [sys.executable, "-P", script, folder], "env": environment}


def _run_child(folder: str, flags: Sequence[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        **_child_command(folder, flags),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )


# --- the cache ----------------------------------------------------------------------


def _kernel_cache_path(request: Mapping[str, Any]) -> Path | None:
    """Return the cache file of a GPU's compiled kernels; None for TPU.

    Programs that differ only in link constants or in their communication share most
    kernels.
    """
    chip = request["topology"].get("target_config")
    if chip is None:
        return None
    digest = hashlib.sha256(json.dumps([chip, request["versions"]]).encode())
    return _cache_path(f"{digest.hexdigest()[:40]}.kernels.gz")


def _cache_path(name: str) -> Path | None:
    try:
        folder = local_folders.cache()
    except ModuleNotFoundError as error:
        raise ImportError(extras.missing(error, "planning.compile")) from None
    return folder / name if folder else None


def _read_cache_entry(path: Path) -> dict[str, Any] | None:
    """Read a cache entry; None if it is missing, incomplete or invalid."""
    try:
        entry = json.loads(gzip.decompress(path.read_bytes()))
        Memory(**entry["memory"])
        return entry if {"hlo", "schedule"} <= entry.keys() else None
    except (OSError, EOFError, zlib.error, ValueError, TypeError, KeyError):
        return None


def _write_atomically(path: Path, content: bytes) -> None:
    """Write a compressed file atomically; errors are ignored."""
    with contextlib.suppress(OSError):
        durable.make_folders(path.parent)
        with durable.replacing(path) as file:
            file.write(gzip.compress(content, 6))
