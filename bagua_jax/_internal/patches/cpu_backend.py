"""Give JAX a CPU backend if ``JAX_PLATFORMS`` has left it out.

Job scripts set ``JAX_PLATFORMS=cuda``, so that JAX never falls back to the CPU. But its
callbacks need a CPU device, and we compile for CPU devices to count bytes. We do not
add ``cpu`` to the platforms, because JAX would then choose it on a host without GPUs.
"""

from typing import Any

import jax
import jax.extend


def require() -> None:
    """Start JAX, and add the backend if it is missing; the default one stays.

    An added backend has only the devices of this process.
    """
    backends: dict[str, Any] = jax.extend.backend.backends()
    if "cpu" in backends:
        return
    from jaxlib import xla_client

    count = jax.config.values["jax_num_cpu_devices"]
    backends["cpu"] = xla_client.make_cpu_client(
        num_devices=count if count > 0 else None, node_id=jax.process_index()
    )


def devices() -> list[Any]:
    """Return ``jax.devices("cpu")``, whatever the platforms are."""
    require()
    return jax.devices("cpu")


def first_device() -> Any:
    """Return the first CPU device of this process."""
    require()
    return jax.local_devices(backend="cpu")[0]
