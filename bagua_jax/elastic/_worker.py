"""The worker side of elastic training: call the training function once per world.

A *world* is one set of workers that train together, until one of them dies or joins.
Between two worlds the whole backend of JAX is torn down. That works only if nothing
refers to its arrays any more, which is why the loop over the worlds is here, and not in
the user's program.
"""

import contextlib
import gc
import json
import math
import os
import queue
import shutil
import socket
import statistics
import sys
import threading
import time
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import jax
import jax.extend
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import processes, saving
from bagua_jax._internal.patches import shared_programs
from bagua_jax._internal.system import heap
from bagua_jax._internal.system.children import CRASHED, free_addresses
from bagua_jax.elastic import _errors
from bagua_jax.elastic._copies import Copies, Copy, distribute
from bagua_jax.elastic._copy_files import Mark
from bagua_jax.elastic._hosts import LINE
from bagua_jax.elastic._membership import Pace
from bagua_jax.processes import (
    _joint_cache,
    _listening,
    addresses,
    coordinator,
    devices,
    joining,
)
from bagua_jax.training.loops import Loop, spec_leaves
from bagua_jax.training.workers import Workers

__all__ = ["LINE", "Entry", "Line", "World", "run", "serve"]

_HEARTBEAT_S = 1.0  # seconds between two heartbeats


class _WorldEnded(BaseException):
    """The world has ended. User code that catches ``Exception`` does not see this."""


