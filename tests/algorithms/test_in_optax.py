"""Algorithms among optax's chains, wrappers and tree tools. Any warning is an error."""

import functools
import inspect
import re
import sys
import types

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from optax import chain, contrib
from table import ONE_EACH, ids

import bagua_jax
from bagua_jax import Workers, compressors, entries, wire
from bagua_jax import algorithms as alg

AXIS, N = "workers", 4
ON = {"axis_name": AXIS}
PARAMS = {"k": jnp.linspace(-1, 1, 48).reshape(8, 6), "b": jnp.linspace(1, 2, 6)}
MATRIX = {"k": True, "b": False}
VECTOR = {"k": False, "b": True}
SGD, ADAM = optax.sgd(0.1), optax.adam(0.1)
MEAN = alg.gradient_allreduce(**ON)
# It keeps trees in its state, and computes the exact mean.
TRACKED = alg.ef21(compressors.identity(), **ON)
LOCAL = alg.local_sgd(local_steps=2, **ON)
GOSSIP = alg.decentralized(**ON)
QADAM = alg.qadam(0.1, warmup_steps=2, **ON)
TRACKING = alg.gradient_tracking(0.1, **ON)
DGC = alg.dgc(ratio=0.5, **ON)
EF21_SGDM = alg.ef21_sgdm(compressors.topk(0.5), **ON)
QUASI_GLOBAL = alg.quasi_global_momentum(0.1, **ON)
ACCO = alg.acco(0.1, **ON)
ZERO_ONE = alg.zero_one_adam(0.1, **ON)
HEAVY = optax.sgd(0.1, momentum=0.9)
IMPURE = optax.adamw(0.1, mask=lambda params: MATRIX)  # it reads a dict
DECAY = optax.add_decayed_weights(-0.01)
WARMUP = optax.warmup_cosine_decay_schedule(0.0, 0.1, 2, 10)


def trace(tx, devices=False):
    def step(scale):
        x = bagua_jax.worker_local(PARAMS, AXIS)
        grads = optax.tree.scale(scale, x)
        return tx.update(grads, tx.init(x), x, value=1.0)[0]

    workers = Workers.devices(N) if devices else Workers.simulate(N)
    if devices:
        return workers.specs(step, jnp.ones(N), in_specs=workers.spec)
    return jax.eval_shape(jax.vmap(step, axis_name=AXIS), jnp.ones(N))


# --- the place in a chain ---


def stateless(function):
    return optax.stateless(lambda u, p: jax.tree.map(function, u, p))


def times(factor):
    return stateless(lambda u, p: u * jnp.broadcast_to(factor, u.shape))


def sam(optimizer):
    tx = contrib.sam(optimizer, chain(contrib.normalize(), optax.sgd(0.05)))
    return optax.GradientTransformation(*tx)  # it refuses the argument `value`


def with_mean_state(tx):
    def update(updates, state, params):
        updates, state = tx.update(updates, state, params)
        return updates, jax.lax.pmean(state, AXIS)

    return optax.GradientTransformation(tx.init, update)


