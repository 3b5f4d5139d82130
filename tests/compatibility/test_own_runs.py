"""Users' own code gives the numbers of the release for which it was written."""

import shutil
import sys
import tarfile
from pathlib import Path

import pytest
from compatibility import stored_runs
from compatibility.own_runs import ARCHIVE, STEPS
from compatibility.stored_runs import numbers
from releases import LAST_RELEASE

from bagua_jax import experiments
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments import cli

pytestmark = [
    pytest.mark.quick,
    pytest.mark.filterwarnings("default::UserWarning"),
]  # they may be advised

HERE = Path(__file__).parent
ANNOTATIONS = {
    "objects_without_types": (
        "full(up_compressor, share,",
        "full(up_compressor: 'Compressor', share: float,",
    ),
    "text_for_a_graph": ("gossip(graph,", "gossip(graph: str,"),
}


def recorded():
    for path in sorted(HERE.glob(f"*/{ARCHIVE}")):
        with tarfile.open(path) as archive:
            files = [Path(x) for x in archive.getnames() if "/" not in x]
        yield from ((path.parent.name, x.stem) for x in files if x.suffix == ".yaml")


@pytest.fixture
def unpacked(release, tmp_path, monkeypatch, devices):
    stored_runs.unpack(HERE / release, tmp_path, ARCHIVE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    before = {*REGISTRY}
    yield
    sys.modules.pop("stored_code", None)
    for name in REGISTRY.keys() - before:
        del REGISTRY[name]


@pytest.mark.release_except(f"{LAST_RELEASE}-margins")
@pytest.mark.parametrize(("release", "name"), [*recorded()])
def test_a_run_continues_and_repeats_with_its_numbers(unpacked, capsys, name):
    (then,) = experiments.load(Path("runs", name))
    (then.folder / "summary.json").unlink()
    shutil.rmtree(then.folder / "checkpoints" / str(STEPS))
    if name in ANNOTATIONS:  # the changelog's step for arguments without a type
        code = Path("stored_code.py")
        code.write_text(code.read_text("utf-8").replace(*ANNOTATIONS[name]), "utf-8")
    wanted = numbers(then)
    if name in ("sampled", "local_epochs"):  # a server has one model
        wanted = {key: x for key, x in wanted.items() if "_worker_" not in key[1]}
    for output in "runs", "again":
        flags = "--no-figures", "--reuse", "--output", output
        assert cli.main(["run", f"{name}.yaml", *flags]) == 0
        assert ("continues after" in capsys.readouterr().out) == (output == "runs")
        (now,) = experiments.load(Path(output, name))
        assert now.folder.name == then.folder.name
        found = {key: numbers(now).get(key) for key in wanted}
        assert found == pytest.approx(wanted, rel=1e-4, abs=1e-6)
