"""A worker computes what the plain step would compute if all workers had its rows.

The oracle is the plain step on n copies of a worker's rows.
"""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.experimental import pallas as pl
from jax.flatten_util import ravel_pytree
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from local_steps import draw, make_mesh, put, wrap

import bagua_jax
from bagua_jax import Workers
from bagua_jax._internal.jaxprs import forms
from bagua_jax.algorithms import local_sgd
from bagua_jax.compressors import identity
from bagua_jax.training._rows.law import Lawful, Traces
from bagua_jax.training._rows.shards import Team

EVERY_STEP = local_sgd(axis_name="data", local_steps=1)
W = draw(5, 5) / 2
KEY = jax.random.key(0)
N = 3


def errors(w, x):
    return ((jnp.tanh(x @ w) - 0.3) ** 2).sum(-1)


def labels(x):
    return x.argmax(-1)


def descent(loss):
    """A step that returns no loss, so that only its backward pass is used."""

    def step(state, x):
        grad = jax.grad(loss)(state["params"], x)
        return {"params": state["params"] - 0.1 * grad}, None

    return step


def off(new, right, old):
    """The relative error of a state's change."""
    flat = lambda tree: ravel_pytree(jax.tree.map(np.float32, tree))[0]  # noqa: E731
    change = np.linalg.norm(flat(right) - flat(old))
    return np.linalg.norm(flat(new) - flat(right)) / change


def on_copies(plain, state, own, n=N, **options):
    step = wrap(plain, n, EVERY_STEP, noise="equal", **options)
    return step.average(step(state, np.concatenate([own] * n))[0])


def lawful(own, whole, n):
    divided = [None] * (len(whole.in_avals) - 1) + [0]
    traces = Traces(whole, lambda: own, lambda: None, divided)
    return Lawful(traces, Team(n), len(whole.out_avals)).jaxpr


def in_a_loop(w, x):
    return lax.fori_loop(0, len(x), lambda i, total: total + errors(w, x[i]), 0.0)


def counted_in_a_loop(w, x):
    def add(carry, row):
        total, count, largest = carry
        is_used = row[0] > -1
        total = lax.cond(is_used, lambda: total + errors(w, row), lambda: total)
        return (total, count + 1, jnp.maximum(largest, row.max())), None

    (total, count, largest), _ = lax.scan(add, (1.0, 0, 0.0), x)
    return total * largest / count


def two_towers(w, x):
    chosen, rejected = jnp.split(errors(w, jnp.concatenate([x, x[:, ::-1]])), 2)
    return -jax.nn.log_sigmoid(chosen - rejected).mean()


def three_parts(w, x):
    found, size = errors(w, jnp.concatenate([x, -x, 2 * x])), len(x)
    return (found[:size] * found[2 * size :]).sum() + found[size : 2 * size].mean()


def real_and_fake(w, x):
    is_real = jnp.concatenate([jnp.ones(len(x)), jnp.zeros(len(x))])
    return ((errors(w, jnp.concatenate([x, -x])) - is_real) ** 2).sum()


def time_major(w, x):
    def cell(h, column):
        return (jnp.tanh(h @ w + column[:, None]),) * 2

    return lax.scan(cell, jnp.zeros_like(x), x.T)[1].reshape(-1, 5)[:, 0].sum()


def clipped_by_example(w, x):
    each = jax.vmap(jax.grad(errors), (None, 0))(lax.stop_gradient(w), x)
    return (w * optax.per_example_global_norm_clip([each], 0.5)[0][0]).sum()


def converging(w, x):
    def halve(carry):
        return carry[0] + 1, carry[1] / 2

    steps, _ = lax.while_loop(lambda c: c[1] > 1, halve, (0, abs(x).sum()))
    return steps * errors(w, x).mean()


def by_a_kernel(w, x):
    def double(x_ref, out_ref):
        out_ref[...] = 2 * x_ref[...]

    shape = jax.ShapeDtypeStruct(x.shape, x.dtype)
    return errors(w, pl.pallas_call(double, shape, interpret=True)(x)).sum()


def summed_by_a_kernel(w, x):
    def add(x_ref, out_ref):
        out_ref[...] = x_ref[...].sum(0)

    shape = jax.ShapeDtypeStruct((5,), x.dtype)
    return errors(w, pl.pallas_call(add, shape, interpret=True)(x))


