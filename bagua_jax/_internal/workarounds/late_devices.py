"""CPU devices to compile for, after JAX has started and fixed the number of its own."""

import functools

import jax


@functools.lru_cache(maxsize=4)
def cpus(count: int) -> list[jax.Device]:  # pyright: ignore[reportInvalidTypeForm]
    """Return the devices of a second CPU client, which ``jax.devices`` omits."""
    from jaxlib import xla_client

    return xla_client.make_cpu_client(num_devices=count).devices()
