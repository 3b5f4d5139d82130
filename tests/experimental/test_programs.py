"""A step split into several programs gives the same results and the same traffic.

Its exchanges run in separate programs.
"""

import functools
import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, compressors, primitives, wire, worker_local
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experimental.programs import split

N, STEPS = 4, 5
CASES = {  # algorithm, options, whether split and whole steps are bitwise equal
    "gradient_allreduce": ("gradient_allreduce", {}, True),
    "f16": ("compressed_mean", {"compressor": compressors.cast("float16")}, True),
    "bytegrad": ("bytegrad", {"bucket_bytes": 256, "error_feedback": "both"}, True),
    "qadam": ("qadam", {"learning_rate": 0.01, "warmup_steps": 2}, False),
    "decentralized": ("decentralized", {"topology": "one_peer_exponential"}, True),
    "local_sgd": ("local_sgd", {"local_steps": 2}, True),
    "powersgd": ("powersgd", {"rank": 2}, True),
}


def prepare(name):
    """Return the workers, the first state, the step and its specs."""
    algorithm, options, _ = CASES[name]
    workers, entry = Workers.devices(N), REGISTRY[algorithm]
    tx = entry.factory(axis_name="workers", **options)
    if not entry.is_optimizer:
        both = [tx, optax.sgd(0.1, momentum=0.9)]
        tx = optax.chain(*(both[::-1] if entry.own_params else both))

    def init():
        keys = jax.random.split(jax.random.key(0), 3)
        shapes = {"a": (8, 16), "b": (16,), "c": (16, 4)}
        params = {
            k: jax.random.normal(key, shape)
            for key, (k, shape) in zip(keys, shapes.items(), strict=True)
        }
        if entry.own_params:
            params = worker_local(params, "workers")
        return params, tx.init(params)

    def loss_fn(params, x):
        hidden = jnp.tanh(x @ params["a"] + params["b"][None])
        return jnp.mean((hidden @ params["c"] - x[:, :4]) ** 2)

    def step(state, x):
        params, inner = state
        loss, grads = jax.value_and_grad(loss_fn)(worker_local(params, "workers"), x)
        updates, inner = tx.update(grads, inner, params)
        return (optax.apply_updates(params, updates), inner), loss

    specs = (workers.specs(init), workers.spec)
    return workers, workers.spmd(init)(), step, specs


def batch(t):
    return np.random.default_rng(t).standard_normal((N, 5, 8)).astype(np.float32)


def raw(x):
    is_key = jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
    return np.asarray(jax.random.key_data(x) if is_key else x)


def require_same(name, a, b):
    """Compare bit for bit, or with a tolerance if XLA rounds this case differently."""
    assert a.sharding == b.sharding and a.dtype == b.dtype
    if CASES[name][2]:
        np.testing.assert_array_equal(raw(a), raw(b))
    else:
        np.testing.assert_allclose(raw(a), raw(b), rtol=1e-5, atol=1e-6)


