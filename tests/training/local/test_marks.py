"""Test which values count as different between workers, and the workers' own noise.

A value that is wrongly taken for equal is stored once, so it would be silently wrong.
"""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P
from local_steps import diloco, make_mesh, wrap

from bagua_jax.training._local.analysis import marks

ONE = np.float32(1)


@jax.custom_vjp
def _custom(a, b):
    return a + b, a


_custom.defvjp(lambda a, b: (_custom(a, b), None), lambda _, g: g)


def _reference(a, b):
    ref = jax.new_ref(a)
    ref[...] = ref[...] + b
    return jax.freeze(ref), a


def _shift(a, b):
    """b needs three iterations to reach the first place."""
    step = lambda c, _: ((c[1], c[2], c[3], c[3], c[4] + 1), c[0])  # noqa: E731
    carry, _ = lax.scan(step, (a, a, a, b, a), None, 4)
    return carry[0], carry[4]


def _shift_while(a, b):
    def body(c):
        return c[0] + 1, c[2], c[3], c[3]

    count, first, *_ = lax.while_loop(lambda c: c[0] < 4, body, (a, a, a, b))
    return first, count


def _late_predicate(a, b):
    """The number of iterations depends on b only from the second iteration on."""
    return lax.while_loop(lambda c: c[0] < c[1], lambda c: (c[0] + 1, b), (a, a + 1))[
        0
    ], a


def _mapped(a, b):
    def body(a, b):
        return lax.psum(b, "data"), a * lax.psum(1, "data")

    return jax.shard_map(body, mesh=make_mesh(), in_specs=P(), out_specs=P())(a, b)


def _host(a, b):
    return jax.pure_callback(
        np.add, jax.ShapeDtypeStruct((), a.dtype), a, b, vmap_method="sequential"
    ), a


# Functions of a, which is equal on all workers, and b, which is not. The first result
# depends on b, and the second does not.
CASES = {
    "jit": lambda a, b: jax.jit(lambda b, a: (a * b, a + 1))(b, a),
    "one jit twice": lambda a, b: tuple(map(jax.jit(jnp.sin), (b, a))),
    "closure": lambda a, b: jax.jit(lambda a: (a * b, -a))(a),
    "remat": lambda a, b: jax.checkpoint(lambda a, b: (a * b, a + 1))(a, b),
    "custom_vjp": _custom,
    "barrier": lambda a, b: lax.optimization_barrier((b, a)),
    "predicate": lambda a, b: (lax.cond(b > 3, lambda: a, lambda: -a), a),
    "one branch": lambda a, b: lax.switch(1, [lambda: (a, a), lambda: (b, -a)]),
    "scan carry": _shift,
    "scan constant": lambda a, b: lax.scan(lambda c, _: (a, c * b), a, None, 2)[::-1],
    "scan input": lambda a, b: lax.scan(lambda c, x: (c + x, a), a, b[None]),
    "while carry": _shift_while,
    "while predicate": lambda a, b: (lax.while_loop(lambda c: c < b, jnp.exp, a), a),
    "late predicate": _late_predicate,
    "index": lambda a, b: (jnp.arange(9.0)[b.astype(int)], a),
    "scatter": lambda a, b: (jnp.arange(9.0).at[b.astype(int)].mul(a + 1).sum(), a),
    "sort": lambda a, b: (lax.sort((jnp.stack([b, 3]), jnp.stack([a, -a])))[1][0], a),
    "solve": lambda a, b: (jnp.linalg.solve(b[None, None], a[None])[0], a),
    "shard_map": _mapped,
    "callback": _host,
    "reference": _reference,
}


@pytest.mark.release
@pytest.mark.parametrize("name", CASES)
def test_a_leaf_is_stored_for_each_worker_if_and_only_if_it_can_differ(name):
    def train_step(state, x):
        own, shared = map(jnp.sum, CASES[name](state["a"], x.mean()))
        return state | {"own": own, "shared": shared, "later": state["own"]}, own

    first = dict.fromkeys(["params", "a", "own", "shared", "later"], ONE)
    step, rows = wrap(train_step, make_mesh((2, 1)), batch_axes=0), np.float32([2, 5])
    if name == "shard_map":
        step = wrap(train_step, make_mesh(), batch_axes=0)
    each = step(step(first, rows)[0], rows)[0]["each"]
    own, shared = zip(
        *(
            map(lambda x: float(x.sum()), CASES[name](jnp.ones(()), jnp.array(b)))
            for b in rows
        ),
        strict=True,
    )
    assert own[0] != own[1]
    assert each["own"].tolist() == each["later"].tolist() == pytest.approx(own)
    assert each["shared"].tolist() == pytest.approx(shared[0])


