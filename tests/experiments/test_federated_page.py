"""The guide to federated learning prints what it says."""

import re
import shlex
import sys

import pytest
import yaml
from pages import Page

PAGE = Page("docs/federated.md")


@pytest.fixture
def reader(lab, monkeypatch):
    """A folder with the files of the page."""
    monkeypatch.chdir(lab.root)
    monkeypatch.syspath_prepend(lab.root)
    for name, text in PAGE.files().items():
        (lab.root / name).write_text(text)
    yield lab
    sys.modules.pop("robust", None)


def command(name):
    return shlex.split(PAGE.code(name).replace("\\\n", " "))[1:]


def numbers(text, label):
    """Return the first four numbers in the row of a table."""
    (row,) = re.findall(rf"^{label}  .*", text, re.M)
    return [*map(float, re.findall(r"[\d.]+", row)[:4])]


@pytest.mark.release
@pytest.mark.parametrize("label", ["fedavg", "fedadam", "fedprox", "scaffold"])
def test_the_first_config_gives_its_table(reader, label):
    flags = "--algorithms", label, "--no-figures"
    status, out, err = reader.main(*command("run-clients"), *flags)
    assert (status, err) == (0, "")
    said = numbers(PAGE.output("run-clients"), label)
    assert numbers(out, label) == pytest.approx(said, rel=0.02)


@pytest.mark.release
def test_the_program_with_own_models_prints_its_lines(reader, capsys):
    scope = {}
    exec(PAGE.code("program"), scope)
    (said,) = (x.text for x in PAGE.of("text") if "at west" in x.text)
    line = r"^(\w+) at west: (\d+)%"
    found, due = (
        {label: int(percent) for label, percent in re.findall(line, text, re.M)}
        for text in (capsys.readouterr().out, said)
    )
    assert len(due) == 3 and found == pytest.approx(due, abs=2)
    assert scope["runs"][1].model(client="west").keys() == {"body", "head"}


@pytest.mark.release
def test_the_further_entries_send_less(reader):
    config = yaml.safe_load(PAGE.code("clients.yaml"))
    entries = yaml.safe_load(PAGE.code("pooled") + PAGE.code("compressed"))
    config |= {"algorithms": ["fedavg", *entries], "rounds": 10}
    (reader.root / "clients.yaml").write_text(yaml.safe_dump(config))
    status, out, _ = reader.main(*command("run-clients"), "--no-figures")
    assert status == 0 and numbers(out, "pooled")[2:] == [0, 0]
    assert re.search(r"^sparse +\S+ +\S+ +[\d.]+ B ", out, re.M)


@pytest.mark.release
def test_the_custom_aggregator_clips_each_change_and_trains(reader):
    scope = {}
    exec(PAGE.code("robust.py"), scope)
    combined = scope["clipped_mean"](1.0).combine([[30.0, 40.0], [0.2, 0], [0, 0]])
    assert combined.tolist() == pytest.approx([0.8 / 3, 0.8 / 3])
    status, out, err = reader.main(*command("run-robust"), "--no-figures")
    assert (status, err) == (0, "")
    assert float(re.findall(r"^fedavg\S*  +([\d.]+)%", out, re.M)[0]) > 80
