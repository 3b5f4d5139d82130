"""The oracle of the runner: a Python loop over clients, with stock optax.

It uses no code of the runner. The task is a regression whose model state, if any, is a
running mean of its inputs.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import virtual

SIZES, LOCAL_STEPS, ROUNDS, RATE, SEED = (1, 3, 8, 6, 12), 3, 5, 0.05, 3
N, DIM, PROXIMAL = len(SIZES), 4, 0.7

_rng = np.random.default_rng(0)
DATA = {
    "x": _rng.normal(size=(30, DIM)) + np.linspace(-1, 1, 30)[:, None],
    "y": _rng.normal(size=30),
    "tokens": _rng.integers(1, 9, 30).astype(float),
}


def loss(w, batch, state, is_weighted):
    errors = (batch["x"] @ w - state @ w - batch["y"]) ** 2
    value = jnp.average(errors, weights=batch["tokens"] if is_weighted else None)
    return value, 0.7 * state + 0.3 * batch["x"].mean(0)


_gradient = jax.jit(jax.grad(loss, has_aux=True), static_argnums=3)


def unequal(data, workers, seed):
    return np.split(np.arange(30), np.cumsum(SIZES)[:-1])


def stream(name, *numbers):
    return np.random.default_rng([SEED, *name.encode(), *numbers])


def cohort(sampling, number):
    if sampling == "cyclic(3)":
        return sorted((3 * number + np.arange(3)) % N)
    mask = virtual.sampled(stream("workers", number), N, 1, sampling or N)
    return np.flatnonzero(mask)


def batches(c, own, client, number, steps):
    """Return the sample indices of each step of a client in a round."""
    if c.batch == "full":
        return [own] * (c.epochs or steps)
    size = 2 * c.batch  # micro-batches of 2
    if c.epochs:
        rng, count = stream("epochs", number, client), -(-len(own) // size)
        orders = [np.tile(rng.permutation(own), size) for _ in range(c.epochs)]
        return [x[k * size : (k + 1) * size] for x in orders for k in range(count)]
    used = len(own) // size * size if c.split == "iid" else len(own)
    epochs = range(ROUNDS * steps * size)
    order = [stream("order", k, client).permutation(own)[:used] for k in epochs]
    return np.reshape(order, (-1, size))[number * steps : (number + 1) * steps]


def gradient(c, w, rows, state):
    """Return the gradient of a step, its weight, and the new model state."""
    total, count = 0, 0
    for part in np.split(rows, 1 if c.batch == "full" else c.batch):
        batch = {k: x[part] for k, x in DATA.items()}
        g, new = _gradient(w, batch, state, c.weights)
        weight = batch["tokens"].sum() if c.weights else 1
        total, count = total + weight * np.asarray(g), count + weight
        state = np.asarray(new) if c.state else state
    return total / count, count, state


def clipped(c, g):
    return g * min(1, c.clip / np.linalg.norm(g)) if c.clip else g


def train(c):
    """Return the server's weights and model state after each round: [rounds, 2 DIM]."""
    parts = unequal(None, N, SEED)
    if c.split == "iid":
        parts = stream("shard").permutation(30).reshape(N, -1)
    by_size = c.epochs and c.weighting != "equal"
    sizes = np.array([len(own) if by_size else 1 for own in parts])
    steps = 1 if c.algorithm == "FedSGD" or c.epochs else LOCAL_STEPS
    client = {
        "sgd": optax.sgd(1.0),
        "momentum": optax.sgd(1.0, 0.9),
        "adam": optax.adam(1.0),
    }[c.optimizer]
    server = {
        "FedAdam": optax.adam(0.1, eps=0.01),
        "FedAvgM top-k": optax.sgd(1.0, 0.5),
        "FedSGD": client,
    }.get(c.algorithm, optax.sgd(1.0))

    def rate(count):
        return RATE * (0.75**count if c.schedule else 1)

    x, found = np.ones(DIM), []
    outer, inner = server.init(x), [client.init(x)] * N
    states, controls, errors = np.zeros((3, N, DIM))
    for number in range(ROUNDS):
        who, sent, counts = cohort(c.sampling, number), [], []
        control = np.average(controls, 0, sizes)
        for i in who:
            own = batches(c, parts[i], i, number, steps)
            if c.algorithm == "FedSGD":
                g, count, states[i] = gradient(c, x, own[0], states[i])
                sent.append(g * count)
                counts.append(count)
                continue
            if c.epochs and c.client_optimizer != "keep":
                inner[i] = client.init(x)
            y, rates = x, []
            for k, rows in enumerate(own):
                rates.append(rate(number if c.epochs else number * steps + k))
                g, _, states[i] = gradient(c, y, rows, states[i])
                update, inner[i] = client.update(clipped(c, g), inner[i])
                pull = PROXIMAL * (x - y) * (c.algorithm == "FedProx")
                y = y + rates[-1] * (np.asarray(update) + pull + controls[i] - control)
            delta = x - y
            if c.algorithm == "SCAFFOLD":
                controls[i] += delta / sum(rates) - control
            if c.algorithm == "FedAvgM top-k":
                errors[i] += delta
                delta = errors[i] * (abs(errors[i]) > np.median(abs(errors[i])))
                errors[i] -= delta
            sent.append(delta / len(own) if c.algorithm == "own FedNova" else delta)
            counts.append(len(own))
        if c.algorithm == "FedSGD":
            sent = [clipped(c, g / np.mean(counts)) for g in sent]
        update, outer = server.update(np.average(sent, 0, sizes[who]), outer)
        scale = {
            "FedSGD": rate(number),
            "own FedNova": np.average(counts, 0, sizes[who]),
        }
        x = x + scale.get(c.algorithm, 1) * np.asarray(update)
        state = np.average(states[who], 0, sizes[who])
        if c.sampling or c.epochs:
            states[:] = state
        found.append(np.append(x, state))
    return np.array(found)
