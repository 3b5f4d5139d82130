"""The asynchronous-averaging trainer of `versus_ddp`, next to `ours` and `theirs`."""

import time

from benchmarks.network import problem, process
from benchmarks.network.ours import Case, loss_fn

CASES = {"asynchronous averaging": Case("async_model_average", {"local_steps": 1})}


class Asynchronous:
    """A trainer that takes local steps while a background thread averages the models.

    After the last step the workers wait for the last round of averaging, and this wait
    is included in the time. A measurement therefore uses many steps.
    """

    steps_at_once = 25  # multiplies the number of steps that a measurement requests

    def __init__(self, case: Case, images: problem.Images) -> None:
        import jax
        import jax.numpy as jnp

        from bagua_jax import Workers, algorithms, asynchrony

        self._images, self._count = images, 0
        factory = algorithms.REGISTRY[case.algorithm].factory
        self._tx = factory(axis_name="workers", **case.options)
        self._workers, self._rounds = Workers.devices(), asynchrony.Rounds
        first = jax.tree.map(jnp.asarray, problem.first_weights())
        self._replica = asynchrony.Replica(first)
        self._loss = jax.jit(loss_fn)

        @jax.jit
        def local_step(params, images, labels):
            loss, grads = jax.value_and_grad(loss_fn)(params, images, labels)
            step = lambda p, g: p - problem.RATE * g  # noqa: E731
            return jax.tree.map(step, params, grads), loss

        def local(params, batch):
            return jax.block_until_ready(local_step(params, *batch))

        self._local = local

    def steps(self, count: int) -> list[float]:
        """Train; return the seconds of each step, plus its share of the final wait."""
        seconds = []
        with self._rounds(self._replica, self._tx, self._workers):
            for _ in range(count):
                batch = self._images.batch(process.worker(), self._count)
                start = time.perf_counter()
                self._replica.step(lambda params, b=batch: self._local(params, b))
                seconds.append(time.perf_counter() - start)
                self._count += 1
            start = time.perf_counter()
        waited = (time.perf_counter() - start) / count
        return [s + waited for s in seconds]

    def held_out_loss(self) -> float:
        """Return the loss on the held-out images; replicas are equal between runs."""
        return float(self._loss(self._replica.params, *self._images.held_out))


def trainer(case: Case, images: problem.Images) -> Asynchronous:
    """Make the trainer of a case."""
    return Asynchronous(case, images)


def connect() -> None:
    """Join the other workers, with one extra thread for the background rounds."""
    process.connect_jax(threads=2, port=200)
