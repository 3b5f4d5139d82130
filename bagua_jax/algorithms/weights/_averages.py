"""Local steps, and the averages that end them."""

from collections.abc import Callable
from typing import Any

import jax
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks, running_statistics
from bagua_jax._internal.in_optax import per_worker
from bagua_jax.aggregators import Aggregator
from bagua_jax.averaging import Averaging, averaging
from bagua_jax.primitives import AxisName, _whole_leaves


def average(x: Any, plan: buckets.Layout, axis_name: AxisName) -> Any:
    """Average a tree over the workers exactly; typed as varying."""
    return primitives.worker_local(
        primitives.exact_mean(x, plan, axis_name=axis_name), axis_name
    )


def every_h_steps(
    fn: Callable[..., tuple[Any, ...]], count: jax.Array, local_steps: int, *carry: Any
) -> tuple[Any, ...]:
    """Return ``fn(*carry)`` once every ``local_steps`` steps, else ``carry``.

    A method that exchanges through this function works with a config's ``local_epochs``
    even if its step does not take ``client``. In arithmetic, ``local_steps`` is then
    each client's own number of steps. The counter advances once per round, but
    ``count % local_steps`` is still the position in the round. The runner weights the
    method's means and sums. It refuses a method for which this would be wrong, such as
    one that tests ``count < 3 * local_steps`` or draws noise in its local steps.
    """
    due = (count + 1) % local_steps == 0
    return branches.update_every(due, local_steps, lambda carry: fn(*carry), carry)


def average_every_h_steps(
    x: Any,
    plan: buckets.Layout,
    axis_name: AxisName,
    count: jax.Array,
    local_steps: int,
    warmup_steps: int,
) -> Any:
    """Average a tree every ``local_steps`` steps, and after each warm-up step."""

    def mean(x):
        return average(x, plan, axis_name)

    step = count - warmup_steps
    due = (step < 0) | ((step + 1) % local_steps == 0)
    return branches.update_every(due, local_steps, mean, x, has_warmup=warmup_steps > 0)


def with_statistics(tree: Any, source: Any) -> Any:
    """Give a tree like the model the running statistics of another one.

    These are leaves of the type ``nnx.BatchStat``, and those that ``local_training``
    finds. They must be averaged, because an extrapolated variance can be negative.
    """
    return running_statistics.replaced(tree, source)


def whole_norms(norms: Any) -> Any:
    """Turn a tree of Euclidean norms into those of the whole leaves.

    Under ``local_training`` a device may have only a shard of each leaf. Then this
    communicates inside the worker; elsewhere it changes nothing.
    """
    return _whole_leaves.norms(norms)


def num_models(axis_name: AxisName, caller: str) -> int:
    """Count the models; under ``local_training``, the devices of a node share one."""
    return _whole_leaves.num_workers(axis_name, caller)


def with_exact_statistics(
    exchange: Averaging,
    caller: str,
    axis_name: AxisName,
    aggregator: Aggregator | None = None,
) -> Averaging:
    """Average each ``nnx.BatchStat`` without compression, in one more collective.

    A compressor's error can make a variance negative. The statistics also stay in the
    compressed message, so that the layout of its state does not depend on them.
    """
    exact = averaging(caller, None, axis_name, aggregator=aggregator)

    def average(tree, errors, codec, key, exchanges, weight=1.0):
        def exactly(arrays):
            return exact.average(
                arrays, *exact.init(arrays), key, exchanges, weight=weight
            )[0]

        mean, errors, codec = exchange.average(
            tree, errors, codec, key, exchanges, weight=weight
        )
        return running_statistics.replaced(mean, tree, exactly), errors, codec

    return exchange._replace(average=average)


def outer_optimizer(
    caller: str,
    learning_rate: float,
    momentum: float,
    given: optax.GradientTransformation | None,
    axis_name: AxisName,
) -> optax.GradientTransformationExtraArgs:
    """Return the outer optimizer, which updates the shared model after local steps.

    Its gradient is the shared model minus the mean of the workers' models. It is SGD
    with Nesterov momentum unless another one is ``given``. Its state and updates are
    typed as varying, as the workers' models are. An ``nnx.BatchStat`` moves to the
    workers' mean instead, because momentum can make a variance negative.
    """
    checks.require_options(
        caller, outer_learning_rate=learning_rate, outer_momentum=momentum
    )
    if given is None:
        given = optax.sgd(learning_rate, momentum, nesterov=True)
    if not isinstance(given, optax.GradientTransformation):
        raise ValueError(
            f"{caller}: outer_optimizer must be an optax transform, got {given!r}. "
            "Call its factory, as in optax.adam(0.1)."
        )
    optimizer = _whole_leaves.optimizer(per_worker.transform(given, axis_name), caller)

    def update_fn(updates, state, params=None, **extra_args):
        mean = primitives.worker_local(updates, axis_name)
        steps, state = optimizer.update(mean, state, params, **extra_args)
        steps = running_statistics.replaced(steps, mean, lambda xs: [-x for x in xs])
        return steps, state

    return optax.GradientTransformationExtraArgs(optimizer.init, update_fn)
