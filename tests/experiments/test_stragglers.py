"""Runs with a simulated clock equal an event loop, or are refused with a reason."""

import math
import sys
from pathlib import Path
from unittest import mock

import event_loop as loops
import numpy as np
import pytest
import yaml
from event_loop import SLOW, adamw, mixes, moves, one_epoch, sgd
from pages import Page

from bagua_jax import experiments, network, virtual
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._costs import clock
from bagua_jax.experiments._setup.data import cohorts
from bagua_jax.experiments._step import sharing
from bagua_jax.experiments._step.federated import at_once, memory, roles
from bagua_jax.experiments._train import member
from bagua_jax.experiments.tasks.data import generator

FIELDS = {
    "experiment": "small",
    "task": "event_loop:task",
    "sharding": "event_loop:split",
    "workers": 8,
    "batch_size": loops.BATCH,
    "step_seconds": 1,
    "slowdown": "event_loop:slow",
    "seconds": 40,
    "eval_every": 10,
}
SAMPLED = {"workers": 12, "participation": "cyclic(5)"}
EPOCHS = SAMPLED | {"local_epochs": 1, "weighting": "equal"}
RANDOM = {"step_seconds": "1+0.5", "slowdown": "lognormal(0.5)"}
UNTIMED = {"step_seconds": None, "slowdown": None, "seconds": None}
WITH_STATE = {"task": "event_loop:task(state=written)"}
DECAY = {"optimizer": "sgd(0.1, weight_decay=0.05)"}
ADAMW = {"optimizer": "adamw(0.1, eps=0.1, weight_decay=0.05)"}
WIDE = {"compute": "float64"}
SGD = "gradient_allreduce"
MODEL_BYTES = 4 * loops.D


def entry(name, first=None, max_staleness=None, max_lead=None, **arguments):
    rule = {"first": first, "max_staleness": max_staleness, "max_lead": max_lead}
    wait = {key: x for key, x in rule.items() if x is not None}
    return {"name": name, **({"wait": wait} if wait else {}), **arguments}


BUFFERED = entry("fedbuff", 3, local_steps=2)
BAGUA = entry("async_model_average", local_steps=3, staleness=2, wait="never")
GOSSIP = entry("decentralized", topology="ring", wait="never")


def fields_of(*algorithms, **changes):
    fields = FIELDS | {"algorithms": [*algorithms]} | changes
    return {name: x for name, x in fields.items() if x is not None}


def timeline_of(algorithm, **changes):
    (run,) = clock.resolve(config.parse_experiment(fields_of(algorithm, **changes)))
    return run._timeline


@pytest.fixture
def train(lab, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parent)

    def train(*algorithms, output="runs", **changes):
        fields = fields_of(*algorithms, output=str(lab.root / output), **changes)
        return experiments.run(fields, figures=False)

    yield train
    sys.modules.pop("late_methods", None)
    for name in [name for name in REGISTRY if name.startswith("late_methods:")]:
        del REGISTRY[name]


def assert_same_model(run, expected):
    tolerance = {"float32": 2e-5, "float64": 1e-7, "bfloat16": 0.05}[run.run.compute]
    np.testing.assert_allclose(
        np.concatenate(run.model()), expected.model, atol=tolerance
    )
    if "state" in run.run.task:
        assert run.model("state") == pytest.approx(expected.statistic, abs=1e-5)
    assert run.summary["clock/staleness_max"] == max(expected.staleness)
    assert run.summary["clock/staleness_mean"] == pytest.approx(
        np.mean(expected.staleness)
    )


