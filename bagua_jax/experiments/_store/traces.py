"""The record of a run's traced program and data, which is part of ``sources.json``."""

import dataclasses
from typing import Literal

Part = Literal["task", "method", "data"]
LOADER = "its data loader"  # as an opaque part


@dataclasses.dataclass(frozen=True, kw_only=True)
class Trace:
    """Digests of what a run computes, and the conditions under which they hold.

    Attributes:
        task: of the initial model, the loss with its gradient, and the evaluation.
        method: of the first state and the step, which includes the loss.
        data: of the task's arrays, and of their partition.
        setting: of the config, without seed and learning rate where they are inputs.
        inputs: of the shapes of a batch and of the test data.
        state: of the shapes in a checkpoint.
        outline: of the evaluation.
        opaque: the parts that run on the host, and so are not in the digests.
        versions: those of the libraries that took part, by name.
        devices: their kind.
        is_sampled: whether ``data`` leaves out some elements.
        turn: how many other programs its process had had for this run, from the same
            files. A script may loop over tasks.
        arguments: of the command line of the script that has its code.
        variables: of the environment variables that such a script names, if some part
            is opaque.
        coarse: of task, method and data, without the last bits of float64. It may be
            missing.
    """

    task: str
    method: str
    data: str
    setting: str
    inputs: str
    state: str
    outline: str
    opaque: list[str]
    versions: dict[str, str]
    devices: str
    is_sampled: bool = False
    turn: int = 0
    arguments: str = ""
    variables: str = ""
    coarse: str = ""

    def differences(self, other: "Trace") -> tuple[Part, ...]:
        """Name the parts that differ, but not those that only follow from another."""
        data: tuple[Part, ...] = ("data",) if self.data != other.data else ()
        if data and self.inputs != other.inputs:
            return data
        if self.task != other.task:
            return "task", *data
        return ("method", *data) if self.method != other.method else data

    def unequal(self, other: "Trace") -> set[str]:
        """Name all digests that differ; ``task`` alone means the initial weights."""
        names = "task", "method", "outline", "data"
        return {x for x in names if getattr(self, x) != getattr(other, x)}

    def other_conditions(self, now: "Trace") -> str:
        """Say why the same code may give other digests now, or return ``""``."""
        if old := [k for k, x in self.versions.items() if now.versions.get(k, x) != x]:
            return f"it began with another version of {', '.join(old)}"
        is_moved = self.devices != now.devices
        return f"it began on other devices ({self.devices})" if is_moved else ""
