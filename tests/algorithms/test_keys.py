"""Compressors get a different random key for every step, bucket, worker and part.

A test compressor sends its input unchanged and records each key that it gets. The same
checks apply to every algorithm of the registry that takes a compressor.
"""

import functools
import inspect
from collections import Counter

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import algorithms as alg
from bagua_jax import compressors
from bagua_jax.buckets import plan
from experiments import fits

AXIS, N, STEPS = "workers", 3, 8
LEAVES = {"a": 65, "b": 65}  # two buckets that differ only in their random keys
EARLY = {"warmup_steps": 2, "local_steps": 2, "fragments": 1, "var_freeze_step": 4}
PLANS = [
    fits.User("compressed_mean", {"plan": plan}, f"compressed_mean(plan={plan})")
    for plan in ("scatter_reduce", "ring", "linear_sum")
]
USERS = [
    *fits.USERS,
    *PLANS,
    fits.User("ef21", {}, "ef21(linear)"),
    fits.User("marina", {"probability": 0.25}, "marina(linear)"),
]
SHARED = ("compressed_mean(plan=linear_sum)", "ef21(linear)", "marina(linear)")
by_label = pytest.mark.parametrize("user", USERS, ids=lambda user: user.label)


def revealing(seen: list, linear: bool) -> compressors.Compressor:
    """Return an identity compressor that appends its keys to ``seen``."""

    def compress(key, x, state):
        jax.debug.callback(
            lambda words: seen.append(tuple(np.ravel(words).tolist())),
            jax.random.key_data(key),
        )
        return x, state

    whole = compressors.identity()
    facts = whole.facts._replace(name="revealing", linear=linear)
    return whole._replace(compress=compress, facts=facts)


def spied(user):
    """Return a function that lists, for a seed, the keys used in each step."""
    seen: list[tuple[int, ...]] = []
    parameters = inspect.signature(alg.REGISTRY[user.algorithm].factory).parameters
    early = {k: v for k, v in EARLY.items() if k in parameters}
    options = {**user.options, **early, "bucket_bytes": 4}
    user = user._replace(options=options)
    revealed = revealing(seen, user.label in SHARED)
    tx = user.make(revealed)
    x = {name: jnp.ones((N, size)) for name, size in LEAVES.items()}

    @jax.jit
    @functools.partial(jax.vmap, axis_name=AXIS, in_axes=(0, None, None))
    def step(x, count, key):
        # Only the count and the key matter, so set them in the initial state.
        state = tx.init(x)._replace(count=count, key=key)
        return tx.update(x, state, x)[0]

    def keys_of(seed: int) -> list[list[tuple[int, ...]]]:
        seeded = user._replace(options={**options, "seed": seed}).make(revealed)
        key, found = seeded.init({"a": jnp.ones(3)}).key, []
        for t in range(STEPS):
            seen.clear()
            jax.block_until_ready(step(x, jnp.int32(t), key))
            jax.effects_barrier()
            found.append(list(seen))
        return found

    return keys_of


@pytest.mark.release_except(
    "compressed_mean(error_feedback=worker)", "qadam(error_feedback=both)"
)
@by_label
def test_every_random_draw_uses_a_distinct_key(user):
    keys_of = spied(user)
    steps = keys_of(seed=5)
    exchanges = [keys for keys in steps if keys]
    assert len(exchanges) >= 3
    for keys in exchanges:
        assert set(Counter(keys).values()) == {1}
        # Summed payloads need a common mask, so vmap calls the compressor once for all
        # workers.
        if user.label in SHARED:
            assert len(keys) == len(LEAVES)
        else:
            assert len(keys) >= N * len(LEAVES)
            assert len(keys) % (N * len(LEAVES)) == 0
    # No key is used in two steps.
    distinct = [set(keys) for keys in exchanges]
    assert len(set.union(*distinct)) == sum(map(len, distinct))

    again, other = keys_of(seed=5), keys_of(seed=6)
    assert [Counter(keys) for keys in again] == [Counter(keys) for keys in steps]
    assert not set.union(*distinct) & {key for keys in other for key in keys}


