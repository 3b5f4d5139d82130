"""A grid compiles once for each method, and gives the results of single runs."""

import collections
import signal
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax._internal import compiling
from bagua_jax._internal.jaxprs import sizes
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import load, tasks
from bagua_jax.experiments._reports import sweep as tables
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step import compile_time, scalars, stepping
from bagua_jax.experiments._step.federated import at_once
from bagua_jax.experiments._train import batched, loop
from bagua_jax.training._per_worker import simulating

RATE = "optimizer.learning_rate"
STEPS = {"where": "simulate", "steps": 6, "checkpoint_every": 6}
ROUNDS = {
    "where": "simulate",
    "task": "own_federated:task(dropout=true)",
    "workers": 5,
    "participation": 3,
    "sharding": "plain_trainer:unequal",
    "batch_size": 2,
    "local_epochs": 2,
    "rounds": 3,
    "optimizer": "sgd(0.02, momentum=0.5)",
}
COSINE = {"optimizer": "sgd(cosine(0.1, warmup_steps=1))"}
FEDADAM = {"name": "diloco", "label": "it", "outer_optimizer": "adam(0.1, eps=0.01)"}
OF_SERVER = f"algorithms.it.outer_{RATE}"
SAMPLED = STEPS | {"participation": 2, "algorithms": [FEDADAM | {"local_steps": 2}]}
OWN = """
import jax, jax.numpy as jnp, optax
from bagua_jax.entries import algorithm

@algorithm("weight")
def mixing(share: float = 0.5, *, axis_name):
    def update(u, state, params=None):
        return jnp.where(share > 0, share * jax.lax.pmean(u, axis_name), u), state
    return optax.GradientTransformation(optax.init_empty_state, update)

@algorithm("weight")
def typed(bound=None, factor=None, unused=None, rate=1.0, *, axis_name):
    clip = optax.clip(bound) if isinstance(bound, float) and bound else optax.identity()
    scale = optax.scale(rate * (factor if isinstance(factor, float) else 1.0))
    return optax.chain(clip, scale)

def of_floats(learning_rate):
    return optax.sgd(float(learning_rate))
"""


@pytest.fixture
def own_code(lab, plain, monkeypatch):
    (lab.root / "of_grids.py").write_text(OWN)
    monkeypatch.syspath_prepend(lab.root)
    yield
    sys.modules.pop("of_grids", None)


@pytest.fixture
def sweep(lab, plain, monkeypatch):
    """Return a function that sweeps, and gives the status and the output."""
    monkeypatch.setattr(tables, "write", lambda *_: None)

    def call(fields, *grid, output="grid"):
        path = lab.config(output=str(lab.root / output), **fields)
        status, out, complaint = lab.main("sweep", path, "--grid", *grid)
        return status, out + complaint

    return call


@pytest.fixture
def compiled(monkeypatch):
    """Count the compilations of each function."""
    monkeypatch.setattr(compiling, "_programs", {})
    counts = collections.Counter()

    def listen(event, seconds, fun_name="", **_):
        if "backend_compile" in event:
            counts[fun_name.removeprefix("jit(").removesuffix(")")] += 1

    jax.monitoring.register_event_duration_secs_listener(listen)
    yield counts
    jax.monitoring.unregister_event_duration_listener(listen)


