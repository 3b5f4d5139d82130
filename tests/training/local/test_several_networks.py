"""Steps of GANs and actor-critic methods: flags, forgotten networks, replay buffers."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import serialization
from local_steps import distance, draw, make_mesh, wrap

from bagua_jax import compare
from bagua_jax.algorithms import local_sgd

ADAM = optax.adam(0.05, eps=1e-3)
AVERAGE = local_sgd(axis_name="data", local_steps=2)
X = draw(24, 3)
NETWORKS = {"actor": draw(3, 5), "critic": draw(5)}


def loss_fn(networks, target, x):
    h = jnp.tanh(x @ networks["actor"])
    return jnp.mean((h @ networks["critic"] - x[:, 0] - h @ target / 2) ** 2)


# --- a flag chooses the optimizer ---


@functools.partial(jax.jit, static_argnames="is_actor")
def take_turns(state, x, is_actor):
    """Train one network's master weights; the actor's turn also renews the target."""
    who = "actor" if is_actor else "critic"
    grads = jax.grad(loss_fn)(state["params"], state["target"], x)[who]
    update, moments = ADAM.update(grads, state["opt"][who])
    trained = {who: state["master"][who] + update}
    return {
        "params": state["params"] | trained,
        "master": state["master"] | trained,
        "opt": state["opt"] | {who: moments},
        "target": state["params"]["critic"] if is_actor else state["target"],
    }


def first_state():
    opt = {who: ADAM.init(w) for who, w in NETWORKS.items()}
    return {"params": NETWORKS, "master": NETWORKS, "opt": opt, "target": draw(5)}


def by_hand(n, flags):
    states = [first_state()] * n
    for t, flag in enumerate(flags, 1):
        states = [
            take_turns(*x, flag) for x in zip(states, np.split(X, n), strict=True)
        ]
        if t % 2 == 0:
            mean = jax.tree.map(
                lambda *w: np.mean(w, 0), *(s["params"] for s in states)
            )
            states = [s | {"params": mean, "master": mean} for s in states]
    return jax.tree.map(lambda *x: np.stack(x), *states)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:local_training. the steps have waited")
@pytest.mark.parametrize(
    ("n", "turn", "background"),
    [
        (3, 0, False),
        pytest.param(8, 2, False, marks=pytest.mark.release),
        pytest.param(2, 2, True, marks=pytest.mark.release),
    ],
)
def test_networks_take_turns_by_a_flag(n, turn, background):
    mesh = make_mesh((n,), ("data",))
    step = wrap(take_turns, mesh, AVERAGE, batch_axes=0, background=background)
    flags = [t % 3 == turn for t in range(11)]
    state = first_state()
    for flag in flags:
        state = step(state, X, is_actor=flag)
    assert distance(state["each"], by_hand(n, flags)) < 1e-4


@pytest.mark.release
def test_a_new_program_opens_a_checkpoint_with_the_moments_of_both_networks():
    step, later, smaller = (wrap(take_turns, n, AVERAGE) for n in (3, 3, 2))
    state = step(step(first_state(), X, is_actor=False), X, is_actor=True)
    saved = serialization.msgpack_restore(serialization.to_bytes(state))
    first = smaller.init(first_state(), X, is_actor=False)
    for like in first, smaller.abstract():
        resized = smaller.resize(saved, like)
        assert distance(smaller.average(resized), step.average(state)) < 1e-6
    later.init(first_state(), X, is_actor=False)
    state = later(later(saved, X, is_actor=False), X, is_actor=True)
    assert distance(state["each"], by_hand(3, [False, True] * 2)) < 1e-4


def test_both_turns_can_be_lowered_without_arrays():
    step = wrap(take_turns, 2, AVERAGE)
    state = step.init(jax.eval_shape(first_state), X, is_actor=False)
    step.lower(state, X, is_actor=True)
    shapes = [x[0].mu.shape for x in step.abstract()["each"]["opt"].values()]
    assert shapes == [(2, 3, 5), (2, 5)]


# --- a network that params= leaves out ---

OPTIMIZERS = {
    "sgd": optax.sgd(0.1),
    "clipped adamw": optax.chain(optax.clip_by_global_norm(1), optax.adamw(0.1)),
    "adagrad": optax.adagrad(0.1),
    "lion": optax.lion(0.1),
    "decay first": optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.1, 0.9)),
    "guarded lamb": optax.apply_if_finite(optax.lamb(0.1), 3),
}


@pytest.mark.release
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_only_a_trained_network_that_is_not_selected_is_refused(name):
    tx = OPTIMIZERS[name]

    def update(s, x):
        grads = jax.grad(lambda p: loss_fn(p, s["target"], x - s["mean"][None]))(
            s["nets"]
        )
        updates, opt = tx.update(grads, s["opt"], s["nets"])
        nets = optax.apply_updates(s["nets"], updates)
        target = s["target"] + 0.01 * (nets["critic"] - s["target"])
        mean = s["mean"] + 0.1 * (x.mean(0) - s["mean"])
        return {"nets": nets, "opt": opt, "target": target, "mean": mean}

    def train_step(s, x):
        return jax.lax.fori_loop(0, 3, lambda _, s: update(update(s, x), x), s)

    state = {
        "nets": NETWORKS,
        "opt": tx.init(NETWORKS),
        "target": draw(5),
        "mean": X[0],
    }
    make = functools.partial(wrap, train_step, 2, params=lambda s: s["nets"]["actor"])
    step, state = make(), jax.eval_shape(lambda: state)
    for _ in range(2):
        with pytest.raises(ValueError, match=re.escape("state['nets']['critic'], whi")):
            step.init(state, X)
    make(personal=lambda s: s["nets"]["critic"]).init(state, X)


def descend_both(networks, x):
    loss, grads = jax.value_and_grad(loss_fn)(networks, jnp.zeros(5), x)
    return optax.tree.add_scale(networks, -0.1, grads), loss


@pytest.mark.release
@pytest.mark.parametrize("params", [lambda s: s["actor"], lambda s: s], ids=["", "all"])
def test_each_worker_keeps_its_personal_layer(params):
    options = {"params": params, "personal": lambda s: s["critic"]}
    step = wrap(descend_both, 3, AVERAGE, **options)
    state = step(step(NETWORKS, X)[0], X)[0]
    own = [descend_both(descend_both(NETWORKS, x)[0], x)[0] for x in np.split(X, 3)]
    right = jax.tree.map(lambda *w: np.stack(w), *own)
    assert distance(state["each"], right | {"actor": right["actor"].mean(0)}) < 1e-6
    every_step = local_sgd(axis_name="data", local_steps=1)
    step = wrap(descend_both, 3, every_step, **options)
    assert compare(descend_both, step, NETWORKS, X).startswith("equal")


def test_personal_layers_must_leave_some_to_exchange():
    with pytest.raises(ValueError, match="personal= must leave some"):
        wrap(descend_both, 2, params=lambda s: s, personal=lambda s: s)(NETWORKS, X)
    with pytest.raises(TypeError, match="personal must be a function"):
        wrap(descend_both, 2, personal="critic")


def balanced(s, x):
    """The loss has a weight that follows the gradient's norm."""
    grad = jax.grad(lambda w: s["weight"] * jnp.mean((x @ w) ** 2))(s["params"])
    weight = 0.9 * s["weight"] + 0.1 / jnp.linalg.norm(grad)
    return s | {"params": s["params"] - grad, "weight": weight}


