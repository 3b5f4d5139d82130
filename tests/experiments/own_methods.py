"""Published federated methods as a user would write them, with ``client``."""

import functools

import jax
import jax.numpy as jnp
import optax
from optax.tree import add, add_scale, scale, sub, zeros_like

from bagua_jax import primitives
from bagua_jax.algorithms import weights
from bagua_jax.compressors import Compressor
from bagua_jax.entries import REGISTRY, Sampling, algorithm


def fields(axis_name, *zeros):
    """Make an ``init`` with the server's model x, and further trees of zeros."""

    def init(params):
        x = weights.worker_copy(params, axis_name)
        return {"x": x} | {name: zeros_like(x) for name in zeros}

    return init


@algorithm("weight", "local steps", sampling=Sampling(server=("x",)))
def fednova(*, axis_name, local_steps: int, by_argument: bool = False):
    def step(y, state, plan, client):
        steps = 1 * local_steps if by_argument else client.steps

        def exchange(y, x):
            tau, move = client.mean((steps, scale(1 / steps, sub(y, x))))
            client.record(tau=tau)
            x = add_scale(x, tau, move)
            return x, x

        y, x = client.at_end(exchange, y, state["x"])
        return y, {"x": x}

    return weights.transform(
        "fednova", fields(axis_name), step, axis_name, local_steps=local_steps
    )


@algorithm("local optimizer", "local steps", sampling=Sampling(server=("x", "h")))
def feddyn(rate=0.05, alpha=0.5, *, axis_name, local_steps: int):
    def step(g, s, y, plan, client):
        y = add_scale(y, -rate, add_scale(sub(g, s["h_i"]), alpha, sub(y, s["x"])))

        def exchange(y, s):
            move = client.mean(sub(y, s["x"]))
            h = add_scale(s["h"], -alpha * client.cohort / client.population, move)
            h_i = add_scale(s["h_i"], -alpha, sub(y, s["x"]))
            x = add_scale(add(s["x"], move), -1 / alpha, h)
            return x, {"x": x, "h": h, "h_i": h_i}

        return client.at_end(exchange, y, s)

    init = fields(axis_name, "h", "h_i")
    return weights.transform_updates(
        "feddyn", init, step, axis_name, local_steps=local_steps
    )


@algorithm("local optimizer", "local steps", sampling=Sampling())
def fedsam(rate=0.05, rho=0.1, *, axis_name, local_steps: int):
    def step(g, state, y, plan, client, gradient_fn):
        ahead = add_scale(y, rho / optax.tree.norm(g), g)
        y = add_scale(y, -rate, gradient_fn(ahead))
        return client.at_end(client.mean, y), state

    return weights.transform_updates(
        "fedsam", lambda x: (), step, axis_name, local_steps=local_steps
    )


@algorithm("local optimizer", "local steps", sampling=Sampling(server=("x", "m")))
def mimelite(rate=0.05, beta=0.5, *, axis_name, local_steps: int):
    def step(g, s, y, plan, client, full_gradient_fn):
        y = add_scale(y, -rate, add_scale(scale(1 - beta, g), beta, s["m"]))

        def exchange(y, s):
            x, full = client.mean((y, full_gradient_fn(s["x"])))
            return x, {"x": x, "m": add_scale(scale(1 - beta, full), beta, s["m"])}

        return client.at_end(exchange, y, s)

    return weights.transform_updates(
        "mimelite", fields(axis_name, "m"), step, axis_name, local_steps=local_steps
    )


@algorithm("local optimizer", "local steps", sampling=Sampling(server=("x", "m")))
def fedcm(rate=0.05, beta=0.5, *, axis_name, local_steps: int):
    def step(g, s, y, plan, client):
        y = add_scale(y, -rate, add_scale(scale(1 - beta, g), beta, s["m"]))

        def exchange(y, s):
            m = client.mean(scale(1 / (rate * client.steps), sub(s["x"], y)))
            x = add_scale(s["x"], -0.2, m)
            return x, {"x": x, "m": m}

        return client.at_end(exchange, y, s)

    return weights.transform_updates(
        "fedcm", fields(axis_name, "m"), step, axis_name, local_steps=local_steps
    )


