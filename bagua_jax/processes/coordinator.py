"""Access to private parts of ``jax.distributed``.

Each function imports what it needs, so that a rename in JAX breaks no other program.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Any

import jax

from bagua_jax._internal.warning import warn

__all__ = ["detect", "is_encrypted", "store"]


def store() -> tuple[Any, int]:
    """Return the client of the coordinator's key-value store, and this process's index.

    It avoids ``jax.process_index``, which would start the backend.
    """
    from jax._src import distributed

    return distributed.global_state.client, distributed.global_state.process_id


def address() -> str:
    """Return the ``host:port`` at which this process has reached the coordinator."""
    from jax._src import distributed

    return distributed.global_state.coordinator_address or ""


def cpu_client(count: int, node_id: int, gloo_address: str) -> Any:
    """Make a CPU backend with ``count`` devices here; an address joins processes.

    Raises:
        RuntimeError: if this version of JAX makes its backends in another way.
    """
    options: dict[str, Any] = {"num_devices": count, "node_id": node_id}
    try:
        from jax._src.lib import _jax, xla_client  # pyright: ignore

        if gloo_address:
            client, make = store()[0], _jax.make_gloo_tcp_collectives
            options["collectives"] = make(client, hostname=gloo_address)
            options |= {"distributed_client": client, "num_nodes": jax.process_count()}
        return xla_client.make_cpu_client(asynchronous=True, **options)
    except (ImportError, AttributeError, TypeError) as error:
        raise _changed(error) from error


@contextlib.contextmanager
def without_cpu_topology(meet: Callable[[], Any]) -> Iterator[None]:
    """Hide the CPU backend's entries in the store, whose keys a second one needs too.

    Args:
        meet: waits for all processes.
    """
    (client, index), entries = store(), {}
    if index == 0:
        for folder in ("cpu:local_topology", "cpu:global_topology"):
            entries.update(client.key_value_dir_get_bytes(folder))
        platforms = (jax.config.values["jax_platforms"] or "cpu").split(",")
        if not entries and "cpu" in platforms:
            raise _changed("its CPU devices are not in the coordinator's store")
    for key in entries:
        client.key_value_delete(key)
    meet()
    yield
    meet()
    for key, value in entries.items():
        client.key_value_set_bytes(key, value, allow_overwrite=True)


def _changed(how: Any) -> RuntimeError:
    return RuntimeError(
        f"local_training: background=True needs private parts of JAX, which jax "
        f"{jax.__version__} has changed ({how}). Use jax 0.11 to 0.12, or "
        "background=False, which gives the same numbers."
    )


def detect(
    seconds: int = 300, method: str | None = None
) -> tuple[str, int, int] | None:
    """Run JAX's own cluster detection, as ``jax.distributed.initialize`` does.

    Args:
        seconds: the time limit.
        method: JAX's ``cluster_detection_method``.

    Returns:
        The coordinator's address, the number of processes, and the index of this one;
        ``None`` if there is no cluster.

    Raises:
        RuntimeError: if the cluster's settings do not allow processes to connect.
    """
    try:
        from jax._src import clusters

        find = clusters.ClusterEnv.auto_detect_unset_distributed_params
    except (ImportError, AttributeError) as error:
        warn(
            f"processes.find: jax {jax.__version__} has changed its detection of "
            f"Kubernetes and TPU pods ({error}), so they are not found. On such "
            "a cluster, use an older jax."
        )
        return None
    given = os.environ.get("JAX_COORDINATOR_ADDRESS") or None
    address, count, index, _ = find(given, None, None, None, method, seconds)
    if address is None or count is None or index is None:
        return None
    return address, count, index


def forget_effects() -> None:
    """Stop JAX from waiting for steps with callbacks, and from raising their errors."""
    from jax._src import dispatch

    dispatch.runtime_tokens.clear()


def is_encrypted() -> bool:
    """Return whether JAX encrypts and authenticates connections to the coordinator."""
    names = ("jax_mtls_cert_file", "jax_mtls_key_file", "jax_mtls_ca_file")
    return all(jax.config.values.get(name) for name in names)  # old versions lack some