SEEDED = {
    name
    for name, entry in alg.REGISTRY.items()
    if "seed" in inspect.signature(entry.factory).parameters
    and name not in fits.SPECIAL_CASES
}


def test_every_algorithm_that_takes_a_compressor_takes_a_seed():
    assert {user.algorithm for user in fits.USERS} <= SEEDED


# The other seeded algorithms use the seed for their first low-rank basis. The draws of
# sparta and scaffnew are checked by their oracles.
LOW_RANK = sorted(SEEDED - {user.algorithm for user in USERS} - {"sparta", "scaffnew"})


@pytest.mark.parametrize("name", LOW_RANK)
def test_first_bases_differ_by_leaf_and_seed(name):
    def bases(seed):
        tx = alg.REGISTRY[name].factory(axis_name=AXIS, seed=seed)
        state = tx.init({"a": jnp.ones((30, 20)), "b": jnp.ones((30, 20))})
        return [np.asarray(basis) for basis in jax.tree.leaves(state.basis)]

    first, second = bases(0)
    assert np.abs(first - second).min() > 0
    assert np.abs(first - bases(1)[0]).min() > 0
    np.testing.assert_array_equal(first, bases(0)[0])


def test_marina_tosses_a_new_coin_at_every_step():
    """The coin shows both sides, is shared by all workers and depends on the seed."""
    user = next(user for user in USERS if user.label == "marina")
    keys_of, tosses = spied(user), []
    for seed in range(4):
        called = [len(keys) for keys in keys_of(seed)]
        assert set(called) <= {0, N * len(LEAVES)}  # all workers, or none
        # The first step is always dense, so it is left out.
        tosses.append(tuple(count > 0 for count in called[1:]))
    assert len(set(tosses)) > 1
    assert 0 < np.mean(tosses) < 1


@pytest.mark.release
def test_cocktail_sgd_draws_a_new_mask_for_each_step_and_bucket():
    """The mask differs per bucket and per step, and is the same for all workers."""
    options = {"axis_name": AXIS, "ratio": 0.5, "bucket_bytes": 4}

    def moved(seed, count):
        tx = alg.cocktail_sgd(compressors.identity(), seed=seed, **options)

        @jax.jit
        @functools.partial(jax.vmap, axis_name=AXIS)
        def step(x):
            state = tx.init(x)._replace(count=jnp.int32(count))
            return tx.update(x, state, x)[0]

        updates = step({name: jnp.ones((N, size)) for name, size in LEAVES.items()})
        for leaf in jax.tree.leaves(updates):
            np.testing.assert_array_equal(leaf, np.broadcast_to(leaf[0], leaf.shape))
        return [np.asarray(leaf[0]) != 0 for leaf in jax.tree.leaves(updates)]

    one, two = moved(0, 0)
    assert (one != two).any()
    for seed, count in ((0, 1), (1, 0)):
        assert (moved(seed, count)[0] != one).any()
    np.testing.assert_array_equal(moved(0, 0)[0], one)


def test_map_derives_a_key_for_each_bucket():
    tree = {name: jnp.ones(size) for name, size in LEAVES.items()}
    found = []
    layout = plan(tree, 4)
    key = jax.random.key(3)
    layout.map(lambda x, key: found.append(key) or (x,), tree, keys=key)
    data = [jax.random.key_data(k).tolist() for k in found]
    expected = [jax.random.fold_in(key, bucket) for bucket in (0, 1)]
    assert data == [jax.random.key_data(k).tolist() for k in expected]
    (same,) = layout.map(lambda x: (x,), tree)  # without `keys`, no key is passed
    assert jax.tree.structure(same) == jax.tree.structure(tree)
