"""Tasks, evaluations and algorithms as users write them; ``own_runs.py`` stores a copy.

They have few annotations, plain tuples as states, and metrics of their own.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

import bagua_jax
from bagua_jax import algorithms
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.experiments import tasks
from bagua_jax.experiments.tasks import Data, Task, from_model

Y = np.arange(9000) % 2
X = np.float32(np.random.RandomState(0).normal(size=(9000, 4)) + Y[:, None] - 0.5)


def logistic(precision=False):
    def scores(params, x):
        return x @ params[0] + 8 * params[1]

    def loss(params, batch):
        return optax.sigmoid_binary_cross_entropy(
            scores(params, batch[0]), batch[1]
        ).mean()

    def evaluate(params, test):
        said = scores(params, test[0]) > 0
        metrics = {"accuracy": 100 * (said == test[1]).mean()}
        metrics["median_score"] = jnp.median(scores(params, test[0]))
        if precision:  # 0/0 for a worker that has seen no positive sample
            metrics["precision"] = (said * test[1]).sum() / said.sum()
        return metrics

    data = Data((X[:160], Y[:160]), 1 - Y[:160], (X[160:240], Y[160:240]))
    start = np.full(4, 0.01, "f"), np.float32(0)
    return Task("two classes", lambda key: start, loss, lambda seed, n: data, evaluate)


def with_state():
    base = logistic()

    def loss(params, batch, key, state):
        x = batch[0] * jax.random.bernoulli(key, 0.8, batch[0].shape)
        return base.loss(params, (x - state[0], batch[1])), (
            0.9 * state[0] + 0.1 * x.mean(),
        )

    def evaluate(params, test, state):
        return base.evaluate(params, (test[0] - state[0], test[1]))

    return base._replace(
        loss=loss,
        evaluate=evaluate,
        takes_key=True,
        init_state=lambda key: (jnp.zeros(()),),
    )


class Normalized(nn.Module):
    @nn.compact
    def __call__(self, x):
        wide = jnp.tile(nn.Dense(4)(x), 512)  # above 64 MiB for the test set
        return nn.Dense(2)(nn.standardize(wide[:, -4:], axis=0))


def by_its_batch():
    by_class = np.argsort(Y, kind="stable")
    return from_model(Normalized(), X[:160], Y[:160], test=(X[by_class], Y[by_class]))


def own_loss():
    base = from_model(
        nn.Dense(1), X[:200], X[:200, 0], loss=lambda z, y: jnp.std(z[:, 0] - y)
    )
    return base._replace(
        evaluate=lambda p, test: {"r2": 1 - base.evaluate(p, test)["loss"] ** 2}
    )


def margins():
    base = tasks.libsvm("rows.svm", test="rows.svm")
    return base._replace(
        evaluate=lambda x, known: {
            "margin": (known["test"][0] @ x * known["test"][1]).min()
        }
    )


@algorithm("weight")
def gossip(graph, *, axis_name):
    topology = "ring" if graph == "ring" else "complete"
    return algorithms.decentralized(axis_name=axis_name, topology=topology)


@algorithm("gradient")
def feedback(codec, decay=0.5, *, axis_name):
    def init(params):
        errors = bagua_jax.worker_local(optax.tree.zeros_like(params), axis_name)
        return jnp.zeros([], int), errors

    def update(grads, state, params=None):
        meant = optax.tree.add_scale(grads, decay, state[1])
        sent = jax.tree.map(lambda x: x.astype(codec).astype(x.dtype), meant)
        return jax.lax.pmean(sent, axis_name), (
            state[0] + 1,
            optax.tree.sub(meant, sent),
        )

    return optax.GradientTransformation(init, update)


@algorithm("gradient")
def ahead(*, axis_name):
    def update(grads, state, params=None, gradient_fn=None):
        if gradient_fn is not None:
            grads = gradient_fn(optax.tree.add_scale(params, -0.05, grads))
        return jax.lax.pmean(grads, axis_name), state

    return optax.GradientTransformationExtraArgs(lambda params: (), update)


@algorithm("weight", sampling=Sampling())
def fedavg(local_steps=2, *, axis_name):
    def update(updates, state, params):
        moved = optax.apply_updates(params, updates)
        is_round = (state[0] + 1) % local_steps == 0
        new = optax.tree.where(is_round, jax.lax.pmean(moved, axis_name), moved)
        return optax.tree.sub(new, params), (state[0] + 1,)

    return optax.GradientTransformation(lambda params: (jnp.zeros([], int),), update)


@algorithm("gradient")
def full(up_compressor: Compressor, share: float, *, axis_name):
    def update(grads, state, params, *, full_gradient_fn, **extra):
        mixed = grads + share * (full_gradient_fn(params) - grads)
        payload, _ = up_compressor.compress(jax.random.key(0), mixed, ())
        return jax.lax.pmean(up_compressor.decompress(payload, mixed), axis_name), state

    return optax.GradientTransformationExtraArgs(lambda params: (), update)
