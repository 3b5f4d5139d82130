"""Draw the events of a run's life, and follow them in all three ways in.

Where the settings make an algorithm equal to plain training, the model of the run is
the plain optax loop. Otherwise it is the algorithm in NumPy. ``LIVES=300`` in the
environment draws that many runs for each case, with more numbers of workers.
"""

import dataclasses
import functools
import os
import signal
from unittest import mock

import jax
import numpy as np
import optax
import pytest
from flax import serialization
from hypothesis import settings, stateful
from hypothesis import strategies as st
from oracles import diloco as diloco_oracle
from stepping import half

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, saving

# A bad batch is reported in some later call; tests/training/local has that warning.
pytestmark = [
    pytest.mark.filterwarnings("ignore:.*not finite:RuntimeWarning"),
]

LIVES = int(os.environ.get("LIVES", 0))
COUNTS = (1, 2, 3, 8) if LIVES else (2, 3)
AXIS = "workers"
BASE = 4100
SIZE = BASE + 6
ROWS = 24
RATE = 0.2
LOCAL_STEPS = 2
SMALL_BUCKETS = 4096


def draw(seed, *rows):
    return np.random.default_rng(seed).standard_normal((*rows, SIZE), np.float32)


def tree(vector):
    return {"base": vector[..., :BASE], "head": vector[..., BASE:]}


def flat(params):
    return np.concatenate([params["base"], params["head"]], -1)


def loss_fn(params, batch):
    squares = jax.tree.map(lambda w, x: (w[None] - x) ** 2, params, tree(batch))
    return optax.tree.sum(squares) / (2 * len(batch))


@functools.cache
def optimizer(momentum, is_frozen):
    freeze = optax.masked(optax.set_to_zero(), {"base": is_frozen, "head": False})
    return optax.chain(optax.sgd(RATE, momentum), freeze)


def momentum_of(is_plain):
    return 0.0 if is_plain else 0.5  # a lost worker would take its momentum along


def diloco(is_plain):
    plain = {"local_steps": 1, "outer_learning_rate": 1.0, "outer_momentum": 0.0}
    options = plain if is_plain else {"local_steps": LOCAL_STEPS}
    return algorithms.diloco(axis_name=AXIS, bucket_bytes=SMALL_BUCKETS, **options)


def through_a_file(state):
    """Save and read without a target, which gives dicts with sorted keys."""
    return serialization.msgpack_restore(serialization.to_bytes(state))


def without(state, n, gone):
    """Drop the rows of lost workers; keys are stored as uint32."""

    def living(x):
        has_rows = x.shape[:1] == (n,) and (x.ndim, x.dtype) != (1, np.uint32)
        return np.delete(x, gone, 0) if has_rows else x

    return jax.tree.map(living, jax.device_get(state))


# --- the models ---


class PlainLoop:
    def __init__(self, x, n):
        self.x = x

    def step(self, batch, is_frozen):
        params = tree(self.x)
        tx = optimizer(0.0, is_frozen)
        if np.isfinite(batch).all():
            grads = jax.jit(jax.grad(loss_fn))(params, batch)
            self.x = self.x + flat(tx.update(grads, tx.init(params))[0])

    def load(self, x):
        self.x = x

    def edit(self, factors):
        self.x = self.x * factors

    def init_again(self):
        pass

    def resize(self, n, gone):
        pass


class InNumPy:
    """A state of rows [n, d], and SGD with momentum as the oracles take it."""

    @property
    def x(self):
        return self.state["x"]

    def init(self, x):
        return {"trace": np.zeros_like(x)}

    def gradients(self, batch):
        return self.x - batch.reshape(len(self.x), -1, SIZE).mean(1)

    def update(self, state, grads):
        is_good = np.isfinite(grads)
        trace = np.where(is_good, grads + 0.5 * state["trace"], state["trace"])
        moves = is_good & (np.arange(SIZE) >= BASE * self.is_frozen)
        return -RATE * trace * moves, {"trace": trace}

    def resize(self, n, gone):
        for name, rows in self.state.items():
            self.state[name] = np.tile(np.delete(rows, gone, 0).mean(0), (n, 1))


class ErrorFeedback(InNumPy):
    def __init__(self, x, n):
        rows = np.tile(x, (n, 1))
        self.state = {"x": rows, "error": 0 * rows} | self.init(rows)

    def step(self, batch, is_frozen):
        self.is_frozen = is_frozen
        if np.isfinite(batch).all():
            sent = (self.gradients(batch) + self.state["error"]) / 2
            move, inner = self.update(self.state, sent.mean(0))
            self.state = {"x": self.x + move, "error": sent} | inner

    def load(self, x):
        self.state["x"] = np.broadcast_to(x, self.x.shape)

    def edit(self, factors):
        self.load(self.x * factors)

    def init_again(self):
        self.__init__(self.x[0], len(self.x))


