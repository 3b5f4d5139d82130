"""Build the algorithms, compressors and topologies that a config names."""

import copy
import dataclasses
import inspect
import os
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import aggregators, compressors, stacking, topologies
from bagua_jax._internal import renamed
from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.warning import warn
from bagua_jax.algorithms import REGISTRY as ALGORITHMS
from bagua_jax.algorithms import Memory
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Entry, Late
from bagua_jax.experiments.config import (
    AlgorithmConfig,
    Conditions,
    ConfigError,
    ExperimentConfig,
    OptimizerConfig,
    Run,
    _arguments,
    _baselines,
    _chain,
    _formulas,
    _kinds,
    _participation,
    _paths,
    _rounds,
    _unannotated,
    check_value,
    links,
    names,
    optimizers,
    quote,
    unknown,
)
from bagua_jax.experiments.config._arguments import Arguments
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = [
    "clipped",
    "compressor",
    "entry",
    "late",
    "optimizer",
    "parameters",
    "registered",
    "relaxation",
    "resolve",
    "topology",
    "transform",
    "try_out",
    "uses_optimizer",
    "written_out",
]

_AXIS_ARG = "axis_name"  # supplied by the runner, not by the config
_COMPRESSORS = compressors.REGISTRY
_MAX_TRACED_STEPS = 16  # limit on traced steps of a time-varying topology
_MAX_ROUNDS = 256  # per step; each round of messages adds an operation to the program


def resolve(config: ExperimentConfig) -> tuple[Run, ...]:
    """Split an experiment into its runs, each with all arguments of its algorithm.

    Arguments are checked against the signature of the algorithm's factory, and its
    transform is built and traced once, so that all errors are found here. An algorithm
    without a ``seed`` uses that of the experiment.

    Args:
        config: an experiment.

    Returns:
        One run per algorithm.

    Raises:
        ConfigError: if an algorithm, argument, compressor or topology is unknown, or a
            value is not valid.
    """
    runs = []
    for algorithm in config.algorithms:
        run = written_out(algorithm, config)
        try_out(run)
        runs.append(run)
    return tuple(runs)


def written_out(algorithm: AlgorithmConfig, config: ExperimentConfig) -> Run:
    """Make one run of an experiment, with all arguments of its algorithm.

    It raises the same errors as :func:`resolve`, but does not build the transform.
    """
    algorithm = _resolve_algorithm(algorithm, config)
    if config.epochs:
        from bagua_jax.experiments._data.lengths import steps_of  # it needs the task

        config = dataclasses.replace(config, steps=steps_of(config), epochs=None)
    used = algorithm.optimizer or config.optimizer
    run = config.run(
        algorithm, used if uses_optimizer(algorithm) else OptimizerConfig()
    )
    return _rounds.in_steps(run, float(_round_steps(run) or 1)) if run.rounds else run


def _round_steps(run: Run) -> float | jax.Array | None:
    """Return the mean steps of a round; ``None`` if the algorithm states none."""
    known = entry(run.algorithm.name)
    if not _rounds.argument(known):  # whole numbers are computed already
        run, _ = _evaluate(run)
    return _rounds.mean_steps(known, run.algorithm.arguments)


def _period(run: Run) -> int:
    """Return the recorded steps of a server's round."""
    return max(1, round(float(_round_steps(run) or 1)))


