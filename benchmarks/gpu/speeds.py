"""The parts that take times. Each has the GPU to itself."""

import functools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax import compressors, planning
from bagua_jax.planning import _steps
from bagua_jax.training.workers import make_mesh
from benchmarks.codecs import CODECS
from benchmarks.gpu import choices
from benchmarks.gpu.rows import Row, Size, bytes_of, not_run, seconds, tried
from benchmarks.hiding import measured
from benchmarks.hiding import model as hiding
from benchmarks.one_gpu import peers
from benchmarks.one_gpu.study import STUDIES

GPUS_OF_A_STEP = 8
SHARES = (
    *(hiding.Case("replicated", x) for x in (hiding.PLAIN, "8 bits", "bytegrad")),
    *(hiding.Case("fsdp", x) for x in (hiding.PLAIN, "8 bits")),
)


def study(size: Size) -> Iterator[Row]:
    """Time a run of eight replicas, and the loop by hand."""
    steps: dict[str, float] = {}

    def measure(name):
        times = peers.measure(peers.IN_JAX[name], size.study)
        steps[name] = times.step
        speed = STUDIES[size.study].tokens_per_step / times.step
        result = f"{1e3 * times.step:.1f} ms a step, {speed:,.0f} tokens/s"
        if name != peers.OURS and peers.OURS in steps:
            result += f"; ours has {times.step / steps[peers.OURS]:.2f} of its speed"
        return {"result": result, **times._asdict()}

    for name in (peers.OURS, "by hand"):
        yield tried(f"{size.study}, {name}", measure, name)


def share(size: Size) -> Iterator[Row]:
    """Time the first worker's program of eight GPUs, and predict that time.

    JAX mocks the other GPUs, and XLA then skips the collectives.
    """
    if jax.device_count() != GPUS_OF_A_STEP:
        yield not_run("all", "only a GPU can skip the collectives of a step")
        return
    mesh = make_mesh((1, GPUS_OF_A_STEP), hiding.AXES)
    cases = SHARES[: size.cases]
    programs = {case: hiding.program(size.decoder, case, mesh) for case in cases}
    with ThreadPoolExecutor(len(cases)) as pool:  # no time is taken meanwhile
        compiled = {k: pool.submit(_compiled, x) for k, x in programs.items()}
        predicted = {k: pool.submit(_predicted, x) for k, x in programs.items()}
    times: dict[hiding.Case, float] = {}

    def measure(case):
        init, step = compiled[case].result()
        times[case] = measured.seconds_of(step, *init())
        result = f"{1e3 * times[case]:.1f} ms"
        if case != case.plain and case.plain in times:
            result += f", {times[case] / times[case.plain]:.2f} of plain"
        if prediction := predicted[case].result():
            result += f"; predicted {1e3 * prediction:.1f} ms"
        return {"result": result, "seconds": times[case], "predicted": prediction}

    for case in cases:
        yield tried(str(case), measure, case)


def _compiled(program: hiding.Program) -> tuple[Any, Any]:
    return program.init.lower().compile(), program.trace().lower().compile()


def _predicted(program: hiding.Program) -> float | None:
    """Return the planner's seconds without waiting, if it has a model of this chip."""
    kind = jax.devices()[0].device_kind.lower()
    chip = next((chip for chip in planning.GPUS if chip in kind), None)
    cluster = chip and planning.Cluster.parse(f"{GPUS_OF_A_STEP}:{chip}")
    if not cluster or not cluster.has_timeline:
        return None
    lowered = program.trace().lower(lowering_platforms=("cuda",))
    links = measured.links_of(cluster, "", 1)
    step, _ = _steps.predict(lowered, cluster, links, "default")
    return step.seconds - step.waiting


def codecs(size: Size) -> Iterator[Row]:
    """Time every codec of ``benchmarks.codecs``, against a copy of the same vector."""
    x = jax.random.normal(jax.random.key(0), (size.elements,))
    copy = 2 * x.nbytes / seconds(functools.partial(jax.jit(jnp.copy), x))
    for name in list(CODECS)[: size.cases]:
        yield tried(name, _coded, name, x, copy)


def _coded(name: str, x: jax.Array, copy: float) -> Row:
    """Return the bytes per second (vector plus payload) of encoding and decoding."""
    factory, arguments = CODECS[name]
    codec, key = compressors.REGISTRY[factory](*arguments), jax.random.key(1)
    state = codec.init(x)
    encode = jax.jit(lambda key, x, state: codec.compress(key, x, state)[0])
    like = jax.ShapeDtypeStruct(x.shape, x.dtype)
    decode = jax.jit(lambda payload: codec.decompress(payload, like))
    payload = encode(key, x, state)
    least = x.nbytes + bytes_of(payload)
    rates = {
        "encode": least / seconds(lambda: encode(key, x, state)),
        "decode": least / seconds(lambda: decode(payload)),
    }
    shares = ", ".join(f"{name} {rate / copy:.0%}" for name, rate in rates.items())
    return {"result": f"{shares} of a copy's speed", "copy": copy, **rates}


def convolutions(size: Size) -> Iterator[Row]:
    """Time the gradients of the convolutions of simulated workers, in several ways."""
    for side, channels in choices.LAYERS[: size.cases]:
        name = f"{size.images[0]} workers, {side} x {side} x {channels}"
        yield tried(name, _raced, choices.convolution, *size.images, side, channels)


def sorts(size: Size) -> Iterator[Row]:
    """Time the selection of ``topk(0.01)`` for simulated workers, in several ways."""
    elements = size.elements // 128
    for rows in choices.ROWS[: size.cases]:
        yield tried(f"{rows} x {elements:,}", _raced, choices.top_k, rows, elements)


def _raced(make: Callable[..., choices.Ways], *sizes: int) -> Row:
    args, ways = make(*sizes)
    times = {k: seconds(functools.partial(jax.jit(f), *args)) for k, f in ways.items()}
    result = ", ".join(f"{way} {1e3 * x:.2f}" for way, x in times.items())
    return {"result": f"{result} ms", "seconds": times}


def steps(size: Size) -> Iterator[Row]:
    """Measure and predict the cases of ``benchmarks.hiding`` on all devices."""

    def measure(case):
        row = measured.row(size.decoder, case, size.network, size.ports)
        result = f"{1e3 * min(row['measured'].values()):.1f} ms at the best flags; "
        if row["predicted"]:
            best = 1e3 * min(row["predicted"].values())
            result += f"predicted {best:.1f} ms for {row['cluster']}"
        else:
            result += f"not predicted: {row['unpredicted']}"
        return {"result": result, **row}

    for case in [*hiding.CASES][: size.cases]:
        yield tried(str(case), measure, case)