class DiLoCo(InNumPy):
    """As under ``local_training``: only a worker with a bad batch stands still."""

    def __init__(self, x, n):
        self.oracle = diloco_oracle.oracle(self, LOCAL_STEPS, 0.7, 0.9)
        self.state = self.oracle.init(np.tile(x, (n, 1)))
        self.count = 0

    def step(self, batch, is_frozen):
        self.is_frozen = is_frozen
        grads = self.gradients(batch)
        self.state = self.oracle.step(self.state, grads, self.count, None)
        self.count += 1

    def load(self, x):
        inner = {"trace": self.state["trace"]}
        self.state = self.oracle.init(np.broadcast_to(x, self.x.shape)) | inner
        self.count = 0

    def edit(self, factors):
        x = self.x * factors
        is_edited = (x != self.x).any(0)
        self.state["x"] = x
        self.state["theta"] = np.where(is_edited, x.mean(0), self.state["theta"])
        self.state["v"] = np.where(is_edited, 0, self.state["v"])

    def init_again(self):
        self.__init__(self.x.mean(0), len(self.x))


class ChainedDiLoCo(DiLoCo):
    """All workers skip a bad batch, and new weights get a new state."""

    def step(self, batch, is_frozen):
        if np.isfinite(batch).all():
            super().step(batch, is_frozen)

    def load(self, x):
        self.__init__(x, len(self.x))

    def edit(self, factors):
        self.load(self.x.mean(0) * factors)

    def init_again(self):
        apart = self.x
        super().init_again()
        self.state["x"] = apart


# --- the ways in ---


class Way:
    def __init__(self, x, n, is_plain):
        self.n = n
        self.is_plain = is_plain
        self.is_frozen = False
        self.state = self.start(x)

    def freeze(self, is_frozen):
        self.is_frozen = is_frozen

    def edit(self, factors):
        self.load(self.evaluate() * factors)

    def init_again(self):
        self.state = self.start(self.evaluate())

    def evaluate(self):
        return self.models().reshape(-1, SIZE).mean(0)

    def interrupt(self, batch):
        """Lose the result of a step; return whether the step counts."""
        state = self.state
        self.step(batch)
        self.state = state
        return False


