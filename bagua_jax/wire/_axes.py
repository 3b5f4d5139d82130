"""Find the mesh of a program, and count the bytes along each of its axes."""

import contextlib
import math
import re
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from bagua_jax.wire.base import WireCount


def mesh_of(step: Any) -> dict[str, int]:
    """Return the size of each axis of a step's mesh; ``{}`` if it names none.

    Args:
        step: a lowered or compiled step. If it has several meshes, that of its first
            sharded argument or result is taken.
    """
    if isinstance(step, jax.stages.Lowered):
        text = step.as_text()
        meshes = dict(re.findall(r'sdy\.mesh @(\w+) = <\[(".*?)\]', text))
        used = (m[1] for m in re.finditer(r"<@(\w+),", text) if m[1] in meshes)
        axes = re.findall(r'"(.*?)"=(\d+)', meshes.get(next(used, ""), ""))
        return {name: int(size) for name, size in axes}
    ends = []
    for end in ("input", "output"):
        with contextlib.suppress(ValueError):  # JAX's, if the step closes over a Ref
            ends.append(getattr(step, f"{end}_shardings", None))
    named = (x for x in jax.tree.leaves(ends) if isinstance(x, jax.NamedSharding))
    return next((dict(x.mesh.shape) for x in named if x.mesh.size > 1), {})


def bytes_by_axis(count: WireCount, mesh: Mapping[str, int]) -> dict[str, float]:
    """Return the bytes per worker whose receiver is at another place along each axis.

    A message that moves along two axes counts for both. Axes of size 1 are left out,
    and so is a mesh with fewer devices than the program uses.
    """
    groups = (group for c in count.collectives for group in c.groups)
    if not mesh or max(map(max, groups), default=0) >= math.prod(mesh.values()):
        return {}
    places = np.indices([*mesh.values()]).reshape(len(mesh), -1)
    return {
        name: count.bytes_between(place)
        for (name, size), place in zip(mesh.items(), places, strict=True)
        if size > 1
    }
