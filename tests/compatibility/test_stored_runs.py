"""Every command of this version can open the run folders of released versions.

``stored_runs.py`` made the folders with each version: finished and killed runs, of one
process, of several, and of asynchronous workers.
"""

import dataclasses
import functools
import inspect
import json
import re
import shutil
import sys
from pathlib import Path

import jax
import pytest
import releases
import yaml
from compatibility import stored_runs

from bagua_jax import experiments
from bagua_jax._internal.old_versions import formats
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments import cli
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._store import folders, integrity
from bagua_jax.experiments.config.messages import RunError

HERE = Path(__file__).parent
VERSIONS = sorted(path.parent.name for path in HERE.glob(f"*/{stored_runs.ARCHIVE}"))

pytestmark = [
    pytest.mark.usefixtures("without_figures"),
    pytest.mark.filterwarnings("ignore:.*an earlier version wrote these runs"),
    pytest.mark.filterwarnings("ignore:.*began runs with local steps"),
]


class Runs:
    """The stored runs of a version, with helpers to run commands on them."""

    def __init__(self, version: str, top: Path, capsys):
        self.version, self.top, self._capsys = version, top, capsys
        self.folder = stored_runs.unpack(HERE / version, top)
        # The recorded config of an old release has the old names of two arguments.
        (top / "config.yaml").write_text(yaml.safe_dump(stored_runs.CONFIG))
        self.ends = json.loads((self.folder / "ends.json").read_text())

    def give(self, *words: str, status: int = 0) -> str:
        """Run a command, and return its output."""
        self._capsys.readouterr()
        found = cli.main([*words])
        said = " ".join(" ".join(self._capsys.readouterr()).split())
        assert found == status and "Traceback" not in said, said
        return said

    def run(self, *flags: str, command: str = "run") -> str:
        """Run a command on the config of the stored runs."""
        config = str(self.top / "config.yaml")
        return self.give(command, config, "--output", str(self.folder), *flags)

    def names(self) -> set[str]:
        """Return the names of all folders of runs."""
        return {path.parent.name for path in self.folder.rglob("environment.json")}


every_release = pytest.mark.parametrize("runs", VERSIONS, indirect=True)


@pytest.fixture(params=releases.ONE_PER_FORMAT)
def runs(request, tmp_path, capsys, devices, monkeypatch) -> Runs:
    del devices  # JAX has already started, so commands cannot change the device count
    monkeypatch.setenv("PYTHONPATH", str(HERE.parents[1]))
    return Runs(request.param, tmp_path, capsys)


def texts(folder: Path) -> dict[Path, bytes]:
    return {p: p.read_bytes() for p in folder.rglob("*") if p.is_file()}


def test_there_are_runs_of_every_released_version():
    assert VERSIONS == sorted(releases.FORMATS)


@every_release
def test_finished_runs_are_read_and_not_changed(runs, without_figures):
    without_figures.unless = lambda: runs.version in releases.ONE_PER_FORMAT
    before = texts(runs.folder)
    found = {run.label: run for run in experiments.load(runs.folder)}
    assert {*found} == {"slowmo", "async-mean"}
    # Arguments are read under their current names, even if the file has old names.
    assert found["slowmo"].settings["algorithm.outer_momentum"] == 0.3
    assert found["async-mean"].settings["async.pace"] == [0.05, 0.05]
    for run in found.values():
        assert run.metrics[-1]["step"] == run.summary["steps"]
        assert sum(each["steps"] for each in run.timing) == run.summary["steps"]
    for command in ("report", "compare"):
        assert "slowmo" in runs.give(command, str(runs.folder)) or command == "report"
    after = texts(runs.folder)
    assert {path: after[path] for path in before} == before


@pytest.mark.release_except(releases.LAST_RELEASE)
def test_finished_runs_are_not_repeated(runs):
    before = runs.names()
    assert "finished before" in runs.run("--algorithms", "slowmo")
    flags = ("--algorithms", "mean", *stored_runs.SHORT, *stored_runs.PACE)
    assert "finished before" in runs.run(*flags, command="async")
    assert runs.names() == before


