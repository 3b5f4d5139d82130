"""Warn about branches and loops in which CPU devices can wait for each other forever.

In one process, XLA's CPU backend starts a collective-permute only when all devices have
reached it, even if it stays inside of a worker. So all workers must take the same path.
"""

from collections.abc import Collection
from typing import Any

from bagua_jax._internal import warning
from bagua_jax.wire.hlo import _Instruction, _Module, _parse_module

SCOPE = "own_path"
"""The name of the scope of a branch or a loop whose predicate can differ by worker."""


def warn_if_stuck(lines: Collection[str], mesh: Any, axis: str, lower: Any) -> None:
    """Look for a collective-permute in such a scope of a step on CPUs.

    Args:
        lines: the source lines of these branches and loops.
        mesh: the workers' mesh.
        axis: the workers' axis.
        lower: returns the lowered step; called only if the step can be stuck.
    """
    size = mesh.shape[axis]
    if not lines or size == 1 or mesh.size == size:
        return
    module = _parse_module(lower().compile().as_text())
    ops = (op for each in module.computations.values() for op in each.values())
    if any(SCOPE in op.path and _permutes(op, module) for op in ops):
        warning.warn(
            "local_training: on CPUs the step stops forever if workers take different "
            f"paths through the branch or loop at {' or '.join(sorted(lines))}, "
            "because it moves shards between the devices of a worker. If they can, "
            "give each worker one device, or use Workers.simulate."
        )


def _permutes(op: _Instruction, module: _Module) -> bool:
    """Look inside of branches and loops, too: XLA's own permutes may lack the scope."""
    keys = "condition", "body", "branch_computations", "to_apply", "calls"
    names = op.computations(*keys, "true_computation", "false_computation")
    inside = (x for name in names for x in module.computations[name].values())
    return op.kind == "collective-permute" or any(_permutes(x, module) for x in inside)
