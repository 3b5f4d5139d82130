"""The names of the last release's manual work, or the changelog has their step."""

import re
from pathlib import Path

import pytest
from compatibility import manual_names
from releases import LAST_RELEASE, VERSIONS
from test_public import unknown

pytestmark = [pytest.mark.quick, pytest.mark.fast]

FOLDER = Path(__file__).parent
ROOT = FOLDER.parents[1]


def upgrade_steps() -> str:
    """Return the upgrade steps of the versions after the last release."""
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    # The changelog keeps two versions, so it may end before that release.
    later, _, _ = changelog.partition(f"\n## {VERSIONS[LAST_RELEASE]}\n")
    return "".join(
        re.findall(r"^### Upgrade steps\n(.*?)(?=^#|\Z)", later, re.M | re.S)
    )


def test_each_name_works_after_importing_the_package_or_has_an_upgrade_step():
    files = (FOLDER / LAST_RELEASE / file for file in manual_names.FILES)
    names = [name for file in files for name in file.read_text("utf-8").split()]
    assert len(names) > 700
    gone = [line.split()[0] for line in unknown(["bagua_jax.no_such_name", *names])]
    steps = upgrade_steps()
    without_step = [x for x in gone if x.removeprefix("bagua_jax.") not in steps]
    assert without_step == ["bagua_jax.no_such_name"]


def test_only_the_last_release_has_its_names():
    for file in manual_names.FILES:
        assert [x.parent.name for x in FOLDER.glob(f"*/{file}")] == [LAST_RELEASE]


def test_the_lists_of_the_next_release_have_each_kind_of_name(tmp_path):
    manual_names.record(tmp_path, ROOT)
    shown, further = (
        (tmp_path / x).read_text("utf-8").split() for x in manual_names.FILES
    )
    assert {"bagua_jax.Workers.simulate", "bagua_jax.theory.predict"} <= set(shown)
    assert "bagua_jax.theory.Trajectory" in further
    assert unknown([*shown, *further]) == []
