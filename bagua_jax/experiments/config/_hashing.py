"""The hash in the name of a run's folder. Scripts hold such names, so it must stay."""

import hashlib
import json
from collections.abc import Mapping
from typing import Any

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


def hashed(identity: Mapping[str, Any], *, of_0_8: bool = False) -> dict[str, Any]:
    """Leave out the algorithm's arguments that are None.

    The exceptions keep released names: the tables above, and custom algorithms.
    """
    name = identity["algorithm"]["name"]
    tables = [_SINCE_0_8] if of_0_8 else [_SINCE_0_8, _SINCE_0_9]
    kept = {
        k for table in tables for k, names in table.items() if name in names.split()
    }
    arguments = {
        argument: value
        for argument, value in identity["algorithm"].items()
        if value is not None or argument in kept or ":" in name
    }
    return {**identity, "algorithm": arguments}


def folder_name(
    label: str, identity: Mapping[str, Any], *, of_0_8: bool = False
) -> str:
    """Return ``<label>-<hash>-s<seed>``, as today or as in version 0.8."""
    facts = hashed(identity, of_0_8=of_0_8)
    seed = facts.pop("seed")
    return f"{label}-{key_of(facts)}-s{seed}"
