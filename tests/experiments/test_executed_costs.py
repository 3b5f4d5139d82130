"""The rounds, bytes and times of a run are those of the collectives that really ran."""

import importlib
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import experiments, network
from bagua_jax._internal.extra_args import extra_args, starts_from_init
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._advice import search
from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.experiments._costs import links, totals
from bagua_jax.experiments._reports.html import page
from bagua_jax.experiments._reports.time_and_bytes import clock, traffic
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._train import summary

STEPS = 123  # which ends inside of a round
COLLECTIVES = "psum pmean pmax pmin psum_scatter all_gather all_to_all ppermute".split()
PARAMS = dict.fromkeys("abcd", np.ones((16, 16), "f4"))
DENSE = 2 * 3 / 4 * 4 * 32  # bytes of an all-reduce of the quadratic task
STRAGGLERS = clock.parse("10gbit:0.01+0.01", 4)


def shortened(name):
    """Return the manual's first example of an algorithm, with short phases."""
    options = next((x.options for x in survey.SURVEY if x.algorithm == name), {})
    short = {"local_steps": 8, "warmup_steps": 5}
    known = catalog.parameters(name)
    return {"name": name, **options, **{k: x for k, x in short.items() if k in known}}


CASES = {name: shortened(name) for name in catalog.ALGORITHMS if ":" not in name}
CASES["zero_one_adam"] |= {"var_freeze_step": 20, "local_step_scaler": 25}
CASES["scaffnew"] |= {"local_steps": 1, "probability": 0.25}
CASES["hierarchical_averaging"] |= {"periods": {4: 2, 6: None}}
CASES["des_loc"] |= {"mu_steps": 3, "nu_steps": 5}
CASES |= {
    name: {"name": f"phased_methods:{name}"}
    for name in ("post_local", "growing", "by_rate", "late_coin", "equal_shares")
}
MEANS_OF_COINS = {"scaffnew": 5 + (STEPS - 5) / 4, "late_coin": 60 + (STEPS - 60) / 4}
CHAINED = {"adasum", "dion", "edit", "orth_dion", "powersgd"}  # rounds within a step


@pytest.fixture(autouse=True, scope="module")
def own_methods():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parent)
        importlib.import_module("phased_methods")
        yield
    del sys.modules["phased_methods"]


def experiment(algorithm, **fields):
    raw = {"experiment": "e", "task": "quadratic", "workers": 4, "steps": STEPS}
    return config.parse_experiment(raw | {"algorithms": [algorithm]} | fields)


def run_of(algorithm, **fields):
    parsed = experiment(algorithm, **fields)
    return catalog.written_out(parsed.algorithms[0], parsed)


def executed(run, monkeypatch):
    """Train, and return for each step whether a collective has run."""
    is_busy = [False]

    def note():
        is_busy[-1] = True

    def noted(collective):
        def call(*args, **kwargs):
            jax.debug.callback(note, ordered=True)
            return collective(*args, **kwargs)

        return call

    for name in COLLECTIVES:
        monkeypatch.setattr(jax.lax, name, noted(getattr(jax.lax, name)))
    tx = catalog.transform(run, "w")

    def worker(target):
        def gradient(x):
            return jax.tree.map(lambda v: v - target, x)

        def step(carry, _):
            x, state = carry
            updates, state = tx.update(gradient(x), state, x, **extra_args(gradient))
            jax.debug.callback(lambda: is_busy.append(False), ordered=True)
            return (optax.apply_updates(x, updates), state), None

        return jax.lax.scan(step, (PARAMS, tx.init(PARAMS)), length=STEPS)[0][0]

    with starts_from_init(True):  # without the checksums of a first update
        jax.block_until_ready(jax.jit(jax.vmap(worker, axis_name="w"))(jnp.arange(4.0)))
    jax.effects_barrier()
    return np.array(is_busy[:-1])


@pytest.mark.release
@pytest.mark.parametrize("case", CASES)
def test_the_reported_rounds_are_the_steps_that_communicate(case, monkeypatch):
    run = run_of(CASES[case], optimizer={"learning_rate": "cosine(0.1)"})
    parts = RunParts(run, tasks.quadratic(), PARAMS)
    total = STEPS * links.work_facts(parts)[2]
    rounds = np.full(STEPS, total / STEPS)
    if found := links.timetable(parts):
        rounds = np.array([found.kinds[k].work[2] for k in found.table.order[:STEPS]])
    assert rounds.sum() == pytest.approx(total)
    is_busy = executed(run, monkeypatch)
    if case in MEANS_OF_COINS:
        assert total == pytest.approx(MEANS_OF_COINS[case])
        tossed = links.timetable(parts, coins=True)
        drawn = [tossed.kinds[k].work[2] for k in tossed.table.order[:STEPS]]
        np.testing.assert_array_equal(drawn, is_busy)
    else:
        np.testing.assert_allclose(rounds >= 1 if case in CHAINED else rounds, is_busy)


