"""Test predictions by algorithm name: options, byte counts, and unsupported cases."""

import inspect
import math

import jax
import numpy as np
import optax
import pytest
from table import ROWS, ids

from bagua_jax import compressors, theory, topologies
from bagua_jax.algorithms import REGISTRY
from bagua_jax.compressors import Compressor
from bagua_jax.theory import _closed_forms

pytestmark = pytest.mark.quick

PROBLEM = theory.quadratic(8, [1.0, 0.5], zeta=1.0, sigma=0.3)
PRIVATE = compressors.randk(0.5, mask="private")


@pytest.mark.parametrize("name", theory.COVERED)
def test_prediction_options_match_the_algorithms_signature(name):
    ours = inspect.signature(theory.COVERED[name]).parameters
    theirs = inspect.signature(REGISTRY[name].factory).parameters
    options = {k: p for k, p in ours.items() if k != "setting"}
    assert set(options) <= set(theirs)
    left_out = set(theirs) - set(options)
    shared = {"axis_name", "seed", "bucket_bytes", "learning_rate", "warmup_steps"}
    assert left_out <= shared | {"memory"}
    for key, option in options.items():
        default = theirs[key].default
        if isinstance(default, Compressor) or default is inspect.Parameter.empty:
            continue  # the default has no model, or there is no default
        assert option.default == default, key


def has_closed_form(name, options, problem=PROBLEM, momentum=0.0) -> bool:
    try:
        _closed_forms.case(name, problem, options, 0.1, momentum, 0.0)
    except _closed_forms.NoClosedFormError:
        return False
    return True


COVERED_ROWS = [row for row in ROWS if has_closed_form(row.algorithm, row.options)]


@pytest.mark.parametrize("row", COVERED_ROWS, ids=ids(COVERED_ROWS))
def test_predicted_bytes_per_step_match_the_expected_traffic(row):
    """Predicted bytes equal ``row.sends``, which other tests check after compiling."""
    found = theory.predict(row.algorithm, PROBLEM, row.options, learning_rate=0.1)
    nbytes, _ = row.sends(8, (PROBLEM.d,))
    assert found.bytes_per_step == pytest.approx(nbytes)


@pytest.mark.parametrize("plan", ["all_gather", "linear_sum"])
def test_predicted_bytes_of_compressed_mean_match_each_plans_formula(plan):
    shared = compressors.randk(0.5)
    found = theory.predict(
        "compressed_mean",
        PROBLEM,
        {"compressor": shared, "plan": plan},
        learning_rate=0.1,
    )
    payload = 4 * 1 + 20  # one of two elements, and the seed
    expected = 7 * payload if plan == "all_gather" else 2 * 7 / 8 * payload
    assert found.bytes_per_step == pytest.approx(expected)


def test_at_least_eight_algorithms_have_predictions():
    assert len({row.algorithm for row in COVERED_ROWS}) >= 8


GIVEN = {"compressor": PRIVATE}
HALF = compressors.randk(0.5, mask="private", scaled=False)


@pytest.mark.parametrize(
    ("name", "options", "why"),
    [
        ("choco", {}, "no algorithm of this name.*choco_sgd"),
        ("choco_sgd", {}, "options are wrong.*compressor"),
        (
            "choco_sgd",
            {**GIVEN, "consensus_step_size": 0.1, "gamma": 1},
            "options are wrong.*gamma",
        ),
        ("decentralized", {"topology": "rng"}, "topology must be"),
        (
            "choco_sgd",
            {"compressor": compressors.topk(0.5), "consensus_step_size": 0.1},
            "not linear.*simulate",
        ),
    ],
)
def test_errors_for_unsupported_predictions_give_the_reason(name, options, why):
    with pytest.raises(ValueError, match=f"(?s){why}"):
        theory.predict(name, PROBLEM, options, learning_rate=0.1)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("compressed_mean", GIVEN),  # its sums are compressed again
        ("decentralized", {"topology": "shift_one"}),
        (
            "choco_sgd",
            {"compressor": HALF, "topology": "star", "consensus_step_size": 0.1},
        ),
        ("decentralized", {"local_steps": 2}),
        ("local_sgd", {"local_steps": 2, "warmup_steps": 5}),
        ("diloco", {"local_steps": 2, "compressor": HALF}),
        ("delayed_gradients", {"staleness": (0, 1)}),
        ("gradient_allreduce", {"bucket_bytes": 4}),
    ],
)
def test_a_closed_form_is_not_used_for_options_that_it_lacks(name, options):
    assert not has_closed_form(name, options)


