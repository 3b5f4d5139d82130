"""The search for the operation that first made a NaN."""

import jax
import jax.numpy as jnp
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import debugging
from bagua_jax._internal.jaxprs import origins


def late_iteration(x):
    return lax.scan(lambda x, _: (jnp.log(2 * x / 3), None), x, None, 9)[0]


def taken_branch(x):
    return lax.cond(x[0] > 0, jnp.log, jnp.sqrt, -x)


def loop_of_each_element(x):
    return jax.vmap(lambda x: lax.while_loop(lambda x: x > -9, jnp.log, x))(x)


def after_a_discarded_one(x):
    return jnp.where(x < 0, jnp.sqrt(-x), 0) + jnp.log(-x)


def on_one_device(x):
    mesh = jax.make_mesh((2,), ("i",), (jax.sharding.AxisType.Auto,))
    options = {"mesh": mesh, "in_specs": P("i"), "out_specs": P()}
    return jax.shard_map(lambda x: lax.psum(jnp.log(3 - x), "i"), **options)(x)


def through_codes(x):
    codes = lax.bitcast_convert_type(jnp.log(-x), jnp.uint8)
    return lax.bitcast_convert_type(codes, jnp.float32)


@pytest.mark.parametrize(
    "fn",
    [
        late_iteration,
        taken_branch,
        loop_of_each_element,
        after_a_discarded_one,
        on_one_device,
        through_codes,
    ],
)
def test_the_first_operation_is_blamed(fn):
    found = origins.find(fn, (jnp.array([2.0, 5.0]),), jnp.isnan)
    assert found.name == "log"
    assert fn.__name__ in found.line


def test_an_input_is_not_blamed_on_its_first_reader():
    assert "the data" in origins.find(jnp.sin, (jnp.nan,), jnp.isnan).name


def test_a_guard_that_writes_nan_blames_the_infinity_of_donated_arguments():
    def guarded(x):
        return jnp.where(jnp.isfinite(1 / x), x, jnp.nan)

    step = debugging.watched(jax.jit(guarded, donate_argnums=0))
    assert jnp.isnan(step(jnp.zeros(2))).all()
    with jax.debug_nans(True), pytest.raises(FloatingPointError, match=r"inf\).* div"):
        step(jnp.zeros(2))
