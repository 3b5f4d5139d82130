"""The parts that judge results. They time nothing, so they may share the GPU."""

from collections.abc import Callable, Iterator, Mapping

import jax
import jax.numpy as jnp

from bagua_jax import Workers, diagnostics, processes
from bagua_jax._internal.system import target
from bagua_jax.experiments.tasks._attention import has_cudnn
from benchmarks import gpu_results
from benchmarks.gpu import attention
from benchmarks.gpu.rows import PASSED, Row, Size, judged, not_run, tried


def results(size: Size) -> Iterator[Row]:
    """Run each case of ``benchmarks.gpu_results`` on this device and on the CPU."""
    if jax.default_backend() == "cpu":
        yield not_run("all", "it compares a GPU with the CPU, and there is none")
        return
    for name, case in (gpu_results.ROUNDINGS | gpu_results.PRODUCTS).items():
        yield tried(name, against_cpu, {name: case})


def against_cpu(cases: Mapping[str, gpu_results.Case]) -> Row:
    workers = Workers.simulate(gpu_results.WORKERS)
    with jax.default_device(jax.devices("cpu")[0]):
        expected = gpu_results.run(cases, workers)
    error = gpu_results.distance(expected, gpu_results.run(cases, workers))
    return judged(error, gpu_results.TOLERANCE, "the CPU")


def simulated_attention(size: Size) -> Iterator[Row]:
    """Take each way in with four simulated workers."""
    yield from _with_cudnn(attention.WAYS, Workers.simulate(4), [*attention.OPTIONS])


def devices(size: Size) -> Iterator[Row]:
    """Run ``check_devices`` in processes that have joined; it prints its own table."""
    is_gpu = jax.default_backend() == "gpu"
    name = f"check_devices, {processes.count()} processes"
    if not is_gpu:
        yield not_run(f"{name}, NCCL", "NCCL needs a GPU")
    diagnostics.check_devices()
    name += ", NCCL" if is_gpu else ", gloo"
    yield {"name": name, "verdict": PASSED, "result": "all checks equal NumPy"}


def joined_attention(size: Size) -> Iterator[Row]:
    """Take each way in with a worker in each process."""
    yield from _with_cudnn(attention.WAYS_ON_A_MESH, Workers.devices(), ["causal"])


def _with_cudnn(
    ways: Mapping[str, Callable], workers: Workers, layers: list[str]
) -> Iterator[Row]:
    head = attention.WIDTH // attention.HEADS
    if not has_cudnn(target.current(), jnp.dtype(jnp.bfloat16), head):
        yield not_run("all", "cuDNN's attention needs an A100 or a newer GPU")
        return

    def judge(way, layer):
        error = attention.error(way, workers, layer)
        return judged(error, attention.TOLERANCE, "XLA's attention")

    for layer in layers:
        for name, way in ways.items():
            yield tried(f"{name}, {layer}", judge, way, layer)
