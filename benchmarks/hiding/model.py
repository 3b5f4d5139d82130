"""A decoder's ordinary jitted step with AdamW, in three layouts, on any mesh."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import AbstractMesh, AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import algorithms, planning
from bagua_jax.compressors import blockwise

AXES = ("node", "local")
LAYOUTS = {"hybrid": "local", "fsdp": AXES, "replicated": None}
"""The axes over which the parameters are sharded."""

PLAIN = "plain"
EIGHT_BITS = blockwise(8, 128)
EXCHANGES: dict[str, Any] = {
    PLAIN: None,
    "8 bits": EIGHT_BITS,
    "4 bits": blockwise(4, 128),
    "bytegrad": algorithms.bytegrad(axis_name=AXES, block=None),
    "powersgd": bagua_jax.stacked(
        algorithms.powersgd(axis_name=AXES, rank=4), "layers"
    ),
}
"""The values of `exchange=`. In the layout fsdp, weights are gathered with 8 bits."""


class Size(NamedTuple):
    """The defaults give 1.3 billion parameters."""

    layers: int = 24
    width: int = 2048
    tokens: int = 8192  # per device and step
    length: int = 2048  # of a row
    vocabulary: int = 32768
    head: int = 128


class Case(NamedTuple):
    """A form of the step."""

    layout: str
    exchange: str
    scanned: bool = True

    def __str__(self) -> str:
        return f"{self.layout}, {self.exchange}" + ", unscanned" * (not self.scanned)

    @property
    def plain(self) -> "Case":
        """The same step without this library."""
        return self._replace(exchange=PLAIN)


SPEEDS = (50.0, 12.5, 400.0)  # Gbit/s between nodes, for each GPU

CASES: dict[Case, tuple[float, ...]] = {
    **{Case(k, name): SPEEDS for k in LAYOUTS for name in (PLAIN, "8 bits")},
    **{Case(k, "4 bits"): SPEEDS[:2] for k in LAYOUTS},
    **{Case("replicated", name): SPEEDS[:2] for name in ("bytegrad", "powersgd")},
    **{Case(k, name, False): SPEEDS[:1] for k in LAYOUTS for name in (PLAIN, "8 bits")},
}
"""The rows of the table: each case, and the links for which it is compiled."""


def parameters(size: Size, case: Case) -> tuple[Any, Any]:
    """Return the shapes of the parameters and their specs."""
    d, n, axes = size.width, size.layers, LAYOUTS[case.layout]
    layer = {
        "gain1": ((d,), P()),
        "qkv": ((d, 3 * d), P(axes)),
        "out": ((d, d), P(None, axes)),
        "gain2": ((d,), P()),
        "up": ((d, 4 * d), P(axes)),
        "down": ((4 * d, d), P(None, axes)),
    }
    stack = {k: ((n, *shape), P(None, *spec)) for k, (shape, spec) in layer.items()}
    tree = {
        "embed": ((size.vocabulary, d), P(None, axes)),
        "layers": stack if case.scanned else [layer] * n,
        "head": ((d, size.vocabulary), P(axes)),
    }

    def each(f):
        return jax.tree.map(f, tree, is_leaf=lambda x: type(x) is tuple)

    return each(lambda x: jax.ShapeDtypeStruct(x[0], "float32")), each(lambda x: x[1])


def _rows(x):
    """Keep activations sharded over the batch, as trainers do."""
    return jax.lax.with_sharding_constraint(x, P(AXES))


def _norm(x, gain=None):
    x = x.astype("float32")
    x *= jax.lax.rsqrt(jnp.mean(x * x, -1, keepdims=True) + 1e-6)
    return (x if gain is None else x * gain[None, None]).astype("bfloat16")


def _dense(x, w):
    return _rows(x @ w.astype("bfloat16"))


def loss_of(size: Size) -> Callable[[Any, jax.Array], jax.Array]:
    """Return the loss of parameters and tokens [rows, length + 1]."""

    def block(x, p):
        # XLA's cost model misprices a product of jax.nn.dot_product_attention.
        qkv = jnp.split(_dense(_norm(x, p["gain1"]), p["qkv"]), 3, -1)
        q, k, v = (y.reshape(*x.shape[:2], -1, size.head) for y in qkv)
        scores = jnp.einsum("bthd,bshd->bhts", q, k).astype("float32") * size.head**-0.5
        is_seen = jnp.tri(x.shape[1], dtype=bool)[None, None]
        shares = jax.nn.softmax(jnp.where(is_seen, scores, -1e9))
        mixed = jnp.einsum("bhts,bshd->bthd", shares.astype("bfloat16"), v)
        x += _dense(mixed.reshape(x.shape), p["out"])
        return x + _dense(jax.nn.gelu(_dense(_norm(x, p["gain2"]), p["up"])), p["down"])

    def loss_fn(params, tokens):
        x = _rows(params["embed"].astype("bfloat16")[tokens[:, :-1]])
        if isinstance(params["layers"], list):
            for p in params["layers"]:
                x = jax.checkpoint(block)(x, p)
        else:  # as in MaxText: a barrier against CSE would keep XLA from prefetching
            layer = jax.checkpoint(lambda x, p: (block(x, p), None), prevent_cse=False)
            x, _ = jax.lax.scan(layer, x, params["layers"])
        logits = _dense(_norm(x), params["head"]).astype("float32")
        per_token = optax.softmax_cross_entropy_with_integer_labels
        return per_token(logits, tokens[:, 1:]).mean()

    return loss_fn


class Program(NamedTuple):
    """A jitted ``step(state, tokens) -> state, loss``, and what it takes."""

    step: Any
    init: Any  # jitted; returns a state and tokens
    arguments: tuple[Any, Any]  # their shapes and shardings
    mesh: Any

    def trace(self) -> jax.stages.Traced:
        """Trace the step."""
        with jax.sharding.use_abstract_mesh(self.mesh.abstract_mesh):
            return self.step.trace(*self.arguments)


def program(size: Size, case: Case, mesh: Any) -> Program:
    """Make the step on a mesh with the axes ``AXES``."""
    shapes, specs = parameters(size, case)
    shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs)
    loss_fn, tx, exchange = loss_of(size), optax.adamw(1e-4), EXCHANGES[case.exchange]
    workers = bagua_jax.Workers.on(mesh, "node" if case.layout == "hybrid" else AXES)
    is_algorithm = isinstance(exchange, optax.GradientTransformation)

    def gradient(params, kept, tokens):
        if exchange is None:
            return *jax.value_and_grad(loss_fn)(params, tokens), kept
        return bagua_jax.value_and_grad(
            loss_fn,
            workers,
            exchange=exchange,
            state=kept,
            shardings=shardings,
            gather_weights=EIGHT_BITS if case.layout == "fsdp" else None,
        )(params, tokens)

    def step(state, tokens):
        params, moments, kept = state
        loss, grads, kept = gradient(params, kept, tokens)
        updates, moments = tx.update(grads, moments, params)
        return (optax.apply_updates(params, updates), moments, kept), loss

    def init():
        key = jax.random.key(0, impl="rbg")  # threefry takes seconds to compile
        params = jax.tree.map(lambda x: jax.random.normal(key, x.shape) / 50, shapes)
        kept = (
            bagua_jax.exchange_state(exchange, workers, params) if is_algorithm else {}
        )
        shape = mesh.size * (size.tokens // size.length), size.length + 1
        tokens = jax.random.randint(key, shape, 0, size.vocabulary)
        return (params, tx.init(params), kept), tokens

    whole, by_row = NamedSharding(mesh, P()), NamedSharding(mesh, P(AXES))
    (_, moments, kept), _ = types = jax.eval_shape(init)
    moments = optax.tree_map_params(
        tx, lambda _, s: s, moments, shardings, transform_non_params=lambda _: whole
    )
    placed = (shardings, moments, dict.fromkeys(kept, by_row)), by_row
    return Program(
        jax.jit(step, out_shardings=(placed[0], whole), donate_argnums=0),
        jax.jit(init, out_shardings=placed),
        jax.tree.map(lambda x, s: x.update(sharding=s), types, placed),
        mesh,
    )


def lower(size: Size, case: Case, cluster: planning.Cluster) -> jax.stages.Lowered:
    """Lower the step for a cluster, without its devices."""
    mesh = AbstractMesh(cluster.shape, AXES, (AxisType.Auto,) * 2)
    return program(size, case, mesh).trace().lower(lowering_platforms=("cuda",))
