"""Test how `bagua-jax tune` chooses settings."""

import contextlib
import json
import math

import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import network
from bagua_jax.experiments import _config as config
from bagua_jax.experiments._advice import search
from bagua_jax.experiments._reports.time_and_bytes import clock
from bagua_jax.experiments._setup import catalog, sweep
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.experiments.tasks import Task
from bagua_jax.network import ShiftedExponential
from bagua_jax.theory import scaling


def experiment(algorithm: str, **fields) -> config.ExperimentConfig:
    algorithms = config.parse_algorithms(algorithm)
    fields = {"workers": 8, "steps": 90} | fields
    return config.ExperimentConfig("e", "quadratic", algorithms=algorithms, **fields)


SENT = "[{name: compressed_mean, compressor: sign(l1), label: sent}]"


@pytest.mark.release
def test_the_search_is_within_5_percent_of_an_exhaustive_search():
    own = experiment(SENT)
    task = Task("leaves", lambda key: [jnp.zeros(90_000)] * 4, None, None, None)
    opened = search.how(own, task, per_node=2)
    at = "algorithms.sent"
    assert opened.keys() == {"per_node", f"{at}.plan", f"{at}.bucket_bytes"}
    count = search.counted(task)
    chosen = set()
    for name in ("wan", "10gbit"):
        there = clock.Clock(name, ShiftedExponential(1e-4, 0), per_node=2)
        price = search.predicted(there, count)
        start = search.Candidate.of(own, {}, price)
        found = search.descend(start, own, opened, price)
        every = []
        for point in sweep.points(opened, 1, seed=0):
            # Some plans are invalid because compressed messages cannot be summed.
            with contextlib.suppress(config.ConfigError):
                every.append(search.Candidate.of(own, point, price).priced.step)
        assert len(every) == 12
        assert found.priced.step <= 1.05 * min(every)
        assert found.priced.step < start.priced.step < max(every)
        chosen.add(str(found.chosen))
    assert len(chosen) > 1  # the best setting depends on the network


