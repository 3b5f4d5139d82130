"""A loss and its gradient as a program, which later edits of globals do not change."""

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import eval_jaxpr

from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.patches.numpy_constants import enable_x64, without_float64
from bagua_jax._internal.workarounds.products import in_full_precision
from bagua_jax.theory._derived.step import has_narrow_floats

Columns = Sequence[np.ndarray | jax.Array]
"""The leaves of the data."""


class TracedLoss:
    """The loss of a vector [d] on a fixed number of rows, in both precisions.

    Attributes:
        is_single: whether it computes anything in less than float64 at best.
    """

    def __init__(
        self,
        loss: Callable[[jax.Array, Columns], jax.Array],
        d: int,
        data: Columns,
        rows: int,
    ):
        @in_full_precision
        def trace() -> forms.Body:
            real = jnp.result_type(float)
            dtypes = (real if is_float(a) else jnp.result_type(a) for a in data)
            batch = [
                jax.ShapeDtypeStruct((rows, *a.shape[2:]), dtype)
                for a, dtype in zip(data, dtypes, strict=True)
            ]
            x = jax.ShapeDtypeStruct((d,), real)
            body = forms.Body.of(jax.make_jaxpr(jax.value_and_grad(loss))(x, batch))
            return body._replace(consts=[jnp.array(a) for a in body.consts])

        with without_float64():
            self._narrow = trace()
        try:
            with enable_x64():
                self._wide = trace()
        except TypeError:  # code that was written for float32
            self._wide = self._narrow
        self.is_single = has_narrow_floats(self._wide)

    def value_and_grad(self, x: jax.Array, batch: Columns) -> list[jax.Array]:
        """Return the loss and its gradient [d], in the precision of x."""
        body = self._wide if x.dtype == np.float64 else self._narrow
        inputs = zip([x, *batch], body.jaxpr.invars, strict=True)
        results = eval_jaxpr(*body, *(jnp.asarray(a, v.aval.dtype) for a, v in inputs))
        return [jnp.asarray(a, x.dtype) for a in results]

    def gradient(self, x: jax.Array, batch: Columns) -> jax.Array:
        """Return the gradient [d]."""
        return self.value_and_grad(x, batch)[1]


def is_float(x: np.ndarray | jax.Array) -> bool:
    """Return whether an array holds real numbers of any precision."""
    return bool(jnp.issubdtype(x.dtype, jnp.floating))
