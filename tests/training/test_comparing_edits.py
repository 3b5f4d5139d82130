"""`compare` tells the right edits of docs/your_script.md from wrong ones."""

import re
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from two_processes import run_two

import bagua_jax
from bagua_jax import Workers, compare
from bagua_jax.algorithms import (
    bytegrad,
    decentralized,
    gradient_allreduce,
    local_sgd,
    powersgd,
    qadam,
)

RNG = np.random.default_rng(0)
# With 4 workers, a stack of the last array has the shape of the second one.
PARAMS = [np.float32(RNG.normal(size=s) / 3) for s in [(6, 4), (4, 4), (4,)]]
ROWS = np.float32(RNG.normal(size=(24, 6)))
EXACT = gradient_allreduce(axis_name="data")
EVERY_STEP = local_sgd(local_steps=1, axis_name="data")
MOMENTUM = optax.sgd(0.1, momentum=0.9)
ADAM = optax.adam(0.01)
WARM_UP = optax.sgd(optax.linear_schedule(0.0, 0.1, 10), momentum=0.9)
MICRO_STEPS = optax.MultiSteps(MOMENTUM, 3)


def mesh_of(n=4):
    return jax.make_mesh((n,), ("data",), (AxisType.Auto,), devices=jax.devices()[:n])


def sharded(x, n=4):
    return jax.device_put(x, NamedSharding(mesh_of(n), P("data")))


def pmean(tree):
    return jax.lax.pmean(tree, "data")


def of_first_device(tree):
    return jax.tree.map(lambda x: jax.lax.all_gather(x, "data")[0], tree)


def make_step(tx, has, *, is_mapped, exchange=lambda grads: grads):
    """Return a step; ``has`` names its features and its mistakes."""

    def loss_fn(params, x, key):
        h = jnp.tanh(x @ params[0])
        means = pmean(h.mean(0)) if "synchronized" in has else h.mean(0)
        if "statistics" in has:
            h -= means[None]
        if "dropout" in has:
            h *= jax.random.bernoulli(key, 0.7, h.shape)
        errors = (h @ params[1] + params[2][None] - x[:, :4]) ** 2
        rows = len(ROWS) if "global size" in has else len(x)
        loss = errors.sum(1).sum() / (1 if "sum loss" in has else rows)
        return pmean(loss) if "mean in loss" in has else loss, means

    def step(state, x):
        key = jax.random.key(0)
        if "fixed key" not in has:
            key = jax.random.fold_in(key, state["count"])
        params = state["params"]
        if is_mapped:
            key = jax.random.fold_in(key, jax.lax.axis_index("data"))
        if is_mapped and "JAX sums" not in has:
            params = bagua_jax.worker_local(params, "data")
        (loss, means), grads = jax.value_and_grad(loss_fn, has_aux=True)(params, x, key)
        grads = exchange(grads)
        metrics = {"loss": loss}
        if "logs" in has:
            metrics["norm"] = optax.tree.norm(grads)
        if "counts" in has:
            metrics = {"loss": loss * len(x), "rows": jnp.ones_like(x[:, 0]).sum()}
        if "pairs" in has:
            metrics["pairs"] = x[:, :4].T @ x[:, :4]  # of the shape of a parameter
            metrics["spread"] = (x @ params[0]).std(ddof=1)
        if "global share" in has or "unused share" in has:
            share = jnp.abs(x[:, 0]).sum() / len(ROWS)
            metrics["tokens"] = jnp.ones_like(x[:, 0]).sum()
            metrics |= {"share": share} if "global share" in has else {}
        if "clips" in has:
            grads = optax.tree.scale(0.1 / optax.tree.norm(grads), grads)
        if "high limit" in has:
            grads = jax.tree.map(lambda g: jnp.clip(g, -1e3, 1e3), grads)
        updates, opt = tx.update(grads, state["opt"], state["params"])
        params = optax.apply_updates(state["params"], updates)
        if "skips" in has:
            is_finite = jnp.isfinite(optax.tree.norm(grads))
            params = optax.tree.where(is_finite, params, state["params"])
        if "stale" in has:
            opt = state["opt"]
        if "copies" in has:
            params = of_first_device(params)
        new = state | {"params": params, "opt": opt, "count": state["count"] + 1}
        if "statistics" in has:
            means = pmean(means) if "synchronized" in has else means
            new["means"] = 0.9 * state["means"] + 0.1 * means
        return new, pmean(metrics) if is_mapped else metrics

    return step


