"""Each way in which JAX nests a program is read, rebuilt and followed."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import PartitionSpec as P
from upgrades import each_jax  # noqa: F401

from bagua_jax import Workers
from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms

pytestmark = [pytest.mark.quick, pytest.mark.usefixtures("each_jax")]
X, Y = np.float32([0.5, 1.0, 2.0, 3.0]), np.float32([1.0, -2.0, 3.0, 0.5])


def _pair(x, y):
    return jnp.sin(x) * X, jnp.cos(y)


def _custom_jvp(x, y):
    f = jax.custom_jvp(_pair)
    f.defjvp(lambda xs, ts: (f(*xs), ts))
    return f(x, y)


def _custom_vjp(x, y):
    f = jax.custom_vjp(_pair)
    f.defvjp(lambda x, y: (f(x, y), None), lambda _, ts: ts)
    return f(x, y)


def _scan(x, y):  # x reaches the result in the second iteration only
    step = lambda c, k: ((c[1], x * k, c[2] + y), c[0])  # noqa: E731
    last, _ = lax.scan(step, (X, X, X), Y, reverse=True, unroll=2)
    return last[0], last[2]


def _while(x, y):
    body = lambda c: (c[0] + 1, c[2], x * c[0], c[3] + y)  # noqa: E731
    _, first, _, last = lax.while_loop(lambda c: c[0] < X[3], body, (0.0, X, X, X))
    return first, last


def _batched_while(x, y):
    grow = lambda x: lax.while_loop(lambda c: c < 4, lambda c: c + x, 0.1)  # noqa: E731
    return jax.vmap(grow)(x), y


def _cond(x, y):
    return lax.cond(x[0] > 0, lambda: X, lambda: Y), y


def _platforms(x, y):
    return lax.platform_dependent(x, y, tpu=lambda x, y: (-x, -y), default=_pair)


def _shard_map(x, y):
    def body(x, y):
        total = jax.checkpoint(lambda x: lax.psum(x, "data") * x)(x)
        return jax.nn.relu(total * lax.axis_index("data")), y

    mesh = Workers.devices(2, "data").mesh
    return jax.shard_map(body, mesh=mesh, in_specs=P("data"), out_specs=P("data"))(x, y)


# In each program the first result depends on x only, and the second on y only.
PROGRAMS = {
    "jit": (forms.Call, lambda x, y: jax.jit(_pair)(x, y)),
    "custom_jvp": (forms.Call, _custom_jvp),
    "custom_vjp": (forms.Call, _custom_vjp),
    "remat": (forms.Remat, lambda x, y: jax.checkpoint(_pair)(x, y)),
    "scan": (forms.Scan, _scan),
    "while": (forms.While, _while),
    "batched while": (forms.While, _batched_while),
    "cond": (forms.Cond, _cond),
    "platforms": (forms.Cond, _platforms),
    "shard_map": (forms.ShardMap, _shard_map),
}


def _equations(function, *args):
    outer = jax.make_jaxpr(lambda *xs: function(*xs))(*args).eqns
    return [e for eqn in outer for e in (eqn, *forms.equations_in(eqn))]


@pytest.mark.parametrize("name", PROGRAMS)
def test_each_form_is_known_and_is_a_view(name):
    kind, program = PROGRAMS[name]
    equations = _equations(program, X, Y)
    found = list(map(forms.nested, equations))
    assert kind in map(type, found)
    assert forms.Unknown not in map(type, found)
    for eqn in equations:
        assert [*map(id, forms.called(eqn))] == [*map(id, forms.called(eqn))]


@pytest.mark.release
@pytest.mark.parametrize("name", [name for name in PROGRAMS if name != "shard_map"])
def test_a_rebuilt_program_gives_the_same_numbers(name):
    def equation(eqn, inputs):
        form = forms.nested(eqn)
        return jaxprs.rebuild(form, run, inputs) if form else jaxprs.apply(eqn, *inputs)

    def run(body, inputs):
        return jaxprs.evaluate(*body, inputs, equation)

    program = PROGRAMS[name][1]
    body = forms.Body.of(jax.make_jaxpr(lambda *xs: program(*xs))(X, Y))
    got = jax.jit(lambda *xs: run(body, xs))(X, Y)
    np.testing.assert_allclose(got, jax.jit(program)(X, Y), rtol=1e-6)


@pytest.mark.parametrize("name", PROGRAMS)
def test_marks_reach_exactly_the_results_that_depend_on_them(name):
    join = lambda marks: frozenset().union(*marks)  # noqa: E731
    rule = lambda eqn, marks: [join(marks)] * len(eqn.outvars)  # noqa: E731
    closed = jax.make_jaxpr(lambda *xs: PROGRAMS[name][1](*xs))(X, Y)
    assert jaxprs.propagate(closed, [{"x"}, {"y"}], join, rule) == [{"x"}, {"y"}]


def test_only_custom_backward_passes_keep_a_program_from_being_inlined():
    can_run = {
        name: jaxprs.can_run_varying(jax.make_jaxpr(f)(X, Y).jaxpr, ["other"])
        for name, (_, f) in PROGRAMS.items()
    }
    assert [name for name, yes in can_run.items() if not yes] == ["custom_vjp"]


def test_a_primitive_that_holds_an_unread_jaxpr_is_unknown():
    solve = lambda x: lax.custom_linear_solve(lambda v: 2 * v, x, lambda _, v: v / 2)  # noqa: E731
    (eqn,) = jax.make_jaxpr(solve)(X).eqns
    assert forms.nested(eqn) == forms.Unknown("custom_linear_solve", is_new=False)
    assert forms.called(eqn)
    (eqn,) = (e for e in _equations(_while, X, Y) if e.primitive.name == "while")
    changed = eqn.replace(params={f"new_{k}": v for k, v in eqn.params.items()})
    assert forms.nested(changed) == forms.Unknown("while", is_new=True)
    scatter = lambda x: jnp.asarray(x).at[jnp.array([0, 0])].add(1.0)  # noqa: E731
    assert not any(map(forms.nested, _equations(scatter, X)))


def test_a_label_is_found():
    equations = _equations(lambda x: checkpoint_name(jnp.sin(x), "sine"), X)
    assert list(map(forms.label, equations)) == [None, "sine"]


DRAWS = {
    "bits": lambda key: jax.random.bits(key, (2,)),
    "normal": lambda key: jax.random.normal(key, (3,)),
    "gamma": lambda key: jax.random.gamma(key, X),
    "poisson": lambda key: jax.random.poisson(key, X),
    "binomial": lambda key: jax.random.binomial(key, 5, 0.3),
    "permutation": lambda key: jax.random.permutation(key, 5),
}


@pytest.mark.parametrize("name", DRAWS)
def test_every_distribution_has_a_draw(name):
    assert any(map(forms.is_draw, _equations(DRAWS[name], jax.random.key(0))))


def test_operations_on_keys_are_no_draws():
    def program(key):
        keys = lax.optimization_barrier((jax.random.split(key, 3), X))[0]
        jax.debug.callback(print, key)
        key = jax.new_ref(key)[...]
        on_host = jax.pure_callback(lambda key: X, X, key)
        data = jax.random.key_data(jax.random.fold_in(keys[0], 1))
        return jax.random.wrap_key_data(data), keys[1] == keys[2], on_host

    assert not any(map(forms.is_draw, _equations(program, jax.random.key(0))))
