"""A run with the user's code is judged by its traced program and its data."""

import dataclasses
import functools
import hashlib
import importlib
import importlib.util
import json
import sys
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from bagua_jax import experiments, theory
from bagua_jax._internal.jaxprs import digests
from bagua_jax._internal.system import opened, stopping
from bagua_jax.entries import algorithm
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli, tasks
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._reuse import sources, traced, verdicts
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._train.member import Member
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.tasks import _fingerprint, from_model

# Two steps at the rate 0.5 take the parameter to three quarters of y + target.
STUDY = """
import jax, jax.numpy as jnp, numpy as np
from bagua_jax.experiments.tasks import Data, Task

def make(target=0.0, y=0.0, width=1, shown=lambda x: x):
    rows = np.full((16, 1), y)
    return Task(
        "one number",
        lambda key: jnp.zeros(width),
        lambda p, batch: ((p[None] - batch - target) ** 2).mean(0).sum() / 2,
        lambda seed, workers: Data(rows, np.arange(16) % 2, rows),
        lambda p, test: {"value": shown(p[0] / 0.75)},
    )

class Config: pass
cfg = Config()
def task(): return make(**vars(cfg))
def unseeded(): return make(np.random.rand())
def seeded():
    rng = np.random.default_rng(0)
    return make()._replace(init=lambda key: jnp.asarray(rng.normal(size=1)))
def on_host():
    return make(1.0, shown=lambda x: jax.pure_callback(lambda x: 1 * x, x, x))
"""
SMALL = {"experiment": "e", "workers": 2, "steps": 2, "batch_size": 4}
SMALL |= {"optimizer": "sgd(0.5)", "algorithms": ["gradient_allreduce"]}


class Session:
    """A process that has imported ``study``."""

    def __init__(self, monkeypatch):
        self.monkeypatch = monkeypatch
        self.saved = []
        self.stops = False
        save = Member.save

        def save_and_stop(member, step, state):
            save(member, step, state)
            self.saved.append(step)
            if self.stops:
                raise KeyboardInterrupt

        monkeypatch.setattr(Member, "save", save_and_stop)
        self.restart()

    def restart(self, text=STUDY, name="study"):
        Path("study.py").write_text(text)
        verdicts._turns.clear()
        spec = importlib.util.spec_from_file_location(name, Path("study.py").absolute())
        self.study = importlib.util.module_from_spec(spec)
        self.monkeypatch.setitem(sys.modules, name, self.study)
        spec.loader.exec_module(self.study)

    def train(self, task="study:task", **fields):
        """Return the result, and the steps that were taken for it."""
        self.saved = []
        self.run, *_ = experiments.run(SMALL, task=task, checkpoint_every=1, **fields)
        return round(self.run.summary["eval/value"], 4), self.saved

    def stop(self, *task):
        self.stops = True
        with pytest.raises(KeyboardInterrupt):
            self.train(*task)
        self.stops = False
        stopping.in_force = None

    def asks(self, words, *task, **fields):
        """Assert that a call is refused each time, and changes no stored file."""

        def stored():
            files = Path("runs").rglob("*")
            return {x: x.read_bytes() for x in files if x.is_file()}

        before = stored()
        for _ in range(2):
            with pytest.raises(RunError, match=f"(?s){words}.*reuse=True.*overwrite"):
                self.train(*task, **fields)
        assert stored() == before

    def upgrade(self):
        self.monkeypatch.setattr(optax, "__version__", "99")
        self.monkeypatch.setattr(digests, "_type", str)


@pytest.fixture
def session(lab, plain, monkeypatch):
    monkeypatch.chdir(lab.root)
    monkeypatch.syspath_prepend(lab.root)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.delattr(sys, "ps1", raising=False)
    return Session(monkeypatch)