@pytest.mark.quick
def test_each_learning_rate_of_a_grid_gets_its_own_rounds():
    for rate, rounds in (0.125, STEPS // 2), (0.0625, STEPS // 4):
        run = run_of("phased_methods:by_rate", optimizer={"learning_rate": rate})
        share = links.work_facts(RunParts(run, tasks.quadratic(), PARAMS))[2]
        assert STEPS * share == pytest.approx(rounds)


def test_a_skipped_exchange_is_paid_for_again():
    counts = summary._counts(0, 8, [{"step": 4, summary.SKIP_METRIC: 1}])
    assert counts == [0, 1, 2, 3, 3, 4, 5, 6]
    run = run_of("local_sgd(local_steps=4)", steps=8)
    assert (
        5 * links.work_facts(RunParts(run, tasks.quadratic(), PARAMS), counts[:5])[2]
        == 2
    )


def trained(lab, *algorithms, output="runs", **fields):
    fields = {"where": "simulate", "eval_every": 100, "checkpoint_every": 100} | fields
    status, _, complaint = lab.run(algorithms=[*algorithms], output=output, **fields)
    assert status == 0, complaint
    return experiments.load(lab.root / output)


def column(run, name):
    return experiments.frame([run])[name].to_numpy()


@pytest.mark.release
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_zero_one_adam_pays_for_the_phases_that_ran(lab, where):
    (run,) = trained(
        lab, "zero_one_adam(learning_rate=0.003)", workers=8, steps=210, where=where
    )
    sent = np.zeros(211)
    sent[[*range(1, 201), *range(202, 211, 2)]] += 2 * 7 * (1 + 4)  # signs and a scale
    sent[[*range(1, 17), *range(17, 49, 2), *range(49, 101, 4)]] += 2 * 7 / 8 * 4 * 32
    right, steps = sent.cumsum(), np.arange(211)
    assert right[200] == 24_080
    assert run.summary["rounds"] == 205
    assert run.summary["wire"]["bytes_per_worker"] == pytest.approx(right[-1] / 210)
    np.testing.assert_allclose(column(run, "bytes"), right)
    np.testing.assert_allclose(totals.of(run, "bytes")(steps), right)
    assert totals.of(run, "rounds")(steps)[200] == 200
    uplink = 200 * 8 * (1 + 4) + 45 * 4 * 32
    assert column(run, "uplink_bytes")[200] == uplink
    assert totals.of(run, "uplink")(steps)[200] == 8 * uplink
    np.testing.assert_allclose(
        page._seconds_by_network(run, "")["10gbit"](steps),
        clock.parse("10gbit:0", 8).seconds(run.summary, run.run),
    )
    (half,) = traffic.for_parameters([run], 16)
    np.testing.assert_allclose(totals.of(half, "bytes")(steps), right / 2)


@pytest.mark.release
def test_equal_methods_cost_the_same_whatever_their_arguments_are_called(lab):
    groups = {"name": "hierarchical_averaging", "periods": {4: None}, "warmup_steps": 6}
    local = "local_sgd(local_steps=4, warmup_steps=6)"
    compute = STRAGGLERS.compute.sample(np.random.default_rng(0), (16, 4))
    blocks = np.split(compute, [1, 2, 3, 4, 5, 6, 10, 14])
    took = network.all_reduce(network.preset("10gbit", 4), 4 * 32).seconds
    right = sum(block.sum(0).max() for block in blocks) + 8 * took
    for run in trained(lab, local, groups, "phased_methods:post_local", steps=16):
        assert run.summary["rounds"] == 8
        assert run.summary["wire"]["warmup_steps"] == 6
        assert run.summary["wire"]["bytes_per_worker"] == DENSE / 4
        assert [*column(run, "bytes")[[6, 8, 14, 16]] / DENSE] == [6, 6.5, 8, 8]
        assert STRAGGLERS.seconds(run.summary, run.run)[-1] == pytest.approx(right)
    tuned = candidate("phased_methods:post_local", steps=16)
    assert tuned.priced.ends[-1] == pytest.approx(right)
    assert [*map(tuned.seconds, (3, 7, 15))] == [*tuned.priced.ends[[3, 10, 16]]]


def candidate(algorithm, **fields):
    price = search.predicted(STRAGGLERS, search.counted(tasks.quadratic()))
    return search.Candidate.of(experiment(algorithm, **fields), {}, price)


def test_workers_wait_only_for_their_group(devices):
    groups = {"name": "hierarchical_averaging", "periods": {4: 2, 8: None}}
    compute = STRAGGLERS.compute.sample(np.random.default_rng(0), (8, 4))
    of_pairs = compute.reshape(2, 4, 2, 2).sum(1).max(-1).sum(0)
    ends = candidate(groups, steps=8).priced.ends
    assert 0 < ends[-1] - of_pairs.max() < 1e-3  # the messages


def test_workers_wait_as_often_as_a_coin_says(devices):
    coin = candidate("scaffnew(local_steps=1, probability=0.125)", steps=4000)
    rng = np.random.default_rng(1)
    compute = STRAGGLERS.compute.sample(rng, (40_000, 4))
    blocks = np.split(compute, np.flatnonzero(rng.random(40_000) < 0.125))
    right = sum(block.sum(0).max() for block in blocks) / 40_000
    assert coin.priced.step == pytest.approx(right, rel=0.02)


@pytest.mark.release
def test_a_resumed_run_goes_on_in_its_phases_which_may_have_equal_shares(lab):
    method = "phased_methods:equal_shares"
    (first,) = trained(lab, method, steps=2)
    (run,) = trained(lab, method, steps=5, output="on", resume_from=str(first.folder))
    assert [*np.diff(column(run, "bytes")) * 32 / DENSE] == [24, 16, 16, 0, 0]
    assert (first.summary["rounds"], run.summary["rounds"]) == (2, 3)


@pytest.mark.release
@pytest.mark.parametrize("fields", [{}, {"local_epochs": 1}], ids=["steps", "epochs"])
def test_the_links_of_a_server_follow_the_phases(lab, fields):
    fields = fields | {"participation": 0.5, "optimizer": {"learning_rate": 0.1}}
    (run,) = trained(lab, "phased_methods:early_extra", rounds=4, **fields)
    uplink = column(run, "uplink_bytes")[:: run.run.steps // 4]
    np.testing.assert_allclose(np.diff(uplink), [80, 80, 64, 64])
    assert run.summary["rounds"] == 4