@pytest.mark.release_except(
    "2ad59cb", "88d66c4", "b324867", "b9aecef4", releases.LAST_RELEASE
)
@every_release
def test_a_killed_run_resumes_to_the_expected_result(runs):
    (folder,) = runs.folder.glob("stored/bytegrad-*")
    assert folders.read_run(folder).number == releases.FORMATS[runs.version]
    before = [x["train/loss"] for x in integrity.peek(folder / "metrics.jsonl")[1:41]]
    said = runs.run("--algorithms", "bytegrad", "--checkpoint-every", "1000")
    assert "continues after step" in said
    summary = integrity.glance(folder / "summary.json")
    end = summary["eval/distance_to_optimum"]
    assert end == pytest.approx(runs.ends["bytegrad"], rel=0.01)
    records = integrity.peek(folder / "metrics.jsonl")
    assert [record["step"] for record in records] == [*range(401)]
    assert [record["train/loss"] for record in records[1:41]] == before
    # All files now have checksums and the current format number.
    assert {record["format"] for record in records} == {formats.FORMAT}
    stored = folders.read_run(folder)
    assert stored and stored.number == formats.FORMAT
    assert integrity.read_document(folder / "summary.json", stored.run.key)


@pytest.mark.release
def test_killed_multi_process_and_asynchronous_runs_resume(runs):
    config, output = str(runs.top / "config.yaml"), ("--output", str(runs.folder))
    launched = ("--experiment", "launched", "--algorithms", "bytegrad")
    said = runs.give("launch", "-n", "2", "--", "run", config, *output, *launched)
    (folder,) = runs.folder.glob("launched/bytegrad-*")
    assert "continues after step" in (folder / "log.txt").read_text(), said
    end = integrity.glance(folder / "summary.json")["eval/distance_to_optimum"]
    assert end == pytest.approx(runs.ends["bytegrad"], rel=0.01)
    flags = ("--algorithms", "mean", *stored_runs.SHORT, *stored_runs.PAIRS)
    assert "the workers continue from steps" in runs.run(*flags, command="async")
    summary = integrity.glance(runs.folder / "stored/async-pairs-s0/summary.json")
    assert summary["steps/max"] == 24


@pytest.mark.release_except(releases.LAST_RELEASE)
def test_a_new_run_can_start_from_the_checkpoint_of_a_stored_run(runs):
    (parent,) = runs.folder.glob("stored/slowmo-*")
    flags = ("--algorithms", "slowmo", "--experiment", "child", "--workers", "4")
    said = runs.run(*flags, "--steps", "10", "--resume-from", str(parent))
    assert "starts from step 400" in said and "trained on 2 workers" in said


@pytest.mark.release_except(releases.LAST_RELEASE)
def test_a_new_argument_does_not_change_which_run_a_folder_holds(runs, monkeypatch):
    """Stored runs are still found after each algorithm gains a new argument."""

    def with_another(factory):
        @functools.wraps(factory)
        def longer(*args, brand_new=None, **kwargs):
            del brand_new
            return factory(*args, **kwargs)

        own = inspect.signature(factory)
        new = inspect.Parameter("brand_new", inspect.Parameter.KEYWORD_ONLY, default=7)
        longer.__signature__ = own.replace(parameters=[*own.parameters.values(), new])
        return longer

    for name in ("slowmo", "bytegrad", "async_model_average"):
        entry = REGISTRY[name]
        changed = dataclasses.replace(entry, factory=with_another(entry.factory))
        monkeypatch.setitem(REGISTRY, name, changed)
    before = runs.names()
    assert "finished before" in runs.run("--algorithms", "slowmo")
    said = runs.run("--algorithms", "bytegrad", "--checkpoint-every", "1000")
    assert "continues after step" in said
    assert "finished before" in runs.run("--algorithms", "bytegrad", "--reuse")
    assert runs.names() == before


@pytest.mark.parametrize("runs", ["bf07944a"], indirect=True)
def test_a_run_with_damaged_configs_is_found_by_its_earlier_name(runs):
    for config in runs.folder.glob("stored/bytegrad-*/**/config.yaml"):
        config.write_text("damaged")
    said = runs.run("--algorithms", "bytegrad", "--checkpoint-every", "1000")
    assert "continues after step" in said


def test_a_changed_default_does_not_train_a_run_again(tmp_path):
    """The stored run is found by its config, and continues with the old default."""
    text = """\
experiment: lab
task: quadratic
steps: 40
algorithms:
- {name: sparse_loco, label: loco, local_steps: 2}
"""
    (tmp_path / "config.yaml").write_text(text)
    (run,) = catalog.resolve(configs.load(tmp_path / "config.yaml"))
    assert run.algorithm.arguments["sparse_vectors"] is False
    folder = tmp_path / "loco-12345678-s0"
    (folder / "copies").mkdir(parents=True)
    (folder / "environment.json").write_text('{"versions": {"bagua-jax": "0.2.0"}}')
    written = re.sub(" *sparse_vectors: false\n", "", configs.dump(run))
    assert "sparse_vectors" not in written
    integrity.write_text(folder / "config.yaml", written)
    found = folders.find(run, folder)
    assert found.folder == folder
    assert found.algorithm.arguments["sparse_vectors"] is True