@pytest.mark.release
@pytest.mark.parametrize(("setting", "part"), [("target", "task"), ("y", "data")])
def test_a_setting_repeats_the_run_and_its_undoing_does_not(
    session, capsys, setting, part
):
    assert session.train() == (0, [1, 2])
    setattr(session.study.cfg, setting, 2.0)
    with pytest.warns(UserWarning, match=f"the {part} changed, and this result"):
        assert session.train(reuse=True) == (0, [])
    assert session.train() == (2, [1, 2])
    assert f"the {part} changed, so the run starts again" in capsys.readouterr().out
    session.restart(STUDY.replace("import jax,", "print('plots')\nimport os, jax,"))
    assert session.train() == (0, [])
    assert len(experiments.load("runs")) == 1  # with no warning of the edit


@pytest.mark.release
def test_a_job_asks_about_other_constants_and_starts_again_with_other_shapes(session):
    session.monkeypatch.setenv("SLURM_JOB_ID", "1")
    session.stop()
    session.restart()
    session.study.cfg.width = 2
    session.stop()
    assert session.saved == [1]
    session.restart()
    vars(session.study.cfg).update(width=2, target=3.0)
    session.asks("the task differs")
    with pytest.warns(UserWarning, match="constants differed after a restart"):
        assert session.train(reuse=True) == (2, [2])
    with pytest.warns(UserWarning, match="constants differed after a restart"):
        experiments.load("runs")


def test_a_draw_without_a_seed_repeats_nothing(session):
    value, _ = session.train("study:unseeded")
    with pytest.warns(UserWarning, match="give every random draw a seed"):
        assert session.train("study:unseeded") == (value, [])


def test_unseeded_data_hide_no_setting_of_the_loss(session):
    def task():
        drawn = session.study.make(y=np.random.default_rng().uniform(0, 1e-6))
        return session.study.task()._replace(data=drawn.data)

    session.study.drawn = task
    session.train("study:drawn")
    session.study.cfg.target = 2.0
    assert session.train("study:drawn") == (2, [1, 2])


def test_the_file_decides_about_an_array_that_is_only_sampled(session):
    session.monkeypatch.setattr(_fingerprint, "_MAX_EXACT_BYTES", 16)
    session.study.read = lambda: session.study.make(y=np.load("y.npy"))
    for last in 0.0, 1.0:
        np.save("y.npy", np.append(np.zeros(15), last)[:, None])
        assert session.train("study:read")[1] == [1, 2]


def test_a_job_follows_its_own_settings_but_not_what_a_restart_changes(session):
    session.monkeypatch.setenv("SLURM_JOB_ID", "1")
    session.train()
    session.monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    session.restart()
    session.study.cfg.target = 1.0
    for read in session.train, lambda: experiments.load("runs"):
        with pytest.warns(UserWarning, match="the task now has other constants"):
            read()
    assert session.saved == []
    session.study.cfg.target = 2.0
    assert session.train() == (2, [1, 2])


@pytest.mark.release
def test_a_script_with_a_loop_continues_each_of_its_tasks(session):
    session.restart(name="__main__")
    session.train(session.study.make(y=1.0))
    session.stop(session.study.make(y=2.0))
    session.restart(name="__main__")
    assert session.train(session.study.make(y=1.0)) == (1, [])
    assert session.train(session.study.make(y=2.0)) == (2, [2])
    session.upgrade()
    session.restart(name="__main__")
    for y in 1.0, 2.0:
        session.asks("another version of optax", session.study.make(y=y))
        with pytest.warns(UserWarning, match="another version of optax"):
            assert session.train(session.study.make(y=y), reuse=True) == (y, [])


@pytest.mark.release
@pytest.mark.parametrize("name", ["study", "__main__"])
def test_the_files_decide_about_code_on_the_host(session, capsys, name):
    edited = STUDY.replace("1 * x", "2 * x")
    for text, *expected in (STUDY, 1, [1, 2]), (STUDY, 1, []), (edited, 2, [1, 2]):
        session.restart(text, name)
        assert [*session.train(f"{name}:on_host")] == expected
    assert "does not show the code of pure_callback" in capsys.readouterr().out


