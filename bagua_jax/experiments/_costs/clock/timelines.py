"""Make the timeline of a run, with a server or without one."""

import warnings

from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._config.timeline import Timeline
from bagua_jax.experiments._config.waiting import NEVER
from bagua_jax.experiments._costs.clock import peers, served, speeds
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup import building, server
from bagua_jax.experiments._setup.data import inputs, precision
from bagua_jax.experiments._setup.data.feed import feed


def of(run: Run) -> Timeline:
    """Return a run's timeline; the runs of a command's learning rates share one."""
    if not caches.is_in_a_command():  # the user's code may change
        return _make(run)
    settings = run.identity | {"optimizer": None}
    if not names.is_own(run.algorithm.name):  # ours send the same at any rate
        settings["algorithm"] = run.identity["algorithm"] | {"learning_rate": None}
    known: dict[str, Timeline] = caches.command().timelines
    if (key := repr(settings)) not in known:
        known[key] = _make(run)
    return known[key]


def _make(run: Run) -> Timeline:
    if run._needs_server:
        server.require_fit_for_a_server(building.endless(run))
    made = inputs.of(run)
    task = made.task
    data = feed(run, made.data)
    run = building.endless(run) if run.seconds else run
    with precision.if_asked(run), warnings.catch_warnings(action="ignore"):
        # The run itself warns of what these traces find.
        drawn = speeds.Speeds(run, speeds.gradients_per_step(run, task, data))
        if server.has_server(run):
            return served.timeline(run, task, data, drawn)
        if run.algorithm._wait == NEVER:
            return peers.without_waiting(run, task, drawn)
        return peers.synchronous(run, task, drawn)
