"""Local steps of random programs in random layouts equal a loop over workers."""

import contextlib
import dataclasses
import functools
import itertools
import math
import random
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from local_steps import (
    bytes_between,
    distance,
    draw,
    make_mesh,
    put,
    reference,
    train,
    wrap,
)
from seeds import SEEDS

WIDTH = 24
PARAMS = {
    "dense": draw(WIDTH, WIDTH) / 5,
    "stack": draw(3, WIDTH, WIDTH) / 5,
    "table": draw(96, WIDTH),
    "gain": draw(WIDTH),
}


@dataclasses.dataclass(frozen=True)
class Place:
    """Where a program runs. Without a mesh it is the plain program of one worker."""

    mesh: Any = None
    rows: tuple[str, ...] = ()  # the axes of the batch
    features: str | None = None  # an axis of its second dimension
    index: Any = None  # of the plain program's worker

    def only(self, axes, spec):
        entries = [(e,) if isinstance(e, str) else e or () for e in spec]
        return P(*(tuple(a for a in e if a in axes) or None for e in entries))

    def typed(self, *spec):
        """The `out_sharding` of an array, which only explicit axes need."""
        axes = self.mesh.explicit_axes if self.mesh else ()
        return self.only(axes, spec) if axes else None

    def like(self, x, *spec):
        return x if self.typed() is None else jax.reshard(x, self.typed(*spec))

    def hidden(self, x):
        return self.like(x, self.rows, self.features)

    def dot(self, h, w):
        return jnp.dot(h, w, out_sharding=self.typed(self.rows, self.features))

    def key(self, key):
        return key if self.index is None else jax.random.fold_in(key, self.index)


# --- layers: (place, parameters, h [rows, WIDTH], key) -> h ---


def dense(at, p, h, key):
    return jnp.tanh(at.dot(h, p["dense"]))


def one_of_a_stack(at, p, h, key):
    return jnp.sin(at.dot(h, p["stack"][1]))


def chosen_by_the_rows(at, p, h, key):
    return jnp.sin(at.dot(h, p["stack"][jnp.sum(p["x"] > 0) % 3]))


def embedding(at, p, h, key):
    tokens = jnp.sum(p["x"] > 0, 1) * 3
    if at.mesh and len(at.mesh.shape) > 2:  # the manual's cure for an abort of XLA
        return h + at.dot(jax.nn.one_hot(tokens, len(p["table"])), p["table"])
    return h + p["table"].at[tokens].get(out_sharding=at.typed(at.rows, at.features))


def positions(at, p, h, key):
    return h + at.hidden(jnp.resize(at.like(p["table"])[:5], h.shape))


def dropout(at, p, h, key):
    return h * jax.random.bernoulli(at.key(key), 0.8, h.shape)


def noisy_weights(at, p, h, key):
    noise = jax.random.normal(at.key(jax.random.fold_in(key, 7)), (1, WIDTH))
    return h * (at.like(p["gain"])[None] + noise) / 2


def batch_statistics(at, p, h, key):
    return (h - h.mean(0, keepdims=True)) / (1 + h.var())


def constraint(at, p, h, key):
    if at.mesh is None or not at.mesh.auto_axes:
        return h
    spec = at.only(at.mesh.auto_axes, (at.rows,))
    return lax.with_sharding_constraint(h, NamedSharding(at.mesh, spec))


def by_hand(at, p, h, key):
    def body(h, w):
        mean = h.mean(0, keepdims=True)
        return jnp.tanh((h - (lax.pmean(mean, at.rows) if at.mesh else mean)) @ w)

    if at.mesh is None:
        return body(h, p["dense"])
    rows = P(at.rows)
    mapped = jax.shard_map(body, mesh=at.mesh, in_specs=(rows, P()), out_specs=rows)
    return at.hidden(mapped(at.like(h, at.rows), at.like(p["dense"])))


def automatic(at, p, h, key):
    product = lambda h, w: jax.nn.softplus(h @ w.T)  # noqa: E731
    if (spec := at.typed(at.rows, at.features)) is not None:
        product = jax.sharding.auto_axes(product, out_sharding=spec)
    return product(h, p["dense"])


