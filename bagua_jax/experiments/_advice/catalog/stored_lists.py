"""The tables of ``bagua-jax list``, stored so that the command needs no jax.

``python -m bagua_jax.experiments._advice.catalog.lists`` regenerates the stored tables.
"""

import json
import re
from pathlib import Path
from typing import Any

from bagua_jax.experiments import _config as config

_FILE = Path(__file__).with_suffix(".json")


def read() -> dict[str, dict[str, Any]]:
    """Return ``facts`` (headers), ``caption`` and ``rows`` of each table, by kind.

    ``rows`` maps a name to one cell per header, then a summary. The result is empty if
    an algorithm has been added since the tables were stored.
    """
    stored = json.loads(_FILE.read_text("utf-8"))
    if stored["files"] != _algorithm_files():
        return {}
    rows = {name: [claim] for name, claim in claims().items()}
    return stored["tables"] | {"configs": {"facts": [], "caption": "", "rows": rows}}


def claims() -> dict[str, str]:
    """Return the text of the ``# Claim:`` comment of each shipped config, by name."""
    found = {
        name: re.search(r"^# Claim: (?:None\. )?(.*)$", path.read_text("utf-8"), re.M)
        for name, path in config.shipped().items()
    }
    return {name: claim[1] if claim else "" for name, claim in found.items()}


def write(tables: dict[str, dict[str, Any]]) -> None:
    """Store all tables except the configs table, which can be built without jax."""
    kept = {kind: table for kind, table in tables.items() if kind != "configs"}
    content = {"files": _algorithm_files(), "tables": kept}
    _FILE.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n", "utf-8")


def _algorithm_files() -> str:
    files = (Path(__file__).parents[3] / "algorithms").glob("[!_]*.py")
    return " ".join(sorted(path.stem for path in files))
