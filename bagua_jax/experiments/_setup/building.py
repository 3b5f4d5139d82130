"""Build a run's transform from its written arguments."""

import copy
import dataclasses
import functools
import warnings
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import _guard, aggregators, compressors, stacking
from bagua_jax._internal.extra_args import extra_args, ignoring_others
from bagua_jax._internal.in_optax import per_worker
from bagua_jax._internal.system.own_code import last_own_frame
from bagua_jax._internal.warning import warn
from bagua_jax.algorithms import Memory, _around
from bagua_jax.experiments._config import (
    ConfigError,
    OptimizerConfig,
    Run,
    check_value,
    names,
    paths,
)
from bagua_jax.experiments._config import arguments as _arguments
from bagua_jax.experiments._config.waiting import NEVER
from bagua_jax.experiments._setup import (
    annotation_advice,
    argument_kinds,
    by_speed,
    chain,
    formulas,
    method_faults,
    optimizers,
    pacing,
    personal,
    resetting,
    round_length,
)
from bagua_jax.experiments._setup.compressors_and_graphs import (
    build_by_speed,
    check_round_limit,
    compressor,
    topology,
)
from bagua_jax.experiments._setup.lookup import entry, parameters
from bagua_jax.primitives import AxisName

MAX_TRACED_STEPS = 16  # limit on traced steps of a time-varying topology


