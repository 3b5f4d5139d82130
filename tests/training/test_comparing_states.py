"""`compare` approves no edit that drops or changes a leaf of the state."""

import functools
import re
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from jax.tree_util import keystr

import bagua_jax
from bagua_jax import Workers, compare
from bagua_jax.algorithms import (
    bytegrad,
    decentralized,
    diloco,
    gradient_allreduce,
    local_sgd,
)

RNG = np.random.default_rng(0)
PARAMS = {"w": RNG.normal(size=(6, 5)) / 3, "b": RNG.normal(size=5), "gain": 1.5}
PARAMS = jax.tree.map(np.float32, PARAMS)
ROWS = np.float32(RNG.normal(size=(24, 6)) + 0.5)
EXACT = gradient_allreduce(axis_name="data")
EVERY_STEP = local_sgd(local_steps=1, axis_name="data")
RATE = optax.cosine_decay_schedule(0.01, 100)
OPTIMIZERS = {
    "sgd": optax.sgd(RATE, momentum=0.9),
    "adamw": optax.adamw(RATE, weight_decay=0.01),
    "adam": optax.adam(RATE),
    "lion": optax.lion(RATE),
    "adafactor": optax.adafactor(RATE, min_dim_size_to_factor=4),
}
MAPPED = "pmap", "shard_map", "summed"  # in the last, JAX sums the plain gradient


def mesh_of(n=4):
    return jax.make_mesh((n,), ("data",), (AxisType.Auto,), devices=jax.devices()[:n])


def sharded(x, n=4):
    return jax.device_put(x, NamedSharding(mesh_of(n), P("data")))


def pmean(tree):
    return jax.lax.pmean(tree, "data")


def first_state(tx):
    state = {
        "params": PARAMS,
        "opt": tx.init(PARAMS),
        "ema": PARAMS["w"],
        "slow ema": PARAMS["w"],  # it moves by less than its rounding
        "means": np.zeros(5, np.float32),
        "step": np.int32(100_000),
        "key": jax.random.key(0),
        "raw key": jax.random.PRNGKey(1),
        "is_odd": np.False_,
        "is_finite": np.True_,  # it stays so
    }
    return jax.tree.map(jnp.asarray, state)


def loss_fn(params, x, scale=1.0):
    h = params["gain"] * jnp.tanh(x @ params["w"]) + params["b"][None]
    return scale * jnp.mean((h - x[:, :5]) ** 2), h.mean(0)


def make_step(take, tx, mean=lambda x: x, edit=lambda old, new: new):
    """Return a step; ``take`` returns the loss, the statistics and the gradients."""

    def step(state, x):
        (loss, means), grads = take(state["params"], x)
        updates, opt = tx.update(grads, state["opt"], state["params"])
        params = optax.apply_updates(state["params"], updates)
        new = {
            "params": params,
            "opt": opt,
            "ema": 0.5 * state["ema"] + 0.5 * params["w"],
            "slow ema": state["slow ema"] + 1e-7 * (params["w"] - state["slow ema"]),
            "means": 0.9 * state["means"] + 0.1 * mean(means),
            "step": state["step"] + 1,
            "key": jax.random.split(state["key"])[0],
            "raw key": jax.random.split(state["raw key"])[0],
            "is_odd": ~state["is_odd"],
            "is_finite": jnp.isfinite(mean(loss)),
        }
        return edit(state, new), mean(loss)

    return step