SLOWLY = {"consensus_step_size": 0.1}
MESSAGES = {
    "choco_sgd": SLOWLY,
    "compressed_mean": {"plan": "all_gather"},
    "deep_squeeze": SLOWLY,
    "delayed_choco": SLOWLY,
    "diana": {},
    "ef21": {},
    "ef21_sgdm": {"momentum": 0.9},
    "low_precision_decentralized": {},
}
CODES = [
    compressors.randk(0.1, mask="private"),
    compressors.randk(0.1, scaled=False),
    compressors.qsgd(1),
    compressors.topk(0.1),
    compressors.cast("float8_e5m2"),
]
REFUSED = [
    *(
        (name, {**own, "compressor": c})
        for name, own in MESSAGES.items()
        for c in CODES
    ),
    ("compressed_mean", {"compressor": CODES[0], "error_feedback": "worker"}),
    ("compressed_mean", {"compressor": CODES[3], "error_feedback": "none"}),
    ("compressed_mean", {"compressor": CODES[3], "plan": "linear_sum"}),
    ("choco_sgd", {"compressor": HALF, "consensus_step_size": -1}),
    (
        "choco_sgd",
        {**MESSAGES["choco_sgd"], "compressor": HALF, "topology": "shift_one"},
    ),
    ("diana", {"compressor": PRIVATE, "alpha": 2.0}),
    ("ef21_sgdm", {"compressor": HALF, "momentum": 1.0}),
    ("d2", {"topology": topologies.ring(8, self_weight=0.1)}),
    ("exact_diffusion", {"topology": "static_exponential"}),
    ("delayed_gradients", {"staleness": -1}),
    ("delayed_choco", {**SLOWLY, "compressor": HALF, "staleness": -1}),
    ("local_sgd", {"local_steps": 0}),
    ("async_model_average", {"local_steps": 2, "staleness": 3}),
    ("slowmo", {"local_steps": 2, "learning_rate": 0.1, "outer_momentum": 1.5}),
    ("diloco", {"local_steps": 2, "outer_learning_rate": 0.0}),
    ("noloco", {"local_steps": 0}),
    ("scaffnew", {"local_steps": 1.5}),
]


def refusal_of(name: str, options: dict, problem) -> str:
    """Return the error message from building and tracing an algorithm, or ``""``."""

    def step(x):
        return tx.update(x, tx.init(x), x)

    vectors = jax.ShapeDtypeStruct((problem.n, problem.d), np.float32)
    try:
        tx = REGISTRY[name].factory(axis_name="workers", **options)
        jax.eval_shape(jax.vmap(step, axis_name="workers"), vectors)
    except ValueError as error:
        return str(error)
    return ""


@pytest.mark.release
@pytest.mark.filterwarnings("ignore")  # warnings that no guarantee is known
def test_predict_raises_the_same_errors_as_the_algorithm():
    problem = theory.quadratic(8, np.ones(64), zeta=1.0, sigma=0.3)
    refused = 0
    for name, options in REFUSED:
        due, found = refusal_of(name, options, problem), ""
        try:
            if due or has_closed_form(name, options, problem):
                theory.predict(name, problem, options, learning_rate=0.1)
        except ValueError as error:
            found = str(error)
        refused += bool(due)
        assert found == due, (name, options)
    assert refused >= 28


