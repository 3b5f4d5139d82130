"""A schedule that cannot reach its end warns."""

import warnings

import pytest

from bagua_jax.experiments import _config as config
from bagua_jax.experiments._setup import catalog, optimizers


@pytest.mark.quick
@pytest.mark.parametrize(
    ("schedule", "last"),
    [
        ("wsd(1.0, 100, decay_steps=150)", "0.333"),
        ("wsd(1.0, 180)", "0.5"),
        ("optax:cosine_decay_schedule(1.0, 400)", "0.5"),
        ("wsd(1.0, 50, decay_steps=150)", None),
        ("optax:exponential_decay(1.0, 100, 0.5)", None),  # it has no end
    ],
)
def test_only_an_unfinished_schedule_warns(schedule, last):
    with warnings.catch_warnings(record=True, action="always") as said:
        optimizers.rate(schedule, 200, "rate")
    assert len(said) == bool(last)
    assert not last or f"is at {last} after the run's 200 updates" in str(
        said[0].message
    )


def test_an_outer_schedule_must_end_within_the_rounds():
    outer = {"name": "sgd", "learning_rate": "optax:linear_schedule(1.0, 0.0, 40)"}
    diloco = {"name": "diloco", "local_steps": 4, "outer_optimizer": outer}
    raw = {"experiment": "e", "task": "quadratic", "steps": 40, "algorithms": [diloco]}
    with pytest.warns(UserWarning, match="at 0.75 after the run's 10 updates"):
        catalog.resolve(config.parse_experiment(raw))