LAST, BEFORE, TWO = "must come last", "has the optimizer before it", "has another one"
SECOND, UNDOES, LATER = "momentum=0", "undoes every exchange", "undoes a later"
WRONG = {
    "local_sgd, sgd": (chain(LOCAL, SGD), LAST),
    "gossip, adamw": (chain(GOSSIP, optax.adamw(0.1)), LAST),
    "schedule last": (chain(SGD, LOCAL, optax.scale_by_schedule(WARMUP)), LAST),
    "ema last": (chain(SGD, LOCAL, optax.ema(0.9)), LAST),
    "momentum last": (chain(SGD, LOCAL, optax.trace(0.9)), LAST),
    "clipping last": (chain(SGD, GOSSIP, optax.clip_by_global_norm(1.0)), LAST),
    "plateau last": (chain(SGD, LOCAL, contrib.reduce_on_plateau()), LAST),
    "a custom one last": (chain(SGD, LOCAL, stateless(lambda u, p: u / 2)), LAST),
    "nested": (chain(chain(SGD, LOCAL), chain(optax.identity(), SGD)), LAST),
    "named": (optax.named_chain(("mean", LOCAL), ("step", SGD)), LAST),
    "masked": (chain(optax.masked(LOCAL, MATRIX), optax.masked(SGD, MATRIX)), LAST),
    "accumulated": (chain(bagua_jax.accumulate(LOCAL, 2), SGD), LAST),
    "tracking, ema": (chain(TRACKING, optax.ema(0.9)), LAST),
    "adam, mean": (chain(ADAM, MEAN), BEFORE),
    "guarded adam, mean": (chain(optax.apply_if_finite(ADAM, 2), MEAN), BEFORE),
    "qadam, guarded adam": (chain(QADAM, optax.apply_if_finite(ADAM, 2)), TWO),
    "rprop, mean": (chain(optax.rprop(0.1), MEAN), BEFORE),
    "rprop in parts, mean": (
        chain(optax.scale_by_rprop(0.1), optax.scale(-1), MEAN),
        BEFORE,
    ),
    "local_sgd, rprop": (chain(LOCAL, optax.rprop(0.1)), LAST),
    "qadam, rprop": (chain(QADAM, optax.rprop(0.1)), TWO),
    "sam, mean": (chain(sam(ADAM), MEAN), BEFORE),
    "qadam, sam": (chain(QADAM, sam(SGD)), TWO),
    "adam in parts, mean": (
        chain(optax.scale_by_adam(), optax.scale(-1), MEAN),
        BEFORE,
    ),
    "own schedule, mean": (chain(optax.adam(lambda t: 1 / jnp.sqrt(t)), MEAN), BEFORE),
    "impure, adam, mean": (
        chain(stateless(lambda u, p: print() or u), ADAM, MEAN),
        BEFORE,
    ),
    "weights last": (chain(SGD, LOCAL, times(np.linspace(0, 1, 6))), LAST),
    "scheduled, ef21": (chain(optax.adamw(WARMUP), TRACKED, optax.zero_nans()), BEFORE),
    "lion, clip, mean": (chain(optax.lion(0.1), optax.clip(1.0), MEAN), BEFORE),
    "injected, mean": (
        chain(optax.inject_hyperparams(optax.sign_sgd)(0.1), MEAN),
        BEFORE,
    ),
    "qadam, adam": (chain(QADAM, ADAM), TWO),
    "sgd, qadam": (chain(SGD, QADAM), TWO),
    "tracking, sgd": (chain(TRACKING, SGD), TWO),
    "mechanize": (contrib.mechanize(chain(SGD, LOCAL)), "Use local_sgd.* without it"),
    "schedule_free": (
        contrib.schedule_free(chain(SGD, LOCAL), 0.1),
        "the move",
    ),
    "gossip, impure adamw": (chain(GOSSIP, IMPURE), LAST),
    "impure adamw, mean": (chain(IMPURE, MEAN), BEFORE),
    "dgc, impure adamw": (chain(DGC, IMPURE), SECOND),
    "clip, sgd, mean": (chain(optax.clip(1.0), SGD, MEAN), BEFORE),
    "dgc, momentum": (chain(DGC, HEAVY), SECOND),
    "momentum, dgc": (chain(HEAVY, DGC), SECOND),
    "dgc, nesterov": (chain(DGC, optax.sgd(WARMUP, 0.9, nesterov=True)), SECOND),
    "dgc, lion": (chain(DGC, optax.lion(0.1)), SECOND),
    "dgc, muon": (chain(DGC, contrib.muon(0.1)), SECOND),
    "dgc, injected": (chain(DGC, optax.inject_hyperparams(optax.adam)(0.1)), SECOND),
    "dgc, guarded": (chain(DGC, optax.apply_if_finite(HEAVY, 2)), SECOND),
    "ef21_sgdm, adamw": (chain(chain(EF21_SGDM), optax.adamw(0.1)), SECOND),
    "momentum, quasi-global": (chain(HEAVY, QUASI_GLOBAL), SECOND),
    "cocob, local_sgd": (chain(contrib.cocob(), LOCAL), UNDOES),
    "sam, gossip": (chain(optax.clip(1.0), sam(SGD), GOSSIP), UNDOES),
    "mechanize, local_sgd": (chain(contrib.mechanize(ADAM), LOCAL), UNDOES),
    "acco, decay": (chain(ACCO, DECAY), LATER),
    "acco, local_sgd": (chain(ACCO, LOCAL), LATER),
    "acco, schedule": (chain(ACCO, optax.scale_by_schedule(WARMUP)), LATER),
    "zero_one_adam, decay": (chain(ZERO_ONE, optax.masked(DECAY, MATRIX)), LATER),
}
RIGHT = {
    "clip, mean, adam, ema": chain(optax.clip(1.0), MEAN, ADAM, optax.ema(0.9)),
    "mean, rprop": chain(MEAN, optax.rprop(0.1)),
    "rprop, local_sgd": chain(optax.rprop(0.1), LOCAL),
    "mean, sam": chain(MEAN, sam(ADAM)),
    "sam for others": chain(
        optax.masked(sam(ADAM), VECTOR), optax.masked(MEAN, MATRIX)
    ),
    "no optimizer": chain(optax.clip_by_global_norm(1.0), MEAN),
    "momentum first": chain(optax.trace(0.9), optax.scale_by_lion(), MEAN),
    "ascent": chain(optax.scale(-1), MEAN, ADAM),
    "ascent of qadam": chain(optax.scale(-1.0), QADAM),
    "updates on purpose": chain(bagua_jax.local(ADAM, AXIS), MEAN),
    "qadam, schedule": chain(optax.clip(1.0), QADAM, optax.scale_by_schedule(WARMUP)),
    "all before": chain(ADAM, optax.ema(0.9), contrib.reduce_on_plateau(), LOCAL),
    "two levels": chain(SGD, GOSSIP, LOCAL),
    "observers": chain(SGD, LOCAL, optax.identity(), optax.zero_nans(), optax.scale(1)),
    "measured": chain(SGD, LOCAL, optax.snapshot("norm", optax.tree.norm)),
    "frozen": chain(SGD, LOCAL, optax.masked(optax.set_to_zero(), VECTOR)),
    "a mask of booleans": chain(SGD, LOCAL, times(jnp.arange(6) > 2)),
    "a mask of floats": chain(SGD, LOCAL, times(np.eye(6)[0])),
    "clipped ascent": chain(optax.zero_nans(), optax.clip(1.0), optax.scale(-1), MEAN),
    "noise": chain(SGD, LOCAL, optax.add_noise(0.1, 0.5, key=jax.random.key(0))),
    "nonnegative": chain(SGD, LOCAL, optax.keep_params_nonnegative()),
    "projected": chain(SGD, LOCAL, stateless(lambda u, p: jnp.clip(p + u, -1, 1) - p)),
    "others later": chain(
        optax.masked(chain(SGD, LOCAL), MATRIX), optax.masked(SGD, VECTOR)
    ),
    "others earlier": chain(optax.masked(SGD, VECTOR), optax.masked(MEAN, MATRIX)),
    "impure adamw, gossip": chain(IMPURE, GOSSIP),
    "sgd, mean": chain(DECAY, optax.sgd(WARMUP, 0.9), MEAN),
    "gossip, diloco": chain(SGD, GOSSIP, alg.diloco(local_steps=2, **ON)),
    "dgc, sgd": chain(DGC, optax.clip_by_global_norm(1.0), DECAY, optax.sgd(WARMUP)),
    "dgc without momentum": chain(alg.dgc(ratio=0.5, momentum=0, **ON), HEAVY),
    "dgc, momentum of 0": chain(DGC, optax.sgd(0.1, momentum=0.0)),
    "dgc, adam without b1": chain(DGC, optax.adam(0.1, b1=0.0)),
    "dgc, rmsprop": chain(DGC, optax.rmsprop(0.1, centered=True)),
    "dgc, injected rate": chain(DGC, optax.inject_hyperparams(optax.sgd)(0.1)),
    "dgc, micro-batches": chain(DGC, optax.MultiSteps(SGD, 2), optax.apply_every(2)),
    "dgc, plateau": chain(DGC, SGD, contrib.reduce_on_plateau()),
    "dgc for others": chain(
        optax.masked(chain(DGC, SGD), MATRIX), optax.masked(HEAVY, VECTOR)
    ),
    "cocob for others": chain(
        optax.partition({True: SGD, False: contrib.cocob()}, MATRIX),
        optax.masked(LOCAL, MATRIX),
    ),
    "cocob with its state exchanged": chain(with_mean_state(contrib.cocob()), LOCAL),
    "decay, acco": chain(optax.add_decayed_weights(0.01), ACCO, optax.zero_nans()),
    "zero_one_adam, no decay": chain(ZERO_ONE, optax.add_decayed_weights(0.0)),
    "qadam, decay": chain(QADAM, DECAY),
}


