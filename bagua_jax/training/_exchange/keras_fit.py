"""Let ``fit`` of a Keras model exchange its gradients; Keras is never imported here.

The model's own ``train_step`` keeps running. It differentiates the method
``compute_loss_and_updates``, which gets a backward pass that returns the exchanged
gradients. So loss scaling, clipping, metrics and callbacks stay those of Keras.
"""

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.training import _keras_batches, _keras_files
from bagua_jax.training._exchange.transforms import exchange_state
from bagua_jax.training.workers import Workers

_UNIT = "loss_scale"  # the key of a saved state's units
_BATCH = "x", "y", "sample_weight"  # arguments of compute_loss_and_updates


class _UnevenBatchError(Exception):
    """The workers cannot share the rows that the loss gets."""


def adopt(
    model: Any,
    workers: Workers,
    exchanged: Callable[..., Any],
    *,
    exchange: Any,
    shardings: Any,
    **options: Any,
) -> Any:
    """Change a model in place, and return it.

    Args:
        model: a built Keras model.
        workers: the workers.
        exchanged: :func:`bagua_jax.exchanged`.
        exchange: an algorithm that averages gradients, or a compressor.
        shardings: those of the trainable variables; by default their present ones.
        **options: the other keywords of ``exchanged``.
    """
    _check(model, *map(options.pop, ("state", "batch", "loss_scale")))
    values = [v.value for v in model.trainable_variables]
    shapes = [x.shape for x in values]
    if shardings is None and workers.mesh is not None:
        shardings = [getattr(x.sharding, "spec", jax.P()) for x in values]
    kept = _Kept(exchange, workers, values)
    options |= {"exchange": exchange, "shardings": shardings, "state": kept.cells}
    compute = functools.partial(type(model).compute_loss_and_updates, model)
    n = workers.num_workers
    has_rows_first = options["batch_spec"] in (None, workers.spec)
    has_trained = False

    def make_train_function(*args: Any, **kwargs: Any) -> None:
        # Check here: after an error in `train_step`, Keras has dropped the weights.
        if [tuple(v.shape) for v in model.trainable_variables] != shapes:
            raise ValueError(
                "exchanged: the model's trainable variables have changed. Call "
                "bagua_jax.exchanged(model, ...) again after freezing or adding layers."
            )
        origin.require_whole()
        type(model).make_train_function(model, *args, **kwargs)

    def train_step(state: Any, data: Any) -> Any:
        nonlocal has_trained
        # Only the loss's rows count, and a custom step may make more of them.
        with contextlib.suppress(_UnevenBatchError):
            result = exchanging_step(state, data, may_cut=has_rows_first)
            has_trained = True
            return result
        rows = _keras_batches.rows_of(data)
        if rows < n and not has_trained:
            raise ValueError(
                f"exchanged: {n} workers cannot share a batch of {rows} rows. Use a "
                f"batch size that is a multiple of {n}."
            )
        has_trained = True
        data = _keras_batches.even(data, n, "exchanged")
        if rows < n:
            return _logs(model, state), state
        return exchanging_step(state, data, may_cut=False)

    def exchanging_step(state: Any, data: Any, *, may_cut: bool) -> Any:
        calls = []

        def compute_with_exchange(params: Any, *args: Any, **kwargs: Any) -> Any:
            named = inspect.signature(compute).bind(params, *args, **kwargs).arguments
            batch = [named[name] for name in _BATCH if name in named] or data
            if may_cut and any(
                len(x) % n for x in jax.tree.leaves(batch) if np.ndim(x)
            ):
                raise _UnevenBatchError

            def loss_fn(params):
                return compute(params, *args, **kwargs)

            def forward(params):
                calls.append(True)
                own = {
                    "batch": batch,
                    "loss_scale": kept.relative(_scale(model, state)),
                }
                grad_fn = jax.value_and_grad(loss_fn, has_aux=True)
                return exchanged(grad_fn, workers, **own, **options)(params)[:2]

            def backward(grads, cotangents):
                scale = lambda x: cotangents[0].astype(x.dtype) * x  # noqa: E731
                return (jax.tree.map(scale, grads),)

            exchanging = jax.custom_vjp(loss_fn)
            exchanging.defvjp(forward, backward)
            return exchanging(params)

        model.compute_loss_and_updates = compute_with_exchange
        try:
            result = type(model).train_step(model, state, data)
        finally:
            del model.compute_loss_and_updates
        if not calls:
            raise ValueError(
                f"exchanged: {type(model).__name__}.train_step must differentiate "
                "self.compute_loss_and_updates, and it does not. Replace its "
                "jax.value_and_grad by bagua_jax.value_and_grad(loss_fn, workers, "
                "exchange=...) instead."
            )
        return result

    origin = _keras_files.attach(
        model, "bagua_exchange", "exchanged", kept.save, kept.load, bool(kept.cells)
    )
    model.train_step, model.train_function = train_step, None
    model.make_train_function = make_train_function
    return model


