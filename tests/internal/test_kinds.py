"""The table of JAX's primitives, and the analyses that read it."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Primitive
from jax.sharding import Mesh, NamedSharding

import bagua_jax
from bagua_jax._internal.in_optax import effects
from bagua_jax._internal.jaxprs import kinds, offsets
from bagua_jax.algorithms import local_sgd
from bagua_jax.theory._proofs import program
from bagua_jax.training._exchange import interpreter, linearity, sums, weights
from bagua_jax.training._local.analysis import marks, uses
from bagua_jax.training._per_worker import growth
from bagua_jax.training._rows import reading, samples, totals

CLASSIFIED = set().union(*(x for x in vars(kinds).values() if type(x) is frozenset))
# An analysis has a rule for the single primitive, or treats it as unknown.
WITHOUT_CLASS = set(
    "after_all all_gather all_to_all approx_top_k bitcast_convert_type cond "
    "create_token custom_linear_solve dce_sink fft iota pmax pmin ppermute "
    "ragged_all_to_all rng_bit_generator rng_uniform scan scatter scatter-add "
    "scatter-max scatter-min scatter-mul scatter-sub select_and_gather_add "
    "select_and_scatter select_and_scatter_add sort top_k while".split()
)


def test_every_primitive_of_lax_has_a_class():
    names = {x.name for x in vars(lax).values() if isinstance(x, Primitive)}
    new = sorted(names - CLASSIFIED - WITHOUT_CLASS)
    assert not new, f"Add to jaxprs/kinds.py, or to WITHOUT_CLASS: {' '.join(new)}"


def test_the_table_names_only_primitives():
    modules = [x for name, x in sys.modules.items() if name.startswith("jax._src")]
    objects = (x for module in modules for x in vars(module).values())
    names = {x.name for x in objects if issubclass(type(x), Primitive)}
    unknown = CLASSIFIED - names
    if jax.__version_info__ < (0, 12, 1):  # it has fewer special functions
        unknown -= kinds.ELEMENTWISE - kinds.ARITHMETIC - kinds.IDENTITIES
    assert not unknown


OF_EXCHANGE = (
    "convert_element_type copy device_put layout_constraint name reduce_precision "
    "reshard sharding_constraint "
)
OF_PROOFS = (
    "broadcast_in_dim copy device_put name reshape rev slice split squeeze "
    "stop_gradient tile transpose unstack "
)
VIEWS = (
    f"{OF_EXCHANGE} broadcast_in_dim dynamic_slice gather reshape slice split squeeze "
    "stop_gradient transpose unstack "
)
FIXED = {
    "copies": (weights.COPIES, OF_EXCHANGE),
    "views": (weights._VIEWS, VIEWS),
    "sums": (weights._SUMS, "add add_any div mul neg select_n sub"),
    "zeros": (
        interpreter._KEEP_ZERO,
        OF_EXCHANGE + "broadcast_in_dim pvary reshape transpose",
    ),
    "linear": (
        sums._LINEAR,
        VIEWS + "add add_any complex concatenate conj cumsum div dynamic_update_slice "
        "fft imag neg pad real reduce_sum rev scatter-add select_n stack sub tile",
    ),
    "noise": (marks._PASS_ON, "copy optimization_barrier sharding_constraint"),
    "moves of proofs": (program.MOVES, OF_PROOFS),
    "sums of proofs": (
        program._SUMS,
        OF_PROOFS + "add add_any concatenate cumsum dynamic_slice dynamic_update_slice "
        "gather neg pad psum reduce_sum scatter scatter-add select_n stack sub",
    ),
    "arithmetic": (
        kinds.ARITHMETIC,
        "abs add add_any and clamp convert_element_type copy div eq exp expm1 ge gt "
        "integer_pow is_finite le log log1p logistic lt max min mul ne neg not or pow "
        "pvary reduce_precision rsqrt select_n sign sqrt square sub tanh",
    ),
}


@pytest.mark.parametrize("name", FIXED)
def test_sets_that_decide_bytes_noise_or_proofs_change_only_on_purpose(name):
    members, expected = FIXED[name]
    assert set(members) == set(expected.split())


def _constrained(x):
    return lax.with_sharding_constraint(
        x, NamedSharding(Mesh(jax.devices()[:1], "one"), jax.P())
    )


IDENTITIES = {
    "none": lambda x: x,
    "copy": jnp.copy,
    "name": lambda x: checkpoint_name(x, "kept"),
    "device_put": jax.device_put,
    "device_put of two": lambda x: jax.device_put((x * x, x))[1],
    "barrier": lax.optimization_barrier,
    "barrier of two": lambda x: lax.optimization_barrier((x * x, x))[1],
    "stop_gradient": lax.stop_gradient,
    "constraint": _constrained,
}
X = np.ones(3, np.float32)


def _stretch(fn):
    tx = optax.stateless(lambda u, _: fn(u))
    return effects.Stretch([(tx.update, tx.init(X))], X, X, {}, [()])


def a_mask_is_harmless(same):
    mask = jnp.array([1.0, 0.0, 1.0])
    assert not effects.distorts(_stretch(lambda u: same(u) * same(mask)))
    assert effects.distorts(_stretch(lambda u: same(u) * 2))


def an_optimizer_descends(same):
    assert effects.descends(_stretch(lambda u: same(-0.1 * u)))
    assert not effects.descends(_stretch(lambda u: same(0.1 * u)))


def differences_are_sent(same):
    def sends(message):
        trace = jax.make_jaxpr(
            lambda x, y: lax.psum(message(x, y), "w"), axis_env=[("w", 2)]
        )
        return offsets.sends_only_differences(trace(X, X), "w")

    assert sends(lambda x, y: same(x) - y)
    assert not sends(lambda x, y: same(x) + y)


def samples_stay_apart(same):
    slope = jax.vmap(jax.grad(jnp.tanh))
    assert not samples.dependence(lambda x: slope(same(x)), jnp.ones(9), 2)
    assert samples.dependence(lambda x: same(x)[::-1], jnp.ones(9), 2)


def a_sum_counts_n_times(same):
    step = bagua_jax.local_training(
        lambda w, x: (w - x.mean(0), same((x @ w).sum()) / 32),
        local_sgd(axis_name="workers", local_steps=2),
        bagua_jax.Workers.simulate(4),
        params=lambda s: s,
        batch_axes=0,
    )
    assert step(jnp.ones(3), jnp.ones((32, 3)))[1].tolist() == [3] * 4


def a_sum_is_found(same):
    mesh = jax.sharding.AbstractMesh((2,), ("data",), (jax.sharding.AxisType.Auto,))
    total = lambda x: same(x.sum())[None]  # noqa: E731
    step = jax.shard_map(
        total, mesh=mesh, in_specs=jax.P("data"), out_specs=jax.P("data")
    )
    few, more = (jax.make_jaxpr(step)(jnp.ones(rows)).jaxpr for rows in (6, 12))
    assert growth.find(few, totals.of_traces(few, more), {3}, 2).kinds == ["sum"]


def a_gradient_stays_linear(same):
    def path(x):
        return checkpoint_name(same(checkpoint_name(x, "from")), "to")

    assert linearity.first_nonlinear(jax.make_jaxpr(path)(X), "from", "to") is None


def a_weight_is_trained(same):
    jaxpr = jax.make_jaxpr(lambda w: same(w) - same(jax.grad(lambda w: w @ w)(w)))(X)
    assert uses.find(jaxpr, 1, []).trained == {0}


def each_index_reads_its_row(same):
    def pick(x, labels):
        return same(x)[same(jnp.arange(len(x))), labels]

    few, more = (
        jax.make_jaxpr(pick)(np.ones((k, 3)), np.zeros(k, int)) for k in (4, 8)
    )
    assert not reading.read(few, more, 2).outputs[0].problem


@pytest.mark.release
@pytest.mark.parametrize("identity", IDENTITIES)
@pytest.mark.parametrize(
    "check",
    [
        a_mask_is_harmless,
        an_optimizer_descends,
        differences_are_sent,
        samples_stay_apart,
        a_sum_counts_n_times,
        a_sum_is_found,
        a_gradient_stays_linear,
        a_weight_is_trained,
        each_index_reads_its_row,
    ],
)
def test_no_identity_changes_an_answer(check, identity):
    check(IDENTITIES[identity])