class World:
    """The workers that train together now, and the copies of their state.

    :func:`run` makes it. A program that was started alone has a world of one process
    that never changes.

    Attributes:
        rank: the rank of this process, from 0.
        count: the number of processes.
        step: steps taken.
        lost: ranks of the previous world whose per-worker state was lost with their
            host; set by :meth:`begin`.
    """

    def __init__(self, line: "Line | None" = None):
        self.rank, self.count = jax.process_index(), jax.process_count()
        self.step = line.entry.origin.step if line and line.entry.origin else 0
        self.lost: tuple[int, ...] = ()
        self._supervisor = line
        self._copies: Copies | None = None
        self._ahead_args: tuple[Loop, Callable[[int], tuple[Any, ...]]] | None = None
        self._step_timer = _StepTimer()
        self._busy_s = 0.0  # seconds of the long work that is announced
        self._copy_durations: deque[float] = deque(maxlen=4)  # in seconds

    def begin(
        self,
        loop: Loop,
        *init_args: Any,
        restore: Callable[[], tuple[int, Any] | None] = lambda: None,
        ahead: Callable[[int], tuple[Any, ...]] | None = None,
    ) -> Any:
        """Return the training state to continue from.

        That is the newest complete copy of the state in the hosts' memory. Without one,
        it is the result of ``restore``, or else of ``loop.init``.

        Args:
            loop: a loop on the workers of this world: ``Workers.devices().loop(...)``.
            *init_args: the arguments of ``loop.init``.
            restore: returns the step and state of your newest checkpoint, or ``None``.
                It is called in every process if there is no copy yet.
            ahead: takes a number of workers, and returns example inputs of this process
                for ``workers.stack``. On CPUs the step for one worker fewer is then
                compiled in the background, and is ready when one dies.

        Raises:
            ValueError: if the number of workers may change, and
                :func:`bagua_jax.resize` does not support the state.
        """
        line = self._supervisor
        if line and line.entry.least < line.entry.most:
            _require_resizable(loop)
        if line and line.entry.origin:
            copy = line.origin()
            state, self.lost = copy.state(loop, *init_args), copy.lost
            lost = f", without the rows of ranks {[*self.lost]}" if self.lost else ""
            print(f"bagua-jax: continues after step {self.step}{lost}", file=sys.stderr)
        else:
            self.step, state = restore() or (0, loop.init(*init_args))
        if line:
            entry = line.entry
            defaults: Any = World.begin.__kwdefaults__
            line.tell(restores=restore is not defaults["restore"])
            line.pace = Pace(self.step, entry.every)
            self._copies = Copies(line.folder, entry.world, loop.workers, entry.peers)
            self._copy_state(state)
            if ahead and self.rank == entry.peers[0] and self.count > entry.least:
                self._ahead_args = loop, ahead
        return state

    def steps(self, total: int) -> Iterator[int]:
        """Yield the numbers of the remaining steps, after :meth:`begin`.

        Args:
            total: steps of the whole run.

        Raises:
            RuntimeError: if :meth:`keep` was not called after a step.
        """
        while (step := self.step) < total:
            if self._supervisor:
                self._supervisor.report(step)
            yield step
            if self.step == step:
                raise RuntimeError(
                    f"World.steps: step {step} was not counted. Call world.keep(state) "
                    "after every step."
                )
        if self._supervisor:
            self._supervisor.report(None)

    def keep(self, state: Any) -> None:
        """Count a step, and copy its state every few steps. Call it after each step.

        Args:
            state: the state after the step, before the next step donates it.
        """
        self.step += 1
        if self._supervisor:
            if self._ahead_args and self.count not in self._supervisor.prepared:
                self._supervisor.prepared.add(self.count)
                self._supervisor.report(None)
                _compile_for_fewer(*self._ahead_args)
            self._step_timer.step()
            if self._supervisor.pace.is_due(self.step):
                jax.block_until_ready(state)
                self._step_timer.pause()
                self._copy_state(state)
                self._step_timer.resume()

    @contextlib.contextmanager
    def busy(self, seconds: float = math.inf) -> Iterator[None]:
        """Announce work that may take longer than a step, such as an evaluation.

        Without this, the launcher ends a world in which nobody has begun a step for
        ``--stuck-after`` seconds. It is enough if one process announces the work, while
        the others wait for it.

        Args:
            seconds: the work counts as hung after this time, but not before
                ``--stuck-after``.

        Raises:
            ValueError: if ``seconds`` is not positive.

        Example:
            >>> def train(world):
            ...     with world.busy():
            ...         return "evaluated"
            >>> run(train)
            'evaluated'
        """
        if not seconds > 0:
            raise ValueError(f"World.busy: seconds must be positive, got {seconds}.")
        line, outer_s = self._supervisor, self._busy_s
        if line is None:
            yield
            return
        self._busy_s = max(outer_s, float(seconds))
        line.tell(busy=self._busy_s)
        try:
            yield
        finally:
            self._busy_s = outer_s
            line.tell(busy=outer_s)

    def _copy_state(self, state: Any) -> None:
        assert self._supervisor and self._copies
        took_s = self._copies.write(self.step, state, whole=self._supervisor.whole)
        self._copy_durations.append(took_s)
        if self._step_timer.seconds:
            seconds = statistics.median_low(self._copy_durations)
            self._supervisor.tell(cost=seconds / self._step_timer.seconds)
        self._supervisor.wait_for_others(self.step)


def _compile_for_fewer(loop: Loop, inputs: Callable[[int], tuple[Any, ...]]) -> None:
    if jax.default_backend() != "cpu":
        return
    used = jax.devices()[1:] if jax.process_index() else jax.devices()[:-1]
    workers = Workers.devices(axis_name=loop.workers.axis_name, devices=used)
    fewer, batch = loop.on(workers), workers.stack(inputs(len(used)))
    shared_programs.ahead(fewer.step.lower(saving.abstract_state(fewer), *batch))


def _require_resizable(loop: Loop) -> None:
    """Raise early if the state cannot be resized, instead of when a worker dies."""
    is_shared = all(spec == P() for spec in spec_leaves(loop.specs))
    if not is_shared and not (isinstance(loop.types, tuple) and len(loop.types) > 1):
        raise ValueError(
            "World.begin: to change the number of workers, the state must be a tuple "
            f"(params, opt_state, ...); got {type(loop.types).__name__}. Return one "
            "from init and step, or keep the number fixed: --elastic 4:4 --spares 1."
        )