class _Kept:
    """The state of the exchange, in cells that the compiled step updates."""

    def __init__(self, exchange: Any, workers: Workers, params: list[jax.Array]):
        shapes = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in params]
        self._make = functools.partial(exchange_state, exchange, workers, shapes)
        self.cells = {name: jax.new_ref(x) for name, x in self._make().items()}
        # A slash would start a group in an HDF5 file.
        self._names = {name.replace("/", "."): name for name in self.cells}
        # The loss scale in whose units the state is. It is 0 until a step or a file
        # sets it.
        self._place = lambda x: jnp.float32(x)
        if isinstance(workers.mesh, jax.sharding.Mesh):
            whole = jax.NamedSharding(workers.mesh, jax.P())
            self._place = lambda x: jax.device_put(np.float32(x), whole)
        self._unit = jax.new_ref(self._place(0))

    def relative(self, scale: jax.Array | None) -> jax.Array | float:
        """Return a step's loss scale, relative to the units of the state."""
        if scale is None or not self.cells:
            return 1.0
        unit = jnp.where(self._unit[...] == 0, scale, self._unit[...])
        self._unit[...] = unit
        return scale / unit

    def save(self) -> dict[str, jax.Array]:
        arrays = {key: self.cells[name][...] for key, name in self._names.items()}
        return arrays | {_UNIT: self._unit[...]} if self._unit[...] else arrays

    def load(self, read: _keras_files.Read) -> None:
        """Restore the state; start it again if the file has none of this exchange."""
        found = {name: read(key) for key, name in self._names.items()}
        saved = {name: x for name, x in found.items() if x is not None}
        for name, x in self._make(saved=saved or None).items():
            self.cells[name][...] = x
        unit = read(_UNIT) if saved else None
        self._unit[...] = self._place(0 if unit is None else unit)


def _logs(model: Any, state: Any) -> dict[str, Any]:
    """Return the results of the metrics, given the state of ``train_step``."""
    pairs = zip(model.metrics_variables, state[3], strict=True)
    with sys.modules["keras"].StatelessScope(state_mapping=list(pairs)):
        return model.get_metrics_result()


def _scale(model: Any, state: Any) -> jax.Array | None:
    """Return the factor of the loss in a step, given the state of ``train_step``."""
    keras = sys.modules["keras"]
    if not isinstance(model.optimizer, keras.optimizers.LossScaleOptimizer):
        return None
    pairs = zip(model.optimizer.variables, state[2], strict=False)
    with keras.StatelessScope(state_mapping=list(pairs)):
        return model.optimizer.scale_loss(jnp.ones([]))


def _check(model: Any, state: Any, batch: Any, loss_scale: Any) -> None:
    keras = sys.modules["keras"]
    if (backend := keras.backend.backend()) != "jax":
        raise ValueError(
            f"exchanged: Keras must use its JAX backend, got {backend!r}. Set "
            "KERAS_BACKEND=jax in the environment before keras is imported."
        )
    if getattr(keras.config, "is_nnx_enabled", bool)():
        raise ValueError(
            "exchanged: with KERAS_NNX_ENABLED, fit ignores a changed train_step. Run "
            "Keras without it."
        )
    if not model.built or not model.trainable_variables:
        raise ValueError(
            "exchanged: the Keras model must be built and have trainable variables. "
            "Call it on one batch first, or start it with keras.Input."
        )
    if state is not None or batch is not None or loss_scale is not None:
        raise ValueError(
            "exchanged: a Keras model keeps the state of the exchange itself, and gets "
            "its batch and its loss scale from fit. Leave out state= and batch=, and "
            "loss_scale=."
        )