@functools.cache
def chain_loop(n, is_plain, is_frozen):
    inner = optimizer(momentum_of(is_plain), is_frozen)
    tx = bagua_jax.skip_not_finite(optax.chain(inner, diloco(is_plain)), AXIS)

    def init(x):
        params = bagua_jax.worker_local(tree(x), AXIS)
        return params, tx.init(params)

    def step(state, batch):
        params, opt = state
        updates, opt = tx.update(jax.grad(loss_fn)(params, batch), opt, params)
        return optax.apply_updates(params, updates), opt

    inputs = (draw(0, n, ROWS // n),)
    return Workers.devices(n).loop(
        init, step, init_args=(draw(0),), inputs=inputs, donate=False
    )


class Chain(Way):
    oracle = ChainedDiLoCo

    @property
    def loop(self):
        return chain_loop(self.n, self.is_plain, self.is_frozen)

    def start(self, x):
        return self.loop.init(x)

    def models(self):
        return flat(self.state[0])

    def step(self, batch):
        rows = batch.reshape(self.n, -1, SIZE)
        self.state = jax.block_until_ready(self.loop.step(self.state, rows))

    def load(self, x):
        params, fresh = self.start(x)
        opt = self.state[1]
        has_momentum = not self.is_plain and optax.tree.get(opt, "count") > 0
        self.state = params, fresh if has_momentum else opt

    def init_again(self):
        """Each worker calls ``tx.init`` with its own weights."""
        params = self.state[0]
        _, fresh = self.start(draw(0))
        self.state = params, optax.tree.set(fresh, anchor=params)

    def restore(self):
        arrays = through_a_file(saving.to_arrays(self.state))
        self.state = saving.from_arrays(arrays, self.start(draw(0)))

    def resize(self, n, gone):
        self.n = n
        like = self.start(draw(0))
        self.state = bagua_jax.resize(
            self.state, self.loop.specs, like, workers=n, gone=gone
        )


@functools.cache
def exchanging(n, is_plain, is_frozen):
    workers = Workers.devices(n)
    tx = optax.apply_if_finite(optimizer(momentum_of(is_plain), is_frozen), 1000)
    exchange = algorithms.compressed_mean(
        compressors.identity() if is_plain else half(),
        axis_name=AXIS,
        plan="all_gather",
        error_feedback="worker",
        bucket_bytes=SMALL_BUCKETS,
    )

    @jax.jit
    def step(params, opt, kept, batch):
        take = bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange, state=kept)
        _, grads, kept = take(params, batch)
        updates, opt = tx.update(grads, opt, params)
        return optax.apply_updates(params, updates), opt, kept

    return tx, step, functools.partial(bagua_jax.exchange_state, exchange, workers)


class Exchange(Way):
    oracle = ErrorFeedback

    def parts(self):
        return exchanging(self.n, self.is_plain, self.is_frozen)

    def start(self, x):
        tx, _, make_state = self.parts()
        return tree(x), tx.init(tree(x)), make_state(tree(x))

    def models(self):
        return flat(self.state[0])

    def step(self, batch):
        _, step, _ = self.parts()
        rows = jax.NamedSharding(Workers.devices(self.n).mesh, jax.P(AXIS))
        params, opt = jax.device_get(self.state[:2])
        new = step(params, opt, self.state[2], jax.device_put(batch, rows))
        self.state = jax.block_until_ready(new)

    def load(self, x):
        self.state = tree(x), *self.state[1:]

    def restore(self):
        self.resize(self.n, [])

    def resize(self, n, gone):
        params, opt, kept = self.state
        saved = without(through_a_file(kept), self.n, gone)
        self.n = n
        *_, make_state = self.parts()
        self.state = params, opt, make_state(jax.device_get(params), saved=saved)


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Trainer:
    params: dict
    opt: tuple
    tx: optax.GradientTransformation = dataclasses.field(metadata={"static": True})
    total: jax.Array = np.float32(0)


@functools.cache
def local_step(n, is_plain, background):
    def train_step(state, batch, tracks=False):
        grads = jax.grad(loss_fn)(state.params, batch)
        updates, opt = state.tx.update(grads, state.opt)
        total = state.total + batch[:, 0].sum() if tracks else state.total
        return Trainer(optax.apply_updates(state.params, updates), opt, state.tx, total)

    return bagua_jax.local_training(
        train_step,
        diloco(is_plain),
        Workers.devices(n),
        params=lambda state: state.params,
        batch_axes=0,
        background=background,
        not_finite="undo",
    )


class Local(Way):
    oracle = DiLoCo
    background = False

    @property
    def local(self):
        return local_step(self.n, self.is_plain, self.background)

    @property
    def tx(self):
        return optimizer(momentum_of(self.is_plain), self.is_frozen)

    def start(self, x):
        first = Trainer(tree(x), self.tx.init(tree(x)), self.tx)
        return self.local.init(first, draw(0, ROWS))

    def models(self):
        return flat(self.state["each"].params)

    def evaluate(self):
        return flat(self.local.average(self.state).params)

    def step(self, batch):
        self.state = self.local(self.state, batch)

    def change(self, fields):
        self.state = self.local.replace(
            self.state, lambda s: dataclasses.replace(s, **fields(s))
        )

    def load(self, x):
        self.change(lambda s: {"params": tree(x)})

    def edit(self, factors):
        self.change(lambda s: {"params": optax.tree.mul(s.params, tree(factors))})

    def freeze(self, is_frozen):
        self.is_frozen = is_frozen
        self.change(lambda s: {"tx": self.tx})

    def interrupt(self, batch):
        def press_once(arrays):
            patch.stop()
            signal.raise_signal(signal.SIGINT)
            return jax.block_until_ready(arrays)

        handler = signal.signal(signal.SIGINT, signal.default_int_handler)
        patch = mock.patch("jax.block_until_ready", press_once)
        patch.start()
        try:
            with pytest.raises(KeyboardInterrupt):
                self.step(batch)
        finally:
            patch.stop()
            signal.signal(signal.SIGINT, handler)
        return True

    def restore(self):
        each = self.state["each"]
        arrays = {"params": each.params, "opt": each.opt, "total": each.total}
        saved = self.state | {"each": arrays}
        self.start(draw(0))
        self.state = self.local.replace(through_a_file(saved), lambda s: s)

    def resize(self, n, gone):
        saved = without(self.state, self.n, gone)
        self.n = n
        self.state = self.local.resize(saved, self.start(draw(0)))


class Background(Local):
    background = True


class Flagged(Local):
    """A flag turns a statistic on and off, and a restore is that of a new program."""

    tracks = False

    def step(self, batch):
        before = np.array(self.state["each"].total)
        self.state = self.local(self.state, batch, tracks=self.tracks)
        if np.isfinite(batch).all():
            added = self.tracks * batch[:, 0].reshape(self.n, -1).sum(1)
            total = np.broadcast_to(self.state["each"].total, self.n)
            np.testing.assert_allclose(total, before + added, atol=1e-4)

    def restore(self):
        local_step.cache_clear()
        super().restore()


# --- the events ---

SEEDS = st.integers(1, 99)


class Life(stateful.RuleBasedStateMachine):
    def __init__(self, way, is_plain):
        super().__init__()
        self.run = way(draw(0), 3, is_plain)
        self.model = (PlainLoop if is_plain else way.oracle)(draw(0), 3)

    def take(self, batch):
        self.run.step(batch)
        self.model.step(batch, self.run.is_frozen)

    @stateful.rule(seeds=st.lists(SEEDS, min_size=1, max_size=3))
    def step(self, seeds):
        for seed in seeds:
            self.take(draw(seed, ROWS))

    @stateful.rule(seed=SEEDS, bad=st.sampled_from([np.nan, np.inf]))
    def bad_batch(self, seed, bad):
        batch = draw(seed, ROWS)
        batch[slice(None) if self.run.is_plain else seed % ROWS] = bad
        self.take(batch)

    @stateful.rule(seed=SEEDS)
    def interrupt(self, seed):
        if self.run.interrupt(draw(seed, ROWS)):
            self.model.step(draw(seed, ROWS), self.run.is_frozen)

    @stateful.initialize(seed=SEEDS)
    def load_pretrained(self, seed):
        self.load(seed)

    @stateful.rule(seed=SEEDS)
    def load(self, seed):
        self.run.load(draw(seed))
        self.model.load(draw(seed))

    @stateful.rule(seed=SEEDS)
    def edit(self, seed):
        factors = np.random.default_rng(seed).choice(np.float32([0, 0.5, 1]), SIZE)
        self.run.edit(factors)
        self.model.edit(factors)

    @stateful.rule(seed=SEEDS)
    def reset_the_optimizer(self, seed):
        self.run.init_again()
        self.model.init_again()
        self.step([seed])

    @stateful.precondition(lambda self: isinstance(self.run, Flagged))
    @stateful.rule()
    def turn_the_flag(self):
        self.run.tracks = not self.run.tracks

    @stateful.rule()
    def freeze_or_thaw(self):
        self.run.freeze(not self.run.is_frozen)

    @stateful.rule()
    def evaluate(self):
        mean = self.model.x.reshape(-1, SIZE).mean(0)
        np.testing.assert_allclose(self.run.evaluate(), mean, atol=1e-4)

    @stateful.rule()
    def save_and_restore(self):
        self.run.restore()

    @stateful.rule(n=st.sampled_from(COUNTS))
    def resize(self, n):
        if n != self.run.n:
            self.run.resize(n, [])
            self.model.resize(n, [])

    @stateful.precondition(lambda self: self.run.n > 1)
    @stateful.rule(seed=SEEDS)
    def replace_a_lost_worker(self, seed):
        gone = [seed % self.run.n]
        self.run.resize(self.run.n, gone)
        self.model.resize(self.run.n, gone)

    @stateful.invariant()
    def all_workers_have_the_right_model(self):
        found, right = np.broadcast_arrays(self.run.models(), self.model.x)
        np.testing.assert_allclose(found, right, atol=1e-4, equal_nan=False)

    def teardown(self):
        """End with a round, which shows what the last events did to the state."""
        self.step(range(LOCAL_STEPS))
        self.all_workers_have_the_right_model()


@pytest.mark.release
@pytest.mark.filterwarnings(  # true of these runs, and not what they test
    "ignore:local_training. the steps have waited",
    "ignore:replace. weights were edited",
    "ignore:local_training. params= selects arrays that the step does not train",
)
@pytest.mark.parametrize(
    ("way", "model"),
    [
        *((way, "plain loop") for way in (Chain, Exchange, Local)),
        *((way, "oracle") for way in (Chain, Exchange, Local, Background)),
        pytest.param(Flagged, "oracle", marks=pytest.mark.release),
    ],
)
def test_a_run_equals_its_model_after_any_events(way, model):
    stateful.run_state_machine_as_test(
        lambda: Life(way, model == "plain loop"),
        settings=settings(
            max_examples=LIVES or 8,
            stateful_step_count=20,
            derandomize=True,
            phases=["generate"],  # to shrink a life takes minutes
        ),
    )
