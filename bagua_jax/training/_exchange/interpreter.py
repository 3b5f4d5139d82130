"""Run a gradient's jaxpr, and keep each sum over the batch as one term per worker.

Every equation runs unchanged, and gives an array x. If an equation sums over the rows
of the batch, its terms are computed next to it::

    x == parts.sum(0) + rest

Linear equations pass the terms on, and all others drop them. The caller exchanges the
parts of the gradients, and the compiler removes the form that nobody uses. The identity
holds for any choice of rows. So a wrong batch axis costs bytes, but never a number.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import jaxprs
from bagua_jax.training._exchange import dimensions, sums, weights
from bagua_jax.training._exchange.codecs import Codecs
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._exchange.grid import Grid, Layout, Rows
from bagua_jax.training._exchange.values import Value, common_kind, union

_Layouts = Sequence[Layout | None]
_PRODUCTS = ("dot_general", "conv_general_dilated", "ragged_dot_general")
_KEEP_ZERO = {*weights.COPIES, "broadcast_in_dim", "reshape", "transpose", "pvary"}


class Crossings:
    """The operations that combine the rows of different workers; each is one bit."""

    def __init__(self):
        self._bits: dict[Any, int] = {}
        self._names: list[Callable[[], str]] = []
        self.has_sum = False  # whether any sum over rows was found
        self.scattered = 0  # the program's own scatters of gradients that stay exact
        self.merges: dict[int, Callable[[], str]] = {}  # reshapes by their Rows.blocks
        self.merged = ""  # the first of them whose rows are summed
        self.cut = ""  # the first scan or dynamic slice along the rows

    def bit(self, path: tuple[int, ...], eqn: Any) -> int:
        """Return the bit of an equation. Later equations have higher bits."""
        if (key := (path, id(eqn))) not in self._bits:
            self._bits[key] = 1 << len(self._names)
            self._names.append(jaxprs.describe(eqn))
        return self._bits[key]

    def describe(self, mask: int) -> list[str]:
        """Name some crossings, each with its source line."""
        return [name() for at, name in enumerate(self._names) if mask >> at & 1]


@dataclasses.dataclass(frozen=True)
class Interpreter:
    """Evaluates a jaxpr with :class:`.values.Value` instead of arrays.

    Attributes:
        grid: the workers.
        sums: the arithmetic of terms.
        codecs: compressors for gradients in loops and for weights, if there are any.
        draws: returns the rows of the random numbers that an equation draws.
        crossings: collects the operations that combine rows.
        path: identifies the calls that lead here.
        gathered: the weights that were gathered in this trace, by identity.
        is_in_scan: whether this is the body of a ``scan``.
    """

    grid: Grid
    sums: sums.Sums
    codecs: Codecs
    draws: Callable[[Any], Rows | None]
    crossings: Crossings = dataclasses.field(default_factory=Crossings)
    path: tuple[int, ...] = ()
    gathered: dict[int, Any] = dataclasses.field(default_factory=dict)
    is_in_scan: bool = False

    @property
    def is_manual(self) -> bool:
        """Whether this is the body of a ``shard_map`` over the workers."""
        return isinstance(self.sums, sums.ManualSums)

    def run(
        self,
        jaxpr: Any,
        consts: Sequence[Any],
        args: Sequence[Value],
        layouts: _Layouts = (),
    ) -> list[Value]:
        """Evaluate a jaxpr; ``layouts`` are those of outputs that are gradients."""
        ends = weights.destinations(jaxpr, layouts)
        return jaxprs.evaluate(
            jaxpr,
            [x if isinstance(x, Value) else Value(x) for x in consts],
            args,
            lambda eqn, ins: self.equation(eqn, ins, list(map(ends.get, eqn.outvars))),
            lambda x: Value(x, is_zero=not np.any(x)),
        )

    def equation(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Evaluate one equation."""
        name = eqn.primitive.name
        with eqn.ctx.manager:
            mesh = jax.sharding.get_abstract_mesh()
        if (grid := self.grid.as_in(mesh)) is not self.grid:
            codecs = replace(self.codecs, grid=grid)
            inner = replace(self, grid=grid, sums=sums.Sums(grid), codecs=codecs)
            with eqn.ctx.manager:
                return inner.equation(eqn, ins, layouts)
        if name in jaxprs.INLINED:
            return self.call(eqn, ins, layouts)
        if name == "optimization_barrier":
            return _barrier(ins, [True] * len(ins))
        rule = {
            "scan": self.scan,
            "while": self.while_loop,
            "cond": self.cond,
            "shard_map": self.shard_map,
            "all_gather": self.all_gather,
            "reduce_scatter": self.reduce_scatter,
        }.get(name, self.primitive)
        return rule(eqn, ins, layouts)

    def inside(self, eqn: Any, **changes: Any) -> "Interpreter":
        """Return the interpreter for a body that is traced on its own."""
        changes = {"gathered": {}, "is_in_scan": False} | changes
        return replace(self, path=(*self.path, id(eqn)), **changes)

    # --- single operations ---

    def primitive(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Run an operation unchanged, and compute what is known about its outputs."""
        name, has_rows = eqn.primitive.name, any(v.rows for v in ins)
        if (name in _PRODUCTS and has_rows) or self.asks_for_whole(eqn):
            ins = list(map(self.whole, ins))
        if layouts and layouts[0] is not None and not has_rows:
            ins = self.send_update(eqn, ins, layouts[0])
        xs = jaxprs.apply(eqn, *(v.x for v in ins))

        needs, bit = union(v.needs for v in ins), 0
        terms = self.sums.of_sum(eqn, ins)
        is_sum = terms is not None
        if is_sum or any(
            v.rows and dimensions.mixes_rows(eqn, i, v.rows) for i, v in enumerate(ins)
        ):
            bit = self.crossings.bit(self.path, eqn)
            if name == "dynamic_slice":
                self.crossings.cut = self.crossings.cut or jaxprs.describe(eqn)()
        if terms is None:
            terms = self.sums.of_linear(eqn, ins)
        else:
            self.crossings.has_sum = True
            terms = [replace(t, sums=t.sums | bit) for t in terms]
            for v in ins:
                if v.rows and (merge := self.crossings.merges.get(v.rows.blocks)):
                    self.crossings.merged = self.crossings.merged or merge()

        if self.is_manual:
            is_data = name == "axis_index" or any(v.is_data for v in ins) and not is_sum
        else:
            is_data = name == "random_bits" or any(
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
            outs.append(Value(x, own, rows, weight, needs | bit, is_data, is_zero))
        return outs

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
            if v.rows
        ]
        if name == "random_bits":
            found.append(self.draws(eqn))
        before = ins[0].rows if name == "reshape" else None
        if before and found[0] and found[0].blocks > before.blocks:
            self.crossings.merges.setdefault(found[0].blocks, jaxprs.describe(eqn))
        if is_data:
            said = _sharding_of(eqn) or getattr(var.aval, "sharding", None)
            found.insert(0, self.grid.rows(said))
        return next((rows for rows in found if _fits(rows, shape, n)), None)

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

    def whole(self, v: Value) -> Value:
        """Gather a sharded parameter with the compressor for weights, at most once."""
        if v.weight is None or not _is_matrix(v.x) or self.is_manual:
            return v
        if id(v.x) not in self.gathered:
            is_packed = self.is_in_scan and v.weight.is_layer
            # Keep x, so that no other array gets its identity.
            self.gathered[id(v.x)] = v.x, self.codecs.gather(v.x, v.weight, is_packed)
        return Value(self.gathered[id(v.x)][1])

    def send(self, values: list[Value], layouts: _Layouts) -> list[Value]:
        """Exchange the values that have terms and a layout, in one message."""
        if self.codecs.gradients is None or self.is_manual:
            return values
        pairs = enumerate(zip(values, layouts, strict=True))
        sent = {i: v.terms for i, (v, to) in pairs if v.terms and to is not None}
        sent = {i: t for i, t in sent.items() if not jnp.iscomplexobj(t.parts)}
        likes = [values[i].x for i in sent]
        totals = self.codecs.scatter(
            [*sent.values()], [layouts[i] for i in sent], likes
        )
        values = list(values)
        for (i, terms), total in zip(sent.items(), totals, strict=True):
            values[i] = Value(total, needs=terms.needs, is_data=terms.is_partial)
        return values

    def send_update(self, eqn: Any, ins: list[Value], layout: Layout) -> list[Value]:
        """Exchange a layer's sharded gradient before it is written into the stack."""
        at, own = weights.layout_of_update(eqn, layout) or (0, ())
        if not self.grid.has_workers(own):
            return ins
        return self.send(ins, [own if i == at else None for i in range(len(ins))])

    # --- FSDP by hand, inside a shard_map ---

    def is_over_workers(self, eqn: Any) -> bool:
        """Return whether a collective has the workers' axes, in their order."""
        axes = self.grid.layout(P(eqn.params["axis_name"]))
        is_plain = self.is_manual and eqn.params["axis_index_groups"] is None
        return is_plain and axes == self.grid.layout(P(self.grid.axes))

    def all_gather(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Compress the gather of a parameter."""
        (v,) = ins
        if not (v.weight and _is_matrix(v.x) and self.is_over_workers(eqn)):
            return self.primitive(eqn, ins, layouts)
        rows = self.codecs.gather_here(v.x)
        x = jnp.moveaxis(rows, 0, eqn.params["all_gather_dimension"])
        return [Value(x.reshape(shape_of(eqn.outvars[0])), is_data=True)]

    def reduce_scatter(
        self, eqn: Any, ins: list[Value], layouts: _Layouts
    ) -> list[Value]:
        """Compress the sum of a sharded gradient."""
        if layouts[0] is None or not self.is_over_workers(eqn):
            return self.primitive(eqn, ins, layouts)
        (v,), dim = ins, eqn.params["scatter_dimension"]
        self.crossings.has_sum = True
        if self.codecs.gradients is None or jnp.iscomplexobj(v.x):
            self.crossings.scattered |= (bit := self.crossings.bit(self.path, eqn))
            return [_needing(out, bit) for out in self.primitive(eqn, ins, layouts)]
        rows = v.x.reshape(*v.x.shape[:dim], self.grid.n, -1, *v.x.shape[dim + 1 :])
        x = self.codecs.scatter_here(jnp.moveaxis(rows, dim, 0))
        return [Value(x.reshape(shape_of(eqn.outvars[0])), needs=v.needs, is_data=True)]

    # --- calls, branches and loops ---

    def call(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Evaluate the body of a call in place."""
        params = eqn.params
        if params.get("differentiated") and (keep := params["prevent_cse"]):
            # Without the barrier XLA would undo the recomputation of jax.checkpoint.
            ins = _barrier(ins, keep if isinstance(keep, tuple) else [True] * len(ins))
        inner = replace(self, path=(*self.path, id(eqn)))
        with _scope_of(eqn):
            ins = self.constrain(ins, params.get("in_shardings"))
            outs = inner.run(*jaxprs.body_of(eqn), ins, layouts)
            return self.constrain(outs, params.get("out_shardings"))

    def constrain(self, values: list[Value], shardings: Any) -> list[Value]:
        """Apply the shardings of an inner ``jit``."""
        values = list(values)
        for i, sharding in enumerate(shardings or ()):
            if isinstance(sharding, NamedSharding) and not self.is_manual:
                v, move = values[i], lax.with_sharding_constraint
                x = (jax.reshard if self.grid.is_explicit else move)(v.x, sharding)
                said = v.is_data and not v.terms and self.grid.rows(sharding)
                values[i] = replace(v, x=x, rows=said or v.rows)
        return values

    def convert(self, values: Sequence[Value], kinds: Sequence[Value]) -> list[Value]:
        """Give values the descriptions and the arrays of :func:`.common_kind`."""
        found = []
        for v, kind in zip(values, kinds, strict=True):
            terms = None
            if kind.terms:
                parts = v.terms.parts if v.terms else self.sums.zeros(v.x)
                rest = None if kind.terms.rest is None else v.rest_or_zeros()
                terms = replace(kind.terms, parts=parts, rest=rest)
            found.append(replace(kind, x=v.x, terms=terms))
        return found

    def settle(self, carry: list[Value], step: Callable[..., Any]) -> list[Value]:
        """Find descriptions of a loop's carry that hold in all iterations."""
        kinds = [common_kind(v, v) for v in carry]
        while kinds:
            after = jax.eval_shape(step, self.convert(carry, kinds))
            kinds, before = list(map(common_kind, kinds, after)), kinds
            if kinds == before:
                break
        return kinds

    def scan(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Evaluate a ``scan``, and exchange the gradient of each layer in its body."""
        first, count = jaxprs.loop_sizes(eqn)
        consts, carry = ins[:first], ins[first : first + count]
        # A carried total of replicated gradients is exchanged once, after the loop. One
        # of sharded gradients takes exchanged terms, or it would not be sharded.
        totals = [
            to if to and self.grid.has_workers(to) else None for to in layouts[:count]
        ]
        layers = [
            None if to is None or self.grid.has_workers(to[:1]) else to[1:]
            for to in layouts[count:]
        ]

        @functools.partial(jax.jit, inline=True)  # so that each kind is traced once
        @self.codecs.packing_gathers
        def body(carry, xs):
            inner = self.inside(eqn, is_in_scan=True)
            args = [*consts, *carry, *xs]
            outs = inner.run(*jaxprs.body_of(eqn), args, [*totals, *layers])
            return outs[:count], self.send(outs[count:], layers)

        def step(carry, xs):
            carry, ys = body(carry, xs)
            return self.convert(carry, kinds), ys

        if any(v.rows and v.rows.axis == 0 for v in ins[first + count :]):
            self.crossings.cut = self.crossings.cut or jaxprs.describe(eqn)()
        xs = [self.sliced(v) for v in ins[first + count :]]
        one = lambda: jax.tree.map(lambda x: lax.index_in_dim(x, 0, 0, False), xs)  # noqa: E731
        options = {key: eqn.params[key] for key in ("length", "reverse", "unroll")}
        if not options["length"]:
            return self.primitive(eqn, ins, ())
        with _scope_of(eqn):
            kinds = self.settle(carry, lambda carry: body(carry, one())[0])
            last, ys = lax.scan(step, self.convert(carry, kinds), xs, **options)
        return [*last, *map(_stacked, ys)]

    def sliced(self, v: Value) -> Value:
        """Describe one step of a ``scan`` over a value, whose arrays stay whole."""
        rows = v.rows and Rows(v.rows.axis - 1, v.rows.blocks)
        if rows and rows.axis < 0:  # micro-batches: divide the rows of each
            rows = Rows(0) if _fits(Rows(0), jnp.shape(v.x)[1:], self.grid.n) else None
        terms = v.terms and replace(v.terms, parts=jnp.swapaxes(v.terms.parts, 0, 1))
        return replace(v, terms=terms, rows=rows, weight=v.weight and v.weight.sliced())

    def while_loop(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Evaluate a ``while_loop``."""
        test, body = eqn.params["cond_jaxpr"], eqn.params["body_jaxpr"]
        first, last = eqn.params["cond_nconsts"], len(ins) - len(eqn.outvars)
        if test.out_avals[0].shape:  # under vmap each element has its own predicate
            return self.primitive(eqn, ins, ())

        def run(closed, consts, carry):
            return self.inside(eqn).run(closed.jaxpr, closed.consts, [*consts, *carry])

        step = jax.jit(functools.partial(run, body, ins[first:last]), inline=True)
        needs = []

        def goes_on(carry):
            (predicate,) = run(test, ins[:first], carry)
            needs.append(predicate.needs)
            return predicate.x

        with _scope_of(eqn):
            kinds = self.settle(ins[last:], step)
            start = self.convert(ins[last:], kinds)
            outs = lax.while_loop(
                goes_on, lambda c: self.convert(step(c), kinds), start
            )
        return [_needing(v, union(needs)) for v in outs]

    def cond(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Evaluate a ``cond`` or a ``switch``."""
        index, *operands = ins
        # The index of platform_dependent is no number, and other branches may not
        # compile. Inside a shard_map, workers may take different branches.
        if eqn.params.get("branches_platforms") or not self.sums.may_scale(index):
            return self.primitive(eqn, ins, ())

        def branch(closed):
            run = lambda xs: self.inside(eqn).run(closed.jaxpr, closed.consts, xs)  # noqa: E731
            return jax.jit(run, inline=True)

        branches = list(map(branch, eqn.params["branches"]))
        with _scope_of(eqn):
            found = zip(*(jax.eval_shape(f, operands) for f in branches), strict=True)
            kinds = [functools.reduce(common_kind, same, same[0]) for same in found]
            converted = [lambda xs, f=f: self.convert(f(xs), kinds) for f in branches]
            outs = lax.switch(index.x, converted, operands)
        return [_needing(v, index.needs) for v in outs]

    def shard_map(self, eqn: Any, ins: list[Value], layouts: _Layouts) -> list[Value]:
        """Evaluate a ``shard_map``. A ``psum`` over the workers is a sum over rows."""
        params, grid = eqn.params, self.grid
        axes = params.get("newly_manual_axes", params.get("manual_axes"))
        if self.is_manual or not set(grid.axes) <= set(axes):
            return self.primitive(eqn, ins, ())
        is_divided = [bool(grid.rows(spec)) for spec in params["in_specs"]]
        ins = [v if d else self.whole(v) for v, d in zip(ins, is_divided, strict=True)]
        is_data = any(v.is_data for v in ins)
        out_specs = []  # shard_map reads this list after it has traced the body

        def body(*xs):
            args = [
                Value(x, weight=v.weight, needs=v.needs, is_data=divided)
                for x, v, divided in zip(xs, ins, is_divided, strict=True)
            ]
            inner = self.inside(eqn, sums=sums.ManualSums(grid))
            outs = inner.run(*jaxprs.body_of(eqn), args, layouts)
            for i, spec in enumerate(params["out_specs"]):
                rows = grid.rows(spec)
                terms = None if rows or outs[i].is_data else outs[i].terms
                rows = rows if is_data else None
                outs[i] = Value(outs[i].x, terms, rows, None, outs[i].needs, is_data)
                if terms:
                    size = terms.size * grid.size(sum(grid.layout(spec), ()))
                    outs[i] = replace(outs[i], terms=replace(terms, size=size))
                specs = jax.tree.map(lambda _, spec=spec: spec, outs[i])
                if specs.terms:
                    own = replace(specs.terms, parts=P(grid.axes, *spec.partitions))
                    specs = replace(specs, terms=own)
                out_specs.append(specs)
            return outs

        with _scope_of(eqn), eqn.ctx.manager:
            return jax.shard_map(
                body,
                mesh=params["mesh"],
                in_specs=tuple(params["in_specs"]),
                out_specs=out_specs,
                axis_names=axes,
                check_vma=params["check_vma"],
            )(*(v.x for v in ins))


def _scope_of(eqn: Any) -> Any:
    return jax.named_scope(str(eqn.source_info.name_stack) or eqn.primitive.name)


def _sharding_of(eqn: Any) -> NamedSharding | None:
    """Return the sharding that a constraint or a ``reshard`` asks for."""
    key = {"sharding_constraint": "sharding", "reshard": "dst_sharding"}
    said = eqn.params.get(key.get(eqn.primitive.name))
    return said if isinstance(said, NamedSharding) else None


def _is_matrix(x: Any) -> bool:
    """Return whether a weight is worth compressing; gains and biases stay exact."""
    return sum(length > 1 for length in jnp.shape(x)) > 1


def _fits(rows: Rows | None, shape: tuple[int, ...], n: int) -> bool:
    """Return whether n workers can divide the rows of an array with this shape."""
    if rows is None or rows.axis >= len(shape) or not math.prod(shape):
        return False
    return shape[rows.axis] % (rows.blocks * n) == 0


def _barrier(values: list[Value], chosen: Sequence[bool]) -> list[Value]:
    """Pass values through a barrier, but not sums: it would keep both forms alive."""
    at = [i for i, v in enumerate(values) if chosen[i] and v.terms is None]
    values = list(values)
    for i, x in zip(
        at, lax.optimization_barrier([values[i].x for i in at]), strict=True
    ):
        values[i] = replace(values[i], x=x)
    return values


def _stacked(v: Value) -> Value:
    """Describe the results of a ``scan``, given the description of one step."""
    terms = v.terms and replace(
        v.terms, parts=jnp.swapaxes(v.terms.parts, 0, 1), size=v.terms.size * len(v.x)
    )
    rows = v.rows and Rows(v.rows.axis + 1, v.rows.blocks)
    return replace(v, terms=terms, rows=rows, weight=v.weight and v.weight.stacked())


def _needing(v: Value, needs: int) -> Value:
    terms = v.terms and replace(v.terms, needs=v.terms.needs | needs)
    return replace(v, terms=terms, needs=v.needs | needs)