class _StepTimer:
    """Measures the mean step time, excluding compilation, copying and waiting."""

    def __init__(self):
        self.seconds = 0.0
        self._timed_steps, self._total_s = -1, 0.0
        self._resumed_at = time.perf_counter()

    def step(self) -> None:
        if self._timed_steps < 0:  # the first step compiles, so it is not timed
            self._resumed_at = time.perf_counter()
        self._timed_steps += 1

    def pause(self) -> None:
        self._total_s += time.perf_counter() - self._resumed_at
        if self._timed_steps > 0:
            self.seconds = self._total_s / self._timed_steps

    def resume(self) -> None:
        self._resumed_at = time.perf_counter()


def run[T](train: Callable[[World], T]) -> T:
    """Run a training function, and call it again whenever a worker dies or joins.

    Each set of workers that train together is called a *world*.

    Args:
        train: called once for each world. It must create everything that is on devices.

    Returns:
        The result of ``train`` in the last world, once all workers are done.

    Raises:
        Exception: the exception of ``train``, unless another worker's death caused it.

    Communication:
        Each world is one program of ``jax.distributed``. Copies of the state are in the
        host's memory (:mod:`bagua_jax.elastic._copies`).

    Example:
        >>> import jax.numpy as jnp
        >>> from bagua_jax import Workers
        >>> def train(world):
        ...     step = lambda x, rate: x - rate * (x - 3)
        ...     workers = Workers.devices(1)
        ...     loop = workers.loop(lambda: jnp.zeros(()), step, inputs=(jnp.ones(1),))
        ...     state = world.begin(loop)
        ...     for k in world.steps(10):
        ...         state = loop.step(state, jnp.full(1, 0.5))
        ...         world.keep(state)
        ...     return float(state[0])
        >>> round(run(train), 2)
        3.0
    """
    if LINE not in os.environ:
        return train(World())
    return serve(lambda line: train(World(line)))


def serve[T](
    work: Callable[["Line"], T],
    workers: int | None = None,
    facts: Mapping[str, Any] | None = None,
) -> T:
    """Enter one world after another, until ``work`` returns in all members of a world.

    Args:
        work: called in each world.
        workers: a fixed number of workers that the processes divide among them; by
            default each process is one worker.
        facts: values that must be equal in all processes, by name.
    """
    line = Line()
    jax.config.update("jax_enable_recoverability", True)
    jax.config.update("jax_enable_preemption_service", False)  # it traps SIGTERM
    if devices.are_cpus():
        jax.config.update("jax_cpu_collectives_implementation", "gloo")
        jax.config.update("jax_enable_compilation_cache", False)
        shared_programs.share(line.folder / "compiled")
    facts = {**processes.environment(), "NPROC": os.getenv("NPROC"), **(facts or {})}
    gc.collect()
    gc.freeze()  # garbage collections between worlds then skip imported modules
    line.tell(ready="", facts={name: repr(value) for name, value in facts.items()})
    while True:
        line.next_world()
        error, text, result, backend = "", "", None, None
        is_from_network, watched, uses_nccl = False, None, False
        shared_programs.enter(line.entry.world)
        try:
            line.peers = _join_world(line.entry, workers)
            if len(line.entry.members) == 1 or (line.peers and devices.are_cpus()):
                watched = line.peers
            else:
                uses_nccl = jax.default_backend() == "gpu"
            backend = weakref.ref(jax.extend.backend.get_backend())
            line.report(None)
            result = work(line)
            if line.is_over():
                jax.distributed.shutdown()
                return result
        except _WorldEnded:
            pass
        except Exception as caught:
            # Keep only text, because a traceback refers to frames, which hold arrays.
            error = f"{type(caught).__name__}: {caught}"[:1000]
            text = traceback.format_exc()
            is_from_network = _errors.is_from_network(caught, watched, uses_nccl)
            line.tell(traceback=text)  # at once, because gloo may abort this process
        result = None
        is_in_use = shared_programs.is_busy()
        _tear_down_backend()
        if backend and backend() and not is_in_use:
            print(
                "bagua-jax: warning: the last world's threads and memory cannot be "
                "freed. Keep arrays, meshes and loops inside the training function.",
                file=sys.stderr,
            )
        line.tell(ready=error, network=is_from_network)
        if error and line.is_at_fault():
            print(text, flush=True)
            os._exit(1)