LAYERS = [dense, one_of_a_stack, chosen_by_the_rows, embedding, positions, dropout]
LAYERS += [dropout, noisy_weights, batch_statistics, constraint, automatic, by_hand]


# --- nesting: (f, g, parameters, h, key) -> h, with layers f and g ---


def both(f, g, p, h, key):
    first, second = jax.random.split(key)
    return g(p, h + f(p, h, first), second)


def jitted(f, g, p, h, key):
    return both(jax.jit(f), g, p, h, key)


def remat(f, g, p, h, key):
    policy = jax.checkpoint_policies.dots_saveable
    return both(jax.checkpoint(f), jax.checkpoint(g, policy=policy), p, h, key)


def scan(f, g, p, h, key):
    def step(h, xs):
        return both(f, g, p | {"dense": xs[0]}, h, xs[1]) / 2, None

    return lax.scan(step, h, (p["stack"], jax.random.split(key, 3)), reverse=True)[0]


def cond(f, g, p, h, key):  # workers take different branches
    return lax.cond(p["x"].sum() > 0, f, g, p, h, key)


def while_loop(f, g, p, h, key):  # and different numbers of iterations
    frozen, start = lax.stop_gradient((p, h))
    _, last = lax.while_loop(
        lambda c: c[0] < jnp.sum(frozen["x"] > 0) % 3,
        lambda c: (c[0] + 1, f(frozen, c[1], jax.random.fold_in(key, c[0]))),
        (0, start),
    )
    return g(p, h + last, key)


def custom_vjp(f, g, p, h, key):
    def backward(args, cotangent):
        return *jax.vjp(lambda p, h: f(p, h, args[2]), *args[:2])[1](cotangent), None

    custom = jax.custom_vjp(f)
    custom.defvjp(lambda *args: (f(*args), args), backward)
    return both(custom, g, p, h, key)


NESTINGS = [both, jitted, remat, remat, scan, cond, while_loop, custom_vjp]


def random_program(rng, layers, depth):
    """Return a layer, or a tuple of a nesting and two programs."""
    if depth == 0:
        return rng.choice(layers)
    parts = [random_program(rng, layers, d) for d in (depth - 1, rng.randrange(depth))]
    return rng.choice(NESTINGS), *rng.sample(parts, 2)


def parts_of(program):
    if not isinstance(program, tuple):
        return {program}
    return set().union(*map(parts_of, program))


def build(program, at):
    if not isinstance(program, tuple):
        return lambda p, h, key: program(at, p, h, key)
    return functools.partial(program[0], *(build(part, at) for part in program[1:]))


def train_step(program, at, state, x):
    def loss_fn(params):
        h = build(program, at)(params | {"x": x}, dense(at, params, x, None), key)
        return jnp.sum((x > 0) * jnp.tanh(h - x) ** 2) / jnp.sum(x > 0)

    key, next_key = jax.random.split(state["key"])
    loss, grads = jax.value_and_grad(loss_fn)(state["params"])
    params = jax.tree.map(lambda w, g: w - g, state["params"], grads)
    return {"params": params, "key": next_key, "loss": loss}, loss