class Defaults:
    """Stored runs of an algorithm whose default has changed since."""

    def __init__(self, version: str, name: str, top: Path, capsys):
        self.name, self.top, self._capsys = name, top, capsys
        runs = stored_runs.unpack(HERE / version, top, stored_runs.DEFAULTS)
        (self.folder,) = runs.glob(f"defaults/{name}-*")
        # Its score is now the outer model's, but its workers' own losses are the same.
        self.is_corrected = name == "streaming_diloco"
        self._loss = "eval/loss_worker_max" if self.is_corrected else "eval/loss"
        self.end = integrity.glance(self.folder / "summary.json")[self._loss]

    give = Runs.give

    def run(self, *flags: str, status: int = 0) -> str:
        words = "run", "config.yaml", "--algorithms", self.name, *flags
        return self.give(*words, status=status)

    def ends(self) -> dict[Path, float]:
        found = self.folder.parent.glob(f"{self.name}-*/summary.json")
        return {path.parent: integrity.glance(path)[self._loss] for path in found}


@pytest.fixture
def defaults(request, tmp_path, capsys, devices, monkeypatch):
    del devices
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(HERE.parents[1]))
    with jax.numpy_rank_promotion("allow"):  # as outside of tests
        yield Defaults(*request.param, tmp_path, capsys)
    sys.modules.pop("plane", None)


CHANGED_DEFAULTS = [
    ("2ad59cb", "diloco"),
    ("2ad59cb", "signum"),
    ("2ad59cb", "streaming_diloco"),
    ("b324867", "distributed_lion"),
    ("b324867", "signum"),
    ("b324867", "sparse_loco"),
]


@pytest.mark.release_except("interrupted-2ad59cb-signum")
@pytest.mark.parametrize("defaults", CHANGED_DEFAULTS, indirect=True, ids="-".join)
@pytest.mark.parametrize("state", ["finished", "interrupted"])
def test_the_command_keeps_the_default_that_a_run_began_with(defaults, state):
    answer = ["--reuse"] if defaults.is_corrected else []
    question = "its outer model" if answer else "an earlier version's default"
    if state == "interrupted":
        (defaults.folder / "summary.json").unlink()
        assert "continues after step 6" in defaults.run("--no-figures", *answer)
    for _ in range(2):  # the first command has written the config in today's format
        assert question in defaults.run(status=1)
        said = defaults.run("--no-figures", "--reuse")
        assert "finished before" in said and "an earlier version began" in said
    assert defaults.ends() == {defaults.folder: pytest.approx(defaults.end, rel=1e-5)}


@pytest.mark.parametrize("defaults", [("b324867", "signum")], indirect=True)
def test_a_config_that_sets_the_new_default_gets_a_run_of_its_own(defaults):
    assert "write ties: positive" in defaults.run(status=1)
    config = yaml.safe_load((defaults.top / "config.yaml").read_text())
    for algorithm in config["algorithms"]:
        algorithm |= {"ties": "alternate"} if algorithm["name"] == "signum" else {}
    (defaults.top / "config.yaml").write_text(yaml.safe_dump(config))
    assert "finished before" not in defaults.run("--no-figures")
    ends = defaults.ends()
    assert ends.pop(defaults.folder) == defaults.end
    assert len(ends) == 1 and abs(ends.popitem()[1] - defaults.end) > 1e-3


@pytest.mark.parametrize("runs", ["7a456a10"], indirect=True)
def test_a_config_that_states_the_old_default_finds_its_run(runs):
    flags = "--checkpoint-every", "1000", "--algorithms"
    assert "it keeps block: null" in runs.run(*flags, "bytegrad")
    before = runs.names()
    entry = "{name: bytegrad, error_feedback: both, block: null}"
    said = runs.run(*flags, entry)
    assert "finished before" in said and "earlier version" not in said
    assert runs.names() == before


@pytest.mark.parametrize("defaults", [("b324867", "signum")], indirect=True)
def test_overwrite_starts_with_the_default_of_today(defaults):
    assert "an earlier version" not in defaults.run("--overwrite", "--no-figures")
    (folder,) = defaults.ends()
    assert folders.read_run(folder).run.algorithm.arguments["ties"] == "alternate"
    (old,) = experiments.load(folder.parent / folders.REPLACED)
    assert old.settings["algorithm.ties"] == "positive"
    assert "finished before" in defaults.run("--no-figures")


