"""Every spelling that we give for a paper's method follows that paper's recursion.

Five workers minimize quadratics in a model of two leaves. The recursions are in NumPy,
and take the spelling's own numbers. A method with random messages must have the paper's
mean and variance.
"""

import dataclasses
import re
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from oracles import scaffnew, scaffold, trajectory

from bagua_jax import algorithms, compressors, theory
from bagua_jax._internal import baselines
from bagua_jax.entries import Entry
from bagua_jax.experiments import _config as config
from bagua_jax.experiments._advice.catalog import manual, survey
from bagua_jax.experiments._setup import catalog

N, D, CUT, STEPS, RATE = 5, 20, 12, 30, 0.05
RNG = np.random.default_rng(0)
H = RNG.uniform(0.5, 2, (N, D))
B = RNG.normal(size=(N, D)) + RNG.normal(size=D)
B[:, 0] = 20  # so that TernGrad clips
ZERO, EYE = np.zeros((N, D)), np.eye(N)
GRAPHS = {
    "ring": lambda t: (EYE + np.roll(EYE, 1, 0) + np.roll(EYE, -1, 0)) / 3,
    "one_peer_exponential": lambda t: (EYE + np.roll(EYE, 2 ** (t % 3), 0)) / 2,
}
PAGE = (Path(__file__).parents[2] / "docs/algorithms.md").read_text("utf-8")


def gradient(x, t=None):
    return H * (x - B)


def number(compressor):
    return float(re.search(r"[\d.]+", compressor)[0])


# --- the papers ---


