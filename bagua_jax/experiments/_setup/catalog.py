"""Turn a config into checked runs, and offer the functions that build their parts."""

import dataclasses
import warnings

from bagua_jax import averaging
from bagua_jax._internal.warning import warn
from bagua_jax.algorithms import REGISTRY as ALGORITHMS  # noqa: F401
from bagua_jax.experiments._config import (
    AlgorithmConfig,
    ConfigError,
    ExperimentConfig,
    OptimizerConfig,
    Run,
    variables,
)
from bagua_jax.experiments._config import arguments as _arguments
from bagua_jax.experiments._config import secrets as _secrets
from bagua_jax.experiments._config.mistakes import Noted, together
from bagua_jax.experiments._setup import (
    argument_kinds,
    clock_rules,
    formulas,
    optimizer_check,
    optimizers,
    own_fields,
    round_length,
    tolerance,
)
from bagua_jax.experiments._setup.algorithm_arguments import late, resolve_algorithm
from bagua_jax.experiments._setup.building import (
    chain_of,
    clipped,
    evaluate,
    optimizer,
    relaxation,
    round_steps,
    trace_step,
    transform,
)
from bagua_jax.experiments._setup.building import learning_rate as learning_rate
from bagua_jax.experiments._setup.building import (
    optimizer_state_path as optimizer_state_path,
)
from bagua_jax.experiments._setup.compressors_and_graphs import compressor, topology
from bagua_jax.experiments._setup.lookup import (
    entry,
    parameters,
    registered,
    uses_optimizer,
)
from bagua_jax.experiments._setup.server import has_server, require_fit_for_a_server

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
            value is not valid. It names all such mistakes.
    """
    with together() as noted:
        runs = valid_runs(config, noted)
    return runs


def valid_runs(config: ExperimentConfig, noted: Noted) -> tuple[Run, ...]:
    """Return the runs of :func:`resolve` that have no mistake, and note all others."""
    runs = []
    for algorithm in config.algorithms:
        with noted:
            own_fields.require_timed(algorithm, config)
            run = written_out(algorithm, config)
            try_out(run)
            runs.append(run)
            continue
        with noted:  # the first mistake may have hidden these
            _check_parts(algorithm, config)
    return tuple(runs)


def check_names(algorithm: AlgorithmConfig, config: ExperimentConfig) -> None:
    """Raise those mistakes of an entry that no field of the experiment could cure."""
    with together() as noted:
        own = own_fields.of(algorithm)
        arguments = {k: x for k, x in algorithm.arguments.items() if k not in own}
        with noted:
            resolve_algorithm(
                dataclasses.replace(algorithm, arguments=arguments), config
            )
        _check_parts(algorithm, config)


def _check_parts(algorithm: AlgorithmConfig, config: ExperimentConfig) -> None:
    """Build the optimizer, the compressors and the graphs of an entry, each alone."""
    with together() as noted, warnings.catch_warnings(action="ignore"):
        known = parameters(algorithm.name)
        for name, value in algorithm.arguments.items():
            if name not in known or not isinstance(value, str | dict):
                continue
            path = f"algorithms.{algorithm.label}.{name}"
            with noted:
                match argument_kinds.of(known[name], value):
                    case "compressor" if "by_speed" not in str(value):
                        compressor(value, path)
                    case "topology" if "workers" not in algorithm.arguments:
                        topology(value, config.peers, path)
        if uses_optimizer(algorithm):
            chosen = config._optimizer_of(algorithm)
            rate = formulas.replace(chosen.learning_rate, lambda formula: 1.0)
            chosen = dataclasses.replace(chosen, learning_rate=rate)
            optimizers.build(chosen, 2**30, "optimizer")


def written_out(algorithm: AlgorithmConfig, config: ExperimentConfig) -> Run:
    """Make one run of an experiment, with all arguments of its algorithm.

    It raises the same errors as :func:`resolve`, but does not build the transform.
    """
    return as_stored(variables.filled_entry(algorithm), variables.filled(config))


def as_stored(algorithm: AlgorithmConfig, config: ExperimentConfig) -> Run:
    """Call :func:`written_out` for a stored run, which never gets today's variables."""
    if own_fields.of(algorithm):
        config = own_fields.alone(algorithm, config)
        (algorithm,) = config.algorithms
    algorithm = resolve_algorithm(algorithm, config)
    if config.epochs or config.tokens:
        from bagua_jax.experiments._setup.data.lengths import (
            steps_of,  # it needs the task
        )

        steps = steps_of(config.run(algorithm, config.optimizer))
        config = dataclasses.replace(config, steps=steps, epochs=None, tokens=None)
    used = config._optimizer_of(algorithm)
    run = config.run(
        algorithm, used if uses_optimizer(algorithm) else OptimizerConfig()
    )
    clock_rules.check(run)
    return (
        round_length.in_steps(run, float(round_steps(run) or 1)) if run.rounds else run
    )