@algorithm(
    "weight", "local steps", sampling=Sampling(server=("x",)), round_steps="period"
)
def fedpaq(compressor: Compressor, *, axis_name, period: int):
    def step(y, state, plan, client):
        def of_bucket(y, x, key):
            move, _ = primitives.mean_and_own(
                y - x, compressor, axis_name=axis_name, key=key, weight=client.weight
            )
            return x + move, x + move

        def exchange(y, x):
            return plan.map(of_bucket, y, x, keys=client.shared_key)

        y, x = client.at_end(exchange, y, state["x"])
        return y, {"x": x}

    return weights.transform(
        "fedpaq", fields(axis_name), step, axis_name, local_steps=period
    )


@algorithm("weight", "local steps", sampling=Sampling())
def probe(fault: str = "", *, axis_name, local_steps: int):
    """Record what ``client`` holds, or make a mistake."""

    def step(y, key, plan, client):
        if fault == "unweighted":
            return client.at_end(lambda y: jax.lax.pmean(y, axis_name), y), key
        if fault == "early":
            y = client.mean(y)
        if fault == "index":
            y += jax.random.normal(primitives.worker_key(key, axis_name))
        if fault == "local_steps":
            y /= float(local_steps)
        if fault == "warmup":
            y *= client.count < 3 * local_steps
        if fault == "remainder":
            y *= client.size % local_steps
        if fault == "split":
            key, _ = jax.random.split(key)
        if fault == "unmarked":
            key = client.key
        names = "round position steps is_last id size weight cohort population count"
        client.record(**{name: getattr(client, name) for name in names.split()})
        client.record(noise=jax.random.normal(client.key))

        def exchange(y):
            draws = jax.vmap(jax.random.normal)(
                jnp.stack([client.key, client.shared_key])
            )
            spread = abs(draws - client.mean(draws))
            client.record(own_spread=spread[0], shared_spread=spread[1])
            return y if fault == "apart" else client.mean(y)

        return client.at_end(exchange, y), key

    return weights.transform(
        "probe", lambda x: jax.random.key(0), step, axis_name, local_steps=local_steps
    )


@algorithm("weight", "local steps", sampling=Sampling())
def by_size(*, axis_name, local_steps: int):
    """FedAvg that weights by itself, with steps that read the cohort and a key."""

    def step(y, state, plan, client):
        def exchange(y):
            n = jnp.float32(client.size)
            return jax.lax.psum(n * y, axis_name) / jax.lax.psum(n, axis_name)

        y += 0.01 * client.cohort * jax.random.normal(client.shared_key)
        return client.at_end(exchange, y), state

    return weights.transform(
        "by_size", lambda x: (), step, axis_name, local_steps=local_steps
    )


@algorithm(
    "weight",
    "local steps",
    sampling=Sampling(server=("x", "before", "average"), means={"c": "c_i"}),
    scaled_by_rate=("c_i",),
)
def reading(field: str, *, axis_name, local_steps: int):
    """Pull towards one field of the server, and record the means of others."""

    def init(params):
        state = fields(axis_name, "c", "c_i")(params)
        return state | {"before": state["x"], "average": state["x"]}

    def step(y, s, plan, client):
        def exchange(y, s):
            x, noted = client.mean((y, sub(y, s["before"])))
            client.record(drift=optax.tree.norm(client.mean(sub(y, noted))))
            average = scale(0.5, add(x, s["average"]))
            return x, s | {"x": x, "before": s["x"], "average": average, "c_i": y}

        return client.at_end(exchange, add_scale(y, 0.1, sub(s[field], y)), s)

    return weights.transform("reading", init, step, axis_name, local_steps=local_steps)


WRAPPERS = {
    "chained": lambda tx: optax.chain(optax.clip(1e6), tx),
    "counted": lambda tx: optax.chain(optax.scale_by_schedule(lambda _: 1.0), tx),
    "plain": lambda tx: optax.GradientTransformation(
        tx.init, lambda updates, state, params: tx.update(updates, state, params)
    ),
    "jitted": lambda tx: optax.GradientTransformation(tx.init, jax.jit(tx.update)),
}


def wrapped(name, wrapper):
    """Register an algorithm inside a wrapper, and return its name for a config."""
    entry = REGISTRY[name]

    @functools.wraps(entry.factory)
    def make(**options):
        return WRAPPERS[wrapper](entry.factory(**options))

    make.__module__ = __name__
    make.__name__ += f"_{wrapper}"
    declared = dict(vars(entry._declared))
    declared["corrects"] = declared.pop("_corrects")
    register = algorithm(entry.placement, entry.family, **declared)
    globals()[make.__name__] = register(make)
    return f"{__name__}:{make.__name__}"