def federated(server, local_steps=1, proximal=0, beta=0, **options):
    """Take local steps with the momentum beta; the server gets their mean change."""
    x, velocity, state = np.zeros(D), 0, {}
    for _ in range(STEPS // local_steps):
        y = x
        for _ in range(local_steps):
            velocity = beta * velocity + gradient(y) + proximal * (y - x)
            y = y - RATE * velocity
        x = x + server(y.mean(0) - x, state, **options)
    return x


def average(delta, state, outer_learning_rate=1):
    return outer_learning_rate * delta


def heavy_ball(delta, state, outer_learning_rate=1, outer_momentum=0.9):
    state["v"] = outer_momentum * state.get("v", 0) + delta
    return outer_learning_rate * state["v"]


def reddi(delta, state, outer_learning_rate, b1=0.9, b2=0.99, eps=1e-3, is_yogi=False):
    m = b1 * state.get("m", 0) + (1 - b1) * delta
    v = state.get("v", eps**2)
    if is_yogi:
        v = v - (1 - b2) * delta**2 * np.sign(v - delta**2)
    else:
        v = b2 * v + (1 - b2) * delta**2
    state.update(m=m, v=v)
    return outer_learning_rate * m / (np.sqrt(v) + eps)


def compress(compressor, v, cuts=()):
    def part(v):
        if compressor == "sign(l1)":
            return np.sign(v) * abs(v).mean(-1, keepdims=True)
        return v * (np.argsort(np.argsort(-abs(v))) < number(compressor) * v.shape[-1])

    return np.concatenate([*map(part, np.split(v, cuts, -1))], -1)


def error_feedback(compressor, bucket_bytes=None, rate=lambda t: RATE):
    x, error = np.zeros(D), 0
    for t in range(STEPS):
        due = rate(t) * gradient(x) + error
        sent = compress(compressor, due, [CUT] if bucket_bytes else [])
        error = due - sent
        x = x - sent.mean(0)
    return x


def double_squeeze_on_parts(compressor, plan):
    x, of_workers, of_server = np.zeros(D), 0, 0
    for _ in range(STEPS):
        due = gradient(x) + of_workers
        sent = compress(compressor, due, N)
        of_workers = due - sent
        mean = sent.mean(0) + of_server
        of_server = mean - compress(compressor, mean, N)
        x = x - RATE * (mean - of_server)
    return x


def majority_vote(learning_rate, momentum):
    x = np.zeros(D)
    for _ in range(STEPS):
        x = x - learning_rate * np.sign(np.sign(gradient(x)).sum(0))
    return x


def d_psgd(topology):
    x = ZERO
    for t in range(STEPS):
        x = GRAPHS[topology](t) @ x - RATE * gradient(x)
    return x


def push_sum(topology="one_peer_exponential"):
    x, mass = ZERO, np.ones((N, 1))
    for t in range(STEPS):
        x = GRAPHS[topology](t) @ (x - RATE * gradient(x / mass))
        mass = GRAPHS[topology](t) @ mass
    return x / mass


def dsgt(learning_rate):
    x, y = ZERO, gradient(ZERO)
    for t in range(STEPS):
        new = GRAPHS["ring"](t) @ (x - learning_rate * y)
        y = GRAPHS["ring"](t) @ y + gradient(new) - gradient(x)
        x = new
    return x


def with_controls(local_steps, outer_learning_rate=1):
    oracle = scaffold.oracle(RATE, local_steps, outer_learning_rate)
    return trajectory(oracle, ZERO, gradient, STEPS)[-1]


def proxskip(local_steps, probability):
    oracle = scaffnew.proxskip(RATE, probability, scaffnew.tosses(0))
    return trajectory(oracle, ZERO, gradient, STEPS)[-1]


SERVER = {"local_steps": 3, "outer_learning_rate": 0.5}
ADAPTIVE = SERVER | {"b1": 0.5, "b2": 0.8, "eps": 0.1}
# The recursion, and a second setting; `beta` is the momentum of the workers' SGD.
EXACT = {
    "Minibatch SGD": (partial(federated, average), {"beta": 0.5}),
    "FedAvg": (partial(federated, average), SERVER | {"beta": 0.5}),
    "FedAvgM": (partial(federated, heavy_ball), SERVER | {"outer_momentum": 0.5}),
    "FedAdam": (partial(federated, reddi), ADAPTIVE),
    "FedYogi": (partial(federated, reddi, is_yogi=True), ADAPTIVE),
    "FedProx": (partial(federated, average), {"proximal": 1, "beta": 0.9}),
    "SCAFFOLD": (with_controls, SERVER),
    "ProxSkip": (proxskip, {"probability": 0.5}),
    "EF-SGD": (error_feedback, {"compressor": "topk(0.25)"}),
    "EF-signSGD": (error_feedback, {"bucket_bytes": 1}),
    "signSGD": (majority_vote, {"learning_rate": 0.1}),
    "D-PSGD": (d_psgd, {"topology": "one_peer_exponential"}),
    "SGP": (push_sum, {"topology": "ring"}),
    "DSGT": (dsgt, {"learning_rate": 0.03}),
    "DoubleSqueeze": (double_squeeze_on_parts, {"compressor": "topk(0.5)"}),
}


def qsgd(v, levels):
    """Return the mean and the variance of each element of a message."""
    unit = np.linalg.norm(v, axis=1, keepdims=True) / levels
    up = abs(v) / unit % 1
    return v, unit**2 * up * (1 - up)


def terngrad(v, clip):
    """With the two differences that the table states."""

    def leaf(v):
        bound = clip * np.sqrt((v**2).mean(1, keepdims=True))
        v = np.clip(v, -bound, bound)
        return v, abs(v).max(1, keepdims=True) * abs(v) - v**2

    return np.concatenate([*map(leaf, np.split(v, [CUT], 1))], -1)


RANDOM = {
    "QSGD": (qsgd, {"compressor": "qsgd(2)"}),
    "FedPAQ": (qsgd, {"compressor": "qsgd(2)", "local_steps": 2}),
    "TernGrad": (terngrad, {"compressor": "terngrad(1.5)"}),
    "DCGD": (lambda v, r: (v, (1 / r - 1) * v**2), {"compressor": "randk(0.5)"}),
}


# --- our spellings ---


def tree(x):
    return {"a": x[:CUT].reshape(3, 4), "b": x[CUT:]}


def vector(params):
    return jnp.concatenate([params["a"].ravel(), params["b"]])


def transform(line, **sgd):
    raw = {"experiment": "a", "task": "quadratic", "workers": N, "steps": STEPS}
    raw |= {"algorithms": [line], "optimizer": {"learning_rate": RATE, **sgd}}
    experiment = config.parse_experiment(raw)
    run = catalog.written_out(experiment.algorithms[0], experiment)
    return catalog.transform(run, "w")


def train(tx):
    """Return the updates [N, STEPS, D]."""

    def worker(h, b):
        def step(carry, _):
            x, state = carry
            moves, state = tx.update(tree(h * (x - b)), state, tree(x))
            return (x + vector(moves), state), vector(moves)

        state = tx.init(tree(jnp.zeros(D)))
        return jax.lax.scan(step, (jnp.zeros(D), state), length=STEPS)[1]

    return np.asarray(jax.jit(jax.vmap(worker, axis_name="w"))(H, B))


def assert_ends_at(tx, due):
    np.testing.assert_allclose(train(tx).sum(1), ZERO + due, atol=2e-4)


def changed(name, options):
    known = baselines.find(name)
    return dataclasses.replace(known, options={**known.options, **options})


@pytest.mark.quick
def test_every_method_that_is_called_built_in_is_compared():
    assert {x.name for x in baselines.BASELINES if x.is_built_in} <= {*EXACT, *RANDOM}


@pytest.mark.release
@pytest.mark.parametrize("setting", ["printed", "other"])
@pytest.mark.parametrize("name", EXACT)
def test_a_line_follows_its_paper(name, setting):
    paper, other = EXACT[name]
    other = other if setting == "other" else {}
    known = changed(name, {k: x for k, x in other.items() if k != "beta"})
    tx = transform(known.line, momentum=other.get("beta"))
    assert_ends_at(tx, paper(**known.options | other))


def assert_has_moments(line, moments, local_steps):
    """Repeat the first round with the keys of later ones."""
    tx, draws = transform(line), 2_000

    def first_round(number, h, b):
        def step(_, carry):
            x, state = carry
            moves, state = tx.update(tree(h * (x - b)), state, tree(x))
            return x + vector(moves), state

        state = optax.tree.set(tx.init(tree(jnp.zeros(D))), count=number * local_steps)
        assert not jax.tree.leaves(optax.tree.get(state, "error"))
        return jax.lax.fori_loop(0, local_steps, step, (jnp.zeros(D), state))[0]

    workers = jax.vmap(first_round, (None, 0, 0), axis_name="w")
    found = jax.jit(
        lambda: jax.lax.map(lambda k: workers(k, H, B)[0], jnp.arange(draws))
    )()
    mean, variance = moments((1 - (1 - RATE * H) ** local_steps) * B)
    variance = variance.sum(0) / N**2
    assert all(abs(found.mean(0) - mean.mean(0)) < 5 * (variance / draws) ** 0.5 + 1e-5)
    assert found.var(0).sum() == pytest.approx(variance.sum(), rel=0.1)


@pytest.mark.release
@pytest.mark.parametrize("setting", ["printed", "other"])
@pytest.mark.parametrize("name", RANDOM)
def test_a_random_line_has_the_mean_and_the_variance_of_its_paper(name, setting):
    paper, other = RANDOM[name]
    known = changed(name, other if setting == "other" else {})
    given = number(known.options["compressor"])
    local_steps = known.options.get("local_steps", 1)
    assert_has_moments(known.line, lambda v: paper(v, given), local_steps)


KNOWN_AS = [
    pytest.param(known.name, row, id=survey.label(row))
    for row in survey.SURVEY
    if (known := baselines.find(re.split("[,.]", row.known_as)[0]))
]


@pytest.mark.release_except("compressed_mean*")
@pytest.mark.parametrize(("name", "row"), KNOWN_AS)
def test_a_row_that_is_known_as_a_method_follows_its_paper(name, row):
    if name in RANDOM:
        given = number(row.options["compressor"])
        assert_has_moments(survey.label(row), lambda v: RANDOM[name][0](v, given), 1)
    else:
        options = {k: x for k, x in row.options.items() if k != "plan"}
        assert_ends_at(transform(survey.label(row)), EXACT[name][0](**options))


@pytest.mark.release
@pytest.mark.parametrize("x", [0.25, 0.5])
def test_the_spellings_of_warnings_and_docstrings_follow_their_papers(x):
    line = f"slowmo(local_steps=3, outer_momentum=0, proximal={x})"
    assert_ends_at(transform(line), federated(average, 3, proximal=x))
    top = f"topk({x})"
    line = f"compressed_mean(compressor={top}, plan=all_gather)"
    assert_ends_at(transform(line), error_feedback(top))
    due = error_feedback(top, rate=lambda t: 0.1 * (1 - t / STEPS))
    line = f"fedavg(compressor={top}, local_steps=1)"
    assert_ends_at(transform(line, learning_rate="linear(0.1)"), due)
    sgd = optax.sgd(optax.linear_schedule(0.1, 0, STEPS))
    ef_sgd = algorithms.ef_sgd(compressors.topk(x), axis_name="w")
    assert_ends_at(optax.chain(sgd, ef_sgd), due)


PROBLEM = theory.quadratic(N, H)._replace(target=B)
every_baseline = pytest.mark.parametrize(
    "known", baselines.BASELINES, ids=lambda x: x.name
)


@pytest.mark.quick
@pytest.mark.parametrize("known", baselines.IN_CONFIGS, ids=lambda x: x.name)
def test_the_page_configs_and_the_list_give_the_same_line(known):
    assert re.search(rf"\| {known.name} \|.* `{re.escape(known.line)}`", PAGE)
    for name in known.name, *known.also:
        with pytest.raises(config.ConfigError, match=re.escape(known.line)):
            catalog.entry(name)
    assert manual.look_up(f"{known.name}_")[-1].example == known.line


@pytest.mark.release_except("signSGD", "FedProx")
@every_baseline
def test_the_call_in_an_error_of_theory_runs_the_method(known):
    rate = known.options.get("learning_rate", RATE)
    simulate = partial(theory.simulate, learning_rate=rate, steps=STEPS)
    with pytest.raises(ValueError, match=known.name) as error:
        simulate(known.name, PROBLEM)
    call = re.search(r"(simulate\(.*), \.\.\.\)", str(error.value))[1]
    x = eval(f"{call})", {"simulate": simulate, "problem": PROBLEM})[0, -1]
    assert np.linalg.norm(x - PROBLEM.optimum) < np.linalg.norm(ZERO - PROBLEM.optimum)
    if known.name in EXACT.keys() - {"ProxSkip"}:  # a replica has its own coins
        due = EXACT[known.name][0](**known.options)
        np.testing.assert_allclose(x, ZERO + due, atol=2e-4)


def test_a_users_entry_of_such_a_name_does_not_get_our_closed_form(monkeypatch):
    def half_steps(*, axis_name, local_steps):
        return optax.scale(0.5)

    monkeypatch.setitem(algorithms.REGISTRY, "fedavg", Entry(half_steps, "weight"))
    problem = theory.quadratic(2, [1.0])
    given = {"learning_rate": 1.0, "local_steps": 1, "start": 1.0, "steps": 1}
    assert theory.trajectory("fedavg", problem, **given).total[-1] == pytest.approx(
        0.25
    )
