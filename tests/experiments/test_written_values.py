"""What the user wrote is obeyed, or a warning names it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import yaml

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli
from bagua_jax.experiments._setup import catalog, optimizers, sweep
from bagua_jax.experiments.config.messages import ConfigError

pytestmark = pytest.mark.quick


def outer_rates(steps, schedule, **algorithm):
    """Return the rates of the outer optimizer that a config builds, by round."""
    outer = {"name": "sgd", "learning_rate": schedule}
    raw = {"experiment": "e", "task": "quadratic", "steps": steps}
    raw["algorithms"] = [{"name": "diloco", "outer_optimizer": outer} | algorithm]
    parsed = config.parse_experiment(raw)
    run = catalog.written_out(parsed.algorithms[0], parsed)
    tx = catalog.relaxation(run, "w", factory=lambda **given: given["outer_optimizer"])
    one = jnp.ones(())
    step = lambda state, _: tx.update(-one, state, one)[::-1]  # noqa: E731
    return np.asarray(jax.lax.scan(step, tx.init(one), length=5)[1])


def test_an_outer_schedule_spans_the_rounds():
    right = [*map(optax.cosine_decay_schedule(1.0, 5), range(5))]
    np.testing.assert_allclose(outer_rates(40, "cosine(1)", local_steps=8), right, 1e-5)


def test_an_outer_warm_up_longer_than_the_rounds_is_cut_short():
    with pytest.warns(UserWarning, match="ends after 5 of its 10 updates of warm-up"):
        found = outer_rates(40, "cosine(1, warmup_steps=10)", local_steps=8)
    right = [*map(optimizers.cosine(1, warmup_steps=10, steps=40), range(5))]
    np.testing.assert_allclose(found, right, 1e-5)


def test_an_outer_schedule_needs_the_length_of_a_round(tmp_path, monkeypatch):
    (tmp_path / "own_period.py").write_text(
        "from bagua_jax.entries import algorithm\n"
        "@algorithm('weight', 'local steps')\n"
        "def unstated(period=8, outer_optimizer=None, *, axis_name): ...\n"
        "@algorithm('weight', 'local steps', round_steps='period')\n"
        "def stated(period=8, outer_optimizer=None, *, axis_name): ...\n"
        "@algorithm('weight', 'local steps', round_steps=lambda arguments: 1)\n"
        "def always(outer_optimizer=None, *, axis_name): ...\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match='round_steps="period"'):
        outer_rates(40, "cosine(1)", name="own_period:unstated")
    for name, rounds in ("stated", 5), ("always", 40):
        found = outer_rates(40, "cosine(1)", name=f"own_period:{name}")
        right = [*map(optax.cosine_decay_schedule(1.0, rounds), range(5))]
        np.testing.assert_allclose(found, right, 1e-5)


def test_a_flag_that_repeats_a_value_of_another_optimizer_stays(lab):
    path = lab.config(optimizer={"name": "adamw", "weight_decay": 0.1, "b1": 0.8})
    flags = "--optimizer.name", "lion", "--optimizer.weight-decay", "0.1"
    found = cli.parse(["run", path, *flags]).experiment.optimizer
    assert found.given() == {"weight_decay": 0.1}


def test_flags_replace_a_swept_length_and_reach_into_listed_optimizers(lab):
    listed = [{"name": "adam"}, {"name": "lion"}]
    path = lab.config(sweep={"steps": [10, 20], "optimizer": listed})
    flags = "--rounds", "7", "--optimizer.learning-rate", "0.02"
    own = cli.parse(["sweep", path, *flags]).experiment
    found = [sweep.expand(own, point) for point in sweep.points(own.sweep, 1, 0)]
    assert [(x.rounds, x.optimizer.name, x.optimizer.learning_rate) for x in found] == [
        (7, "adam", 0.02),
        (7, "lion", 0.02),
    ]


def test_a_value_that_a_listed_section_unsets_is_named(lab):
    grid = {"optimizer": [{"learning_rate": 0.05}, {"momentum": 0.5}]}
    own, point = config.load(lab.config()), next(iter(sweep.points(grid, 1, 0)))
    with pytest.warns(UserWarning, match="without the config's momentum=0.9"):
        assert sweep.expand(own, point).optimizer.momentum is None


def test_a_flag_of_the_optimizer_before_an_algorithm_with_a_rate_is_not_idle(lab):
    own = [{"name": "quasi_global_momentum", "learning_rate": 0.1}]
    flags = "--optimizer.weight-decay", "0.5", "--check"
    status, _, err = lab.run(*flags, algorithms=own, optimizer={"learning_rate": 0.1})
    assert status == 0 and "no effect" not in err


@pytest.mark.release
@pytest.mark.filterwarnings("default:sharding. defines the problem")
@pytest.mark.parametrize(("better", "status"), [("lower", 1), ("higher", 0)])
def test_tune_keeps_the_problem_and_obeys_the_direction(lab, better, status):
    path = lab.config(output=str(lab.root), steps=5, where="simulate", workers=2)
    flags = "--compute 0.001 --target 1e-9 --seeds 1 --grid sharding=label,iid".split()
    found, out, err = lab.main("tune", path, *flags, "--better", better)
    assert found == status and f"{better} is better" in out
    assert "sharding: defines the problem" in err
    tuned = yaml.safe_load((lab.root / "small/tuned.yaml").read_text())
    assert tuned["sharding"] == "label"