# These cases split their all-to-alls into rounds of 10-byte messages.
IN_ROUNDS = [(name, 10) for name in ("f16", "bytegrad", "qadam")]


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "message_bytes", "donated"),
    [
        *((name, None, ()) for name in CASES),
        *((name, None, 0) for name in CASES),
        *((name, message_bytes, ()) for name, message_bytes in IN_ROUNDS),
    ],
)
def test_a_split_step_matches_the_unsplit_one_in_values_and_bytes(
    name, message_bytes, donated
):
    workers, state, step, specs = prepare(name)
    one = workers.spmd(step, in_specs=specs)
    many = split(
        workers,
        step,
        in_specs=specs,
        message_bytes=message_bytes,
        donate_argnums=donated,
    )
    expected, got, sent = state, jax.tree.map(jnp.copy, state), []
    for t in range(STEPS):
        if t >= STEPS - 2:  # the last two steps cover a whole period
            sent.append(many.count(got, batch(t)).bytes_per_worker)
        expected, expected_loss = one(expected, batch(t))
        got, loss = many(got, batch(t))
        pairs = zip(
            jax.tree.leaves((expected, expected_loss)),
            jax.tree.leaves((got, loss)),
            strict=True,
        )
        for a, b in pairs:
            require_same(name, a, b)
    counted = wire.count(one.lower(state, batch(0)).compile())
    assert np.mean(sent) == pytest.approx(counted.bytes_per_worker)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "donated"), [*((name, ()) for name in CASES), ("f16", 0)]
)
def test_a_loop_of_steps_matches_separate_calls(name, donated):
    workers, state, step, specs = prepare(name)
    turns = [batch(t) for t in range(4)]
    one = split(workers, step, in_specs=specs)
    many = split(
        workers,
        lambda state, batches: jax.lax.scan(step, state, batches),
        in_specs=specs,
        donate_argnums=donated,
    )
    expected, got, losses, counted = state, jax.tree.map(jnp.copy, state), [], 0
    for x in turns:
        counted += one.count(expected, x).bytes_per_worker
        expected, loss = one(expected, x)
        losses.append(loss)
    stacked = np.stack(turns, 1)
    assert many.count(got, stacked).bytes_per_worker == counted > 0
    got, losses_got = many(got, stacked)
    np.testing.assert_array_equal(losses_got, np.stack(losses, 1))
    for a, b in zip(*map(jax.tree.leaves, (expected, got)), strict=True):
        assert a.sharding == b.sharding and a.dtype == b.dtype
        np.testing.assert_array_equal(raw(a), raw(b))


@pytest.mark.release
def test_loop_iterations_share_programs():
    workers, state, step, specs = prepare("bytegrad")
    loop = lambda state, batches: jax.lax.scan(step, state, batches)  # noqa: E731
    many = split(workers, loop, in_specs=specs)
    programs = {}
    for turns in (4, 8):
        found = many.programs(state, np.stack([batch(0)] * turns, 1))
        programs[turns] = len(found), len({id(program.run) for program in found})
    assert programs[8][0] > 1.9 * programs[4][0]
    # Only two programs depend on the number of iterations: those that slice the batches
    # and stack the losses.
    assert programs[8][1] <= programs[4][1] + 2


def test_the_next_forward_pass_overlaps_with_the_last_exchange():
    workers = Workers.devices(N)
    tx = REGISTRY["compressed_mean"].factory(
        axis_name="workers",
        compressor=compressors.cast("float16"),
        plan="ring",
        error_feedback="none",
        bucket_bytes=4 * 64,
    )
    weights = [np.full((8, 8), 0.1, np.float32)] * 4  # one bucket per matrix

    def step(weights, x):
        def loss_fn(weights):
            y = x
            for w in weights:
                y = jnp.tanh(y @ w)
            return jnp.mean(y)

        loss, grads = jax.value_and_grad(loss_fn)(worker_local(weights, "workers"))
        updates, _ = tx.update(grads, tx.init(weights))
        return jax.tree.map(jnp.subtract, weights, updates), loss

    loop = lambda weights, xs: jax.lax.scan(step, weights, xs)  # noqa: E731
    xs = np.ones((N, 2, 3, 8), np.float32)
    many = split(workers, loop, (P(), workers.spec)).programs(weights, xs)
    gathers = [k for k, program in enumerate(many) if has(program, "all_gather")]
    assert len(gathers) == 2 * 4  # two steps of four buckets each
    (last,) = many[gathers[3]].makes
    is_read = next(k for k, program in enumerate(many) if last in program.reads)
    between = range(gathers[3], is_read)
    # Three of the four layers of the next step run before the last bucket is needed.
    assert sum(count_dots(many[k]) for k in between) == 3


def test_a_vector_is_packed_and_padded_by_one_program():
    workers = Workers.devices(N)
    tx = REGISTRY["bytegrad"].factory(axis_name="workers", block=None)

    def step(a, b):
        updates, _ = tx.update([a, b], tx.init([a, b]))
        return updates

    arguments = np.ones((N, 5), np.float32), np.ones((N, 6), np.float32)
    specs = (workers.spec, workers.spec)
    many = split(workers, step, specs).programs(*arguments)
    first = [program.kind for program in many].index("exchange")
    pack, encode = many[first - 2 : first]
    # 11 elements, padded to 12.
    assert [a.shape for a in encode.arguments] == [(N * 12,)]
    assert has(pack, "concatenate") and has(pack, "_pad")
    assert has(encode, "reduce[") and not has(encode, "_pad")


