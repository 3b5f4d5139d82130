"""Compare one step of a training program before and after adopting this library."""

import warnings
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import keystr

from bagua_jax.training._checking import worst_arrays
from bagua_jax.training._checking.differences import (
    Floats,
    Path,
    Tolerance,
    as_real,
    change,
    earlier_value,
    floats,
    is_float,
    pair_up,
    perturbations,
)
from bagua_jax.wire._audit import compare_bytes
from bagua_jax.wire.stablehlo import coarsest_rounding

# The epsilon of matrix products of float32 arrays: TF32 on GPUs, bfloat16 on TPUs.
_PRODUCTS = {"gpu": 2.0**-10, "tpu": 2.0**-7}
_IN_PLACE = jax.tree_util.GetAttrKey("state")  # starts the paths of in-place results


def compare(
    plain_step: Callable[..., Any],
    new_step: Callable[..., Any],
    state: Any,
    batch: Any,
    *others: Any,
    rtol: float = 1e-4,
) -> str:
    """Check that a training step still computes the same after adopting this library.

    Use the exact mean, :func:`bagua_jax.algorithms.gradient_allreduce`, in the new
    step. Both steps must then return the same loss, and change parameters and optimizer
    state equally, up to rounding. Each step gets a copy of the arguments, so it may
    donate them, or update NNX objects in place.

    The new step runs once. If an array differs, the plain step runs six more times on
    inputs that are perturbed in their last bits, to measure the effect of rounding.
    Programs in bfloat16 hide errors of up to about a fifth of an update in this way.

    Args:
        plain_step: ``plain_step(state, batch, *others)``, without this library. Returns
            any tree that holds the loss, and the new state or the gradients. The loss
            is the scalar with "loss" in its name, or else the first scalar outside of
            the state. Other metrics are compared, too.
        new_step: the new step, with the same arguments. Results that only this step
            has, such as the state of the exchange, are ignored.
        state: the state for both steps. If their states differ, pass a pair: (state of
            the plain step, state of the new step).
        batch: tree of arrays [B, ...], sharded as in training.
        *others: further arguments, such as a key.
        rtol: a relative difference up to this size always counts as rounding. Programs
            with narrow floats get the larger tolerance of their dtype.

    Returns:
        A text that begins with "equal", "different" or "undecided". If the steps
        differ, it names the cause: different initial values, a sum instead of a mean,
        the same noise on all workers, a loss that is not a mean over rows, or wrong
        gradients. It is undecided if nothing moved, as in the first step of a warm-up.
        If the steps communicate, the report of :func:`bagua_jax.audit` follows.
        If arrays differ, as with a compressor, a table lists those that suffer most:
        the relative error of their change in this step, and the share of its entries
        that became zero. Let both steps return their gradients to see these, too.

    Raises:
        ValueError: if a step returns no loss.

    Example:
        >>> import optax, bagua_jax
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> workers = bagua_jax.Workers.simulate(4, "data")
        >>> exact = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(0.1))
        >>> def make(take, tx):
        ...     def step(params, batch):
        ...         loss_fn = lambda params, x: jnp.mean((params - x) ** 2)
        ...         loss, grads = take(loss_fn)(params, batch)
        ...         return params + tx.update(grads, tx.init(params))[0], loss
        ...     return step
        >>> plain = make(jax.value_and_grad, optax.sgd(0.1))
        >>> take = lambda loss_fn: bagua_jax.value_and_grad(loss_fn, workers)
        >>> new = make(take, bagua_jax.spread(exact, workers))
        >>> compare(plain, new, jnp.zeros(()), jnp.arange(8.0))
        'equal: the loss is 17.5 in both, and parameters differ by 0 at most.'
    """
    states = state if _is_pair_of_states(state) else (state, state)
    if reason := _describe_unequal_start(*states):
        return f"different: {reason}"
    plain = _Call(plain_step, states[0], batch, others)
    new = _Call(new_step, states[1], batch, others)
    results = plain.run(), new.run()
    lowered = plain.lower(), new.lower()
    epsilon = _epsilon(lowered[0], (plain.state, batch))
    verdict, table = _judge(plain, new, *results, rtol, epsilon)
    return "\n".join(filter(None, [verdict, _describe_bytes(*lowered), table]))


