"""The facts about a step that its program shows, and its results cannot.

They choose between the causes of a difference, and show mistakes that the exact
algorithm or one batch hides. A step that cannot be traced has none.
"""

import dataclasses
from typing import Any

from bagua_jax.training._checking.arrays import Path
from bagua_jax.training._checking.rows import Cut

_EXACT = {"gradient_allreduce", "local_sgd"}  # the algorithms that we advise


@dataclasses.dataclass
class Program:
    """Facts about a step.

    Attributes:
        is_known: whether the step could be traced.
        local_workers: the number of workers if it is one of ``local_training``, or 0.
        is_per_process: whether it is a ``pmap`` over several processes. JAX traces that
            on the devices of this process alone.
        parameters: the paths of the arrays in the state that gradients are added to.
        computed: those of the arrays that it computes.
        passed_on: those of the arrays that it returns as it got them.
        unexchanged: those of the arrays that no algorithm changes.
        personal: those of the arrays that each worker trains alone on purpose.
        placements: those of the algorithms in it, such as ``"weight"``.
        algorithms: their names.
        has_compressor: whether ``exchange=`` sends something without an algorithm.
        cuts: how the workers divide arrays of each shape.
        draws: the primitives that draw random numbers outside of the algorithms.
        has_own_noise: whether a worker draws other numbers than the others.
        has_same_noise: whether there is a draw that all workers repeat.
        draws_in_loop: whether it draws in a ``while``, which constants may never end.
        sent_twice: the line of a collective that sends what the algorithm sends, too.
        has_one_gradient: whether the algorithm gets the same values on all workers.
        differs_only_by_noise: whether it would, if they drew the same random numbers.
        reads_own_gradient: an operation that clips or checks a worker's own gradient.
        averages_a_sum: if it averages gradients that JAX has summed, over how many.
            Their sum may still be the mean, if the loss divides by that number.
        gathers_in_loss: whether the loss gathers what the algorithm's workers hold.
    """

    is_known: bool = False
    local_workers: int = 0
    is_per_process: bool = False
    parameters: set[Path] = dataclasses.field(default_factory=set)
    computed: set[Path] = dataclasses.field(default_factory=set)
    passed_on: set[Path] = dataclasses.field(default_factory=set)
    unexchanged: set[Path] = dataclasses.field(default_factory=set)
    personal: set[Path] = dataclasses.field(default_factory=set)
    placements: set[str] = dataclasses.field(default_factory=set)
    algorithms: set[str] = dataclasses.field(default_factory=set)
    has_compressor: bool = False
    cuts: dict[tuple[int, ...], Cut] = dataclasses.field(default_factory=dict)
    draws: set[Any] = dataclasses.field(default_factory=set)
    has_own_noise: bool = False
    has_same_noise: bool = False
    draws_in_loop: bool = False
    sent_twice: str = ""
    has_one_gradient: bool = False
    differs_only_by_noise: bool = False
    reads_own_gradient: str = ""
    averages_a_sum: int = 0
    gathers_in_loss: bool = False

    @property
    def exchanges_models(self) -> bool:
        """Whether each worker takes its own step, and then exchanges its model."""
        return not self.placements.isdisjoint({"weight", "local optimizer"})

    @property
    def relaxations(self) -> list[str]:
        """The names of its algorithms, except for the exact ones."""
        return sorted(self.algorithms - _EXACT)

    @property
    def is_exact(self) -> bool:
        """Whether it is known to exchange only exact means."""
        return bool(self.algorithms) and not (self.relaxations or self.has_compressor)
