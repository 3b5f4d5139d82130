"""Both doors are right in every nested form, also if JAX changes its primitives."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from exchanging import distance, draw, mesh_of, put
from jax import lax
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import primitives
from jax.sharding import PartitionSpec as P
from local_steps import diloco, wrap
from upgrades import each_jax  # noqa: F401

import bagua_jax
from bagua_jax import Models, Workers, algorithms
from bagua_jax._internal.jaxprs import forms

pytestmark = pytest.mark.usefixtures("each_jax")
W, X, KEY = draw(0, 72, 72), draw(1, 8, 72) * 8, jax.random.key(0)


def _layer(w, x, key):
    return jnp.tanh(x @ w) * jax.random.bernoulli(key, 0.5, x.shape)


def _custom_vjp(f, w, x, key):  # its backward pass draws again
    def backward(args, g):
        return *jax.vjp(lambda w, x: f(w, x, args[2]), *args[:2])[1](g), None

    custom = jax.custom_vjp(f)
    custom.defvjp(lambda *args: (f(*args), args), backward)
    return custom(w, x, key)


def _named(f, w, x, key):
    policy = jax.checkpoint_policies.save_only_these_names("product")
    product = lambda w: f(w, checkpoint_name(x @ w, "product"), key)  # noqa: E731
    return jax.checkpoint(product, policy=policy)(w)


def _scan(f, w, x, key):
    layer = jax.checkpoint(lambda h, key: (h + f(w, h, key), None))
    return lax.scan(layer, x, jax.random.split(key, 2))[0]


def _while(f, w, x, key):
    add = lambda c: (c[0] + 1, c[1] + f(W, c[1], key))  # noqa: E731
    return f(w, lax.while_loop(lambda c: c[0] < 2, add, (0, x))[1], key)


def _cond(f, w, x, key):
    again = lambda: jax.checkpoint(f)(w, x, jax.random.split(key)[0])  # noqa: E731
    return lax.cond(w[0, 0] < 9, again, lambda: x @ w)


# Each applies a layer f to (w, x, key).
FORMS = {
    "jit": lambda f, *args: jax.jit(f)(*args),
    "remat": lambda f, *args: jax.checkpoint(f)(*args),
    "remat with names": _named,
    "custom_jvp": lambda f, *args: jax.nn.softplus(f(*args)),
    "custom_vjp": _custom_vjp,
    "scan": _scan,
    "while": _while,
    "cond": _cond,
    "platforms": lambda f, *args: lax.platform_dependent(
        *args, tpu=lambda w, x, key: x, default=f
    ),
}


def _loss(form, w, x, key, layer=_layer):
    return jnp.mean(form(layer, w, x, key) ** 2)


def _train_step(form, state, x, key):
    gradient = jax.grad(functools.partial(_loss, form))(state["params"], x, key)
    return {"params": state["params"] - gradient}, gradient


def _check_local_steps(form, noise="own", **options):
    """Each worker's gradient is that of its rows, with its index in every draw."""

    @jax.jit
    def right(i, rows):
        def layer(w, x, key):
            return _layer(w, x, key if noise == "equal" else jax.random.fold_in(key, i))

        plain = (lambda f, *args: f(*args)) if form is _custom_vjp else form
        return jax.grad(functools.partial(_loss, plain))(W, rows, KEY, layer)

    train_step = functools.partial(_train_step, form)
    step = wrap(train_step, 2, diloco(4), noise=noise, **options)
    found = step({"params": W}, X, KEY)[1]
    for i, rows in enumerate(np.split(X, 2)):
        assert distance(found[i], right(i, rows)) < 1e-5


def _exchange(form, algorithm):
    """Return the distance to JAX's gradient, and the compiled program."""
    mesh, loss = mesh_of(data=2), functools.partial(_loss, form)
    args = put(mesh, W), put(mesh, X, P("data")), KEY

    def take(w, x, key):
        workers, exchange = Workers.on(mesh, "data"), algorithm(axis_name="data")
        call = bagua_jax.value_and_grad(loss, workers, exchange=exchange, batch=x)
        return call(w, x, key)[1]

    new, plain = (jax.jit(f).lower(*args).compile() for f in (take, jax.grad(loss)))
    return distance(new(*args), plain(*args)), new.as_text()


def _check_exchange(form):
    """The gradient is right up to rounding to 8 bits, and is not sent as floats."""
    error, text = _exchange(form, algorithms.bytegrad)
    assert 0 < error < 0.03
    assert not re.search(r"f32\[72,72\].* all-reduce\(", text)


@pytest.mark.release_except("today-custom_vjp")
@pytest.mark.parametrize("name", FORMS)
def test_local_steps_draw_alike_in_the_forward_and_the_backward_pass(name):
    _check_local_steps(FORMS[name])