LARGE = simulating, "_MAX_PARAMETERS_ON_CPUS", 0
GRIDS = {  # fields, the swept number, the name of the compiled step, lowered limits
    "peaks": (STEPS | COSINE, f"{RATE}.peak", "steps", []),
    "two batches": (STEPS, RATE, "steps", [(batched, "_MAX_WORKERS", 8)]),
    "large": (STEPS | COSINE, f"{RATE}.peak", "steps", [LARGE]),
    "large data": (STEPS, RATE, "_call", [LARGE, (stepping, "_MAX_DATA_BYTES", 0)]),
    "devices": (STEPS | {"where": "devices"}, RATE, "step_run", []),
    "shared devices": (
        STEPS | {"where": "devices", "workers": 16},
        RATE,
        "step_run",
        [],
    ),
    "server": (SAMPLED, OF_SERVER, "steps", []),
    "large server": (SAMPLED, OF_SERVER, "steps", [LARGE]),
    "server on devices": (SAMPLED | {"where": "devices"}, OF_SERVER, "cohort_step", []),
    "rounds": (ROUNDS | {"algorithms": [FEDADAM]}, OF_SERVER, "_round", []),
    "rounds in float64": (
        ROUNDS | COSINE | {"algorithms": ["scaffold"], "compute": "float64"},
        f"{RATE}.peak",
        "_round",
        [],
    ),
    "rounds on devices": (
        ROUNDS | {"algorithms": ["scaffold"], "where": "devices"},
        RATE,
        "end",
        [],
    ),
    "own method": (
        ROUNDS | {"algorithms": ["own_methods:feddyn"]},
        "algorithms.feddyn.rate",
        "_round",
        [],
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("name", GRIDS)
def test_a_grid_compiles_once_and_equals_a_single_run(
    lab, sweep, compiled, monkeypatch, name
):
    fields, field, step, limits = GRIDS[name]
    for limit in limits:
        monkeypatch.setattr(*limit)
    status, out = sweep(fields, f"{field}=0.01,0.03", "seed=0,1")
    assert status == 0 and "programs" not in lab.sweep_logs(), out
    assert compiled[step] == compiled["with_model_state"] + (name == "devices") == 1
    runs = load(lab.root / "grid")
    assert len({run.metrics[-1]["train/loss"] for run in runs}) == 4
    last = max(runs, key=lambda run: run.folder.name)  # no number of the first
    output = str(lab.root / "alone")
    assert lab.main("run", str(last.folder / "config.yaml"), "--output", output)[0] == 0
    (alone,) = load(output)
    tolerance = 1e-12 if "float64" in name else 1e-5
    for ours, due in zip(last.metrics, alone.metrics, strict=True):
        assert ours == pytest.approx(due, rel=tolerance)
    for key in "wire", "link_parts", "epochs", "rounds":
        assert last.summary[key] == alone.summary[key]


@pytest.mark.release
def test_the_last_run_of_a_stopped_grid_keeps_its_program(lab, sweep, monkeypatch):
    monkeypatch.setattr(*LARGE)
    monkeypatch.setattr(stepping, "_CALL_S", 0)
    grid = STEPS | {"optimizer": "adam(0.1)"}, "optimizer.b2=0.9,0.99"
    labels = []

    def beat(phase, label="", step=0):
        if (phase, step) == ("step", 3):
            labels.append(label)
            if len(labels) == 2:
                signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(loop, "beat", beat)
    assert [sweep(*grid, output=x)[0] for x in ("cut", "cut", "whole")] == [143, 0, 0]
    cut, whole = ([run.metrics for run in load(lab.root / x)] for x in ("cut", "whole"))
    assert cut == whole


def runs_of(*changes):
    fields = {"experiment": "x", "task": "quadratic", "algorithms": ["bytegrad"]}
    configs = [config.parse_experiment(fields | {"steps": 20} | x) for x in changes]
    return [catalog.written_out(x.algorithms[0], x) for x in configs]


@pytest.mark.parametrize("name", ["cosine", "linear", "wsd", "step_decay"])
def test_the_peak_of_each_schedule_can_be_an_input(name):
    written = [f"sgd({name}({x}))" for x in ("1, 2", "0.3, warmup_steps=2", "1, 3")]
    first, second, longer = runs_of(*({"optimizer": x} for x in written))
    assert scalars.kind(first) == scalars.kind(second) != scalars.kind(longer)
    (place,) = scalars.differing([first, second])

    def updates(run):
        tx = catalog.optimizer(run)
        step = lambda state, x: tx.update(x, state)[::-1]  # noqa: E731
        return jax.lax.scan(step, tx.init(0.0), jnp.ones(20))[1]

    traced = jax.jit(lambda peak: updates(scalars.with_inputs(first, {place: peak})))
    np.testing.assert_allclose(traced(0.3), updates(second), rtol=1e-5)


@pytest.mark.parametrize(
    ("method", "values", "is_needed"),
    [
        ("of_grids:mixing", {"share": (0.0, 0.5)}, True),  # at 0 it sends nothing
        ("of_grids:typed", {"bound": (0.0, 0.5)}, True),
        ("of_grids:typed", {"factor": (0.1, 0.5)}, True),
        ("of_grids:typed", {"unused": (0.1, 0.5)}, False),
        ("of_grids:typed", {"rate": (0.1, 0.5)}, False),
        ("of_grids:typed", {"rate": (0.9, 0.99999)}, True),  # 1 - rate would be inexact
    ],
)
def test_a_number_is_no_input_if_that_would_change_a_result(
    own_code, method, values, is_needed
):
    ((name, pair),) = values.items()
    fields = [
        {"algorithms": [{"name": method, name: x}], "optimizer": f"sgd({0.1 + x})"}
        for x in pair
    ]
    needed = compile_time.needed(runs_of(*fields), tasks.quadratic())
    assert needed == [("algorithm", name)] * is_needed


@pytest.mark.release
def test_a_number_that_is_needed_at_compile_time_is_named(lab, sweep):
    fields = STEPS | {"algorithms": [{"name": "scaffnew", "local_steps": 1}]}
    grid = "algorithms.scaffnew.probability=0.25,0.5", f"{RATE}=0.01,0.03"
    status, out = sweep(fields, *grid)
    assert status == 0 and "Error" not in out
    said = "4 runs in 2 programs: probability is needed at compile time"
    assert said in lab.sweep_logs()
    sent = [run.summary["wire"]["bytes_per_worker"] for run in load(lab.root / "grid")]
    assert sorted(sent) == [64, 64, 96, 96]  # of the coins that the seed draws


def test_an_integer_is_named_as_needed_at_compile_time(lab, sweep):
    fields = STEPS | {"algorithms": [{"name": "local_sgd", "local_steps": 1}]}
    status, out = sweep(fields, "algorithms.local_sgd.local_steps=1,2")
    assert status == 0
    said = "2 runs in 2 programs: local_steps is needed at compile time"
    assert said in lab.sweep_logs()


def test_a_grid_of_peaks_names_a_missing_learning_rate(sweep):
    fields = STEPS | {"algorithms": [{"name": "qadam", "warmup_steps": 2}]}
    status, out = sweep(fields, f"{RATE}.peak=0.01,0.03")
    assert status == 2 and "algorithms.qadam.learning_rate is missing" in out


@pytest.mark.release
def test_each_run_gets_a_program_if_the_shared_one_fails(
    lab, sweep, own_code, monkeypatch
):
    monkeypatch.setattr(compile_time, "needed", lambda *_: [])
    fields = STEPS | {"optimizer": {"name": "of_grids:of_floats"}}
    status, out = sweep(fields, f"{RATE}=0.01,0.03")
    assert status == 0 and "Error" not in out
    said = "2 runs in 2 programs: their code needs a number at compile time"
    assert said in lab.sweep_logs()


SETTINGS = {
    "scaffold": {"algorithms": ["scaffold"], "task": "own_federated:task(true, true)"},
    "records": {"algorithms": ["own_methods:probe"]},
    "full batches": {"algorithms": ["local_sgd"], "batch_size": "full"},
    "second gradients": {"algorithms": ["own_methods:mimelite"]},
    "both": {"algorithms": ["own_methods:fedsam"], "batch_size": "full"},
    "one client": {"algorithms": [FEDADAM], "participation": 1},
    "parts": {
        "algorithms": ["diloco(compressor=minmax_uint8, error_feedback=both)"],
        "task": "digits",
        "sharding": "iid",
        "batch_size": 64,
    },
}


@pytest.mark.release
@pytest.mark.parametrize("name", SETTINGS)
def test_a_round_in_one_call_has_the_bits_of_single_steps(
    lab, plain, compiled, monkeypatch, name
):
    assert lab.run(output="once", **ROUNDS | SETTINGS[name])[0] == 0
    assert compiled["_round"] == 1 and not compiled["local_step"]
    monkeypatch.setattr(at_once, "_MAX_OPERATIONS", 0)
    assert lab.run(output="steps", **ROUNDS | SETTINGS[name])[0] == 0
    assert compiled["_round"] == 1 and compiled["local_step"]
    assert lab.metrics("*", "once") == lab.metrics("*", "steps")
    assert lab.state("*", "once") == lab.state("*", "steps")


@pytest.mark.quick
def test_the_work_of_a_step_counts_its_loops_or_is_unknown():
    def work(fn):
        return sizes.operations_in_loop(jax.make_jaxpr(fn)(np.ones((10, 10), "f4")))

    assert work(lambda x: jax.lax.scan(lambda y, _: (y @ x, ()), x, length=7)) == 7000
    assert work(lambda x: jax.lax.while_loop(jnp.any, jnp.sin, x)) == np.inf
    assert work(lambda x: jax.pure_callback(np.sin, x, x)) == np.inf
    assert work(lambda x: jnp.convolve(x[0], x[1])) == np.inf
