"""Find at submission what would otherwise end a job after its wait in the queue."""

import re
from collections.abc import Sequence

from bagua_jax._internal.system import machine
from bagua_jax.experiments._cli.shared.base import warn
from bagua_jax.experiments._cli.sweeps import sbatch
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments.config.messages import ConfigError


def require_possible(runs: Sequence[Run], options: Sequence[str]) -> None:
    """Check runs against the options of sbatch. No task is built, and no data are read.

    Raises:
        ConfigError: if a name is wrong, or the tasks cannot divide a run's workers.
    """
    for run in {run.task: run for run in runs}.values():
        _require_names(run)
    parts = (option.partition("=") for option in options)
    asked = {name: value for name, _, value in parts}
    if runs[0].where == "processes":
        _require_equal_shares(runs, task_count(asked))
        if "gpus-per-task" in asked and asked.get("ntasks-per-node") != "1":
            warn(
                "--sbatch: gpus-per-task can hide the GPUs of a node from one another, "
                "so that NCCL fails. Prefer gpus-per-node."
            )
    elif idle := sbatch.of_several_tasks(options):
        warn(
            f"each job uses one process, despite {' '.join(idle)}. To use all, add "
            "--where processes."
        )
    has_gpus = any(re.match(r"gpus|gres=.*\bgpu", option) for option in options)
    if has_gpus and machine.variables_for_other_hosts().get("JAX_PLATFORMS") == "cpu":
        warn("the jobs ask for GPUs, but inherit JAX_PLATFORMS=cpu. Unset it.")


def task_count(asked: dict[str, str]) -> int | None:
    """Return the number of tasks of a job; ``None`` if only SLURM can tell.

    >>> task_count({"nodes": "2", "ntasks-per-node": "8"}), task_count({"nodes": "2-4"})
    (16, None)
    """
    rules = {name for name in asked if re.match(r"n?tasks|gpus-per-task", name)}
    if "ntasks" in rules:
        factors = asked["ntasks"], "1"
    elif rules == {"ntasks-per-gpu"}:
        factors = asked.get("gpus", ""), asked["ntasks-per-gpu"]
    elif "ntasks-per-node" in rules or not rules:
        # Further nodes, which SLURM may add for other resources, give a multiple.
        factors = asked.get("nodes", "1"), asked.get("ntasks-per-node", "1")
    else:
        return None
    if not all(map(str.isdecimal, factors)):
        return None
    return int(factors[0]) * int(factors[1])


def _require_equal_shares(runs: Sequence[Run], tasks: int | None) -> None:
    for run in runs:
        if tasks and (run.taking < tasks if run._is_by_rounds else run.taking % tasks):
            raise ConfigError(
                f"--sbatch: {tasks} tasks cannot divide the {run.taking} workers of a "
                f"step equally. Ask for a number of tasks that divides {run.taking}, "
                f"or use a multiple of {tasks} workers."
            )


def _require_names(run: Run) -> None:
    """Look up the task and the trackers, which also imports the user's modules."""
    from bagua_jax.experiments import tasks
    from bagua_jax.experiments._store import trackers

    try:
        tasks._find(run.task)
        for name in filter(None, run.track.split(",")):
            names.find(name.strip(), trackers.TRACKERS, "tracker", "track")
    except ConfigError as error:
        cause = error.__cause__
        named = rf"(^|[ ,]){re.escape(str(getattr(cause, 'name', None)))}[.:]"
        is_misspelled = re.search(named, f"{run.task},{run.track}")
        if isinstance(cause, SyntaxError | NameError | None) or is_misspelled:
            raise
        # The nodes may have libraries, devices and files that this host lacks.
        warn(f"the jobs will fail, unless their nodes differ from this host: {error}")
