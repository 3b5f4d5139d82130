"""Evaluate a model on a few samples at a time, inside one compiled program."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.jaxprs import sizes
from bagua_jax._internal.system import target
from bagua_jax._internal.warning import warn
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.training._per_worker import convolutions
from bagua_jax.training._rows.samples import dependence

_MAX_BYTES = 64 * 2**20  # of one array; a layer of ResNet-18 for 256 CIFAR images
_MAX_BYTES_ON_ACCELERATORS = 512 * 2**20  # smaller chunks would leave them idle


@dataclasses.dataclass(frozen=True, kw_only=True)
class Chunks:
    """How a task's ``evaluate`` passes its test set through the model.

    The test set is one chunk if the model then computes no array above 64 MiB (512 MiB
    on an accelerator), or if a sample's result may depend on the other samples.

    Attributes:
        samples: upper limit on the size of a chunk, if the test set is split.
        is_independent: whether the model is known to treat each sample alone.
            Otherwise its program must show that.
    """

    samples: int | None = None
    is_independent: bool = False

    def results(self, compute: Callable[[Any], Any], test: Any) -> Any:
        """Return ``compute(test)``, a tree of arrays with an axis of samples."""
        count = len(jax.tree.leaves(test)[0])
        device = target.current()
        most = _MAX_BYTES if device.is_cpu else _MAX_BYTES_ON_ACCELERATORS
        fit = max(1, count * most // max(1, sizes.largest_array(compute, test)))
        if fit >= count:
            return compute(test)
        size = min(fit, self.samples or fit)
        if not self.is_independent and (reason := dependence(compute, test, size)):
            warn(
                f"task: all {count:,} test samples pass through the model at once, "
                f"because chunks could change its outputs: {reason}. If the memory is "
                "too small for that, use fewer test samples or your own `evaluate`."
            )
            return compute(test)
        return _in_chunks(compute, test, count, size)


@dataclasses.dataclass(frozen=True)
class Chunked(Chunks):
    """A task's ``evaluate``, of which only the part that is per sample is split.

    Attributes:
        per_sample: ``(params, samples, *state) -> results``, a tree of arrays with an
            axis of samples.
        summarize: ``(results, test) -> metrics``; it gets the results of all samples,
            so a metric need not be a mean.
    """

    per_sample: Callable[..., Any]
    summarize: Callable[[Any, Any], dict[str, jax.Array]]

    def __call__(self, params: Any, test: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the metrics; further arguments are passed to ``per_sample``."""

        def compute(samples):
            return self.per_sample(params, samples, *args, **kwargs)

        return self.summarize(self.results(compute, test), test)


def limited(task: Task, samples: int) -> Task:
    """Let a task evaluate at most so many samples at once, unless all fit easily.

    A user's own ``evaluate`` is never split, because it need not be a mean.
    """
    if not isinstance(task.evaluate, Chunks):
        return task
    evaluate: Any = dataclasses.replace(task.evaluate, samples=samples)
    return task._replace(evaluate=evaluate)


def sample_axes(compute: Callable[[Any], Any], test: Any, size: int) -> Any:
    """Find the axis of samples in each result, or -1, by a batch of another size."""
    count = len(jax.tree.leaves(test)[0])

    def sample_axis(whole, part):
        for axis, length in enumerate(whole.shape):
            cut = (*whole.shape[:axis], size, *whole.shape[axis + 1 :])
            if length == count and cut == part.shape:
                return axis
        return -1

    def of_batch(test):
        return compute(jax.tree.map(lambda x: x[np.zeros(size, int)], test))

    shapes = jax.eval_shape(compute, test), jax.eval_shape(of_batch, test)
    return jax.tree.map(sample_axis, *shapes)


def _in_chunks(compute: Callable[[Any], Any], test: Any, count: int, size: int) -> Any:
    """Compute the results of ``count`` samples in a loop, at most ``size`` at once."""
    chunks = -(-count // size)
    size = -(-count // chunks)

    def of_chunk(start):
        take = lambda x: jax.lax.dynamic_slice_in_dim(x, start, size)  # noqa: E731
        return compute(jax.tree.map(take, test))

    axes = sample_axes(compute, test, size)
    if -1 in jax.tree.leaves(axes):
        if size == 1:  # a model's squeeze() drops the axis of a single sample
            return _in_chunks(compute, test, count, 2)
        shapes = jax.eval_shape(compute, test)
        warn(
            f"task: all {count:,} test samples are evaluated at once, because an "
            "output of the model has no axis of samples: "
            f"{jax.tree.map(np.shape, shapes)}. To save memory, return one value "
            "per sample, and reduce them in the loss."
        )
        return compute(test)

    def joined(parts, axis):
        parts = jnp.moveaxis(parts, axis + 1, 1)
        rows = jax.lax.collapse(parts[:-1], 0, 2), parts[-1, chunks * size - count :]
        return jnp.moveaxis(jnp.concatenate(rows), 0, axis)

    # The last chunk overlaps the one before it, so the model is compiled only once.
    starts = np.minimum(size * np.arange(chunks), count - size)
    parts = jax.lax.map(convolutions.looped(of_chunk, 1), starts)
    return jax.tree.map(joined, parts, axes)
