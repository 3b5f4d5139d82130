"""The named federated methods equal NumPy in a server's rounds, also in grids."""

import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import experiments
from bagua_jax.experiments.tasks import Data, Task

N, D, RATE, ROUNDS = 4, 6, 0.05, 4
RNG = np.random.default_rng(0)
H = RNG.uniform(0.5, 2, (N, D)).astype("f4")
B = RNG.normal(size=(N, D)).astype("f4")
SIZES = np.array([4, 6, 10, 8])  # a client's rows are equal, so their order is idle
OWNER = np.repeat(np.arange(N), SIZES)
MOMENTUM = {"name": "sgd", "learning_rate": RATE, "momentum": 0.9}
FEDPROX = {"name": "fedprox", "proximal": 1.0}


def loss(params, rows):
    return (rows[0] * (jnp.concatenate(params)[None] - rows[1]) ** 2).sum(-1).mean() / 2


def task():
    rows = H[OWNER], B[OWNER]
    return Task(
        "quadratics",
        lambda key: [jnp.zeros(2), jnp.zeros(D - 2)],
        loss,
        lambda seed, workers: Data(rows, OWNER, rows),
        lambda params, test: {"loss": loss(params, test)},
    )


def split(data, workers, seed):
    return [np.flatnonzero(data.labels == i) for i in range(workers)]


@pytest.fixture
def run(tmp_path):
    def run(algorithm, **fields):
        config = {"workers": N, "participation": "cyclic(2)", "batch_size": 2}
        config |= {"where": "simulate", "output": str(tmp_path), "rounds": ROUNDS}
        config |= {"optimizer": MOMENTUM, "algorithms": [algorithm]}
        if "local_steps" not in algorithm:
            config["local_epochs"] = 1
        return experiments.run(
            config | fields, task=task, sharding=split, figures=False
        )

    return run


def in_numpy(
    proximal=0, outer_learning_rate=1, eps=None, local_steps=None, keeps=False, start=0
):
    """With eps the server is FedAdam's. Without local_steps a round is one epoch."""
    x = np.zeros(D) + start
    m, v = 0, (eps or 0) ** 2
    velocity = np.zeros((N, D))
    for k in range(ROUNDS):
        cohort = (2 * k + np.arange(2)) % N
        y = np.tile(x, (N, 1))
        if not (keeps or local_steps):
            velocity[:] = 0
        for i in cohort:
            for _ in range(local_steps or SIZES[i] // 2):
                gradient = H[i] * (y[i] - B[i]) + proximal * (y[i] - x)
                velocity[i] = 0.9 * velocity[i] + gradient
                y[i] -= RATE * velocity[i]
        delta = np.average(y[cohort], 0, None if local_steps else SIZES[cohort]) - x
        if eps:
            m = 0.9 * m + 0.1 * delta
            v = 0.99 * v + 0.01 * delta**2
            delta = m / (np.sqrt(v) + eps)
        x = x + outer_learning_rate * delta
    return x


def assert_model(found, due):
    np.testing.assert_allclose(np.concatenate(found.model()), due, atol=2e-5)


@pytest.mark.release
@pytest.mark.parametrize("length", [{}, {"local_steps": 3}], ids=["epochs", "steps"])
@pytest.mark.parametrize(
    ("name", "field", "given"),
    [
        ("fedprox", "proximal", {"proximal": 0.1}),
        ("fedavg", "outer_learning_rate", {}),  # 1 has a smaller state than the others
        ("fedadam", "eps", {"outer_learning_rate": 0.5}),  # it is in the first state
    ],
)
def test_each_run_of_a_grid_equals_numpy(run, name, field, given, length):
    values = [0.5, 1.0, 2.0]
    grid = {f"algorithms.{name}.{field}": values}
    runs = run({"name": name} | given | length, sweep=grid)
    for found, value in zip(runs, values, strict=True):
        assert_model(found, in_numpy(**given | length | {field: value}))
        of_round = 4 * D * 2 / N  # half of the clients send one model, and get one
        for link in "uplink", "downlink":
            sent = found.summary[f"{link}_bytes_per_worker"]
            assert sent * length.get("local_steps", 1) == pytest.approx(of_round)


@pytest.mark.release
def test_fedprox_with_a_kept_optimizer_resumes_on_devices(run, devices):
    fields = {"client_optimizer": "keep", "rounds": ROUNDS // 2, "where": "devices"}
    (first,) = run(FEDPROX, **fields)
    (rest,) = run(FEDPROX, **fields, resume_from=str(first.folder))
    assert_model(rest, in_numpy(1.0, keeps=True))


@pytest.mark.release
def test_fedprox_pulls_towards_the_model_that_it_starts_from(run):
    (first,) = run({"name": "fedavg"})
    (second,) = run(FEDPROX, start_from=str(first.folder))
    assert_model(second, in_numpy(1.0, start=in_numpy()))
