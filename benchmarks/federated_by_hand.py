"""FedAdam of the config ``federated`` in plain JAX, for 6 learning rates and 3 seeds.

It is the rival in ``benchmarks.shared_runs``: ``vmap`` over the rates, and ``scan``
over the rounds. It writes no records, checkpoints or report, and counts no bytes.
"""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._setup.data.feed import Feed, feed

RATES = 0.005, 0.01, 0.02, 0.05, 0.1, 0.2
SERVER = optax.adam(0.03, b2=0.99, eps=1e-3)


def train(task: tasks.Task, rate, params, samples, test, plan):
    """Return the losses and the evaluations of one run."""

    def one_round(state, plan):
        params, moments = state
        batches, steps, weights = plan

        def client(own):
            rows, count = own

            def step(i, carry):
                x, total = carry
                batch = jax.tree.map(lambda leaf: leaf[rows[i]], samples)
                loss, grads = jax.value_and_grad(task.loss)(x, batch)
                return optax.tree.add_scale(x, -rate, grads), total + loss / count

            return jax.lax.fori_loop(0, count, step, (params, 0.0))

        models, losses = jax.lax.map(client, (batches, steps))
        mean = jax.tree.map(lambda x: jnp.tensordot(weights, x, 1), models)
        updates, moments = SERVER.update(optax.tree.sub(params, mean), moments)
        return (optax.apply_updates(params, updates), moments), losses.mean()

    def until_evaluation(state, plan):
        state, losses = jax.lax.scan(one_round, state, plan)
        return state, (losses, task.evaluate(state[0], test))

    return jax.lax.scan(until_evaluation, (params, SERVER.init(params)), plan)[1]


def draw_plan(clients: Feed, seed: int) -> tuple[np.ndarray, ...]:
    """Return batches, steps and weights: leading axes [12, 5 rounds, 5 clients]."""
    rng = np.random.default_rng(seed)
    who = np.reshape([rng.choice(30, 5, replace=False) for _ in range(60)], (12, 5, 5))
    steps, sizes = clients.local_steps(who), clients.sizes[who]
    rows = np.zeros((*who.shape, 64, 10), np.int32)
    for at, client in np.ndenumerate(who):
        for epoch in np.split(rows[at][: steps[at]], 2):
            epoch[:] = np.resize(
                rng.permutation(clients.members[int(client)]), epoch.shape
            )
    return rows, steps, sizes / sizes.sum(-1, keepdims=True)


def main() -> None:
    """Print the last accuracies of each seed."""
    task, base = tasks.load("digits"), config.load("federated")
    grid = jax.jit(jax.vmap(functools.partial(train, task), (0, *[None] * 4)))
    for seed in range(3):
        data = task.data(seed, base.workers)
        plan = draw_plan(feed(dataclasses.replace(base, seed=seed), data), seed)
        params = jax.jit(task.init)(jax.random.key(seed))
        _, metrics = grid(np.array(RATES), params, data.train, data.test, plan)
        print(np.asarray(metrics["accuracy"])[:, -1].round(3))


if __name__ == "__main__":
    main()
