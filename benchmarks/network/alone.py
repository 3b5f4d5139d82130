"""Time the compute of steps without a network, and predict their exchange time.

This module is a variant of :mod:`benchmarks.network.ours`, with the same cases, for
:mod:`benchmarks.network.predicted`. Each collective is compiled as a local copy of its
operands; the programs are otherwise the same. So the compute of a step is timed without
a network, and the time of its exchanges is predicted from the compiled program.
"""

import contextlib
import os
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

from benchmarks.network import ours, problem, process

CASES = {
    name: case._replace(unshaped={})
    for name, case in ours.CASES.items()
    if name not in ours.LOSSES.values()
}
# Some cases use other options on the unshaped network; add these as separate cases.
UNSHAPED = {f"{k}, unshaped": k for k in CASES if ours.CASES[k].unshaped}
CASES |= {
    name: CASES[k]._replace(**ours.CASES[k].unshaped) for name, k in UNSHAPED.items()
}
_EXCHANGES = (
    "all_gather_invariant_p",
    "all_gather_p",
    "all_to_all_p",
    "ppermute_p",
    "psum_invariant_p",
    "psum_p",
    "reduce_scatter_p",
)


class Part(NamedTuple):
    """One program of a step, with its duration in seconds."""

    kind: str  # "compute" or "exchange"
    seconds: float
    busy: float = 0.0  # CPU seconds that an exchange uses
    reads: tuple[int, ...] = ()  # ids of the values that the program reads
    makes: tuple[int, ...] = ()  # ids of the values that the program produces


def finish(parts: Sequence[Part]) -> float:
    """Simulate how `programs.split` runs the parts; return the total seconds.

    Exchanges run one after the other on a separate thread, each as soon as its operands
    are ready. The CPU time of an exchange delays the compute.
    """
    compute = exchange = 0.0  # when each thread is free
    ready: dict[int, float] = {}
    for part in parts:
        start = max([compute, *(ready.get(v, 0.0) for v in part.reads)])
        if part.kind == "compute":
            end = compute = start + part.seconds
        else:
            end = exchange = max(start, exchange) + part.seconds
            compute += part.busy
        ready.update(dict.fromkeys(part.makes, end))
    return max(compute, exchange)


class _Ran(NamedTuple):
    """A program that ran without its exchanges."""

    kind: str
    lower: Callable[[], Any]
    key: Any
    seconds: float  # CPU time since the previous program ended
    reads: tuple[int, ...]
    makes: tuple[int, ...]


class Alone(ours.Lockstep):
    """A trainer that runs one benchmark case with its exchanges replaced by copies."""

    def __init__(self, case: ours.Case, images: problem.Images) -> None:
        super().__init__(case, images)
        self._calls: list[list[_Ran]] = []
        # The calls that each use of `steps` made, except the first use, which compiles.
        self._runs: list[list[list[_Ran]]] = []
        self._in_parts = case.split
        step: Any = self._step
        self._since = 0.0
        if case.split:
            planner_for, step._thread = step._planner_for, None
            step._planner_for = lambda args: self._noting(planner_for(args))
            return

        def whole(*args):
            given = self._jax.tree.map(_struct, args)
            self._since = time.process_time()
            out = self._jax.block_until_ready(step(*args))
            lower = lambda: step.lower(*given)  # noqa: E731
            ran = _Ran("compute", lower, "whole", self._spent(), (), (0,))
            self._calls.append([ran, ran._replace(kind="exchange", reads=(0,))])
            return out

        self._step = whole

    def steps(self, count: int) -> list[float]:
        """Run steps; record each program's time, except in the first call."""
        first, self._calls = not self._calls, []
        seconds = super().steps(count)
        if not first:
            self._runs.append(self._calls)
        return seconds

    def _spent(self) -> float:
        """Return this process's CPU seconds since the last call."""
        before, self._since = self._since, time.process_time()
        return self._since - before

    def _noting(self, planner: Any) -> Any:
        """Return a planner whose programs record their run times."""

        def plan(leaves):
            programs, step = planner.plan(leaves)
            self._calls.append([])
            self._since = time.process_time()
            return tuple(map(self._noted, programs)), step

        return SimpleNamespace(plan=plan, traced=planner.traced)

    def _noted(self, program: Any) -> Any:
        """Wrap one program of a split step so that it records its run times."""

        def run(*args):
            out = self._jax.block_until_ready(program.run(*args))
            lower = lambda: program.run.lower(*program.arguments)  # noqa: E731
            key = program.run, program.arguments
            ran = program.kind, lower, key, self._spent(), program.reads, program.makes
            self._calls[-1].append(_Ran(*ran))
            return out

        return program._replace(run=run)

    def predict(
        self, steps: int, files: Mapping[str, str], unlimited: str
    ) -> dict[str, dict[str, float]]:
        """Predict a step's total, compute and exchange time on networks, in ms.

        Args:
            steps: number of steps in a period, which must have been run several times.
                The result is the mean over these steps.
            files: the calibration file of each network, by its name in the lab.
            unlimited: the file of the network on which only the CPU limits exchanges.
        """
        from bagua_jax import network, wire

        # Every repeat runs the same programs; take each program's median time.
        calls = [
            [
                same[0]._replace(seconds=statistics.median(r.seconds for r in same))
                for same in zip(*repeats, strict=True)
            ]
            for repeats in zip(*self._runs, strict=True)
        ]
        sent = {}
        with _exchanges():
            for ran in (ran for call in calls for ran in call):
                if ran.kind == "exchange" and ran.key not in sent:
                    sent[ran.key] = wire.count(ran.lower().compile())
        # If there are more workers than cores, they share the cores and run slower.
        turns = max(1.0, process.workers() / len(os.sched_getaffinity(0)))
        free, found = network.load(unlimited, process.workers()), {}
        for name, path in files.items():
            here = network.load(path, process.workers())
            most = ours.MESSAGE_BYTES.get(name) if self._in_parts else None
            priced = {}
            for key, count in sent.items():
                seconds, busy = (
                    network.communication_time(_rounds(count, most), there).seconds
                    for there in (here, free)
                )
                priced[key] = Part("exchange", seconds, min(seconds, busy))
            parts = [
                [
                    priced[ran.key]._replace(reads=ran.reads, makes=ran.makes)
                    if ran.kind == "exchange"
                    else Part("compute", turns * ran.seconds, 0.0, ran.reads, ran.makes)
                    for ran in call
                ]
                for call in calls
            ]
            times = {"step": sum(map(finish, parts))}
            for kind in ("compute", "exchange"):
                times[kind] = sum(p.seconds for c in parts for p in c if p.kind == kind)
            found[name] = {k: 1e3 * seconds / steps for k, seconds in times.items()}
        return found


