"""Seeded programs on seeded meshes: the exact mean is right, and no byte is hidden."""

import functools
import math
import random
import re
import warnings
from typing import NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import pytest
from exchanging import compile_for, distance, draw, mesh_of, put, shardings_of
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from seeds import SEEDS

import bagua_jax
from bagua_jax import Workers, wire
from bagua_jax.algorithms import bytegrad, gradient_allreduce
from bagua_jax.compressors import blockwise, identity
from bagua_jax.training._exchange import arguments

D, ROWS = 64, 256
MESHES = [
    {"data": 2},
    {"data": 4},
    {"data": 8},
    {"data": 2, "model": 2},
    {"fsdp": 2, "data": 2},
    {"data": 2, "fsdp": 2, "model": 2},
]


class Place(NamedTuple):
    """Where the rows are, and how a program says so."""

    mesh: jax.sharding.Mesh
    rows: tuple[str, ...]

    @property
    def is_explicit(self):
        return bool(self.mesh.explicit_axes)

    def dot(self, h, w):
        if jax.sharding.get_abstract_mesh().explicit_axes:
            return jnp.dot(h, w, out_sharding=P(self.rows))
        return lax.with_sharding_constraint(h @ w, P(self.rows))

    def whole(self, w):
        is_typed = jax.sharding.get_abstract_mesh().explicit_axes
        return jax.reshard(w, P()) if is_typed else w

    def layer(self, h, w):
        return h + jnp.tanh(self.dot(h, w))


def scanned(at, h, ws):
    return lax.scan(lambda h, w: (at.layer(h, w), None), h, ws)[0]


def with_remat(at, h, ws):
    layer = jax.checkpoint(lambda h, w: (at.layer(h, w), None))
    return lax.scan(layer, h, ws, reverse=True)[0]


def nested(at, h, ws):
    return lax.scan(lambda h, ws: (with_remat(at, h, ws), None), h, ws)[0]


def counted(at, h, ws):
    return lax.fori_loop(0, len(ws), lambda i, h: at.layer(h, ws[i]), h)


def looped(at, h, ws):
    return functools.reduce(jax.checkpoint(at.layer), ws, h)


def one_of_many(at, h, ws):
    branches = [lambda h, w=w: at.layer(h, w) for w in ws]
    return lax.switch(jnp.int32(h.sum() > 0), branches, h)


def branch_in_loop(at, h, ws):
    def step(h, w):
        return lax.cond(h.sum() > 0, at.layer, lambda h, w: at.layer(-h, w), h, w), None

    return lax.scan(step, h, ws)[0]


def on_more_axes(at, h, w):
    """Sequence parallelism: a product's rows are divided over all axes."""
    rows = (*at.rows, *(a for a in at.mesh.axis_names if a not in at.rows))
    y = jnp.tanh(at._replace(rows=rows).dot(h, w))
    move = jax.reshard if at.is_explicit else lax.with_sharding_constraint
    return h + move(y, P(at.rows))


def with_auto_axes(at, h, w):
    if not at.is_explicit:
        return at.layer(h, w)
    return jax.sharding.auto_axes(at.layer, out_sharding=P(at.rows))(h, w)


def mapped(at, h, w):
    layer = lambda h, w: h + jnp.tanh(h @ w)  # noqa: E731
    specs = {"in_specs": (P(at.rows), P()), "out_specs": P(at.rows)}
    return jax.shard_map(layer, **specs)(h, at.whole(w))


def looked_up(at, h, table):
    index = jnp.int32(h[:, 0] > 0) + 2 * jnp.int32(h[:, 1] > 0)
    options = {"out_sharding": P(at.rows)} if at.is_explicit else {}
    return h + table.at[index].get(**options)


def noisy(at, h, ws):
    noise = jax.random.normal(jax.random.key(0), (D, D))
    return at.layer(h, ws[0] + ws[1] * noise / 8)


BLOCKS = {  # a function of (place, activations, parameter), and the parameter's shape
    "dense": (Place.layer, (D, D)),
    "twice": (lambda at, h, w: at.layer(at.layer(h, w), w.T), (D, D)),
    "bias": (lambda at, h, w: at.layer(h, w) + at.whole(w)[0], (D, D)),
    "scan": (scanned, (3, D, D)),
    "remat": (with_remat, (4, D, D)),
    "nested": (nested, (2, 3, D, D)),
    "counted": (counted, (3, D, D)),
    "looped": (looped, (3, D, D)),
    "one index": (lambda at, h, ws: at.layer(h, ws[1]), (4, D, D)),
    "slice": (lambda at, h, w: at.layer(h, at.whole(w)[:D]), (4 * D, D)),
    "switch": (one_of_many, (3, D, D)),
    "cond": (branch_in_loop, (2, D, D)),
    "more axes": (on_more_axes, (D, D)),
    "auto_axes": (with_auto_axes, (D, D)),
    "shard_map": (mapped, (D, D)),
    "lookup": (looked_up, (D, D)),
    "normed": (lambda at, h, w: at.layer(h, w * lax.rsqrt((w * w).sum(0))), (D, D)),
    "noisy": (noisy, (2, D, D)),
    "batch norm": (lambda at, h, w: at.layer(h - h.mean(0), w), (D, D)),
}
WRAPPERS = [lambda f: f, jax.jit, jax.checkpoint]