def first_state(tx):
    state = {"params": PARAMS, "opt": tx.init(PARAMS), "count": np.int32(0)}
    return jax.tree.map(jnp.asarray, state | {"means": np.zeros(4, np.float32)})


def arguments(style, edit, has=(), optimizer=MOMENTUM, n=4):
    """Return the arguments of `compare` for an edit with the exact algorithm."""
    if style == "local":
        plain = jax.jit(make_step(optimizer, has, is_mapped=False))
        count = 2 if "forgets one" in has else 3
        new = bagua_jax.local_training(
            plain,
            EVERY_STEP,
            Workers.on(mesh_of(n), "data"),
            params=lambda s: s["params"][:count],
            background="background" in has,
            batch_axes=(None,) if "whole batch" in has else None,
        )
        return plain, new, first_state(optimizer), sharded(ROWS, n)

    tx = {
        "chain": optax.chain(EXACT, optimizer),
        "bytegrad": optax.chain(bytegrad(axis_name="data"), optimizer),
        "late": optax.chain(optax.clip_by_global_norm(1e3), EXACT, optimizer),
        "guarded": bagua_jax.skip_not_finite(optax.chain(EXACT, optimizer), "data", 3),
        "models": optax.chain(optimizer, EVERY_STEP),
        "gossip": optax.chain(optimizer, decentralized(axis_name="data")),
        "accumulate": bagua_jax.accumulate(optax.chain(MOMENTUM, EVERY_STEP), 3),
        "optimizer": qadam(0.01, axis_name="data"),
    }.get(edit, optimizer)

    def exchange(grads):
        if "pmean stays" in has:
            grads = pmean(grads)
        if "rolls" in has:  # the second device's gradient counts twice
            is_first = jax.lax.axis_index("data") == 0
            other = jax.lax.ppermute(grads, "data", [(1, 0)])
            grads = optax.tree.where(is_first, other, grads)
        if edit == "gradients":
            grads, _ = EXACT.update(grads, EXACT.init(grads))
        return optax.tree.scale(n, grads) if "sums" in has else grads

    old = (lambda grads: jax.lax.psum(grads, "data")) if "psum" in has else pmean
    plain = make_step(optimizer, {*has} - {"stale"}, is_mapped=True, exchange=old)
    has_now = {*has} - {"JAX sums", "mean in loss"}
    new = make_step(tx, has_now, is_mapped=True, exchange=exchange)
    states = first_state(optimizer), first_state(tx)
    if style == "pmap":
        states = jax.tree.map(lambda x: jnp.stack([x] * n), states)
        steps = (jax.pmap(x, "data", donate_argnums=0) for x in (plain, new))
        return *steps, states, ROWS.reshape(n, -1, 6)
    specs = {"mesh": mesh_of(n), "in_specs": (P(), P("data")), "out_specs": P()}
    specs["check_vma"] = style != "unchecked"
    if style == "data_parallel":
        whole = P() if "whole batch" in has else None
        new = bagua_jax.data_parallel(mesh_of(n), axis="data", in_specs=whole)(new)
    else:
        new = jax.jit(jax.shard_map(new, **specs))
    return jax.jit(jax.shard_map(plain, **specs)), new, states, sharded(ROWS, n)


OPTIMIZERS = {"adam": ADAM, "warm-up": WARM_UP, "micro-steps": MICRO_STEPS}


def report(case, wrap=lambda step: step):
    """Return the report for "style, edit, feature, ..."."""
    style, edit, *has = case.split(", ")
    optimizer = next((OPTIMIZERS[x] for x in has if x in OPTIMIZERS), MOMENTUM)
    plain, new, *others = arguments(style, edit, has, optimizer)
    with warnings.catch_warnings(action="ignore"):  # many mistakes also warn
        return compare(wrap(plain), wrap(new), *others)


RIGHT = {
    "pmap, gradients, clips, logs": "",
    "pmap, gradients, high limit, skips": "",
    "pmap, chain, dropout": "",
    "pmap, guarded, adam": "",
    "pmap, models, high limit": "",
    "pmap, models": "",
    "pmap, models, statistics, dropout": "",
    "pmap, models, statistics, synchronized": "",
    "pmap, models, logs": r"\['norm'\] differs, because each worker",
    "pmap, models, warm-up": "This is step 2",
    "pmap, accumulate, micro-steps": r"This is step 3.* no match .*\.acc_grads\[0\]",
    "pmap, optimizer, adam": "",
    "data_parallel, models": "",
    "unchecked, chain, statistics": "",
    "shard_map, chain, adam, JAX sums": "4 times the mean",
    "local, -": "",
    "local, -, background": "",
    "local, -, counts": "",
    "local, -, sum loss": "",
    "local, -, global size": "",
    "local, -, pairs, unused share": r"The result \[1\]\['spread'\] differs, because",
}