@pytest.mark.release
def test_the_search_picks_small_buckets_if_exchanges_overlap():
    own, path = experiment(SENT), "algorithms.sent.bucket_bytes"
    task = Task("leaves", lambda key: [jnp.zeros(900_000)] * 4, None, None, None)
    opened = search.how(own, task, per_node=1, on_cpus=True)
    assert opened["overlap"] == [False, True] and 2**20 in opened[path]

    def price(run):
        """Price a step: compute takes 1 s, and the exchange 1 s + 0.1 s per bucket."""
        parts = max(1, 2**22 // run.algorithm.arguments["bucket_bytes"])
        waits = 1 + 0.1 * parts
        waits = clock.overlapped(waits, 1.0, parts) if run.overlap else waits
        return search.Priced((1 + waits) * np.arange(run.steps + 1), 0.0)

    start = search.Candidate.of(own, {}, price)
    ways = {name: opened[name] for name in ("overlap", path)}
    found = search.descend(start, own, ways, price)
    assert found.chosen == {"overlap": True, path: 2**20}


LATE = "[{name: async_model_average, local_steps: 4, staleness: 2}]"


@pytest.mark.release
def test_a_delay_is_hidden_only_by_the_background():
    own = experiment(LATE, workers=4)
    task = Task("leaf", lambda key: [jnp.zeros(250_000)], None, None, None)
    assert "background" not in search.how(own, task, 1, is_predicted=False)
    opened = {"background": search.how(own, task, 1)["background"]}
    there = clock.Clock("1gbit", ShiftedExponential(1e-2, 0))
    price = search.predicted(there, search.counted(task))
    found = search.descend(search.Candidate.of(own, {}, price), own, opened, price)
    assert found.config.background
    assert "background" not in search.how(own, task, 1, parameters=1e10)  # no room
    there = clock.Clock("ib400", there.compute)  # the copies take longer than the link
    price = search.predicted(there, search.counted(task, scale=1000))
    found = search.descend(search.Candidate.of(own, {}, price), own, opened, price)
    assert not found.config.background


@pytest.mark.release
@pytest.mark.parametrize("where", ["simulate", "devices", "processes"])
@pytest.mark.parametrize(
    ("fields", "dtype"),
    [({}, "float32"), ({}, "bfloat16")]
    + [
        (x, "float32") for x in ({"per_node": 2}, {"on_nan": "skip"}, {"overlap": True})
    ],
)
def test_no_candidate_has_settings_that_devices_refuse(where, fields, dtype):
    own = experiment(LATE, workers=4, where=where, **fields)
    task = Task("leaf", lambda key: [jnp.zeros(9, dtype)], None, None, None)
    opened = search.how(own, task, per_node=2, on_cpus=True)
    opened = {k: v for k, v in opened.items() if "." not in k}

    def price(run):
        """Reward every switch, and the background most."""
        step = 9 - 4 * run.background - run.overlap - run.per_node
        return search.Priced(step * np.arange(run.steps + 1), 0.0)

    tried = [search.Candidate.of(own, {}, price)]
    search.descend(tried[0], own, opened, price, tried.append)
    beside = [x.run for x in tried if x.run.background]
    assert all((x.per_node, x.overlap, x.on_nan) == (1, False, "stop") for x in beside)
    assert len(tried) > 1 and not (beside and (fields or dtype != "float32"))


@pytest.mark.release
@pytest.mark.parametrize(
    ("fields", "flags", "has"),
    [
        ({"per_node": 2, "background": True}, ["--cluster", "2x2"], "per_node: 2"),
        ({"per_node": 2}, ["--cluster", "2x2"], "per_node: 2"),
        ({}, [], "background: true"),
    ],
)
def test_the_tuned_config_runs_on_devices(lab, fields, flags, has):
    late = {"name": "async_model_average", "local_steps": 4, "staleness": 2}
    late |= {"bucket_bytes": 2**20}
    fields = fields | {"where": "simulate"}
    path = lab.config(algorithms=[late], steps=4, output=str(lab.root), **fields)
    flags = [*flags, *"--network wan --compute 0.05".split()]
    status, out, _ = lab.main("tune", path, *flags)
    assert status == 0
    assert ("without background" in " ".join(out.split())) == ("background" in fields)
    (tuned,) = lab.root.rglob("tuned.yaml")
    assert has in tuned.read_text()
    assert lab.main("run", str(tuned), "--where", "devices")[0] == 0


def test_the_nodes_of_the_cluster_are_tried_if_the_config_has_smaller_ones():
    own = experiment(SENT, workers=8, per_node=2)
    task = Task("leaf", lambda key: [jnp.zeros(9)], None, None, None)
    assert search.how(own, task, per_node=4)["per_node"] == [2, 4]
    assert "per_node" not in search.how(own, task, per_node=2)


def test_placement_of_a_ring_is_searched_only_if_links_differ():
    own = experiment("decentralized", workers=5)
    task = Task("leaf", lambda key: [jnp.zeros(250_000)], None, None, None)
    there = clock.Clock("geo", ShiftedExponential(1e-4, 0))
    geo, even = (network.preset(name, 5) for name in ("geo", "10gbit"))
    assert "placement" not in search.how(own, task, 1, even)
    opened = {"placement": search.how(own, task, 1, geo)["placement"]}
    price = search.predicted(there, search.counted(task))
    start = search.Candidate.of(own, {}, price)
    found = search.descend(start, own, opened, price)
    assert sorted(found.run.places) == [*range(5)]
    edges = [(i, (i + 1) % 5) for i in range(5)]
    slowest = [
        max(geo.seconds(1e6)[places[i], places[j]] for i, j in edges)
        for places in (range(5), found.run.places)
    ]
    ratio = (found.priced.step - 1e-4) / (start.priced.step - 1e-4)
    assert ratio == pytest.approx(slowest[1] / slowest[0], rel=0.01)
    assert ratio < 0.9


@pytest.mark.release
def test_placement_does_not_change_the_training_loss(lab):
    lab.run(output="order")
    status, _, err = lab.run(output="placed", placement="2,0,3,1")
    assert status == 0, err
    ends = [lab.summary(output=name) for name in ("order", "placed")]
    losses = [end["train/loss_last_10"] for end in ends]
    assert losses[1] == pytest.approx(losses[0], rel=1e-5)
    status, _, err = lab.run(output="wrong", placement="0,1,1,2")
    assert status == 2 and "placement: must name each device from 0 to 3 once" in err


def trainer(steps_to_learn, trained):
    """Return a mock training function whose loss is exp(-step / steps_to_learn)."""

    def train(run):
        trained.append(run)
        at = np.arange(0, run.steps + 1, run.eval_every)
        scale = steps_to_learn(run) * (1 + 0.1 * run.seed)
        lines = [{"step": int(s), "eval/loss": math.exp(-s / scale)} for s in at]
        summary = {"eval/loss": lines[-1]["eval/loss"], "steps": run.steps}
        return Finished(None, {}, summary | {"diverged": False}, lines, [], None)

    return train


def candidate(label: str, step_seconds: float, **fields) -> search.Candidate:
    own = experiment(f"[{{name: local_sgd, local_steps: 1, label: {label}}}]", **fields)
    (run,) = catalog.resolve(own)
    ends = step_seconds * np.arange(run.steps + 1)
    return search.Candidate(run, own, {}, search.Priced(ends, 0.0))


def test_trials_find_the_fastest_candidate_and_stop_most_others_early():
    needs = {  # (steps needed, seconds per step); a4 reaches the target first
        f"a{i}": (6 + 3 * i, (1 + (i - 4) ** 2 / 4) / (2 + i)) for i in range(9)
    }
    needs["slow"] = 1, 100
    trained = []
    train = trainer(lambda run: needs[run.label][0], trained)
    field = [candidate(name, seconds) for name, (_, seconds) in needs.items()]
    found = search.race(field, target=0.1, seeds=2, train=train)
    assert found[0].candidate.run.label == "a4"
    assert found[0].error > 0 and len(found) == len(field)
    assert max(run.steps for run in trained if run.label == "slow") == 5
    assert sum(run.steps for run in trained) < 0.7 * 2 * 90 * len(field)


def test_the_chosen_number_of_workers_matches_theory():
    sizes = (1, 2, 4, 8, 16, 32)

    def steps(n):
        return float(scaling.steps_by_noise_scale(10, 12, n))

    def price(run):
        seconds = 1 + 0.1 * run.workers
        return search.Priced(seconds * np.arange(run.steps + 1), 0.0)

    own = candidate("a", 1.8, steps=200)
    train = trainer(lambda run: steps(run.workers), [])
    (first,) = search.race([own], target=math.exp(-1), seeds=3, train=train)
    found = search.workforce(first, sizes, math.exp(-1), train, price)
    best, *_ = scaling.how_many_workers(steps, lambda n: 1 + 0.1 * n, sizes)
    assert found.best == best.workers
    assert found.low <= found.best <= found.high
    assert found.seconds.keys() == set(sizes)


@pytest.mark.release
def test_tune_chooses_local_sgd_on_a_wan_and_writes_the_tuned_config(lab):
    algorithms = ["gradient_allreduce", "local_sgd"]
    output = str(lab.root / "runs")
    path = lab.config(algorithms=algorithms, output=output, where="simulate")
    flags = "--network", "wan", "--gradient-seconds", "0.001", "--seeds", "2"
    more = "--target", "0.7", "--numbers", "2,4", "--steps", "60"
    status, out, err = lab.main("tune", path, *flags, *more)
    assert status == 0, err
    chosen = config.load(str(lab.root / "runs" / "small" / "tuned.yaml"))
    (algorithm,) = chosen.algorithms
    assert algorithm.name == "local_sgd" and algorithm.arguments["local_steps"] > 1
    assert chosen.steps == 60 and "local steps" in out
    facts = json.loads((lab.root / "runs" / "small" / "tune.json").read_text())
    assert facts["settings"][0]["workers"]["best"] in (2, 4)
    assert (lab.root / "runs" / "small" / "tune.png").exists()
    assert "local_sgd" in (lab.root / "runs" / "colors.json").read_text()


@pytest.mark.release
@pytest.mark.parametrize("gigabytes", [18, 6])
@pytest.mark.filterwarnings("ignore:.*`bagua-jax what-if`")  # about scaled messages
def test_tune_chooses_only_what_fits(lab, gigabytes):
    """With momentum, DiLoCo needs 20 bytes per parameter, and ByteGrad 20 or 15."""
    algorithms = [
        {"name": "diloco", "local_steps": 4},
        {"name": "bytegrad", "error_feedback": "both"},
    ]
    path = lab.config(algorithms=algorithms, output=str(lab.root / "runs"), per_node=2)
    flags = "--cluster 2x2 --parameters 1B --compute 0.1 --activations 0 --gpu-memory"
    status, out, err = lab.main("tune", path, *flags.split(), str(gigabytes))
    assert status == 0 and "GB per GPU" in out, err
    folder = lab.root / "runs" / "small"
    rows = json.loads((folder / "tune.json").read_text())["settings"]
    if gigabytes == 6:
        assert not any(row["fits"] for row in rows)
        assert "4 GPUs would do" in " ".join(out.split()) and "is chosen" not in out
        return
    assert [row["algorithm"] for row in rows] == ["bytegrad"]
    assert rows[0]["bytes_per_gpu"]["algorithm"] == pytest.approx(3e9, rel=0.1)
    (algorithm,) = config.load(str(folder / "tuned.yaml")).algorithms
    assert algorithm.arguments["memory"] == {"owners": [2, 2]}
    assert lab.main("run", str(folder / "tuned.yaml"))[0] == 0


@pytest.mark.release
def test_the_measure_flag_uses_measured_step_times(lab):
    path = lab.config(output=str(lab.root / "runs"))
    status, out, _ = lab.main("tune", path, "--measure")
    assert status == 0 and "Times are measured" in out


@pytest.mark.release
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (("--network", "10gbt"), "--network: unknown network"),
        (("--cluster", "2x8:h900"), "--cluster: "),
        (("--cluster", "v5e:4x4"), "For TPUs use `bagua-jax plan`"),
        (("--numbers", "2,4"), "--numbers: needs --target"),
        (("--numbers", "none", "--target", "1"), "must be numbers of workers"),
        (("--gradient-seconds", "fast"), "--compute: must be seconds A"),
        (("--parameters", "1B"), "--parameters: needs --compute"),
        (("--grid", "seed=0..3"), "with --seeds"),
    ],
)
def test_invalid_tune_flags_are_refused(lab, flags, message):
    status, _, err = lab.main("tune", lab.config(), *flags)
    assert status == 2 and message in err
