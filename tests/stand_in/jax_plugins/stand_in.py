"""A plugin of JAX that stands in for the GPUs of a machine.

With ``tests/stand_in`` on ``PYTHONPATH``, JAX's default backend is a second CPU client
with ``STAND_IN_DEVICES`` devices. Like a GPU backend it ignores
``jax_num_cpu_devices``, and ``jax_platforms="cpu"`` leaves it out. With
``STAND_IN_CHIP=gpu`` or ``tpu`` it also follows the rules of ``chip_model``.

If ``JAX_PLATFORMS`` is only ``standin``, the devices of joined processes form one
backend, and gloo stands in for NCCL. Beside JAX's own CPU backend they cannot, because
both would use the same keys of the coordinator.
"""

import os


def initialize() -> None:
    from jax.extend.backend import register_backend_factory

    register_backend_factory("standin", _make_client, priority=500)


def _make_client():
    import jax
    from jax._src import distributed
    from jaxlib import _jax, xla_client

    count = int(os.environ.get("STAND_IN_DEVICES", "1"))
    state, joined = distributed.global_state, {}
    if state.client and jax.config.values["jax_platforms"] == "standin":
        joined = {
            "collectives": _jax.make_gloo_tcp_collectives(state.client),
            "distributed_client": state.client,
            "node_id": state.process_id,
            "num_nodes": state.num_processes,
        }
    client = xla_client.make_cpu_client(num_devices=count, **joined)
    if chip := os.environ.get("STAND_IN_CHIP"):
        import chip_model

        chip_model.install(client, chip)
    return client