@pytest.mark.release
@pytest.mark.parametrize("defaults", [("b324867", "signum")], indirect=True)
def test_all_processes_of_a_launch_keep_the_earlier_default(defaults):
    config = defaults.top / "config.yaml"
    text = config.read_text()
    config.write_text(text.replace("name: signum", "name: signum\n  ties: positive"))
    launch = ("launch", "-n", "2", "--", "run", "config.yaml", "--algorithms", "signum")
    defaults.give(*launch, "--no-figures")
    ends = defaults.ends()
    (folder,) = ends.keys() - {defaults.folder}
    # Make it an interrupted run of a version that had no such argument.
    (folder / "summary.json").unlink()
    shutil.rmtree(folder / "checkpoints/12")
    stored = integrity.read_text(folder / "config.yaml")
    integrity.write_text(folder / "config.yaml", re.sub(" *ties: .*\n", "", stored))
    began = integrity.glance(defaults.folder / "environment.json")
    folders.write_json(folder / "environment.json", began)
    path = folder / "config.yaml"
    unstamped = re.sub("# bagua-jax .*\n", "", integrity.read_text(path))
    stamp = f"# bagua-jax 0.2.0, format 2, run {folders.read_run(folder).run.key}\n"
    integrity.write_text(path, unstamped + stamp)
    shutil.rmtree(defaults.folder)
    del ends[defaults.folder]
    config.write_text(text)
    defaults.give(*launch, "--no-figures", "--reuse")  # 0.2.0 has a known fault
    assert "an earlier version began" in (folder / "log.txt").read_text()
    assert defaults.ends() == ends


@pytest.mark.release_except(releases.LAST_RELEASE)
def test_results_of_earlier_commands_are_kept(runs):
    results = runs.folder / "stored" / "results.json"
    (old,) = integrity.glance(results)["results"]
    # The number of steps differs, so this run cannot be compared with the stored one.
    runs.run("--algorithms", "mean", "--steps", "20")
    found = integrity.glance(results)
    assert [each["label"] for each in found["results"]] == ["mean"]
    (kept,) = found["not_compared"]
    assert {name: kept[name] for name in old if name != "earlier"} == {
        name: value for name, value in old.items() if name != "earlier"
    }
    shutil.rmtree(runs.folder / "stored" / old["folder"])
    runs.run("--algorithms", "mean", "--steps", "20")
    assert integrity.glance(results)["not_compared"] == [kept]


@pytest.mark.release_except(releases.LAST_RELEASE)
def test_overwrite_moves_the_folder_aside(runs):
    (folder,) = runs.folder.glob("stored/bytegrad-*")
    flags = ("--algorithms", "bytegrad", "--checkpoint-every", "1000")
    before = {p.relative_to(folder): text for p, text in texts(folder).items()}
    said = runs.run(*flags, "--overwrite")
    aside = folder.parent / folders.REPLACED / f"{folder.name}-1"
    assert str(aside) in said and "continues" not in said
    after = {p.relative_to(aside): text for p, text in texts(aside).items()}
    for files in before, after:
        files.pop(Path(".lock"), None)
    assert after == before
    labels = [run.label for run in experiments.load(runs.folder)]
    assert sorted(labels) == ["async-mean", "bytegrad", "slowmo"]
    assert "finished before" in runs.run(*flags)


@pytest.mark.parametrize(
    "name", ["config.yaml", "summary.json", "metrics.jsonl", "seal.json"]
)
@pytest.mark.parametrize(
    "runs",
    [pytest.param("b9aecef4", marks=pytest.mark.release), releases.LAST_RELEASE],
    indirect=True,
)
def test_a_newer_format_is_refused(runs, name):
    """The error names the version that wrote the file, and the files stay unchanged."""
    runs.run("--algorithms", "bytegrad", "--checkpoint-every", "100")
    (folder,) = runs.folder.glob("stored/bytegrad-*")
    if name == "seal.json":
        (folder / "summary.json").unlink()
    number = formats.FORMAT
    for path in folder.rglob(name):
        text = path.read_text()
        for old, new in (  # earlier versions may have written the same format
            (rf"bagua-jax \S+, format {number}", "bagua-jax 9.8, format 99"),
            (r'"version": "\S+"', '"version": "9.8"'),
            (f'"format": {number}', '"format": 99'),
        ):
            text = re.sub(old, new, text)
        path.write_text(text)
    before = texts(folder)
    status = cli.main(
        ["run", str(runs.top / "config.yaml"), "--output", str(runs.folder)]
        + ["--algorithms", "bytegrad", *["--reuse"] * (name != "config.yaml")]
    )
    said = " ".join(runs._capsys.readouterr().err.split())
    assert status == 1 and "format 99" in said and "Upgrade" in said, said
    assert name == "metrics.jsonl" or "bagua-jax 9.8" in said
    after = texts(folder)
    assert all(after[p] == text for p, text in before.items() if p.name != "log.txt")
    if name != "seal.json":
        with pytest.raises(RunError, match="format 99"):
            experiments.load(folder)