def _warn_if_too_short(run: Run) -> None:
    """Warn if a run ends before the first exchange of its algorithm."""
    name = round_length.argument(entry(run.algorithm.name)) or "local_steps"
    least = run.algorithm.arguments.get(name) or 1
    if run.steps < least:
        length = f"{run.steps:,} step{'s' * (run.steps != 1)}"
        warn(
            f"algorithms.{run.label}: {name} is {least:,}, so {run.algorithm.name} has "
            f"no effect in a run of {length}. Use --steps {4 * least} or "
            f"more, or {name}: {max(1, run.steps // 5)} in the config."
        )


def try_out(run: Run) -> None:
    """Trace one step on a vector, to find errors of the transform before the run.

    Each step of a time-varying topology is a branch of the program. All are built, but
    only a few are traced. This also warns if the run is too short for its algorithm,
    and refuses an optimizer that does not fit the algorithm.
    """
    # Schedules also count an ancestor's steps; and only a timeline converts seconds.
    if run.resume_from or (run.seconds and not run._timeline):
        run = dataclasses.replace(run, steps=max(run.steps, 2**30))
    with together() as noted:
        with noted:
            _secrets.refuse(run)
        with noted:
            _require_optimizer_names(run)
        if run._needs_server:
            require_fit_for_a_server(run)
        with averaging._for_a_server(run.label if has_server(run) else ""):
            algorithm = relaxation(run, axis_name="workers")
        chain = chain_of(run)
        chain.around(algorithm)  # refuses a clipping that does not fit
        _check_optimizer(run)
        optimizer_check.refuse(run)
        trace_step(chain, algorithm)
        tolerance.check(run)
    _warn_if_too_short(run)


def _require_optimizer_names(run: Run) -> None:
    """Refuse an argument that looks like a change of the algorithm's own optimizer."""
    known = parameters(run.algorithm.name)
    for name, value in run.algorithm.arguments.items():
        if not isinstance(value, dict) or "name" in value:
            continue
        if name in known and argument_kinds.of(known[name], value) == "optimizer":
            raise ConfigError(
                f"algorithms.{run.label}.{name}: has no name, so it would be plain "
                "sgd, and not the algorithm's default. Add one, such as `name: sgd`."
            )


def _check_optimizer(run: Run) -> None:
    """Call the algorithm's ``check``, and name the run in what it says."""
    declared = entry(run.algorithm.name)._declared
    run, _ = evaluate(run)
    options = run.algorithm.arguments

    def located(message: object) -> str:
        names_argument = str(message).partition(":")[0] in options
        return f"algorithms.{run.label}{'.' if names_argument else ': '}{message}"

    is_unset = "schedule" in options.keys() - _arguments.of(options).given
    has_schedule = isinstance(run.optimizer.learning_rate, str | dict)
    if is_unset and options["schedule"] is None and has_schedule:
        raise ConfigError(
            located("schedule: is None, although the optimizer has one. To get it, ")
            + 'write @algorithm(..., takes=("schedule",)). Otherwise write '
            "`schedule: null` in the entry."
        )
    if declared.check is None:
        return
    try:
        with warnings.catch_warnings(record=True, action="always") as doubts:
            declared.check(options, dataclasses.asdict(run.optimizer))
    except ValueError as error:
        raise ConfigError(located(error)) from error
    for doubt in doubts:
        warn(located(doubt.message))
