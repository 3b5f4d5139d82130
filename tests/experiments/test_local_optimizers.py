"""A config's local steps, with any optimizer, with resets, and on nodes."""

import re
import shutil
import warnings

import any_optimizer as plain
import jax
import numpy as np
import optax
import pytest
from any_optimizer import ALGORITHMS, OPTIMIZERS, START, N

import bagua_jax
from bagua_jax import Workers, algorithms, experiments
from bagua_jax._internal.old_versions.runs import checkpoints
from bagua_jax.experiments import _config as config
from bagua_jax.experiments._setup import catalog, optimizers
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.step import functions
from bagua_jax.experiments._store import checkpoint

pytestmark = pytest.mark.filterwarnings("ignore:`optimistic_adam` is deprecated")

BASE = {
    "task": "any_optimizer:task",
    "workers": N,
    "where": "simulate",
    "batch_size": "full",
    "steps": plain.STEPS,
    "eval_every": plain.STEPS,
    "checkpoint_every": 4,  # inside a round
}
RESET = {"client_optimizer": "reset"}


def fields_of(name, algorithm, **options):
    entry = {"name": algorithm, "label": "it", **ALGORITHMS[algorithm], **options}
    return BASE | {"optimizer": plain.in_config(name), "algorithms": [entry]}


def train(lab, output="runs", **fields):
    """Return the parameters of the last checkpoint."""
    status, _, complaint = lab.run(output=output, **fields)
    assert status == 0, complaint
    _, arrays = checkpoint.newest(lab.folder("it", output) / "checkpoints")
    return {key: arrays[f".params[{key!r}]"] for key in START}


def assert_continues_to_the_same_bits(lab, **fields):
    before = lab.state("it"), lab.lines("it")
    for summary in lab.folder("it").rglob("summary.json"):
        summary.unlink()
    shutil.rmtree(lab.folder("it") / "checkpoints" / str(fields["steps"]))
    train(lab, **fields)
    assert "continues after step 4" in (lab.folder("it") / "log.txt").read_text()
    assert (lab.state("it"), lab.lines("it")) == before


# --- any optimizer ---


def test_the_plain_loop_has_every_optimizer_of_configs():
    assert optimizers.OPTIMIZERS.keys() == OPTIMIZERS.keys() - plain.WRAPPERS.keys()


@pytest.mark.release
@pytest.mark.parametrize(
    ("algorithm", "where"), [("local_sgd", "simulate"), ("decentralized", "devices")]
)
@pytest.mark.parametrize("name", [x for x in OPTIMIZERS if x not in plain.TAKING_BACK])
def test_an_optimizer_equals_the_plain_loop_and_resumes(lab, name, algorithm, where):
    fields = fields_of(name, algorithm) | {"where": where}
    plain.assert_trained(train(lab, **fields), plain.train(name, algorithm))
    assert_continues_to_the_same_bits(lab, **fields)


@pytest.mark.release
@pytest.mark.parametrize("field", ["overlap", "background"])
@pytest.mark.parametrize("name", ["dog", "skip_large"])
def test_an_optimizer_trains_in_a_step_of_several_programs(lab, name, field):
    fields = fields_of(name, "diloco") | {"where": "devices", field: True}
    plain.assert_trained(train(lab, **fields), plain.train(name, "diloco"))


def specs_of(name):
    fields = fields_of(name, "local_sgd") | {"experiment": "e"}
    (run,) = catalog.resolve(config.parse_experiment(fields))
    init, _ = functions(RunParts(run, plain.task()), "workers")
    return Workers.simulate(N).specs(init, START).opt_state[0]


@pytest.mark.quick
def test_only_leaves_that_come_to_differ_get_a_row_for_each_worker():
    shared, own = jax.P(), jax.P("workers")
    novograd, _ = specs_of("novograd")
    assert (novograd.count, novograd.nu["w"]) == (shared, own)
    assert specs_of("adam")[0].count == specs_of("constant_pause")[0].count == shared
    assert specs_of("skip_large")[0].count == own
    (adam, _), exchange = specs_of("any_optimizer:with_an_exchange")
    assert adam.count == exchange.count == shared