@pytest.mark.quick
@pytest.mark.release_except("pmap, models")
@pytest.mark.parametrize("case", RIGHT)
def test_a_right_edit_is_equal_and_its_bytes_are_counted(case):
    verdict, sent, *_ = report(case).splitlines()
    assert re.match(f"equal: .*{RIGHT[case]}", verdict), verdict
    assert re.match(r"bytes per worker: plain [1-9]\d*, new [1-9]", sent), sent


@pytest.mark.release_except("pmap-3")
@pytest.mark.parametrize("n", [1, 2, 3, 8])
@pytest.mark.parametrize("style", ["pmap", "data_parallel", "local"])
def test_any_number_of_workers_has_the_loss_and_the_bytes_of_the_formulas(style, n):
    verdict, *rest = compare(*arguments(style, "models", n=n)).splitlines()
    errors = np.tanh(ROWS @ PARAMS[0]) @ PARAMS[1] + PARAMS[2] - ROWS[:, :4]
    loss = float(re.findall(r"^equal: the loss is (\S+) in both", verdict)[0])
    assert loss == pytest.approx((errors**2).sum(1).mean(), rel=1e-5)
    floats = sum(x.size for x in PARAMS) + (style != "local")  # and the loss
    assert n == 1 or f"new {2 * (n - 1) / n * 4 * floats:.0f} " in rest[0]


def test_the_rounding_of_a_mean_of_models_does_not_count_as_a_change():
    """The large weights move by a few of their last bits, as under weight decay."""
    params = {"w": np.float32(RNG.normal(size=5000)), "b": np.zeros(6, np.float32)}

    def make(tx, exchange):
        def step(state, x):
            loss_fn = lambda p: jnp.mean(x @ p["b"]) + 2e-6 * p["w"] @ p["w"]  # noqa: E731
            loss, grads = jax.value_and_grad(loss_fn)(state[0])
            updates, opt_state = tx.update(exchange(grads), state[1], state[0])
            return (optax.apply_updates(state[0], updates), opt_state), loss

        state = jax.tree.map(lambda x: np.stack([x] * 8), (params, tx.init(params)))
        return jax.pmap(step, "data"), state

    plain, old = make(WARM_UP, pmean)
    step, new = make(optax.chain(WARM_UP, EVERY_STEP), lambda grads: grads)
    said = compare(plain, step, (old, new), ROWS.reshape(8, 3, 6))
    assert said.startswith("equal"), said


APART = r"the workers end with different values of \[0\]\['params'\]"
WRONG = {
    "pmap, chain, clips": "a line clips, logs",
    "pmap, chain, clips, dropout, adam": "a line clips, logs",
    "shard_map, chain, high limit": r"test_comparing_edits.py:\d+.* clips or checks",
    "pmap, chain, skips": "clips or checks one worker's own gradient",
    "pmap, late": "clips or checks one worker's own gradient",
    "shard_map, chain, logs": r"\['norm'\] .* a line clips, logs",
    "pmap, gradients, sums": "4 times .* summed over the workers",
    "pmap, gradients, pmean stays": r"test_comparing_edits.py:\d+.*pmean.* in full",
    "pmap, models, pmean stays": "in full",
    "pmap, gossip, pmean stays": "the same gradient",
    "pmap, gossip": f"{APART}.* decentralized keeps their models apart on purpose",
    "pmap, models, copies": "of_first_device.* in full",
    "pmap, models, sums, statistics, synchronized": "summed over the workers",
    "pmap, models, rolls": "some rows count more",
    "pmap, models, rolls, adam": r"\.mu.* some rows count more",
    "pmap, models, sums, adam, dropout": r"\.mu.* 4 times .* summed over the workers",
    "pmap, chain, psum": "0.25 times .* the plain step sums .* gradients by 4",
    "pmap, models, psum, adam": "the plain step sums",
    "pmap, chain, stale, adam": r"returns .*\.mu\[0\] unchanged",
    "pmap, models, stale": r"returns .*\.trace\[0\] unchanged",
    "pmap, none": f"{APART}.* no algorithm exchanges it",
    "pmap, none, adam, statistics": APART,
    "pmap, none, warm-up": f"{APART}.* step 2",
    "pmap, none, micro-steps": f"{APART}.* step 3",
    "data_parallel, models, sums": "4 times",
    "data_parallel, gradients, whole batch": "the same gradient",
    "data_parallel, gradients, whole batch, dropout": "gets the whole batch",
    "data_parallel, models, whole batch, dropout": "gets the whole batch",
    "unchecked, models": r"\.trace\[0\] differs between devices.*data_parallel",
    "unchecked, none": APART,
    "shard_map, chain, JAX sums": "0.25 times .* multiply SGD's learning rate by 4",
    "shard_map, bytegrad, JAX sums": "multiply SGD's learning rate by 4",
    "shard_map, bytegrad, JAX sums, mean in loss": "are compressed, .* by bytegrad",
    "local, -, dropout, fixed key": 'same random numbers .* noise="all"',
    "local, -, whole batch": "the same gradient",
    "local, -, whole batch, dropout": "gets the whole batch",
}