def random_layout(rng):
    """Return a place with the workers' axis "data", and the parameters' specs."""
    shape = rng.choice([(2,), (3,), (8,), (2, 2), (4, 2), (3, 2), (2, 1), (2, 2, 2)])
    sizes = dict(zip(("data", "b", "c"), shape, strict=False))
    names = rng.sample(list(sizes), len(sizes))
    kinds = rng.choice([[AxisType.Auto], [AxisType.Explicit], [*AxisType][:2]])
    mesh = jax.make_mesh(
        [sizes[name] for name in names],
        names,
        tuple(rng.choice(kinds) for _ in names),
        devices=jax.devices()[: math.prod(shape)],
    )
    rows = [name for name in names if name == "data" or rng.random() < 0.5]
    features = rng.choice([None, *(name for name in names if name not in rows)])

    def spec(x):
        entries = [[] for _ in x.shape]
        for name in rng.sample(names, len(names)):
            if rng.random() < (0.2 if name == "data" else 0.7):
                entries[rng.randrange(x.ndim == 3, x.ndim)].append(name)
        return P(*(tuple(entry) or None for entry in entries))

    at = Place(mesh, tuple(rng.sample(rows, len(rows))), features)
    return at, {name: spec(x) for name, x in PARAMS.items()}


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:local_training.*each device holds")
@pytest.mark.filterwarnings("ignore:local_training.*frozen weights")  # in a while_loop
@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_step_in_a_random_layout_equals_the_loop(seed):
    rng = random.Random(seed)
    at, specs = random_layout(rng)
    mesh, n = at.mesh, at.mesh.shape["data"]
    # As written, a shard_map needs rows for all its shards inside of each worker.
    has_few_rows, is_simulated = rng.random() < 0.3, rng.random() < 0.15
    program = random_program(rng, LAYERS[: len(LAYERS) - has_few_rows], 2)
    print(program, mesh, at.rows, at.features, specs, has_few_rows, is_simulated)
    shards = math.prod(mesh.shape[axis] for axis in at.rows)
    batches = draw(3, shards * (2 if has_few_rows else n), WIDTH, seed=seed)
    first = {"params": PARAMS, "key": jax.random.PRNGKey(seed), "loss": np.float32(0)}

    plain = jax.jit(lambda i, *args: train_step(program, Place(index=i), *args))
    own_step = functools.partial(train_step, program, at)

    # These count a worker's rows, or tell them apart. The others only take means.
    is_of_worker = parts_of(program) & {chosen_by_the_rows, while_loop, positions}
    written_for = "worker" if is_of_worker else None

    def check(is_simulated):
        state = put(first, mesh, P())
        state["params"] = jax.tree.map(lambda x, s: put(x, mesh, s), PARAMS, specs)
        placed = [put(x, mesh, P(at.rows, at.features)) for x in batches]
        with jax.set_mesh(mesh) if mesh.explicit_axes else contextlib.nullcontext():
            step = wrap(own_step, n if is_simulated else mesh, written_for=written_for)
            for batch in placed:
                state, _ = step(state, batch)
            assert is_simulated or bytes_between(step, state, batch)[0] == 0
        before = math.prod(mesh.shape[a] for a in at.rows[: at.rows.index("data")])
        by_worker = batches.reshape(3, 1 if is_simulated else before, n, -1, WIDTH)
        by_worker = by_worker.swapaxes(1, 2).reshape(batches.shape)
        workers = itertools.cycle(range(n))
        right = reference(lambda *xs: plain(next(workers), *xs), first, by_worker, n)
        assert distance(state["each"], right) < 1e-4

    try:
        check(is_simulated)
    except UserWarning as warning:  # follow its cure
        assert "stops forever" in str(warning) and "Workers.simulate" in str(warning)
        check(is_simulated=True)


def test_only_one_branch_may_end_in_a_sharding_constraint():
    def train_step(at, state, x):
        pin = lambda x: constraint(at, None, x + 1, None)  # noqa: E731
        h = lax.cond(x.sum() > 0, pin, lambda x: x + state["params"][:1], x)
        return {"params": state["params"] + h.mean()}, h

    mesh, batches = make_mesh((2, 2, 2), ("data", "b", "c")), draw(2, 16, WIDTH)
    at, first = Place(mesh, mesh.axis_names), {"params": PARAMS["table"]}
    step = wrap(functools.partial(train_step, at), mesh)
    state, *_ = train(step, put(first, mesh, P("b", "c")), batches, P(at.rows))
    right = reference(functools.partial(train_step, Place()), first, batches, 2)
    assert distance(state["each"], right) < 1e-5


def test_a_permute_on_the_workers_own_paths_is_named_before_it_can_hang():
    def step_with(predicate):
        def train_step(state, x):
            shift = lambda w: lax.ppermute(w, "fsdp", [(0, 1), (1, 0)])  # noqa: E731
            shift = jax.shard_map(shift, mesh=mesh, in_specs=spec, out_specs=spec)
            return {"params": lax.cond(predicate(x), shift, jnp.sin, state["params"])}

        return wrap(train_step, mesh, batch_axes=0)

    mesh, spec, x = make_mesh(), P("fsdp"), np.ones(4)
    first = {"params": put(PARAMS["gain"], mesh, spec)}
    with pytest.warns(UserWarning, match="stops forever.*test_random_steps.py"):
        step_with(lambda x: x.sum() > 0)(first, x)
    step_with(lambda x: True)(first, x)
