"""The GPU memory of the candidates of ``bagua-jax tune``; runs shard no parameters."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax

from bagua_jax.experiments._advice import gpu_memory
from bagua_jax.experiments._advice.gpu_memory import GB, Budget, Footprint
from bagua_jax.experiments._advice.search import Candidate
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step import background


@dataclasses.dataclass(frozen=True)
class Scale:
    """Weighs the runs of a task.

    Attributes:
        params: the types of the task's parameters.
        parameters: of the model that the task stands for.
        budget: of a GPU.
    """

    params: Any
    parameters: int
    budget: Budget

    @property
    def _growth(self) -> float:
        return self.parameters / sum(x.size for x in jax.tree.leaves(self.params))

    @property
    def _largest(self) -> float:
        if self._growth != 1:
            return gpu_memory.largest_array(self.parameters)
        return max(x.size for x in jax.tree.leaves(self.params))

    def footprint(self, run: Run) -> Footprint:
        """Predict the bytes of a run on each GPU."""

        def state(build):
            make = functools.partial(build, run)
            return self._growth * gpu_memory.state_bytes(make, self.params, run.shape)

        algorithm = state(catalog.relaxation)
        optimizer = state(catalog.transform) - algorithm
        weights = self._growth * gpu_memory.nbytes(self.params)
        copies = gpu_memory.temporary_copies(catalog.entry(run.algorithm.name))
        if background.applies_to(dataclasses.replace(run, where="devices")):
            algorithm = 0
        return Footprint(
            weights, weights, optimizer, algorithm, copies * 4 * self._largest
        )

    def lean(self, candidate: Candidate) -> Candidate:
        """Add ``owners`` to a candidate if that saves a GB, or makes it fit."""
        run = candidate.run
        chosen = run.algorithm
        memory = gpu_memory.with_owners(chosen.name, chosen.arguments, run.shape)
        if memory is None or run.background:
            return candidate
        before = self.footprint(run)
        if before.algorithm <= GB and self.budget.holds(before):
            return candidate
        setting = {f"algorithms.{run.label}.memory": memory}
        small = Candidate.of(candidate.config, setting, lambda _: candidate.priced)
        after = self.footprint(small.run)
        if before.total - after.total > GB or self.budget.holds(
            after
        ) > self.budget.holds(before):
            return small._replace(chosen=candidate.chosen | setting)
        return candidate

    def fits(self, candidate: Candidate) -> bool:
        """Return whether a candidate fits, if need be with ``owners``."""
        return self.budget.holds(self.footprint(self.lean(candidate).run))

    def table(self, candidates: Sequence[Candidate]) -> Table:
        """Tabulate the GB of candidates."""
        rows = [(x.run.label, 1, self.footprint(x.run)) for x in candidates]
        return gpu_memory.table(rows, self.budget)

    def way_out(self, exact: Run, per_node: int) -> str:
        """Say what to do if no candidate fits; ``exact`` runs the exact mean."""
        whole = self.footprint(exact)
        if self.budget.holds(whole):
            return "No candidate fits into a GPU's memory. Keep the all-reduce."
        sharded = functools.partial(
            gpu_memory.plain, whole.parameters, whole.optimizer, self._largest
        )
        return (
            "No candidate fits into a GPU's memory, because a config does not shard "
            f"parameters. {gpu_memory.gpus_needed(sharded, self.budget, per_node)} "
            "`bagua-jax what-if` advises for sharded models."
        )
