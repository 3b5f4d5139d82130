"""Rounds: a thread exchanges models over collectives while the worker trains."""

import os
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding

from bagua_jax import primitives
from bagua_jax.asynchrony import events
from bagua_jax.asynchrony.replica import Replica
from bagua_jax.processes import _own_devices
from bagua_jax.training.workers import Workers

__all__ = ["Exchange", "Rounds", "make_exchange"]


class Exchange(NamedTuple):
    """The two programs that all workers run; arrays have a leading worker axis."""

    init: Callable[[Any], Any]  # models -> carry: the state for the next round
    # Maps (carry, models, a "finished" flag per worker) to (carry, corrections, a
    # scalar that says whether all workers have finished).
    step: Callable[[Any, Any, Any], tuple[Any, Any, Any]]


def make_exchange(
    tx: optax.GradientTransformation, workers: Workers, params: Any
) -> Exchange:
    r"""Build the programs that run a weight-side algorithm in rounds.

    A weight-side algorithm communicates models instead of gradients.

    The algorithm treats a round as one step. Its update is the worker's local progress
    since the last round. With :math:`x_i` the current model of worker i, :math:`y_i`
    its snapshot, and :math:`z_i` its model after the last round,

    .. math::
        z_i' = z_i + \mathrm{tx}(y_i - z_i;\ z_i),\qquad
        x_i \leftarrow x_i + (z_i' - y_i)

    So every weight-side algorithm keeps its arithmetic. Its guarantees about the mean,
    error feedback or public copies hold round by round. Only the gradients are taken at
    another point, :math:`x_i`, which is ahead of :math:`z_i` by the worker's own
    progress.

    Args:
        tx: a weight-side algorithm over ``workers.axis_name``. Its arguments that count
            steps, such as ``local_steps``, then count rounds.
        workers: the workers that run it: devices of many processes, or one process that
            simulates or replays.
        params: one worker's parameters, for shapes and dtypes.

    Returns:
        The programs, not compiled yet.

    Communication:
        A round sends as much as one step of ``tx``, plus an all-reduce of one number.
    """
    axis = workers.axis_name

    def init(models):
        models = primitives.worker_local(models, axis)
        return models, tx.init(models)

    def step(carry, model, finished):
        last, state = carry
        progress = jax.tree.map(lambda y, z: (y - z).astype(z.dtype), model, last)
        updates, state = tx.update(progress, state, last)
        last = optax.apply_updates(last, updates)
        wide = jnp.float32
        correction = jax.tree.map(
            lambda z, y: z.astype(wide) - y.astype(wide), last, model
        )
        all_finished = primitives.c_fp_s(finished[None], axis_name=axis)[0] == 1
        correction = primitives.worker_local(correction, axis)
        return (last, state), correction, all_finished

    stacked = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((workers.num_workers, *jnp.shape(x)), x.dtype),
        params,
    )
    specs = workers.specs(init, stacked, in_specs=workers.spec)
    return Exchange(
        init=workers.spmd(init, in_specs=workers.spec),
        step=workers.spmd(step, in_specs=(specs, workers.spec, workers.spec)),
    )


