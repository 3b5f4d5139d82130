"""Connect the processes of a multi-process program, and pass values between them.

Every process runs the same program, on its own workers; ``jax.distributed`` joins them.
Collectives between processes use gloo on CPUs and NCCL on GPUs.
"""

from bagua_jax.processes.facts import code_identity, differences, environment
from bagua_jax.processes.joining import (
    find,
    initialize,
    leave,
    listening_address,
    start,
)
from bagua_jax.processes.joining import uses_gloo as uses_gloo
from bagua_jax.processes.launchers import PROCESS as PROCESS
from bagua_jax.processes.launchers import Process
from bagua_jax.processes.values import count, fetch, from_first, hosts, is_first

__all__ = [
    "Process",
    "code_identity",
    "count",
    "differences",
    "environment",
    "fetch",
    "find",
    "from_first",
    "hosts",
    "initialize",
    "is_first",
    "leave",
    "listening_address",
    "start",
]
__dir__ = __all__.copy  # tab completion shows public names only
