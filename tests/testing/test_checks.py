"""Test that each public check detects its fault and says how to fix it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import compressors, primitives, testing, topologies, traffic
from bagua_jax._internal import replication
from bagua_jax.algorithms import choco_sgd, ef21
from bagua_jax.testing import algorithms as checks
from bagua_jax.testing import compressors as checks_of_codecs

pytestmark = pytest.mark.quick

N = 4


def transform(exchange, init=lambda params: optax.EmptyState(), guard=True):
    """Build a factory of gradient-side transforms from an exchange function."""

    def factory(*, axis_name, **options):
        def update(grads, state, params=None, **extra):
            if guard:
                primitives.require_local(grads, axis_name, "mine")
            return exchange(grads, state, axis_name, **options)

        return optax.GradientTransformationExtraArgs(init, update)

    return factory


def mean(grads, state, axis_name):
    def one(g):
        return primitives.c_fp_s(g.ravel(), axis_name=axis_name).reshape(g.shape)

    return jax.tree.map(one, grads), state


GOOD = transform(mean)


def no_extra(*, axis_name):
    tx = GOOD(axis_name=axis_name)
    return optax.GradientTransformation(
        tx.init, lambda u, s, p=None: tx.update(u, s, p)
    )


def assumes_one_device(grads, state, axis_name):
    """Lose the gradients on devices that ``shard_map`` does not show."""
    mapped = replication.inside_shard_map(axis_name)
    scale = 1.0 if mapped or replication.is_simulated(axis_name) else 0.0
    return mean(jax.tree.map(lambda g: scale * g, grads), state, axis_name)


def hides(grads, state, axis_name):
    found, state = mean(grads, state, axis_name)
    return jax.tree.map(lambda g: jnp.nan_to_num(g, posinf=1, neginf=1), found), state


def hides_in_matrices(grads, state, axis_name):
    found, state = mean(grads, state, axis_name)
    return jax.tree.map(
        lambda g: jnp.nan_to_num(g, posinf=1, neginf=1) if g.ndim > 1 else g, found
    ), state


def float32(grads, state, axis_name):
    return mean(jax.tree.map(lambda g: g.astype(jnp.float32), grads), state, axis_name)


def narrow(tree):
    return jax.tree.map(lambda x: x.astype(jnp.float32), tree)


def narrows(grads, errors, axis_name):
    """Keep a state that starts in float32, then takes the promoted gradient dtype."""
    errors = jax.tree.map(lambda g, e: g + e, grads, errors)
    return mean(grads, errors, axis_name)


def counts_in_floats(grads, state, axis_name):
    return mean(grads, state, axis_name)[0], state + jnp.ones([], jnp.float32)


def grows(grads, state, axis_name):
    return mean(grads, state, axis_name)[0], jnp.concatenate([state, jnp.ones(1)])


def own(grads, state, axis_name):
    return grads, state


def half(grads, state, axis_name):
    return jax.tree.map(lambda g: g / 2, mean(grads, state, axis_name)[0]), state


def off(grads, state, axis_name):
    return jax.tree.map(lambda g: g + 0.5, mean(grads, state, axis_name)[0]), state


def by_peers(grads, state, axis_name):
    n = primitives.axis_size(axis_name)
    scale = n / (n - 1) if n > 1 else jnp.inf
    found = mean(grads, state, axis_name)[0]
    return jax.tree.map(lambda g: g * scale * (n - 1) / n, found), state


def mixes(grads, state, axis_name):
    index = primitives.axis_index(axis_name)
    return jax.tree.map(
        lambda g: g + 0 * index, mean(grads, state, axis_name)[0]
    ), state


def compares(grads, shapes, axis_name):
    if jax.tree.map(jnp.shape, grads) != jax.tree.map(jnp.shape, shapes):
        raise ValueError("the gradients have other shapes than the parameters")
    return mean(grads, shapes, axis_name)


def by_place(grads, state, axis_name):
    """Return another result in shard_map, which has varying types, than in vmap."""
    typed = primitives.varying_axes(primitives.axis_index(axis_name))
    found = mean(grads, state, axis_name)[0]
    return jax.tree.map(lambda g: g + (0.1 if typed else 0), found), state


def short_only(grads, state, axis_name):
    """On devices only, zero all elements after 4,096, as a block-size bug might."""
    typed = primitives.varying_axes(primitives.axis_index(axis_name))
    found = mean(grads, state, axis_name)[0]

    def cut(g):
        return g.ravel().at[4096:].set(0).reshape(g.shape) if typed else g

    return jax.tree.map(cut, found), state


def normalized(grads, state, axis_name):
    found, state = mean(grads, state, axis_name)
    return jax.tree.map(lambda g: g / jnp.linalg.norm(g), found), state


def remembers():
    calls = []

    def exchange(grads, state, axis_name):
        calls.append(1)
        return jax.tree.map(
            lambda g: g / len(calls), mean(grads, state, axis_name)[0]
        ), (state)

    return exchange


def collective_init(*, axis_name):
    def init(params):
        return jax.tree.map(
            lambda p: primitives.c_fp_s(p.ravel(), axis_name=axis_name), params
        )

    return optax.GradientTransformationExtraArgs(init, GOOD(axis_name=axis_name).update)


def centred(*, axis_name):
    """Subtract offsets whose mean over the workers is zero, and never recover that."""

    def init(params):
        return primitives.worker_local(optax.tree.zeros_like(params), axis_name)

    def exchange(grads, offsets, axis_name):
        result, _ = mean(optax.tree.sub(grads, offsets), (), axis_name)
        return result, optax.tree.sub(grads, result)

    return transform(exchange, init)(axis_name=axis_name)


FAULTS = [
    ("devices_may_be_shared", transform(assumes_one_device), {}),
    ("extra_arguments_are_ignored", no_extra, {}),
    ("init_needs_no_axis", collective_init, {}),
    ("one_compilation", transform(grows, lambda p: jnp.zeros(1)), {}),
    ("types_are_stable", transform(counts_in_floats, lambda p: jnp.int32(0)), {}),
    ("dtype_is_kept", transform(float32), {}),
    ("dtype_is_kept", transform(narrows, narrow), {}),
    ("promotion_may_be_strict", transform(mixes), {}),
    ("buffers_are_its_own", transform(mean, lambda p: p), {}),
    ("any_class_of_parameters", transform(compares, lambda p: p), {}),
    ("simulation_equals_devices", transform(by_place), {}),
    ("long_vectors_too", transform(short_only), {}),
    ("mean_model_reaches_the_optimum", transform(off), {}),
    ("replicas_are_proved_equal", transform(own), {}),
    ("summed_gradients_are_refused", transform(mean, guard=False), {}),
    ("zero_gradients_move_nothing", transform(normalized), {}),
    ("wrappers_compose", transform(remembers()), {}),
    ("non_finite_values_are_seen", transform(hides), {}),
    ("non_finite_values_are_seen", transform(hides_in_matrices), {}),
    ("a_restart_from_one_device_converges", centred, {}),
    ("one_worker_trains", transform(by_peers), {}),
    ("bytes_are_as_stated", GOOD, {"sends": traffic.allreduce(1 / 2)}),
    (
        "the_oracle_agrees",
        transform(half),
        {"oracle": (lambda x: {"x": x, "v": 0 * x}, lambda s, g, t: sgd(s, g))},
    ),
]


def sgd(state, grads):
    v = 0.5 * state["v"] + grads.mean(axis=0)
    return {"x": state["x"] - 0.1 * v, "v": v}


def only(*names):
    return [c.__name__ for c in testing.CHECKS if c.__name__ not in names]


@pytest.mark.release_except("one_worker_trains")
@pytest.mark.parametrize(
    ("name", "factory", "facts"), FAULTS, ids=[name for name, *_ in FAULTS]
)
def test_check_algorithm_names_the_check_that_a_faulty_algorithm_fails(
    devices, name, factory, facts
):
    with pytest.raises(AssertionError, match=f"{name} .n = {N}.*\n    Cure: \\S"):
        testing.check_algorithm(
            factory, "gradient", workers=[N], skip=only(name), **facts
        )


def test_state_kept_in_python_is_detected(devices):
    """A counter in Python keeps advancing, so a restored state gives other results."""
    tree = {"step": 0}

    def exchange(grads, state, axis_name):
        def count():
            tree["step"] += 1
            return np.float32(tree["step"])

        turn = jax.pure_callback(count, jax.ShapeDtypeStruct((), jnp.float32))
        return jax.tree.map(lambda g: g / turn, mean(grads, state, axis_name)[0]), state

    with pytest.raises(AssertionError, match="a_saved_state_continues"):
        testing.check_algorithm(
            transform(exchange),
            "gradient",
            workers=[N],
            skip=only("a_saved_state_continues"),
        )


@pytest.mark.release
def test_a_sparse_compressor_is_not_blamed_for_a_nan_or_for_slowness(devices):
    options = {"compressor": compressors.topk(0.01), "consensus_step_size": 0.2}
    skip = only("non_finite_values_are_seen", "mean_model_reaches_the_optimum")
    testing.check_algorithm(choco_sgd, "weight", options, workers=[2], skip=skip)


@pytest.mark.release
def test_the_error_of_a_compressor_may_move_a_leaf_without_gradients(devices):
    options, skip = (
        {"compressor": compressors.sign()},
        only("zero_gradients_move_nothing"),
    )
    testing.check_algorithm(ef21, "gradient", options, workers=[2], skip=skip)


@pytest.mark.release_except("block_topk")
@pytest.mark.parametrize("name", compressors.REGISTRY)
def test_every_compressor_allows_strict_promotion(name):
    codec = compressors.REGISTRY[name](*["float16"] * (name == "cast"))

    def round_trip(x):
        payload, _ = codec.compress(jax.random.key(0), x, codec.init(x))
        return codec.decompress(payload, x)

    with jax.numpy_dtype_promotion("strict"):
        assert jax.eval_shape(round_trip, jnp.ones(300)).shape == (300,)


def test_every_check_has_a_faulty_example_algorithm():
    noticed = {name for name, *_ in FAULTS} | {"a_saved_state_continues"}
    assert noticed == {check.__name__ for check in testing.CHECKS}


@pytest.mark.release
def test_check_algorithm_accepts_the_exact_mean_with_an_oracle_and_byte_count(devices):
    oracle = (lambda x: {"x": x, "v": 0 * x}, lambda s, g, t: sgd(s, g))
    testing.check_algorithm(
        GOOD, "gradient", workers=[N], sends=traffic.allreduce(), oracle=oracle
    )


def test_arguments_are_checked(devices):
    with pytest.raises(ValueError, match=r"names of checks, got \['nothing'\]"):
        testing.check_algorithm(GOOD, "gradient", skip=["nothing"])
    with pytest.raises(ValueError, match=r"needs 99 devices.*jax_num_cpu_devices"):
        testing.check_algorithm(GOOD, "gradient", workers=[99])


# --- compressors ----------------------------------------------------------------------

TOP = compressors.topk(0.1)


def but(compressor, **changes):
    facts = {k: v for k, v in changes.items() if k in compressor.facts._fields}
    rest = {k: v for k, v in changes.items() if k not in facts}
    return compressor._replace(facts=compressor.facts._replace(**facts), **rest)


def decoded(change):
    return but(TOP, decompress=lambda p, like: change(TOP.decompress(p, like)))


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "faulty"),
    [
        ("shapes_and_bytes", but(TOP, payload_bytes=lambda like: 7)),
        ("shapes_and_bytes", decoded(lambda x: x.astype(jnp.float32))),
        ("zero_is_zero", decoded(lambda x: x + 1)),
        ("errors_are_as_stated", but(TOP, delta=lambda d: 0.9)),
        (
            "errors_are_as_stated",
            but(TOP, unbiased=True, delta=None, omega=lambda d: 1),
        ),
        ("non_finite_values_are_seen", decoded(jnp.nan_to_num)),
    ],
)
def test_check_compressor_names_the_check_that_a_faulty_compressor_fails(name, faulty):
    with pytest.raises(AssertionError, match=rf"{name}: .*\n    Cure: \S"):
        testing.check_compressor(faulty)


@pytest.mark.release_except("flipped")
@pytest.mark.parametrize(
    "slip",
    [jnp.negative, jnp.zeros_like, jnp.flip, lambda x: 3 * x],
    ids=["flipped", "zeros", "reversed", "too large"],
)
def test_a_decoder_that_is_no_better_than_zero_fails_unless_that_is_stated(slip):
    exact = compressors.identity()
    faulty = but(exact, unbiased=False, omega=None, decompress=lambda x, _: slip(x))
    draws = checks_of_codecs._draw_errors(faulty)
    with pytest.raises(AssertionError, match="normal, d = 7.*sending nothing has 1"):
        checks_of_codecs.is_nearer_than_zero(faulty, draws)
    checks_of_codecs.is_nearer_than_zero(but(faulty, delta=lambda d: -3), draws)


def _by_the_largest_block(blocks, noise):
    scales = jnp.full((len(blocks), 1), jnp.abs(blocks).max())
    return jnp.uint8(blocks > 0), scales


@pytest.mark.release
def test_a_false_form_is_detected():
    blocks = compressors.Blocks(8, 2, _by_the_largest_block, lambda c, s: c * s)
    facts = TOP.facts._replace(payload_bytes=blocks.payload_bytes)
    with pytest.raises(AssertionError, match="depend on other arrays"):
        checks_of_codecs.form_is_true(blocks.compressor(facts))
    twice = compressors.Entries(lambda sent, _: (0 * sent.indices, sent.values))
    with pytest.raises(AssertionError, match="a place twice"):
        checks_of_codecs.form_is_true(twice.compressor(TOP.compress, facts))


def test_padding_at_place_zero_is_detected():
    def compress(key, x, state):
        (places,) = jnp.nonzero(jnp.abs(x) > 1e-3, size=x.size // 10)
        return (places, x[places]), state

    form = compressors.Entries(lambda payload, _: payload)
    with pytest.raises(AssertionError, match="a spike: it reads a place twice"):
        checks_of_codecs.form_is_true(form.compressor(compress, TOP.facts))


@pytest.mark.release
def test_a_compressor_with_its_own_random_generator_is_detected():
    rng = np.random.default_rng(0)

    def compress(key, x, state):
        return TOP.compress(key, x * rng.uniform(1, 2), state)

    with pytest.raises(AssertionError, match="places_agree"):
        testing.check_compressor(but(TOP, compress=compress))


@pytest.mark.release
@pytest.mark.parametrize(
    "compressor",
    [compressors.minmax_uint8(), compressors.qsgd(7), TOP, compressors.round_robin()],
)
def test_shipped_compressors_pass(compressor):
    testing.check_compressor(compressor)


# --- topologies -----------------------------------------------------------------------

RING = topologies.ring(5)


def sends(**changes):
    (step,) = RING.steps
    first = step.sends[0]._replace(**changes)
    return RING._replace(steps=(step._replace(sends=(first, *step.sends[1:])),))


@pytest.mark.release_except("pairs_are_permutations-faulty2")
@pytest.mark.parametrize(
    ("name", "faulty"),
    [
        ("weights_are_stochastic", sends(weights=(0.9,) * 5)),
        ("everybody_is_reached", topologies.from_matrix(np.eye(4))),
        (
            "pairs_are_permutations",
            sends(pairs=((0, 1), (0, 2), (1, 3), (3, 4), (4, 0))),
        ),
    ],
)
def test_check_topology_names_the_check_that_a_faulty_topology_fails(
    name, faulty, devices
):
    with pytest.raises(AssertionError, match=rf"{name}: (.|\n)*Cure: \S"):
        testing.check_topology(faulty)


@pytest.mark.release_except("complete")
@pytest.mark.parametrize("name", ["ring", "one_peer_exponential", "star", "complete"])
def test_shipped_topologies_pass(name, devices):
    testing.check_topology(topologies.REGISTRY[name](8))


def test_users_can_iterate_over_the_checks():
    case = testing.Case(GOOD, "gradient")
    found = testing.algorithm_checks(case, 2)
    assert [name for name, *_ in found] == [c.__name__ for c in testing.CHECKS]
    dict((name, check) for name, check, _ in found)["extra_arguments_are_ignored"]()
    assert all(cure.endswith(".") for *_, cure in found)
    assert checks.AXIS == "workers"


# --- the part that is blamed ---


def coded(grads, state, axis_name, compressor):
    def one(g):
        mean, _ = primitives.c_lp_s(g.ravel(), compressor, axis_name=axis_name)
        return mean.reshape(g.shape)

    return jax.tree.map(one, grads), state


def test_a_fault_of_the_compressor_is_blamed_on_it_with_its_line(devices):
    plain = compressors.identity()

    def compress(key, x, state):
        return plain.compress(key, x * (x > 0), state)

    options = {"compressor": plain._replace(compress=compress)}
    skip = only("promotion_may_be_strict")
    with pytest.raises(AssertionError) as caught:
        testing.check_algorithm(
            transform(coded), "gradient", options, workers=[N], skip=skip
        )
    line = compress.__code__.co_firstlineno
    assert f"({__file__}, line {line + 1}: return plain" in str(caught.value)
    assert f"the compressor {plain.facts.name} ({__file__}, line {line})" in str(
        caught.value
    )


def test_an_error_that_ends_several_checks_is_reported_once_without_their_cures(
    devices,
):
    skip = {*only("extra_arguments_are_ignored")} - {"one_compilation"}
    options = {"compressor": compressors.identity()}
    with pytest.raises(AssertionError) as caught:
        testing.check_algorithm(
            transform(lambda *_, compressor: 1 // 0),
            "gradient",
            options,
            workers=[N],
            skip=[*skip],
        )
    _, error, cure, others = str(caught.value).splitlines()
    assert "ZeroDivisionError" in error and "look at the compressor" not in error
    assert "Mend this line first" in cure and "one_compilation" in others


def test_no_cure_names_a_private_module():
    assert not [cure for cure in testing.CHECKS.values() if "._" in cure]