def program(seed):
    """Draw a mesh, the places of rows and weights on it, and a loss."""
    rng = random.Random(seed)
    sizes = MESHES[seed % len(MESHES)]
    mesh = mesh_of(rng.choice([AxisType.Auto, AxisType.Explicit]), **sizes)
    rows = ["data", *(a for a in sizes if a != "data" and rng.random() < 0.5)]
    at = Place(mesh, tuple(rng.sample(rows, len(rows))))
    names = rng.sample(sorted(BLOCKS), 3)
    sharded = [axis for axis in sizes if rng.random() < 0.6]
    params, specs = {}, {}
    for k, name in enumerate(names):
        shape, dims = BLOCKS[name][1], {axis: rng.randrange(2) for axis in sharded}
        last = (tuple(a for a in dims if dims[a] == d) or None for d in range(2))
        params[name] = draw(k, *shape) / 2
        specs[name] = P(*[None] * (len(shape) - 2), *last)
    blocks = [rng.choice(WRAPPERS)(functools.partial(BLOCKS[k][0], at)) for k in names]

    def loss_fn(p, x):
        for name, block in zip(names, blocks, strict=True):
            x = block(x, p[name])
        return jnp.mean(x**2)

    return at, loss_fn, params, specs


def count(compiled, mesh):
    """Count the bytes of the collectives between workers, and those of all."""
    worker_of = jnp.indices(mesh.devices.shape)[mesh.axis_names.index("data")].ravel()
    worker_of = worker_of.tolist()
    shares = {}  # all branches are equally likely
    for name, rest in re.findall(r"%(\S+) = .* conditional\((.*)", compiled.as_text()):
        listed = re.search(r"branch_computations=\{(.*?)\}", rest)
        branches = listed[1].count(",") + 1 if listed else 2
        shares[name] = [1 / branches] * branches
    found = wire.count(compiled, branch_shares=shares).collectives
    is_far = lambda c: any(len({worker_of[i] for i in g}) > 1 for g in c.groups)  # noqa: E731
    sizes = [(c.weight * c.bytes_sent, is_far(c)) for c in found]
    return sum(size * far for size, far in sizes), sum(size for size, _ in sizes)


def check(seed, is_counted, platform="cpu"):
    at, loss_fn, params, specs = program(seed)
    mesh, workers = at.mesh, Workers.on(at.mesh, "data")
    args = put(mesh, params, specs), put(mesh, 8 * draw(9, ROWS, D), P(at.rows))
    axes = set(jax.tree.leaves([tuple(spec) for spec in specs.values()]))
    described = f"{mesh}, rows {at.rows}, {specs}"

    def compile_step(take, platform="cpu"):
        kept = jax.NamedSharding(mesh, P()), shardings_of(mesh, specs, params)
        with warnings.catch_warnings(record=True) as said, jax.set_mesh(mesh):
            warnings.simplefilter("always")
            compiled = compile_for(platform, take, *args, out_shardings=kept)
        return compiled, [str(w.message) for w in said if " bytes" in str(w.message)]

    def door(codec, algorithm):
        options = {"exchange": codec, "shardings": specs, "batch_spec": P(at.rows)}
        options["gather_weights"] = codec if "data" in axes else None
        if not axes and seed % 4 < 2:
            options["exchange"] = algorithm(axis_name="data")
        take = bagua_jax.value_and_grad(loss_fn, workers, **options)
        return compile_step(take, platform)

    plain, _ = compile_step(jax.value_and_grad(loss_fn))
    with mock.patch.object(arguments, "_REPEATED", math.inf):  # always rewrite
        exact, _ = door(identity(), gradient_allreduce)
    assert distance(exact(*args), plain(*args)) < 1e-4, described
    if not is_counted:
        return
    if len(at.rows) > 1:
        exact, _ = door(identity(), gradient_allreduce)
        assert distance(exact(*args), plain(*args)) < 1e-4, described
    small, warned = door(blockwise(8, 128), bytegrad)
    assert distance(small(*args), plain(*args)) < 0.05, described
    far, total = zip(
        *(count(step, mesh) for step in (plain, exact, small)), strict=True
    )
    # XLA may divide a product differently inside a worker, in either step.
    assert far[1] <= 1.05 * far[0] or total[1] <= 1.05 * total[0], described
    assert far[2] <= 0.35 * far[0] or warned, described


@pytest.mark.release
@pytest.mark.parametrize("seed", SEEDS)
def test_the_exact_mean_is_right_and_8_bits_save_or_warn(seed):
    check(seed, is_counted=True)


@pytest.mark.release
def test_terms_that_are_added_get_one_sharding_inside_a_worker():
    check(27, is_counted=False)


@pytest.mark.release_except("100")
@pytest.mark.parametrize("seed", [100 + seed for seed in SEEDS])
def test_the_program_for_accelerators_has_the_same_numbers(seed):
    check(seed, is_counted=False, platform="cuda")
