"""Test configs in which only some workers take part in a round."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from oracles import scaffold, trajectory

from bagua_jax import virtual
from bagua_jax._internal.old_versions import formats
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import load, tasks
from bagua_jax.experiments._setup import building, catalog
from bagua_jax.experiments._setup import server as _server
from bagua_jax.experiments._setup.data import cohorts
from bagua_jax.experiments._step import stepping
from bagua_jax.experiments._store import checkpoint

N, M, H, RATE, STEPS = 6, 2, 3, 0.3, 12
SAMPLED = {
    "where": "simulate",
    "workers": N,
    "participation": M,
    "batch_size": "full",
    "compute": "float64",
    "optimizer": {"learning_rate": RATE},
}
FEDAVG = {"name": "local_sgd", "local_steps": H}


def trained(lab, algorithm, output="runs", **changes):
    """Return the last state of a run, and its participants [workers, rounds]."""
    status, _, complaint = lab.run(
        algorithms=[algorithm], output=output, **SAMPLED | changes
    )
    assert status == 0, complaint
    (found,) = load(lab.folder(algorithm["name"], output))
    rounds = range(STEPS // building.period(found.run))
    mask = [np.isin(range(N), cohorts.of_round(found.run, k)) for k in rounds]
    return checkpoint.newest(found.folder / "checkpoints")[1], np.transpose(mask)


@pytest.fixture(scope="module")
def problem():
    """Return the curvature and the minimum of each worker's quadratic."""
    with jax.enable_x64():
        train = tasks.load("quadratic").data(0, N).train
    return [train[k].reshape(N, 64, -1).mean(1) for k in ("curvature", "target")]


@pytest.mark.release
@pytest.mark.parametrize("on_device", [True, False])
def test_fedavgm_equals_the_simulation_with_clocks(
    lab, problem, on_device, monkeypatch
):
    monkeypatch.setattr(stepping, "_MAX_DATA_BYTES", 2**20 * on_device)
    fedavgm = FEDAVG | {"name": "diloco", "outer_learning_rate": 1.0}
    state, mask = trained(lab, fedavgm)
    assert (mask.sum(0) == M).all() and len({*map(bytes, mask.T)}) > 1
    h, b = map(jnp.asarray, problem)

    def local(x, own, worker, count):
        return (1 - (1 - RATE * h[worker]) ** H) * (x - b[worker]), own

    table = virtual.turns(virtual.participation(np.ones((N, STEPS)), mask))
    server = optax.sgd(1.0, 0.9, nesterov=True)
    due = virtual.simulate(table, local, params=jnp.zeros(32), server=server).params
    np.testing.assert_allclose(state[".params"], [due], atol=1e-5)


def test_diana_keeps_the_mean_of_all_trackers(lab, problem):
    diana = {"name": "diana", "compressor": "identity", "alpha": 0.5}
    state, mask = trained(lab, diana, participation="cyclic(4)")
    np.testing.assert_array_equal(mask, virtual.cyclic(N, STEPS, 4))
    (h, b), x, trackers = problem, np.zeros(32), np.zeros((N, 32))
    for who in mask.T:
        sent = (h * (x - b) - trackers)[who]
        x = x - RATE * (trackers.mean(0) + sent.mean(0))
        trackers[who] += 0.5 * sent
    np.testing.assert_allclose(state[".params"], x, rtol=1e-11)


def test_scaffold_equals_its_paper(lab, problem):
    own = {"name": "scaffold", "local_steps": H, "outer_learning_rate": 1.5}
    state, mask = trained(lab, own)
    paper, (h, b) = scaffold.oracle(RATE, H, 1.5, lambda k: mask[:, k]), problem
    due = trajectory(paper, np.zeros((N, 32)), lambda x, t: h * (x - b), STEPS)
    np.testing.assert_allclose(state[".params"], due[-1][:1], rtol=1e-11)
    for link in ("uplink", "downlink"):  # a model and a control
        sent = lab.summary("scaffold")[f"{link}_bytes_per_worker"]
        assert sent == pytest.approx(2 * 32 * 8 / H * M / N)


def test_bytes_are_those_of_the_workers_that_take_part(lab):
    trained(lab, FEDAVG)
    summary, vector = lab.summary("local_sgd"), 32 * 8
    for link in ("uplink", "downlink"):
        assert summary[f"{link}_bytes_per_worker"] == pytest.approx(vector / H * M / N)
    ring = 2 * (M - 1) / M * vector
    assert summary["wire"]["bytes_per_worker"] == pytest.approx(ring / H * M / N)
    assert summary["epochs"] == pytest.approx(STEPS * M / N)