@pytest.mark.parametrize(
    ("name", "options", "option"),
    [
        ("choco_sgd", {"compressor": compressors.identity()}, "consensus_step_size"),
        ("diloco", {"local_steps": 2}, "outer_momentum"),
        ("local_sgd", {}, "local_steps"),
        ("local_sgd", {"local_steps": 2}, "warmup_steps"),
        ("gradient_allreduce", {}, "bucket_bytes"),
        ("decentralized", {}, "topology"),
    ],
)
def test_an_array_for_one_value_is_refused_by_its_name(name, options, option):
    options = options | {option: np.array([0.05, 0.1])}
    with pytest.raises(ValueError, match=f"{option} must be"):
        theory.predict(name, PROBLEM, options, learning_rate=0.1)


def test_local_steps_have_no_closed_form_with_momentum_or_unequal_workers():
    local = "local_sgd", {"local_steps": 2}
    assert has_closed_form(*local)
    assert not has_closed_form(*local, momentum=0.9)
    assert not has_closed_form(*local, theory.quadratic(2, [[1.0], [2.0]]))
    assert not has_closed_form(*local, theory.quadratic(2, [1.0], sigma=[1.0, 2.0]))


def test_noise_floor_and_rate_of_parallel_sgd_match_their_closed_forms():
    found = theory.predict("gradient_allreduce", PROBLEM, learning_rate=0.4)
    expected = sum(0.4 * 0.09 / (8 * h * (2 - 0.4 * h)) for h in (1.0, 0.5))
    assert found.floor == pytest.approx(expected)
    assert found.consensus == 0
    assert found.rate == pytest.approx(0.8**2)
    assert found.largest_learning_rate == pytest.approx(2)


def test_predicted_rate_and_largest_learning_rate_account_for_momentum():
    found = theory.predict(
        "gradient_allreduce", PROBLEM, learning_rate=0.4, momentum=0.5
    )
    assert found.largest_learning_rate == pytest.approx(2 * 1.5)
    assert found.rate == pytest.approx(0.5)  # |z|^2 = beta


def test_divergence_is_reported():
    found = theory.predict("decentralized", PROBLEM, learning_rate=0.7)
    assert found.rate > 1
    assert found.floor == math.inf
    assert found.largest_learning_rate == pytest.approx(2 / 3)


def test_steps_and_bytes_to_reach_a_target_error_are_predicted():
    exact = PROBLEM._replace(sigma=0.0, target=0 * PROBLEM.target)
    found = theory.predict(
        "gradient_allreduce", exact, learning_rate=1.0, start=[1.0, 8.0], target=1e-3
    )
    # The second element starts at 8 and halves per step. Its square after k steps,
    # 64/4^k, is below the target from k = 8 on.
    assert found.steps_to_target == 8
    assert found.bytes_to_target == pytest.approx(8 * 2 * 7 / 8 * 4 * 2)
    there = theory.predict("gradient_allreduce", exact, learning_rate=1.0, target=1e-3)
    assert (there.steps_to_target, there.bytes_to_target) == (0, 0)
    never = theory.predict(
        "decentralized", PROBLEM, learning_rate=0.2, start=1.0, target=1e-6
    )
    assert never.steps_to_target == never.bytes_to_target == math.inf


def test_steps_to_target_counts_local_steps():
    exact = PROBLEM._replace(sigma=0.0)
    options = {"local_steps": 4}
    found = theory.predict(
        "local_sgd", exact, options, learning_rate=0.5, start=1.0, target=1e-3
    )
    path = theory.trajectory(
        "local_sgd", exact, options, learning_rate=0.5, start=1.0, steps=40
    )
    first = next(t for t, energies in path if energies.total <= 1e-3)
    assert found.steps_to_target == first
    assert found.bytes_per_step == 2 * 7 / 8 * 8 / 4


