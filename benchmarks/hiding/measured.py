"""Run the benchmark's steps on all devices of all processes, for `benchmarks.gpu`."""

import os
import statistics
import time
from typing import Any

import jax

from bagua_jax import network, planning, processes
from bagua_jax.planning import _steps, compiling
from bagua_jax.training.workers import make_mesh
from benchmarks.hiding import model


def tell_xla(gpus: int, per_node: int, link: str, ports: int) -> None:
    """Name the links in ``XLA_FLAGS``, as predictions do, before XLA starts."""
    cluster = planning.Cluster.parse(f"{max(gpus // per_node, 1)}x{per_node}:h100")
    flags = compiling._link_flags(cluster, links_of(cluster, link, ports))
    os.environ["XLA_FLAGS"] = " ".join(
        [os.environ.get("XLA_FLAGS", ""), *flags]
    ).strip()


def links_of(cluster: planning.Cluster, link: str, ports: int) -> planning.Constants:
    options = {"per_node": cluster.per_node, "ports": ports, "gpu": cluster.chip}
    there = network.load(link or "ib400", cluster.num_devices, **options)
    return planning.Constants.of(there)


def row(size: model.Size, case: model.Case, link: str, ports: int) -> dict[str, Any]:
    """Measure and predict the seconds of a step with each set of flags.

    Each host is a node; a single host is split into two.

    Args:
        size: of the model.
        case: the form of the step.
        link: the network between the hosts, a preset or a file.
        ports: network cards per host.
    """
    devices, hosts = jax.devices(), len(set(processes.hosts()))
    nodes = max(hosts, 2)
    if len(devices) % nodes:
        raise ValueError(f"{nodes} nodes cannot share {len(devices)} devices evenly.")
    it = model.program(
        size, case, make_mesh((nodes, len(devices) // nodes), model.AXES)
    )
    lowered = it.trace().lower()
    is_gpu, kind = devices[0].platform == "gpu", devices[0].device_kind.lower()
    flags = [*_steps.FLAGS] if is_gpu else ["default"]
    found: dict[str, Any] = {"case": case, "predicted": {}, "measured": {}}
    for name in flags:
        options = _steps.options(name) if is_gpu else {}
        if is_gpu and not any(chip in kind for chip in ("h100", "h200", "b200")):
            options["xla_gpu_enable_latency_hiding_scheduler"] = True  # off by default
        found["measured"][name] = seconds_of(lowered.compile(options), *it.init())

    chip = next((chip for chip in planning.GPUS if chip in kind), "h100")
    cluster = planning.Cluster.parse(f"{hosts}x{len(devices) // hosts}:{chip}")
    try:
        if hosts > 1 and not link:
            raise ValueError("a prediction for several hosts needs --network")
        links = links_of(cluster, link, ports)
        told = compiling._link_flags(cluster, links)[-1] in os.getenv("XLA_FLAGS", "")
        if is_gpu and hosts > 1 and cluster.has_timeline and not told:
            raise ValueError(
                f"XLA has scheduled for other nodes; pass --per-node {cluster.per_node}"
            )
        lowered = it.trace().lower(lowering_platforms=("cuda",))
        for name in flags:
            found["predicted"][name] = _steps.predict(lowered, cluster, links, name)[
                0
            ].seconds
    except (ValueError, planning.CompileError) as error:
        found["unpredicted"] = " ".join(str(error).split())[:300]
    return found | {"cluster": cluster.text}


def seconds_of(step: Any, state: Any, tokens: jax.Array) -> float:
    """Return the median time of ten steps, after three that warm up."""
    times = []
    for _ in range(13):
        begin = time.perf_counter()
        state, _ = jax.block_until_ready(step(state, tokens))
        times.append(time.perf_counter() - begin)
    return statistics.median(times[3:])
