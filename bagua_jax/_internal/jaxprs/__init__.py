"""Inspect and run jaxprs.

:mod:`.forms` reads equations, :mod:`.kinds` classifies them, :mod:`.running` runs them,
:mod:`.flow` follows marks through them, :mod:`.rewriting` changes them, and
:mod:`.collectives` finds collectives.
"""

from bagua_jax._internal.jaxprs.collectives import exchanges, pointless_collective
from bagua_jax._internal.jaxprs.flow import propagate, settle
from bagua_jax._internal.jaxprs.forms import called, loop_sizes
from bagua_jax._internal.jaxprs.rewriting import (
    in_batches,
    pruned,
    replacing,
    without_dead_code,
)
from bagua_jax._internal.jaxprs.running import (
    apply,
    as_result,
    as_traced,
    backward,
    describe,
    evaluate,
    in_scope_of,
    outlives,
    read,
    rebuild,
    run_equations,
)
from bagua_jax._internal.jaxprs.varying import (
    can_run_varying,
    eval_varying,
    run_varying,
)

__all__ = [
    "apply",
    "as_result",
    "as_traced",
    "backward",
    "called",
    "can_run_varying",
    "describe",
    "eval_varying",
    "evaluate",
    "exchanges",
    "in_batches",
    "in_scope_of",
    "loop_sizes",
    "outlives",
    "pointless_collective",
    "propagate",
    "pruned",
    "read",
    "rebuild",
    "replacing",
    "run_equations",
    "run_varying",
    "settle",
    "without_dead_code",
]