@pytest.mark.release
@pytest.mark.parametrize("is_on_host", [True, False])
def test_a_script_gets_the_result_of_its_arguments(session, monkeypatch, is_on_host):
    def shown(x):
        factor = float(sys.argv[1])
        return (
            jax.pure_callback(lambda x: factor * x, x, x) if is_on_host else factor * x
        )

    def train(*words):
        monkeypatch.setattr(sys, "argv", ["study.py", *words])
        session.restart(name="__main__")
        return session.train(session.study.make(1.0, shown=shown))

    monkeypatch.setattr(verdicts, "slurm", SimpleNamespace(job=lambda: "7"))
    assert [*map(train, "1221")] == [(1, [1, 2]), (2, [1, 2]), (2, []), (1, [])]
    assert is_on_host or train("1", "--plot") == (1, [])


@pytest.mark.release
def test_a_script_gets_the_result_of_its_variables(session, monkeypatch):
    text = "import os" + STUDY.replace("1 * x", "int(os.environ['FACTOR']) * x")

    def start(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        session.restart(text, "__main__")
        return "__main__:on_host"

    session.stop(start(FACTOR="01"))
    assert session.train(start(FACTOR="1")) == (1, [2])
    assert session.train(start(FACTOR="2")) == (2, [1, 2])
    assert session.train(start(TERMINAL="another")) == (2, [])
    assert session.train(start(FACTOR="1")) == (1, [])


def test_a_script_that_calls_main_gets_the_result_of_its_arguments(
    session, monkeypatch
):
    Path("e.yaml").write_text(json.dumps(SMALL | {"task": "__main__:on_host"}))
    text = "import sys" + STUDY.replace("1 * x", "(1 + ('twice' in sys.argv)) * x")

    def train(own=(), flags=()):
        monkeypatch.setattr(sys, "argv", ["study.py", *own, *flags])
        session.restart(text, "__main__")
        session.saved = []
        assert cli.main(["run", "e.yaml", *flags]) == 0
        (run,) = experiments.load("runs/e")
        return round(run.summary["eval/value"]), session.saved

    assert train() == (1, [2])
    assert train(flags=["--no-figures"]) == (1, [])
    assert train(own=["twice"]) == (2, [2])


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*has other constants")
def test_a_sweep_is_kept_if_its_task_holds_a_seeded_generator(session):
    grid = {"seed": [0, 1]}
    value, _ = session.train("study:seeded", sweep=grid)
    assert session.train("study:seeded", sweep=grid) == (value, [])


@pytest.mark.release
def test_an_upgrade_asks_about_a_cell_once_and_the_next_edit_shows(session):
    session.train(session.study.make(1.0))
    session.upgrade()
    session.asks("another version of optax", session.study.make(1.0))
    with pytest.warns(UserWarning, match="another version of optax"):
        assert session.train(session.study.make(1.0), reuse=True) == (1, [])
    assert session.train(session.study.make(1.0)) == (1, [])
    assert session.train(session.study.make(2.0)) == (2, [1, 2])


@pytest.mark.release
def test_an_upgrade_with_an_edit_trains_nothing_unasked(session):
    session.train()
    session.upgrade()
    session.restart(STUDY.replace("target=0.0", "target=2.0"))
    session.asks("study.py changed, and it began with another version")
    assert session.train(overwrite=True) == (2, [1, 2])
    with pytest.warns(UserWarning, match="study.py changed"):
        (old,) = experiments.load("runs/e/replaced")
    assert old.summary["eval/value"] == 0


def test_an_upgrade_with_the_same_program_asks_nothing(session):
    session.train()
    session.monkeypatch.setattr(optax, "__version__", "99")
    assert session.train() == (0, [])


@pytest.mark.release
@pytest.mark.parametrize("change", ["upgrade", "setting", "code", "data"])
def test_a_requeued_job_continues_only_with_its_code_and_data(session, change):
    session.monkeypatch.setenv("SLURM_JOB_ID", "1")
    session.stop()
    session.monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    session.restart(STUDY.replace("/ 2", "/ 4") if change == "code" else STUDY)
    if change == "upgrade":
        session.upgrade()
        with pytest.warns(UserWarning, match="another version of optax"):
            assert session.train() == (0, [2])
        return
    vars(session.study.cfg).update(
        {"setting": {"target": 1}, "data": {"y": 1.0}}.get(change, {})
    )
    with pytest.raises(
        RunError, match="other data" if change == "data" else "job began"
    ):
        session.train()
    assert session.saved == []


@pytest.mark.release
@pytest.mark.parametrize("sweep", [None, {"seed": [0]}])
def test_a_split_without_a_seed_is_not_continued(session, sweep):
    session.study.drawn = lambda: session.study.make(y=np.random.default_rng().random())
    session.stops = True
    with pytest.raises(KeyboardInterrupt):
        session.train("study:drawn", sweep=sweep)
    session.stops = False
    stopping.in_force = None
    session.asks("give every shuffle and split a seed", "study:drawn", sweep=sweep)


@pytest.mark.release_except("jit")
@pytest.mark.parametrize("wrapper", ["jit", "checkpoint"])
def test_an_edit_that_a_cached_helper_reads_repeats_the_run(session, wrapper):
    helper = f"GAIN = 1\nshown = jax.{wrapper}(lambda x: GAIN * x)\n"
    session.restart(STUDY + helper + "task = make(1.0, shown=shown)")
    assert session.train() == (1, [1, 2])
    session.study.GAIN = 2
    assert session.train() == (2, [1, 2])


def test_a_run_of_version_0_10_is_kept_and_then_known_by_its_program(session):
    session.train()
    run = session.run.run
    sources.write(run, sources.stored(run), [])
    assert session.train() == (0, [])
    session.study.cfg.target = 2.0
    assert session.train() == (2, [1, 2])


def test_a_new_label_takes_no_run_of_another_program(session):
    session.train()
    session.study.cfg.target = 2.0
    other = {"name": "gradient_allreduce", "label": "other"}
    assert session.train(algorithms=[other]) == (2, [1, 2])


@pytest.mark.release
@pytest.mark.parametrize("sweep", [None, {"seed": [0, 1]}])
def test_a_module_that_turns_on_64_bits_has_them_in_every_call(session, sweep):
    Path("study.py").write_text(f"{STUDY}jax.config.update('jax_enable_x64', True)")
    importlib.invalidate_caches()
    for is_new, is_trained in (True, True), (False, False), (True, False):
        if is_new:
            del sys.modules["study"]
        assert bool(session.train(sweep=sweep)[1]) == is_trained
        assert session.run.model().dtype == np.float64
        assert not jax.enable_x64.value


def capped(cap, least=jax.numpy.minimum):
    @algorithm("optimizer")
    def method(learning_rate: float, *, axis_name, seed: int = 0):
        rate = least(learning_rate, cap)
        return optax.stateless(lambda g, _: -rate * jax.lax.pmean(g, axis_name))

    return functools.partial(method, learning_rate=0.5)


@pytest.mark.release
def test_a_grid_traces_once_for_each_method_and_our_own_code_never(session):
    calls = []
    of = traced._digest
    session.monkeypatch.setattr(traced, "_digest", lambda *x: calls.append(x) or of(*x))
    experiments.run(SMALL, task="quadratic")
    assert not calls
    grid = {"seed": [0, 1], "optimizer.learning_rate": [0.1, 0.2]}
    session.train(algorithms=["gradient_allreduce", capped(1.0)], sweep=grid)
    assert len(calls) == 3  # with that of the task


def trace_of(**fields):
    caches.clear()
    usual = {"experiment": "e", "task": "own_federated:task", "batch_size": 2}
    experiment = config.parse_experiment(usual | fields)
    run = catalog.written_out(experiment.algorithms[0], experiment)
    return traced.of(run, *tasks.with_data(run.task, 0, run.workers))


def test_a_method_that_reads_its_rate_in_python_is_traced_for_each(plain):
    def trace(cap, rate):
        capped(cap, min)
        return trace_of(algorithms=[f"{__name__}:method(learning_rate={rate})"])

    assert trace(1.0, 0.1).differences(trace(2.0, 0.1)) == ()
    assert trace(1.0, 3.0).differences(trace(2.0, 3.0)) == ("method",)


@pytest.mark.release
@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("feddyn", {"local_epochs": 1, "rounds": 2}),
        ("mimelite", {"local_epochs": 1, "rounds": 2, "batch_size": "full"}),
        ("fedcm", {"participation": 2}),
        ("fedcm", {"per_node": 2, "accumulate": 2, "on_nan": "skip"}),
    ],
)
def test_the_method_of_any_kind_of_run_is_in_its_program(plain, method, fields):
    def trace(value):
        given = {"name": f"own_methods:{method}"}
        given |= {"alpha" if method == "feddyn" else "beta": value}
        given |= {} if "rounds" in fields else {"local_steps": 2}
        return trace_of(algorithms=[given], workers=4, **fields)

    first = trace(0.5)
    assert first == trace(0.5) and not first.opaque
    assert first.differences(trace(0.25)) == ("method",)


