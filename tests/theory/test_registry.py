"""Check the prediction of every registered algorithm against a second source.

A closed form is compared with the algorithm's code, and the code of the other linear
algorithms with a simulation. If a test fails, one of the two is wrong.
"""

import numpy as np
import optax
import pytest
from table import ONE_EACH

from bagua_jax import compressors, theory, topologies
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments.studies import measure
from bagua_jax.theory import _closed_forms, _names
from bagua_jax.theory._derived import model, timing

N, RATE = 4, 0.1
EQUAL = theory.quadratic(N, [1.0, 0.5], zeta=1.0, sigma=0.5)
UNEQUAL = EQUAL._replace(curvature=np.random.default_rng(0).uniform(0.5, 1.5, (N, 2)))
GIVEN = {"learning_rate": RATE, "start": 3.0}

EXACT = {"compressor": compressors.identity()}
UNBIASED = {"compressor": compressors.randk(0.5, mask="private")}
BIASED = {"compressor": compressors.randk(0.5, mask="private", scaled=False)}
GOSSIP = {**BIASED, "consensus_step_size": 0.4}
LOCAL = {"local_steps": 3}
LAZY = {"topology": topologies.ring(N, self_weight=0.8)}

WITH_CLOSED_FORM = {
    "acco": {"inner_optimizer": optax.sgd(RATE)},
    "async_model_average": {**LOCAL, "staleness": 2},
    "choco_sgd": GOSSIP,
    "compressed_mean": {**BIASED, "plan": "all_gather"},
    "compressed_sgd": {"compressor": compressors.randk(0.5)},
    "d2": LAZY,
    "decentralized": {"topology": "one_peer_exponential"},
    "deep_squeeze": GOSSIP,
    "delayed_choco": GOSSIP,
    "delayed_gradients": {"staleness": 2},
    "diana": UNBIASED,
    "diloco": LOCAL,
    "ef21": BIASED,
    "ef21_sgdm": {**BIASED, "momentum": 0.5},
    "ef_sgd": BIASED,
    "exact_diffusion": {},
    "fedavg": LOCAL,
    "fedavgm": {**LOCAL, "outer_learning_rate": 0.8, "outer_momentum": 0.6},
    "gradient_allreduce": {},
    "gradient_tracking": {},
    "local_sgd": LOCAL,
    "low_precision_decentralized": UNBIASED | LAZY,
    "noloco": {**LOCAL, "topology": "ring"},
    "scaffnew": LOCAL,
    "slowmo": LOCAL,
    "stochastic_gradient_push": {},
}
WITHOUT_CLOSED_FORM = {
    "cocktail_sgd": EXACT,
    "eager_diloco": LOCAL,
    "ecd_psgd": EXACT,
    "fedbuff": {**LOCAL, "outer_learning_rate": 0.5},
    "fedasync": {**LOCAL, "proximal": 0.5},
    "fedprox": {**LOCAL, "proximal": 0.5},
    "hierarchical_averaging": {"periods": {2: 2, 4: None}},
    "local_only": {},
    "marina": {**UNBIASED, "probability": 0.5},
    "overlapped_push": {},
    "quantized_gossip": EXACT,
    "quasi_global_momentum": {},
    "relay_sgd": {},
    "scaffold": LOCAL,
    "sparta": {"ratio": 0.5},
    "streaming_diloco": {"local_steps": 4, "fragments": 1, "staleness": 1},
}


@pytest.fixture
def known_to_be_linear(monkeypatch):
    """Shorten the search for late or large exceptions; test_derived.py covers it."""
    monkeypatch.setattr(model.Code, "_require_linear_when_large", lambda *_: None)
    monkeypatch.setattr(timing, "HORIZONS", (512, 1024))


def test_every_algorithm_is_in_one_of_the_three_lists():
    assert set(WITH_CLOSED_FORM) == set(theory.COVERED)
    listed = [*WITH_CLOSED_FORM, *WITHOUT_CLOSED_FORM, *_names.NOT_LINEAR]
    assert sorted(listed) == sorted(REGISTRY)


@pytest.mark.release
@pytest.mark.parametrize("name", WITH_CLOSED_FORM)
def test_a_closed_form_agrees_with_the_code(name, known_to_be_linear):
    options = WITH_CLOSED_FORM[name]
    _closed_forms.case(name, EQUAL, options, RATE, 0.0, 3.0)  # raises if there is none
    due = theory.predict(name, EQUAL, options, target=2.0, **GIVEN)
    found = theory.predict(_names.make(name, options, 0.0), EQUAL, target=2.0, **GIVEN)
    errors = found.standard_error or [0.0] * 7
    rounding = 1e-3 if found.standard_error else 1e-6
    for field, a, b, error in zip(due._fields[:7], found, due, errors, strict=False):
        assert np.isfinite(b) and error < 0.1 * b + 1e-9, field
        assert abs(a - b) <= 4 * error + rounding * b + 1e-9, field


@pytest.mark.release
@pytest.mark.parametrize("name", WITHOUT_CLOSED_FORM)
def test_a_prediction_from_the_code_agrees_with_a_simulation(name, known_to_be_linear):
    options = WITHOUT_CLOSED_FORM[name]
    path = theory.trajectory(name, UNEQUAL, options, steps=48, **GIVEN)
    x = measure.simulate(
        measure.with_sgd(name, RATE, **options),
        steps=48,
        start=np.full((N, 2), 3.0),
        replicas=500,
        **UNEQUAL._asdict(),
    )
    squares = ((x[:, path.steps] - UNEQUAL.optimum) ** 2).sum(3).mean(2)
    value, error = measure.average(squares)
    if path.standard_error is not None:
        error = np.hypot(error, path.standard_error)
    assert path.steps[-1] == 48
    assert (abs(path.total - value) <= 4 * error + 1e-5 * value).all()


@pytest.mark.release_except("moniqua")
@pytest.mark.parametrize("name", _names.NOT_LINEAR)
def test_the_code_of_a_name_that_is_refused_is_not_linear(name):
    with pytest.raises(ValueError, match=f"'{name}' has no prediction: .*simulate"):
        theory.predict(name, EQUAL, **GIVEN)
    of_server = {**LOCAL, "outer_learning_rate": 0.1}  # special cases have no row
    options = next((x.options for x in ONE_EACH if x.algorithm == name), of_server)
    with pytest.raises(ValueError, match="is not linear"):
        theory.predict(_names.make(name, options, 0.0), EQUAL, **GIVEN)
