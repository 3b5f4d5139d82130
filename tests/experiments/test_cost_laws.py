"""Laws that every cost of a run obeys; docs/costs.md has the meanings.

Almost none needs to know the right number. Tiny runs of many kinds are trained once
each, and read only through public names. CI has a few kinds, and a release all.
"""

import contextlib
import itertools
import math
import re
import signal
import sys
from pathlib import Path

import numpy as np
import pytest
from cost_laws import kinds, reading
from cost_laws.kinds import (
    CLOCK,
    EXACT,
    HALF,
    KBIT,
    KINDS,
    LINK,
    STEP,
    STEPS,
    UNEVEN,
    K,
    N,
    changed,
    entry,
)
from cost_laws.reading import AXES, COSTS, bits, network, quietly

from bagua_jax import experiments
from bagua_jax._internal.system import stopping
from bagua_jax.experiments._config import ConfigError

LATE = "plain, clock, first 1"
WARM = "warm-up"
SAMPLED = "local steps, sampled"


@pytest.fixture(scope="module")
def seen(tmp_path_factory, devices):
    """Return a function from a kind to its finished run."""
    trained = {}

    def of(kind):
        config = reading.config_of(kind)
        if config["experiment"] not in trained:
            trained[config["experiment"]] = reading.Seen(config)
        return trained[config["experiment"]]

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("laws"))
        patch.setenv("COLUMNS", "400")
        yield of
    sys.modules.pop("cost_laws.methods", None)


def for_each(cases, *in_ci):
    """Hold a law on some kinds, given by name or as a dict; CI has ``in_ci``."""
    if not isinstance(cases, dict):
        cases = {name: KINDS[name] for name in cases}
    each = pytest.mark.parametrize("kind", cases.values(), ids=[*cases])
    mark = pytest.mark.release_except(*in_ci) if in_ci else pytest.mark.release
    return lambda law: mark(each(law))


def matching(pattern):
    return [name for name in KINDS if re.search(pattern, name)]


def assert_equal(a, b, what="", rtol=1e-6):
    assert np.shape(a) == np.shape(b), what
    np.testing.assert_allclose(a, b, rtol, 1e-9, equal_nan=True, err_msg=what)


def assert_equal_costs(a, b, costs=(*COSTS, "predicted")):
    for cost in a.total.keys() & b.total.keys() & {*costs}:
        assert_equal(a.total[cost], b.total[cost], cost)


def cut(kind, length):
    return kind | {"rounds" if "rounds" in kind else "steps": length}


@pytest.mark.release
@for_each(KINDS, WARM, LATE)
def test_frame_file_terminal_and_summary_show_one_number(seen, kind):
    run = seen(kind)
    in_file, text = run.whole
    printed = reading.amounts(re.search(r"^method\s.*", text, re.M)[0])
    # The frame has a worker's bytes, and the others those between nodes. The steps of
    # local epochs are called rounds.
    unlike = {"bytes": "per_node" in kind, "steps": "local_epochs" in kind}
    for cost in (cost for cost in run.total if not unlike.get(cost)):
        total = run.total[cost]
        assert_equal(in_file.get(cost, math.nan), total, cost)
        if not math.isnan(total):
            assert pytest.approx(total * bits(cost), 6e-3) in printed, cost
    for cost in "steps", "epochs", "samples", "rounds":
        assert_equal(run.summary[cost], run.total[cost], cost)
    if run.has_clock:
        assert_equal(run.summary["clock/seconds"], run.total["predicted"])


@for_each(KINDS, WARM, LATE)
def test_the_page_and_the_table_of_run_show_it_too(seen, kind):
    run = seen(kind)
    data, table = run.page
    steps = run.so_far["steps"]
    for cost in "rounds", "uplink", "downlink", *["bytes"] * ("per_node" not in kind):
        drawn = reading.on_page(data["sent" if cost == "bytes" else cost], steps)
        assert_equal(drawn / bits(cost), run.so_far[cost], cost)
    row = re.search(r"^method\s\s.*", run.printed, re.M)[0]
    printed = reading.amounts(" ".join(re.findall(r"[\d.,]+ [kMG]?B", row)))
    listed = [size for header, size in table.items() if "bytes" in header]
    assert_equal(printed, listed, rtol=6e-3)
    if run.has_clock:
        links = run.total["uplink"], run.total["downlink"]
        assert_equal(listed, run.config["workers"] * np.array(links))
    else:
        sending = reading.on_page(data["networks"].get("10mbit"), steps[-1])
        assert_equal(sending + STEP * steps[-1], run.predicted("10mbit", STEP))


