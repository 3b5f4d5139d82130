"""The part ``--late`` of :mod:`benchmarks.federated`: FedBuff and FedAsync.

100 clients train at a time, each on 60 random images in three steps, with an MLP of
199,210 parameters. Times leave out the compilation and the last checkpoint; the peak
memory includes both.
"""

import functools
import heapq
import itertools
import tempfile
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.console import Console

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._train import train

UPDATES, RUNNING, BUFFER, RATE = 2000, 100, 10, 0.05
WIDTHS = 784, 200, 200, 10
IMAGES = 60_000
COHORTS = {"fedavg": RUNNING, "fedbuff": BUFFER, "fedasync": 1}
PROGRAMS = "loop", *COHORTS
_evaluated: list[float] = []


def init(key):
    shapes = zip(jax.random.split(key, 3), itertools.pairwise(WIDTHS), strict=True)
    return [(jax.random.normal(k, x) / x[0] ** 0.5, jnp.zeros(x[1])) for k, x in shapes]


def loss(params, batch):
    x = batch[0] / 255
    for w, b in params[:-1]:
        x = jax.nn.relu(x @ w + b)
    logits = x @ params[-1][0] + params[-1][1]
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1]).mean()


@functools.cache
def data(seed, workers):
    rng = np.random.default_rng(seed)
    images = rng.integers(0, 128, (IMAGES, WIDTHS[0]), np.uint8)
    labels = rng.integers(10, size=IMAGES, dtype=np.int32)
    return tasks.Data((images, labels), labels=labels, test=(images[:20], labels[:20]))


def split(data, workers, seed):
    """More than 1,000 clients share images, so that the data stay the same."""
    return [*np.arange(60 * workers).reshape(workers, 60) % IMAGES]


def task():
    def evaluate(params, test):
        jax.debug.callback(lambda: _evaluated.append(time.process_time()))
        return {"loss": loss(params, test)}

    return tasks.Task("MLP", init, loss, data, evaluate)


def by_config(name, clients):
    fields = dict(experiment="e", task=f"{__name__}:task", algorithms=[name])
    fields |= dict(workers=clients, participation=RUNNING, sharding=f"{__name__}:split")
    fields |= dict(local_epochs=1, weighting="equal", batch_size=20)
    fields |= dict(optimizer=f"sgd({RATE})", rounds=UPDATES // COHORTS[name])
    fields |= dict(eval_every=UPDATES, checkpoint_every=UPDATES)
    if name != "fedavg":
        fields |= dict(step_seconds=1, slowdown="lognormal(1)")
    with tempfile.TemporaryDirectory() as output:
        (run,) = catalog.resolve(config.parse_experiment(fields | dict(output=output)))
        train.execute(run, None, None, Console(quiet=True))
    return _evaluated[-1] - _evaluated[-2]


def by_hand(clients):
    """Run FedBuff with a heap, and one jitted call for each client."""

    @jax.jit
    def add_client(total, x, batches, weight):
        def step(y, batch):
            return optax.tree.add_scale(y, -RATE, jax.grad(loss)(y, batch)), None

        y, _ = jax.lax.scan(step, x, batches)
        return optax.tree.add_scale(total, weight, optax.tree.sub(y, x))

    images, labels = data(0, clients).train
    members = split(None, clients, 0)
    rng = np.random.default_rng(0)
    seconds = 3 * rng.lognormal(0, 1, clients)
    idle = [*range(clients)]
    heap = []
    x = total = init(jax.random.key(0))
    now = begun = 0
    for k in range(UPDATES + BUFFER):
        while len(heap) < RUNNING:
            i = idle.pop(rng.integers(len(idle)))
            heapq.heappush(heap, (now + seconds[i], i, k // BUFFER, x))
        now, i, version, start = heapq.heappop(heap)
        rows = rng.permutation(members[i]).reshape(3, 20)
        weight = (1 + k // BUFFER - version) ** -0.5 / BUFFER
        total = add_client(total, start, (images[rows], labels[rows]), weight)
        idle.append(i)
        if (k + 1) % BUFFER == 0:
            x = jax.block_until_ready(total)
            begun = begun or time.process_time()
    return time.process_time() - begun


def seconds_per_update(name, clients):
    return (by_hand(clients) if name == "loop" else by_config(name, clients)) / UPDATES