def masked(s, x, zeros=np.zeros(5, np.float32)):  # noqa: B008
    grads = jax.grad(loss_fn)({"actor": s["params"], "critic": s["frozen"]}, zeros, x)
    frozen = s["frozen"] - zeros * grads["critic"]
    return s | {"params": s["params"] - grads["actor"], "frozen": frozen}


def scaled(s, x):
    def loss(networks):
        return s["weight"] * loss_fn(networks, jnp.zeros(5), x)

    networks = {"actor": s["params"], "critic": s["frozen"]}
    grads = jax.tree.map(lambda g: g / s["weight"], jax.grad(loss)(networks))
    new = optax.apply_updates(networks, ADAM.update(grads, ADAM.init(networks))[0])
    return s | {"params": new["actor"], "frozen": new["critic"]}


def test_only_a_gradient_trains_and_no_loss_scale_hides_it():
    state = {"params": draw(3, 5), "frozen": draw(5), "weight": 1.0}
    for train_step in balanced, masked:
        assert wrap(train_step, 2).init(state, X)["each"]["params"].shape == (2, 3, 5)
    with pytest.raises(ValueError, match=re.escape("trains state['frozen'], which")):
        wrap(scaled, 2).init(state, X)


def with_masters(s, x):
    grads = jax.grad(loss_fn)(s["params"], jnp.zeros(5), x)
    master = optax.tree.sub(s["master"], grads)
    return {"params": optax.tree.cast(master, "bfloat16"), "master": master}


