"""Run a gradient's jaxpr, and keep each sum over the batch as one term per worker.

Every equation runs unchanged, and gives an array x. If an equation sums over the rows
of the batch, its terms are computed next to it::

    x == parts.sum(0) + rest

Linear equations pass the terms on, and all others drop them. The caller exchanges the
parts of the gradients, and the compiler removes the form that nobody uses. The identity
holds for any choice of rows. So a wrong batch axis costs bytes, but never a number.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.mesh_axes import Layout
from bagua_jax.training._exchange import (
    choosing,
    dimensions,
    moves,
    products,
    sums,
    weights,
)
from bagua_jax.training._exchange.codecs import Codecs
from bagua_jax.training._exchange.crossings import (
    WEIGHTS,
    Crossings,
    Traffic,
    bytes_of,
    exact,
)
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._exchange.grid import Grid, Rows, in_mesh_of
from bagua_jax.training._exchange.sums import is_inexact
from bagua_jax.training._exchange.values import Value, barrier, union

_Layouts = Sequence[Layout | None]
_KEEP_ZERO = weights.COPIES | kinds.RETYPINGS | (kinds.RESHAPES - {"squeeze"})


@dataclasses.dataclass(frozen=True)
class Interpreter:
    """Evaluates a jaxpr with :class:`.values.Value` instead of arrays.

    Attributes:
        grid: the workers.
        sums: the arithmetic of terms.
        codecs: compressors for gradients in loops and for weights, if there are any.
        draws: returns the rows of the random numbers that an equation draws.
        enter: evaluates the bodies of an equation, as :func:`.control_flow.run` does.
        swaps: the products whose terms are computed with swapped operands.
        crossings: collects the operations that combine rows.
        path: identifies the calls that lead here.
        trips: how often this jaxpr runs in one call; an estimate.
        gathered: the weights that were gathered in this trace, by identity.
        is_in_scan: whether this is the body of a ``scan``.
    """

    grid: Grid
    sums: sums.Sums
    codecs: Codecs
    draws: Callable[[Any], Rows | None]
    enter: Callable[..., list[Value] | None]
    swaps: frozenset[products.Place]
    crossings: Crossings = dataclasses.field(default_factory=Crossings)
    path: tuple[int, ...] = ()
    trips: float = 1
    gathered: dict[int, Any] = dataclasses.field(default_factory=dict)
    is_in_scan: bool = False

    @property
    def is_manual(self) -> bool:
        """Whether this is the body of a ``shard_map`` over the workers."""
        return isinstance(self.sums, sums.ManualSums)

    @property
    def has_gates(self) -> bool:
        """Whether products give tokens here: in loops, if a worker is one device."""
        mesh, codecs = self.grid.mesh, self.codecs
        is_whole = mesh is not None and mesh.size == self.grid.n
        return (
            is_whole and self.trips > 1 and bool(codecs.gradients or codecs.has_weights)
        )

    def run(
        self, body: forms.Body, args: Sequence[Value], layouts: _Layouts = ()
    ) -> list[Value]:
        """Evaluate a jaxpr; ``layouts`` are those of outputs that are gradients."""
        jaxpr = body.jaxpr
        consts = [x if isinstance(x, Value) else Value(x) for x in body.consts]
        ends = weights.destinations(jaxpr, layouts)
        factors = weights.factors(jaxpr, layouts) if self.codecs.gradients else {}
        known = dict(
            zip([*jaxpr.constvars, *jaxpr.invars], [*consts, *args], strict=True)
        )

        def equation(eqn, ins):
            outs = self.equation(eqn, ins, list(map(ends.get, eqn.outvars)))
            for i, var in enumerate(eqn.outvars):
                # Each worker's term would need the whole of a sharded factor.
                others = [known[v] for v in factors.get(var, ()) if v in known]
                if layout := next(filter(None, map(self.shards_of, others)), None):
                    (outs[i],) = self.send([outs[i]], [layout], (eqn, i))
                known[var] = outs[i]
            return outs

        literal = lambda x: Value(x, is_zero=not np.any(x))  # noqa: E731
        return jaxprs.evaluate(jaxpr, consts, args, equation, literal)

    def equation(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Evaluate one equation."""
        with eqn.ctx.manager:
            mesh = jax.sharding.get_abstract_mesh()
        if (inner := self.as_in(mesh)) is not self:
            with eqn.ctx.manager:
                return inner.equation(eqn, ins, layouts)
        if isinstance(form := forms.nested(eqn), forms.Known):
            outs = self.enter(self, eqn, form, ins, layouts)
            return self.primitive(eqn, ins, ()) if outs is None else outs
        name = eqn.primitive.name
        if name == "optimization_barrier":
            return barrier(ins, [True] * len(ins))
        if name == "device_put" and len(ins) > 1:
            each = zip(_one_by_one(eqn), ins, layouts, strict=True)
            return [self.primitive(one, [v], [layout])[0] for one, v, layout in each]
        rules = {"all_gather": self.all_gather, "reduce_scatter": self.reduce_scatter}
        return rules.get(name, self.primitive)(eqn, ins, layouts)

    def as_in(self, mesh: Any) -> "Interpreter":
        """Return the interpreter for a part of the program with other types of axes."""
        if (grid := self.grid.as_in(mesh)) is self.grid:
            return self
        codecs = replace(self.codecs, grid=grid)
        return replace(self, grid=grid, sums=sums.Sums(grid), codecs=codecs)

    @contextlib.contextmanager
    def at(self, x: Any) -> Iterator["Interpreter"]:
        """Work on an array that a part with other types of axes may have made."""
        with in_mesh_of(x):
            yield self.as_in(jax.sharding.get_abstract_mesh())

    def inside(self, eqn: Any, trips: float = 1, **changes: Any) -> "Interpreter":
        """Return the interpreter for a body that is traced on its own."""
        changes = {"gathered": {}, "is_in_scan": False} | changes
        path = (*self.path, id(eqn))
        return replace(self, path=path, trips=self.trips * trips, **changes)

    def note(self, place: tuple, traffic: Traffic) -> None:
        """Account for traffic at a place: an equation, and anything hashable."""
        key: Hashable = self.path, id(place[0]), *place[1:]
        plain, sent = self.trips * traffic.plain, self.trips * traffic.sent
        self.crossings.certain[key] = traffic._replace(plain=plain, sent=sent)

    def bit(self, eqn: Any, sent: float, size: float = 0) -> int:
        """Return the bit of an equation that combines the rows of different workers."""
        key = self.path, id(eqn)
        return self.crossings.bit(key, eqn, self.trips * sent, self.trips * size)

    # --- single operations ---

    def primitive(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Run an operation unchanged, and compute what is known about its outputs."""
        name, has_rows = eqn.primitive.name, any(v.rows for v in ins)
        if (name in kinds.CONTRACTIONS and has_rows) or self.asks_for_whole(eqn):
            is_fetched = any(v.weight and v.weight.codec for v in ins)
            ins = [self.whole(v, (eqn, i)) for i, v in enumerate(ins)]
            if is_fetched and has_rows:
                ins = [replace(v, x=self.codecs.probe(v.x, v.rows)) for v in ins]
        if layouts and layouts[0] is not None and not has_rows:
            ins = self.send_update(eqn, ins, layouts[0])
        xs = self.sums.apply(eqn, ins)

        needs = union(v.needs for v in ins)
        terms = self.sums.of_sum(eqn, ins, (*self.path, id(eqn)) in self.swaps)
        is_sum = terms is not None
        bit = self.account(eqn, ins, is_sum)
        if terms is None:
            terms = self.sums.of_linear(eqn, ins)
            if terms and not self.is_manual:
                self.note_factors(eqn, ins)
        else:
            terms = [replace(t, sums=t.sums | bit) for t in terms]

        if self.is_manual:
            is_data = not is_sum and (
                any(v.is_data for v in ins) or moves.may_differ(eqn)
            )
        else:
            is_data = forms.is_generator(eqn) or any(
                v.is_data and shape_of(var)
                for v, var in zip(ins, eqn.invars, strict=True)
            )
        is_zero = name in _KEEP_ZERO and all(v.is_zero for v in ins)
        known = [v.weight for v in ins]
        outs = []
        for i, (x, var) in enumerate(zip(xs, eqn.outvars, strict=True)):
            own = terms[i] if terms else None
            rows = self.rows_of(eqn, ins, var, is_data and own is None)
            weight = (
                weights.follow(eqn, known, var) if any(known) and not rows else None
            )
            if name in kinds.CONTRACTIONS and self.has_gates:
                x = self.codecs.probe(x, rows, is_result=True)
            outs.append(Value(x, own, rows, weight, needs | bit, is_data, is_zero))
        if self.is_manual:
            moved = 0 if is_sum else moves.of_collective(eqn, self.grid)
        else:
            is_gathered = has_rows and self.asks_for_whole(eqn)
            if name == "reshard":  # its type says whether the rows are divided
                is_gathered &= self.grid.has_workers(self.grid.typed_layout(ins[0].x))
            moved = 0 if bit else moves.of_rows(eqn, ins, outs, is_gathered)
            for i, v in enumerate(ins):
                if v.weight and has_rows:  # such as a lookup in an embedding
                    size = min(bytes_of(eqn.invars[i]), bytes_of(*eqn.outvars))
                    self.note_exact(v.weight, (eqn, i), size)
        if moved:
            self.note((eqn,), exact(eqn, moved))
        return outs

    def account(self, eqn: Any, ins: list[Value], is_sum: bool) -> int:
        """Record how an operation combines rows; return its bit, or 0."""
        crossings, form = self.crossings, forms.nested(eqn)
        if forms.has_effects(eqn):
            crossings.forced |= union(v.needs for v in ins)
        is_unknown = isinstance(form, forms.Unknown) and any(v.is_data for v in ins)
        if is_unknown or (eqn.outvars and moves.is_repeated(eqn, ins)):
            crossings.unknown = crossings.unknown or jaxprs.describe(eqn)()
        if is_sum:
            crossings.has_sum = True
            for v in ins:
                merge = v.rows and crossings.merges.get(v.rows.blocks)
                crossings.merged = crossings.merged or merge or None
            size = sum(math.prod(shape_of(var)) for var in eqn.outvars)
            return self.bit(eqn, moves.of_sum(eqn, ins), size)
        mixed = [
            var
            for i, (v, var) in enumerate(zip(ins, eqn.invars, strict=True))
            if v.rows and dimensions.mixes_rows(eqn, i, v.rows)
        ]
        if not mixed:
            return 0
        name = eqn.primitive.name
        bit = self.bit(eqn, moves.of_mixing(eqn, mixed))
        if name == "dynamic_slice":
            crossings.cut = crossings.cut or exact(eqn, bytes_of(*mixed))
        elif name in kinds.CONTRACTIONS and not is_inexact(eqn.outvars[0]):
            crossings.integers |= bit
        elif name == "sort":
            crossings.sorts |= bit
        elif name == "gather" and ins[1].needs & crossings.sorts and ins[0].x.ndim > 1:
            crossings.reordered = crossings.reordered or exact(eqn, bytes_of(*mixed))
        return bit

    def rows_of(
        self, eqn: Any, ins: list[Value], var: Any, is_data: bool
    ) -> Rows | None:
        """Find the rows of an output; a sharding in the program comes first."""
        if self.is_manual:
            return None
        name, shape, n = eqn.primitive.name, shape_of(var), self.grid.n
        found = [
            dimensions.follow_rows(eqn, i, v.rows, shape, n)
            for i, v in enumerate(ins)
            if v.rows and not moves.is_repeated(eqn, ins)
        ]
        if forms.is_generator(eqn):
            found.append(self.draws(eqn))
            self.crossings.has_undivided_noise |= not any(found)
        before = ins[0].rows if name == "reshape" else None
        if before and found[0] and found[0].blocks > before.blocks:
            self.crossings.merges.setdefault(found[0].blocks, exact(eqn, bytes_of(var)))
        if is_data:
            said = _sharding_of(eqn) or getattr(var.aval, "sharding", None)
            found.insert(0, self.grid.rows(said))
        return next((rows for rows in found if dimensions.fits(rows, shape, n)), None)

    # --- parameters that are sharded over the workers ---

    def asks_for_whole(self, eqn: Any) -> bool:
        """Return whether a sharding constraint gives each worker a whole array."""
        said = _sharding_of(eqn)
        if said is None or P.UNCONSTRAINED in said.spec.partitions:
            return False
        # A reshard to other types of axes moves nothing.
        before = eqn.invars[0].aval.sharding.mesh
        is_cast = eqn.primitive.name == "reshard" and said.mesh != before
        return not is_cast and not self.grid.rows(said)

    def shards_of(self, v: Value) -> Layout | None:
        """Return the layout of a weight that is sharded over the workers."""
        return v.weight.layout if v.weight and not self.is_manual else None

    def whole(self, v: Value, place: tuple) -> Value:
        """Gather a sharded parameter with its compressor, at most once."""
        if v.weight is None or self.is_manual:
            return v
        weight, size = v.weight, jnp.asarray(v.x).nbytes
        if id(v.x) not in self.gathered:
            x = v.x
            if weight.codec is not None and _is_compressible(x):
                x = self.codecs.gather(x, weight, self.is_in_scan and weight.is_layer)
                self.note_rounded(weight, place, size)
            else:
                self.note_exact(weight, place, size)
            self.gathered[id(v.x)] = v.x, x  # keep v.x, so that its identity stays
        return replace(v, x=self.gathered[id(v.x)][1], weight=None)

    def note_rounded(self, weight: weights.Weight, place: tuple, size: int) -> None:
        """Account for the compressed gather of a weight of this many bytes."""
        sent = choosing.EIGHT_BITS * size
        self.note((*place, "weight"), Traffic(lambda: weight.name, size, sent))

    def note_exact(self, weight: weights.Weight, place: tuple, size: int) -> None:
        """Account for XLA's gather of a weight, unless the user wants it exact."""
        line = jaxprs.describe(place[0])
        name = lambda: f"the exact gather of {weight.name or 'the array'} for {line()}"  # noqa: E731
        if not weight.is_kept_exact:
            sent = size / weight.repeats
            self.note((*place, "weight"), Traffic(name, sent, sent, WEIGHTS))

    def note_factors(self, eqn: Any, ins: list[Value]) -> None:
        """Account for the sharded weights that each worker's term is multiplied by."""
        if eqn.primitive.name in ("mul", "div", "dot_general"):
            for i, v in enumerate(ins):
                if v.weight and not v.terms:
                    self.note_exact(v.weight, (eqn, i), bytes_of(eqn.invars[i]))

    def send(self, values: list[Value], layouts: _Layouts, place: tuple) -> list[Value]:
        """Exchange the values that have terms and a layout, in one message."""
        if self.codecs.gradients is None or self.is_manual:
            return values
        price, values = choosing.Price.of(self.codecs.gradients), list(values)
        terms = choosing.sendable(values, layouts, self.crossings.forced)
        chosen = choosing.worthwhile(terms, price, self.crossings, self.trips)
        line = jaxprs.describe(place[0])
        by_mesh: dict[Any, list[int]] = {}
        for i, replaced in chosen.items():
            name = lambda: f"a gradient of {line()}"  # noqa: E731
            own = choosing.traffic_of(
                name, terms[i], replaced, price, self.grid, layouts[i] or ()
            )
            self.note((*place, "gradient", i), own)
            with self.at(values[i].x) as here:
                by_mesh.setdefault(here.grid, []).append(i)
        for group in by_mesh.values():
            with self.at(values[group[0]].x) as here:
                totals = here.codecs.scatter(
                    [terms[i] for i in group],
                    [layouts[i] for i in group],
                    [values[i].x for i in group],
                )
            for i, x in zip(group, totals, strict=True):
                values[i] = Value(x, needs=terms[i].needs, is_data=terms[i].is_partial)
        return values

    def send_update(self, eqn: Any, ins: list[Value], layout: Layout) -> list[Value]:
        """Exchange a layer's sharded gradient before it is written into the stack."""
        at, own = weights.layout_of_update(eqn, layout) or (0, ())
        if not self.grid.has_workers(own):
            return ins
        layouts = [own if i == at else None for i in range(len(ins))]
        return self.send(ins, layouts, (eqn,))

    # --- FSDP by hand, inside a shard_map ---

    def is_over_workers(self, eqn: Any) -> bool:
        """Return whether a collective has the workers' axes, in their order."""
        axes = self.grid.layout(P(forms.axes_of(eqn)))
        is_plain = self.is_manual and eqn.params["axis_index_groups"] is None
        return is_plain and axes == self.grid.layout(P(self.grid.axes))

    def all_gather(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Compress the gather of a parameter."""
        (v,), size = ins, bytes_of(*eqn.outvars)
        if not (v.weight and self.is_over_workers(eqn)):
            return self.primitive(eqn, ins, layouts)
        if v.weight.codec is None or not _is_compressible(v.x):
            self.note_exact(v.weight, (eqn,), size)
            return [Value(*jaxprs.apply(eqn, v.x), is_data=True)]
        self.note_rounded(v.weight, (eqn,), size)
        rows = self.codecs.gather_here(v.x, v.weight)
        x = jnp.moveaxis(rows, 0, eqn.params["all_gather_dimension"])
        return [Value(x.reshape(shape_of(eqn.outvars[0])), is_data=True)]

    def reduce_scatter(
        self, eqn: Any, ins: list[Value], layouts: _Layouts
    ) -> list[Value]:
        """Compress the sum of a sharded gradient."""
        if layouts[0] is None or not self.is_over_workers(eqn):
            return self.primitive(eqn, ins, layouts)
        (v,), dim, size = ins, eqn.params["scatter_dimension"], bytes_of(*eqn.invars)
        self.crossings.has_sum = True
        if self.codecs.gradients is None:
            self.crossings.scattered |= (bit := self.bit(eqn, size))
            return [Value(*jaxprs.apply(eqn, v.x), needs=v.needs | bit, is_data=True)]
        self.note((eqn,), exact(eqn, size)._replace(sent=choosing.EIGHT_BITS * size))
        rows = v.x.reshape(*v.x.shape[:dim], self.grid.n, -1, *v.x.shape[dim + 1 :])
        x = self.codecs.scatter_here(jnp.moveaxis(rows, dim, 0))
        return [Value(x.reshape(shape_of(eqn.outvars[0])), needs=v.needs, is_data=True)]


def _sharding_of(eqn: Any) -> NamedSharding | None:
    """Return the sharding that a constraint or a ``reshard`` asks for."""
    key = {"sharding_constraint": "sharding", "reshard": "dst_sharding"}
    said = eqn.params.get(key.get(eqn.primitive.name))
    return said if isinstance(said, NamedSharding) else None


def _is_compressible(x: Any) -> bool:
    """Return whether a weight is worth compressing; gains and biases stay exact.

    So do weights that the loss has rounded to integers, or to less than a byte.
    """
    dtype = jnp.result_type(x)
    has_bytes = jnp.issubdtype(dtype, jnp.inexact) and jnp.finfo(dtype).bits >= 8
    return has_bytes and sum(length > 1 for length in jnp.shape(x)) > 1


def _one_by_one(eqn: Any) -> list[Any]:
    """Split a ``device_put`` into one for each array; its parameters list them."""
    return [
        eqn.replace(
            invars=[old],
            outvars=[new],
            params={key: values[k : k + 1] for key, values in eqn.params.items()},
        )
        for k, (old, new) in enumerate(zip(eqn.invars, eqn.outvars, strict=True))
    ]