class Edit:
    """A plain step of some kind, and the manual's edit of it."""

    def __init__(self, kind, tx, n=4, loss=loss_fn):
        self.kind, self.tx, self.n, self.loss = kind, tx, n, loss
        self.take = take = jax.value_and_grad(loss, has_aux=True)

        def averaged(params, x):
            if kind == "shard_map":
                params = bagua_jax.worker_local(params, "data")
            results, grads = take(params, x)
            return results, pmean(grads)

        self.plain = self._compiled(averaged if kind in MAPPED else take, tx)

    def verdict(self, edit=lambda old, new: new, tx=None, algorithm=None):
        """Compare with a new step whose ``edit`` changes the state that it returns."""
        kind, tx, take = self.kind, tx or self.tx, self.take
        workers = Workers.on(mesh_of(self.n), "data")
        algorithm = algorithm or (EVERY_STEP if kind == "local" else EXACT)
        if kind in MAPPED:
            take = bagua_jax.value_and_grad(self.loss, "data", has_aux=True)
            tx = optax.chain(algorithm, tx)
        elif kind == "exchange":
            take = bagua_jax.value_and_grad(
                self.loss, workers, has_aux=True, exchange=algorithm
            )
        elif kind == "spread":
            take = bagua_jax.value_and_grad(self.loss, workers, has_aux=True)
            tx = bagua_jax.spread(optax.chain(algorithm, tx), workers)
        new = self._compiled(take, tx, edit)
        if kind == "local":
            select = lambda state: state["params"]  # noqa: E731
            new = bagua_jax.local_training(new, algorithm, workers, params=select)
        states, batch = (first_state(self.tx), first_state(tx)), sharded(ROWS, self.n)
        if kind == "pmap":
            states = jax.tree.map(lambda x: jnp.stack([x] * self.n), states)
            batch = ROWS.reshape(self.n, -1, 6)
        with warnings.catch_warnings(action="ignore"):  # many mistakes also warn
            return compare(self.plain, new, states, batch).splitlines()[0]

    def _compiled(self, take, tx, edit=lambda old, new: new):
        if self.kind not in MAPPED:
            return jax.jit(make_step(take, tx, edit=edit))
        step = make_step(take, tx, pmean, edit)
        if self.kind == "pmap":
            return jax.pmap(step, "data")
        specs = {"in_specs": (P(), P("data")), "out_specs": P()}
        return jax.jit(jax.shard_map(step, mesh=mesh_of(self.n), **specs))


@functools.cache
def edit_of(kind, optimizer, n=4):
    return Edit(kind, OPTIMIZERS[optimizer], n)


def changed(old, new):
    """Return another value: twice the change, or one that is 1 % larger."""
    if jnp.issubdtype(new.dtype, jax.dtypes.prng_key):
        return jax.random.fold_in(new, 1)
    if new.dtype == bool:
        return ~new
    if jnp.issubdtype(new.dtype, jnp.integer):
        return new + 1
    return jnp.where((old == 0).all(), 2 * new, 1.01 * new) + (new == 0).all()


def mutation(index, mutate):
    def edit(old, new):
        leaves, structure = jax.tree.flatten(new)
        leaves[index] = mutate(jax.tree.leaves(old)[index], leaves[index])
        return structure.unflatten(leaves)

    return edit


CASES = [
    *((kind, "adamw", 4) for kind in ("pmap", "shard_map", "exchange", "spread")),
    ("local", "sgd", 4),
    # With two devices, twice the first moment is that of the plain step.
    *(("summed", name, 2) for name in ("adamw", "lion", "adafactor")),
]


@pytest.mark.release
@pytest.mark.parametrize(("kind", "optimizer", "n"), CASES)
def test_no_dropped_or_changed_leaf_is_equal(kind, optimizer, n):
    edit = edit_of(kind, optimizer, n)
    paths = jax.tree.leaves_with_path(first_state(edit.tx))
    mutations = {"dropped": lambda old, new: old, "changed": changed}
    for index, name in enumerate(keystr(path) for path, _ in paths):
        for label, mutate in mutations.items():
            said = edit.verdict(mutation(index, mutate))
            # Adafactor stores zeros for the factors that it does not use.
            is_still = re.search(r"slow ema|is_finite|\.v", name) and label == "dropped"
            expected = "(different|undecided)" if is_still else "different"
            assert re.match(expected, said), (name, label, said)


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "leaf", "verdict"),
    [
        ("pmap", "key", r"different: .* returns \[0\]\['key'\] unchanged"),
        ("summed", "slow ema", r"undecided: .* only the plain step updates .*slow ema"),
    ],
)
def test_a_dropped_leaf_is_named(kind, leaf, verdict):
    said = edit_of(kind, "adamw").verdict(lambda old, new: new | {leaf: old[leaf]})
    assert re.match(verdict, said), said


@pytest.mark.release_except("summed-adamw-2")
@pytest.mark.parametrize(("kind", "optimizer", "n"), CASES)
def test_the_edit_without_a_mutation_is_not_blamed(kind, optimizer, n):
    said = edit_of(kind, optimizer, n).verdict()
    assert said.startswith("equal") and "no match" not in said, said


