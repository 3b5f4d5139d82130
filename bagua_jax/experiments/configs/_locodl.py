"""LoCoDL (Condat et al., arXiv 2403.04348), as an example of a method of your own."""

from collections import namedtuple
from functools import partial

import jax
import optax

from bagua_jax import primitives
from bagua_jax.algorithms import weights
from bagua_jax.entries import REGISTRY, algorithm

# y is the shared model. u and v are dual variables, times the learning rate.
_State = namedtuple("_State", "count key y u v")


@algorithm("weight", "local steps")  # it stands after the optimizer
def locodl(compressor, *, axis_name: str, local_steps: int, seed: int = 0):
    """Take local steps, and compress the difference to a shared model (g = 0)."""
    if compressor.facts.omega is None:
        raise ValueError(
            "locodl: the compressor must be unbiased and state its omega; got "
            f"{compressor.facts.name}. Use randk(0.1) or qsgd."
        )

    def init(params):
        y = weights.worker_copy(params, axis_name)
        u, v = optax.tree.zeros_like((y, y))
        return _State(jax.numpy.int32(0), jax.random.key(seed), y, u, v)

    def exchange(x, y, u, v, key):  # on flat vectors
        omega = compressor.facts.omega(x.size)
        rho = 1 / (1 + omega / jax.lax.axis_size(axis_name))
        dual = rho / (local_steps * (1 + 2 * omega))
        mean, d = primitives.mean_and_own(
            x - y, compressor, axis_name=axis_name, key=key
        )
        half = mean / 2
        x = (1 - rho) * x + rho * (y + half)
        return x, y + rho * half, u + dual * (half - d), v + dual * half

    def step(x, state, plan):  # x is this worker's model after its step of SGD
        count, key, y, u, v = state
        x, y = optax.tree.add((x, y), (u, v))
        talk = partial(plan.map, exchange, keys=jax.random.fold_in(key, count + 1))
        x, y, u, v = weights.every_h_steps(talk, count, local_steps, x, y, u, v)
        return x, _State(count + 1, key, y, u, v)

    def recover(state, restart):  # the workers' mean of u must stay -v
        mean = optax.tree.scale(-1, state.v)
        return state._replace(u=restart.with_mean(state.u, mean))

    return weights.transform("locodl", init, step, axis_name, recover=recover)


# Stored runs have this name, and lists of algorithms should not show an example.
entry = REGISTRY.pop(f"{__name__}:locodl")