def transform(
    run: Run,
    axis_name: AxisName,
    turns: int | None = None,
    layers: stacking.Names | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Build the transform of one run, including its optimizer.

    Args:
        run: the run.
        axis_name: axis of the workers.
        turns: number of steps of a time-varying topology to build, by default all.
        layers: keys under which the leaves of layers are stacked; see
            :func:`bagua_jax.stacking.dimensions`.

    Raises:
        ConfigError: if a value is not valid.
    """
    algorithm = relaxation(run, axis_name, turns, layers)
    return chain_of(run, layers).around(algorithm)


def chain_of(run: Run, layers: stacking.Names | None = None) -> chain.Chain:
    known = entry(run.algorithm.name)
    inner = optax.identity() if known.is_optimizer else optimizer(run, layers)
    if is_custom := names.is_own(run.optimizer.name):
        inner = ignoring_others(inner)
    if run._resets_in_steps:
        warmup_steps = run.algorithm.arguments.get("warmup_steps") or 0
        inner = resetting.in_each_round(inner, period(run), warmup_steps)
    if known.own_params and not known.is_optimizer:
        inner = per_worker.with_lasting_types(inner, has_plain_counters=not is_custom)
    if run.algorithm._wait == NEVER:
        inner = pacing.at_own_pace(inner)
    elif run._has_late_clients and known.own_params:
        inner = pacing.on_true_model(inner)
    if corrects := known._declared._corrects:
        options = evaluate(run)[0].algorithm.arguments
        correct = functools.partial(corrects, options)
        correct = personal.hidden_from_correction(correct, run)
        return chain.Chain(run, "weight", inner, correct)
    return chain.Chain(run, known.placement, inner)


def clipped(
    tx: optax.GradientTransformation, norm: float | None
) -> optax.GradientTransformationExtraArgs:
    """Clip all gradients that a transform receives to ``norm``; ``None`` disables it.

    Gradients that an algorithm computes itself are clipped, too.
    """
    return chain.with_prepared_gradients(tx, lambda grads: chain.clip(grads, norm))


def relaxation(
    run: Run,
    axis_name: AxisName,
    turns: int | None = None,
    layers: stacking.Names | None = None,
    factory: Callable[..., Any] | None = None,
) -> Any:
    """Build the algorithm of one run without its optimizer.

    Arguments and errors are the same as in :func:`transform`. If ``factory`` is given,
    it replaces the algorithm's own factory, and gets the arguments from the config.
    """
    algorithm, where = evaluate(run)[0].algorithm, f"algorithms.{run.label}"
    arguments = {k: paths.expand(v, k) for k, v in algorithm.arguments.items()}
    kinds = _argument_kinds(run)
    ratios = None
    supplied = entry(algorithm.name)._declared.takes
    is_compressed = "compressor" in (*arguments, *kinds.values())
    if written := arguments.get("compressor"):
        path = f"{where}.compressor"
        if names.read_call(written, compressors.REGISTRY, path)[0] == "by_speed":
            ratios = build_by_speed(written, path, algorithm)
            del kinds["compressor"]

    def build(name: str, written: Any) -> Any:
        path = f"{where}.{name}"
        match kind := kinds[name]:
            case "compressor" | "topology" if name != kind and type(written) is list:
                return [build(name, each) for each in written]
            case "compressor":
                return compressor(written, path)
            case "topology":
                graph = topology(written, run.peers, path)
                # An uncompressed mean is one all-reduce, so it has no rounds to limit.
                if is_compressed or not all(step.is_mean for step in graph.steps):
                    check_round_limit(graph, path)
                return graph._replace(steps=graph.steps[:turns])
            case "memory":
                return check_value(written, Memory, path)
            case "aggregator":
                return _built_aggregator(written, path)
            case "optimizer":
                chosen = check_value(written, OptimizerConfig, path)
                return optimizers.build(
                    chosen,
                    _updates(run, name, chosen.learning_rate, path),
                    path,
                    layers,
                )
            case "learning_rate":
                return optimizers.rate(
                    written, _updates(run, name, written, path), path
                )
            case "matrices" if name in supplied:
                return optimizers.mask(written or "matrices", path, layers)
        return written

    arguments |= {name: build(name, arguments[name]) for name in kinds}
    if entry(algorithm.name)._takes_optimizer:  # the chain applies it
        arguments["optimizer"] = _around.APART
    if "schedule" in supplied:
        written = evaluate(run)[0].optimizer.learning_rate
        rate = optimizers.rate(written, run.steps, "optimizer.learning_rate")
        arguments["schedule"] = rate if callable(rate) else None
    try:
        factory = factory or entry(algorithm.name).factory
        if ratios is not None:
            places = run.places if run.per_node == 1 else []
            factory = by_speed.gossips(factory, ratios, places)
        with warnings.catch_warnings():
            if algorithm.may_diverge:  # the user expects problems
                warnings.simplefilter("ignore", UserWarning)
            tx = factory(**arguments, axis_name=axis_name)
    except Exception as error:
        raise refusal(run, error) from error
    if tx is None:
        raise ConfigError(
            f"algorithms.{run.label}: {algorithm.name} must return an optax transform, "
            "such as gradients.transform(...); got None."
        )
    # After a bad step, a run stops or restores its whole state; see `on_nan`.
    is_guarded = entry(algorithm.name).placement != "weight"
    is_transform = isinstance(tx, optax.GradientTransformation)
    return _guard.unguarded(tx) if is_guarded and is_transform else tx


def _built_aggregator(written: Any, path: str) -> aggregators.Aggregator:
    known = aggregators.REGISTRY
    return names.build(written, known, "aggregator", path, aggregators.Aggregator)


def aggregator_of(run: Run) -> aggregators.Aggregator | None:
    """Build the aggregator that a run's algorithm gets as an argument, if any."""
    for name, kind in _argument_kinds(run).items():
        if kind == "aggregator":
            written = paths.expand(run.algorithm.arguments[name], name)
            return _built_aggregator(written, f"algorithms.{run.label}.{name}")
    return None


def _updates(run: Run, argument: str, rate: Any, where: str) -> int:
    """Return how often a schedule in an algorithm's argument advances during a run."""
    if not isinstance(rate, str | dict):
        return run.steps
    given = run.algorithm.arguments
    lengths = entry(run.algorithm.name)._declared.schedule_lengths
    try:
        updates = lengths(given, run.steps).get(argument) if lengths else None
    except ArithmeticError:  # the factory names the argument at fault
        return run.steps
    if updates is None and argument != "outer_optimizer":
        return run.steps
    where += ".learning_rate" * (argument != "learning_rate")
    _, _, written, spans_run = optimizers._read_schedule(rate, where)
    if updates is None and round_steps(run) is None:
        if not spans_run:
            return run.steps
        raise ConfigError(
            f"{where}: the schedule spans the run's rounds, but {run.algorithm.name} "
            "does not state their length. Name the argument that holds it, as in "
            '@algorithm(..., round_steps="period"). If it updates in every step, write '
            "round_steps=lambda arguments: 1."
        )
    if updates is None:
        updates = (run.steps - (given.get("warmup_steps") or 0)) // period(run)
    updates = max(1, updates)
    warmup = written.get("warmup_steps", 0) if spans_run else 0
    if updates <= warmup < run.steps:
        warn(
            f"{where}: the schedule does not advance in every step, so the run ends "
            f"after {updates:,} of its {warmup:,} updates of warm-up. Use a shorter "
            f"one, such as warmup_steps={updates // 10}."
        )
    return updates if warmup < updates else run.steps


def optimizer(
    run: Run, layers: stacking.Names | None = None
) -> optax.GradientTransformation:
    """Build the optimizer with which the algorithm of one run is chained.

    Args:
        run: the run.
        layers: as in :func:`transform`.

    Raises:
        ConfigError: if the optimizer or one of its arguments is not valid.
    """
    return optimizers.build(evaluate(run)[0].optimizer, run.steps, "optimizer", layers)


def optimizer_state_path(run: Run) -> str:
    """Return the path of the optimizer in a run's state; empty if it has none."""
    known = entry(run.algorithm.name)
    if known.is_optimizer:
        return ""
    place = 1 + (run.clip_after is not None) if known.placement == "gradient" else 0
    path = f".opt_state{'.inner_state' * (run.on_nan == 'skip')}[{place}]"
    return path + "[0]" * (run.algorithm._wait == NEVER or run._resets_in_steps)


def learning_rate(run: Run) -> Any:
    """Return the learning rate or schedule of the algorithm, or else the optimizer."""
    run, _ = evaluate(run)
    return run.algorithm.arguments.get("learning_rate", run.optimizer.learning_rate)


def evaluate(run: Run) -> tuple[Run, dict[str, float]]:
    """Compute the formulas of a run, such as ``1/L``.

    Returns:
        The run with numbers in their place, and the value of each formula by its text.
        That run is for building programs: its identity and its folder are not its own.
    """
    values = dict(_arguments.of(run.algorithm.arguments).computed)

    def numbers(written: Any, where: str) -> Any:
        def number(text: str) -> float:
            values[text] = formulas.compute(text, run, where)
            return values[text]

        new = formulas.replace(written, number)
        is_rate = where.endswith("learning_rate") and formulas.is_formula(written)
        if is_rate and new <= 0:
            raise ConfigError(f"{where}: must be positive; {written} is {new:g}.")
        return new

    rate = numbers(run.optimizer.learning_rate, "optimizer.learning_rate")
    arguments = _arguments.of(run.algorithm.arguments).copy()
    for name, kind in _argument_kinds(run).items():
        if kind in ("formula", "learning_rate", "optimizer", "memory"):
            arguments[name] = numbers(arguments[name], f"algorithms.{run.label}.{name}")
    if not values:
        return run, values
    # Copies skip the checks of ranges, which the traced numbers of a sweep cannot pass.
    new, chosen = copy.copy(run), copy.copy(run.optimizer)
    vars(chosen).update(learning_rate=rate)
    algorithm = dataclasses.replace(run.algorithm, arguments=arguments)
    vars(new).update(algorithm=algorithm, optimizer=chosen)
    vars(new).pop("identity", None)
    return new, values


def _argument_kinds(run: Run) -> dict[str, str]:
    """Return the kind of each argument that has a value."""
    algorithm = run.algorithm
    known = parameters(algorithm.name) if algorithm.arguments else {}
    return {
        name: argument_kinds.of(known[name], value)
        for name, value in algorithm.arguments.items()
        if name in known and (value is not None or name == "matrices")
    }


def round_steps(run: Run) -> float | jax.Array | None:
    """Return the mean steps of a round; ``None`` if the algorithm states none."""
    known = entry(run.algorithm.name)
    if not round_length.argument(known):  # whole numbers are computed already
        run, _ = evaluate(run)
    return round_length.mean_steps(known, run.algorithm.arguments)


def period(run: Run) -> int:
    """Return the recorded steps of a server's round."""
    return max(1, round(float(round_steps(run) or 1)))


def endless(run: Run) -> Run:
    """Return a run for traces, in which any warm-up of a schedule fits."""
    return dataclasses.replace(run, steps=2**30)


def trace_step(worker: chain.Chain, algorithm: optax.GradientTransformation) -> None:
    """Trace a step on a vector; if that fails, the task's model decides."""
    run = worker.run
    if "topology" in _argument_kinds(run).values():  # each of its steps is a branch
        algorithm = relaxation(run, axis_name="workers", turns=MAX_TRACED_STEPS)
    # No chain can see that its optimizer starts each round with a new state.
    tx = worker.around(algorithm, is_checked=not run._resets_optimizer)
    workers = min(run.peers, run.taking)
    dtype = jnp.result_type(float) if run.compute == "float64" else jnp.float32

    def step(x):
        return tx.update(x, tx.init(x), x, **extra_args(lambda x: x))

    def trace(params):
        rows = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((workers, *x.shape), dtype), params
        )
        jax.eval_shape(jax.vmap(step, axis_name="workers"), rows)

    params = jax.ShapeDtypeStruct((2,), dtype)
    if keys := run.algorithm.arguments.get("layers"):
        params = dict.fromkeys([keys] if isinstance(keys, str) else keys, params)
    try:
        return trace(params)
    except Warning:  # from python -W error
        raise
    except Exception as error:
        on_vector = error
    try:
        params = _model_of(run)
    except Exception as error:
        cause = error if last_own_frame(on_vector) else on_vector
        raise refusal(run, cause) from cause
    try:
        trace(params)
    except Exception as error:
        raise fault(run, error) or refusal(run, error) from error