def _warn_if_too_short(run: Run) -> None:
    """Warn if a run ends before the warm-up or the first exchange of its algorithm."""
    needed = {"warmup_steps": (run.algorithm.arguments.get("warmup_steps") or 0) + 1}
    name = _rounds.argument(entry(run.algorithm.name)) or "local_steps"
    needed[name] = run.algorithm.arguments.get(name) or 1
    for name, least in needed.items():
        if run.steps < least:
            shorter = max(1, run.steps // 5)
            warnings.warn(
                f"algorithms.{run.label}: {name} is "
                f"{run.algorithm.arguments[name]:,}, so {run.algorithm.name} has no "
                f"effect in a run of {run.steps:,} steps. Use --steps {4 * least} or "
                f"more, or {name}: {shorter} in the config.",
                stacklevel=2,
            )


def try_out(run: Run) -> None:
    """Trace one step on a vector, to find errors of the transform before the run.

    Each step of a time-varying topology is a branch of the program. All are built, but
    only a few are traced. This also warns if the run is too short for its algorithm.
    """
    if run.resume_from:  # its schedules and rounds also count its ancestor's steps
        run = dataclasses.replace(run, steps=max(run.steps, 2**30))
    if run._needs_server:
        _require_fit_for_a_server(run)
    transform(run, axis_name="workers")
    _trace(run)
    _warn_if_too_short(run)
    _check_optimizer(run)


def _has_server(run: Run) -> bool:
    """Return whether the workers are clients that get a server's model in each round.

    With ``participation: 1.0`` they are if a smaller cohort would be accepted.
    """
    if run._needs_server or run.participation is None or run._of_fixed_workers:
        return run._needs_server
    name = run.algorithm.name
    if names.is_own(name) and name.partition(":")[0] not in sys.modules:
        return True  # a report of a stored run asks, and imports no code for that
    try:
        with warnings.catch_warnings(action="ignore"):
            _require_fit_for_a_server(_endless(run))
    except ConfigError:
        return False
    return True


def _endless(run: Run) -> Run:
    """Return a run for traces, in which any warm-up of a schedule fits."""
    return dataclasses.replace(run, steps=2**30)


def _of_cohort(run: Run) -> Run:
    """Return the run as the workers of one round see it: they are all there are."""
    if not run.is_sampled:
        return run
    run, _ = _evaluate(run)  # formulas are about all clients
    return dataclasses.replace(
        run, workers=run.taking, participation=None, placement=""
    )


def _trace(run: Run) -> None:
    """Trace a step on a vector; if the algorithm names layers, on the task's model."""
    tx = transform(run, axis_name="workers", turns=_MAX_TRACED_STEPS)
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
        try:
            trace(params)
        except (AttributeError, LookupError, TypeError):
            from bagua_jax.experiments._data.lengths import model_of  # needs the task

            trace(model_of(run))
    except Exception as error:
        raise _refusal(run, error) from None


def _refusal(run: Run, error: Exception) -> ConfigError:
    known, given = parameters(run.algorithm.name), run.algorithm.arguments
    advice = "".join(
        _unannotated.advice(known[k], given[k]) for k in given if k in known
    )
    return ConfigError(f"{names.refusal(f'algorithms.{run.label}', error)}{advice}")


def _argument_kinds(run: Run) -> dict[str, str]:
    """Return the kind of each argument that has a value; see ``_kinds.of``."""
    algorithm = run.algorithm
    known = parameters(algorithm.name) if algorithm.arguments else {}
    kinds = {
        name: _kinds.of(known[name], value)
        for name, value in algorithm.arguments.items()
        if name in known and (value is not None or name == "matrices")
    }
    if not (kinds and names.is_own(algorithm.name)):
        return kinds
    endless = copy.copy(run)  # a resumed run's schedules span its ancestor's steps
    vars(endless).update(steps=2**30)
    factory = entry(algorithm.name).factory
    return kinds | _unannotated.kinds(algorithm, factory, lambda: _trace(endless))


def _evaluate(run: Run) -> tuple[Run, dict[str, float]]:
    """Compute the formulas of a run, such as ``1/L``.

    Returns:
        The run with numbers in their place, and the value of each formula by its text.
        That run is for building programs: its identity and its folder are not its own.
    """
    values = dict(_arguments.of(run.algorithm.arguments).computed)

    def numbers(written: Any, where: str) -> Any:
        def number(text: str) -> float:
            values[text] = _formulas.compute(text, run, where)
            return values[text]

        new = _formulas.replace(written, number)
        is_rate = where.endswith("learning_rate") and _formulas.is_formula(written)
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


def _check_optimizer(run: Run) -> None:
    """Call the algorithm's ``check``, and name the run in what it says."""
    declared = entry(run.algorithm.name)._declared
    run, _ = _evaluate(run)
    options = run.algorithm.arguments

    def located(message: object) -> str:
        names_argument = str(message).partition(":")[0] in options
        return f"algorithms.{run.label}{'.' if names_argument else ': '}{message}"

    lacks_schedule = "schedule" in options and options["schedule"] is None
    if lacks_schedule and isinstance(run.optimizer.learning_rate, str | dict):
        warn(
            located("schedule: is None, although the optimizer has one. To get it, ")
            + 'write @algorithm(..., takes=("schedule",)).'
        )
    if declared.check is None:
        return
    try:
        with warnings.catch_warnings(record=True, action="always") as doubts:
            declared.check(options, dataclasses.asdict(run.optimizer))
    except ValueError as error:
        raise ConfigError(located(error)) from None
    for doubt in doubts:
        warn(located(doubt.message))


def _require_fit_for_a_server(run: Run) -> None:
    _participation.require_suitable(run, entry(run.algorithm.name), _period(run))
    built = relaxation(run, "workers", 1, factory=dict)
    for codec in (x for x in built.values() if isinstance(x, Compressor)):
        if jax.tree.leaves(jax.eval_shape(codec.init, jnp.zeros(64))):
            raise ConfigError(
                f"{_participation.field_of(run)}: {codec.facts.name} keeps a state "
                "that a server does not pass on. "
                "Use a compressor without one, such as topk or randk."
            )


def learning_rate(run: Run) -> Any:
    """Return the learning rate or schedule of the algorithm, or else the optimizer."""
    run, _ = _evaluate(run)
    return run.algorithm.arguments.get("learning_rate", run.optimizer.learning_rate)


def optimizer_state_path(run: Run) -> str:
    """Return the path of the optimizer in a run's state; empty if it has none."""
    known = entry(run.algorithm.name)
    if known.is_optimizer:
        return ""
    place = 1 + (run.clip_after is not None) if known.placement == "gradient" else 0
    return f".opt_state{'.inner_state' * (run.on_nan == 'skip')}[{place}]"


def uses_optimizer(algorithm: AlgorithmConfig) -> bool:
    """Return whether an algorithm needs a separate optimizer in its chain."""
    return not entry(algorithm.name).is_optimizer


def entry(name: str) -> Entry:
    """Return the entry of an algorithm.

    Args:
        name: a key of ``bagua_jax.algorithms.REGISTRY``, or the ``package.module:name``
            of a custom :class:`~bagua_jax.algorithms.Entry` or of a function decorated
            with ``@algorithm(...)``.

    Raises:
        ConfigError: if there is none.

    Example:
        >>> entry("bytegrad").placement
        'gradient'
    """
    if name not in ALGORITHMS and (known := _baselines.find(name)):
        raise ConfigError(
            f"algorithms: {known.name} is written {known.line}. "
            f"`bagua-jax list {known.name}` explains it. With local_epochs, leave out "
            "local_steps."
        )
    found = registered(names.find(name, ALGORITHMS, "algorithm", "algorithms"))
    if isinstance(found, Entry):
        return found
    what = "a function" if callable(found) else f"a {type(found).__name__}"
    raise ConfigError(
        f"algorithms: {quote(name)} must be a function below @algorithm(...), which "
        f"states its place in a chain; got {what}. Write for example "
        '@algorithm("gradient") above the function; import it from bagua_jax.entries.'
    )


def registered(thing: Any) -> Any:
    """Return the entry of an ``@algorithm(...)`` function; else return ``thing``."""
    return next((e for e in ALGORITHMS.values() if e.factory is thing), thing)


def late(run: Run) -> Late | None:
    """Return how long an exchange of a run's algorithm may take before a step waits.

    The run may have been saved by an earlier version of this package.

    Raises:
        ConfigError: if this version does not have the algorithm or its arguments.
    """
    arguments = _resolve_algorithm(run.algorithm, run).arguments
    return entry(run.algorithm.name).late(arguments)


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
    return _chain_of(run, layers).around(algorithm)


def _chain_of(run: Run, layers: stacking.Names | None = None) -> _chain.Chain:
    known = entry(run.algorithm.name)
    inner = optax.identity() if known.is_optimizer else optimizer(run, layers)
    return _chain.Chain(run, known.placement, inner)


def clipped(
    tx: optax.GradientTransformation, norm: float | None
) -> optax.GradientTransformationExtraArgs:
    """Clip all gradients that a transform receives to ``norm``; ``None`` disables it.

    Gradients that an algorithm computes itself are clipped, too.
    """
    return _chain.with_prepared_gradients(tx, lambda grads: _chain.clip(grads, norm))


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
    algorithm, where = _evaluate(run)[0].algorithm, f"algorithms.{run.label}"
    arguments = {k: _paths.expand(v) for k, v in algorithm.arguments.items()}
    kinds, by_speed = _argument_kinds(run), None
    supplied = entry(algorithm.name)._declared.takes
    is_compressed = "compressor" in (*arguments, *kinds.values())
    if written := arguments.get("compressor"):
        path = f"{where}.compressor"
        if names.read_call(written, _COMPRESSORS, path)[0] == "by_speed":
            by_speed = _build_by_speed(written, path, algorithm)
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
                    _check_round_limit(graph, path)
                return graph._replace(steps=graph.steps[:turns])
            case "memory":
                return check_value(written, Memory, path)
            case "aggregator":
                known = aggregators.REGISTRY
                return names.build(written, known, kind, path, aggregators.Aggregator)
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
    if "schedule" in supplied:
        written = _evaluate(run)[0].optimizer.learning_rate
        rate = optimizers.rate(written, run.steps, "optimizer.learning_rate")
        arguments["schedule"] = rate if callable(rate) else None
    try:
        factory = factory or entry(algorithm.name).factory
        if by_speed is not None:
            places = run.places if run.per_node == 1 else []
            factory = links.gossips(factory, by_speed, places)
        with warnings.catch_warnings():
            if algorithm.may_diverge:  # the user expects problems
                warnings.simplefilter("ignore", UserWarning)
            return factory(**arguments, axis_name=axis_name)
    except Exception as error:
        raise _refusal(run, error) from None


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
    if not spans_run:
        return run.steps
    if updates is None and _round_steps(run) is None:
        warn(
            f"{where}: the schedule spans {run.steps:,} updates, because "
            f"{run.algorithm.name} has no argument local_steps. If it updates once in "
            "a round, name its period with @algorithm(..., round_steps=...)."
        )
        return run.steps
    if updates is None:
        updates = (run.steps - (given.get("warmup_steps") or 0)) // _period(run)
    updates = max(1, updates)
    warmup = written.get("warmup_steps", 0)
    if updates <= warmup < run.steps:  # not an error, because 0.6 accepted it
        warn(
            f"{where}: the schedule does not advance in every step, so the run ends "
            f"after {updates:,} of its {warmup:,} updates of warm-up. Use a shorter "
            f"one, such as warmup_steps={updates // 10}."
        )
    return updates if warmup < updates else run.steps


def _build_by_speed(
    written: Any, where: str, algorithm: AlgorithmConfig
) -> links.BySpeed:
    if "topology" not in algorithm.arguments:
        raise ConfigError(
            f"{where}: by_speed needs links between neighbours, and {algorithm.name} "
            "has no topology. Use one ratio, such as topk(0.01)."
        )
    known = {"by_speed": links.by_speed}
    return names.build(written, known, "compressor", where, links.BySpeed)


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
    return optimizers.build(_evaluate(run)[0].optimizer, run.steps, "optimizer", layers)


def _resolve_algorithm(
    algorithm: AlgorithmConfig, config: ExperimentConfig | Run
) -> AlgorithmConfig:
    where = f"algorithms.{algorithm.label}"
    declared = entry(algorithm.name)._declared
    if algorithm.optimizer is not None and not uses_optimizer(algorithm):
        raise ConfigError(
            f"{where}.optimizer: {algorithm.name} is itself an optimizer; write "
            "learning_rate and others as its arguments."
        )
    known = parameters(algorithm.name)
    try:
        given = renamed.translate(algorithm.name, algorithm.arguments)
    except TypeError as error:  # an argument is given by its old and its new name
        raise ConfigError(f"{where}: {error}") from None
    for name, value in given.items():
        if name not in known:
            what = f"argument of {algorithm.name}"
            raise unknown(f"{where}.{name} = {quote(value)}", name, known, what)
    if config.local_epochs:
        _participation.require_rounds(algorithm, entry(algorithm.name), known, given)
        given = {**given, declared.round_steps: 1}  # a round is one recorded step
    resolved: dict[str, Any] = {}
    computed: dict[str, float] = {}
    for name, parameter in known.items():
        if name in given:
            value, path = given[name], f"{where}.{name}"
            kind = _kinds.of(parameter, value)
            if kind == "whole formula":  # it shapes the program, so it is needed now
                value = computed[given[name]] = _whole_number(value, config, path)
            is_number = kind == "learning_rate" and not isinstance(value, str | dict)
            if is_number or kind in ("", "whole formula"):
                value = check_value(value, parameter.annotation, path)
            resolved[name] = value
        elif name == "seed":
            resolved[name] = config.seed
        elif name == "learning_rate" and name in declared.takes:
            resolved[name] = (algorithm.optimizer or config.optimizer).learning_rate
        elif parameter.default is inspect.Parameter.empty:
            raise ConfigError(
                f"{where}.{name}: is missing, and {algorithm.name} requires it."
            )
        elif isinstance(parameter.default, Topology):
            continue  # it has no text, and the factory knows it
        elif not isinstance(parameter.default, Compressor):
            default = parameter.default
            resolved[name] = list(default) if isinstance(default, tuple) else default
        elif (written := parameter.default.facts.name).split("(")[0] in _COMPRESSORS:
            resolved[name] = written
    arguments = Arguments(resolved, given, computed=computed)
    return dataclasses.replace(algorithm, arguments=arguments)


def _whole_number(formula: str, config: Conditions, where: str) -> int:
    value = _formulas.compute(formula, config, where)
    if not value.is_integer():
        raise ConfigError(
            f"{where}: must be a whole number, and {formula} is {value:g}. Write "
            f"ceil({formula}) or floor({formula})."
        )
    return int(value)


def parameters(name: str) -> dict[str, inspect.Parameter]:
    """Return the parameters of an algorithm that a config can set, by name.

    Args:
        name: an algorithm's name in the registry, or ``module:name``.
    """
    supplied = {_AXIS_ARG} | ({"schedule"} & {*entry(name)._declared.takes})
    known = names.signature(entry(name).factory)
    return {k: p for k, p in known.items() if k not in supplied}


# --- compressors and topologies ---


def compressor(value: Any, where: str = "compressor") -> Compressor:
    """Build a compressor from its name and arguments.

    Args:
        value: ``minmax_uint8``, ``topk(0.1)``, ``topk(ratio=0.1)``, or
            ``{name: topk, ratio: 0.1}``. An argument that is itself a compressor is
            written in the same way.
        where: name of the field, for error messages.

    Raises:
        ConfigError: if the name or an argument is not valid.

    Example:
        >>> compressor("cast(bfloat16)").facts.name
        'cast(bfloat16)'
    """
    return names.build(value, _COMPRESSORS, "compressor", where, Compressor)


def topology(value: Any, workers: int, where: str = "topology") -> Topology:
    """Build a topology from its name and arguments, written as in :func:`compressor`.

    A file such as ``graph.csv`` is read by ``topologies.load``.

    Raises:
        ConfigError: if the name or an argument is not valid for this number of workers.

    Example:
        >>> topology("ring(self_weight=0.5)", 4).mixing_matrix(0)[0].tolist()
        [0.5, 0.25, 0.0, 0.25]
    """
    value = _paths.expand(value)
    if isinstance(value, str) and Path(value).suffix and os.path.isfile(value):
        try:
            return topologies.resolve(topologies.load(value), workers, where)
        except (ImportError, ValueError) as error:
            raise ConfigError(f"{where}: {error}") from None
    return names.build(value, topologies.REGISTRY, "topology", where, Topology, workers)


def _check_round_limit(graph: Topology, where: str) -> None:
    rounds = max(len(step.sends) for step in graph.steps)
    if rounds > _MAX_ROUNDS:
        raise ConfigError(
            f"{where}: a step may have at most {_MAX_ROUNDS} rounds of messages, "
            f"because each is an operation of the program; {graph.name} of "
            f"{graph.n:,} workers has {rounds:,}. Use fewer workers, or a topology "
            "with fewer neighbours, such as one_peer_exponential."
        )
