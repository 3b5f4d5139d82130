"""Warnings for runs whose clock does less than their config suggests."""

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step import reports
from bagua_jax.experiments._step.needs import needs_of
from bagua_jax.experiments.tasks import Task


def of(run: Run, task: Task) -> list[str]:
    """Return a sentence for each doubt."""
    name = run.algorithm.name
    entry = catalog.entry(name)
    if run.step_seconds is None:
        return [
            f"algorithms.{run.label}: without a clock no client of {name} is late, and "
            "each update waits for all. Add one, such as step_seconds: 0.1+0.05."
        ] * bool(entry._declared.wait)
    sentences = []
    if run.link and {*reports.names(needs_of(run, task).records)} & {*reports.LINKS}:
        sentences.append(
            f"link: times are simulated before training, so those of {run.label} use "
            "the bytes counted from its program, and not those that it records."
        )
    if run.weighting == "size" and run._buffer and run.taking == 1:
        sentences.append(
            f"weighting: size has no effect on {run.label}, whose updates have one "
            "client each."
        )
    if not run.algorithm._wait and catalog.late(run):
        cure = " Add wait: never." * (entry.placement == "weight")
        sentences.append(
            f"algorithms.{run.label}: on the clock, each exchange of {name} waits for "
            f"slow workers and for its messages, despite its staleness.{cure}"
        )
    return sentences
