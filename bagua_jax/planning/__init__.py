"""Compile a training step for a cluster that you cannot access, and predict its time.

:func:`compile` builds a per-worker function for a :class:`Cluster`, such as 128 H100s
or a TPU slice, on any machine. The result has the optimized program, whose bytes
:func:`bagua_jax.wire.count` counts; its memory per device; and for GPUs XLA's predicted
schedule, which :func:`timeline` summarizes. :func:`plan` returns all of this in one
report, together with a network model.

All times come from cost models that were not validated. They are reproducible. Use them
to compare communication schemes on one cluster, but not to compare clusters.

Compiling needs the extra ``bagua-jax[plan-gpu]`` or ``bagua-jax[plan-tpu]``, but no GPU
or TPU.
"""

from bagua_jax.planning.clusters import GPUS, TPUS, Cluster, TpuChip
from bagua_jax.planning.compiling import (
    Compiled,
    CompileError,
    Constants,
    Memory,
    MissingCompiler,
    compile,
    compile_lowered,
    lower,
)
from bagua_jax.planning.plans import Plan, plan, plan_lowered
from bagua_jax.planning.schedule import (
    Computation,
    Instruction,
    Schedule,
    read_schedule,
)
from bagua_jax.planning.timeline import (
    Covered,
    ScheduledCollective,
    Timeline,
    timeline,
)

__all__ = [
    "GPUS",
    "TPUS",
    "Cluster",
    "CompileError",
    "Compiled",
    "Computation",
    "Constants",
    "Covered",
    "Instruction",
    "Memory",
    "MissingCompiler",
    "Plan",
    "Schedule",
    "ScheduledCollective",
    "Timeline",
    "TpuChip",
    "compile",
    "compile_lowered",
    "lower",
    "plan",
    "plan_lowered",
    "read_schedule",
    "timeline",
]
__dir__ = __all__.copy  # tab completion shows public names only
