"""A project through edits, stops and moves: nothing is stale, and nothing is lost."""

import importlib
import json
import os
import random
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import optax
import pytest

from bagua_jax import experiments
from bagua_jax._internal.jaxprs import digests as program_digests
from bagua_jax.experiments._reuse import verdicts
from bagua_jax.experiments._store import folders, integrity
from bagua_jax.experiments._train.member import Member
from bagua_jax.experiments.tasks import Data, _fingerprint

pytestmark = pytest.mark.filterwarnings("always::UserWarning")

TASK = '''
"""{words}"""
import os
import jax.numpy as jnp
import numpy as np
from bagua_jax.experiments.tasks import Data, Task

def unused_{words}(): pass

def task():
    x = np.roll(read(), int(os.environ.get("SHUFFLE", 0)))
    loss = lambda w, x: {scale} * jnp.mean((w - x) ** 2)
    data = Data(x[:32], np.zeros(32, int), x[32:])
    evaluate = lambda w, x: dict(loss=loss(w, x))
    return Task("mean", lambda key: jnp.zeros(()), loss, lambda *_: data, evaluate)

def read():
    if not os.path.exists("cache.npy"):
        np.save("part.npy", x := np.loadtxt("x.txt", "float32"))
        os.replace("part.npy", "cache.npy")
        return x
    return np.load("cache.npy")
'''


class Project:
    """A user's folder, in which each command runs as in a new process."""

    def __init__(self, lab, monkeypatch):
        self.lab = lab
        self.monkeypatch = monkeypatch
        self.label = "a"
        self.fields = {}
        self.saved = []
        self.stops = False
        self.enter(lab.root / "project")
        self.write_code(1.0)
        self.write_data(0)
        save = Member.save

        def save_and_stop(member, step, state):
            save(member, step, state)
            self.saved.append(step)
            if self.stops and step == 2:
                raise KeyboardInterrupt

        monkeypatch.setattr(Member, "save", save_and_stop)
        monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def enter(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.monkeypatch.chdir(folder)
        self.monkeypatch.syspath_prepend(folder)

    def write_code(self, scale: float, words: str = "first") -> None:
        Path("life.py").write_text(TASK.format(scale=scale, words=words))

    def write_data(self, seed: int) -> None:
        np.savetxt("x.txt", np.random.default_rng(seed).normal(size=40))
        Path("cache.npy").unlink(missing_ok=True)

    def run(
        self, *flags: str, stops=False, refused=False, command="run", **fields
    ) -> str:
        sys.modules.pop("life", None)
        verdicts._turns.clear()
        importlib.invalidate_caches()
        self.saved = []
        self.stops = stops
        usual = {
            "task": "life:task",
            "algorithms": [{"name": "gradient_allreduce", "label": self.label}],
            "where": "simulate",
            "workers": 2,
            "batch_size": 2,
            "steps": 4,
            "checkpoint_every": 2,
        }
        config = self.lab.config(**usual | self.fields | fields)
        status, out, err = self.lab.main(command, config, *flags)
        assert status == refused or "interrupted" in err, err
        return out + err

    def folder(self, output="runs") -> Path:
        (folder,) = Path(output, "small").glob(f"{self.label}-*")
        return folder

    def loss(self, output="runs") -> float:
        summary = json.loads((self.folder(output) / "summary.json").read_text())
        assert summary["label"] == self.label
        return summary["eval/loss"]


@pytest.fixture
def project(lab, monkeypatch):
    yield Project(lab, monkeypatch)
    sys.modules.pop("life", None)


class Machine:
    """Events in a project, and the steps that each of its versions must keep."""

    def __init__(self, project: Project, rng: random.Random):
        self.project = project
        self.rng = rng
        self.history = [1.0]
        self.steps: dict[float, int] = {}
        self.fresh: dict[tuple[float, int], float] = {}

    def oracle(self, steps: int) -> float:
        key = self.history[-1], steps
        if key not in self.fresh:
            output = f"fresh{len(self.fresh)}"
            self.project.run(output=output, steps=steps)
            self.fresh[key] = self.project.loss(output)
        return self.fresh[key]

    def edit(self):
        self.history.append(self.rng.choice([*{1.0, 0.5, 2.0} - {self.history[-1]}]))
        self.reword()

    def undo(self):
        self.history = self.history[:-1] or self.history
        self.reword()

    def reword(self):
        self.project.write_code(self.history[-1], f"w{self.rng.randrange(999)}")

    def clean(self):
        Path("cache.npy").unlink(missing_ok=True)

    def move(self):
        old = Path.cwd()
        self.project.enter(Path(shutil.copytree(old, f"{old}_")))
        shutil.rmtree(old)
        for place, _, _ in os.walk("."):
            Path(place, ".DS_Store").write_bytes(b"\0")

    def stop(self):
        self._train(stops=True)

    def go_on(self):
        self._train(stops=False)
        assert self.project.loss() == self.oracle(4)

    def extend(self):
        self.go_on()
        self.project.run(output="more", resume_from=str(self.project.folder()))
        assert self.project.loss("more") == self.oracle(8)

    def _train(self, stops: bool):
        done = self.steps.get(self.history[-1], 0)
        asks = "needs --reuse" in self.project.run("--check")
        assert not asks or jax.__version__ == "99"
        flags = ["--reuse"] * asks
        assert ("finished" in self.project.run("--check", *flags)) == (done == 4)
        for line in self.project.run(*flags, stops=stops).splitlines():
            assert "warning" not in line or "another version of jax" in line
        end = 2 if stops and not done else 4
        assert self.project.saved == [*range(done + 2, end + 1, 2)]
        self.steps[self.history[-1]] = end


@pytest.mark.release
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(x, marks=pytest.mark.release) for x in range(1, 6))]
)
def test_any_life_of_a_project_gives_the_fresh_result_and_repeats_no_step(
    project, seed
):
    rng = random.Random(seed)
    machine = Machine(project, rng)
    machine.stop()
    events = "edit edit undo undo reword clean move".split()
    commands = "stop stop stop go_on go_on extend extend".split()
    for pair in zip(rng.sample(events, 7), rng.sample(commands, 7), strict=True):
        for event in pair:
            getattr(machine, event)()