@for_each([name for name, kind in KINDS.items() if "seconds" not in kind], LATE)
def test_figures_show_it_too(seen, kind):
    run = seen(kind)
    for cost in "rounds", "uplink+downlink", *["predicted"] * run.has_clock:
        points = run.compare(panel=cost)[0].table["x"].to_numpy(float) / bits(cost)
        assert_equal(np.unique(points)[-3:], np.unique(run.so_far[cost])[-3:], cost)


@for_each(KINDS, WARM, LATE, SAMPLED)
def test_a_cost_grows_from_0_and_is_the_sum_of_its_parts(seen, kind):
    run = seen(kind)
    for cost, values in run.so_far.items():
        if not np.isnan(values).all():
            assert values[0] == 0 and np.diff(values).min() >= -1e-9 * values[-1], cost
    steps = run.total["steps"]
    warmup = (run.summary["wire"] or kind["algorithm"]).get("warmup_steps", 0)
    period = kind["algorithm"].get("local_steps", 1)
    if (steps - warmup) % period:
        return
    for link in "uplink", "downlink":
        early = run.summary[f"warmup_{link}_bytes_per_worker"]
        mean = run.summary[f"{link}_bytes_per_worker"]
        assert_equal(run.total[link], warmup * early + (steps - warmup) * mean, link)
        listed = sum(run.summary["link_parts"][link].values())
        if not run.has_server:
            assert_equal(mean, listed, link)
            continue
        jobs = steps / period * kind.get("participation", N)
        if run.has_clock:  # unused jobs have got a model, and sent nothing
            unused = run.summary["clock/unused_jobs"] * (link == "uplink")
            jobs = run.summary["clock/jobs"] - unused
        assert_equal(N * run.total[link], jobs * listed, link)


@pytest.mark.release
@for_each(matching("^one worker"), "one worker")
def test_a_worker_alone_pays_no_link_and_keeps_its_uplink_and_rounds(seen, kind):
    run = seen(kind)
    assert run.total["bytes"] == 0 < min(run.total["uplink"], run.total["rounds"])
    took = run.total["predicted"] if run.has_clock else run.predicted(LINK, STEP)
    assert_equal(took, STEP * run.total["steps"])


@pytest.mark.release
@for_each(["plain", "one worker", "one client in a round", LATE], "one worker")
def test_compare_gives_a_figure_or_a_reason(seen, kind):
    run = seen(kind)
    for options in {}, {"against": "bytes"}:
        assert run.compare(**options)[0].figure.axes
    refusal = pytest.raises(ConfigError, match="simulated clock")
    with refusal if run.has_clock else contextlib.nullcontext():
        assert run.compare(network=LINK)[0].figure.axes


@pytest.mark.release
@for_each(matching("^(?!one worker)"), LATE, "one client in a round")
def test_talking_is_never_free(seen, kind):
    run = seen(kind)
    assert 0 not in run.whole[0].values()
    assert run.has_clock or run.predicted(LINK) != 0


@for_each(["warm-up, clock", LATE], LATE)
def test_seconds_rank_by_the_clock_and_files_keep_the_measured_ones(seen, kind):
    run = seen(kind)
    table = run.compare(until="end", against="seconds")[0].table
    assert_equal(table["cost"].iloc[0], run.total["predicted"])
    assert_equal(run.sheet(["seconds"])[0]["seconds"], run.total["seconds"])


@for_each(KINDS, WARM, SAMPLED)
def test_rounds_are_at_most_the_steps_unless_means_need_each_other(seen, kind):
    so_far = seen(kind).so_far
    most = kinds.CHAINED.get(kind["algorithm"]["name"], 1)
    assert (so_far["rounds"] <= most * so_far["steps"] + 1e-9).all()


@pytest.mark.release
@for_each({f"{x}": entry(kinds.ON_DRIFT, downlink=x) for x in (True, False)}, "True")
def test_rounds_follow_recorded_traffic(seen, kind):
    run = seen(kind)
    fired = run.frame["method/fired"].fillna(0).cumsum()
    assert 0 < fired.iloc[-1] < STEPS
    assert_equal(run.so_far["rounds"], fired)
    assert run.summary["rounds"] == run.whole[0]["rounds"] == fired.iloc[-1]
    assert re.search("rounds.* of method: recorded by the method", run.whole[1])