class Entry(NamedTuple):
    """The description of a world, sent to each worker that enters it.

    Attributes:
        launch: a name that all worlds of one command share.
        world: its number, from 1.
        address: the address of its coordination service.
        rank: the rank of this process.
        members: ``worker``, ``host`` and ``pid`` of each rank.
        peers: the ranks on this host.
        origin: the copy that it continues from.
        every: steps between two copies.
        moved: whether files of that copy are needed from other hosts.
        least: the minimum number of members.
        most: the maximum number of members.
        silence: seconds after which JAX considers a silent member dead.
        causes: why earlier workers ended, by their number; only for rank 0.
        env: environment variables that select this process's GPUs.
    """

    launch: str
    world: int
    address: str
    rank: int
    members: list[dict[str, Any]]
    peers: list[int]
    origin: Mark | None
    every: int
    moved: bool
    least: int
    most: int
    silence: int
    causes: dict[str, str]
    env: Mapping[str, str] = {}


class Line(threading.Thread):
    """The connection to the supervisor. It responds while the program is busy."""

    entry: Entry

    def __init__(self):
        super().__init__(daemon=True)
        number, folder = os.environ[LINE].split(maxsplit=1)
        self.folder = Path(folder)
        self.peers: set[tuple[int, Any]] = set()
        # Worker counts n for which compiling the step for n - 1 workers has begun.
        self.prepared: set[int] = set()
        self.pace = Pace(0, 1)
        self._socket = socket.socket(fileno=int(number))
        self._send_lock = threading.Lock()
        self._message_arrived = threading.Condition()
        self._must_leave = False
        self._orders: queue.SimpleQueue[Mapping[str, Any]] = queue.SimpleQueue()
        self.start()
        threading.Thread(target=self._send_heartbeats, daemon=True).start()

    def tell(self, **message: Any) -> None:
        """Send a message to the supervisor."""
        with self._send_lock, contextlib.suppress(OSError):  # Line.run handles the exit
            self._socket.sendall(json.dumps(message).encode() + b"\n")

    def run(self) -> None:
        """Listen, and end the process when the launcher is gone."""
        with contextlib.suppress(OSError, ValueError):
            self._listen()
        with contextlib.suppress(OSError):  # rename first, so that no file is added
            shutil.rmtree(self.folder.rename(f"{self.folder}.removed"))
        os._exit(CRASHED)

    def _listen(self) -> None:
        for text in self._socket.makefile("r"):
            message = json.loads(text)
            with self._message_arrived:
                if "leave" in message:
                    self._must_leave = True
                    _errors.close(self.peers)
                if "world" in message:
                    self._must_leave = False
                    first = message["origin"][1] if message["origin"] else 0
                    self.pace = Pace(first, message["every"])
                if {"leave", "world", "raise", "end"} & message.keys():
                    self._orders.put(message)
                else:
                    self.pace.heard(message)
                self._message_arrived.notify_all()

    def _send_heartbeats(self) -> None:
        while True:
            time.sleep(_HEARTBEAT_S)
            self.tell(alive=True)

    def next_world(self) -> None:
        """Wait until this worker is told to enter a world."""
        self.peers = set()
        while "world" not in (order := self._orders.get()):
            pass
        entry = Entry(**order)
        self.entry = entry._replace(origin=entry.origin and Mark(*entry.origin))

    def origin(self) -> Copy:
        """Open the copy that this world continues from; all members must call it."""
        entry = self.entry
        assert entry.origin
        if entry.moved:
            distribute(self.folder, entry.origin, writes=entry.rank == entry.peers[0])
        return Copy(self.folder, entry.origin, in_place=not entry.moved)

    @property
    def whole(self) -> Mark:
        """The newest copy that the supervisor knows to be complete."""
        if self.pace.whole < 0:
            return self.entry.origin or Mark(0, 0)
        return Mark(self.entry.world, self.pace.whole)

    def report(self, step: int | None) -> None:
        """Tell the supervisor that a step begins; leave the world if it has ended.

        ``None`` announces other work, which may take as long as compiling.
        """
        if self._must_leave:
            self.leave()
        self.tell(step=step)

    def leave(self) -> NoReturn:
        """Leave this world."""
        raise _WorldEnded

    def wait_for_others(self, step: int) -> None:
        """After a copy, wait while others are far behind; leave if the world ends."""
        with self._message_arrived:
            while not (self.pace.may_go_on(step) or self._must_leave):
                self._message_arrived.wait()
        if self._must_leave or self.pace.leaves:
            raise _WorldEnded

    def is_over(self) -> bool:
        """Report that all steps are taken; wait, and return whether all finished."""
        self.tell(done=True)
        return "end" in self._orders.get()

    def is_at_fault(self) -> bool:
        """Wait for the supervisor to decide whether this worker caused its error."""
        order = self._orders.get()
        while "leave" in order:
            order = self._orders.get()
        if "raise" in order:
            return True
        self._orders.put(order)
        return False


