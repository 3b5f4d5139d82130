"""The names that released versions have given to the folder of a run."""

import glob
import hashlib
import json
import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

FOLDER = re.compile(r"(?P<label>.+)-[0-9a-f]{8}-s(?P<seed>\d+)")

# The algorithms in which released versions hash an unset argument. Add none.
_SINCE_0_8 = {
    "aggregator": "compressed_mean diloco",
    "alpha": "diana",
    "clip": "dgc",
    "compressor": "demo diloco sparse_loco streaming_diloco",
    "inner_optimizer": "acco",
    "matrices": "dion orth_dion",
    "memory": "compressed_mean diloco streaming_diloco",
    "mu_steps": "des_loc",
    "nu_steps": "des_loc",
    "others": "dion orth_dion",
    "outer_optimizer": "diloco eager_diloco edit streaming_diloco",
    "plan": "compressed_mean diloco streaming_diloco",
}
_SINCE_0_9 = {
    "block": "bytegrad",
    "memory": "bytegrad choco_sgd cocktail_sgd deep_squeeze delayed_choco demo dgc "
    "diana ecd_psgd ef21 ef21_sgdm low_precision_decentralized one_bit_adam "
    "one_bit_lamb overlapped_push qadam relay_sgd sparse_loco zero_one_adam",
}


def key_of(facts: Mapping[str, Any]) -> str:
    """Return the first 8 hex digits of the SHA-256 of a run's identity."""
    text = json.dumps(facts, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def hashed(identity: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the algorithm's arguments that are None.

    The exceptions keep released names: the tables above, and custom algorithms.
    """
    return _without_unset(identity, _SINCE_0_8, _SINCE_0_9)


def _without_unset(
    identity: Mapping[str, Any], *tables: Mapping[str, str]
) -> dict[str, Any]:
    name = identity["algorithm"]["name"]
    kept = {
        k for table in tables for k, names in table.items() if name in names.split()
    }
    arguments = {
        argument: value
        for argument, value in identity["algorithm"].items()
        if value is not None or argument in kept or ":" in name
    }
    return {**identity, "algorithm": arguments}


def folder_name(label: str, facts: Mapping[str, Any]) -> str:
    """Return ``<label>-<hash>-s<seed>`` for the result of :func:`hashed`."""
    rest = {name: value for name, value in facts.items() if name != "seed"}
    return f"{label}-{key_of(rest)}-s{facts['seed']}"


def of_all_versions(label: str, identity: Mapping[str, Any]) -> dict[str, str]:
    """Return the key of a run's records by each name that its folder may have."""
    versions = _without_unset(identity, _SINCE_0_8), hashed(identity)
    return {folder_name(label, facts): key_of(facts) for facts in versions}


def resolve(path: Path, names_of: Callable[[Path], Collection[str]]) -> Path:
    """Return the path, or if it is missing, that of the same run or of its file.

    ``names_of`` returns all names that the run in a folder may have.
    """
    for folder in path, path.parent:
        parts = FOLDER.fullmatch(folder.name)
        if parts is None or folder.exists():
            continue
        pattern = f"{glob.escape(parts['label'])}-????????-s{parts['seed']}"
        for other in sorted(folder.parent.glob(pattern)):
            if folder.name in names_of(other):
                return other / path.relative_to(folder)
    return path