@pytest.mark.release
@pytest.mark.parametrize("case", WRONG)
def test_a_wrong_edit_is_different_with_its_cause(case):
    verdict = report(case).splitlines()[0]
    assert re.match(f"different: .*{WRONG[case]}", verdict), verdict
    if case.split(", ")[1] not in ("bytegrad", "gossip"):  # it is exact already
        assert not re.search("compressed|gradient_allreduce|local_sgd", verdict)


REFUSED = {
    "local, -, forgets one, dropout": r"trains state\['params'\]\[2\].*params=",
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_refusal_of_the_new_step_is_raised(case):
    with pytest.raises(ValueError, match=REFUSED[case]):
        report(case)


CHANGED = {
    "pmap, models, adam": "Adam or clipping .* plain SGD",
    "pmap, models, adam, dropout": "Adam or clipping .* plain SGD",
    "pmap, optimizer, adam, clips": "turn clipping off",
    "data_parallel, models, clips": "Adam or clipping .* plain SGD",
    "data_parallel, models, adam, JAX sums": "Adam or clipping .* plain SGD",
    "local, -, adam": "Adam or clipping .* plain SGD",
    "local, -, adam, pairs": "Adam or clipping .* plain SGD",
    "local, -, dropout": "dropout.* plain SGD",
    "local, -, dropout, pairs": "dropout.* plain SGD",
    "local, -, statistics": "batch statistics.* plain SGD",
}


@pytest.mark.release_except("pmap, models, adam")
@pytest.mark.parametrize("case", CHANGED)
def test_a_right_edit_that_changes_the_step_is_undecided_and_not_blamed(case):
    said = report(case)
    assert re.match(f"undecided: .* Even a right edit .*{CHANGED[case]}", said), said
    assert "wrong" not in said


@pytest.mark.release_except("pmap, none, adam-*")
@pytest.mark.parametrize(
    ("case", "verdict"),
    [
        ("pmap, models", "equal"),
        ("pmap, models, adam, dropout", "undecided"),
        (
            "pmap, none, adam",
            f"different: the loss of a second step shows that {APART}",
        ),
        ("local, -, dropout", "undecided"),
    ],
)
def test_steps_that_cannot_be_traced_are_judged_by_their_results(case, verdict):
    def on_host(step):
        def run(state, batch):
            state, metrics = step(state, batch)
            return float(np.mean(metrics["loss"])), state

        return run

    said = report(case, on_host).replace("[1]['params']", "[0]['params']")
    assert re.match(verdict, said), said


@pytest.mark.quick
def test_arrays_without_a_match_are_named_and_never_called_unmoved():
    step = jax.jit(make_step(optax.sgd(0.1), (), is_mapped=False))

    def flattening(state, x):
        state, metrics = step(state, x)
        flat = jnp.concatenate([x.ravel() for x in state["params"]])
        return state | {"params": flat}, metrics

    said = compare(step, flattening, first_state(optax.sgd(0.1)), ROWS)
    assert said.startswith("undecided") and "moved" not in said
    assert "no match for these results: [0]['params'][0], [0]['params'][1]" in said


def test_the_checks_of_a_weighted_gradient_are_no_mistake():
    def make(take, exchange):
        def step(w, x):
            loss, grad = take(lambda w: jnp.mean((x @ w) ** 2))(w)
            return w - exchange(grad), loss

        return jax.pmap(step, "data")

    weighted = lambda f: bagua_jax.value_and_grad(f, "data", weight=6)  # noqa: E731
    new = make(weighted, lambda grad: EXACT.update(grad, EXACT.init(grad))[0])
    given = np.stack([PARAMS[0]] * 4), ROWS.reshape(4, 6, 6)
    assert compare(make(jax.value_and_grad, pmean), new, *given).startswith("equal")


def test_a_compressor_that_is_exact_on_equal_rows_is_named_as_the_cause():
    w = np.float32(np.random.default_rng(1).normal(size=(6, 40)))
    low_rank = powersgd(rank=1, axis_name="data")

    def make(exchange):
        def step(w, x):
            loss, grad = jax.value_and_grad(lambda w: jnp.mean((x @ w) ** 2))(w)
            return w - exchange(grad), loss

        return jax.pmap(step, "data")

    new = make(lambda grad: low_rank.update(grad, low_rank.init(grad))[0])
    with warnings.catch_warnings(action="ignore"):  # about its state in checkpoints
        said = compare(make(pmean), new, np.stack([w] * 4), ROWS[:4, None])
    assert re.match("different: .* are compressed, .* by powersgd", said), said


@pytest.mark.release_except("1-equal")
@pytest.mark.parametrize(("factor", "verdict"), [(1, "equal"), (2, "different")])
def test_a_log_of_a_step_for_one_worker_may_differ_only_as_on_fewer_rows(
    factor, verdict
):
    def make(factor):
        def step(w, x):
            loss, grad = jax.value_and_grad(lambda w: jnp.mean((x @ w) ** 2))(w)
            _unused = x[:, 0].sum() / len(ROWS)
            return w - grad, {"loss": loss, "pairs": factor * x.T @ x}

        return jax.jit(step)

    workers = Workers.on(mesh_of(), "data")
    new = bagua_jax.local_training(
        make(factor), EVERY_STEP, workers, params=lambda w: w, written_for="worker"
    )
    said = compare(make(1), new, PARAMS[0], sharded(ROWS))
    assert re.match(rf"{verdict}: .*\['pairs'\] differs", said), said


def test_statistics_that_move_in_a_warm_up_do_not_show_that_an_edit_is_right():
    still = optax.sgd(optax.linear_schedule(0.0, 0.1, 10))
    said = compare(*arguments("pmap", "gradients", ("statistics", "sums"), still))
    assert re.match("undecided: .* no parameter moved", said), said


def test_shards_that_are_gathered_by_hand_are_named_as_the_cause():
    def make(exchange):
        def step(w, x):
            whole = lambda w: jax.lax.all_gather(w, "data", axis=1, tiled=True)  # noqa: E731
            loss, grad = jax.value_and_grad(lambda w: jnp.mean((x @ whole(w)) ** 2))(w)
            return w - exchange(grad), pmean(loss)

        specs = {"in_specs": (P(None, "data"), P("data")), "check_vma": False}
        outputs = P(None, "data"), P()
        return jax.jit(jax.shard_map(step, mesh=mesh_of(), out_specs=outputs, **specs))

    # In a function of its own, the algorithm cannot see where the gradient is from.
    new = make(jax.jit(lambda grad: EXACT.update(grad, EXACT.init(grad))[0]))
    said = compare(make(lambda grad: grad), new, PARAMS[0], sharded(ROWS))
    assert re.match("different: .* averages different shards", said), said


@pytest.mark.release
@pytest.mark.parametrize("moment", ["new", "wrapped", "training", "own state"])
def test_a_local_step_and_its_state_go_on_as_if_nothing_had_happened(moment):
    def train(is_compared):
        plain, step, first, batch = arguments("local", "-")
        state = step(first, batch)[0] if moment == "training" else first
        state = step.init(first, batch) if moment == "own state" else state
        new = (lambda s, x: step(s, x)) if moment == "wrapped" else step
        for _ in range(4 * is_compared):  # a loop with so many restarts is refused
            given = (first, state) if moment == "own state" else first
            said = compare(plain, new, given, batch)
            assert said.startswith("equal") and "bytes per worker" in said
        if moment in ("new", "wrapped"):
            assert step.average(first) is first  # it has not taken a step
        return step.average(step(state, batch)[0])

    jax.tree.map(np.testing.assert_array_equal, train(True), train(False))


def test_a_reference_in_the_state_keeps_its_value():
    def step(state, x):
        state["seen"][...] += x.mean(0)
        return state["w"] + 1, x.mean()

    state = {"w": jnp.ones(3), "seen": jax.new_ref(jnp.zeros(6))}
    assert compare(step, step, state, ROWS).startswith("equal")
    assert not state["seen"][...].any()


@pytest.mark.release_except("parts")
@pytest.mark.parametrize("form", ["parts", "nested", "argument"])
def test_the_state_may_be_several_arguments_and_may_gain_the_feedback(form):
    def update(params, opt_state, x, exchange):
        loss, grads = jax.value_and_grad(lambda p: jnp.mean((x @ p["w"]) ** 2))(params)
        updates, opt_state = MOMENTUM.update(exchange(grads), opt_state)
        return optax.apply_updates(params, updates), opt_state, loss

    def parts(params, opt_state, feedback, x):
        *state, loss = update(
            params, opt_state, x, lambda g: EXACT.update(g, feedback)[0]
        )
        return *state, feedback, loss

    def argument(state, feedback, x):
        *state, feedback, loss = parts(*state, feedback, x)
        return tuple(state), feedback, loss

    def nested(state, x):
        *state, loss = argument(*state, x)
        return tuple(state), loss

    old = {"w": PARAMS[0]}, MOMENTUM.init({"w": PARAMS[0]})
    feedback = EXACT.init(old[0])
    new = (*old, feedback) if form == "parts" else (old, feedback)
    states = jax.tree.map(lambda x: np.stack([x] * 4), (old, new))
    plain = jax.pmap(lambda params, opt, x: update(params, opt, x, pmean), "data")
    step = jax.pmap(
        {"parts": parts, "nested": nested, "argument": argument}[form], "data"
    )
    said = compare(plain, step, states, ROWS.reshape(4, 6, 6))
    assert said.startswith("equal") and "no match" not in said and "(1.00x)" in said


@pytest.mark.release_except("0.0-True-equal")
@pytest.mark.parametrize(
    ("rate", "is_whole", "verdict"),
    [(0.0, True, "equal"), (0.3, True, "undecided"), (0.0, False, "equal")],
)
def test_an_nnx_step_that_works_in_place_is_compared_with_its_local_form(
    rate, is_whole, verdict
):
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    rngs = nnx.Rngs(0)
    layers = [nnx.Linear(6, 6, use_bias=False, rngs=rngs) for _ in range(2)]
    model = nnx.Sequential(layers[0], nnx.Dropout(rate, rngs=rngs), layers[1])
    optimizer = nnx.Optimizer(model, MOMENTUM, wrt=nnx.Param)

    @nnx.jit
    def plain(model, optimizer, x):
        loss, grads = nnx.value_and_grad(lambda m: jnp.mean(m(x) ** 2))(model)
        optimizer.update(model, grads)
        return loss

    select = nnx.Param if is_whole else lambda s: s[0].layers[0]
    workers = Workers.on(mesh_of(), "data")
    personal = None if is_whole else lambda s: s[0].layers[2]
    step = bagua_jax.local_training(
        plain, EVERY_STEP, workers, params=select, personal=personal
    )
    said = compare(plain, step, (model, optimizer), sharded(ROWS))
    assert said.startswith(verdict) and "bytes per worker" in said, said
    assert optimizer.step[...] == 0


TWO_PROCESSES = """
import sys
import jax
jax.distributed.initialize(sys.argv[1], 2, int(sys.argv[2]))
sys.path.append(sys.argv[3])
from test_comparing_edits import ADAM, arguments, compare

for edit, has in ("models", ()), ("none", ()), ("models", ["pmean stays"]):
    for options in {}, {"optimizer": ADAM}:
        *others, batch = arguments("pmap", edit, has, n=1, **options)
        own = batch.reshape(2, 1, -1, 6)[jax.process_index()]
        print("verdict", compare(*others, own).partition(":")[0])
"""


@pytest.mark.release
def test_each_process_of_a_pmap_gets_the_verdict_on_all_devices(request):
    program = ["-c", TWO_PROCESSES]
    for said in run_two(program, str(request.path.parent), devices=1):
        verdicts = re.findall(r"^verdict (\w+)", said, re.M)
        assert verdicts == ["equal", "undecided", *["different"] * 4]
