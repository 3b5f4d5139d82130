"""The documentation site builds without a warning: every link, name and docstring."""

import importlib
import os
import re
import subprocess
import sys
import types
import zlib
from pathlib import Path

import pytest

from bagua_jax.algorithms import REGISTRY


@pytest.mark.release
def test_the_site_builds_without_warnings(tmp_path):
    docs = Path(__file__).parents[1] / "docs"
    sphinx = [sys.executable, "-m", "sphinx", "-W", "--keep-going", "-q", "-c", docs]
    ran = subprocess.run(
        [*sphinx, "-d", tmp_path / "doctrees", docs.parent, tmp_path / "site"],
        env={k: v for k, v in os.environ.items() if k != "XLA_FLAGS"},
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 0, ran.stderr[-5000:]
    assert_each_public_name_is_described_once(tmp_path / "site")
    assert "experiments]" in (tmp_path / "site/index.html").read_text("utf-8")
    assert (tmp_path / "site/_static/mathjax.js").exists()
    for page in (tmp_path / "site").rglob("*.html"):
        html = page.read_text("utf-8")
        assert 'src="http' not in html, f"{page} needs a network"
        assert "Alias for field number" not in html, page
    assert_the_first_names_lead_to_their_source(tmp_path / "site")


def assert_the_first_names_lead_to_their_source(site: Path) -> None:
    """Sphinx does not warn of a name that it cannot link."""
    table = (site / "docs/api.html").read_text("utf-8").split("<table")[1]
    links = re.findall(r'href="(api/[\w.]+)#([\w.]+)"', table)
    source = (Path(__file__).parents[1] / "docs/api.md").read_text("utf-8")
    names = re.findall(r"\{(?:func|class)\}`", source.partition("\n## ")[0])
    assert len(links) == len(names) > 0
    for page, name in links:
        html = (site / "docs" / page).read_text("utf-8")
        signature = html.rpartition(f'id="{name}"')[2].partition("</dt>")[0]
        assert "[source]" in signature, name


def assert_each_public_name_is_described_once(site: Path) -> None:
    """The index of the site has one entry for each class or function."""
    packed = (site / "objects.inv").read_bytes().split(b"\n", 4)[4]
    found = [line.split()[:3] for line in zlib.decompress(packed).decode().splitlines()]
    modules = [name for name, kind, _ in found if kind == "py:module"]
    entries = {  # aliases of an object have a priority of -1
        name
        for name, kind, priority in found
        if kind.startswith("py:") and kind != "py:module" and priority != "-1"
    }
    assert {f"bagua_jax.algorithms.{name}" for name in REGISTRY} <= entries
    assert len(modules) > 30
    names: dict[tuple[str, int], set[str]] = {}
    for page in (importlib.import_module(m) for m in modules if "._" not in m):
        for name in getattr(page, "__all__", ()):
            value = getattr(page, name)
            if isinstance(value, type | types.FunctionType):
                known = names.setdefault((name, id(value)), set())
                known.add(f"{page.__name__}.{name}")
    times = {min(own): len(own & entries) for own in names.values()}
    assert {name: count for name, count in times.items() if count != 1} == {}
