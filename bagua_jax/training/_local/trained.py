"""Compare the arrays that a step trains with those that ``params=`` selects.

Each array is named in one warning at most, however often the step is traced.
"""

import dataclasses
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import optax

from bagua_jax._internal import warning
from bagua_jax._internal.complex_pairs import is_complex
from bagua_jax.training._local.analysis import averages, sources, uses
from bagua_jax.training._local.analysis.tracing import Ordinary
from bagua_jax.training._local.arrays import trees
from bagua_jax.training._local.checks import selected
from bagua_jax.training._local.state import selection
from bagua_jax.training._local.state.layout import Layout

_SPARE_BYTES = 2**14  # a model may have a few arrays that nothing reads


class Reading(NamedTuple):
    """What one trace of a step does to the arrays of its state."""

    used: uses.Found
    made_of: list[sources.Sources]
    frozen: set[int]  # those that no data reaches

    @classmethod
    def of(cls, jaxpr: Any, count: int, weights: Collection[int]) -> "Reading":
        """Read a step; the arguments are those of :func:`.uses.find`."""
        made_of = sources.find(jaxpr, count)
        used = uses.find(jaxpr, count, weights)
        return cls(used, made_of, sources.without_data(made_of))


@dataclasses.dataclass
class Checks:
    """The warnings, and the names of the arrays that each one has judged already."""

    unexchanged: set[str] = dataclasses.field(default_factory=set)
    exchanged: set[str] = dataclasses.field(default_factory=set)
    averages: set[str] = dataclasses.field(default_factory=set)

    def warn_of_unexchanged(
        self,
        ordinary: Ordinary,
        reading: Reading,
        unselected: set[int],
        is_quiet: bool,
    ) -> None:
        """Warn if the step trains some of the ``unselected`` arrays of a worker."""
        trained = (reading.used.trained - reading.frozen) & unselected
        real = [k for k in sorted(trained) if not is_complex(ordinary.types[k])]
        names = ordinary.form.names()
        new = [names[k] for k in _note_new(real, names, self.unexchanged)]
        if new and not is_quiet:
            warning.warn(
                f"local_training: the step trains {trees.listed(new)}, which params= "
                "does not select. Such an array is never exchanged, so each worker "
                "trains its own. Unless that is intended, select all trained networks, "
                "as in params=lambda s: (s.actor, s.critic)."
            )

    def warn_of_frozen(
        self,
        layout: Layout,
        reading: Reading,
        form: trees.Form,
        trace: Callable[[trees.Form], Any],
    ) -> None:
        """Warn of parameters that the first step with their names does not train.

        Args:
            layout: the layout.
            reading: of that step.
            form: its ``(args, kwargs)``, without their arrays.
            trace: returns the step's jaxpr for another form.
        """
        ordinary = layout.ordinary
        params = layout.params.indices
        new = _note_new(params, ordinary.form.names(), self.exchanged)
        frozen = reading.frozen & {*new}
        if not frozen or layout.workers.shape[0] == 1:
            return
        spare = frozen - sources.read_by_others(reading.made_of, reading.frozen)
        types = [ordinary.types[k] for k in spare]
        if sum(t.size * t.dtype.itemsize for t in types) < _SPARE_BYTES:
            frozen -= spare

        def frozen_with(form):
            try:
                jaxpr = trace(form)
            except Exception:  # then the step is never called in that way
                return frozen
            return sources.without_data(sources.find(jaxpr, len(ordinary.types)))

        selected.warn_of_frozen(ordinary, params, frozen, form, frozen_with)

    def warn_of_averages(
        self, layout: Layout, reading: Reading, algorithm: optax.GradientTransformation
    ) -> None:
        """Warn of moving averages among the parameters that get an outer step."""
        used, made_of, frozen = reading
        ordinary = layout.ordinary
        copies = dict(zip(layout.params.indices, layout.ties.copies, strict=True))
        found = averages.find(made_of, ordinary.types, copies, used, frozen)
        if new := _note_new(found, ordinary.form.names(), self.averages):
            selection.warn_of_outer_steps(layout, algorithm, new)


def _note_new(indices: Sequence[int], names: list[str], seen: set[str]) -> list[int]:
    """Return the arrays whose names were not seen yet, and add these names."""
    new = [k for k in indices if names[k] not in seen]
    seen.update(names[k] for k in new)
    return new