@pytest.mark.release
@pytest.mark.parametrize("name", WRONG)
def test_a_chain_in_the_wrong_order_is_refused_in_every_call(name):
    tx, message = WRONG[name]
    for _ in range(2):
        with pytest.raises(ValueError, match=message):
            trace(tx)


@pytest.mark.release
def test_an_optimizer_with_a_line_search_is_found():
    def searching(*parts):
        tx = chain(*parts)

        def update(grads, state, params, value):
            extra = {"grad": grads, "value_fn": optax.tree.norm}
            return tx.update(grads, state, params, value=value, **extra)

        return optax.GradientTransformationExtraArgs(tx.init, update)

    lbfgs = optax.lbfgs()
    with pytest.raises(ValueError, match=BEFORE):
        trace(searching(lbfgs, MEAN))
    with pytest.raises(ValueError, match=LAST):
        trace(searching(LOCAL, lbfgs))
    trace(searching(lbfgs, LOCAL))


def test_sgd_before_the_mean_takes_the_steps_of_the_mean_gradient():
    assert_equals_the_mean_gradient(lambda m: chain(HEAVY, m), MEAN)


def test_opaque_sam_may_wrap_the_exchange():
    tx = contrib.sam(chain(MEAN, SGD), optax.sgd(0.5), opaque_mode=True)

    def step(target):
        x, grad_fn = jnp.zeros(()), lambda x, _: x - target
        return tx.update(x - target, tx.init(x), x, grad_fn=grad_fn)[0]

    updates = jax.vmap(step, axis_name=AXIS)(jnp.array([1.0, 3.0]))
    np.testing.assert_allclose(updates, [0.1 * 1.5 * 2] * 2, rtol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("name", RIGHT)
def test_a_chain_in_the_right_order_is_silent(name):
    chex.assert_tree_shape_prefix(trace(RIGHT[name]), (N,))


@pytest.mark.release_except("decentralized")
@pytest.mark.parametrize("row", ONE_EACH, ids=ids(ONE_EACH))
def test_every_algorithm_knows_its_place_on_devices(row):
    tx = row.make(AXIS)
    other = chain(ADAM, tx) if row.placement == "gradient" else chain(tx, ADAM)
    if row.algorithm in ("adasum", "delayed_gradients"):  # defined in both places
        trace(other, devices=True)
    else:
        with pytest.raises(ValueError, match=f"^{row.algorithm}: it "):
            trace(other, devices=True)
    with jax.checking_leaks():
        trace(chain(optax.clip(1.0), row.chain(AXIS), optax.identity()), devices=True)


def test_a_custom_algorithm_knows_its_place(monkeypatch):
    monkeypatch.setattr(entries, "REGISTRY", {})

    @entries.algorithm("weight")
    def meet(*, axis_name):
        return stateless(lambda u, p: jax.lax.pmean(p + u, axis_name) - p)

    with pytest.raises(ValueError, match="^meet: it must come last"):
        trace(chain(meet(**ON), SGD))
    trace(chain(SGD, meet(**ON)))


@pytest.mark.parametrize(
    "algorithm", [MEAN, LOCAL, QADAM], ids=["mean", "local", "qadam"]
)
def test_neighbours_with_side_effects_are_called_once(algorithm, capsys):
    log, calls = [], 0

    def count(u, p):
        nonlocal calls
        calls += 1
        return u

    class Logger:
        def __call__(self, u, p):
            return log.append(u) or u

    def through_an_argument(u, state, params, *, into):
        return into.append(u) or u, state

    notes = (
        lambda u, p: log.append(u) or u,
        lambda u, p, log=log: log.append(u) or u,
        functools.partial(lambda log, u, p: log.append(u) or u, log),
        Logger(),
        Logger().__call__,
        count,
        lambda u, p: print("called") or u,
    )
    around = (
        *map(optax.stateless, notes),
        chain(
            optax.masked(optax.scale_by_schedule(lambda t: log.append(t) or 1), True)
        ),
        optax.GradientTransformationExtraArgs(lambda _: (), through_an_argument),
    )
    tx = chain(*around, algorithm, *around)

    def step(x):
        return tx.update(x, tx.init(x), x, into=log)[0], log

    jax.eval_shape(jax.vmap(step, axis_name=AXIS), jnp.ones((N, 3)))
    assert (len(log), calls, capsys.readouterr().out) == (14, 2, "called\n" * 2)


@pytest.mark.parametrize(
    "name",
    "self state new_state update_fns acc_grads _should_skip_update_fn".split(),
)
def test_valid_programs_run_whatever_optax_renames(name, monkeypatch):
    def renamed(thing):
        module = types.ModuleType("optax.renamed")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        source = inspect.getsource(inspect.getmodule(thing))
        exec(re.sub(rf"\b{name}\b", "another_name", source), vars(module))
        return getattr(module, thing.__name__)

    monkeypatch.setattr(optax, "MultiSteps", renamed(optax.MultiSteps))
    tx = optax.MultiSteps(renamed(chain)(optax.clip(1.0), MEAN, SGD), 2)
    chex.assert_tree_shape_prefix(trace(tx), (N,))


def test_update_keeps_its_name_and_signature():
    for tx in MEAN, LOCAL, QADAM:
        assert "init" in tx.init.__name__ and "update" in tx.update.__name__
        assert [*inspect.signature(tx.update).parameters][1:3] == ["state", "params"]


# --- wrappers: the result is that on the mean gradient, or a message names the cure ---


def by_ndim(tree):
    return jax.tree.map(lambda x: min(x.ndim, 2), tree)


def every_other(step, **_):
    return step % 2 == 0


RANK = {"galore": {"rank": 1}}  # these gradients have no further singular vectors
# Each takes the exchange, which is optax.identity() for the plain program.
WRAPPERS = {
    "named_chain": lambda m: optax.named_chain(("mean", m), ("step", ADAM)),
    "masked": lambda m: chain(optax.masked(m, MATRIX), optax.masked(m, VECTOR), ADAM),
    "partition with an empty group": lambda m: optax.partition(
        {0: chain(m, SGD), 1: chain(m, SGD), 2: chain(m, ADAM)}, by_ndim
    ),
    "selective_transform": lambda m: optax.selective_transform(
        chain(m, ADAM), freeze_mask=VECTOR
    ),
    "all frozen": lambda m: optax.selective_transform(chain(m, ADAM), freeze_mask=True),
    "freeze": lambda m: chain(optax.freeze(VECTOR), m, ADAM),
    "flatten": lambda m: optax.flatten(chain(m, ADAM)),
    "with_extra_args_support": lambda m: optax.with_extra_args_support(chain(m, ADAM)),
    "inject_hyperparams": lambda m: optax.inject_hyperparams(
        lambda rate: chain(m, optax.adam(rate))
    )(WARMUP),
    "MultiSteps": lambda m: optax.MultiSteps(chain(m, ADAM), 2),
    "before MultiSteps": lambda m: chain(
        m, optax.MultiSteps(ADAM, 2).gradient_transformation()
    ),
    "apply_every": lambda m: chain(m, optax.apply_every(2), SGD),
    "before apply_if_finite": lambda m: chain(m, optax.apply_if_finite(ADAM, 2)),
    "conditionally_mask": lambda m: optax.conditionally_mask(
        chain(m, ADAM), every_other
    ),
    "before conditionally_transform": lambda m: chain(
        m, optax.conditionally_transform(ADAM, every_other)
    ),
    "lookahead": lambda m: optax.lookahead(chain(m, ADAM), 2, 0.5),
    "lbfgs": lambda m: chain(m, optax.lbfgs(0.1, linesearch=None)),
    "polyak_sgd": lambda m: chain(m, optax.polyak_sgd()),
    "split_real_and_imaginary": lambda m: contrib.split_real_and_imaginary(
        chain(m, ADAM)
    ),
    "schedule_free": lambda m: contrib.schedule_free(chain(m, SGD), 0.1),
    "before mechanize": lambda m: chain(m, contrib.mechanize(ADAM, s_init=0.1)),
    "before sam": lambda m: chain(m, sam(SGD)),
    "reduce_on_plateau": lambda m: chain(m, SGD, contrib.reduce_on_plateau(patience=1)),
    "cocob": lambda m: chain(m, contrib.cocob()),
    "dog": lambda m: chain(m, contrib.dog()),
    "dowg": lambda m: chain(m, contrib.dowg()),
    **{
        name: lambda m, name=name: chain(
            m, getattr(contrib, name)(0.1, **RANK.get(name, {}))
        )
        for name in (
            *("acprop", "ademamix", "adopt", "dadapt_adamw", "galore", "madgrad"),
            *("momo", "momo_adam", "muon", "prodigy", "schedule_free_adamw"),
            *("schedule_free_sgd", "simplified_ademamix"),
        )
        if hasattr(contrib, name)  # older versions of optax lack some
    },
}


def train(tx, scale, start):
    """Take four steps with the gradient scale[0] x - scale[1]."""

    def step(carry, _):
        params, state = carry
        x = params.fast if isinstance(params, optax.LookaheadParams) else params
        grads = jax.tree.map(lambda x: scale[0] * x - scale[1], x)
        extra = {"value": jnp.float32(1)} if _takes_extras(tx) else {}
        updates, state = tx.update(grads, state, params, **extra)
        return (optax.apply_updates(params, updates), state), None

    return jax.lax.scan(step, (start, tx.init(start)), length=4)[0][0]


def _takes_extras(tx) -> bool:
    return isinstance(tx, optax.GradientTransformationExtraArgs)


def assert_equals_the_mean_gradient(make, exchange, start=PARAMS):
    scales = jnp.array([[0.5, 1.0], [1.0, -2.0], [3.0, 4.0], [1.5, 0.0]])

    @jax.jit
    def both():
        run = functools.partial(train, make(exchange), start=start)
        plain = train(make(optax.identity()), scales.mean(0), start)
        return jax.vmap(run, axis_name=AXIS)(scales), plain

    for rows, plain in zip(*map(jax.tree.leaves, both()), strict=True):
        np.testing.assert_allclose(rows, np.stack([plain] * N), atol=2e-3)


@pytest.mark.release_except("named_chain")
@pytest.mark.parametrize("name", WRAPPERS)
def test_a_wrapper_gives_the_result_of_the_mean_gradient(name):
    start = optax.LookaheadParams.init_synced(PARAMS) if name == "lookahead" else PARAMS
    assert_equals_the_mean_gradient(WRAPPERS[name], TRACKED, start)


def skipping(m):
    skip = optax.skip_not_finite
    return optax.MultiSteps(chain(m, SGD), 2, should_skip_update_fn=skip)


# The cures with "before" are rows of WRAPPERS; test_guards.py runs the others.
READING = {
    "mechanize": lambda m: contrib.mechanize(chain(m, ADAM)),
    "sam": lambda m: sam(chain(m, SGD)),
    "galore": lambda m: contrib.galore(0.1, rank=2, base_optimizer=m),
}
REFUSED = {
    "apply_if_finite": lambda m: optax.apply_if_finite(chain(m, SGD), 2),
    "MultiSteps that skips": skipping,
}


@pytest.mark.parametrize("name", [x for x in READING if hasattr(contrib, x)])
def test_a_wrapper_that_reads_the_local_gradient_is_refused(name):
    cure = rf"optax.chain\(gradient_allreduce\(...\), optax.contrib.{name}\("
    with pytest.raises(ValueError, match=cure):
        trace(chain(READING[name](MEAN)))


@pytest.mark.parametrize("name", REFUSED)
def test_a_wrapper_that_decides_on_each_worker_is_refused(name):
    with pytest.raises(ValueError, match=r"Use bagua_jax\.skip_not_finite"):
        trace(REFUSED[name](MEAN))


def test_lookahead_may_follow_an_algorithm_that_keeps_no_tree():
    def make(m):
        return chain(m, optax.lookahead(ADAM, 2, 0.5))

    start = optax.LookaheadParams.init_synced(PARAMS)
    assert_equals_the_mean_gradient(make, MEAN, start)
    with pytest.raises(ValueError, match=r"Put ef21 inside: optax\.lookahead"):
        assert_equals_the_mean_gradient(make, TRACKED, start)


@pytest.mark.release
def test_parameters_of_another_structure_are_refused_only_if_they_are_read():
    def step(tx, grads):  # as with a model of Equinox that was not filtered
        return tx.update(grads, tx.init(grads), grads | {"activation": jnp.tanh})[0]

    rows = jax.tree.map(lambda x: jnp.stack([x, 3 * x]), PARAMS)
    mean = jax.vmap(functools.partial(step, TRACKED), axis_name=AXIS)(rows)
    np.testing.assert_allclose(mean["b"][0], 2 * PARAMS["b"], rtol=1e-6)
    with pytest.raises(ValueError, match="dion: updates and params must have the same"):
        jax.vmap(functools.partial(step, alg.dion(**ON)), axis_name=AXIS)(rows)


def test_gradients_of_single_examples_are_aggregated_before_the_exchange():
    private = contrib.differentially_private_aggregate(1e9, 0.0, jax.random.key(0))

    def run(tx):
        step = lambda g: tx.update(g, tx.init(g[0]), g[0])[0]  # noqa: E731
        return jax.vmap(step, axis_name=AXIS)(jnp.arange(12.0).reshape(2, 3, 2))

    with pytest.raises(ValueError, match="differentially_private_aggregate before"):
        run(chain(MEAN, private))
    np.testing.assert_allclose(run(chain(private, MEAN)), [[5, 6]] * 2, rtol=1e-6)


# --- tree tools ---

WITH_HOLES = ("dion", "orth_dion", "streaming_diloco")  # None for some leaves


@pytest.mark.release_except("deep_squeeze*")
@pytest.mark.filterwarnings("ignore:.*does not apply your function")
@pytest.mark.parametrize("row", ONE_EACH, ids=ids(ONE_EACH))
def test_the_tree_tools_work_on_every_state(row):
    tx, specs = row.chain(AXIS), {"k": P("rows"), "b": P()}
    for dtypes in ("float32",) * 2, ("bfloat16",) * 2, ("bfloat16", "float32"):
        params = jax.tree.map(jnp.astype, PARAMS, dict(zip("kb", dtypes, strict=True)))
        state = jax.eval_shape(tx.init, params)
        found = optax.tree.map_params(
            tx, lambda _, s: s, state, specs, transform_non_params=lambda _: P()
        )
        assert jax.tree.structure(found) == jax.tree.structure(state)
        for x, spec in zip(*map(jax.tree.leaves, (state, found)), strict=True):
            if x.shape == (8, 6) and len(set(dtypes)) == 1:
                assert spec == P("rows") or row.algorithm in WITH_HOLES

    def tools(state):
        if optax.tree.get_all_with_path(state, "count"):
            state = optax.tree.set(state, count=jnp.int32(7))
        return optax.tree.where(True, state, optax.tree.zeros_like(state))

    chex.assert_trees_all_equal_shapes_and_dtypes(jax.eval_shape(tools, state), state)


def test_map_params_gives_the_remainders_of_narrow_parameters_their_specs():
    state = LOCAL.init(optax.tree.cast(PARAMS, jnp.bfloat16))
    found = optax.tree.map_params(LOCAL, lambda _, s: s, state, MATRIX)
    assert found.remainder == MATRIX


def test_map_params_says_which_trees_it_leaves_out():
    tx, specs = alg.dion(**ON), {"k": "rows", "b": "whole"}
    state = tx.init(PARAMS)
    with pytest.raises(ValueError, match="momentum, basis, others .* is_leaf="):
        optax.tree.map_params(tx, lambda _, spec: spec, state, specs)
    found = optax.tree.map_params(
        tx,
        lambda x, spec: None if x is None else spec,
        state,
        specs,
        is_leaf=lambda x: x is None,
    )
    assert found.momentum == {"k": "rows", "b": None}


# --- a pair of axis names ---


def test_a_pair_that_compresses_a_vmap_axis_warns_and_its_cure_saves_bytes():
    def sent(average):
        step = jax.pmap(jax.vmap(average, axis_name="batch"), axis_name="device")
        program = step.lower(np.ones((4, 2, 8192), np.float32)).compile()
        return wire.count(program).bytes_per_worker

    def bytegrad(*axes):
        tx = alg.bytegrad(axis_name=axes)
        return sent(lambda g: tx.update(g, tx.init(g))[0])

    plain = sent(lambda g: jax.lax.pmean(g, ("batch", "device")))
    with pytest.warns(UserWarning, match=r"Swap .*=\('device', 'batch'\)"):
        assert bytegrad("batch", "device") > plain
    assert bytegrad("device", "batch") < 0.3 * plain