def has(program, name):
    return name in str(program.run.trace(*program.arguments).jaxpr)


def loop_backwards(x, rows):
    def turn(x, row):
        mean = primitives.c_fp_s(x * row["a"], axis_name="workers")
        return worker_local(mean + row["b"], "workers"), (jnp.sum(x), row["a"] - mean)

    return jax.lax.scan(turn, x, rows, reverse=True)


def loop_without_rows(x, rows):
    def turn(x, _):
        return worker_local(
            primitives.c_fp_s(x + 1, axis_name="workers"), "workers"
        ), {}

    return jax.lax.scan(turn, x, length=3)


def loop_that_counts(x, rows):
    def turn(k, x):
        scaled = x * k + rows["b"][k]
        return worker_local(primitives.c_fp_s(scaled, axis_name="workers"), "workers")

    return jax.lax.fori_loop(0, 3, turn, x)


def loop_in_a_loop(x, rows):
    def turn(x, row):
        x, sums = loop_backwards(x, {"a": rows["a"] * row["a"][None], "b": rows["b"]})
        return x, sums[0]

    return jax.lax.scan(turn, x, rows)


@pytest.mark.release_except("loop_in_a_loop")
@pytest.mark.parametrize(
    "loop", [loop_backwards, loop_without_rows, loop_that_counts, loop_in_a_loop]
)
def test_loops_are_unrolled_as_they_run(loop):
    workers = Workers.devices(N)
    rng = np.random.default_rng(0)
    x = rng.standard_normal((N, 5)).astype(np.float32)
    rows = {k: rng.standard_normal((N, 3, 5)).astype(np.float32) for k in "ab"}
    specs = (workers.spec, workers.spec)
    many = split(workers, loop, in_specs=specs)
    expected, got = workers.spmd(loop, in_specs=specs)(x, rows), many(x, rows)
    chex.assert_trees_all_close(got, expected, rtol=1e-6, atol=1e-6)
    turns = 9 if loop is loop_in_a_loop else 3
    kinds = [program.kind for program in many.programs(x, rows)]
    assert kinds.count("exchange") == turns


def test_a_long_scan_is_not_unrolled():
    workers = Workers.devices(N)

    def step(x):
        def turn(x, _):
            mean = primitives.c_fp_s(x, axis_name="workers")
            return x - worker_local(mean, "workers"), mean

        return jax.lax.scan(turn, 2 * x, length=33)

    x = np.arange(2.0 * N, dtype=np.float32).reshape(N, 2)
    many = split(workers, step, in_specs=workers.spec)
    assert [program.kind for program in many.programs(x)].count("exchange") == 1
    chex.assert_trees_all_equal(many(x), workers.spmd(step, workers.spec)(x))


def count_dots(program):
    return str(program.run.trace(*program.arguments).jaxpr).count("dot_general[")


@pytest.mark.release
def test_exchange_starts_before_the_backward_pass_ends():
    workers, state, step, specs = prepare("bytegrad")
    many = split(workers, step, in_specs=specs).programs(state, batch(0))
    first = [program.kind for program in many].index("exchange")
    dots = [count_dots(program) for program in many]
    assert sum(dots) == count_dots_of_one(workers, state, step, specs)
    assert 0 < sum(dots[:first]) < sum(dots)
    assert all(d == 0 for d, p in zip(dots, many, strict=True) if p.kind == "exchange")


def count_dots_of_one(workers, state, step, specs):
    text = str(workers.spmd(step, in_specs=specs).lower(state, batch(0)).as_text())
    return text.count("stablehlo.dot_general")


def test_arguments_are_not_copied_from_program_to_program():
    workers = Workers.devices(N)

    def step(row, same):
        product = row.reshape(-1) * worker_local(same, "workers")
        mean = primitives.c_fp_s(jnp.sum(product), axis_name="workers")
        return product + mean * row.reshape(-1) * worker_local(same, "workers")

    arguments = np.ones((N, 8, 16), np.float32), np.ones(128, np.float32)
    many = split(workers, step, in_specs=(workers.spec, P()))
    compiled = [
        program.run.lower(*program.arguments).compile().as_text()
        for program in many.programs(*arguments)
    ]
    assert len(compiled) == 3 and not any(" copy(" in text for text in compiled)
    np.testing.assert_array_equal(many(*arguments), np.full((N, 128), 129.0))