def test_trajectory_converges_to_the_noise_floor():
    half = compressors.randk(0.5, mask="private", scaled=False)
    options = {"compressor": half, "consensus_step_size": 0.4}
    found = theory.predict("choco_sgd", PROBLEM, options, learning_rate=0.3)
    path = theory.trajectory(
        "choco_sgd", PROBLEM, options, learning_rate=0.3, steps=400, start=2.0
    )
    assert path[0][1].total == pytest.approx(
        ((2.0 - PROBLEM.optimum) ** 2).sum(), rel=1e-9
    )
    assert path[-1][1].total == pytest.approx(found.floor)
    assert path[-1][1].consensus == pytest.approx(found.consensus)


def test_the_noise_floor_on_a_directed_graph_matches_a_direct_solution():
    options = {"topology": topologies.static_exponential(8), "combine": "after"}
    found = theory.predict("decentralized", PROBLEM, options, learning_rate=0.3)
    w = topologies.static_exponential(8).mixing_matrix()
    total = 0.0
    for j, h in enumerate((1.0, 0.5)):
        step = (1 - 0.3 * h) * w
        noise = 0.3**2 * 0.09 * w @ w.T
        kron = np.kron(step, step)
        second = np.linalg.solve(np.eye(64) - kron, noise.ravel()).reshape(8, 8)
        drive = 0.3 * h * w @ PROBLEM.target[:, j]
        mean = np.linalg.solve(np.eye(8) - step, drive) - PROBLEM.optimum[j]
        total += (np.trace(second) + mean @ mean) / 8
    assert found.floor == pytest.approx(total)


def test_arrays_of_rates_and_momenta_match_scalar_calls():
    rates, momenta = np.array([0.05, 0.2, 5.0]), [0.0, 0.5]
    grid = {"learning_rate": rates[:, None], "momentum": momenta, "topology": "ring"}
    found = theory.predict("decentralized", PROBLEM, **grid)
    path = theory.trajectory("decentralized", PROBLEM, steps=4, **grid)
    assert np.asarray(path).shape == (5, 4, 3, 2)
    assert found.steps_to_target is None
    for i, j in np.ndindex(3, 2):
        given = {"learning_rate": rates[i], "momentum": momenta[j]}
        one = theory.predict("decentralized", PROBLEM, **given)
        assert [field[i, j] for field in found[:5]] == list(one[:5])
        pairs = theory.trajectory("decentralized", PROBLEM, steps=4, **given)
        assert path.total[:, i, j].tolist() == [e.total for _, e in pairs]


@pytest.mark.parametrize(
    "text", ["randk(0.5, mask=private)", "randk(.5,mask='private')"]
)
def test_a_compressor_given_as_a_string_gives_the_same_prediction(text):
    found = theory.predict("diana", PROBLEM, compressor=text, learning_rate=0.1)
    assert found == theory.predict(
        "diana", PROBLEM, compressor=PRIVATE, learning_rate=0.1
    )


@pytest.mark.parametrize(
    ("name", "given", "message"),
    [
        ("decentralised", {}, "did you mean 'decentralized'"),
        ("decentralized", {"topolgy": "ring"}, "did you mean 'topology'"),
        ("decentralized", {"learning_rate": [0.1, -0.1]}, "finite numbers >= 0"),
        ("decentralized", {"learning_rate": lambda t: 0.1}, "Schedules have no"),
        ("diana", {"compressor": "rand_k(0.5)"}, "Did you mean 'randk'"),
        ("diana", {"compressor": "randk(0.5"}, "cannot read the compressor"),
        ("diana", {"compressor": "randk(len('a'))"}, "not a number or a word"),
    ],
)
def test_misspelled_or_invalid_arguments_raise_descriptive_errors(name, given, message):
    with pytest.raises(ValueError, match=message):
        theory.predict(name, PROBLEM, **{"learning_rate": 0.1} | given)