SETTINGS_AND_WEIGHTS = """
class Config:
    gain = 1.0
cfg = Config()
cfg.gain = float(os.environ["GAIN"])

def task(plain=task):
    old = plain()
    loss = lambda w, x: cfg.gain * old.loss(w, x)
    return old._replace(init=lambda key: jnp.load("weights.npy"), loss=loss)
"""


class Version(NamedTuple):
    scale: float = 1.0
    gain: float = 1.0
    weight: float = 1.0
    cell: float = 1.0


class NotebookMachine(Machine):
    """A project that also has what no source file shows, and perhaps a cell."""

    def __init__(self, project: Project, rng: random.Random, has_cell: bool):
        super().__init__(project, rng)
        self.history = [Version()]
        self.has_cell = has_cell
        if has_cell:
            project.fields = {"optimizer": {"name": "__main__:cell"}}
        self.reword()

    def reword(self):
        now = self.history[-1]
        self.project.write_code(now.scale, f"w{self.rng.randrange(999)}")
        with open("life.py", "a") as file:
            file.write(SETTINGS_AND_WEIGHTS)
        np.save("weights.npy", np.float32(now.weight))

        def cell(learning_rate):
            return optax.sgd(now.cell * learning_rate)

        self.project.monkeypatch.setenv("GAIN", str(now.gain))
        self.project.monkeypatch.setattr("__main__.cell", cell, raising=False)

    def _change(self, name: str):
        if not self.has_cell:  # a stopped run would go on with other initial weights
            self.go_on()
        value = self.rng.uniform(0.5, 2)
        self.history.append(self.history[-1]._replace(**{name: value}))
        self.reword()

    def edit(self):
        self._change("scale")

    def setting(self):
        self._change("gain")

    def weights(self):
        self._change("weight")

    def cell(self):
        self._change("cell")

    def upgrade(self):
        self.project.monkeypatch.setattr(jax, "__version__", "99")
        self.project.monkeypatch.setattr(program_digests, "_type", str)
        self.history = self.history[-1:]


