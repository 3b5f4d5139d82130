"""The oracle of the runner: a Python loop over clients, with stock optax.

It uses no code of the runner. The task is a regression whose model state, if any, is a
running mean of its inputs. Its dropout removes features.
"""

from types import SimpleNamespace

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


def mask(key):
    return jax.random.bernoulli(key, 0.75, (1, DIM))


def loss(w, batch, state, is_weighted, kept=1):
    errors = ((kept * batch["x"]) @ w - state @ w - batch["y"]) ** 2
    value = jnp.average(errors, weights=batch["tokens"] if is_weighted else None)
    return value, 0.7 * state + 0.3 * batch["x"].mean(0)


_gradient = jax.jit(jax.value_and_grad(loss, has_aux=True), static_argnums=3)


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


def step_keys(c, number, steps):
    """Return the key of each step of a round, before a client's number goes in."""
    key = jax.random.fold_in(jax.random.key(SEED), int.from_bytes(b"loss"))
    if c.epochs:
        for _ in range(number):
            key = jax.random.split(key)[1]
        key = jax.random.split(key)[0]
    keys = []
    for _ in range(steps if c.epochs else (number + 1) * steps):
        key, now = jax.random.split(key)
        keys.append(now)
    return keys[-steps:]


def gradient(c, w, rows, state, key):
    """Return the loss and gradient of a step, its weight, and the new model state."""
    value, total, count = 0, 0, 0
    parts = np.split(rows, 1 if c.batch == "full" else c.batch)
    is_split = len(parts) > 1 or (c.weights and c.algorithm == "FedSGD")
    keys = jax.random.split(key, len(parts)) if is_split else [key]
    for part, key in zip(parts, keys, strict=True):
        batch = {k: x[part] for k, x in DATA.items()}
        kept = mask(key) if c.dropout else 1
        if c.dropout and c.batch == "full" and c.split != "iid":  # sample by sample
            kept = np.vstack([*map(mask, jax.random.split(key, 12))])[: len(part)]
        (mean, new), g = _gradient(w, batch, state, c.weights, kept)
        weight = batch["tokens"].sum() if c.weights else 1
        value += weight * float(mean)
        total, count = total + weight * np.asarray(g), count + weight
        state = np.asarray(new) if c.state else state
    return value / count, total / count, count, state


def has_server(c):
    return c.sampling or c.epochs or c.weighting == "size" or c.personal


def kept(c):
    """Return which elements of the weights and of the state stay with a client."""
    return (np.arange(DIM) >= DIM // 2) & bool(c.personal) | (c.algorithm == "alone")


def links(c):
    """Return the bytes of a round to and from the server, as means over all clients."""
    taking, model = len(cohort(c.sampling, 0)), 8 * np.sum(~kept(c))
    up = {"SCAFFOLD": 2 * model, "own FedNova": model + 8}.get(c.algorithm, model)
    down = up
    if c.algorithm == "FedAvgM top-k":  # a value and its index
        up = 8 + 1
        # A client of the last round needs its messages; for others the model is less.
        recent = 1 / 3 if c.sampling == "cyclic(3)" else taking / N
        down = recent * min(taking * up, model) + (1 - recent) * model
    state = model * bool(c.state and has_server(c))
    return np.add([up, down], state) * taking / N


def clipped(c, g):
    return g * min(1, c.clip / np.linalg.norm(g)) if c.clip and g.any() else g


def train(c):
    """Return each round's weights and model state, each record's loss, and epochs.

    If clients keep a part, a round has the mean of their models, and ``own`` the last.
    """
    parts = unequal(None, N, SEED)
    if c.split == "iid":
        parts = stream("shard").permutation(30).reshape(N, -1)
    by_size = c.weighting == "size" or (c.epochs and not c.weighting)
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

    x, found, losses, epochs = np.ones(DIM), [], [], 0
    outer, inner = server.init(x), [client.init(x)] * N
    states, controls, errors = np.zeros((3, N, DIM))
    is_kept, models = kept(c), np.ones((N, DIM))
    for number in range(ROUNDS):
        who, sent, counts = cohort(c.sampling, number), [], []
        control = np.average(controls, 0, sizes)
        values = [[] for _ in who]
        for slot, i in enumerate(who):
            own = batches(c, parts[i], i, number, steps)
            keys = step_keys(c, number, len(own))
            keys = [jax.random.fold_in(x, i if c.epochs else slot) for x in keys]
            if c.epochs:
                epochs += c.epochs * len(parts[i]) / 30
            else:  # a full batch counts with its expected size
                epochs += steps * (1 / N if c.batch == "full" else len(own[0]) / 30)
            if c.algorithm == "FedSGD":
                value, g, count, states[i] = gradient(c, x, own[0], states[i], keys[0])
                values[slot].append(value)
                sent.append(g * count)
                counts.append(count)
                continue
            if (c.client_optimizer or (c.epochs and "reset")) == "reset":
                inner[i] = client.init(x)
            y, rates = np.where(is_kept, models[i], x), []
            for k, rows in enumerate(own):
                rates.append(rate(number if c.epochs else number * steps + k))
                value, g, _, states[i] = gradient(c, y, rows, states[i], keys[k])
                values[slot].append(value)
                update, inner[i] = client.update(clipped(c, g), inner[i])
                pull = PROXIMAL * (x - y) * ~is_kept * (c.algorithm == "FedProx")
                y = y + rates[-1] * (np.asarray(update) + pull + controls[i] - control)
            models[i], delta = y, (x - y) * ~is_kept
            if c.algorithm == "SCAFFOLD":
                controls[i] += delta / sum(rates) - control
            if c.algorithm == "FedAvgM top-k":
                errors[i] += delta
                delta = errors[i] * (abs(errors[i]) == max(abs(errors[i])))
                errors[i] -= delta
            sent.append(delta / len(own) if c.algorithm == "own FedNova" else delta)
            counts.append(len(own))
        if c.epochs:
            values = [[np.mean(each)] for each in values]
        losses.extend(
            np.average(values, 0, counts if c.algorithm == "FedSGD" else None)
        )
        if c.algorithm == "FedSGD":
            sent = [clipped(c, g / np.mean(counts)) for g in sent]
        update, outer = server.update(np.average(sent, 0, sizes[who]), outer)
        scale = {
            "FedSGD": rate(number),
            "own FedNova": np.average(counts, 0, sizes[who]),
        }
        x = x + scale.get(c.algorithm, 1) * np.asarray(update)
        state = np.average(states[who], 0, sizes[who])
        if has_server(c):
            states[:] = np.where(is_kept, states, state)
        own = np.hstack([np.where(is_kept, models, x), states])
        found.append(own.mean(0) if is_kept.any() else np.append(x, state))
    return SimpleNamespace(
        models=np.array(found), own=own, losses=losses, epochs=epochs
    )