ARGUMENTS = {
    "bytegrad": {"error_feedback": "both"},
    "compressed_mean": {"compressor": "topk(0.3)"},
    "compressed_sgd": {"compressor": "qsgd(7)"},
    "ef_sgd": {"compressor": "topk(0.3)"},
    "fedadam": {"outer_learning_rate": 0.1},
    "fedprox": {"proximal": 0.5},
    "fedyogi": {"outer_learning_rate": 0.1, "compressor": "topk(0.3)"},
    "diana": {"compressor": "randk(0.5, mask=private)"},
    "signum": {"learning_rate": 0.05},
    "slowmo": {"learning_rate": RATE},
    "sparse_loco": {"sparse_vectors": True},
}


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.* without a clock no client")
@pytest.mark.parametrize("name", [k for k, x in REGISTRY.items() if x.sampling])
def test_a_sampled_run_trains_and_continues_inside_a_round(lab, name):
    own = {"name": name} | ARGUMENTS.get(name, {})
    own |= {"local_steps": H} if "local_steps" in catalog.parameters(name) else {}
    common = {"compute": "float32", "batch_size": 8, "participation": 0.5}
    trained(lab, own, "whole", **common)
    trained(lab, own, "first", **common, steps=5)
    parent = str(lab.folder(name, "first"))
    trained(lab, own, "rest", **common, steps=7, resume_from=parent)
    assert lab.state(name, "rest") == lab.state(name, "whole")
    first, *_, last = lab.lines(name, "whole")
    assert last["eval/excess_loss"] != first["eval/excess_loss"]
    has_one_model = last.get("consensus/distance_sq", 0) == 0
    assert has_one_model == (name != "local_only")


@pytest.mark.release
def test_a_sweep_samples_each_run_as_if_it_were_alone(lab):
    common = SAMPLED | {"algorithms": [FEDAVG], "batch_size": 8}
    grid = "--grid", "seed=0,1", "optimizer.learning_rate=0.1,0.3"
    path = lab.config(output=str(lab.root / "sweep"), **common)
    status, out, _ = lab.main("sweep", path, *grid)
    assert status == 0 and "programs" not in lab.sweep_logs()
    trained(lab, FEDAVG, seed=1, batch_size=8)
    (run,) = (
        x
        for x in load(lab.root / "sweep")
        if (x.run.seed, x.run.optimizer.learning_rate) == (1, RATE)
    )
    for key in ("uplink_bytes_per_worker", "downlink_bytes_per_worker", "wire"):
        assert run.summary[key] == lab.summary("local_sgd")[key]
    for ours, due in zip(run.metrics, lab.lines("local_sgd"), strict=True):
        assert ours == pytest.approx(due, rel=1e-11, abs=1e-20)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"algorithms": ["decentralized"]}, "mix with fixed neighbours"),
        ({"algorithms": [FEDAVG | {"name": "scaffnew"}]}, "in every exchange"),
        ({"algorithms": [FEDAVG | {"warmup_steps": 2}]}, "with warmup_steps"),
        ({"algorithms": [FEDAVG], "on_nan": "skip"}, "into the next round"),
        ({"algorithms": ["compressed_mean(compressor=round_robin)"]}, "keeps a state"),
        ({"per_node": 2}, "combined with per_node"),
        *(({"participation": x}, "from 1 to the 6") for x in (0, 7, 1.5, "some", True)),
    ],
)
def test_what_is_not_defined_is_refused_with_the_reason(lab, changes, words):
    status, _, complaint = lab.run("--check", **SAMPLED | changes)
    assert status == 2 and "participation: " in complaint and words in complaint


def test_the_field_is_a_flag_and_leaves_other_runs_their_identity(lab):
    (run,) = catalog.resolve(config.load(lab.config()))
    assert "participation" not in run.identity
    assert "participation" not in config.dump(run)
    for flag in ("2", "0.5", "cyclic(2)", "None"):
        assert lab.run("--participation", flag, "--check", **SAMPLED)[0] == 0
    for command, *flags in ("wire",), ("async",), ("what-if", "--network", "10gbit"):
        status, _, complaint = lab.main(command, lab.config(**SAMPLED), *flags)
        assert status == 2 and "works only with `bagua-jax run`" in complaint


@pytest.mark.release
@pytest.mark.parametrize("shares", [(1.0, 1.0), (None, 1.0), (1.0, None)])
def test_full_participation_resumes_on_other_workers(lab, shares):
    for name, (first, then) in {"plain": (None, None), "server": shares}.items():
        trained(lab, FEDAVG, name, participation=first, optimizer="adam(0.1)")
        parent = str(lab.folder("local_sgd", name))
        changes = {"participation": then, "workers": 3, "resume_from": parent}
        trained(lab, FEDAVG, f"{name}_rest", optimizer="adam(0.1)", **changes)
    plain, server = (
        lab.lines("local_sgd", f"{x}_rest")[-1] for x in ("plain", "server")
    )
    # With a server, there are no results of the workers' own models.
    assert server == pytest.approx({key: plain[key] for key in server})


@pytest.mark.release
def test_full_participation_continues_from_the_layout_of_format_4(lab, monkeypatch):
    common = {"participation": 1.0, "optimizer": "adam(0.1)"}
    due, _ = trained(lab, FEDAVG, "whole", **common)
    with monkeypatch.context() as earlier:
        earlier.setattr(_server, "has_server", lambda run: False)
        earlier.setattr(formats, "stamp", lambda: {"format": 4, "version": "0.7.0"})
        old, _ = trained(lab, FEDAVG, "first", **common, steps=5)
    assert len(old[".params"]) == N
    parent = str(lab.folder("local_sgd", "first"))
    state, _ = trained(lab, FEDAVG, "rest", **common, steps=7, resume_from=parent)
    np.testing.assert_allclose(state[".params"], due[".params"], rtol=1e-11)