def test_a_custom_partition_counts_as_data(session):
    def trace(cut):
        session.study.split = lambda data, workers, seed: np.split(np.arange(16), [cut])
        return trace_of(**SMALL, task="study:task", sharding="study:split")

    assert trace(8).differences(trace(9)) == ("data",)


@pytest.mark.release
@pytest.mark.parametrize("edit", ["rows", "ridge", "start", "rate", "cap"])
def test_problems_partials_and_schedules_repeat_only_their_runs(session, edit):
    def train(rows=1.0, ridge=1.0, start=1.0, rate=1.0, cap=1.0):
        def loss(x, batch):
            return ((x[0] - batch) ** 2).mean() + ridge * x[0] ** 2

        data = rows * np.arange(8.0).reshape(2, 4)
        schedule = optax.linear_schedule(0.1, 0.01 * rate, 2)
        runs = experiments.run(
            {"steps": 2, "optimizer": {"learning_rate": schedule}},
            task=theory.from_loss(loss, np.full(1, start), data, batch_size=2),
            algorithms=["gradient_allreduce", capped(0.1 * cap)],
        )
        return [run.timing for run in runs]

    first = train()
    repeated = [a != b for a, b in zip(first, train(**{edit: 2.0}), strict=True)]
    assert repeated == [edit != "cap", edit != "rate"]
    assert train() == first