class _Call(NamedTuple):
    """A step with its arguments."""

    step: Any
    state: Any
    batch: Any
    others: tuple[Any, ...]

    def run(self) -> Floats:
        """Run on copies; list the results, and the arrays replaced in place."""
        state, batch, others = jax.tree.map(
            lambda x: jnp.copy(x) if isinstance(x, jax.Array) else x, self[1:]
        )
        before = dict(jax.tree.leaves_with_path(state))
        results = floats(self.step(state, batch, *others))
        return results | {
            (_IN_PLACE, *path): as_real(x)
            for path, x in jax.tree.leaves_with_path(state)
            if is_float(x) and x is not before.get(path)
        }

    def lower(self) -> Any:
        """Lower the step; None if it cannot be traced, as when it prints its loss."""
        step = self.step if hasattr(self.step, "lower") else jax.jit(self.step)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # they were shown when the step ran
            try:
                return step.lower(self.state, self.batch, *self.others)
            except Exception:  # the step has run, so tracing is the cause
                return None


def _judge(
    plain_call: _Call,
    new_call: _Call,
    plain: Floats,
    new: Floats,
    rtol: float,
    epsilon: float,
) -> tuple[str, str]:
    """Return the verdict on the results of both steps, and a table of arrays or ""."""
    start, pairs = floats(plain_call.state), pair_up(plain, new)
    metrics = _metrics(plain, new, pairs, start)
    loss, arrays = metrics[0], [k for k in pairs if k not in metrics]
    new = {k: new[pairs[k]] for k in [*metrics, *arrays]}
    if reason := _describe_not_finite(plain, new, loss):
        return reason, ""

    earlier = {k: earlier_value(plain[k], start) for k in arrays}

    def changes(results: Floats, start: Floats) -> Floats:
        return {k: change(results[k], start, earlier.get(k)) for k in new}

    rtol, moved = max(rtol, 4 * epsilon), changes(new, start)
    limits = {
        k: Tolerance.of(plain[k], x, rtol) for k, x in changes(plain, start).items()
    }
    if not all(limits[k].allows(moved[k]) for k in new):
        inputs = plain_call.state, plain_call.batch
        for state, batch in perturbations(inputs, max(epsilon, 2.0**-20)):
            results = plain_call._replace(state=state, batch=batch).run()
            found = changes(results, floats(state))
            limits = {k: limits[k].widened(found[k]) for k in new}
    wrong = [k for k in new if not limits[k].allows(moved[k])]
    table = worst_arrays.table(
        {keystr(k): (limits[k].plain, moved[k]) for k in wrong if k in arrays}
    )

    def values(k: Path) -> str:
        return f"is {float(plain[k]):.6g} in the plain step, {float(new[k]):.6g} here"

    def losses(batch: Any) -> tuple[float, float]:
        a, b = (call._replace(batch=batch).run() for call in (plain_call, new_call))
        return float(a[loss]), float(b[pairs[loss]])

    if loss in wrong:
        first = float(plain[loss]), float(new[loss])
        cause = _diagnose(losses, plain_call.batch, *first, rtol)
        return f"different: the loss {values(loss)}: {cause}", table
    both = f"the loss is {float(new[loss]):.6g} in both"
    for k in (k for k in wrong if k in arrays):
        return (
            f"different: {both}, but {keystr(k)} differs "
            f"{_describe_change(limits[k].plain, moved[k])}: the gradients are wrong, "
            "or they are compressed. For the exact mean, use bagua_jax.value_and_grad("
            "loss_fn, workers, exchange=gradient_allreduce(axis_name=...))."
        ), table
    if wrong:
        return f"different: the result {keystr(wrong[0])} {values(wrong[0])}.", ""
    return _describe_agreement(both, {k: limits[k] for k in arrays}, moved), ""


