"""``experiments.run``: the commands ``run`` and ``sweep`` as a function."""

import dataclasses
import os
import sys
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax

from bagua_jax._internal.old_versions.runs import object_names
from bagua_jax._internal.patches.numpy_constants import set_x64
from bagua_jax._internal.warning import warn
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._cli import run as run_command
from bagua_jax.experiments._cli import sweep as sweep_command
from bagua_jax.experiments._cli.lifecycle import process_state, unused_flags
from bagua_jax.experiments._cli.python_calls import (
    config_values,
    library_calls,
    problem_fields,
)
from bagua_jax.experiments._cli.run import RunCommand
from bagua_jax.experiments._cli.shared import base, task_flags
from bagua_jax.experiments._cli.shared.config_flags import (
    completed,
    defaults,
    further_mistakes,
)
from bagua_jax.experiments._cli.sweep import SweepCommand
from bagua_jax.experiments._config import (
    ExperimentConfig,
    OptimizerConfig,
    given_objects,
)
from bagua_jax.experiments._config import keywords as _keywords
from bagua_jax.experiments._config.files import (
    dump_to_run,
    load_checked,
    parse_checked,
    with_swept_task,
)
from bagua_jax.experiments._config.methods import optimizer_to_dict
from bagua_jax.experiments._digests import code
from bagua_jax.experiments._reuse import sources
from bagua_jax.experiments._setup import catalog, own_optimizers, sweep
from bagua_jax.experiments._step import devices
from bagua_jax.experiments._store import folders
from bagua_jax.experiments.config.messages import ConfigError, RunError, quote
from bagua_jax.experiments.runs import finished
from bagua_jax.experiments.runs.finished import Finished


@_keywords.in_python
def run(
    config: str | os.PathLike[str] | Mapping[str, object] | ExperimentConfig,
    *,
    overwrite: bool = False,
    reuse: bool = False,
    figures: bool = True,
    draws: int = SweepCommand.draws,
    **fields: object,
) -> list[Finished]:
    """Train a config in this process, as ``bagua-jax run`` or ``bagua-jax sweep`` does.

    Folders and numbers are those of the commands. Finished runs are read, and
    interrupted ones continue. A run starts again if its traced program or its data
    have changed, whether your code is in a cell, a script or a module.

    Args:
        config: a name from ``bagua-jax list configs``, a YAML file, or a dict of
            fields.
        overwrite: start all runs again, and move their old folders to ``replaced``.
        reuse: keep existing runs although your code or data have changed.
        figures: whether to write PNG and SVG files. A sweep always writes its one.
        draws: number of samples for ``uniform(...)`` and ``log(...)`` in a sweep.
        **fields: fields of the config, which act like their flags. An object may stand
            in the place of any ``module:name``. An ``optimizer`` without a name changes
            that of the config. ``sweep`` adds fields to the config's grid, and
            ``sweep=None`` runs the config without its grid. A learning rate may be an
            optax schedule. ``task`` may be a problem of ``theory.from_loss`` or
            ``theory.quadratic``, which sets ``workers``, ``sharding`` and
            ``batch_size``; a keyword or a grid may change the last. Its batches are
            drawn with replacement, except under ``local_epochs``. A quadratic starts at
            0, and its ``sigma`` is the noise of one sample. The metrics are ``gap``,
            ``distance_to_optimum``, ``loss`` and ``gradient_norm_sq``. The ``floor`` of
            ``theory.predict`` is the mean of that distance's square, plus
            ``consensus/distance_sq`` if the workers' models differ.

    Returns:
        The runs, in the order of the algorithms and then of the grid. In a sweep a run
        may have ``summary["diverged"]``. They keep the objects of this call, so a later
        call does not change their ``model``, ``clients`` or ``theory``.

    Raises:
        ConfigError: if a field is not valid, or the config needs other processes.
        RunError: if runs have failed. The others are trained before.
        KeyboardInterrupt: after the last step is saved.

    Warns:
        UserWarning: if a claim of the config does not hold.

    Example::

        runs = experiments.run("digits", steps=200, algorithms=["bytegrad", my_method])
        params = runs[0].model()
    """
    writer = config_values.Writer(writes_calls=True)
    with (
        process_state.borrowed(warnings.showwarning),
        process_state.keeping_settings(),
        given_objects.using(writer.objects),
    ):
        command = _command_of(config, fields, figures, draws, writer)
        if not _may_write_calls(writer.as_calls, command.experiment, reuse=reuse):
            writer.writes_calls = False
            command = _command_of(config, fields, figures, draws, writer)
        command = dataclasses.replace(command, overwrite=overwrite, reuse=reuse)
        _prepare_jax(command)
        base.forget_traces(command)
        with base.in_its_precision(command):
            if any(name.partition(".")[0] == "optimizer" for name in fields):
                _warn_of_an_unused_optimizer(command.experiment)
            if isinstance(command, SweepCommand):
                outcome = sweep_command.execute(command)
            else:
                outcome = run_command.execute(command)
        if outcome.failures:
            raise RunError("\n".join(outcome.failures)) from outcome.cause
        if outcome.status:
            warn("experiments.run: a claim of the config does not hold; see above.")
        results = [finished.read(folders.find(each).folder) for each in outcome.runs]
        return [x._replace(run=x.run._with_objects(writer.objects)) for x in results]


