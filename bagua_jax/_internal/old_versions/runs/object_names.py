"""Experiments that name the library's compressors and topologies as objects.

Version 0.10 stored ``topk(0.5)`` from Python as ``__objects__:topk_0_5``. Such an
experiment keeps these names, or it would have each run twice.
"""

import re
from collections.abc import Collection
from pathlib import Path


def are_kept(experiment: Path, names: Collection[str], *, reuse: bool) -> bool:
    """Return whether further runs of an experiment must use these names, too.

    Args:
        experiment: its folder.
        names: of the objects that could also be written as calls.
        reuse: whether to keep the names that any version has stored.
    """
    if not names:
        return False
    pattern = re.compile(rf"({'|'.join(names)})\b".encode())
    texts = [path.read_bytes() for path in experiment.glob("*/config.yaml")]
    if not any(map(pattern.search, texts)):
        return False
    texts += [path.read_bytes() for path in experiment.glob("replaced/*/config.yaml")]
    return reuse or any(b"# bagua-jax 0.10." in text for text in texts)