def _rounds(count: Any, message_bytes: int | None) -> Any:
    """Cut all-to-alls into the rounds in which `programs.split` sends them."""
    if message_bytes is None:
        return count
    cut = []
    for c in count.collectives:
        rounds = 1
        if c.kind == "all-to-all":
            rounds = -(-c.operand_bytes // (process.workers() * message_bytes))
        size, weight = c.operand_bytes // rounds, c.weight * rounds
        cut.append(c._replace(operand_bytes=size, weight=weight))
    return count._replace(collectives=tuple(cut))


def _struct(x: Any) -> Any:
    import jax

    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding)


def trainer(case: ours.Case, images: problem.Images) -> Alone:
    """Make the trainer of a case."""
    return Alone(case, images)


# --- collectives as copies ------------------------------------------------------------


def connect() -> None:
    """Connect to the other workers, then compile all collectives as local copies."""
    ours.connect()
    _lower(_copy)


@contextlib.contextmanager
def _exchanges() -> Iterator[None]:
    """Compile real collectives inside this context, instead of copies."""
    _lower(None)
    yield
    _lower(_copy)


def _lower(function: Callable | None) -> None:
    """Lower each collective as ``function(primitive)``; ``None`` undoes this."""
    import jax
    from jax._src.lax import parallel
    from jax.interpreters import mlir

    for name in _EXCHANGES:
        primitive = getattr(parallel, name)
        if function is None:
            mlir._platform_specific_lowerings["cpu"].pop(primitive)
        else:
            rule = mlir.lower_fun(function(primitive), multiple_results=True)
            mlir.register_lowering(primitive, rule, platform="cpu")
    jax.clear_caches()


def _copy(primitive: Any) -> Callable:
    """Return a function that copies a collective's operands into its result shape."""
    import jax.numpy as jnp

    from bagua_jax._internal.workarounds.fusion import stored

    def copies(*operands, **params):
        size = params.get("axis_size", 1)
        if primitive.name.startswith("all_gather"):
            at, tiled = params["all_gather_dimension"], params["tiled"]
            join = jnp.concatenate if tiled else jnp.stack
            return [stored(join([x] * size, at), on="all") for x in operands]
        if primitive.name == "reduce_scatter":
            at, tiled = params["scatter_dimension"], params["tiled"]
            rows = [jnp.split(x, size, at)[0] for x in operands]
            return [stored(x if tiled else x.squeeze(at), on="all") for x in rows]
        return [stored(x, on="all") for x in operands]

    return copies