def _model_of(run: Run) -> optax.Params:
    from bagua_jax.experiments._setup.data.inputs import model_of  # needs the task

    return model_of(run)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error says that the host or a device has too little memory."""
    return isinstance(error, MemoryError) or "RESOURCE_EXHAUSTED" in str(error)


def memory_fault(error: Exception, cure: str = "") -> ConfigError:
    """Explain an error of :func:`is_out_of_memory`, by default with a general cure."""
    cause = str(error).partition("\n")[0].removeprefix("RESOURCE_EXHAUSTED: ")
    cure = cure or "Use a smaller model, fewer workers, or a smaller batch_size."
    return ConfigError(
        f"the run needs more memory than there is: {cause.rstrip('.')}. {cure}"
    )


def fault(run: Run, error: Exception) -> ConfigError | None:
    """Name the known cause of an error of JAX: the memory, or a custom method."""
    if is_out_of_memory(error):
        return memory_fault(error)
    found = method_faults.find(endless(run), error, relaxation, lambda: _model_of(run))
    return ConfigError(f"algorithms.{run.label}: {found}") if found else None


def refusal(run: Run, error: Exception) -> ConfigError:
    known, given = parameters(run.algorithm.name), run.algorithm.arguments
    advice = "".join(
        annotation_advice.advice(known[k], given[k]) for k in given if k in known
    )
    if isinstance(error, NameError) and "unbound axis name" in str(error):
        advice = " Here only the argument axis_name is an axis, and only in the step."
    return ConfigError(f"{names.refusal(f'algorithms.{run.label}', error)}{advice}")