@pytest.mark.release
def test_a_task_of_a_model_follows_a_setting_of_its_initializer(lab):
    start = SimpleNamespace(value=0.0)
    net = nn.Dense(1, kernel_init=lambda _, shape, dtype: jnp.full(shape, start.value))
    task = from_model(net, np.zeros((20, 1)), np.full((20, 1), 0.5))
    config = {"steps": 1, "workers": 2, "batch_size": 2, "output": lab.root}
    for start.value in (1.0, 5.0):
        (run,) = experiments.run(config, task=task, algorithms=["gradient_allreduce"])
        assert run.model()["kernel"] == start.value


# --- the three rules ---


@pytest.mark.release
@pytest.mark.parametrize("setting", ["target", "y"])
@pytest.mark.parametrize("case", ["stopped", "job", "pruned in a job"])
def test_another_setting_starts_again_and_can_be_undone(session, capsys, case, setting):
    session.monkeypatch.setenv("SLURM_JOB_ID", "1" if "job" in case else "")
    (session.train if case == "job" else session.stop)()
    if "pruned" not in case:
        session.restart()
    setattr(session.study.cfg, setting, 2.0)
    assert session.train() == (2, [1, 2])
    assert "to get the old run back, undo the change" in capsys.readouterr().out
    session.restart()
    assert session.train() == (0, [] if case == "job" else [2])


@pytest.mark.release
def test_a_stopped_run_goes_on_only_if_just_its_initial_weights_differ(session):
    def start(weight, **settings):
        session.restart()
        task = session.study.make(1.0, **settings)
        session.study.drawn = task._replace(init=lambda key: jnp.full(1, weight))
        return "study:drawn"

    session.stop(start(3.0, shown=jnp.negative))
    session.stop(start(0.0))
    assert session.saved == [1]
    with pytest.warns(UserWarning, match="constants differed after a restart"):
        assert session.train(start(5.0)) == (1, [2])