def by_a_callback(w, x):
    return errors(w, jax.pure_callback(np.sin, x, x, vmap_method="sequential")).sum()


@jax.custom_vjp
def clipped_gradient(x):
    return x


clipped_gradient.defvjp(lambda x: (x, None), lambda _, g: (g.clip(-0.02, 0.02),))

LAWFUL = {
    "sum": lambda w, x: errors(w, x).sum(),
    "built-in size": lambda w, x: errors(w, x).sum() / (2 * 18),
    "prior": lambda w, x: errors(w, x).mean() + (w**2).sum() / len(x),
    "dot": lambda w, x: errors(w, x) @ errors(w, x),
    "norm": lambda w, x: jnp.linalg.norm(x @ w),
    "masked": lambda w, x: jnp.mean(errors(w, x), where=x[:, 0] > -9),
    "guarded": lambda w, x: errors(w, x).sum() / jnp.maximum((x > 0).sum(), 7),
    "variance": lambda w, x: (x @ w).var(ddof=1),
    "normalized": lambda w, x: errors(w, x - (x @ w).mean(0)[None] / 2).mean(),
    "maximum": lambda w, x: errors(w, x).max(),
    "logsumexp": lambda w, x: jax.nn.logsumexp(errors(w, x)),
    "root of the size": lambda w, x: errors(w, x).sum() / np.sqrt(len(x)),
    "power of the size": lambda w, x: errors(w, x).sum() * (w[0, 0] + 1) ** len(x),
    "size in an array": lambda w, x: errors(w, x) @ np.full(len(x), 1 / len(x), "f"),
    "ones": lambda w, x: errors(w, x).sum() / jnp.ones(len(x)).sum(),
    "own label": lambda w, x: (x @ w)[jnp.arange(len(x)), labels(x)].sum(),
    "NumPy's arange": lambda w, x: (x @ w)[np.arange(len(x)), labels(x)].mean(),
    "own column": lambda w, x: (x @ w).at[jnp.arange(len(x)), 0].set(0).sum(),
    "take along": lambda w, x: jnp.take_along_axis(x @ w, labels(x)[:, None], 1).sum(),
    "embedding": lambda w, x: (w[labels(x)] ** 2).sum(),
    "segments": lambda w, x: (jax.ops.segment_sum(x @ w, labels(x), 5) ** 2).sum(),
    "class weights": lambda w, x: (
        errors(w, x) / jnp.bincount(labels(x), length=5)[labels(x)]
    ).sum(),
    "sorted features": lambda w, x: jnp.sin(jnp.sort(x @ w, 1).cumsum(1)).sum(),
    "repeated": lambda w, x: errors(w, jnp.repeat(x, 2, 0)).sum(),
    "tiled": lambda w, x: errors(w, jnp.tile(x, (2, 1))).sum(),
    "flattened": lambda w, x: (x @ w).reshape(-1).reshape(len(x), 5)[:, 1].sum(),
    "squeezed": lambda w, x: ((x @ w[:, :1]).squeeze() * x[:, 0]).sum(),
    "lax.map": lambda w, x: lax.map(lambda row: errors(w, row), x).sum(),
    "fori_loop": in_a_loop,
    "counted in a loop": counted_in_a_loop,
    "two towers": two_towers,
    "three parts": three_parts,
    "real and fake": real_and_fake,
    "time major": time_major,
    "clipped by example": clipped_by_example,
    "while_loop": converging,
    "cond": lambda w, x: lax.cond(
        x.sum() < 99, lambda: errors(w, x).sum(), lambda: errors(w, x).mean()
    ),
    "checkpoint": jax.checkpoint(lambda w, x: errors(w, x).sum()),
    "custom gradient": lambda w, x: errors(w, clipped_gradient(x @ w)).mean(),
    "solve": lambda w, x: jnp.linalg.solve(w + 3 * np.eye(5, dtype="f"), x.T).sum(),
    "covariance": lambda w, x: jnp.linalg.slogdet(w + x.T @ x + 3 * jnp.eye(5))[1],
    "kernel": by_a_kernel,
    "summed by a kernel": summed_by_a_kernel,
    "callback": by_a_callback,
    "subtracted": lambda w, x: (
        jnp.ones(5).at[labels(x)].subtract(errors(w, x)) ** 2
    ).sum(),
    "any by a product": lambda w, x: (
        errors(w, x).mean() * ((x[:, 0] > -9) @ (x[:, 1] < 9))
    ),
    "error_if": lambda w, x: errors(w, eqx.error_if(x, x > 99, "large")).sum(),
    "unused sort": lambda w, x: (jnp.sort(x, 0), errors(w, x).sum())[1],
}


