"""How much a worker computes in a step, compared with the other settings."""

import dataclasses
from collections.abc import Mapping

from bagua_jax.experiments._config import Conditions
from bagua_jax.experiments._costs import peer_traffic, totals
from bagua_jax.experiments.runs.finished import Finished


@dataclasses.dataclass(frozen=True)
class Work:
    """The compute times of some settings, relative to the stated one.

    Attributes:
        factors: by name; 1 for the settings with the fewest samples in a step.
        note: says so; empty if all do the same work.
        samples: of a step with the factor 1.
    """

    factors: Mapping[str, float]
    note: str = ""
    samples: float = 1.0


def samples(run: Conditions, size: float) -> float:
    """Return a worker's mean samples in a step or round, for a data set of this size.

    The config gives them, so that sampled clients of unequal sizes add no noise.
    """
    if run.local_epochs or isinstance(run.samples, str):
        return (run.local_epochs or 1) * size / run.workers
    return run.samples


def of_configs(
    runs: Mapping[str, Conditions], size: float, reference: str = ""
) -> Work:
    """Compare runs on a data set with ``size`` training samples.

    The compute time is that of the run ``reference``, or else of the fewest samples.
    """
    if not runs:
        return Work({})
    counts = {name: samples(run, size) for name, run in runs.items()}
    why = "" if reference else ", which has the fewest samples"
    reference = reference or min(counts, key=counts.__getitem__)
    factors = {name: round(x / counts[reference], 9) for name, x in counts.items()}
    if not (others := {*factors.values()} - {1}):
        return Work(factors, samples=counts[reference])
    step = "round" if runs[reference].local_epochs else "step"
    note = (
        f"The compute time is for a {step} of {reference}{why}. Other settings compute "
        f"up to {max(others):.4g} times as long, in proportion to their samples."
    )
    batches = {
        (x.batch_size, x.batch_size == "full" and x.workers) for x in runs.values()
    }
    if len(batches) > 1:
        note += (
            " For batch sizes this is an assumption: a GPU often needs less time per "
            "sample in a larger batch."
        )
    return Work(factors, note, counts[reference])


def of_runs(runs: Mapping[str, Finished]) -> Work:
    """Compare the finished runs whose time can be predicted."""
    timed = {
        name: run for name, run in runs.items() if peer_traffic.of(run.summary, run.run)
    }
    # Epochs also count a method's second gradients, so the largest size is right.
    size = max(map(_size_of_data, timed.values()), default=0)
    has_batches = {_has_batches(run.run) for run in timed.values()}
    if not size and len(has_batches) > 1:
        return Work(
            {},
            "Warning: all settings get the same compute time per step, although their "
            "samples differ, because these runs did not count their epochs.",
        )
    work = of_configs({name: run.run for name, run in timed.items()}, size or 1)
    sizes = ((run.label, _size_of_data(run)) for run in timed.values())
    if busier := sorted({label for label, own in sizes if 0 < 1.1 * own < size}):
        note = f"The second gradients of {', '.join(busier)} take no time here."
        return dataclasses.replace(work, note=f"{work.note} {note}".strip())
    return work


def _has_batches(run: Conditions) -> bool:
    """Return whether the samples of a step do not depend on the data set."""
    return samples(run, 0) > 0


def _size_of_data(run: Finished) -> float:
    """Return the training samples that a run's epochs imply; 0 if they do not."""
    epochs = totals.at_end(run, "epochs")
    read = samples(run.run, 0) * run.run.taking * run.summary["steps"]
    return read / epochs if epochs else 0