# The entry, the config's fields, and the oracle's job and server.
SERVED = {
    "synchronous": (entry(SGD), {}, sgd(1), moves()),
    "one_worker": (entry(SGD, 1), {"workers": 1}, sgd(1), moves()),
    "backup": (entry(SGD, 2, 0), {"workers": 3}, sgd(1), moves()),
    "asynchronous": (entry(SGD, 1, bucket_bytes=400), {"workers": 2}, sgd(1), moves()),
    "ssp": (entry(SGD, 1, max_lead=2), {}, sgd(1), moves()),
    "ringmaster": (entry(SGD, 1, 4), {}, sgd(1), moves()),
    "full_batch": (entry(SGD, 2), {"batch_size": "full"}, sgd(1), moves()),
    "bfloat16": (entry(SGD, 3), {"compute": "bfloat16"}, sgd(1), moves()),
    "accumulate_clip": (
        entry(SGD, 2),
        {"accumulate": 2, "clip_before": 20},
        sgd(1, clip=20, batches=2),
        moves(),
    ),
    "schedule": (
        entry(SGD, 2),
        {"optimizer": "sgd(linear(0.1))", "seconds": None, "rounds": 30},
        sgd(1),
        moves(lambda k: 1 - k / 30),
    ),
    "ef_sgd": (
        entry("ef_sgd", 1, compressor="topk(0.1)"),
        WIDE,
        sgd(1),
        moves(top=420),
    ),
    "fedavg": (entry("fedavg"), EPOCHS, sgd(one_epoch), moves()),
    "over_selection": (entry("fedavg", 3, 0), EPOCHS, sgd(one_epoch), moves()),
    "fedbuff": (
        entry("fedbuff", 3),
        EPOCHS | DECAY | WITH_STATE | {"link": "1mbit"},
        sgd(one_epoch, decay=0.05),
        moves(power=0.5),
    ),
    "fedbuff_topk_by_size": (
        entry("fedbuff", 3, compressor="topk(0.1)", outer_momentum=0.5),
        EPOCHS | WIDE | {"weighting": "size"},
        sgd(one_epoch),
        moves(power=0.5, momentum=0.5, by_size=True, top=420),
    ),
    "fedasync": (
        entry("fedasync", 1, local_steps=2, mixing=0.6, proximal=0.5),
        SAMPLED | DECAY | WITH_STATE,
        sgd(2, decay=0.05, proximal=0.5),
        mixes(0.6, 0.5),
    ),
    "fedasync_epochs": (entry("fedasync", 1), EPOCHS, sgd(one_epoch), mixes(0.9, 0.5)),
    "fedasync_large": (entry("fedasync", 1), EPOCHS, sgd(one_epoch), mixes(0.9, 0.5)),
    "fedprox": (
        entry("fedprox", 2, proximal=0.5),
        EPOCHS,
        sgd(one_epoch, proximal=0.5),
        moves(),
    ),
    "diloco_adam": (
        entry("diloco", 2, local_steps=3, outer_momentum=0.5),
        ADAMW,
        adamw(3, 0.05, keeps=True),
        moves(0.7, momentum=0.5, nesterov=True),
    ),
    "kept_adam_large": (
        BUFFERED,
        SAMPLED | ADAMW,
        adamw(2, 0.05, keeps=True),
        moves(power=0.5),
    ),
    "reset_adam": (
        entry("local_sgd", 2),
        EPOCHS | ADAMW,
        adamw(one_epoch, 0.05, keeps=False),
        moves(),
    ),
    "second_gradient": (
        entry("late_methods:extragradient", 2, local_steps=2),
        {},
        sgd(2, decay=0.05, ahead=0.3, batches=2),
        moves(),
    ),
    "second_gradient_epochs": (
        entry("late_methods:extragradient", 2),
        EPOCHS,
        sgd(one_epoch, decay=0.05, ahead=0.3, batches=2),
        moves(),
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("name", SERVED)
def test_a_server_equals_the_event_loop(train, monkeypatch, name):
    algorithm, fields, job, server = SERVED[name]
    if name.endswith("large"):  # one call for each step, and clients on the host
        monkeypatch.setattr(at_once, "_MAX_MODEL_BYTES", 0)
        monkeypatch.setattr(roles, "_MAX_TABLE_BYTES", 0)
    (run,) = train(algorithm, **fields)
    summary, n = run.summary, run.run.workers
    running = 5 if "participation" in fields else n
    size = MODEL_BYTES * (1 + (run.run.compute == "float64")) + 4 * ("task" in fields)
    expected = loops.with_a_server(
        job,
        server,
        n=n,
        running=running,
        seconds=run.run.seconds or summary["clock/seconds"] + 1e-6,
        travel=2 * on_1mbit(size) if "link" in fields else 0,
        **algorithm.get("wait", {"first": running, "max_staleness": 0}),
    )
    assert_same_model(run, expected)
    times = sorted({record["clock/seconds"] for record in run.metrics})
    assert times == pytest.approx(sorted({0, *expected.times}))
    assert summary["rounds"] == len(expected.times)
    assert summary["clock/jobs"] == expected.started[-1]
    assert summary["clock/unused_jobs"] == expected.started[-1] - len(
        expected.staleness
    )
    assert summary["clock/unheard_workers"] == n - len(expected.heard)
    rounds = experiments.frame([run])[:: algorithm.get("local_steps", 1)]
    np.testing.assert_allclose(
        n * rounds["downlink_bytes"][1:] / size, expected.started
    )
    last = rounds.iloc[-1]
    if "compressor" not in algorithm:
        assert n * last["uplink_bytes"] == pytest.approx(size * len(expected.staleness))
    if run.run.seconds:
        due = {max(t for t in times if t <= mark) for mark in range(0, 41, 10)}
        assert {x["clock/seconds"] for x in run.metrics if "eval/loss" in x} == due


def on_1mbit(size):
    return network.load("1mbit", 2).seconds(size)[0, 1]


@pytest.mark.release
@pytest.mark.parametrize("name", ["bagua", "gossip"])
def test_workers_that_never_wait_equal_the_event_loop(train, name):
    ring = sum(np.roll(np.eye(8), shift, 0) for shift in (-1, 0, 1)) / 3
    algorithm, timer = {
        "bagua": (BAGUA, {"every": 3, "delay": 2, "mixing": np.full((8, 8), 1 / 8)}),
        "gossip": (
            GOSSIP | {"combine": "after"},
            {"every": 1, "delay": 0, "mixing": ring},
        ),
    }[name]
    (run,) = train(algorithm, optimizer="sgd(linear(0.1), momentum=0.5)", **WITH_STATE)
    expected = loops.without_a_server(
        n=8, seconds=40, rate=lambda t: 0.1 * (1 - t / 40), momentum=0.5, **timer
    )
    assert_same_model(run, expected)
    samples = loops.BATCH * len(expected.staleness)
    assert run.summary["epochs"] == pytest.approx(samples / loops.SIZES[:8].sum())


@pytest.mark.quick
def test_synchronous_workers_wait_for_their_senders():
    def seconds(name, link=None, **arguments):
        fields = RANDOM | {"seconds": None, "steps": 12, "link": link}
        return timeline_of(entry(name, **arguments), **fields).seconds[1:]

    draws = [generator(0, "clock", i).standard_exponential(12) for i in range(8)]
    steps = (1 + 0.5 * np.array(draws).T) * generator(0, "slowdown").lognormal(
        0, 0.5, 8
    )
    mean = 2 * on_1mbit(MODEL_BYTES)
    assert seconds(SGD, "1mbit") == pytest.approx((steps.max(1) + mean).cumsum())
    assert seconds(SGD, first=8) == pytest.approx(steps.max(1).cumsum())
    rounds = virtual.step_times(steps.T, mean, every=4)
    assert seconds("local_sgd", "1mbit", local_steps=4) == pytest.approx(rounds)
    clocks = np.zeros(8)
    for step, end in zip(
        steps, seconds("decentralized", "1mbit", topology="ring"), strict=True
    ):
        clocks += step
        neighbours = np.maximum(np.roll(clocks, 1), np.roll(clocks, -1))
        clocks = np.maximum(clocks, neighbours + on_1mbit(2 * MODEL_BYTES))
        assert end == pytest.approx(clocks.max())


@pytest.mark.quick
def test_a_clock_keeps_the_cohorts_and_counts_local_epochs():
    fields = {"participation": 3, "seconds": None, "rounds": 5}
    one, ten = (timeline_of("fedavg", local_epochs=k, **fields) for k in (1, 10))
    untimed = config.Conditions("e", "digits", participation=3)
    assert np.array_equal(one.who, [cohorts.of_round(untimed, k) for k in range(5)])
    slowest = (one_epoch(one.who) * SLOW[one.who]).max(1).cumsum()
    assert one.seconds[1:] == pytest.approx(slowest)
    assert ten.seconds[1:] == pytest.approx(10 * slowest)


@pytest.mark.release
@pytest.mark.parametrize("name", ["steps", "epochs", "never"])
def test_a_restart_with_jobs_in_flight_is_bit_exact(train, lab, monkeypatch, name):
    algorithm, fields = {
        "steps": (BUFFERED, ADAMW | {"seconds": None, "steps": 30}),
        "epochs": (entry("fedbuff", 2), EPOCHS),
        "never": (BAGUA, ADAMW),
    }[name]
    fields = fields | RANDOM | {"checkpoint_every": 13}
    save = member.Member.save

    def save_and_stop(*arguments):
        save(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(member.Member, "save", save_and_stop)
        train(algorithm, **fields)
    (run,) = train(algorithm, **fields)
    assert "continues after" in (run.folder / "log.txt").read_text()
    train(algorithm, output="whole", **fields)
    assert lab.metrics(run.label) == lab.metrics(run.label, "whole")
    assert lab.state(run.label) == lab.state(run.label, "whole")


@pytest.mark.release
@pytest.mark.parametrize("rate", ["constant", "schedule"])
def test_seeds_and_rates_share_a_compiled_step(train, monkeypatch, rate):
    compiled = mock.Mock(wraps=sharing.compile_once)
    monkeypatch.setattr(sharing, "compile_once", compiled)
    rates = [0.1, 0.2] if rate == "constant" else ["linear(0.1)", "linear(0.2)"]
    sweep = {"seed": "0..1", "optimizer.learning_rate": rates}
    runs = train(BUFFERED, sweep=sweep, **RANDOM)
    assert len({run.summary["steps"] for run in runs}) == 2
    assert compiled.call_count == (1 if rate == "constant" else 2)
    last = max(runs, key=lambda x: x.run.seed)
    optimizer = {"learning_rate": last.run.optimizer.learning_rate}
    (alone,) = train(BUFFERED, output="alone", seed=1, optimizer=optimizer, **RANDOM)
    for ours, due in zip(last.metrics, alone.metrics, strict=True):
        assert ours == pytest.approx(due, rel=1e-4, abs=1e-9)


@pytest.mark.release
@pytest.mark.parametrize("algorithm", [entry(SGD, 2), BAGUA], ids=["server", "never"])
def test_an_edited_slowdown_trains_again_and_the_model_passes_on(
    train, monkeypatch, algorithm
):
    (first,) = train(algorithm, **ADAMW)
    assert train(algorithm, **ADAMW)[0].summary == first.summary
    monkeypatch.setattr(loops, "SLOW", 2 * SLOW)
    (slower,) = train(algorithm, **ADAMW)
    assert slower.summary["steps"] < 0.6 * first.summary["steps"]
    (later,) = train(algorithm, output="later", start_from=str(slower.folder), **ADAMW)
    assert later.metrics[0]["eval/loss"] == pytest.approx(slower.summary["eval/loss"])


@pytest.mark.release
def test_reports_show_simulated_time_and_average_seeds_at_equal_times(train, lab):
    runs = train(entry(SGD, 2, 3), sweep={"seed": "0..1"}, link="1gbit", **RANDOM)
    folder = str(runs[0].folder.parent)
    lab.draws = True
    compared = experiments.compare(folder, panel="predicted")
    (panel,) = compared.figure.axes
    assert (panel.get_xlabel(), panel.get_xscale()) == ("seconds, simulated", "linear")
    records = experiments.frame(runs).dropna(subset="eval/loss")
    at = [0, 10, 20, 30, 40]
    until = [records[records["clock/seconds"] <= t].groupby("seed") for t in at]
    means = [by_seed["eval/loss"].last().mean() for by_seed in until]
    np.testing.assert_allclose(panel.get_lines()[0].get_data(), [at, means])
    (panel,) = experiments.compare(folder, panel="steps").figure.axes
    steps = [by_seed["step"].last().mean() for by_seed in until]
    np.testing.assert_allclose(panel.get_lines()[0].get_data(), [steps, means])
    assert len(experiments.load(folder)) == 2  # and no warning of unlike programs
    lab.draws = False
    status, out, _ = lab.main("compare", folder, "--until", "end")
    staleness = np.mean([run.summary["clock/staleness_mean"] for run in runs])
    assert status == 0 and f" {staleness:.1f} " in out
    assert "as counted before training" in " ".join(out.split())
    assert '"in time": {"eval/loss"' in Path(folder, "report.html").read_text("utf-8")
    status, _, err = lab.main("compare", folder, "--network", "10gbit")
    assert status == 2 and "have a simulated clock" in err


PAGE = Page("docs/asynchrony.md")


def test_the_page_opens_with_the_shipped_config():
    first = yaml.safe_load(PAGE.code("stragglers"))
    federated = yaml.safe_load(PAGE.code("fedbuff"))
    shipped = config.load("stragglers")
    assert config.parse_experiment(first | {"sweep": shipped.sweep}) == shipped
    assert config.parse_experiment(federated).taking == 20


@pytest.mark.release_except("adaptive")
@pytest.mark.parametrize("name", ["adaptive", "nobody_slow", "all_dropped"])
def test_a_recipe_of_the_page_equals_the_event_loop(train, lab, monkeypatch, name):
    page = Page("docs/simulated_clock.md")
    source = page.code("adaptive.py") + page.code("partial_work.py")
    (lab.root / "late_methods.py").write_text(source, "utf-8")
    monkeypatch.syspath_prepend(lab.root)
    prox = "prox(local_steps=3, learning_rate=0.1, mu=0.5"
    call, first, job, server = {
        "adaptive": ("adaptive", 1, sgd(1), moves(power=1)),
        "nobody_slow": (f"{prox}, slow=0)", 8, sgd(3, proximal=0.5), moves()),
        "all_dropped": (f"{prox}, slow=1, drop=true)", 8, sgd(3), moves(0)),
    }[name]
    (run,) = train(f"late_methods:{call}")
    rule = {"n": 8, "running": 8, "seconds": 40, "first": first}
    assert_same_model(run, loops.with_a_server(job, server, **rule))


REFUSED = [
    (entry(SGD, 1), UNTIMED, "step_seconds: is required with algorithms"),
    (SGD, {"step_seconds": None}, "step_seconds: is required with seconds"),
    (SGD, {"rounds": 3}, "is the length of the run"),
    *(
        (SGD, {"step_seconds": x}, "must be seconds A")
        for x in (-1, math.inf, "1e999", [1])
    ),
    *((SGD, {"seconds": x}, "seconds: must be") for x in (0, -1, math.inf)),
    (SGD, {"step_seconds": 0, "slowdown": None}, "step_seconds: a batch must take"),
    (SGD, {"slowdown": "lognormal(900)"}, "slowdown: a batch must take"),
    (SGD, {"slowdown": "stragglers(9, 2)"}, "from 0 to the 8 workers"),
    (SGD, {"link": "fast"}, "link"),
    (SGD, {"eval_every": 0.5, "seconds": None}, "must be a whole number"),
    *((x, {"seconds": 0.5}, "the first update") for x in (SGD, BUFFERED, BAGUA)),
    *((x, {"seconds": 1e12}, "at most 5,000,000") for x in (SGD, BUFFERED, BAGUA)),
    (SGD, {"where": "devices"}, "real speeds"),
    (SGD, {"on_nan": "skip"}, "fixed before training"),
    (entry(SGD, wait=3), {}, "must be never, or a mapping"),
    (entry(SGD, 0), {}, "first: must be from 1"),
    (entry(SGD, 2, max_lead=1), {}, "an update of its own"),
    (entry(SGD, 1, max_lead=1), SAMPLED, "Remove participation"),
    ("fedbuff(local_steps=2)", {}, "is 10, but only 8"),
    (BUFFERED | {"power": -1}, {}, "power must be"),
    ("fedasync(local_steps=2, mixing=2)", {}, "mixing must be"),
    (entry("decentralized", 2), {}, "Write wait: never"),
    (entry(SGD, wait="never"), {}, "exchanges models"),
    (BAGUA, SAMPLED, "without a server"),
    (BAGUA, {"seconds": None}, "as a time"),
    (BAGUA, {"step_seconds": "0+1"}, "must be positive"),
    (BAGUA, {"link": "1mbit", "step_seconds": "100ms"}, "staleness=3"),
    (entry("scaffnew", local_steps=1, probability=0.2), {}, "a coin"),
    (entry("scaffold", 2, local_steps=2), {}, "mean_control, and late ones"),
    (BUFFERED, {"task": "event_loop:task(dtype=bfloat16)"}, "16-bit"),
    (BUFFERED, {"task": "event_loop:task(state=read)"}, "reads the model's state"),
    (entry("fedbuff", 2), EPOCHS | {"optimizer": "prodigy"}, "starts from a copy"),
    (entry("late_methods:remembering", 2), {}, "keep a model"),
    (
        entry("late_methods:extragradient", 2, local_steps=2, is_careful=False),
        {},
        "client.model",
    ),
]


@pytest.mark.release
@pytest.mark.parametrize(("algorithm", "fields", "reason"), REFUSED)
def test_a_refusal_comes_before_training(train, lab, algorithm, fields, reason):
    with pytest.raises(ConfigError, match=reason):
        train(algorithm, **fields)
    assert not [*lab.root.rglob("metrics.jsonl")]


def test_old_models_count_as_memory(train, monkeypatch):
    monkeypatch.setattr(memory, "memory_bytes", lambda: 4 * MODEL_BYTES)
    with pytest.raises(ConfigError, match="the 5 old models .* max_staleness: 2 "):
        train(entry(SGD, 1), **SAMPLED)


DOUBTED = {
    "recorded": (
        entry("late_methods:with_own_wait", wait=0.5),
        {"link": "1gbit"},
        "not those that it records",
    ),
    "untimed": ("fedbuff(local_steps=2)", UNTIMED, "no client of fedbuff is late"),
    "waits": (BAGUA | {"wait": None}, {}, "Add wait: never"),
    "size": ("fedasync", EPOCHS | {"weighting": "size"}, "size has no effect"),
}


@pytest.mark.release_except("recorded")
@pytest.mark.parametrize("name", DOUBTED)
def test_a_doubtful_run_warns(train, name):
    algorithm, fields, doubt = DOUBTED[name]
    with pytest.warns(UserWarning, match=doubt):
        train(algorithm, **fields)


@pytest.mark.quick
def test_flags_set_the_clock_and_async_keeps_its_seconds():
    flags = "demo --seconds 3 --step-seconds 9ms+1e-3 --eval-every 0.5".split()
    timed = cli.parse(["run", *flags]).experiment
    assert (timed.seconds, timed.step_seconds, timed.eval_every) == (
        3,
        "0.009+0.001",
        0.5,
    )
    real = cli.parse(["async", *flags[:3]])
    assert (real.seconds, real.experiment) == (3, config.load("demo"))