@pytest.mark.release_except("before-0.0-3")
@pytest.mark.parametrize("n", [3, 8, 12])
@pytest.mark.parametrize(("combine", "beta"), [("before", 0.0), ("after", 0.5)])
def test_a_rotating_graph_follows_the_moments_of_the_whole_network(n, combine, beta):
    graph, gamma = topologies.one_peer_exponential(n), 0.2
    problem = theory.quadratic(n, [1.0], zeta=1.0, sigma=0.3)
    one, zero = np.eye(n), np.zeros((n, n))
    mean, covariance, errors = np.repeat([3.0, 0.0], n), np.zeros((2 * n, 2 * n)), []
    for t in range(100 * graph.period + 1):  # the state is (x, velocity)
        squares = (mean[:n] - problem.optimum) ** 2 + covariance.diagonal()[:n]
        errors.append(squares.mean())
        w = graph.mixing_matrix(t)
        push = np.vstack([-gamma * (w if combine == "after" else one), one])
        step = np.block([[w, zero], [zero, zero]]) + push @ np.hstack([one, beta * one])
        mean = step @ mean - push @ problem.target[:, 0]
        covariance = step @ covariance @ step.T + 0.3**2 * push @ push.T
    options = {"topology": graph, "combine": combine}
    given = {"learning_rate": gamma, "momentum": beta, "start": 3.0}
    path = theory.trajectory("decentralized", problem, options, steps=40, **given)
    np.testing.assert_allclose(path.total, errors[: 41 : graph.period])
    found = theory.predict("decentralized", problem, options, **given)
    assert found.floor == pytest.approx(errors[-1])


@pytest.mark.parametrize("curvature", [1e-5, 1e-9])
def test_a_late_target_is_found(curvature):
    problem = theory.quadratic(2, [curvature])
    given = {"learning_rate": 1.0, "start": 1.0, "target": 1e-4}
    found = theory.predict("gradient_allreduce", problem, **given).steps_to_target
    right = math.ceil(math.log(1e-4) / (2 * math.log1p(-curvature)))
    assert found == pytest.approx(right, rel=1e-6)


@pytest.mark.release_except("compressed_mean-options3")
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("local_sgd", {"local_steps": 2}),
        ("decentralized", {"topology": "static_exponential"}),
        ("diana", {"compressor": PRIVATE}),
        (
            "compressed_mean",
            {"compressor": compressors.randk(0.5), "plan": "linear_sum"},
        ),
    ],
)
def test_steps_to_a_late_target_are_those_of_the_trajectory(name, options):
    given = {"learning_rate": 0.002, "start": 3.0}
    path = theory.trajectory(name, PROBLEM, options, steps=2400, **given)
    target = (path.total[-2] + path.total[-1]) / 2
    found = theory.predict(name, PROBLEM, options, target=target, **given)
    assert found.steps_to_target == 2400


def test_a_target_below_the_floor_is_found_if_a_late_transient_reaches_it():
    problem = theory.quadratic(1, [1.0, 1e-5], sigma=1.0)  # noise adds up slowly
    given = {"learning_rate": 1e-3, "start": [30.0, 0.0]}
    found = theory.predict("gradient_allreduce", problem, target=0.1, **given)
    path = theory.trajectory("gradient_allreduce", problem, steps=5000, **given)
    assert found.floor > 0.1
    assert found.steps_to_target == np.argmax(path.total <= 0.1) > 1000


@pytest.mark.parametrize(
    "inner", [optax.adam(0.1), optax.sgd(0.2), optax.sgd(0.1, 0.9), optax.sign_sgd(0.1)]
)
def test_an_inner_optimizer_that_the_model_would_ignore_is_refused(inner):
    with pytest.raises(ValueError, match=r"inner_optimizer=optax.sgd\(0.1\)"):
        theory.predict("acco", PROBLEM, inner_optimizer=inner, learning_rate=0.1)
    theory.predict("acco", PROBLEM, inner_optimizer=optax.sgd(0.1), learning_rate=0.1)


def test_a_hierarchy_that_the_model_would_ignore_is_refused():
    with pytest.raises(ValueError, match="is a hierarchy"):
        theory.predict(
            "decentralized", PROBLEM, axis_name=("a", "b"), learning_rate=0.1
        )
