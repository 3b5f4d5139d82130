"""Steps of GANs and actor-critic methods: flags, forgotten networks, replay buffers."""

import functools
import re
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import serialization
from local_steps import distance, draw, make_mesh, wrap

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


def test_a_new_program_opens_a_checkpoint_with_the_moments_of_both_networks():
    step, later, smaller = (wrap(take_turns, n, AVERAGE) for n in (3, 3, 2))
    state = step(step(first_state(), X, is_actor=False), X, is_actor=True)
    saved = serialization.msgpack_restore(serialization.to_bytes(state))
    smaller.init(first_state(), X, is_actor=False)
    resized = smaller.resize(saved, smaller.abstract())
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


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_only_a_trained_network_that_is_not_selected_is_named(name):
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
    step = wrap(train_step, 2, AVERAGE, params=lambda s: s["nets"]["actor"])
    with pytest.warns(match=re.escape("trains state['nets']['critic'], which")):
        step.init(jax.eval_shape(lambda: state), X)


# --- replay buffers ---


def test_a_resize_names_the_buffers_that_it_averages():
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
    three, two = (wrap(collect, n, AVERAGE) for n in (3, 2))
    state = three(first, X)
    with pytest.warns(match=re.escape("of state['frames'], state['seen'] become")):
        two.resize(state, two.init(first, X))
    with warnings.catch_warnings(action="error"):
        two.resize(three.replace(state, lambda s: s | empty), two.init(first, X))
