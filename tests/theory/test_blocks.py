"""The proofs' arrays of blocks give what JAX gives, or refuse to mix coordinates."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from bagua_jax._internal.jaxprs import forms
from bagua_jax.theory._proofs import clock
from bagua_jax.theory._proofs.blocks import Blocks

pytestmark = pytest.mark.quick

N = 20
SHAPE = N, 6, 6
RNG = np.random.default_rng(0)
W = RNG.normal(size=(N, N))
AT = RNG.integers(0, 3, N)
FACTORS = RNG.uniform(1, 2, 36)  # an element is its block's value times this


def queue(x):
    return jnp.stack([x, 2 * x, 3 * x], 1)


def padded_rows(x):
    rows = jnp.pad(x.reshape(N, -1), ((0, 0), (1, 3))).reshape(N, 5, 8)
    return (2 * rows).reshape(N, -1)[:, 1:37].reshape(SHAPE)


KEPT_APART = {
    "mixed workers": lambda x: jnp.einsum("ij,jab->bia", W, x),
    "batched product": lambda x: jnp.einsum("ik,ikab->iab", W[:, :3], queue(x)),
    "transposed": lambda x: x.T.reshape(4, -1),
    "flat": lambda x: x.ravel().reshape(2, -1, 36).sum(1),
    "padded rows": padded_rows,
    "cropped": lambda x: lax.pad(x, 0.0, [(-1, 2, 0), (1, -2, 0), (0, 0, 0)]),
    "strided": lambda x: lax.slice(x, (1, 0, 1), SHAPE, (3, 1, 2))[::-1, ::-1],
    "tiled": lambda x: jnp.tile(x, (2, 1, 2)),
    "repeated": lambda x: jnp.broadcast_to(x, (7, *SHAPE))[2:].sum(0),
    "split": lambda x: jnp.concatenate(jnp.split(x, [2, 5], 2)[::-1], 2),
    "unstacked": lambda x: jnp.unstack(queue(x), axis=1)[2],
    "cumulated": lambda x: lax.cumsum(x) + 2 * lax.cumsum(x, reverse=True),
    "masked": lambda x: jnp.where(W[None, :6, :6] > 0, x, 0),
    "read": lambda x: jax.vmap(lambda q, k: q[k])(queue(x), AT),
    "written": lambda x: jax.vmap(lambda q, k: q.at[k].set(-q[0]))(queue(x), AT),
    "added": lambda x: jnp.zeros((3, 6, 6)).at[AT].add(x),
    "windows": lambda x: jax.vmap(lambda a, k: lax.dynamic_slice(a, (k, 5), (5, 2)))(
        x, AT
    ),
    "updated": lambda x: lax.dynamic_update_slice(x, -x[:2, :3, 1:], (19, 1, 0)),
    "sum in a loop": lambda x: lax.fori_loop(2, N, lambda k, s: s + k * x[k], x[0]),
    "decay in a loop": lambda x: lax.scan(lambda s, a: (s + (a - s) / 2, a), x[0], x)[
        0
    ],
    "partial sums": lambda x: lax.scan(lambda s, a: (s + a, s), x[0], x)[1],
    "unequal loops": lambda x: jax.vmap(
        lambda a, k: lax.fori_loop(0, k, lambda _, s: 2 * s, a)
    )(x, AT),
}
MIXED = {
    "sum": lambda x: x.sum(2),
    "transpose": lambda x: x + x.swapaxes(1, 2),
    "shift": lambda x: x + jnp.roll(x, 1, 1),
    "first row": lambda x: x + x[:, :1],
    "product": lambda x: x @ W[:6, :6],
    "scatter": lambda x: x.at[:, 0].add(x[:, 1]),
    "cumsum": lambda x: x.cumsum(1),
}


def on_blocks(function):
    x = Blocks.of_leaf(0, SHAPE).with_values(W[0].reshape(N, 1, 1, 1))
    body = forms.Body.of(jax.make_jaxpr(function)(np.zeros(SHAPE)))
    return clock._Run(None, None).body(body, [clock._Value(x)])[0].array


@pytest.mark.parametrize("name", KEPT_APART)
def test_every_element_has_its_value_and_its_coordinate(name):
    with jax.enable_x64():
        x = on_blocks(KEPT_APART[name])
        due = jax.jit(KEPT_APART[name])(np.outer(W[0], FACTORS).reshape(SHAPE))
    for axis in range(due.ndim):
        x = x.cut(axis)
    np.testing.assert_allclose(x.values[..., 0] * FACTORS[x.origins], due, atol=1e-12)


@pytest.mark.parametrize("name", MIXED)
def test_a_sum_of_two_coordinates_is_refused(name):
    with jax.enable_x64(), pytest.raises(ValueError, match="mixes them"):
        on_blocks(MIXED[name])
