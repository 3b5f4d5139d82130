"""`global_batch_size`, and the default number of evaluations."""

import pytest

from bagua_jax.experiments import _config as configs
from bagua_jax.experiments import load
from bagua_jax.experiments._setup import catalog, overrides
from bagua_jax.experiments.config.messages import ConfigError

pytestmark = pytest.mark.quick

BASE = {"experiment": "e", "task": "quadratic", "algorithms": ["gradient_allreduce"]}


def config_of(**fields):
    return configs.parse_experiment(BASE | fields)


def run_of(config):
    return catalog.written_out(config.algorithms[0], config)


def stored(run):
    return run_of(configs.parse_experiment(configs.read_yaml(configs.dump(run))))


def entry(**fields):
    return {"algorithms": [{"name": "local_sgd", "local_steps": 2, **fields}]}


@pytest.mark.parametrize(
    ("fields", "batch_size"),
    [
        ({}, 12),
        ({"accumulate": 3}, 4),
        ({"per_node": 2}, 12),
        ({"workers": 100, "participation": 4}, 24),
        (entry(workers=1), 96),
        (entry(workers=2, accumulate=2), 24),
        (entry(global_batch_size=16), 2),
        (entry(batch_size=5), 5),
        (entry(workers=1) | {"participation": 4}, 96),
    ],
)
def test_the_workers_of_a_step_share_the_global_batch(fields, batch_size):
    run = run_of(config_of(global_batch_size=96, **fields))
    assert run.batch_size == batch_size
    assert (stored(run).batch_size, stored(run).key) == (batch_size, run.key)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"workers": 5}, "5 workers cannot share 96 samples .* such as 95 or 100"),
        ({"workers": 200}, "such as 200"),
        ({"accumulate": 5}, "8 workers with 5 batches each cannot share"),
        ({"batch_size": 32}, "Remove one of the two"),
        ({"local_epochs": 1, "rounds": 2}, "no common step"),
        ({"step_seconds": 1}, "time of a batch of any size"),
    ],
)
def test_a_global_batch_that_cannot_be_shared_is_refused(fields, message):
    with pytest.raises(ConfigError, match=f"global_batch_size: .*{message}"):
        run_of(config_of(global_batch_size=96, **fields))


def test_a_sweep_varies_only_the_workers_and_may_replace_either_size():
    config = config_of(global_batch_size=30)  # its own 8 workers never run
    a, b = (run_of(overrides.expand(config, {"workers": n})) for n in (2, 5))
    assert (a.batch_size, b.batch_size) == (15, 6)
    assert a.identity | {"workers": 5} == b.identity
    plain = overrides.expand(config, {"batch_size": 7})
    assert run_of(plain).identity == run_of(config_of(batch_size=7)).identity
    assert run_of(overrides.expand(plain, {"global_batch_size": 16})).batch_size == 2


def test_the_flag_trains_like_the_same_batch_size(lab):
    fields = {"where": "simulate", "epochs": 0.25}
    assert lab.run("--global-batch-size", "32", output="a", **fields)[0] == 0
    assert lab.run("--batch-size", "8", global_batch_size=64, **fields)[0] == 0
    assert lab.lines(output="a") == lab.lines()
    assert load(lab.root / "a")[0].run.batch_size == 8


@pytest.mark.parametrize(
    ("fields", "steps"),
    [
        ({"steps": 3}, 1),
        ({"steps": 200}, 10),
        ({"steps": 499}, 25),
        ({"steps": 5000}, 50),
        ({"steps": 200, "eval_every": 50}, 50),
        (entry(local_steps=10) | {"steps": 300}, 10),
        (entry(local_steps=4) | {"rounds": 25}, 8),
    ],
)
def test_by_default_a_run_is_evaluated_at_least_ten_times(fields, steps):
    run = run_of(config_of(**fields))
    assert [x._in_steps(x._eval_interval) for x in (run, stored(run))] == [steps] * 2
    assert run.key == run_of(config_of(**fields | {"eval_every": 50})).key
