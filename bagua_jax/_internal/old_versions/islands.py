"""Give the blobs of an old store of islands today's form when they are read.

Protocol 1 (bagua-jax 0.3) has no schema in its facts, and no step in its states. Up to
0.16, the names of compressors leave out the defaults of that time. Up to 0.18, the
arrays of a message always share blocks.

The blobs never change, because each message holds a hash of the stored facts.
"""

import ast
import re
from collections.abc import Mapping, Sequence
from typing import Any

Row = Sequence[Any]
"""The path, dtype and shape of an array, and whether it is a statistic."""

_OLD_BLOCKWISE = re.compile(r"\b(blockwise\(bits=\d+, block=\d+, rounding=\w+)\)")


def todays_schema(
    stored: Mapping[str, Any] | None,
    stated: Mapping[str, str],
    own_arrays: Sequence[Row] | None,
) -> dict[str, Any]:
    """Return the schema of a run's facts, with all of today's entries.

    Args:
        stored: the schema in the store; ``None`` in protocol 1.
        stated: the text of each setting in the store.
        own_arrays: the arrays of the learner or reader, if it has any. A run of
            protocol 1 takes its paths from them. Without them, positions are the paths.
    """
    if stored is not None:
        return {"own_blocks": False, **stored}
    arrays = _unnamed_arrays(stated) if own_arrays is None else own_arrays
    # The name of a table does not state its values.
    is_custom = stated["weighted"] != "True" or stated["compressor"].startswith(
        "'table"
    )
    return {
        "arrays": [[path, dtype, shape, False] for path, dtype, shape, _ in arrays],
        "own_blocks": False,
        "optimizer": [],
        "is_plain": False if is_custom else None,
    }


def todays_text(stored: str) -> str:
    """Write the old defaults into the text of a setting, such as a compressor.

    Example:
        >>> todays_text("blockwise(bits=4, block=512, rounding=nearest)")
        'blockwise(bits=4, block=512, rounding=nearest, keep_zero=False)'
    """
    return _OLD_BLOCKWISE.sub(r"\1, keep_zero=False)", stored)


def earlier_text(today: str) -> str:
    """Spell a setting as 0.16 did. A long stored text can only be compared like this.

    Example:
        >>> earlier_text("randk(0.1, scaled=False), blockwise(4, keep_zero=False)")
        'randk(0.1, mask=shared, scaled=False), blockwise(4)'
    """
    # Islands send each message whole, so both kinds of mask give the same numbers.
    today = re.sub(r"\b(randk\([^(),]*, )(scaled=)", r"\1mask=shared, \2", today)
    return re.sub(r"(, )?keep_zero=False", "", today)


def todays_head(
    head: Mapping[str, Any], version: int, local_steps: int
) -> dict[str, Any]:
    """Return the JSON object of the state of a version, with the run's step."""
    return {"step": version * local_steps, "norms": (), **head}


def _unnamed_arrays(stated: Mapping[str, str]) -> list[Row]:
    """Read the arrays from the text of the model; none if that was shortened."""
    if "(digest " in stated["the model"]:
        return []
    kinds = re.findall(r"(\w+)(\[[\d, ]*\])", stated["the model"])
    return [
        (f"[{k}]", dtype, ast.literal_eval(shape), False)
        for k, (dtype, shape) in enumerate(kinds)
    ]