@pytest.mark.parametrize(
    ("edit", "verdict"),
    [
        (lambda old, new: new | {"calls": 7}, "equal"),
        (lambda old, new: new | {"n": old["n"]}, r"different: .*\['n'\] unchanged"),
        (lambda old, new: new | {"n": 5}, r"different: .* is 4 in the plain step, 5 "),
        (lambda old, new: {"w": new["w"]}, r"undecided: .* lacks \[0\]\['n'\]"),
    ],
)
def test_a_counter_of_the_plain_step_must_advance_and_a_new_one_may(edit, verdict):
    def make(edit):
        return lambda s, x: (edit(s, {"w": s["w"] + 1, "n": s["n"] + 1}), x.sum())

    state = {"w": np.ones(3, np.float32), "n": 3}
    said = compare(make(lambda old, new: new), make(edit), state, np.ones(8))
    assert re.match(verdict, said), said


def test_programs_that_start_with_other_keys_are_told_so():
    states = tuple({"w": jnp.ones(3), "key": jax.random.key(seed)} for seed in (0, 1))
    said = compare(*[lambda state, x: (state, x.sum())] * 2, states, ROWS)
    assert said == "different: the programs start with different values of ['key']."


@pytest.mark.release
@pytest.mark.parametrize("wrapper", ["accumulate", "skip_not_finite"])
def test_our_wrappers_may_replace_those_of_optax_and_their_counters(wrapper):
    tx = OPTIMIZERS["sgd"]
    if wrapper == "accumulate":
        old, new = optax.MultiSteps(tx, 2), bagua_jax.accumulate(tx, 2)
    else:
        old, new = (
            optax.apply_if_finite(tx, 2),
            bagua_jax.skip_not_finite(tx, "data", 2),
        )
    said = Edit("pmap", old).verdict(tx=new)
    assert said.startswith("equal"), said


@pytest.mark.release
def test_counts_of_a_workers_own_rows_are_not_blamed():
    @jax.jit
    def plain(state, x):
        (loss, _), grads = jax.value_and_grad(loss_fn, has_aux=True)(state["params"], x)
        counts = state["counts"] + jnp.bincount(x.argmax(1), length=6)
        new = {"params": optax.tree.sub(state["params"], grads), "counts": counts}
        return new, {"loss": loss, "positive": (x > 0).sum(), "any": (x > 2.5).any()}

    workers, select = Workers.on(mesh_of(), "data"), lambda state: state["params"]
    step = bagua_jax.local_training(plain, EVERY_STEP, workers, params=select)
    state = {"params": PARAMS, "counts": np.zeros(6, np.int32)}
    said = compare(plain, step, state, sharded(ROWS))
    assert said.splitlines()[0].endswith(" at most."), said
    step = bagua_jax.local_training(
        plain, EVERY_STEP, workers, params=select, written_for="worker"
    )
    said = compare(plain, step, state, sharded(ROWS))
    assert re.match(r"equal: .* own part of these sums: \[0\]\['counts'\]\.", said), (
        said
    )


@pytest.mark.release
@pytest.mark.parametrize("key", [jax.random.key, jax.random.PRNGKey])
def test_each_worker_may_carry_its_own_key_for_its_own_noise(key):
    def make(take, own, tx):
        def step(state, x):
            key, now = jax.random.split(own(state["key"]))
            x *= jax.random.bernoulli(now, 0.8, x.shape)
            (loss, _), grads = take(loss_fn, has_aux=True)(state["params"], x)
            updates, _ = tx.update(grads, tx.init(grads))
            return {
                "params": optax.tree.sub(state["params"], updates),
                "key": key,
            }, loss

        return step

    take = functools.partial(bagua_jax.value_and_grad, axis_name="data")
    own = lambda key: jax.random.fold_in(key, jax.lax.axis_index("data"))  # noqa: E731
    new = bagua_jax.data_parallel(mesh_of(), axis="data")(make(take, own, EXACT))
    plain = jax.jit(make(jax.value_and_grad, lambda key: key, optax.identity()))
    said = compare(plain, new, {"params": PARAMS, "key": key(0)}, sharded(ROWS))
    assert re.match("undecided: .* its own random numbers", said), said


def test_the_exact_mean_is_the_exchange_also_if_xla_combines_its_all_reduces():
    def worker(params, x):
        take = bagua_jax.value_and_grad(loss_fn, "data", has_aux=True)
        (loss, _), grads = take(params, x)
        return EXACT.update(grads, EXACT.init(grads))[0], pmean(loss)

    specs = {"in_specs": (P(), P("data")), "out_specs": P()}
    step = jax.jit(jax.shard_map(worker, mesh=mesh_of(), **specs))
    said = compare(step, step, PARAMS, sharded(ROWS))
    assert "outside of the exchange: 6 bytes" in said, said  # the loss