# --- the command ---


def _command_of(
    source: object,
    keywords: Mapping[str, object],
    figures: bool,
    draws: int,
    writer: config_values.Writer | None = None,
) -> RunCommand | SweepCommand:
    """Return the command whose flags are the keywords."""
    _refuse_other_flags(keywords)
    source = problem_fields.applied(source, keywords)
    writer = writer or config_values.Writer()
    fields = writer.write(keywords)
    if not isinstance(source, ExperimentConfig):
        source = writer.write(source)
    config = _read_config(source, fields)
    if not fields.get("sweep", True):
        config = dataclasses.replace(config, sweep={})
    grid = sweep.grid_of(dataclasses.replace(config, sweep=fields.pop("sweep", {})))
    name = "sweep" if grid or config.sweep else "run"

    task_arguments = {
        key: task_flags.as_typed(value)
        for key, value in _pop_section(fields, "task").items()
    }
    optimizer, changed = _pop_optimizer(fields, config.optimizer)
    paths = {*fields, *(f"optimizer.{key}" for key in changed)}
    before = defaults(name, config, paths)
    before = dataclasses.replace(before, optimizer=optimizer)
    raw = configs.read_yaml(dump_to_run(before)) | fields
    config = parse_checked(raw, None if grid else further_mistakes)
    config = dataclasses.replace(config, optimizer=optimizer)
    if "algorithms" not in fields:
        config = dataclasses.replace(config, algorithms=before.algorithms)
    config = completed(name, before, config, paths, task_arguments)

    file = source if isinstance(source, str) else "CONFIG"
    command = RunCommand(file, config, before.algorithms, figures=figures)
    if name == "sweep":
        config = dataclasses.replace(config, sweep={**config.sweep, **grid})
        command = SweepCommand(file, config, before.algorithms, draws=draws)
    flags = [f"--{path}" for path in sorted(fields)]
    for sentence in unused_flags.describe([name, *flags], command):
        warn(f"experiments.run: {sentence.removeprefix('--')}")
    for path in sorted(paths & grid.keys() - {"algorithms"}):
        warn(f"experiments.run: {path} has no effect next to the same field in sweep.")
    return command


def _may_write_calls(
    objects: Mapping[str, object], config: ExperimentConfig, *, reuse: bool
) -> bool:
    """Return whether calls such as ``ring`` may stand for these objects, by name."""
    if not library_calls.fit(objects.values(), config):
        return False
    folder = Path(config.output, config.experiment)
    return not object_names.are_kept(folder, objects, reuse=reuse)