@pytest.mark.release_except("today-platforms")
@pytest.mark.parametrize("name", FORMS)
def test_the_exchange_reaches_the_gradient_of_every_form(name):
    _check_exchange(FORMS[name])


@pytest.mark.release
@pytest.mark.parametrize("name", ["remat", "scan", "jit"])
def test_a_renamed_primitive_changes_nothing(name, monkeypatch):
    monkeypatch.setattr(getattr(primitives, f"{name}_p"), "name", "another_name")
    _check_local_steps(_scan)
    _check_exchange(_scan)


@pytest.fixture(params=["remat", "scan", "jit"])
def unknown(request, each_jax, monkeypatch):  # noqa: F811
    """Make a primitive unknown, as if JAX had replaced it."""
    is_primitive = request.param != "remat" or not jax.config.values["jax_remat3"]
    primitive = getattr(primitives, f"{request.param if is_primitive else 'scan'}_p")
    monkeypatch.setattr(primitive, "name", "successor")
    monkeypatch.delitem(forms._NAMES, primitive)


@pytest.mark.release_except("jit-today")
@pytest.mark.usefixtures("unknown")
def test_local_steps_refuse_an_unknown_primitive_with_a_draw():
    with pytest.raises(ValueError, match="'successor'.*noise=.equal."):
        _check_local_steps(_scan, written_for="worker")
    _check_local_steps(_scan, noise="equal", written_for="worker")
    _check_local_steps(_scan, noise="equal")  # on copies: its sums cannot be changed


@pytest.mark.release_except("jit-today")
@pytest.mark.usefixtures("unknown")
def test_the_exchange_is_right_around_an_unknown_primitive_and_names_it():
    form = lambda f, *args: jax.jit(functools.partial(_scan, f))(*args)  # noqa: E731
    with pytest.warns(UserWarning, match="successor"):
        assert _exchange(form, algorithms.bytegrad)[0] < 0.03


def test_a_draw_in_a_closed_primitive_is_named_with_a_cure_that_works():
    closed = jax.custom_batching.sequential_vmap(jax.random.normal)
    step = wrap(lambda s, x, key: (s, closed(key)), 2, noise="all")
    with pytest.warns(UserWarning, match="part of custom_vmap_call.*outside") as said:
        step({"params": W}, X, KEY)
    assert 'noise="all"' not in str(said[0].message)


@pytest.mark.release
def test_a_recomputation_that_would_draw_other_numbers_is_refused_with_a_cure():
    """The backward pass gets a constant key from a branch that varies by step."""
    form = lambda f, w, x, _: _cond(f, w, x, KEY)  # noqa: E731
    with pytest.raises(ValueError, match='test_any_jax.py.*noise="all"'):
        _check_local_steps(form)
    _check_local_steps(form, noise="all")


@pytest.mark.release
def test_every_distribution_gives_each_worker_its_own_numbers():
    def train_step(state, x, key):
        return state, jax.random.poisson(key, 9.0, (16,))

    found = wrap(train_step, 2)({"params": W}, X, KEY)[1]
    assert found.shape == (2, 16) and np.any(found[0] != found[1])


def test_local_steps_keep_only_the_barriers_that_remat_asks_for():
    def barriers(prevent_cse):
        layer = jax.checkpoint(lambda w, x: jnp.tanh(x @ w), prevent_cse=prevent_cse)
        step = functools.partial(_train_step, lambda f, w, x, _: layer(w, x))
        text = wrap(step, 2).lower({"params": W}, X, KEY).as_text()
        return "".join(line for line in text.splitlines() if "_barrier" in line)

    assert barriers((False, True)).count("72x72") < barriers(True).count("72x72")


@pytest.mark.filterwarnings("ignore:value_and_grad")
def test_models_run_a_branch_that_compiles_on_its_own_platform_only():
    only_tpu = jax.extend.core.Primitive("only_tpu")
    only_tpu.def_abstract_eval(lambda x: x)
    jax.interpreters.batching.defvectorized(only_tpu)

    def loss(w, x):
        on_tpu = lambda w: only_tpu.bind(x) @ w  # noqa: E731
        return jnp.mean(lax.platform_dependent(w, tpu=on_tpu, default=x.dot) ** 2)

    take = bagua_jax.value_and_grad(loss, Workers.simulate(2, "data"))
    models = np.stack([W, -W])
    found = jax.jit(lambda w: take(Models.of(w), jnp.asarray(X))[1].each.workers)(
        models
    )
    right = jax.jit(jax.vmap(jax.grad(loss)))(models, X.reshape(2, 4, -1))
    assert distance(found, right) < 1e-5