def sliced_micro_batches(w, x):
    size = len(x) // 2

    def add(i, total):
        return total + errors(w, lax.dynamic_slice_in_dim(x, i * size, size)).sum()

    return lax.fori_loop(0, 2, add, 0.0)


def indexed_micro_batches(w, x):
    parts = x.reshape(2, -1, 5)
    return lax.fori_loop(0, 2, lambda i, s: s + errors(w, parts[i]).mean(), 0.0)


IN_GROUPS = {
    "scanned": lambda w, x: lax.map(lambda p: errors(w, p), x.reshape(2, -1, 5)).sum(),
    "mapped": lambda w, x: jax.vmap(errors, (None, 0))(w, x.reshape(2, -1, 5)).mean(),
    "of two rows": lambda w, x: lax.map(
        lambda part: errors(w, part).mean(), x.reshape(-1, 2, 5)
    ).sum(),
    "neighbours": lambda w, x: jnp.diff(errors(w, x).reshape(-1, 2)).sum(),
    "sliced": sliced_micro_batches,
    "indexed": indexed_micro_batches,
    "windows of two rows": lambda w, x: lax.fori_loop(
        0,
        len(x) // 2,
        lambda i, s: s + errors(w, lax.dynamic_slice_in_dim(x, 2 * i, 2)).sum(),
        0.0,
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("rows", [1, 2, 7])
@pytest.mark.parametrize("name", LAWFUL)
def test_a_step_keeps_its_meaning(name, rows):
    plain, state, own = descent(LAWFUL[name]), {"params": W}, draw(rows, 5)
    right = jax.jit(plain)(state, np.concatenate([own] * N))[0]
    assert off(on_copies(plain, state, own), right, state) < 1e-4


def of_one_size(loss, size):
    def checked(w, x):
        assert len(x) == size
        return loss(w, x)

    return checked


# Without another trace, nothing shows that a loop counts the rows.
COUNTING = {"fori_loop", "sliced", "indexed", "windows of two rows"}


@pytest.mark.release_except("own label-1", "time major-2", "two towers-2")
@pytest.mark.parametrize("rows", [1, 2, 5])  # with 5, a worker's rows are like w
@pytest.mark.parametrize("name", [x for x in LAWFUL if x not in COUNTING])
def test_a_step_that_accepts_only_the_whole_batch_keeps_its_meaning(name, rows):
    plain = descent(of_one_size(LAWFUL[name], N * rows))
    state, own = {"params": W}, draw(rows, 5)
    right = jax.jit(plain)(state, np.concatenate([own] * N))[0]
    assert off(on_copies(plain, state, own), right, state) < 1e-4


@pytest.mark.release
@pytest.mark.parametrize("name", [x for x in IN_GROUPS if x not in COUNTING])
def test_micro_batches_of_one_size_keep_their_meaning(name):
    plain = descent(of_one_size(IN_GROUPS[name], 32))
    state, own = {"params": W}, draw(8, 5)
    right = jax.jit(plain)(state, np.concatenate([own] * 4))[0]
    assert off(on_copies(plain, state, own, 4), right, state) < 1e-4


@pytest.mark.release
@pytest.mark.parametrize("rows", [2, 8])
@pytest.mark.parametrize("name", IN_GROUPS)
def test_micro_batches_keep_their_meaning(name, rows):
    plain, state, own = descent(IN_GROUPS[name]), {"params": W}, draw(rows, 5)
    right = jax.jit(plain)(state, np.concatenate([own] * 4))[0]
    assert off(on_copies(plain, state, own, 4), right, state) < 1e-4


def stratified(w, x):
    size = len(x)
    times = jax.random.uniform(KEY, (size,), maxval=3 / size)
    return (errors(w, x) * (times + 3 / size * jnp.arange(size))).mean()


def with_a_key_for_each_row(w, x):
    keys = jax.vmap(jax.random.fold_in, (None, 0))(KEY, jnp.arange(len(x)))
    return errors(w, x + jax.vmap(jax.random.normal)(keys)[:, None]).mean()


def weighted(times):
    return lambda w, x: (errors(w, x) * times(len(x))).mean()


AS_WRITTEN = {
    "dropout": weighted(lambda size: 0.5 + jax.random.bernoulli(KEY, 0.5, (size,))),
    "offsets": weighted(lambda size: (0.1 + jnp.arange(size) / size) % 1),
    "jittered": weighted(
        lambda size: (jnp.arange(size) + jax.random.uniform(KEY, (size,))) / size
    ),
    "linspace": weighted(lambda size: 1 + jnp.linspace(0, 1, size)),
    "stratified": stratified,
    "a key for each row": with_a_key_for_each_row,
}


@pytest.mark.release
@pytest.mark.parametrize("rows", [1, 2, 6])
@pytest.mark.parametrize("name", AS_WRITTEN)
def test_noise_covers_its_whole_range_on_each_worker(name, rows):
    if (name, rows) == ("linspace", 1):
        rows = 3  # NumPy has a special case for one point
    plain, state, own = descent(AS_WRITTEN[name]), {"params": W}, draw(rows, 5)
    assert (
        off(on_copies(plain, state, own), jax.jit(plain)(state, own)[0], state) < 1e-5
    )


def halves(w, x):
    return errors(w, x).reshape(2, -1)


def momentum_over_rows(w, x):
    return lax.scan(lambda m, row: (0.9 * m + errors(w, row), None), 0.0, x)[0]


def next_row(w, x):
    add = lambda i, total: total + errors(w, x[i] - x[i + 1])  # noqa: E731
    return lax.fori_loop(0, len(x), add, 0.0)


def in_windows(count, size):
    def loss(w, x):
        def add(i, total):
            rows = lax.dynamic_slice_in_dim(x, i * size(len(x)), size(len(x)))
            return total + errors(w, rows).sum()

        return lax.fori_loop(0, count(len(x)), add, 0.0)

    return loss


def weighted_in_a_loop(w, x):
    parts = jnp.array([1.0, -1.0]), halves(w, x)
    return lax.map(lambda part: part[0] * part[1].mean(), parts).sum()


def into_a_ref_in_a_loop(w, x):
    total = jax.new_ref(0.0)

    def add(row):
        total[...] += row.sum()

    lax.map(add, x)
    return errors(w, x).mean() * total[...]


def into_a_ref_by_labels(w, x):
    totals = jax.new_ref(jnp.zeros(5))
    jax.ref.addupdate(totals, labels(x), x[:, 0])
    return errors(w, x).mean() * totals[...].sum()


MEETING = {
    "built-in windows": in_windows(lambda rows: 9, lambda rows: 2),
    "windows of a worker": in_windows(lambda rows: 3, lambda rows: 2),
    "half of the windows": in_windows(lambda rows: 1, lambda rows: rows // 2),
    "half of the rows": in_windows(lambda rows: rows // 2, lambda rows: 1),
    "halves, weighted in a loop": weighted_in_a_loop,
    "halves, set": weighted(lambda size: jnp.zeros(size).at[: size // 2].set(1)),
    "first rows, set": weighted(lambda size: jnp.zeros(size).at[:2].set(1)),
    "applied for each row": lambda w, x: (
        w[0] @ jnp.ones(5).at[labels(x)].apply(jnp.sin)
    ),
    "ref in a loop": into_a_ref_in_a_loop,
    "ref by labels": into_a_ref_by_labels,
    "halves": lambda w, x: jnp.subtract(*jnp.split(errors(w, x), 2)).mean(),
    "first half": lambda w, x: errors(w, x[: len(x) // 2]).mean(),
    "halves, reshaped": lambda w, x: (halves(w, x)[0] * halves(w, x)[1]).mean(),
    "halves, unpacked": lambda w, x: jnp.subtract(*halves(w, x)).mean(),
    "halves, reduced": lambda w, x: jax.nn.logsumexp(halves(w, x), 0).mean(),
    "halves, weighted": lambda w, x: halves(w, x).mean(1) @ jnp.array([1.0, 0.1]),
    "halves, mapped": lambda w, x: lax.map(jnp.mean, halves(w, x))[0],
    "halves by a mask": weighted(lambda size: jnp.arange(size) < size // 2),
    "halves by signs": weighted(lambda size: jnp.repeat(jnp.array([1, -1]), size // 2)),
    "halves by NumPy": weighted(lambda size: np.repeat([1, -1], size // 2)),
    "halves, joined": weighted(
        lambda size: jnp.concatenate([jnp.ones(size // 2), jnp.zeros(size // 2)])
    ),
    "padding": weighted(lambda size: jnp.arange(size) < 5),
    "recency": weighted(lambda size: 0.9 ** jnp.arange(size)),
    "table by place": weighted(lambda size: jnp.linspace(0, 1, 99)[:size]),
    "every other": lambda w, x: errors(w, x[::2] - x[1::2]).mean(),
    "first row": lambda w, x: errors(w, x - x[:1]).mean(),
    "differences": lambda w, x: jnp.diff(errors(w, x)).sum(),
    "reversed": lambda w, x: errors(w, x + x[::-1]).mean(),
    "rolled": lambda w, x: errors(w, x + jnp.roll(x, 1, 0)).mean(),
    "shuffled": lambda w, x: errors(w, x + jax.random.permutation(KEY, x)).mean(),
    "drawn rows": lambda w, x: errors(
        w, x[jax.random.randint(KEY, (len(x),), 0, len(x))]
    ).mean(),
    "edges": lambda w, x: errors(w, x[labels(x)]).mean(),
    "messages": lambda w, x: errors(w, x.at[labels(x)].add(x)).mean(),
    "contrastive": lambda w, x: jax.nn.logsumexp(x @ w @ x.T, 1).mean(),
    "contrastive, in a loop": lambda w, x: lax.map(
        lambda row: jax.nn.logsumexp(x @ w @ row), x
    ).mean(),
    "queue": lambda w, x: errors(w, jnp.concatenate([x, W])).mean(),
    "median": lambda w, x: jnp.median(errors(w, x)),
    "hardest": lambda w, x: lax.top_k(errors(w, x), 2)[0].mean(),
    "argmax": lambda w, x: w.ravel()[errors(w, x).argmax()],
    "product": lambda w, x: errors(w, x).prod(),
    "cumulative": lambda w, x: errors(w, x).cumsum().mean(),
    "smoothed": lambda w, x: jnp.convolve(errors(w, x), jnp.ones(3), "same").max(),
    "spectrum": lambda w, x: abs(jnp.fft.fft(errors(w, x))).sum(),
    "singular values": lambda w, x: jnp.linalg.svdvals(x @ w).sum(),
    "momentum": momentum_over_rows,
    "last row": lambda w, x: lax.scan(lambda _, r: (errors(w, r), None), 0.0, x)[0],
    "next row": next_row,
    "python loop": lambda w, x: sum(errors(w, row) for row in x),
}


@pytest.mark.release
@pytest.mark.parametrize("name", MEETING)
def test_rows_that_meet_are_refused_with_the_users_line(name):
    step = wrap(descent(MEETING[name]), N, EVERY_STEP, noise="equal")
    for _ in range(2):
        with pytest.raises(ValueError, match=r'test_law.py:\d+.*written_for="worker"'):
            step({"params": W}, draw(6 * N, 5))


@pytest.mark.release_except("rolled")
@pytest.mark.parametrize("name", [x for x in MEETING if x != "queue"])
def test_a_built_in_size_hides_no_meeting(name):
    step = wrap(
        descent(of_one_size(MEETING[name], 6 * N)), N, EVERY_STEP, noise="equal"
    )
    with pytest.raises(ValueError, match="may meet only in sums"):
        step.init({"params": W}, draw(6 * N, 5))


def test_a_length_that_the_workers_cannot_divide_runs_on_copies_with_a_warning():
    plain = descent(of_one_size(MEETING["queue"], 2 * N))
    state, own = {"params": W}, draw(2, 5)
    with pytest.warns(UserWarning, match=r"dot_general at \S+test_law.py.*3 times"):
        found = on_copies(plain, state, own)
    assert off(found, plain(state, np.concatenate([own] * N))[0], state) < 1e-5


@pytest.mark.parametrize("name", ["rolled", "contrastive", "edges", "first row"])
def test_one_row_for_each_worker_hides_no_meeting(name):
    with pytest.raises(ValueError, match='written_for="worker"'):
        on_copies(descent(MEETING[name]), {"params": W}, draw(1, 5))


def test_a_step_for_one_worker_runs_as_written():
    loss = lambda w, x: MEETING["contrastive"](w, x) + errors(w, x).sum()  # noqa: E731
    plain, state, own = descent(loss), {"params": W}, draw(4, 5)
    found = on_copies(plain, state, own, written_for="worker")
    assert off(found, jax.jit(plain)(state, own)[0], state) < 1e-5


def test_a_state_that_is_replicated_for_pmap_is_refused():
    step = wrap(descent(LAWFUL["sum"]), N, EVERY_STEP, written_for="pmap")
    with pytest.raises(ValueError, match="Do not replicate it"):
        step({"params": np.stack([W] * N)}, draw(N, 4, 5))
    step({"params": W}, draw(N, 4, 5))


def test_a_batch_between_the_parts_of_the_state_gets_a_cure():
    def plain(params, x, moments):
        return {"params": params["params"] - errors(W, x).mean()}, moments

    step = wrap(plain, N, EVERY_STEP, params=lambda s: s[0])
    with pytest.raises(ValueError, match="parts of the state first"):
        step(({"params": W}, {"count": np.int32(0)}), draw(2 * N, 5))


def test_a_step_that_accepts_only_a_workers_rows_runs_as_written():
    plain = descent(lambda w, x: errors(w, x.reshape(4, 5)).sum())
    state, own = {"params": W}, draw(4, 5)
    assert off(on_copies(plain, state, own), plain(state, own)[0], state) < 1e-5


class Network(nn.Module):
    @nn.compact
    def __call__(self, images):
        h = nn.BatchNorm(use_running_average=False)(nn.Conv(4, (3, 3))(images))
        h = nn.max_pool(nn.Conv(4, (3, 3), feature_group_count=4)(nn.relu(h)), (2, 2))
        h = nn.avg_pool(h, (2, 2)).reshape(len(h), -1, 4)
        h = nn.remat(nn.MultiHeadAttention)(2)(nn.LayerNorm()(h))
        return nn.RNN(nn.GRUCell(4))(h)[:, -1]


@pytest.mark.quick
@pytest.mark.parametrize("n", [3, 8])
def test_a_step_with_only_means_stays_as_it_was_traced(n):
    def trace(rows):
        images = jax.ShapeDtypeStruct((rows, 6, 6, 2), jnp.float32)
        return jax.make_jaxpr(jax.value_and_grad(loss))(params, images)

    def loss(params, images):
        return Network().apply(params, images, mutable=True)[0].mean()

    params = jax.eval_shape(Network().init, KEY, jnp.ones((2, 6, 6, 2)))
    own = trace(5)
    assert lawful(own, trace(5 * n), n).eqns == own.eqns


def test_a_masked_mean_adds_no_array_to_the_compiled_step():
    def loss(w, x):
        return (errors(w, x) * (x[:, 0] > 0)).sum() / jnp.maximum(
            (x[:, 0] > 0).sum(), 1
        )

    def cost(**options):
        step = wrap(descent(loss), make_mesh((2, 1)), batch_axes=0, **options)
        compiled = step.lower({"params": draw(256, 256)}, draw(8, 256)).compile()
        return compiled.cost_analysis()["bytes accessed"]

    assert cost() < 1.01 * cost(written_for="worker")


# --- steps that are drawn at random ---

TERMS = [
    lambda e, mask, w, x: e.mean(),
    lambda e, mask, w, x: e.sum() / 24,
    lambda e, mask, w, x: (e * mask).sum() / (mask.sum() + 0.5),
    lambda e, mask, w, x: jnp.where(mask, e, 0).sum() / jnp.maximum(mask.sum(), 1),
    lambda e, mask, w, x: (w**2).sum() / len(x),
    lambda e, mask, w, x: 0.1 * (w**2).sum(),
    lambda e, mask, w, x: jnp.sqrt(e @ e + 1),
    lambda e, mask, w, x: jnp.log(e.sum() + 1) * e.max(),
    lambda e, mask, w, x: in_a_loop(w, x) / 10,
    lambda e, mask, w, x: counted_in_a_loop(w, x),
    lambda e, mask, w, x: time_major(w, x) / x.size,
    lambda e, mask, w, x: lax.map(lambda row: errors(w, row), x).mean(),
]
COUNTS = [
    lambda x: 1,
    lambda x: len(x),
    lambda x: x.size,
    lambda x: (x > 0).sum(),
    lambda x: lax.scan(lambda c, row: (c + (row > 0).sum(), None), 2, x)[0],
]
OPTIMIZERS = [
    optax.sgd(0.1, momentum=0.9),
    optax.chain(optax.clip_by_global_norm(2.0), optax.sgd(0.1)),
    optax.adamw(0.1, eps=0.1),
    optax.apply_if_finite(optax.sgd(0.1), 3),
]


def random_step(rng):
    terms = [TERMS[k] for k in rng.choice(len(TERMS), 3)]
    count = COUNTS[rng.integers(len(COUNTS))]
    tx = OPTIMIZERS[rng.integers(len(OPTIMIZERS))]
    around = [lambda f: f, jax.jit, jax.checkpoint][rng.integers(3)]

    @around
    def loss(w, x):
        first, second, third = (f(errors(w, x), x[:, 0] > 0, w, x) for f in terms)
        return first + second * jnp.tanh(third)

    def step(state, x):
        seen = state["seen"] + count(x)
        value, grad = jax.value_and_grad(loss)(state["params"], x - state["mean"][None])
        updates, opt = tx.update(grad, state["opt"], state["params"])
        new = {
            "params": state["params"] + updates / (1 + seen / 50),
            "opt": opt,
            "seen": seen,
            "mean": state["mean"] + (x - state["mean"][None]).sum(0) / (seen + x.size),
        }
        return new, {"loss": value, "tokens": (x > 0).sum()}

    return step, {"params": W, "opt": tx.init(W), "seen": np.int32(3), "mean": draw(5)}


@pytest.mark.release
@pytest.mark.parametrize("seed", range(60))
def test_a_random_step_equals_the_plain_step_on_copies_of_each_workers_rows(seed):
    rng = np.random.default_rng(seed)
    n, rows = int(rng.choice([2, 3, 8])), int(rng.choice([1, 2, 5]))
    plain, first = random_step(rng)
    x = draw(n * rows, 5, seed=seed)
    step = wrap(plain, n, local_sgd(axis_name="data", local_steps=9))
    state, outputs = step(first, x)
    plain = jax.jit(plain)
    for worker, own in enumerate(np.split(x, n)):
        right = plain(first, np.concatenate([own] * n))

        def of_worker(found, like, worker=worker):
            return found[worker] if found.ndim > np.ndim(like) else found

        found = jax.tree.map(of_worker, (state["each"], outputs), right)
        for a, b in zip(jax.tree.leaves(found), jax.tree.leaves(right), strict=True):
            np.testing.assert_allclose(a, b, rtol=2e-4, atol=2e-5)


# --- devices ---


def in_shards(mesh, body):
    specs = {"in_specs": (P(), P("fsdp")), "out_specs": P()}
    mapped = jax.shard_map(body, mesh=mesh, axis_names={"fsdp"}, **specs)
    return lambda w, x: mapped(w, x) + (w**2).sum()


@pytest.mark.release
@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize("rows", [1, 4])
@pytest.mark.parametrize(
    "kind", [AxisType.Auto, AxisType.Explicit], ids=lambda k: k.name
)
def test_a_summed_loss_with_a_prior_on_devices(devices, kind, rows, background):
    mesh = make_mesh((2, 2), kind=kind)
    plain = descent(lambda w, x: errors(w, x).sum() + (w**2).sum())
    w, x = draw(6, 6), draw(2 * rows, 6)
    first = {"params": put(w, mesh, P(None, "fsdp"))}
    step = wrap(plain, mesh, EVERY_STEP, background=background)
    found = step.average(step(first, put(x, mesh, P("data")))[0])
    assert off(found, plain({"params": w}, x)[0], {"params": w}) < 1e-5


@pytest.mark.quick
def test_a_workers_devices_may_exchange_the_gradients_of_a_summed_loss(devices):
    mesh = make_mesh((2, 2))
    x = draw(8, 5)

    def loss(w, x):
        return errors(w, x).sum() + (w**2).sum()

    take = bagua_jax.grad(loss, Workers.on(mesh, "fsdp"), exchange=identity())

    def exchanging(state, x):
        return {"params": state["params"] - 0.1 * take(state["params"], x)}, None

    first = {"params": W}
    step = wrap(exchanging, mesh, EVERY_STEP)
    found = step.average(step(first, put(x, mesh, P(("data", "fsdp"))))[0])
    assert off(found, descent(loss)(first, x)[0], first) < 1e-5


@pytest.mark.parametrize("rows", [4, 8])
def test_a_shard_map_inside_a_worker_may_add_up_its_rows_but_not_normalize_them(
    devices, rows
):
    mesh, axes = make_mesh((2, 2)), "fsdp"
    first, x = {"params": W}, draw(2 * rows, 5)
    x_on_mesh = put(x, mesh, P(("data", "fsdp")))
    plain = descent(in_shards(mesh, lambda w, x: lax.psum(errors(w, x).sum(), axes)))
    step = wrap(plain, mesh, EVERY_STEP)
    found = step.average(step(first, x_on_mesh)[0])
    assert off(found, jax.jit(plain)(first, x)[0], first) < 1e-5
    local = in_shards(
        mesh, lambda w, x: lax.pmean(errors(w, x - x.mean(0)[None]).sum(), axes)
    )
    with pytest.raises(ValueError, match="a sum over one shard's rows"):
        wrap(descent(local), mesh, EVERY_STEP)(first, x_on_mesh)


def test_the_rewritten_step_keeps_its_recomputation():
    plain = descent(LAWFUL["checkpoint"])
    own, whole = (jax.make_jaxpr(plain)({"params": W}, draw(k, 5)) for k in (2, 6))
    found = map(forms.nested, lawful(own, whole, 3).eqns)
    assert any(isinstance(form, forms.Remat) and any(form.barrier) for form in found)


# --- pmap ---


def next_token(table, tokens):
    logits = table[tokens[:, :-1]]
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


@pytest.mark.release
def test_a_batch_with_a_device_axis_needs_pmap_and_loses_that_axis():
    plain, first = descent(next_token), {"params": W}
    tokens = np.random.default_rng(0).integers(0, 5, (4, 3, 7))
    for written_for in None, "worker":
        with pytest.raises(ValueError, match='as for pmap, pass written_for="pmap"'):
            wrap(plain, 4, EVERY_STEP, written_for=written_for)(first, tokens)
    step = wrap(plain, 4, EVERY_STEP, written_for="pmap", batch_axes=None)
    right = plain(first, tokens.reshape(12, 7))[0]
    assert off(step.average(step(first, tokens)[0]), right, first) < 1e-5
    with pytest.raises(ValueError, match=r"Reshape a batch to \(4, -1, \.\.\.\)"):
        step(first, tokens.reshape(12, 7))
    step = wrap(plain, 4, EVERY_STEP, written_for="batch")
    right = plain(first, tokens)[0]
    assert off(step.average(step(first, tokens)[0]), right, first) < 1e-5


def test_each_worker_of_pmap_gets_its_own_key_and_number(devices):
    def plain(state, x, keys, rates):
        noise = jax.random.normal(keys, x.shape)
        return {"params": state["params"] + rates * (x + noise).sum()}, None

    mesh = make_mesh((2, 2))
    inputs = draw(2, 3, 5), jax.random.split(jax.random.PRNGKey(0)), draw(2)
    step = wrap(plain, mesh, EVERY_STEP, written_for="pmap", noise="equal")
    found = step.average(step({"params": W}, *inputs)[0])["params"]
    right = jax.vmap(plain, (None, 0, 0, 0))({"params": W}, *inputs)[0]["params"]
    np.testing.assert_allclose(found, right.mean(0), rtol=1e-5)


def test_one_sequence_for_each_worker_is_no_batch_of_pmap():
    plain = descent(lambda w, x: errors(w, x).mean())
    first, x = {"params": W}, draw(4, 3, 5)
    step = wrap(plain, 4, EVERY_STEP)
    assert off(step.average(step(first, x)[0]), plain(first, x)[0], first) < 1e-5