def _warn_of_an_unused_optimizer(config: ExperimentConfig) -> None:
    """Warn if no algorithm needs the keyword."""
    for algorithm in config.algorithms:
        takes = {*catalog.entry(algorithm.name)._declared.takes} - {
            *algorithm.arguments
        }
        is_used = catalog.uses_optimizer(algorithm) or "learning_rate" in takes
        inherits = not algorithm.optimizer or algorithm.optimizer._written is not None
        if (is_used and inherits) or own_optimizers.inherited(algorithm, config):
            return
    labels = ", ".join(algorithm.label for algorithm in config.algorithms)
    warn(
        "experiments.run: optimizer has no effect on the own optimizer or rate of "
        f"{labels}. Write its values in their entries."
    )


def _refuse_other_flags(keywords: Mapping[str, object]) -> None:
    for name, flags in ("run", RunCommand), ("sweep", SweepCommand):
        for flag in sorted(keywords.keys() & flags.__annotations__):
            raise ConfigError(
                f"experiments.run: takes the fields of a config, and {flag} is a flag "
                f"of a command. Use `bagua-jax {name} CONFIG --{flag.replace('_', '-')}"
                "`."
            )


def _read_config(source: object, fields: Mapping[str, object]) -> ExperimentConfig:
    if isinstance(source, ExperimentConfig):
        return source
    if isinstance(source, str):
        return load_checked(source, further_mistakes)
    if not isinstance(source, dict):
        raise ConfigError(
            "experiments.run: config must be a name, a path or a dict; got "
            f"{quote(source)}."
        )
    missing = {k: fields[k] for k in fields.keys() & {"task", "algorithms"}}
    raw = {"experiment": "experiment"} | missing | source
    return parse_checked(with_swept_task(raw, fields.get("sweep")), further_mistakes)


def _pop_section(fields: dict[str, Any], section: str) -> dict[str, Any]:
    """Remove keywords such as ``task.path``, and return them without the section."""
    paths = [path for path in fields if path.startswith(f"{section}.")]
    return {path.partition(".")[2]: fields.pop(path) for path in paths}


def _pop_optimizer(
    fields: dict[str, Any], before: OptimizerConfig
) -> tuple[OptimizerConfig, set[str]]:
    """Remove the optimizer's keywords; return it, and the fields that they set."""
    given = OptimizerConfig._from_text(fields.pop("optimizer", {}))
    configs.check_value(given, OptimizerConfig, "optimizer")
    given = given | _pop_section(fields, "optimizer")
    kept = optimizer_to_dict(before)
    if "name" in given:
        kept = {"learning_rate": before.learning_rate}
    optimizer = configs.check_value(kept | given, OptimizerConfig, "optimizer")
    return optimizer, given.keys() - optimizer.arguments.keys()


# --- this process ---


def _prepare_jax(command: RunCommand | SweepCommand) -> None:
    """Give JAX the precision and devices of a command; refuse what needs a new JAX."""
    config = command.experiment
    line = f"run {command.config}"
    in_processes = f"launch -n 2 -- {line}"
    if isinstance(command, SweepCommand):
        config = sweep_command.largest_config(config, config.sweep, command.draws)
        line = f"sweep {command.config}"
        in_processes = f"{line} --launcher slurm"
    if config.where == "processes":
        raise ConfigError(
            "experiments.run: trains in this process; got where: processes. Pass "
            f"where='simulate'; or use `bagua-jax {in_processes}` with your fields as "
            "flags, and then experiments.load."
        )
    # A module that has turned 64 bits on in an earlier call is not imported again.
    modules = sources.modules(configs.read_yaml(dump_to_run(command.experiment)))
    is_wide = any(sys.modules.get(name) in code.with_x64 for name in modules)
    if jax.enable_x64.value and config.compute != "float64" and not is_wide:
        base.complain(
            f"compute is {config.compute}, so jax_enable_x64 is off during these runs. "
            "For 64 bits, pass compute='float64'.",
            0,
        )
    set_x64(is_wide)
    if config.where == "simulate":
        jax.devices()  # start JAX, or the process would keep a device for each worker
        return
    devices.prepare_host_devices(config)
    try:
        devices.make_workers(config)
    except ConfigError as error:
        if jax.default_backend() != "cpu":
            raise
        raise ConfigError(
            f"{error} JAX has started in this process; `bagua-jax {line}` makes a "
            "device for each worker."
        ) from None