@pytest.mark.release
@pytest.mark.parametrize("last", ["cell", "upgrade"])
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(x, marks=pytest.mark.release) for x in range(1, 3))]
)
def test_so_does_a_life_with_settings_weights_cells_and_upgrades(project, seed, last):
    rng = random.Random(seed)
    machine = NotebookMachine(project, rng, has_cell=last == "cell")
    machine.stop()
    for event in rng.sample(["edit", "setting", "weights", "undo", "move", last], 6):
        getattr(machine, event)()
        rng.choice([machine.stop, machine.go_on])()
    machine.undo()
    machine.go_on()


def test_a_cache_does_not_hide_an_edit_of_the_data(project):
    project.run()
    project.write_data(1)
    assert "to run again: x.txt changed" in project.run("--check")
    assert "starts again" in project.run()


@pytest.mark.release
@pytest.mark.parametrize("command", ["run", "sweep"])
def test_a_new_label_keeps_the_progress(project, command):
    def saved(label, *flags, stops=False):
        project.label = label
        project.run(*flags, stops=stops, command=command, sweep={"seed": [0]})
        return project.saved

    assert (saved("a", stops=True), saved("b"), saved("c")) == ([2], [4], [])
    loss = project.loss()
    assert saved("d", "--overwrite") == [2, 4] and project.loss() == loss


