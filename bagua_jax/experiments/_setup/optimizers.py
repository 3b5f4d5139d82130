"""Optimizers, learning rate schedules and masks by their names in configs."""

import functools
import inspect
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from bagua_jax import stacking
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import OptimizerConfig, Rate, names
from bagua_jax.experiments._setup import schedule_ends
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown

__all__ = [
    "MASKS",
    "OPTIMIZERS",
    "SCHEDULES",
    "build",
    "cosine",
    "linear",
    "mask",
    "rate",
    "wsd",
]


def _find_optax_optimizers() -> dict[str, Callable[..., Any]]:
    """Return all functions of optax whose first argument is a learning rate."""
    # These optimizers are left out, because they also need the loss of a step,
    # per-sample gradients, or a key.
    unfit = ("lbfgs", "momo", "momo_adam", "sophia", "dpsgd", "noisy_sgd")
    found = {}
    for module in (optax.contrib, optax):
        for name, function in inspect.getmembers(module, inspect.isfunction):
            takes = [*inspect.signature(function).parameters][:1] == ["learning_rate"]
            if takes and not name.startswith(("_", "scale_by_")) and name not in unfit:
                found[name] = function
    return dict(sorted(found.items()))


def _sgd(
    learning_rate: optax.ScalarOrSchedule,
    momentum: float | None = None,
    nesterov: bool = False,
    accumulator_dtype: Any = None,
    weight_decay: float | None = None,
    mask: Any = None,
) -> optax.GradientTransformationExtraArgs:
    """Stochastic gradient descent, with momentum and PyTorch's weight decay.

    Args:
        learning_rate: a number or a schedule.
        momentum: decay rate of the momentum; by default there is none.
        nesterov: whether to use Nesterov momentum.
        accumulator_dtype: dtype of the momentum; by default that of the parameters.
        weight_decay: coupled (L2) decay. This multiple of the parameters is added to
            the gradient, before the momentum.
        mask: selects the leaves that decay, such as ``matrices``; by default all.
    """
    plain = optax.sgd(learning_rate, momentum, nesterov, accumulator_dtype)
    if weight_decay is None:
        if mask is not None:
            raise ValueError(
                "sgd: mask selects the leaves that decay. Set weight_decay."
            )
        return plain
    decay = optax.add_decayed_weights(weight_decay, mask)

    # A chain would change the state, and runs could not continue with another decay.
    def update(updates, state, params: Any = None, **extra):
        updates, _ = decay.update(updates, decay.init(params), params)
        return plain.update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(plain.init, update)


OPTIMIZERS = _find_optax_optimizers() | {"sgd": _sgd}
"""All optimizers of optax and optax.contrib that a config can name."""

RATE_IS_LAST = frozenset(
    "adabelief adadelta adagrad adam adamax adamaxw adamw adan ademamix amsgrad "
    "lamb lion muon radam rmsprop sgd sign_sgd signum yogi".split()
)
"""Optimizers whose rate only multiplies a direction that they have computed.

They give the same bits if the rate is an input of the program. Without momentum, that
of ``sgd`` depends on the gradient."""


# --- learning rates ---


def cosine(
    peak: float, warmup_steps: int = 0, end: float = 0.0, *, steps: int
) -> optax.Schedule:
    r"""Warm up linearly to the peak, then decay with half a cosine.

    .. math:: \eta_t = \eta \frac{t + 1}{w + 1} \text{ for } t < w,\qquad
              \eta_t = \eta_e + (\eta - \eta_e) \frac{1 + \cos \pi x}{2},\
              x = \frac{t - w}{T - w}

    Args:
        peak: eta, the largest learning rate.
        warmup_steps: w, steps before the peak.
        end: eta_e, the learning rate at the end of the run.
        steps: T, steps of the run. A config does not set it.

    Example:
        >>> rates = cosine(1.0, warmup_steps=1, steps=5)
        >>> [round(float(rates(t)), 2) for t in range(6)]
        [0.5, 1.0, 0.85, 0.5, 0.15, 0.0]
    """
    falls = max(1, steps - warmup_steps)
    return _with_warmup(
        peak, warmup_steps, optax.cosine_decay_schedule(peak, falls, end / peak)
    )


def linear(
    peak: float, warmup_steps: int = 0, end: float = 0.0, *, steps: int
) -> optax.Schedule:
    """Warm up linearly to the peak, then decay linearly.

    Example:
        >>> [round(float(linear(1.0, steps=4)(t)), 2) for t in range(5)]
        [1.0, 0.75, 0.5, 0.25, 0.0]
    """
    falls = max(1, steps - warmup_steps)
    return _with_warmup(peak, warmup_steps, optax.linear_schedule(peak, end, falls))


