"""Communication relaxations for data-parallel training in JAX.

Each function in ``bagua_jax.algorithms`` is an optax transform that lets workers
communicate less. To use one in a jitted step over sharded arrays::

    workers = bagua_jax.Workers.on(mesh, "data")  # the mesh axis of the batch
    exchange = bagua_jax.algorithms.bytegrad(axis_name="data")
    grad_fn = bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange)
    loss, grads = grad_fn(params, batch)

For local steps and gossip, wrap the whole step in :func:`local_training`.
``Workers.simulate`` runs many workers on one device, ``wire.count`` counts the bytes of
a step, and ``theory.predict`` predicts convergence. ``bagua-jax --help`` lists the
commands for experiments.
"""

import importlib

from bagua_jax._version import __version__ as __version__

# Avoids importing typing, which takes longer than importing this module.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from bagua_jax import (
        activations,
        algorithms,
        asynchrony,
        branches,
        buckets,
        compressors,
        diagnostics,
        elastic,
        experimental,
        network,
        overlap,
        planning,
        primitives,
        processes,
        sampling,
        stacking,
        testing,
        theory,
        topologies,
        virtual,
        wire,
    )
    from bagua_jax import aggregators as aggregators
    from bagua_jax import averaging as averaging
    from bagua_jax import entries as entries
    from bagua_jax import error_feedback as error_feedback
    from bagua_jax import resizing as resizing
    from bagua_jax import saving as saving
    from bagua_jax import traffic as traffic
    from bagua_jax._internal.replication import worker_key, worker_local
    from bagua_jax.planning._audit import audit
    from bagua_jax.resizing import resize
    from bagua_jax.stacking import stacked
    from bagua_jax.training._checking.compare import compare
    from bagua_jax.training._data_parallel import data_parallel
    from bagua_jax.training._exchange.door import exchanged
    from bagua_jax.training._exchange.transforms import exchange_state
    from bagua_jax.training._global_batch.spread import each_worker, spread
    from bagua_jax.training._global_batch.worker_gradients import Models, WorkerGradient
    from bagua_jax.training._local.entry import local_training
    from bagua_jax.training._unreplicate import unreplicate as unreplicate
    from bagua_jax.training.flattening import flattened
    from bagua_jax.training.gradients import grad, nnx_value_and_grad, value_and_grad
    from bagua_jax.training.guards import skip_not_finite
    from bagua_jax.training.loss_scale import dynamic_loss_scale, scale_gradient
    from bagua_jax.training.sharding import sharded
    from bagua_jax.training.workers import Workers
    from bagua_jax.training.wrappers import accumulate, local, varying

__all__ = [
    "Models",
    "WorkerGradient",
    "Workers",
    "accumulate",
    "activations",
    "algorithms",
    "asynchrony",
    "audit",
    "branches",
    "buckets",
    "compare",
    "compressors",
    "data_parallel",
    "diagnostics",
    "dynamic_loss_scale",
    "each_worker",
    "elastic",
    "exchange_state",
    "exchanged",
    "experimental",
    "flattened",
    "grad",
    "local",
    "local_training",
    "network",
    "nnx_value_and_grad",
    "overlap",
    "planning",
    "primitives",
    "processes",
    "scale_gradient",
    "resize",
    "sampling",
    "sharded",
    "skip_not_finite",
    "spread",
    "stacked",
    "stacking",
    "testing",
    "theory",
    "topologies",
    "value_and_grad",
    "varying",
    "virtual",
    "wire",
    "worker_key",
    "worker_local",
]

_MODULE_OF = {
    "Models": "training._global_batch.worker_gradients",
    "WorkerGradient": "training._global_batch.worker_gradients",
    "exchange_state": "training._exchange.transforms",
    "exchanged": "training._exchange.door",
    "each_worker": "training._global_batch.spread",
    "spread": "training._global_batch.spread",
    "Workers": "training.workers",
    "accumulate": "training.wrappers",
    "audit": "planning._audit",
    "compare": "training._checking.compare",
    "dynamic_loss_scale": "training.loss_scale",
    "scale_gradient": "training.loss_scale",
    "data_parallel": "training._data_parallel",
    "flattened": "training.flattening",
    "grad": "training.gradients",
    "local": "training.wrappers",
    "local_training": "training._local.entry",
    "nnx_value_and_grad": "training.gradients",
    "resize": "resizing",
    "sharded": "training.sharding",
    "skip_not_finite": "training.guards",
    "stacked": "stacking",
    "unreplicate": "training._unreplicate",
    "value_and_grad": "training.gradients",
    "varying": "training.wrappers",
    "worker_key": "_internal.replication",
    "worker_local": "_internal.replication",
}


def __getattr__(name: str) -> "Any":
    """Import names lazily, so that ``--help`` does not have to import jax."""
    if name not in _MODULE_OF:
        submodules = importlib.import_module(f"{__name__}._internal.submodules")
        return submodules.load(__name__, name)
    return getattr(importlib.import_module(f"{__name__}.{_MODULE_OF[name]}"), name)


def __dir__() -> list[str]:
    """List the public names, for tab completion and ``help``."""
    others = "aggregators", "entries", "experiments", "saving", "unreplicate"
    return sorted(["__version__", *__all__, *others])