@pytest.mark.release
def test_a_new_job_starts_a_stopped_run_again_for_a_scripts_settings(session):
    def job(number, target):
        session.monkeypatch.setenv("SLURM_JOB_ID", number)
        Path("target.txt").write_text(target)
        opened._is_only_read.clear()
        session.restart(name="__main__")
        return session.study.make(float(Path("target.txt").read_text()))

    session.stop(job("1", "1.0"))
    assert session.train(job("2", "3.0")) == (3, [1, 2])
    assert session.train(job("3", "1.0")) == (1, [2])


@pytest.mark.release
def test_unseeded_weights_hide_no_setting_of_the_loss(session):
    def init(key):
        return jnp.full(1, np.random.default_rng().uniform(0, 1e-6))

    session.study.drawn = lambda: session.study.task()._replace(init=init)
    session.train("study:drawn")
    for read in lambda: session.train("study:drawn"), lambda: experiments.load("runs"):
        with pytest.warns(UserWarning, match="give every random draw a seed"):
            read()
    session.study.cfg.target = 2.0
    assert session.train("study:drawn") == (2, [1, 2])


@pytest.mark.release
def test_a_requeued_script_with_a_loop_continues_each_of_its_tasks(session):
    session.monkeypatch.setenv("SLURM_JOB_ID", "1")
    session.restart(name="__main__")
    session.train(session.study.make(y=1.0))
    session.stop(session.study.make(y=2.0))
    session.monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    session.restart(name="__main__")
    for y, steps in (1.0, []), (2.0, [2]), (3.0, [1, 2]):
        assert session.train(session.study.make(y=y)) == (y, steps)


@pytest.mark.release
def test_the_kind_of_device_may_excuse_a_cell_and_the_processor_may_not(session):
    def began_on(devices):
        run = session.run.run
        trace = dataclasses.replace(sources.traces(run)[0], devices=devices)
        sources.write(run, sources.stored(run), [trace])
        session.restart()

    session.train(session.study.make(y=1.0))
    began_on("Tesla T4, Xeon, 2 cores")
    session.asks("other devices .Tesla T4", session.study.make(y=1 + 1e-7))
    with pytest.warns(UserWarning, match=r"other devices \(Tesla T4\)"):
        assert session.train(session.study.make(y=1 + 1e-7), reuse=True) == (1, [])
    began_on("cpu, Xeon, 96 cores")
    assert session.train(session.study.make(1.0, y=1.0)) == (2, [1, 2])


@pytest.mark.release
def test_an_upgrade_asks_once_for_all_runs_and_then_warns_for_good(session):
    both = {"algorithms": ["gradient_allreduce", "decentralized"]}
    session.train(**both)
    session.upgrade()
    session.asks("gradient_allreduce, decentralized: the task", **both)
    reuse = functools.partial(session.train, reuse=True, **both)
    for read in reuse, lambda: experiments.load("runs"):
        with pytest.warns(UserWarning, match="another version of optax") as said:
            read()
        assert len(said) == 1 and session.saved == []


@pytest.mark.release
def test_methods_that_had_other_versions_of_a_cells_task_are_named(session):
    session.train(session.study.make(1.0))
    session.train(session.study.make(1.0), algorithms=["decentralized"])
    assert len(experiments.load("runs")) == 2
    session.train(session.study.make(2.0))
    with pytest.warns(UserWarning, match="differ in the program of their task"):
        experiments.load("runs")


def test_a_later_call_asks_about_what_a_callback_may_read(session):
    session.train("study:on_host")
    session.asks("a setting may have changed", "study:on_host")
    assert session.train("study:on_host", reuse=True) == (1, [])


@pytest.mark.parametrize("block", [1, 7, 1000])
def test_arrays_of_any_layout_have_the_digest_of_their_elements(monkeypatch, block):
    monkeypatch.setattr(digests, "_BLOCK", block)
    x = np.arange(120.0).reshape(1, 3, 8, 5)
    for view in x, x.T, x.transpose(0, 2, 3, 1), x[:, ::-2], x[:, :0], x[0, 0, 0, 0]:
        content = f"{view.dtype}{view.shape}".encode() + view.tobytes()
        assert digests.of_array(view) == hashlib.sha256(content).hexdigest()[:16]
