"""Test training settings: learning rates, clipping, accumulation, dtypes, shards."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._setup import catalog, optimizers
from bagua_jax.experiments._step import program
from bagua_jax.experiments._step.gradients import gradient
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._train import member, train
from bagua_jax.experiments.tasks.data import Shards, shard

pytestmark = pytest.mark.quick

N, STEPS, BATCH = 3, 5, 8
TASK, DATA = tasks.with_data("quadratic", 0, N)


def resolved(algorithm="gradient_allreduce", optimizer=None, **changes) -> config.Run:
    experiment = config.ExperimentConfig(
        experiment="e",
        task="quadratic",
        algorithms=config.parse_algorithms(algorithm),
        workers=N,
        steps=STEPS,
        optimizer=config.OptimizerConfig(**optimizer or {}),
        **{"sharding": "label", "batch_size": BATCH} | changes,
    )
    return catalog.resolve(experiment)[0]


def trained(run: config.Run) -> program.TrainState:
    """Train a run on simulated workers and return its final state."""
    workers = Workers.simulate(N)
    init, step = program.functions(RunParts(run, TASK), workers.axis_name)
    start = TASK.init(jax.random.key(0))
    state = workers.spmd(init)(start)
    specs = workers.specs(init, start)
    step = workers.spmd(step, in_specs=(specs, workers.spec))
    shards = Shards.deal(DATA, N, run.sharding, run.samples, run.seed)
    for t in range(run.steps):
        state, _ = step(state, shards.batch(t))
    return state


def by_hand(run: config.Run, rates) -> np.ndarray:
    """Train the run with SGD in NumPy and return the parameters, [d]."""
    shards = Shards.deal(DATA, N, run.sharding, run.samples, run.seed)
    x = np.zeros(32)

    def clip(g, norm):
        return g if norm is None else g * min(1, norm / np.linalg.norm(g))

    for t in range(run.steps):
        batch = shards.batch(t)
        own = (batch["curvature"] * (x - batch["target"])).mean(1)  # [n, d]
        mean = np.mean([clip(g, run.clip_before) for g in own], 0)
        x = x - rates(t) * clip(mean, run.clip_after)
    return x


def _cosine(t: int) -> float:
    if t < 2:
        return 0.5 * (t + 1) / 3
    return 0.1 + 0.4 * (1 + math.cos(math.pi * (t - 2) / (STEPS - 2))) / 2


@pytest.mark.release_except("clipped")
@pytest.mark.parametrize(
    ("rate", "rates", "changes"),
    [
        (0.5, lambda t: 0.5, {"clip_before": 1.0, "clip_after": 0.3}),
        (0.5, lambda t: 0.5, {"accumulate": 4}),
        (
            {"name": "cosine", "peak": 0.5, "warmup_steps": 2, "end": 0.1},
            _cosine,
            {"accumulate": 2, "clip_before": 0.5},
        ),
    ],
    ids=["clipped", "accumulated", "all"],
)
def test_a_run_matches_sgd_in_numpy(rate, rates, changes):
    run = resolved(optimizer={"learning_rate": rate}, **changes)
    np.testing.assert_allclose(trained(run).params, by_hand(run, rates), atol=2e-6)


def test_advice_on_a_diverged_run_does_not_blame_its_warm_up():
    run = resolved(optimizer={"learning_rate": "optax:linear_schedule(0.0, 9.0, 2)"})
    assert member._divergence_advice(run).startswith("Lower the learning rate")


def test_schedules_reach_their_final_values():
    stable = optimizers.rate("wsd(2.0, 3, decay_steps=4)", 20, "learning_rate")
    found = [float(stable(t)) for t in range(21)]
    expected = [0.5, 1, 1.5, *[2.0] * 14, 1.5, 1, 0.5, 0]
    np.testing.assert_allclose(found, expected, atol=1e-6)
    of_optax = optimizers.rate(
        {"name": "optax:exponential_decay", "init_value": 1.0}
        | {"transition_steps": 1, "decay_rate": 0.5},
        20,
        "learning_rate",
    )
    assert float(of_optax(3)) == 0.125


@pytest.mark.release
def test_optimizers_that_are_algorithms_take_schedules():
    run = resolved("[{name: qadam, learning_rate: cosine(0.1), warmup_steps: 2}]")
    assert run.algorithm.arguments["learning_rate"] == "cosine(0.1)"


@pytest.mark.parametrize("name", ["muon", "lion", "adan", "adafactor", "prodigy"])
def test_recent_optimizers_can_be_built(name):
    catalog.optimizer(resolved(optimizer={"name": name}))


def test_the_weight_decay_mask_excludes_vectors():
    arguments = {"mask": "matrices"}
    tx = catalog.optimizer(
        resolved(
            optimizer={"name": "adamw", "weight_decay": 0.5, "arguments": arguments}
        )
    )
    params = {"kernel": jnp.ones((2, 2)), "bias": jnp.ones(2)}
    zeros = jax.tree.map(jnp.zeros_like, params)
    updates, _ = tx.update(zeros, tx.init(params), params)
    assert float(updates["bias"][0]) == 0
    np.testing.assert_allclose(updates["kernel"], -0.1 * 0.5)


@pytest.mark.release
@pytest.mark.parametrize("layers", [None, "blocks"])
def test_muon_and_weight_decay_treat_the_tasks_stacked_layers_separately(layers):
    """Each stacked layer is trained separately; embeddings and gains use Adam."""
    key = layers or "layers"
    rng = np.random.default_rng(0)
    draw = lambda *shape: jnp.asarray(rng.normal(size=shape), jnp.float32)  # noqa: E731
    params = {"embed": draw(16, 8), key: {"w": draw(3, 8, 32), "gain": draw(3, 8)}}
    task = TASK._replace(init=lambda _: params, layers=layers)
    grads = jax.tree.map(jnp.sin, params)

    def update(optimizer, params, grads, layers=()):
        tx = catalog.optimizer(resolved(optimizer=optimizer), layers)
        return tx.update(grads, tx.init(params), params)[0]

    found = update({"name": "muon"}, params, grads, task.stacks())
    for k in range(3):
        alone = update({"name": "muon"}, params[key]["w"][k], grads[key]["w"][k])
        np.testing.assert_allclose(found[key]["w"][k], alone, atol=1e-6)
    adam = update(
        {"name": "adamw", "weight_decay": 0.0, "nesterov": True}, params, grads
    )
    np.testing.assert_allclose(found[key]["gain"], adam[key]["gain"], atol=1e-6)
    np.testing.assert_allclose(found["embed"], adam["embed"], atol=1e-6)
    decay = {"name": "adamw", "weight_decay": 0.5, "arguments": {"mask": "matrices"}}
    zeros = jax.tree.map(jnp.zeros_like, params)
    found = update(decay, params, zeros, task.stacks())
    assert not np.any(found[key]["gain"]) and np.all(found[key]["w"])
    galore = {"name": "galore", "arguments": {"rank": 2}}
    if hasattr(optax.contrib, "galore"):  # optax 0.2.6 has none
        found = update(galore, params, grads, (key,))
        assert np.linalg.matrix_rank(found[key]["gain"]) == 3  # not projected to 2


def test_a_task_whose_layers_key_matches_no_leaf_is_refused():
    with pytest.raises(ValueError, match="the task 'heterogeneous.*below 'blocks'"):
        TASK._replace(layers="blocks").stacks()


@pytest.mark.release
@pytest.mark.parametrize("accumulate", [1, 2, 4])
def test_loss_and_gradient_are_means_over_the_samples_of_all_workers(accumulate):
    """Losses and gradients are means over all samples, if the task counts them.

    A batch without samples may have a NaN loss.
    """
    rng = np.random.default_rng(0)
    x = rng.normal(size=(N, 8, 5)).astype(np.float32)
    length = rng.integers(1, 6, (N, 8))
    length[0, :2] = 0
    real = np.arange(5) < length[..., None]

    def loss(p, batch):
        real = jnp.arange(5)[None] < batch["length"][:, None]
        return jnp.sum(real * (p - batch["x"]) ** 2) / 2 / batch["length"].sum()

    task = TASK._replace(loss=loss, weight=lambda batch: batch["length"].sum())
    run = resolved(accumulate=accumulate, batch_size=8 // accumulate)
    workers = Workers.devices(N)
    own = lambda loss: bagua_jax.value_and_grad(loss, workers.axis_name)  # noqa: E731
    take = gradient(run, task, own, workers.axis_name)
    batch = {"x": x, "length": length}
    losses, grads = workers.spmd(take, in_specs=(P(), workers.spec))(
        jnp.ones([]), batch
    )
    np.testing.assert_allclose(grads.mean(), 1 - x[real].mean(), rtol=1e-5)
    np.testing.assert_allclose(
        losses.mean(), np.mean((1 - x[real]) ** 2) / 2, rtol=1e-5
    )
    alone = gradient(run, task, jax.value_and_grad)
    found = alone(jnp.ones([]), jax.tree.map(lambda x: jnp.asarray(x[1]), batch))[1]
    np.testing.assert_allclose(found, 1 - x[1][real[1]].mean(), rtol=1e-5)


def test_the_weight_of_a_verse_batch_is_its_number_of_characters():
    task, data = tasks.with_data("verses", 0, N)
    batch = jax.tree.map(lambda x: jnp.asarray(x[:8]), data.test)
    assert float(task.weight(batch)) == data.test["length"][:8].sum() > 8 * 64


def test_schedule_free_runs_are_evaluated_at_the_averaged_parameters():
    run = resolved(optimizer={"name": "schedule_free_sgd", "learning_rate": 0.5})
    state = trained(run)
    free = optax.tree.get(state.opt_state, "z")
    expected = (state.params - 0.1 * free) / 0.9
    np.testing.assert_allclose(train.judged_params(state), expected, rtol=1e-5)
    assert not np.allclose(state.params, expected)


def test_bfloat16_compute_keeps_float32_parameters():
    whole, coarse = (
        trained(resolved(compute=kind)).params for kind in ("float32", "bfloat16")
    )
    assert coarse.dtype == jnp.float32
    off = np.abs(np.asarray(coarse) - np.asarray(whole)).max()
    assert 1e-5 < off < 0.02


@pytest.mark.parametrize("alpha", [0.05, 10.0, 1000.0])
def test_dirichlet_alpha_controls_the_label_skew_of_shards(alpha):
    labels = np.repeat(np.arange(10), 100)
    members = shard(labels, 8, f"dirichlet({alpha})", seed=0)
    assert members.shape == (8, 125)
    assert len(np.unique(members)) == 1000
    shares = np.stack([np.bincount(labels[own], minlength=10) for own in members]) / 125
    largest = shares.max(1).mean()  # the share of a worker's most common label
    low, high = {0.05: (0.5, 1), 10.0: (0.2, 0.5), 1000.0: (0.1, 0.2)}[alpha]
    assert low < largest < high


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"sharding": "dirichlet(0)"}, ["sharding", "alpha", "1e-06"]),
        ({"sharding": "dirichlet"}, ["sharding", "dirichlet(0.3)"]),
        ({"algorithm": "decentralized", "clip_after": 1.0}, ["clip_before"]),
        ({"clip_before": 0.0}, ["clip_before", "positive"]),
        ({"optimizer": {"learning_rate": "cosin(0.1)"}}, ["learning_rate", "'cosine'"]),
        ({"optimizer": {"learning_rate": "cosine(0.1, warmup=3)"}}, ["warmup_steps"]),
        (
            {"optimizer": {"name": "adamw", "arguments": {"mask": "matrix"}}},
            ["optimizer.mask", "'matrices'"],
        ),
        ({"optimizer": {"name": "muon", "arguments": {"steps": 3}}}, ["ns_steps"]),
    ],
    ids=str,
)
def test_invalid_training_settings_are_refused(changes, words):
    with pytest.raises(ConfigError) as caught:
        resolved(**changes)
    for word in words:
        assert word in str(caught.value)


@pytest.mark.release
def test_nodes_average_exactly_and_the_algorithm_runs_between_nodes(lab):
    small = {"steps": 4, "eval_every": 4, "optimizer": {"name": "sgd"}}
    gossip = {"name": "decentralized", "combine": "after"}
    small["algorithms"] = ["gradient_allreduce", gossip, "bytegrad"]
    assert lab.run(output="flat", **small)[0] == 0
    assert lab.run("--per-node", "2", output="nodes", **small)[0] == 0
    flags = ("--per-node", "2", "--where", "simulate")
    assert lab.run(*flags, output="simulated", **small)[0] == 0
    # If all workers are in one node, every algorithm computes the exact mean.
    assert lab.run("--per-node", "4", output="one", **small)[0] == 0

    def ends(output, label):
        return lab.lines(label, output)[-1]["eval/distance_to_optimum"]

    exact = ends("flat", "gradient_allreduce")
    for output in ("nodes", "simulated", "one"):
        assert ends(output, "gradient_allreduce") == pytest.approx(exact, rel=1e-5)
    assert ends("one", "decentralized") == pytest.approx(exact, rel=1e-5)
    for label in ("decentralized", "bytegrad"):
        relaxed = ends("nodes", label)
        assert relaxed != pytest.approx(exact, rel=1e-5)
        assert relaxed != pytest.approx(ends("flat", label), rel=1e-5)
        assert ends("simulated", label) == pytest.approx(relaxed, rel=1e-5)
    wire = lab.summary("bytegrad", "nodes")["wire"]
    # Messages are compressed between nodes and in full precision inside a node.
    assert wire["bytes_per_worker"] < 4 * 32 * 2
    status, _, err = lab.run("--per-node", "3")
    assert status == 2 and "per_node: must divide the 4 workers" in err


@pytest.mark.release
def test_the_background_changes_neither_losses_nor_bytes(lab):
    streaming = {"name": "streaming_diloco", "local_steps": 4, "fragments": 2}
    options = {"algorithms": ["gradient_allreduce", streaming], "clip_before": 1.0}
    for output in ("inside", "beside"):
        status, _, err = lab.run(
            output=output, background=output == "beside", **options
        )
        assert status == 0, err
    losses = [
        [
            record.get("train/loss")
            for record in lab.lines("streaming_diloco", output)[1:]
        ]
        for output in ("inside", "beside")
    ]
    np.testing.assert_allclose(*losses, rtol=1e-5)
    sent = [lab.summary("streaming_diloco", o)["wire"] for o in ("inside", "beside")]
    assert sent[0] == sent[1]
    status, _, err = lab.run(background=True, on_nan="skip", algorithms=[streaming])
    assert status == 2 and "background: cannot be combined with on_nan" in err


@pytest.mark.release
def test_overlap_changes_neither_losses_nor_bytes(lab):
    algorithms = ["gradient_allreduce", {"name": "local_sgd", "local_steps": 3}]
    for output in ("one", "several"):
        status, _, err = lab.run(
            output=output, algorithms=algorithms, overlap=output == "several"
        )
        assert status == 0, err
    for label in ("gradient_allreduce", "local_sgd"):
        losses = [
            [record.get("train/loss") for record in lab.lines(label, output)[1:]]
            for output in ("one", "several")
        ]
        np.testing.assert_allclose(*losses, rtol=1e-5)
        sent = [lab.summary(label, output)["wire"] for output in ("one", "several")]
        assert sent[0] == sent[1]