# --- setting up and tearing down JAX's backend ---


def _join_world(entry: Entry, workers: int | None) -> set[tuple[int, Any]]:
    """Join the other members; return the connections of the collectives."""
    count = len(entry.members)
    local_workers = math.ceil((workers or count) / count)
    os.environ.update(entry.env)
    options: dict[str, Any] = {}
    if entry.rank == 0:  # JAX starts its own service, which is not used
        (options["coordinator_bind_address"],) = free_addresses(1)
    # Beside GPUs, CPU devices count the bytes of workers that share a GPU.
    jax.config.update("jax_num_cpu_devices", local_workers)
    # NCCL chooses once, so a world on one host must allow for hosts that join later.
    is_one_host = bool(addresses.loopback(entry.address))
    _listening.listen_on(addresses.towards(entry.address), is_one_host=is_one_host)
    gpus = None
    if not devices.are_cpus():
        gpus = devices.own_gpus(local_workers, entry.peers.index(entry.rank))
    joining.bypass_proxy(entry.address)
    jax.distributed.initialize(
        entry.address,
        count,
        entry.rank,
        local_device_ids=gpus,
        cluster_detection_method="deactivate",
        heartbeat_timeout_seconds=entry.silence,
        shutdown_timeout_seconds=5,
        **options,
    )
    if devices.may_use_gpus():
        _joint_cache.drop_unless_shared()
    groups = jax.devices(), devices.evenly(workers or count)
    before = _errors.connections()
    # Connect now and not after compiling, because connecting to a dead process takes
    # a long time to fail.
    with _without_stdout():  # gloo announces every connection
        for group in groups:
            mesh, ones = (
                Mesh(np.array(group), ("all",)),
                np.ones(len(group), np.float32),
            )
            rows = NamedSharding(mesh, P("all"))
            x = jax.make_array_from_callback(ones.shape, rows, ones.__getitem__)
            total = jax.jit(jax.numpy.sum, out_shardings=NamedSharding(mesh, P()))
            jax.block_until_ready(total(x))
    return _errors.connections() - before


@contextlib.contextmanager
def _without_stdout() -> Iterator[None]:
    with open(os.dup(1), "wb") as saved, open(os.devnull, "wb") as devnull:
        os.dup2(devnull.fileno(), 1)
        try:
            yield
        finally:
            os.dup2(saved.fileno(), 1)


def _tear_down_backend() -> None:
    """Remove the backend, with its threads, connections and compiled programs."""
    coordinator.forget_effects()
    gc.collect()
    with contextlib.suppress(Exception):  # other processes may have died
        jax.distributed.shutdown()
    jax.clear_caches()
    # JAX does not clear these caches, which hold meshes.
    for function in vars(multihost_utils).values():
        if hasattr(function, "cache_clear"):
            function.cache_clear()
    jax.extend.backend.clear_backends()
    gc.collect()
    heap.trim()