@pytest.mark.release
def test_reshapes_get_their_own_program_only_if_the_result_is_shared():
    """At most one program does nothing but reshape a vector."""
    workers, size = Workers.devices(N), 5000
    tx = REGISTRY["low_precision_decentralized"].factory(axis_name="workers")

    def steps(params, state, updates):
        def turn(carry, u):
            moved, state = tx.update(u, carry[1], carry[0])
            return (carry[0] + moved, state), ()

        return jax.lax.scan(turn, (params, state), updates)[0]

    params = np.zeros((N, size), np.float32)
    specs = (workers.spec, workers.specs(tx.init, params), workers.spec)
    many = split(workers, steps, in_specs=specs, donate_argnums=(0, 1))
    state = workers.spmd(tx.init, in_specs=(workers.spec,))(params)
    found = [
        re.search(
            r"ENTRY \S+ (.*) {",
            program.run.lower(*program.arguments).compile().as_text(),
        )[1]
        for program in many.programs(params, state, np.zeros((N, 3, size), np.float32))
    ]
    renames = rf"\(\S+ f32\[{size}\]\) -> f32\[1,{size}\]"
    assert sum(re.fullmatch(renames, each) is not None for each in found) <= 1


def whole_numbers():
    """Return a custom compressor whose decoding ends with a multiplication."""

    def compress(key, x, state):
        del key
        scale = jnp.max(jnp.abs(x)) / 100
        return (jnp.rint(x / scale).astype(jnp.int8), scale), state

    def decompress(payload, like):
        codes, scale = payload
        return codes.astype(like.dtype) * scale

    facts = compressors.CompressorFacts(
        "whole_numbers",
        unbiased=False,
        payload_bytes=lambda like: like.size + 4,
        source="none: for tests",
        delta=lambda d: 0.9,
        assumes="normal elements",
    )
    return compressors.Compressor(lambda x: (), compress, decompress, facts)


@pytest.mark.release
@pytest.mark.parametrize("size", [5_000, 70_000])
@pytest.mark.parametrize("in_parts", [False, True])
def test_low_precision_decentralized_replicas_match_their_source_workers(
    in_parts, size
):
    workers = Workers.devices(N)
    tx = REGISTRY["low_precision_decentralized"].factory(
        whole_numbers(), axis_name="workers"
    )
    params = np.zeros((N, size), np.float32)
    specs = (workers.spec, workers.specs(tx.init, params), workers.spec)
    state = workers.spmd(tx.init, in_specs=(workers.spec,))(params)
    parts, whole = functools.partial(split, workers), workers.spmd
    update = (parts if in_parts else whole)(tx.update, specs)
    for t in range(12):
        rng = np.random.default_rng(t)
        moves = rng.standard_normal((N, size)).astype(np.float32)
        updates, state = jax.block_until_ready(update(moves, state, params))
        params = params + np.asarray(updates)
    own, before, after = map(np.asarray, state.replicas)
    assert np.std(own) > 1
    np.testing.assert_array_equal(before, np.roll(own, 1, axis=0))
    np.testing.assert_array_equal(after, np.roll(own, -1, axis=0))


@pytest.mark.release
def test_only_donated_arguments_are_overwritten():
    workers, state, step, specs = prepare("gradient_allreduce")
    kept, given = (jax.tree.map(jnp.copy, state) for _ in range(2))
    split(workers, step, in_specs=specs)(kept, batch(0))
    assert not any(x.is_deleted() for x in jax.tree.leaves(kept))
    x = jnp.asarray(batch(0))
    many = split(workers, step, in_specs=specs, donate_argnums=(0,))
    many(given, x)
    assert all(x.is_deleted() for x in jax.tree.leaves(given[0])) and given[0]
    assert not x.is_deleted()