class Rounds:
    """Run an algorithm that averages models in a background thread during training.

    Every process creates one ``Rounds`` after :func:`bagua_jax.processes.initialize`,
    and has one worker on a single device. The rounds of all workers wait for one
    another, but local steps never wait. Inside the ``with`` block only the background
    thread may call collectives, because two threads that call them in different orders
    deadlock.

    An accelerator runs one program at a time, so a local step would wait for a round
    there. The rounds therefore run on the hosts' CPUs, over gloo, and the algorithm's
    state is in the hosts' memory. Each round copies the model to the host and back.

    Args:
        replica: this worker's replica.
        tx: a weight-side algorithm over ``workers.axis_name``, such as
            ``async_model_average(local_steps=1)`` or
            ``choco_sgd(minmax_uint8(), ...)``; see :func:`make_exchange`.
        workers: ``Workers.devices()``, one device for each process.
        log: receives the events, one JSON line each; ``None`` for no log.
        interval_s: seconds to pause between rounds.
        timeout_s: how long a round may last. If one lasts longer, because another
            worker hangs or a link is cut, the next local step fails.

    Raises:
        ValueError: if a process has several of the workers' devices, if XLA has a
            single thread on CPU, or if a host has no private address for gloo.
        RuntimeError: from the next local step, or at the end, if a round fails.
        TimeoutError: likewise, if a round does not end within ``timeout_s``.

    Example:
        In every process, after ``bagua_jax.processes.initialize``::

            workers = Workers.devices()
            tx = async_model_average(axis_name="workers", local_steps=1)
            replica = Replica(params)
            with Rounds(replica, tx, workers):
                for batch in batches:
                    loss = replica.step(lambda params: local_step(params, batch))
            # All have finished: with an exact mean, replicas are equal here.
    """

    def __init__(
        self,
        replica: Replica,
        tx: optax.GradientTransformation,
        workers: Workers,
        *,
        log: events.Log | None = None,
        interval_s: float = 0.0,
        timeout_s: float = 60.0,
    ):
        own = [] if workers.mesh is None else workers.own.tolist()
        if len(own) != 1:
            raise ValueError(
                "Rounds: every process must have one of the workers' devices, and this "
                f"one has {len(own)}. Start as many processes as workers with one "
                "device each, and use Workers.devices()."
            )
        threads = _xla_thread_count()
        if threads < 2 and jax.default_backend() == "cpu":
            raise ValueError(
                "Rounds: an exchange holds one of XLA's threads while local steps need "
                f"another, and on this CPU XLA has {threads}: both would wait forever. "
                "Set the environment variable NPROC=2 before JAX starts."
            )
        self.worker = own[0]
        self._accelerator = _own_accelerator(workers)
        if self._accelerator:
            workers = _on_cpus(workers)
        self._replica, self._workers, self._log = replica, workers, log
        self._interval_s, self._timeout_s = interval_s, timeout_s
        self._wake, self._stopped = threading.Event(), threading.Event()
        self._round_ended_at = 0.0
        self._failure: BaseException | None = None
        self._abandoned = False
        self.rounds = 0

        # Run one round and discard its result, so that everything is compiled and all
        # connections are open before the first step.
        params, _ = replica.snapshot()
        exchange = make_exchange(tx, workers, params)
        self._carry = exchange.init(self._stack_over_workers(params))
        self._step = exchange.step
        _, correction, _ = self._run_round(params, finished=False)
        jax.block_until_ready(replica.add(params, correction))
        self._thread = threading.Thread(target=self._run, name="rounds", daemon=True)

    def __enter__(self) -> "Rounds":
        self._round_ended_at = time.monotonic()
        self._thread.start()
        threading.Thread(target=self._watch, name="rounds watch", daemon=True).start()
        return self

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        """Keep mixing until every worker has finished; return at once on an error."""
        if error is not None:
            self._abandoned = True
            # This process fails, and the runtime notifies the processes that wait for
            # it.
            return
        self._replica.finished = True
        self._wake.set()
        while self._thread.is_alive() and self._failure is None:
            self._thread.join(0.05)
        if self._failure is not None:
            raise self._failure

    def _watch(self) -> None:
        """Fail if a round lasts too long; its thread is blocked in a collective."""
        limit = self._interval_s + self._timeout_s
        while not self._stopped.wait(min(1.0, self._timeout_s / 10)):
            waited = time.monotonic() - self._round_ended_at
            if waited > limit and not self._abandoned:
                self._fail(
                    TimeoutError(
                        f"Rounds: worker {self.worker} has waited {waited:.0f} s for "
                        f"round {self.rounds} to end. Another worker has died or "
                        "hangs (its log says why), or a link is cut. Restart all "
                        "workers from their checkpoints, or raise timeout_s for "
                        "slower networks."
                    )
                )
                return

    def _fail(self, error: BaseException) -> None:
        self._failure = self._failure or error
        self._replica.fail(error)

    def _run(self) -> None:
        replica = self._replica
        try:
            while not self._abandoned:
                # Read the flag first, so that if it is set, the snapshot is final.
                finished = replica.finished
                snapshot, taken = replica.send()
                self._carry, correction, all_finished = self._run_round(
                    snapshot, finished
                )
                moment = replica.apply(correction)
                if self._log is not None:
                    everyone = tuple(range(self._workers.num_workers))
                    event = events.between(
                        self.worker, self.rounds, everyone, taken, moment
                    )
                    events.write(self._log, event)
                self.rounds += 1
                self._round_ended_at = time.monotonic()
                if all_finished:
                    return
                self._wake.wait(self._interval_s)
        except BaseException as error:
            self._fail(error)
        finally:
            self._stopped.set()

    def _run_round(self, snapshot: Any, finished: bool) -> tuple[Any, Any, bool]:
        flag = np.float32(finished)
        models, flags = (
            self._stack_over_workers(snapshot),
            self._stack_over_workers(flag),
        )
        try:
            carry, correction, all_finished = self._step(self._carry, models, flags)
            is_last = bool(all_finished.addressable_data(0))
        except Exception as error:  # the type of the error depends on the backend
            raise RuntimeError(
                f"Rounds: round {self.rounds} of worker {self.worker} failed: {error}. "
                "If this is a connection error, another worker has died (its log says "
                "why), or a link was cut. Restart all workers from their checkpoints."
            ) from error
        own = jax.tree.map(lambda x: x.addressable_data(0)[0], correction)
        if self._accelerator:
            own = jax.device_put(jax.device_get(own), self._accelerator)
        return carry, own, is_last

    def _stack_over_workers(self, tree: Any) -> Any:
        """Make arrays with one row per worker; this process holds its own row."""
        mesh, n = self._workers.mesh, self._workers.num_workers
        assert mesh is not None
        sharding = NamedSharding(mesh, self._workers.spec)
        if self._accelerator:  # a copy, which waits for no program
            tree = jax.device_get(tree)
        (device,) = sharding.addressable_devices
        return jax.tree.map(
            lambda x: jax.make_array_from_single_device_arrays(
                (n, *x.shape), sharding, [jax.device_put(x[None], device)]
            ),
            tree,
        )


def _own_accelerator(workers: Workers) -> Any:
    """Return this process's device of the workers; ``None`` if it is a CPU."""
    assert isinstance(workers.mesh, Mesh)
    device = workers.mesh.local_devices[0]
    return None if device.platform == "cpu" else device


def _on_cpus(workers: Workers) -> Workers:
    """Give each worker a CPU device of its process, which no other program uses."""
    assert isinstance(workers.mesh, Mesh)
    if workers.mesh.is_multi_process:
        try:
            cpus = _own_devices.of_all_processes(1)
        except ValueError as error:
            raise ValueError(f"Rounds: they run on CPUs, but {error}") from None
    else:
        cpus = _own_devices.of_this_process(1)
    of_process = {cpu.process_index: cpu for cpu in cpus}
    chosen = [of_process[device.process_index] for device in workers.mesh.devices.flat]
    shape: Any = workers.shape
    return Workers.devices(shape, workers.axis_name, devices=chosen)


def _xla_thread_count() -> int:
    """Return the size of XLA's thread pool on CPU."""
    if "NPROC" in os.environ:
        return int(os.environ["NPROC"])
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1