def wsd(
    peak: float,
    warmup_steps: int = 0,
    decay_steps: int = 0,
    end: float = 0.0,
    *,
    steps: int,
) -> optax.Schedule:
    """Warm up linearly, stay at the peak, and decay linearly in the last steps.

    Args:
        peak: learning rate between warm-up and decay.
        warmup_steps: steps before the peak.
        decay_steps: steps of the decay, by default a fifth of the run.
        end: learning rate at the end of the run.
        steps: steps of the run. A config does not set it.

    Example:
        >>> [round(float(wsd(1.0, decay_steps=2, steps=5)(t)), 2) for t in range(6)]
        [1.0, 1.0, 1.0, 1.0, 0.5, 0.0]
    """
    falls = decay_steps or max(1, steps // 5)
    stays = max(0, steps - warmup_steps - falls)
    return _with_warmup(
        peak, warmup_steps, optax.linear_schedule(peak, end, falls, stays)
    )


def _step_decay(
    peak: float,
    warmup_steps: int = 0,
    milestones: Sequence[float] = (0.5, 0.75),
    factor: float = 0.1,
    warmup_share: float = 0.0,
    start: float | None = None,
    *,
    steps: int,
) -> optax.Schedule:
    """Warm up linearly to the peak, then multiply by a factor at each milestone.

    Args:
        peak: learning rate between the warm-up and the first milestone.
        warmup_steps: steps before the peak.
        milestones: shares of the whole run; epoch 150 of 300 is 0.5.
        factor: multiplies the learning rate at each milestone.
        warmup_share: the warm-up as a share of the run, instead of ``warmup_steps``.
        start: first learning rate of the warm-up; by default peak / (its steps + 1).
        steps: steps of the run. A config does not set it.

    Example:
        >>> rates = rate("step_decay(1.0, warmup_steps=1)", 8, "learning_rate")
        >>> [round(float(rates(t)), 2) for t in range(8)]
        [0.5, 1.0, 1.0, 1.0, 0.1, 0.1, 0.01, 0.01]
    """
    shares = np.ravel(milestones).tolist()
    if not all(isinstance(x, float) and 0 < x < 1 for x in shares):
        raise ValueError(
            "step_decay: milestones must be shares of the run between 0 and 1, such as "
            f"[0.5, 0.75] for epochs 150 and 225 of 300; got {quote(milestones)}."
        )
    is_traced = any(isinstance(x, jax.Array) for x in (peak, factor, start))
    if not is_traced and (min(peak, factor) <= 0 or min(warmup_steps, start or 0) < 0):
        raise ValueError(
            "step_decay: peak and factor must be positive, and warmup_steps and start "
            f"at least 0; got {peak}, {factor}, {warmup_steps} and {start}."
        )
    if not 0 <= warmup_share < 1 or (warmup_share and warmup_steps):
        raise ValueError(
            "step_decay: set either warmup_steps, or a warmup_share between 0 and 1; "
            f"got {warmup_steps} and {warmup_share}."
        )
    if start is not None and not (warmup_steps or warmup_share):
        raise ValueError("step_decay: start needs warmup_steps or warmup_share.")
    at = [math.ceil(round(share * steps, 6)) for share in shares]
    drops = optax.piecewise_constant_schedule(
        1.0, {k: factor ** at.count(k) for k in at}
    )
    warmup = warmup_steps or round(warmup_share * steps)
    rise = _with_warmup(peak, warmup, optax.constant_schedule(peak), start)
    return lambda count: rise(count) * drops(count)


def _with_warmup(
    peak: float, warmup_steps: int, rest: optax.Schedule, start: float | None = None
) -> optax.Schedule:
    """Add a linear warm-up to a schedule; by default it starts above 0."""
    if not warmup_steps:
        return rest
    start = peak / (warmup_steps + 1) if start is None else start
    rise = optax.linear_schedule(start, peak, warmup_steps)
    return optax.join_schedules([rise, rest], [warmup_steps])


SCHEDULES = {"cosine": cosine, "linear": linear, "wsd": wsd, "step_decay": _step_decay}
"""Schedules by name; ``optax:NAME`` selects a schedule of optax."""


def rate(value: Rate, steps: int, where: str) -> float | optax.Schedule:
    """Build a learning rate.

    Args:
        value: a number or a schedule, as written in the config.
        steps: number of steps of the run, for schedules that need it.
        where: name of the field, for error messages.

    Raises:
        ConfigError: if the schedule or one of its arguments is not valid.

    Warns:
        UserWarning: if the run is too short for the schedule to reach its end.

    Example:
        >>> rate(0.1, 100, "learning_rate")
        0.1
        >>> round(float(rate("linear(0.1, end=0.05)", 100, "learning_rate")(100)), 3)
        0.05
    """
    if not isinstance(value, str | dict):
        return value  # type: ignore[return-value]
    name, factory, given, spans_run = _read_schedule(value, where)
    supplied = {"steps": steps} if spans_run else {}
    warmup = given.get("warmup_steps", 0)
    if supplied and warmup >= steps:
        is_shared = where.startswith("optimizer")
        flag = "--optimizer.learning-rate" if is_shared else "its entry of --algorithms"
        raise ConfigError(
            f"{where}: {name} warms up for {warmup:,} steps, and the run has only "
            f"{steps:,}. Use --steps {10 * warmup}, or shorten the warm-up in "
            f"{flag}, as with warmup_steps={steps // 10}."
        )
    always_ends = factory in (cosine, linear, _step_decay)

    def at_start() -> jax.Array:
        return jnp.asarray(made(jnp.zeros([], jnp.int32)), jnp.float32)

    try:
        made = _made_schedule(factory, given, supplied)
        # Computing it would compile each of its operations.
        first = jax.eval_shape(at_start) if always_ends else at_start()
    except Exception as error:
        raise names.refusal(where, error) from error
    if not (always_ends or isinstance(first, Tracer)):
        schedule_ends.warn_if_unfinished(made, steps, f"{where}: {name}")
    if jax.config.values["jax_enable_x64"]:  # an int32 count gives a float32 rate
        return lambda count: made(jnp.asarray(count, jnp.int64))
    return made


def _made_schedule(
    function: Callable[..., Any], given: dict[str, Any], supplied: dict[str, int]
) -> Any:
    """Call a function that returns a schedule; one that returns a number is one."""
    required = [k for k, x in names.signature(function).items() if x.default is x.empty]
    with_arguments = functools.partial(function, **given)
    if required and {*required} - {*given} == {required[0]} and not supplied:
        if not callable(with_arguments(jnp.zeros([], jnp.int32))):
            return with_arguments
    made = with_arguments(**supplied)
    return with_arguments if supplied and not callable(made) else made


def _read_schedule(value: Any, where: str) -> tuple[str, Any, dict[str, Any], bool]:
    """Return a schedule's name, function and arguments, and if it takes ``steps``."""
    name, given = names.read_call(value, SCHEDULES, where)
    factory = names.find(name, SCHEDULES, "schedule", where)
    if not callable(factory):
        raise ConfigError(
            f"{where}: {quote(name)} must be a function; got {factory!r}."
        )
    parameters = names.signature(factory)
    spans_run = bool(parameters.pop("steps", None))
    return name, factory, _bind(name, parameters, given, where), spans_run


def _bind(
    name: str, known: dict[str, inspect.Parameter], given: dict[Any, Any], where: str
) -> dict[str, Any]:
    """Check arguments, except those that a sweep traces: it has checked them."""
    inputs = {k: v for k, v in given.items() if isinstance(v, jax.Array)}
    written = {k: v for k, v in given.items() if k not in inputs}
    return names.bind(name, known, written, where) | inputs


# --- optimizers ---


MASKS = {
    "matrices": stacking.matrices,
    "layer_matrices": stacking.layer_matrices,
}
"""Functions that select leaves, by name, for arguments such as ``mask`` of adamw."""


def _galore_axes(params: optax.Params, layers: stacking.Names | None = None) -> Any:
    """Select matrices, and treat a stack of layer matrices as one tall matrix."""
    contrib: Any = optax.contrib  # that of optax 0.2.6 has no GaLore
    numbers = contrib.GaLoreDimensionNumbers
    axes = {2: numbers(), 3: numbers((0, 1), 2)}
    counts = stacking.dimensions(params, layers, "stacking.dimensions")
    return jax.tree.map(lambda x, n: axes[x.ndim] if n == 2 else None, params, counts)


def _kernel_axes(
    params: optax.Params, optimizer: str, layers: stacking.Names | None
) -> Any:
    """Select flax's kernels [..., inputs, outputs], as matrices [-1, outputs]."""
    contrib: Any = optax.contrib

    def flattened(x: jax.Array, count: int) -> Any:
        last = x.ndim - 1
        if optimizer == "muon":
            return contrib.MuonDimensionNumbers(
                tuple(range(x.ndim - count, last)), last
            )
        return contrib.GaLoreDimensionNumbers(tuple(range(last)), last)

    counts = stacking.dimensions(params, layers)
    return jax.tree.map(lambda x, n: flattened(x, n) if n > 2 else None, params, counts)


_MATRIX_AXES_ARGUMENTS = {
    "muon": ("muon_weight_dimension_numbers", stacking.muon_axes),
    "galore": ("weight_dimension_numbers", _galore_axes),
}
"""Optimizers that treat matrices specially. Each maps to the name of its argument that
selects the matrices, and to the function that is passed for this argument."""


def _matrix_axes(
    optimizer: str, choice: object, where: str, layers: stacking.Names | None
) -> Callable[[optax.Params], Any]:
    """Return the function that selects the leaves which Adam does not train."""
    argument, matrix_axes = _MATRIX_AXES_ARGUMENTS[optimizer]
    if choice == "kernels":
        return functools.partial(_kernel_axes, optimizer=optimizer, layers=layers)
    if choice == "matrices":
        return functools.partial(matrix_axes, layers=layers)
    if choice is not None:
        raise unknown(f"{where}.{argument}", choice, ("kernels", "matrices"), "choice")

    def by_default(params: optax.Params) -> Any:
        sizes = np.array([x.size for x in jax.tree.leaves(params)], int)
        counts = np.array(jax.tree.leaves(stacking.dimensions(params, layers)))
        if in_kernels := sizes[counts > 2].sum():
            warn(
                f"{where}: {optimizer} takes only matrices, so Adam trains the "
                f"{in_kernels:,} of {sizes.sum():,} parameters that have more axes, "
                f"such as convolutions. Add `{argument}: kernels` to the optimizer to "
                f"give {optimizer} those instead, or `{argument}: matrices` to keep "
                "this."
            )
        return matrix_axes(params, layers=layers)

    return by_default


def build(
    chosen: OptimizerConfig,
    steps: int,
    where: str,
    layers: stacking.Names | None = None,
) -> optax.GradientTransformation:
    """Build an optimizer.

    Args:
        chosen: the optimizer's settings in the config.
        steps: number of steps of the run, for schedules.
        where: name of the field, for error messages.
        layers: keys under which the leaves of layers are stacked; see
            :func:`bagua_jax.stacking.dimensions`. Stacked vectors, such as the gains of
            norms, then do not count as matrices.

    Raises:
        ConfigError: if the optimizer or one of its arguments is not valid.
    """
    factory = names.find(chosen.name, OPTIMIZERS, "optimizer", f"{where}.name")
    if not callable(factory):
        raise ConfigError(
            f"{where}.name: {quote(chosen.name)} must be a function of the learning "
            f"rate; got a {type(factory).__name__}."
        )
    known = dict([*names.signature(factory).items()][1:])
    given = chosen.given()
    for name, value in given.items():
        if name not in known:
            own, what = ["learning_rate", *known], f"parameter of {chosen.name}"
            raise unknown(f"{where}.{name} = {quote(value)}", name, own, what)
    arguments = _bind(chosen.name, known, given, where)
    for name, value in arguments.items():
        if name.endswith("mask") and isinstance(value, str):
            arguments[name] = mask(value, f"{where}.{name}", layers)
    if chosen.name in _MATRIX_AXES_ARGUMENTS:
        argument, _ = _MATRIX_AXES_ARGUMENTS[chosen.name]
        choice = arguments.get(argument)
        if argument not in arguments or isinstance(choice, str):
            arguments[argument] = _matrix_axes(chosen.name, choice, where, layers)
    learning_rate = rate(chosen.learning_rate, steps, f"{where}.learning_rate")
    try:
        made = factory(learning_rate, **arguments)
    except Exception as error:
        raise names.refusal(where, error) from error
    if not isinstance(made, optax.GradientTransformation):
        raise ConfigError(
            f"{where}.name: {quote(chosen.name)} must return an optax transform; got a "
            f"{type(made).__name__}."
        )
    return made


def mask(
    name: str, where: str, layers: stacking.Names | None = None
) -> Callable[[Any], Any]:
    """Return a mask by its name.

    Args:
        name: a key of ``MASKS``, or a custom ``package.module:function``.
        where: name of the field, for error messages.
        layers: as in :func:`build`.

    Raises:
        ConfigError: if there is none.
    """
    found = names.find(name, MASKS, "mask", where)
    if name in MASKS:
        return functools.partial(found, layers=layers)
    return found