# --- a plain gradient that is four times the mean ---


def clipped(limit, tx=OPTIMIZERS["adam"]):
    return optax.chain(optax.clip_by_global_norm(limit), tx)


def of_two_kinds(rate):
    labels = {"w": "adam", "b": "adam", "gain": "sgd"}
    return optax.partition({"adam": optax.adam(0.1), "sgd": optax.sgd(rate)}, labels)


FACTOR = "4 times the mean.* multiply SGD's learning rate by 4"
SMALL = 1e-5  # of the loss; Adam's eps then changes the update by about 1 %
SUMMED = {
    "lost decay": (optax.adamw(RATE, weight_decay=1e-3), optax.adam(RATE), 1, "diff"),
    "lost decay, eps": (OPTIMIZERS["adamw"], optax.adam(RATE), 10 * SMALL, "diff"),
    "lost schedule": (optax.adam(RATE), optax.adam(0.01), 1, "undecided: .* lacks"),
    "warm-up": (optax.adam(optax.linear_schedule(0, 1, 9)), None, 1, "equal.*step 2"),
    "eps": (optax.adam(RATE), None, 10 * SMALL, "equal"),
    "large eps": (optax.adam(RATE), None, SMALL / 100, f"different: .*{FACTOR}"),
    "eps / 4": (optax.adam(RATE), optax.adam(RATE, eps=2.5e-9), SMALL / 100, "equal"),
    "rate x 4": (optax.sgd(0.01, 0.9), optax.sgd(0.04, 0.9), 1, "equal"),
    "one rate": (of_two_kinds(1e-4), None, 1, f"different: .*{FACTOR}"),
    "clips one": (clipped(4.0), None, 1, f"different: .*{FACTOR}"),
    "clips both": (clipped(0.1), None, 1, "equal"),
    "limit / 4": (clipped(0.1), clipped(0.025), 1, "equal"),
    "limit / 4, eps": (clipped(1e-4), clipped(2.5e-5), 1, "undecided: .* clipping off"),
}


@pytest.mark.release
@pytest.mark.parametrize("case", SUMMED)
def test_the_factor_of_a_summed_gradient_explains_only_its_own_effects(case):
    old, new, scale, verdict = SUMMED[case]
    edit = Edit("summed", old, loss=functools.partial(loss_fn, scale=scale))
    said = edit.verdict(tx=new)
    assert re.match(verdict, said), said
    assert ("the gradients are wrong" in said) == case.startswith("lost decay")


@pytest.mark.release
def test_the_factor_is_also_named_next_to_clipping_and_a_compressor():
    said = Edit("summed", clipped(4.0)).verdict(algorithm=bytegrad(axis_name="data"))
    assert re.match("different: .* by bytegrad.* 4 times the mean", said), said


def test_a_loss_with_its_own_pmean_has_no_factor_that_would_excuse_the_moments():
    def averaged(params, x):
        loss, means = loss_fn(params, x)
        return pmean(loss), means

    def quarter(params, x):
        loss, means = loss_fn(params, x)
        return loss / 4 + jax.lax.stop_gradient(loss * 3 / 4), means

    edit = Edit("summed", OPTIMIZERS["adam"], loss=averaged)
    edit.loss = quarter
    said = edit.verdict()
    assert re.match("different: .* divides once too often", said), said


# --- models that differ on purpose ---

APART = {
    "decentralized": decentralized(topology="one_peer_exponential", axis_name="data"),
    "diloco": diloco(local_steps=30, axis_name="data"),
    "local_sgd": local_sgd(local_steps=8, axis_name="data"),
}


@pytest.mark.release
@pytest.mark.parametrize("name", APART)
def test_models_may_be_apart_on_purpose(name):
    plain = edit_of("local", "sgd").plain
    select = lambda s: s["params"]  # noqa: E731
    workers = Workers.on(mesh_of(), "data")
    step = bagua_jax.local_training(plain, APART[name], workers, params=select)
    said = compare(plain, step, first_state(OPTIMIZERS["sgd"]), sharded(ROWS))
    assert f"{name} keeps their models apart on purpose" in said, said