def without_autodiff(s, x):
    actor, critic = s["params"]["actor"], s["params"]["critic"]
    error = (x @ actor @ critic - x[:, 0]) / len(x)
    grads = {"actor": jnp.outer(error @ x, critic), "critic": error @ x @ actor}
    return s | {"params": optax.tree.sub(s["params"], grads)}


@pytest.mark.parametrize("train_step", [with_masters, without_autodiff])
def test_a_network_is_missed_in_other_forms_of_training(train_step):
    state = {"params": optax.tree.cast(NETWORKS, "bfloat16"), "master": NETWORKS}
    with pytest.raises(ValueError, match=re.escape("state['params']['critic'], which")):
        wrap(train_step, 2, params=lambda s: s["params"]["actor"]).init(state, X)
    assert wrap(train_step, 2).init(state, X)["each"]["params"]["critic"].ndim == 2


# --- replay buffers ---


SQUARES = {
    "vdot": lambda g: jnp.full_like(g, jnp.sqrt(jnp.vdot(g, g))),
    "product": lambda g: 0.1 * g * g,
    "einsum": lambda g: jnp.einsum("i,i->i", -g, -g / 2),
}


@pytest.mark.release
@pytest.mark.parametrize("name", SQUARES)
def test_a_statistic_of_gradients_that_the_loss_reads_is_not_trained(name):
    def train_step(s, x):
        loss = lambda w: jnp.mean((x @ w - 1) ** 2) + s["fisher"] @ w**2  # noqa: E731
        grad = jax.grad(loss)(s["params"])
        fisher = 0.9 * s["fisher"] + SQUARES[name](grad)
        return {"params": s["params"] - 0.1 * grad, "fisher": fisher}

    first = {"params": X[0], "fisher": np.zeros_like(X[0])}
    steps = wrap(train_step, 2), wrap(train_step, 2, params=lambda s: s)
    left_out, selected = (step.average(step(step(first, X), X)) for step in steps)
    assert distance(left_out, selected) < 1e-6


def test_a_resize_gives_each_new_worker_the_buffers_of_an_old_one():
    def collect(s, x):
        return {
            "params": s["params"] + x.mean(),
            "mean": 0.9 * s["mean"] + 0.1 * x.mean(0),
            "seen": s["seen"].at[s["place"]].set(x[0]),
            "frames": (100 * jnp.abs(x[0])).astype("uint8"),
            "place": s["place"] + (x > 0).sum(),
        }

    empty = {"seen": np.zeros((4, 3), "float32"), "frames": np.zeros(3, "uint8")}
    first = {"params": X[0], "mean": X[0], "place": 0} | empty
    three, two = (wrap(collect, n, AVERAGE, written_for="worker") for n in (3, 2))
    state = three(first, X)
    old = jax.device_get(state["each"])
    found = two.resize(state, two.init(first, X))["each"]
    right = {name: x[:2] for name, x in old.items()}
    assert distance(found, right | {"params": old["params"].mean(0)}) < 1e-6
    found = two.resize(three.replace(state, lambda s: s | empty), two.init(first, X))
    assert distance(found["each"]["mean"], old["mean"].mean(0)) < 1e-6
