"""Test that each of the stacked layers is exchanged as if it were a separate tree."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import bagua_jax
from bagua_jax import Workers, compressors, stacking, wire
from bagua_jax.algorithms import (
    compressed_mean,
    diloco,
    dion,
    gradient_allreduce,
    powersgd,
    streaming_diloco,
)

AXIS, WORKERS, LAYERS = "workers", 2, 5


def draws(shapes, seed=0):
    """Return random leaves with the given shapes and a leading worker axis."""
    rng = np.random.default_rng(seed)
    is_shape = lambda x: isinstance(x, tuple)  # noqa: E731
    return jax.tree.map(
        lambda s: jnp.asarray(rng.standard_normal((WORKERS, *s)), jnp.float32),
        shapes,
        is_leaf=is_shape,
    )


def steps(tx, count=3):
    """Return a function that applies tx repeatedly and returns the last update.

    The gradients are the same each time, but error feedback makes the updates differ.
    """

    def run(grads):
        state = tx.init(grads)
        for _ in range(count):
            updates, state = tx.update(grads, state)
        return updates

    return run


GRADIENT_SIDE = {
    "powersgd": powersgd(axis_name=AXIS, rank=1, warmup_steps=1),
    "topk": compressed_mean(compressors.topk(0.1), axis_name=AXIS),
}


@pytest.mark.release
@pytest.mark.parametrize("name", GRADIENT_SIDE)
def test_stacked_matches_exchanging_each_layer_separately(name):
    """Results match bit for bit and are replicated; all layers share their messages."""
    tx = GRADIENT_SIDE[name]
    grads = {
        "layers": draws({"w": (LAYERS, 8, 16), "gain": (LAYERS, 16)}),
        "head": draws((7, 9)),
    }
    workers = Workers.devices(WORKERS)
    program = workers.spmd(steps(bagua_jax.stacked(tx)), in_specs=workers.spec)
    # The result has no worker axis, because JAX knows that it is replicated.
    found = program(grads)

    alone = workers.spmd(steps(tx), in_specs=workers.spec)
    for k in range(LAYERS):
        layer = jax.tree.map(lambda x, k=k: x[:, k], grads["layers"])
        for key, expected in alone(layer).items():
            np.testing.assert_array_equal(found["layers"][key][k], expected)
    np.testing.assert_array_equal(found["head"], alone(grads["head"]))

    sent = wire.count(alone.lower(layer).compile()).messages_per_worker
    sent += wire.count(alone.lower(grads["head"]).compile()).messages_per_worker
    assert wire.count(program.lower(grads).compile()).messages_per_worker <= sent


@pytest.mark.release
def test_two_stacks_work_and_each_layer_gets_its_own_random_numbers():
    random = compressed_mean(compressors.qsgd(1), axis_name=AXIS, plan="all_gather")
    tx = bagua_jax.stacked(random, ("encoder", "decoder"))
    ramp = jnp.broadcast_to(jnp.linspace(0.0, 1.0, 64), (WORKERS, 3, 64))
    grads = {"encoder": {"w": ramp}, "decoder": [ramp[:, :2]]}
    found = jax.vmap(steps(tx, 1), axis_name=AXIS)(grads)
    assert found["decoder"][0].shape == (WORKERS, 2, 64)
    drawn = np.asarray(found["encoder"]["w"][0])
    assert (drawn[0] != drawn[1]).any() and (drawn[1] != drawn[2]).any()


def test_stacked_refuses_a_missing_key_unequal_layer_counts_and_an_inner_guard():
    exact = gradient_allreduce(axis_name=AXIS)
    grads = {"blocks": {"w": jnp.zeros((3, 4)), "v": jnp.zeros((2, 4))}, "x": 1.0}
    with pytest.raises(ValueError, match=r"below 'layers' .*has \['blocks', 'x'\]"):
        bagua_jax.stacked(exact).init(grads)
    with pytest.raises(ValueError, match=r"of layers; got shapes \[\(2, 4\)"):
        bagua_jax.stacked(exact, "blocks").init(grads)
    guarded = bagua_jax.skip_not_finite(exact, AXIS, 3)
    tx, grads = bagua_jax.stacked(guarded), {"layers": jnp.ones((WORKERS, 3, 4))}
    with pytest.raises(ValueError, match=r"Put that transform around stacked"):
        jax.vmap(steps(tx), axis_name=AXIS)(grads)


def test_powersgd_warns_once_about_stacked_layers():
    tx = powersgd(axis_name=AXIS)
    layers = {"w": jnp.zeros((4, 32, 32)), "b": jnp.zeros((4, 32))}
    with pytest.warns(UserWarning, match=r"share their factors.*stacked\(") as seen:
        tx.init({"layers": layers})
        tx.init({"layers": layers})
    assert len(seen) == 1
    with pytest.warns(UserWarning, match=r"stacked\(powersgd\(...\), 'blocks'\)"):
        tx.init({"blocks": layers})


# --- fragments of layers --------------------------------------------------------------

PERIOD, STEPS = 4, 10


def train(tx, params, moves, first=0):
    """Apply per-worker updates [workers, steps, ...], starting at step ``first``."""

    def step(carry, move):
        params, state = carry
        updates, state = tx.update(move, state, params)
        return (jax.tree.map(jnp.add, params, updates), state), None

    def run(params, moves):
        state = tx.init(params)._replace(count=jnp.int32(first))
        return jax.lax.scan(step, (params, state), moves)[0][0]

    return jax.jit(jax.vmap(run, in_axes=(None, 0), axis_name=AXIS))(params, moves)


@pytest.mark.release
def test_each_streaming_diloco_fragment_of_layers_matches_diloco():
    """Five layers form two fragments; each follows DiLoCo on its own schedule."""
    shapes = {"blocks": {"w": (LAYERS, 3, 4), "v": (LAYERS, 2)}, "embed": (7,)}
    params = jax.tree.map(lambda x: x[0], draws(shapes, 1))
    moves = draws(jax.tree.map(lambda x: (STEPS, *x.shape), params), 2)
    options = {"axis_name": AXIS, "local_steps": PERIOD}
    at_once = {"staleness": 0, "mixing": 0.0, "fragments": 2, "layers": "blocks"}
    found = train(streaming_diloco(**options, **at_once), params, moves)
    for p, turn in enumerate((2, 4)):
        own = jax.tree.map(lambda x, p=p: x[p::2], params["blocks"])
        steps = jax.tree.map(lambda x, p=p: x[:, :, p::2], moves["blocks"])
        expected = train(diloco(**options), own, steps, first=PERIOD - turn)
        for key, x in expected.items():
            np.testing.assert_array_equal(found["blocks"][key][:, p::2], x)
    # The workers have moved apart since the last exchange.
    assert np.ptp(found["blocks"]["w"], axis=0).max() > 0.1


def test_fragments_of_layers_have_similar_sizes():
    """The size of a fragment's outer state shows how much the fragment sends."""
    params = {"blocks": jnp.zeros((6, 100)), "embed": jnp.zeros(60)}

    def largest(**options):
        tx = streaming_diloco(axis_name=AXIS, local_steps=6, fragments=6, **options)
        state = jax.eval_shape(tx.init, params)
        return max(
            sum(x.size for x in jax.tree.leaves(f.outer_state)) for f in state.fragments
        )

    assert largest() == 600 and largest(layers="blocks") == 160
    with pytest.raises(ValueError, match="streaming_diloco: the leaves below 'layers'"):
        largest(layers="layers")


