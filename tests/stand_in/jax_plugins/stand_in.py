"""A plugin of JAX that stands in for the GPUs of a machine.

With ``tests/stand_in`` on ``PYTHONPATH``, JAX's default backend is a second CPU client
with ``STAND_IN_DEVICES`` devices. Like a GPU backend it ignores
``jax_num_cpu_devices``, and ``jax_platforms="cpu"`` leaves it out.
"""

import os


def initialize() -> None:
    from jax.extend.backend import register_backend_factory
    from jaxlib import xla_client

    count = int(os.environ.get("STAND_IN_DEVICES", "1"))
    register_backend_factory(
        "standin", lambda: xla_client.make_cpu_client(num_devices=count), priority=500
    )