@for_each(KINDS, WARM, LATE, SAMPLED)
def test_samples_are_the_epochs_times_the_size_of_the_data(seen, kind):
    run = seen(kind)
    size = sum(len(next(iter(rows.values()))) for rows in run.run.clients())
    assert_equal(run.total["samples"], run.total["epochs"] * size)


@for_each([*kinds.WITH_A_SERVER, "local epochs"])
def test_all_of_the_workers_are_all(seen, kind):
    assert_equal_costs(seen(kind | {"participation": 1.0}), seen(kind))
    clock = seen(kind | UNEVEN)
    assert_equal_costs(clock, seen(kind))
    assert_equal_costs(seen(changed(kind | UNEVEN, wait={"first": N})), clock)
    some = kind | UNEVEN | {"participation": K}
    waiting = changed(some, wait={"first": K, "max_staleness": 0})
    assert_equal_costs(seen(waiting), seen(some))


@pytest.mark.release
@for_each(kinds.NEVER, "gossip")
def test_equal_workers_without_a_link_never_wait(seen, kind):
    kind = kind | kinds.TIMED | {"step_seconds": STEP}
    assert_equal_costs(seen(changed(kind, wait="never")), seen(kind))


@pytest.mark.release
@for_each({kind["algorithm"]["name"]: kind for kind in kinds.COMPRESSIBLE}, "ef_sgd")
def test_compression_saves_traffic_and_nothing_else(seen, kind):
    few = seen(changed(kind, compressor="topk(0.1)"))
    whole = seen(changed(kind, compressor="identity"))
    assert_equal_costs(few, whole, COSTS[:4])
    assert all(few.total[cost] <= whole.total[cost] for cost in COSTS[4:])
    if kind["algorithm"]["name"] in ("fedavg", "diloco"):
        assert_equal_costs(whole, seen(kind), COSTS[-2:])


@pytest.mark.release
@for_each(["compressed downlink"], "compressed downlink")
def test_the_compressor_of_a_server_saves_only_the_downlink(seen, kind):
    assert_equal_costs(seen(kind), seen(EXACT), COSTS[:-1])
    assert seen(kind).total["downlink"] < seen(EXACT).total["downlink"]