# --- which leaves are matrices -------------------------------------------------------

SHAPES = {"widen": (LAYERS, 8, 32), "narrow": (LAYERS, 32, 8), "gain": (LAYERS, 8)}


def model(key="layers"):
    """Return parameters with scanned layers, an embedding and a final norm."""
    shapes = {"embed": (16, 8), key: SHAPES, "norm": (8,)}
    return jax.tree.map(lambda x: x[0], draws(shapes))


def chosen(mask):
    return {
        jax.tree_util.keystr(path, simple=True, separator="/")
        for path, is_chosen in jax.tree_util.tree_leaves_with_path(mask)
        if is_chosen
    }


def test_stacked_gain_vectors_are_not_selected_as_matrices():
    of_layers = {"layers/widen", "layers/narrow"}
    assert chosen(stacking.matrices(model())) == {"embed", *of_layers}
    assert chosen(stacking.layer_matrices(model())) == of_layers
    shapes = jax.eval_shape(model)
    assert stacking.matrices(shapes) == stacking.matrices(model())
    told = stacking.matrices(model("blocks"), layers="blocks")
    assert chosen(told) == {"embed", "blocks/widen", "blocks/narrow"}


def test_matrices_are_found_in_unstacked_layers():
    """Check unstacked layers with square kernels, and a model without layers."""
    square = {"kernel": jnp.ones((8, 8)), "scale": jnp.ones(8)}
    for layers in ([square] * 2, {"0": square, "1": square}, square):
        found = stacking.matrices({"layers": layers})
        assert chosen(found) == {path for path in chosen(found) if "kernel" in path}
        assert len(chosen(found)) == len(jax.tree.leaves(layers)) // 2
    heads = {"query": jnp.ones((8, 4, 2)), "out": jnp.ones((8, 8))}
    assert chosen(stacking.matrices({"attention": heads})) == {
        "attention/query",
        "attention/out",
    }


def test_stacked_layers_under_an_unknown_dict_key_warn():
    with pytest.raises(ValueError, match="stacking.matrices, layers='blocks'"):
        stacking.matrices(model("blocks"))
    with pytest.raises(ValueError, match=r"^dion: .*gain.*stacked\(dion\(...\), 'bl"):
        dion(axis_name=AXIS).init(model("blocks"))


@pytest.mark.release
def test_dion_updates_stacked_gain_vectors_with_adam():
    """Gains use dion's fallback optimizer: a tiny gradient moves them as Adam would."""
    tx = dion(0.01, axis_name=AXIS, weight_decay=0.0)
    grads = jax.tree.map(lambda x: 1e-6 * x, draws({"layers": SHAPES}))

    def step(grads):
        state = tx.init(grads)
        return tx.update(grads, state)[0], state.momentum

    updates, momentum = jax.vmap(step, axis_name=AXIS)(grads)
    assert momentum["layers"]["gain"] is None
    assert momentum["layers"]["widen"].shape == (WORKERS, LAYERS, 8, 32)
    adam = optax.adam(0.01, 0.9, 0.95)
    mean = grads["layers"]["gain"].mean(0)
    expected, _ = adam.update(mean, adam.init(mean))
    np.testing.assert_allclose(updates["layers"]["gain"][0], expected, rtol=1e-4)


def test_powersgd_warns_if_it_compresses_nothing():
    tx = powersgd(axis_name=AXIS)
    with pytest.warns(UserWarning, match="nothing is compressed.*has shape \\(5000,"):
        tx.init({"a": jnp.ones(5000), "b": jnp.ones((2, 3))})
    tx.init({"a": jnp.ones(5000)})  # The warning is not repeated.
