"""A single run takes its learning rate as an input only if all its bits stay."""

from typing import Any

import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import experiments, saving
from bagua_jax._internal import compiling
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments._config import parse_experiment
from bagua_jax.experiments._setup import catalog, optimizers
from bagua_jax.experiments._setup.examples import EXAMPLES
from bagua_jax.experiments._setup.lookup import parameters
from bagua_jax.experiments._step import devices, program, rate_input, stepping
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.sharing import Grid
from bagua_jax.experiments.tasks import Data, Task

RATE = 0.137  # large, so that the last bit of an update reaches the model
RNG = np.random.default_rng(0)
ROWS = np.float32(RNG.normal(size=(120, 9))), np.float32(RNG.normal(size=120))
DATA = Data(train=ROWS, test=ROWS, labels=np.zeros(120, int))


def task_of(change=lambda w: w, dtype: Any = np.float32) -> Task:
    start = {"w": RNG.normal(size=(9, 40)) / 30, "v": RNG.normal(size=40) / 9, "b": 0.1}

    def loss(params, batch):
        hidden = jnp.tanh(batch[0] @ change(params["w"]))
        return ((hidden @ params["v"] + 0.3 * params["b"] - batch[1]) ** 2).mean() / 9

    params = {name: np.asarray(x, dtype) for name, x in start.items()}
    return Task("small", lambda key: params, loss, lambda *_: DATA, lambda *_: {})


PLAIN = task_of()
PRUNED = task_of(lambda w: jnp.where(abs(w) > 0.01, w, 0))  # its gradient is selected


def run_of(algorithm: Any = "gradient_allreduce", optimizer=f"sgd({RATE})", **fields):
    config = {"experiment": "bits", "task": "quadratic", "workers": 6, "steps": 12}
    config |= {"batch_size": 10, "optimizer": optimizer, "algorithms": [algorithm]}
    (run,) = catalog.resolve(parse_experiment(config | {"where": "simulate"} | fields))
    return run


def places(run, task):
    return rate_input.places(
        RunParts(run, task), stepping.source_of(run, task, DATA).feed
    )


def states(run, task, inputs):
    """Return the bytes of the whole state after each step."""
    source, grid = stepping.source_of(run, task, DATA), Grid(inputs=inputs)
    workers = devices.make_workers(run)
    batch = source.batch(0, workers.own)
    built = program.build(RunParts(run, task), workers, batch, counts=False, grid=grid)
    take = stepping.choose(built, [source], grid).take
    state, found = built.state, []
    for step in range(run.steps):
        state, _ = take(state, step, 1)
        found.append([np.array(x).tobytes() for x in saving.to_arrays(state).values()])
    return found


@pytest.fixture(autouse=True)
def optimized(monkeypatch):
    """Compile as a user's run does: unoptimized code treats all constants alike."""
    level = {"xla_backend_optimization_level": 1}
    monkeypatch.setattr(stepping, "_options", lambda program: level)


@pytest.mark.release
@pytest.mark.parametrize("name", sorted(optimizers.RATE_IS_LAST))
def test_an_optimizer_that_says_so_keeps_its_bits(name):
    if name not in optimizers.OPTIMIZERS:
        pytest.skip("this optax does not have it")
    momentum = ", momentum=0.9" if name == "sgd" else ""
    run = run_of("decentralized", f"{name}({RATE}{momentum})")
    assert (inputs := places(run, PRUNED)) == [("optimizer", "learning_rate")]
    assert states(run, PRUNED, inputs) == states(run, PRUNED, [])


def with_short_periods(name):
    options = dict(EXAMPLES[name][0].options) if name in EXAMPLES else {}
    short = {"warmup_steps": 2, "local_steps": 4, "learning_rate": RATE}
    options |= {key: x for key, x in short.items() if key in parameters(name)}
    if name == "hierarchical_averaging":
        options = {"periods": {2: 2, 4: None}}
    return {"name": name} | options


@pytest.mark.release
@pytest.mark.filterwarnings("ignore::UserWarning")  # of settings that train badly
@pytest.mark.parametrize("name", [name for name in REGISTRY if ":" not in name])
def test_every_algorithm_keeps_its_bits(name):
    run = run_of(with_short_periods(name), workers=4 if name == "adasum" else 6)
    inputs = places(run, PLAIN)
    if inputs:
        assert states(run, PLAIN, inputs) == states(run, PLAIN, [])
    else:
        assert not catalog.entry(name)._declared._rate_is_last


@pytest.mark.parametrize(
    ("task", "fields"),
    [
        (PRUNED, {"algorithm": "decentralized"}),
        (PLAIN, {"on_nan": "skip"}),
        (PLAIN, {"optimizer": "sgd(1.0)"}),
        (PLAIN, {"optimizer": "fromage(0.1)"}),
        (PLAIN, {"optimizer": "sgd(cosine(0.1))"}),
        (PLAIN, {"algorithm": {"name": "slowmo", "local_steps": 2}}),
        (
            PLAIN,
            {"algorithm": {"name": "qadam", "learning_rate": 0.1, "warmup_steps": 2}},
        ),
        (task_of(dtype=jnp.bfloat16), {}),
    ],
)
def test_a_rate_that_could_round_differently_stays_a_constant(task, fields):
    assert places(run_of(**fields), task) == []


def test_a_mean_of_selected_gradients_is_a_sum():
    assert places(run_of(), PRUNED)


@pytest.mark.release
def test_a_federated_run_with_an_outer_rate_compiles_nothing_again(tmp_path):
    fields = {"task": "quadratic", "workers": 4, "participation": 2, "rounds": 2}
    fields["algorithms"] = [
        {"name": "diloco", "local_steps": 2, "outer_optimizer": "adam(0.03)"}
    ]
    compiled = []
    for rate in 0.1, 0.05:
        experiments.run(
            fields, optimizer=f"sgd({rate})", output=tmp_path, figures=False
        )
        compiled.append({*compiling._programs})
    assert compiled[0] and compiled[0] == compiled[1]
