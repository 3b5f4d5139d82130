"""Separate calls of `offer`, `mean` and `merge` give the result of a compiled step."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import aggregators, compressors
from bagua_jax.averaging import averaging, merge
from bagua_jax.error_feedback import Memory

N, AXIS = 3, "workers"
KEY = jax.random.key(1)
MOVES = {
    "a": jax.random.normal(jax.random.key(2), (N, 70, 90)),
    "b": jax.random.normal(jax.random.key(3), (N, 41)),
    "empty": jnp.zeros((N, 0)),
}
CHOICES = {
    "exact": (None, {}),
    "random codes": (compressors.qsgd(8), {}),
    "errors that fade": (compressors.topk(0.1), {"memory": Memory(decay=0.9)}),
    "errors in bytes": (compressors.blockwise(4), {"memory": Memory(dtype="int8")}),
    "all messages at once": (
        compressors.topk(0.1),
        {"aggregator": aggregators.median_norm_clip(senders=True)},
    ),
}


def worker(tree, i):
    return jax.tree.map(lambda x: x[i], tree)


@pytest.mark.release
@pytest.mark.parametrize("name", CHOICES)
def test_separate_offer_and_mean_calls_match_the_compiled_average(name):
    """Run two exchanges, so that the second sends the residual of the first."""
    compressor, options = CHOICES[name]
    exchange = averaging(
        "test", compressor, AXIS, plan="all_gather", bucket_bytes=20_000, **options
    )

    @jax.jit
    def compiled(moves):
        def two(moves):
            kept, means = exchange.init(moves), []
            for k in range(2):
                key = jax.random.fold_in(KEY, k)
                mean, *kept = exchange.average(moves, *kept, key, jnp.array(k))
                means.append(mean)
            return means, kept[0]

        return jax.vmap(two, axis_name=AXIS)(moves)

    expected, expected_errors = compiled(MOVES)
    offer = jax.jit(exchange.offer)
    kept = [exchange.init(worker(MOVES, i)) for i in range(N)]
    for k in range(2):
        messages, key = [], jax.random.fold_in(KEY, k)
        for i in range(N):
            message, *kept[i] = offer(worker(MOVES, i), *kept[i], key, k, i)
            messages.append(message)
        mean = exchange.mean(messages, like=worker(MOVES, 0))
        for found, wanted in zip(
            *map(jax.tree.leaves, (mean, expected[k])), strict=True
        ):
            np.testing.assert_allclose(found, wanted[0], atol=1e-6)
    for i in range(N):
        own = jax.tree.leaves(kept[i][0])
        for found, wanted in zip(own, jax.tree.leaves(expected_errors), strict=True):
            np.testing.assert_allclose(found, wanted[i], atol=1e-5)


def test_mean_applies_the_weights_of_messages():
    """Messages can be weighted, for example by tokens, and their number can vary."""
    exchange = averaging("test", None, AXIS)
    like = worker(MOVES, 0)
    messages = [
        exchange.offer(worker(MOVES, i), *exchange.init(like), KEY, 0, i)[0]
        for i in range(N)
    ]
    mean = exchange.mean(messages, [1, 2, 5], like=like)
    expected = np.average(MOVES["a"], axis=0, weights=[1, 2, 5])
    np.testing.assert_allclose(mean["a"], expected, atol=1e-6)
    alone = exchange.mean(messages[:1], like=like)
    np.testing.assert_array_equal(alone["a"], MOVES["a"][0])


def test_merge_steps_the_outer_optimizer():
    """The first Nesterov step subtracts rate * (1 + momentum) * mean."""
    optimizer = optax.sgd(0.5, 0.9, nesterov=True)
    model, mean = jnp.full(2, 4.0), jnp.array([2.0, -1.0])
    state = optimizer.init(model)
    model, state = merge(model, state, mean, optimizer)
    np.testing.assert_allclose(model, 4 - 0.5 * 1.9 * mean, rtol=1e-6)


@pytest.mark.parametrize(
    ("combine", "words"),
    [
        (
            lambda rows: jnp.median(rows, axis=0),
            r"an array.*Rows.of\(rows\).each",
        ),
        (lambda rows: rows.mean(0), "takes an array"),
        (lambda rows: aggregators.Rows.of(rows).each(jnp.sum), r"the shape \(3,\)"),
        (lambda rows: len(0), "has no len"),  # pyright: ignore
    ],
)
def test_a_mistake_in_a_custom_aggregator_is_named(combine, words):
    aggregator = aggregators.Aggregator(combine, "mine", lambda n: 0)
    exchange = averaging("test", None, AXIS, aggregator=aggregator)

    def average(x):
        return exchange.average(x, *exchange.init(x), KEY, 0)[0]

    with pytest.raises((TypeError, ValueError), match=words):
        jax.eval_shape(jax.vmap(average, axis_name=AXIS), MOVES["b"])


def test_unsupported_plans_and_weights_are_refused():
    exchange = averaging("mine", compressors.minmax_uint8(), AXIS)
    x = jnp.ones(4)
    with pytest.raises(ValueError, match="mine: plan='scatter_reduce' .*'all_gather'"):
        exchange.offer(x, *exchange.init(x), KEY, 0, 0)
    robust = averaging("mine", None, AXIS, aggregator=aggregators.median())
    with pytest.raises(ValueError, match="mine: median.* takes no weights"):
        robust.mean([(x,), (x,)], [1, 2], like=x)


def test_a_version_with_too_few_messages_to_trim_takes_their_median():
    exchange = averaging("test", None, AXIS, aggregator=aggregators.trimmed_mean(0.25))
    moves = [jnp.full(3, x) for x in (1.0, 2.0, 1e9)]
    messages = [exchange.offer(x, *exchange.init(x), KEY, 0, 0)[0] for x in moves]
    np.testing.assert_array_equal(exchange.mean(messages, like=moves[0]), 2)