def _describe_agreement(both: str, limits: dict[Path, Tolerance], moved: Floats) -> str:
    """Say that the steps are equal, and which mistakes would not have shown."""
    if not limits:
        return (
            f"undecided: {both}, but the steps have no array in common, so wrong "
            "gradients would not show. Also return the new state or the gradients."
        )
    decisive = {k: x for k, x in limits.items() if x.is_decisive}
    if not decisive:
        return (
            f"undecided: {both}, but nothing moved by more than rounding, so wrong "
            "gradients would not show. Compare after the warm-up or with a larger "
            "learning rate, or also return the gradients."
        )
    largest = max(np.abs(moved[k] - x.plain).max() for k, x in decisive.items())
    text = f"equal: {both}, and parameters differ by {largest:.2g} at most."
    if hidden := [k for k in limits if k not in decisive and moved[k].ndim]:
        text += (
            f" {len(hidden)} of {len(limits)} arrays did not move by more than "
            "rounding, and so were not checked; the largest is "
            f"{keystr(max(hidden, key=lambda k: moved[k].size))}."
        )
    large = [x for x in decisive.values() if x.plain.size > 8]
    if large and all(x.is_sign_like for x in large):
        text += (
            " All elements moved equally far, as in Adam's first step, so the size of "
            "the gradients was not checked. Also return the optimizer's state."
        )
    return text


def _epsilon(lowered: Any, inputs: Any) -> float:
    """Return the relative size of the plain step's rounding errors."""
    arrays = [x for x in jax.tree.leaves(inputs) if is_float(x) and np.ndim(x)]
    found = [min(float(jnp.finfo(x.dtype).eps), 2.0**-7) for x in arrays]
    found += [] if lowered is None else [coarsest_rounding(lowered)]
    return max([_PRODUCTS.get(jax.default_backend(), 0.0), *found])


def _describe_bytes(plain: Any, new: Any) -> str:
    """Return the audit of two lowered steps; "" if neither communicates."""
    if plain is None or new is None:
        return (
            "Bytes were not counted, because a step cannot be traced. Pass the jitted "
            "steps, or use bagua_jax.audit."
        )
    try:
        report = compare_bytes(plain, new)
    except ValueError as error:
        return f"Bytes were not counted: {error}"
    return str(report) if report.plain_bytes or report.new_bytes else ""


def _metrics(
    plain: Floats, new: Floats, pairs: dict[Path, Path], start: Floats
) -> list[Path]:
    """List the scalar results that are not part of the state, the loss first."""
    scalars = [k for k in pairs if plain[k].ndim == 0]
    if not scalars:
        raise ValueError(
            "compare: both steps must return the loss, a floating-point number at the "
            f"same position of their outputs; got {[*map(keystr, plain)][:5]} and "
            f"{[*map(keystr, new)][:5]}."
        )
    first = jax.tree_util.SequenceKey(0)
    own = [k for k, x in start.items() if x.ndim == 0]
    carried = {(*prefix, *k) for k in own for prefix in ((), (first,), (_IN_PLACE,))}
    metrics = [k for k in scalars if k not in carried] or scalars[-1:]
    return sorted(metrics, key=lambda k: "loss" not in keystr(k[-1:]).lower())


def _describe_not_finite(plain: Floats, new: Floats, loss: Path) -> str:
    """Return a verdict if a result has NaN, or an infinity in one step only."""
    for k in new:
        name = "the loss" if k == loss else f"the result {keystr(k)}"
        a, b = np.asarray(plain[k], np.float64), np.asarray(new[k], np.float64)
        if np.isnan(a).any() or (k == loss and np.isinf(a)):
            return f"undecided: {name} is not finite in the plain step."
        if np.any((a != b) & ~(np.isfinite(a) & np.isfinite(b))):
            which = "new" if np.any(np.isfinite(a) & ~np.isfinite(b)) else "plain"
            return f"different: {name} is not finite in the {which} step."
    return ""


