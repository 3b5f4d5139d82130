"""Refuse the fields that do not fit a simulated clock, or that need one."""

from bagua_jax.experiments._config import ConfigError, Run, participation, quote
from bagua_jax.experiments._config.waiting import NEVER, Buffer
from bagua_jax.experiments._setup.lookup import entry

_REQUIRED = {
    "where": ("simulate", "workers on devices have real speeds"),
    "per_node": (1, "the clock knows no nodes"),
    "overlap": (False, "the clock hides no message behind a step"),
    "background": (False, "`wait: never` states that for the clock"),
    "on_nan": ("stop", "the time of each update is fixed before training"),
    "resume_from": ("", "the clock starts with no job in flight (start_from works)"),
}


def check(run: Run) -> None:
    """Raise ``ConfigError`` if a run's simulated seconds would mean nothing."""
    wait = run.algorithm._wait
    where = f"algorithms.{run.label}.wait"
    if run.step_seconds is None:
        fields = [x for x in ("seconds", "slowdown", "link") if getattr(run, x)]
        if fields or wait:
            raise ConfigError(
                f"step_seconds: is required with {[*fields, where][0]}. Write the time "
                "of a worker's batch, such as step_seconds: 0.1+0.05."
            )
        return
    for field, (value, reason) in _REQUIRED.items():
        if getattr(run, field) != value:
            raise ConfigError(
                f"{field}: cannot be {quote(getattr(run, field))} with step_seconds, "
                f"because {reason}. Remove one of the two."
            )
    if isinstance(wait, Buffer):
        _check_buffer(run, wait, where)
    elif wait == NEVER:
        _check_never(run, where)


def _check_buffer(run: Run, rule: Buffer, where: str) -> None:
    known = entry(run.algorithm.name)
    running = participation.read(run.participation, run.workers).taking
    if known.sampling is None and known.placement == "weight":
        raise ConfigError(
            f"{where}: first is the rule of a server, and {run.algorithm.name} has "
            "none (no `sampling` in its @algorithm). Write wait: never."
        )
    if rule.first > running:
        raise ConfigError(
            f"{where}.first: is {rule.first:,}, but only {running:,} workers train at "
            f"a time. Write wait: {{first: {max(1, running // 2)}}}, or use more."
        )
    if rule.max_lead is not None and running < run.workers:
        raise ConfigError(
            f"{where}.max_lead: compares all {run.workers:,} workers, and only "
            f"{running:,} train at a time. Remove participation."
        )


def _check_never(run: Run, where: str) -> None:
    if run._needs_server or run.participation is not None:
        field = participation.field_of(run)
        raise ConfigError(
            f"{where}: never is for workers without a server, and {field} gives them "
            f"one. Write wait: {{first: 1}}, or remove {field}."
        )
    if entry(run.algorithm.name).placement != "weight":
        raise ConfigError(
            f"{where}: never needs a method that exchanges models after the optimizer, "
            f"such as async_model_average or decentralized; got {run.algorithm.name}. "
            "For a server that waits for nobody, write wait: {first: 1}."
        )
    if not run.seconds:
        raise ConfigError(
            f"{where}: with never, workers differ in their steps. Give the length of "
            "the run as a time, such as seconds: 30."
        )