def test_a_counter_that_was_stored_once_is_given_to_each_worker(tmp_path):
    stored = {".opt_state[0].count": np.int32(5), ".opt_state[1].count": np.int32(6)}
    like = stored | {".opt_state[0].count": np.zeros(2, np.int32)}
    found = checkpoints.in_layout_of(like, stored, tmp_path)
    assert [x.tolist() for x in found.values()] == [[5, 5], 6]


# --- an optimizer that takes the exchange back ---


def resolve(fields):
    return catalog.resolve(config.parse_experiment(fields | {"experiment": "e"}))


@pytest.mark.quick
@pytest.mark.release_except("cocob", "sam")
@pytest.mark.parametrize("name", sorted(OPTIMIZERS.keys() & plain.TAKING_BACK))
def test_an_optimizer_that_undoes_the_exchange_is_refused(name):
    with pytest.raises(config.ConfigError, match=f"{name} computes .*: reset"):
        resolve(fields_of(name, "local_sgd"))
    with pytest.raises(
        config.ConfigError, match=r"undoes every exchange.* like sgd\.$"
    ):
        resolve(fields_of(name, "decentralized") | RESET)
    resolve(fields_of(name, "local_sgd") | RESET)
    resolve(fields_of(name, "gradient_allreduce"))


@pytest.mark.release
def test_a_stored_run_of_such_a_config_opens(lab, monkeypatch):
    fields = fields_of("cocob", "local_sgd")
    with monkeypatch.context() as without_checks:
        without_checks.setattr(catalog, "try_out", lambda run: None)
        stored = train(lab, **fields)
    assert lab.run(**fields)[0] == 2
    (run,) = experiments.load(lab.folder("it"))
    np.testing.assert_allclose(run.model()["w"], stored["w"].mean(0), atol=1e-6)
    assert lab.main("compare", str(lab.folder("it")))[0] == 0


# --- client_optimizer: reset ---


@pytest.mark.release
@pytest.mark.parametrize("where", ["simulate", "devices"])
@pytest.mark.parametrize("algorithm", ["local_sgd", "diloco"])
@pytest.mark.parametrize(
    "name", ["adam", "cocob", "novograd", "dog", "apply_if_finite"]
)
def test_a_reset_equals_the_plain_loop_and_resumes(lab, name, algorithm, where):
    fields = fields_of(name, algorithm) | RESET | {"where": where}
    expected = plain.train(name, algorithm, resets=True)
    plain.assert_trained(train(lab, **fields), expected)
    assert_continues_to_the_same_bits(lab, **fields)


@pytest.mark.release
@pytest.mark.parametrize(
    "more",
    [
        {"on_nan": "skip"},
        {"per_node": 2},
        {"step_seconds": 0.1},
        {"where": "devices", "background": True},
        {"where": "devices", "overlap": True},
    ],
    ids=lambda more: [*more][-1],
)
def test_a_reset_follows_a_warm_up_with_other_fields(lab, more):
    fields = fields_of("adam", "local_sgd", warmup_steps=2) | RESET | more
    expected = plain.train("adam", "local_sgd", resets=True, warmup_steps=2)
    plain.assert_trained(train(lab, **fields), expected)