def _describe_change(plain: np.ndarray, new: np.ndarray) -> str:
    """Say how far two changes of an array are apart, or by which factor."""
    text = f"by {np.abs(new - plain).max():.2g} after the step"
    if not plain.any():
        return f"{text} (the plain step does not change it)"
    factor = np.vdot(plain, new) / np.vdot(plain, plain)
    distance = np.linalg.norm(new - plain)
    if np.linalg.norm(new - factor * plain) <= 0.1 * distance:
        return f"{text} (its change is {factor:.4g} times the plain one)"
    return f"{text} ({distance / np.linalg.norm(plain):.2%} of its change)"


def _is_pair_of_states(state: Any) -> bool:
    """Return whether this is a pair of states, not one ``(params, opt_state)``."""
    if not isinstance(state, tuple) or len(state) != 2:
        return False

    def paths(tree: Any) -> set[Path]:
        return {k for k, x in jax.tree.leaves_with_path(tree) if is_float(x)}

    first, second = state
    if isinstance(second, tuple | list) and len(second) == 2:
        # (state, (state, state of the exchange))
        if paths(first) == paths(second[0]) and isinstance(second[1], Mapping):
            return True
    return not paths(first).isdisjoint(paths(second))


def _describe_unequal_start(plain: Any, new: Any) -> str:
    """Name a parameter whose initial value differs between programs or workers."""
    before, after = floats(plain), floats(new)
    for path, x in before.items():
        y = after.get(path)
        if y is None:
            continue
        if y.ndim == x.ndim + 1 and y.shape[1:] == x.shape and np.any(y != y[:1]):
            return (
                f"the workers start with different values of {keystr(path)}. Draw the "
                "parameters with the same key on all workers."
            )
        if y.shape == x.shape and np.any((x != y) & (x == x)):
            return f"the programs start with different values of {keystr(path)}."
    return ""


def _diagnose(
    losses: Callable[[Any], tuple[float, float]],
    batch: Any,
    plain: float,
    new: float,
    rtol: float,
) -> str:
    """Find why the losses differ, by giving every worker the rows of worker 0."""
    workers = _count_batch_shards(batch)
    if workers > 1 and np.isclose(new, workers * plain, rtol=max(rtol, 1e-3)):
        return "it is summed over the workers. Return a mean over the worker's rows."
    cure = (
        "Keep the loss of the global batch under your own jax.jit, and pass the "
        "workers: bagua_jax.value_and_grad(loss_fn, workers)."
    )

    def repeat_first_shard(x: Any) -> Any:
        if not np.ndim(x) or len(x) % workers:
            return x
        rows = x[: x.shape[0] // workers]
        tiled = jnp.tile(rows, (workers, *[1] * (x.ndim - 1)))
        return jax.device_put(tiled, x.sharding) if isinstance(x, jax.Array) else tiled

    if np.allclose(*losses(jax.tree.map(repeat_first_shard, batch)), rtol=rtol):
        return (
            "it is not a mean over rows: it divides by a count of samples or tokens, "
            f"or uses statistics of the batch. {cure}"
        )
    return f"the workers draw the same random numbers for different rows. {cure}"


def _count_batch_shards(batch: Any) -> int:
    """Return the number of parts into which the devices divide the batch."""
    for x in jax.tree.leaves(batch):
        if isinstance(x, jax.Array) and x.ndim and x.shape[0]:
            rows = x.sharding.shard_shape(x.shape)[0]
            if rows < x.shape[0]:
                return x.shape[0] // rows
    return len(jax.devices())
