"""Training that continues when a worker dies, and accepts new workers.

``bagua-jax launch --elastic 2:4 -- python my.py`` starts the workers of a program that
calls :func:`run`. Started alone, the program trains alone.

**Compilation.** On CPUs one process per host compiles each program, and all other
processes and later worlds load it. A config has the same step in every world. In your
loop, ``ahead=`` compiles the step for one worker fewer in the background, and later
worlds skip ``init`` unless resizing needs its values. With jaxlib before 0.12.1, every
process compiles the programs that are unsafe to load; see docs/install.md. On GPUs,
later worlds load programs only if all hosts share the folder of the logs.

**Errors.** An error counts as a broken connection only if XLA raised it, with a status
code that a network can cause. On CPUs under Linux the worker also checks its
connections, so a failed callback is the program's error. On GPUs, an ``INTERNAL`` error
is the program's unless XLA names its collectives.

**Cancelling collectives on GPUs (untried).** The settings below also need JAX's
heartbeats to time out, which takes three times ``--silent-after``, and one call of
``multihost_utils.live_devices``. A suspension that lasts longer than those heartbeats
may end the world. ::

    export XLA_FLAGS="--xla_gpu_nccl_terminate_on_error=false
        --xla_gpu_nccl_async_execution=true --xla_gpu_nccl_blocking_communicators=false"
    export XLA_PYTHON_CLIENT_ABORT_COLLECTIVES_ON_FAILURE=1
    export XLA_PYTHON_CLIENT_USE_TFRT_GPU_CLIENT=1
"""

import importlib

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from bagua_jax.elastic._worker import World, run

__all__ = ["World", "run"]
__dir__ = __all__.copy  # tab completion shows public names only


def __getattr__(name: str) -> "Any":
    """Import on first use, because the supervisor must not need jax."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}._worker"), name)