def test_the_input_of_an_exchange_is_not_overwritten():
    workers = Workers.devices(1)  # with one device, exchanges run on a thread

    def step(x):
        mean = primitives.c_fp_s(x, axis_name="workers")
        return 2 * x, 3 * mean

    many = split(workers, step, in_specs=workers.spec, donate_argnums=0)
    for k in range(20):
        x = jnp.full((1, 1000), 1.0 + k)
        double, mean = many(x)
        assert not x.is_deleted()
        np.testing.assert_array_equal(double, np.full((1, 1000), 2.0 + 2 * k))
        np.testing.assert_array_equal(mean, np.full(1000, 3.0 + 3 * k))


@pytest.mark.parametrize("wrong", [1, -1, (0, 3)])
def test_invalid_donate_argnums_are_refused(wrong):
    workers = Workers.devices(1)
    many = split(workers, lambda x: x, workers.spec, donate_argnums=wrong)
    with pytest.raises(ValueError, match="donate_argnums must be indices of the 1 arg"):
        many(jnp.ones((1, 3)))


def test_a_result_may_alias_an_argument():
    workers = Workers.devices(N)

    def step(x, y):
        mean = primitives.c_fp_s(x.reshape(-1), axis_name="workers")
        return mean, x.reshape(3, 2), worker_local(y, "workers"), y

    x, y = np.arange(6.0 * N).reshape(N, 2, 3), np.arange(2.0)
    many = split(workers, step, in_specs=(workers.spec, P()))
    mean, turned, local, same = many(x, y)
    np.testing.assert_array_equal(mean, x.reshape(N, 6).mean(0))
    np.testing.assert_array_equal(turned, x.reshape(N, 3, 2))
    np.testing.assert_array_equal(local, np.stack([y] * N))
    np.testing.assert_array_equal(same, y)


def test_a_thread_runs_exchanges_if_the_process_has_one_device():
    workers = Workers.devices(1)

    def step(x, y):
        doubled = 2 * primitives.c_fp_s(x, axis_name="workers")
        return doubled + y, primitives.c_fp_s(doubled * y, axis_name="workers")

    specs = (workers.spec, workers.spec)
    many = split(workers, step, in_specs=specs)
    x, y = np.float32([[1, 2]]), np.float32([[3, 4]])
    one = workers.spmd(step, in_specs=specs)(x, y)
    for a, b in zip(one, many(x, y), strict=True):
        np.testing.assert_array_equal(a, b)
    kinds = [program.kind for program in many.programs(x, y)]
    assert kinds.count("exchange") == 2


@pytest.mark.release_except("4-shape2")
@pytest.mark.parametrize("shape", [(N, 3, 7), (N, 16), (N, 5), (N, 1), (2 * N, 4)])
@pytest.mark.parametrize("message_bytes", [1, 4, 20, 32, 33, 10**6])
def test_a_chunked_all_to_all_gives_the_same_result_and_total_bytes(
    shape, message_bytes
):
    workers = Workers.devices(N)

    def step(x):
        return jax.lax.all_to_all(x, "workers", 0, 0, tiled=True)

    x = np.random.default_rng(0).standard_normal((N, *shape)).astype(np.float32)
    many = split(workers, step, workers.spec, message_bytes=message_bytes)
    expected = workers.spmd(step, workers.spec)(x)
    np.testing.assert_array_equal(many(x), expected)
    counted = many.count(x)
    assert counted.bytes_per_worker == x[0].nbytes * (N - 1) / N
    largest = max(c.bytes_sent for c in counted.collectives) / (N - 1)
    column = x.itemsize * shape[0] // N
    assert largest <= max(message_bytes, column)


def test_invalid_message_bytes_are_refused():
    with pytest.raises(ValueError, match="message_bytes must be an integer >= 1"):
        split(Workers.devices(N), lambda x: x, message_bytes=0)


def test_failure_of_an_exchange_reaches_the_caller():
    workers = Workers.devices(1)

    def step(x):
        return primitives.c_fp_s(x, axis_name="workers") + 1

    many = split(workers, step, in_specs=workers.spec)
    x = jnp.ones((1, 2))
    many(x)
    x.delete()
    with pytest.raises(RuntimeError, match="deleted"):
        many(x)


def test_simulated_workers_are_refused():
    with pytest.raises(ValueError, match=r"split: workers must be on devices"):
        split(Workers.simulate(2), lambda x: x)
    with pytest.raises(ValueError, match="one device each"):
        split(Workers.devices(2, shards={"model": 2}), lambda x: x)
