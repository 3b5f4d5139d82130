"""DiLoCo without this library: a loop over workers, and an outer step in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.trainers.cases import LOCAL_STEPS, OUTER_MOMENTUM, OUTER_RATE


class Loop:
    """Takes the place of a trainer's step, and runs it once for each worker.

    Args:
        step: the trainer's own ``step(state, *inputs)``.
        params: state -> the leaves to exchange.
        read: (result, the state passed in) -> the new state and the loss; and the
            worker's weight, if the trainer logs a weighted mean.
        workers: the number of workers.
        losses: a list that gets the workers' mean loss of each step.
    """

    def __init__(self, step, params, read, *, workers: int, losses: list[float]):
        self.step, self.params, self.read = step, params, read
        self.workers, self.losses, self.states = workers, losses, []

    @jax.transfer_guard("allow")
    def __call__(self, state, *inputs, **named):
        """Take a step on all workers; return the last worker's result."""
        if not self.states:
            self.states = [copy(state) for _ in range(self.workers)]
            self.outer = self.leaves(state)
            self.momentum = [np.zeros_like(x) for x in self.outer]
        losses, weights = [], []
        for i, own in enumerate(self.states):
            rows = jax.tree.map(lambda x, i=i: self.rows(x, i), inputs)
            result = self.step(own, *rows, **named)
            new, loss, *weight = self.read(result, own)
            self.states[i] = copy(new)  # the trainer may donate the result
            losses.append(float(loss))
            weights += map(float, weight)
        self.losses.append(float(np.average(losses, weights=weights or None)))
        if len(self.losses) % LOCAL_STEPS == 0:
            self.outer_step()
        return result

    def lower(self, *args):
        """Lower the trainer's own step."""
        return self.step.lower(*args)

    def outer_step(self) -> None:
        """Apply SGD with Nesterov momentum to the workers' mean change."""
        for k, own in enumerate(zip(*map(self.leaves, self.states), strict=True)):
            gradient = self.outer[k] - np.mean(own, 0)
            self.momentum[k] = OUTER_MOMENTUM * self.momentum[k] + gradient
            self.outer[k] -= OUTER_RATE * (gradient + OUTER_MOMENTUM * self.momentum[k])
        self.states = [*map(self.with_outer, self.states)]

    def leaves(self, state) -> list[np.ndarray]:
        """Return the parameters of a state in float64."""
        return [np.array(x, np.float64) for x in jax.tree.leaves(self.params(state))]

    def with_outer(self, state):
        """Return the state with the outer model as its parameters."""
        new = {
            id(x): jax.device_put(outer.astype(x.dtype), x.sharding)
            for x, outer in zip(
                jax.tree.leaves(self.params(state)), self.outer, strict=True
            )
        }
        return jax.tree.map(lambda x: new.get(id(x), x), state)

    def rows(self, x, worker: int):
        """Return an input in which every worker's part is a copy of this worker's."""
        if not isinstance(x, jax.Array) or x.sharding.is_fully_replicated:
            return x
        shard = x.sharding.shard_shape(x.shape)
        [axis] = np.flatnonzero(np.not_equal(shard, x.shape))
        own = np.split(np.asarray(x), self.workers, axis)[worker]
        return jax.device_put(np.concatenate([own] * self.workers, axis), x.sharding)


def copy(tree):
    return jax.tree.map(lambda x: jnp.copy(x) if isinstance(x, jax.Array) else x, tree)