def _random_program(rng, depth):
    """Return a function of four numbers that nests loops, branches and calls."""
    kind = rng.integers(6) if depth else 6
    i, j, k = rng.integers(4, size=3)
    if kind == 6:
        order = rng.permutation(4) if rng.random() < 0.5 else rng.integers(4, size=4)
        return lambda xs: [xs[m] + (xs[j] if m == i else 1) for m in order]
    f, g = (_random_program(rng, depth - 1) for _ in range(2))

    def closed(xs):  # its body reads a value from outside
        return lambda c: f([xs[k] if m == j else x for m, x in enumerate(c)])

    def repeat(xs):
        def test(c):
            return (c[0] < 3) & (c[1][i] % 5 != 0)

        return lax.while_loop(test, lambda c: (c[0] + 1, closed(xs)(c[1])), (0, xs))[1]

    def scan(xs):
        carry, ys = lax.scan(lambda c, _: (closed(xs)(c), c[i]), xs, None, 3)
        return [ys.sum() if m == k else x for m, x in enumerate(carry)]

    return [
        lambda xs: g(f(xs)),
        lambda xs: jax.jit(closed(xs))(g(xs)),
        lambda xs: jax.checkpoint(f)(xs),
        lambda xs: lax.cond(xs[i] % 2 == 0, closed(xs), g, xs),
        repeat,
        scan,
    ][kind]


def test_marks_equal_the_batching_of_vmap_in_random_programs():
    """JAX's vmap decides the same independently; an unbatched value is equal."""
    counts = [0, 0]
    for seed in range(60):
        program, batched = _random_program(np.random.default_rng(seed), 2), []

        def probe(b, program=program, batched=batched):
            xs = program([b, *jnp.arange(3)])
            batched.extend(isinstance(x, type(b)) for x in xs)

        jax.eval_shape(jax.vmap(probe), jnp.arange(2))
        jaxpr = jax.make_jaxpr(program)(list(np.arange(4, dtype=np.int32)))
        found = marks.Flow("own").through(jaxpr, [marks.DIFFERS, 0, 0, 0]).outputs
        assert list(map(bool, found)) == batched, seed
        for is_batched in batched:
            counts[is_batched] += 1
    assert min(counts) > 50


def test_later_inputs_may_make_more_leaves_differ():
    def train_step(state, x, y=None):
        return state | {"last": state["last"] if y is None else y.mean()}

    step, x = wrap(train_step, 2), np.float32([1, 2])
    first = {"params": ONE, "last": ONE}
    state = step(first, x)
    assert step(state, x, x)["each"]["last"].tolist() == [1, 2]
    step = wrap(train_step, 2)
    assert step(step(step.init(first, x, x), x), x, x)["each"]["last"].tolist() == [
        1,
        2,
    ]


# --- noise ---

KEY = jax.random.key(1)
KEYS = {
    "params": jnp.ones(4),
    "typed": KEY,
    "raw": jax.random.PRNGKey(2),
    "rbg": jax.random.key(3, impl="unsafe_rbg"),
    "kept": KEY,
    "step": 0,
}


def normal(key):
    return jax.random.normal(key, (4,))


def noisy_step(state, x, given):
    keys = {name: jax.random.split(state[name]) for name in ("typed", "raw", "rbg")}
    noise = {name: normal(pair[1]) for name, pair in keys.items()} | {
        "argument": normal(given),
        "folded": normal(jax.random.fold_in(KEY, state["step"])),
        "scanned": lax.map(normal, jax.random.split(given, 2)),
        "vmapped": jax.vmap(normal)(jax.random.split(given, 2)),
        "gamma": jax.random.gamma(given, 2.0, (4,)),
    }
    loss = jax.checkpoint(lambda w: jnp.sin(w) @ normal(given))
    again = jax.grad(loss)(state["params"]) / jnp.cos(state["params"])
    new = {name: pair[0] for name, pair in keys.items()} | {"step": state["step"] + 1}
    return state | new, noise, again


@pytest.mark.release
@pytest.mark.parametrize("where", [2, (2, 2)])
def test_workers_draw_their_own_noise_from_any_kind_of_key(where):
    step = wrap(noisy_step, where if where == 2 else make_mesh(where), batch_axes=0)
    state, noise, again = step(KEYS, np.zeros(4), jax.random.key(4))
    assert all(np.all(x[0] != x[1]) for x in jax.device_get(noise).values())
    own = [normal(jax.random.fold_in(jax.random.key(4), i)) for i in range(2)]
    np.testing.assert_allclose(noise["argument"], own, rtol=1e-5)
    np.testing.assert_allclose(again, own, rtol=1e-5)  # the backward pass draws alike
    assert state["each"]["typed"].shape == () and not step.draws["equal"]


def constant_step(state, x):
    return state, jax.random.normal(state["kept"], (4,)), jax.random.normal(KEY, (4,))


def test_a_draw_that_stays_equal_is_named_by_its_line():
    line = f"test_marks.py:{constant_step.__code__.co_firstlineno + 1}:"
    with pytest.warns(UserWarning, match=f'{line}.*pass noise="all"'):
        _, *draws = wrap(jax.jit(constant_step), 2)(KEYS, np.zeros(2))
    np.testing.assert_allclose(draws, [normal(KEY)] * 2, rtol=1e-5)
    _, *draws = wrap(constant_step, 2, noise="all")(KEYS, np.zeros(2))
    assert all(np.all(x[0] != x[1]) for x in draws)


@pytest.mark.release_except("2-equal")
@pytest.mark.parametrize(("n", "noise"), [(2, "equal"), (1, "own")])
def test_equal_noise_and_a_single_worker_draw_as_the_plain_step(n, noise):
    step = wrap(lambda s, x, key: (s, normal(key)), n, diloco(), noise=noise)
    np.testing.assert_allclose(step(KEYS, np.zeros(2), KEY)[1], normal(KEY), rtol=1e-5)