@pytest.mark.release
@for_each([*kinds.WITH_A_CLOCK, SAMPLED, "local epochs"], WARM)
def test_bytes_pay_the_bandwidth_and_rounds_the_latency(seen, kind):
    plain = seen(kind)
    fast = plain.predicted(network(KBIT))
    assert_equal(plain.predicted(network(KBIT // 2)), 2 * fast, rtol=1e-4)
    alone = seen(kind | {"step_seconds": STEP}).total["predicted"]

    def added(link):
        return seen(kind | CLOCK | {"link": link}).total["predicted"] - alone

    assert_equal(added(HALF), 2 * added(LINK), rtol=1e-4)
    ways = 1 if "topology" in kind["algorithm"] else 2  # to a neighbour; there and back
    assert_equal(added("1000gbit@1s"), ways * plain.total["rounds"], rtol=1e-3)


@pytest.mark.release
@for_each([*kinds.WITHOUT_A_SERVER, SAMPLED], "gossip on a star")
def test_a_clock_agrees_with_the_prediction_where_both_are_alike(seen, kind):
    plain = seen(kind)
    alone = seen(kind | {"step_seconds": STEP}).total["predicted"]
    assert_equal(alone, plain.predicted(network(10**12), STEP), rtol=1e-4)
    total = plain.total
    ring = 2 * (N - 1) / N  # an all-reduce sends this, and a server's client 2
    is_gossip = "topology" in kind["algorithm"]
    is_dense = total["uplink"] == total["downlink"]
    is_dense &= math.isclose(total["bytes"], ring * total["uplink"])
    if not plain.has_server and (is_gossip or is_dense):
        on_link = seen(kind | CLOCK).total["predicted"] - alone
        on_link *= 1 if is_gossip else ring / 2
        assert_equal(on_link, plain.predicted(network(KBIT)), rtol=1e-3)


@pytest.mark.release
@for_each(matching("^(?!.*(clock|unfinished|one worker))"), WARM)
def test_a_run_and_its_resumption_cost_what_one_run_costs(seen, kind):
    whole = seen(kind)
    steps = int(whole.total["steps"])
    has_warmup = "warmup_steps" in kind["algorithm"]
    for at in kinds.CUTS if has_warmup else kinds.CUTS[-1:]:
        at = min(at, steps // 2 + 1)
        if whole.has_server:  # its runs end with a round
            at -= at % kind["algorithm"].get("local_steps", 1)
        first = seen(cut(kind, at))
        rest = seen(cut(kind, steps - at) | {"resume_from": str(first.run.folder)})
        for cost in COSTS:
            assert_equal(first.total[cost] + rest.total[cost], whole.total[cost], cost)


@pytest.mark.release
@for_each(matching("epochs|second grad|first 2|backup|never"), "local epochs, sampled")
def test_the_cost_up_to_a_step_does_not_depend_on_later_steps(seen, kind):
    whole = seen(kind)
    if "seconds" in kind:
        short = seen(kind | {"seconds": kind["seconds"] / 2})
    else:
        short = seen(cut(kind, 1 if "rounds" in kind else STEPS // 2))
    at = int(short.total["steps"])
    for cost in {*COSTS, *["predicted"] * whole.has_clock} - {"epochs"}:  # even
        assert_equal(whole.so_far[cost][at], short.total[cost], cost)


@for_each([*kinds.WITHOUT_A_SERVER, SAMPLED, f"local steps, clock, first {K}"], WARM)
def test_a_run_takes_the_rounds_of_its_config_or_says_how_many(seen, kind):
    run = seen(kind | {"rounds": 4})
    rounds = run.total["rounds"]
    assert (f"took {rounds:g} rounds, not 4" in run.printed) == (rounds != 4)


@for_each({" and ".join(grid): (kind, grid) for kind, grid in kinds.SWEPT})
def test_a_run_of_a_sweep_costs_what_it_costs_alone(seen, kind):
    kind, grid = kind
    runs, _ = quietly(experiments.run, reading.config_of(kind | {"sweep": grid}))
    for run, values in zip(runs, itertools.product(*grid.values()), strict=True):
        alone = seen(kind | dict(zip(grid, values, strict=True)))
        rows = experiments.frame([run])
        for cost in alone.so_far.keys() & reading.COLUMNS.keys() - {"seconds"}:
            assert_equal(rows[reading.COLUMNS[cost]], alone.so_far[cost], cost)


interrupts = []


@contextlib.contextmanager
def interrupter(run):
    def log(records):
        if interrupts and records and records[-1]["step"] >= interrupts[0]:
            interrupts.clear()
            signal.raise_signal(signal.SIGINT)  # as Ctrl-C does

    yield log


@for_each(matching("^warm-up$|^recorded.*(first 2|sampled)|epochs, sampled|^averaging"))
def test_a_pause_is_free(seen, kind, monkeypatch, request):
    # A job in the background of a script inherits an ignored Ctrl-C.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, before))
    monkeypatch.setattr(stopping, "in_force", None)
    config = reading.config_of(kind | {"track": interrupter})
    interrupts[:] = [2]
    with pytest.raises(KeyboardInterrupt):
        quietly(experiments.run, config, figures=False, overwrite=True)
    assert not any(Path("runs", config["experiment"]).glob("method*/summary.json"))
    continued = reading.Seen(config)
    for cost in continued.so_far.keys() - {"seconds"}:
        assert_equal(continued.so_far[cost], seen(kind).so_far[cost], cost)


@for_each([WARM, "plain, sampled", "recorded bytes", LATE], WARM, LATE)
def test_twice_the_parameters_double_the_traffic_or_are_refused(seen, kind):
    run = seen(kind)
    if "link" in kind:
        with pytest.raises(ConfigError, match="cannot be scaled"):
            run.sheet(parameters=10**6)
        return
    small, large = (run.sheet(parameters=x, network=LINK)[0] for x in (1e6, 2e6))
    for cost in (*COSTS[4:], "predicted"):
        assert_equal(large[cost], 2 * small[cost], cost, rtol=1e-4)


@pytest.mark.release
@pytest.mark.parametrize("axis", AXES[1:])
def test_costs_do_not_depend_on_the_runs_beside_them(seen, axis):
    runs = [seen(x) for x in KINDS.values() if not x.keys() & {"per_node", "task"}]
    for start in range(0, len(runs), 12):
        some = runs[start : start + 12]
        if alone := [x.whole[0][axis] for x in some if axis in x.whole[0]]:
            options = {"until": "end", "against": axis, "table": "all.csv"}
            quietly(experiments.compare, [x.run for x in some], **options)
            rows = map(reading.totals_of, reading.rows_of("all.csv"))
            assert_equal(sorted(x[axis] for x in rows if axis in x), sorted(alone))