@pytest.mark.release
def test_other_data_at_a_restart_are_named_wherever_the_result_is(project, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    np.save("cache.npy", np.arange(40.0))
    project.run(output="whole")
    project.run(stops=True)
    monkeypatch.setenv("SHUFFLE", "3")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    words = "data differed after a restart"
    assert "makes other data" in project.run(refused=True) and not project.saved
    assert words in project.run("--reuse") and project.saved == [4]
    assert "now makes other data" in project.run(output="whole")
    assert words in Path("runs/small/report.html").read_text()
    project.lab.main("compare", "runs", "--table", "table.md")
    assert words in Path("table.md").read_text()
    with pytest.warns(UserWarning, match=words):
        experiments.load("runs")
    assert words in project.run()
    more = {"output": "more", "resume_from": str(project.folder())}
    assert "are not those of" in project.run(refused=True, **more)
    said = project.run("--reuse", **more)
    assert words in said and "not those of its ancestor" in said


def test_a_run_that_goes_on_after_an_edit_says_so(project):
    project.run(stops=True)
    project.write_code(0.5)
    assert "has seen two versions: life.py changed" in project.run("--reuse")
    project.write_code(1.0)
    assert "warning" not in project.run() and project.saved == [2, 4]


@pytest.mark.release
def test_a_run_starts_again_with_its_ancestor_but_not_if_that_goes_on(project):
    def fine_tune():
        return project.run(output="fine", start_from=str(project.folder()))

    base = {"task": "life:base", "keep_checkpoints": 1}
    code = Path("life.py").read_text() + "def base(): return task()._replace({})"
    Path("life.py").write_text(code.format(""))
    project.run(stops=True, **base)
    fine_tune()
    project.run(**base)
    assert "finished before" in fine_tune()
    Path("life.py").write_text(code.format("init=lambda key: jnp.ones(())"))
    project.run(**base)
    assert f"its ancestor {project.folder()} changed, so" in fine_tune()


def test_another_precision_is_another_run(project):
    with jax.enable_x64():
        project.run()
    shutil.copytree("runs", "wide")
    assert "jax_enable_x64 changed from True to False" in project.run()
    with pytest.warns(UserWarning, match="differ in jax_enable_x64"):
        experiments.load(".")


def test_unchanged_code_of_a_cell_is_kept(project, monkeypatch):
    from bagua_jax.algorithms import REGISTRY

    entry = REGISTRY["gradient_allreduce"]
    monkeypatch.setattr(sys.modules["__main__"], "mine", entry, raising=False)
    both = {"algorithms": ["gradient_allreduce", "__main__:mine"]}
    project.run(**both)
    assert project.run(**both).count("finished before") == 2


def test_a_run_of_format_5_stays_finished_and_gets_todays_digests(project):
    code = "from bagua_jax.experiments.tasks import quadratic as task"
    Path("life.py").write_text(code)
    project.run()
    folder = project.folder()
    digests = {"life.py": integrity.check_of(code)}
    key = folders.read_run(folder).run.key
    integrity.write_document(folder / "sources.json", {"digests": digests}, key)
    folders.write_json(folder / "environment.json", {"format": 5})
    Path("life.py").write_text(code.replace("quadratic", "logistic"))
    assert "to run again" in project.run("--check")
    for text in code, f"'A docstring.'\n{code}":
        Path("life.py").write_text(text)
        assert "finished before" in project.run()


def test_runs_are_read_through_links_and_with_windows_line_ends(project):
    project.run(stops=True)
    for path in Path("runs").rglob("*.[jy][sa]*"):
        path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    assert "altered" not in project.run() and project.saved == [4]
    Path("chosen").mkdir()
    for name, target in {"a": "../runs", "b": "../runs/small", "loop": "."}.items():
        Path("chosen", name).symlink_to(target)
    assert len(experiments.load("chosen")) == 1


@pytest.mark.release
def test_another_batch_in_the_middle_of_an_epoch_is_named(project):
    project.run()
    more = {"resume_from": str(project.folder()), "batch_size": 1}
    assert "after 4 of an epoch's 8 steps" in project.run(output="b", **more)
    assert "warning" not in project.run(output="c", accumulate=2, **more)


def test_a_fingerprint_bears_rounding_but_no_other_value_or_order():
    def is_same(a, b) -> bool:
        test = {"name": "x", "key": jax.random.key(0), "other": object()}
        pair = (_fingerprint.of(Data(x, np.zeros(1), test)) for x in (a, b))
        return _fingerprint.are_equal(*pair)

    x = np.random.default_rng(0).normal(size=(5000, 3)) * [1, 1, 1e9]
    x[0, 0] = np.nan
    edited = x.copy()
    edited[77, 1] += 0.5
    assert is_same(x, x.astype(np.float32))
    assert not any(is_same(x, other) for other in (edited, x[::-1], x[1:]))
    huge = np.broadcast_to(np.arange(10**6)[:, None], (10**6, 10**5))
    assert is_same(huge, huge) and not is_same(huge, huge[::-1])


SETTINGS = """
import json, pathlib, time, optax
BEGUN = time.time_ns()
HERE = str(pathlib.Path.cwd())
with open("gain.json") as file:
    SETTINGS = json.load(file)

def sgd(learning_rate: float):
    return HERE and optax.sgd(learning_rate * SETTINGS["gain"])
"""


@pytest.mark.release
def test_a_setting_that_a_module_reads_at_import_is_named_if_it_differs(project):
    def run(gain, *flags, **options):
        Path("gain.json").write_text(json.dumps({"gain": gain}))
        sys.modules.pop("gains", None)
        optimizer = {"name": "gains:sgd", "learning_rate": 0.1}
        return project.run(*flags, optimizer=optimizer, **options)

    Path("gains.py").write_text(SETTINGS)
    run(1.0)
    Machine(project, random.Random()).move()
    assert "warning" not in run(1.0)
    assert "the method changed, so the run starts again" in run(0.5)
    run(1.0, seed=1, stops=True)
    assert "the method changed, so the run starts again" in run(2.0, seed=1)
    with pytest.warns(UserWarning, match="differ in the program of their method"):
        experiments.load("runs")