@pytest.mark.release
@pytest.mark.parametrize("participation", [None, 1.0])
def test_a_run_with_resets_is_continued_inside_a_round(lab, participation):
    fields = fields_of("adam", "local_sgd") | RESET
    train(lab, **fields | {"steps": 4, "participation": participation})
    rest = fields | {"steps": 3, "resume_from": str(lab.folder("it"))}
    expected = plain.train("adam", "local_sgd", resets=True)
    plain.assert_trained(train(lab, "rest", **rest), expected)
    status, _, complaint = lab.run(output="kept", **rest | {"client_optimizer": "keep"})
    assert status and "client_optimizer must be reset" in complaint


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"algorithms": ["bytegrad"]}, "no rounds of a fixed number"),
        ({"algorithms": ["scaffnew(local_steps=3)"]}, "no rounds of a fixed number"),
        ({"algorithms": ["des_loc(local_steps=3)"]}, "is its own optimizer"),
        ({"optimizer": "schedule_free_sgd(0.1)"}, "keeps a second model"),
        ({"optimizer": "prodigy(cosine(1.0))"}, "no separate counter"),
        (
            {"algorithms": ["local_sgd(local_steps=3, wait=never)"], "step_seconds": 1},
            "differ in their steps",
        ),
    ],
)
def test_a_reset_that_is_not_defined_is_refused(lab, changes, words):
    fields = {"algorithms": ["local_sgd(local_steps=3)"], **RESET, **changes}
    status, _, complaint = lab.run("--check", **fields)
    assert status == 2 and words in complaint and "client_optimizer" in complaint


# --- nodes ---


@pytest.mark.release_except("diloco*", "decentralized-False")
@pytest.mark.parametrize(
    ("algorithm", "drifts"),
    [
        ("diloco(local_steps=2)", True),
        ("decentralized(local_steps=2)", True),
        ("sparta", True),
        ("zero_one_adam(learning_rate=0.1)", True),
        ("local_sgd(local_steps=1)", False),
        ("decentralized", False),
        ("bytegrad", False),
    ],
)
def test_the_command_says_if_the_workers_of_a_node_train_alone(lab, algorithm, drifts):
    fields = {"algorithms": [algorithm], "workers": 8, "per_node": 4}
    for command in "run", "sweep":
        flags = ["--grid", "seed=0,1"] * (command == "sweep")
        status, _, said = lab.main(command, lab.config(**fields), *flags, "--check")
        assert status == 0
        assert said.count("write workers: 2 and batch_size: 64") == drifts


@pytest.mark.release
def test_the_advised_config_gives_the_model_of_local_training_on_nodes(lab):
    fields = fields_of("adam", "diloco") | {"batch_size": plain.ROWS}
    _, _, said = lab.run("--check", **fields, per_node=2)
    workers, size = re.findall(r"workers: (\d+) and batch_size: (\d+)", said)[0]
    found = train(lab, **fields | {"workers": int(workers), "batch_size": int(size)})

    tx = optax.adam(plain.RATE)

    def train_step(state, batch):
        updates, new = tx.update(jax.grad(plain.loss)(state[0], batch), state[1])
        return optax.apply_updates(state[0], updates), new

    axes = "node", "local"
    mesh = Workers.devices((2, 2)).mesh
    diloco = algorithms.diloco(axis_name=axes, local_steps=plain.LOCAL_STEPS)
    step = bagua_jax.local_training(
        train_step, diloco, Workers.on(mesh, axes), params=lambda state: state[0]
    )
    batch = jax.device_put(plain.DATA, jax.NamedSharding(mesh, jax.P(axes)))
    state = jax.device_put((START, tx.init(START)), jax.NamedSharding(mesh, jax.P()))
    for _ in range(plain.STEPS):
        state = step(state, batch)
    np.testing.assert_allclose(found["w"], state["each"][0]["w"], atol=1e-5)
    nodes = train(lab, "nodes", **fields, per_node=2)
    assert np.abs(nodes["w"][::2] - found["w"]).max() > 1e-2


@pytest.mark.release
def test_tune_keeps_every_proposal_in_spite_of_the_warning(lab):
    fields = {"algorithms": [{"name": "decentralized", "bucket_bytes": 2**20}]}
    path = lab.config(
        **fields, steps=16, where="simulate", per_node=2, output=str(lab.root)
    )
    flags = "--cluster 2x2 --compute 0.1 --target 1e9 --seeds 1".split()
    with warnings.catch_warnings(action="default"):
        status, out, _ = lab.main("tune", path, *flags)
    assert status == 0 and "decentralized: 3 settings" in out
