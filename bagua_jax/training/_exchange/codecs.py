"""Send gradients and weights with a compressor, in the shardings of the parameters.

Each device encodes the part of an array that it has. An all-to-all of the codes ends in
the parameter's own sharding, so a sharded gradient is never whole on any device.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal import jaxprs, mesh_axes
from bagua_jax._internal.mesh_axes import Layout, to_layout, to_spec
from bagua_jax._internal.workarounds import ties
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.compressors import Compressor
from bagua_jax.primitives import _sharded
from bagua_jax.primitives.payloads import narrow
from bagua_jax.training._exchange.grid import Grid, Rows
from bagua_jax.training._exchange.pipeline import messages
from bagua_jax.training._exchange.values import Terms
from bagua_jax.training._exchange.weights import Weight
from bagua_jax.wire._simulated import SIMULATED

SCOPE = "bagua_exchange"
"""The name of the scope around our collectives, in profiles and in the HLO."""


class _Blocks(NamedTuple):
    """An array as [owners..., others..., R]: a dimension per mesh axis, and a vector.

    Attributes:
        shape: the shape of the array.
        layout: its layout.
        owners: the workers' axes in the layout.
        others: its other axes.
        factors: the shape with each dimension split into its axes and the remainder.
        names: the axis of each factor; ``None`` for a remainder.
        permutation: takes the factors to the order of the blocks.
    """

    shape: tuple[int, ...]
    layout: Layout
    owners: tuple[str, ...]
    others: tuple[str, ...]
    factors: tuple[int, ...]
    names: tuple[str | None, ...]
    permutation: tuple[int, ...]

    @classmethod
    def of(cls, grid: Grid, shape: tuple[int, ...], layout: Layout) -> "_Blocks":
        """Describe an array."""
        grid, layout = grid.with_nodes(layout)
        layout = tuple(
            ()
            if length % grid.size(axes)
            else tuple(a for a in axes if grid.sizes[a] > 1)
            for length, axes in zip(shape, layout, strict=True)
        )
        factors, names, rests = [], [], []
        for length, axes in zip(shape, layout, strict=True):
            factors += [*(grid.sizes[a] for a in axes), length // grid.size(axes)]
            names += [*axes, None]
            rests.append(len(names) - 1)
        owners = tuple(a for a in grid.axes if a in names)
        others = tuple(a for a in names if a and a not in owners)
        permutation = (*map(names.index, (*owners, *others)), *rests)
        return cls(shape, layout, owners, others, (*factors,), (*names,), permutation)

    @property
    def is_transposed(self) -> bool:
        """Whether cutting the array into blocks moves its elements."""
        moved = [d for d in self.permutation if self.factors[d] > 1]
        return moved != sorted(moved)

    def layouts(self, is_whole: bool) -> tuple[Layout, Layout, Layout]:
        """Return the layouts of the array, its factors and its blocks.

        With ``is_whole``, each worker has all of the array.
        """
        kept = self.others if is_whole else (*self.owners, *self.others)
        keep = lambda axes: tuple(a for a in axes if a in kept)  # noqa: E731
        blocks = (*self.owners, *self.others, None)
        return (
            tuple(map(keep, self.layout)),
            tuple(keep([name]) for name in self.names),
            tuple(keep([name]) for name in blocks),
        )

    def cut(self, grid: Grid, x: jax.Array, is_stack: bool) -> jax.Array:
        """Rearrange the array, or a stack [n, ...] of whole arrays, into blocks."""
        _, factors, blocks = self.layouts(is_stack)
        n, axes = ((grid.n,), (grid.axes,)) if is_stack else ((), ())
        x = _reshape(grid, x, (*n, *self.factors), (*axes, *factors))
        x = x.transpose(*range(len(n)), *(len(n) + d for d in self.permutation))
        count = len(n) + len(blocks) - 1
        shape = (*x.shape[:count], math.prod(x.shape[count:]))
        return _reshape(grid, x, shape, (*axes, *blocks))

    def join(self, grid: Grid, x: jax.Array, is_whole: bool) -> jax.Array:
        """Rearrange blocks into the array."""
        array, factors, _ = self.layouts(is_whole)
        moved = [(self.factors[d], factors[d]) for d in self.permutation]
        x = _reshape(grid, x, tuple(s for s, _ in moved), tuple(a for _, a in moved))
        x = x.transpose(np.argsort(self.permutation).tolist())
        return _reshape(grid, x, self.shape, array)


def _reshape(grid: Grid, x: Any, shape: tuple[int, ...], layout: Layout) -> jax.Array:
    if grid.mesh is None or not grid.explicit():
        return lax.reshape(x, shape)
    sharding = grid.sharding(layout)
    return jax.reshard(lax.reshape(x, shape, out_sharding=sharding), sharding)


@dataclasses.dataclass(frozen=True)
class Codecs:
    """The compressors of one gradient call.

    Attributes:
        grid: the workers.
        gradients: the compressor of gradients, or ``None``.
        has_weights: whether any weight has a compressor.
        deferred: the grid and the weight of each gather that waits to be packed, by
            the name of its placeholder.
    """

    grid: Grid
    gradients: Compressor | None = None
    has_weights: bool = False
    deferred: dict[str, tuple[Grid, Weight]] = dataclasses.field(default_factory=dict)

    def scatter(
        self, terms: Sequence[Terms], layouts: Sequence[Any], likes: Sequence[Any]
    ) -> list[jax.Array]:
        """Add up the terms of some arrays, with one message.

        Args:
            terms: the terms of each array.
            layouts: the layout of each result.
            likes: arrays with the types of the results.
        """
        if not terms:
            return []
        assert self.gradients is not None
        grid, compressor = self.grid.with_nodes()[0], self.gradients
        dtypes = [like.dtype for like in likes]
        all_forms = [
            _Blocks.of(self.grid, jnp.shape(like), layout)
            for like, layout in zip(likes, layouts, strict=True)
        ]

        def on_worker(forms, blocks, gates):
            owners = [form.owners for form in forms]
            blocks = [
                x.reshape(*x.shape[1 : 1 + len(own)], -1)
                for x, own in zip(blocks, owners, strict=True)
            ]
            # A CPU would transpose again in each kernel of the encoder, and vectorize
            # none of them.
            blocks = [
                stored(x, on="cpu") if form.is_transposed else x
                for x, form in zip(blocks, forms, strict=True)
            ]
            return _sharded.scatter_sum(blocks, owners, compressor, *_hops(grid), gates)

        def send(places, parts, gates):
            forms = [all_forms[i] for i in places]
            stacks = [f.cut(grid, x, True) for f, x in zip(forms, parts, strict=True)]
            ins = [(grid.axes, *form.layouts(True)[2]) for form in forms]
            outs = [form.layouts(False)[2] for form in forms]
            run = functools.partial(on_worker, forms)
            sums, *tokens = _on_workers(grid, run, stacks, gates, ins, outs)
            triples = zip(sums, forms, places, strict=True)
            return [
                narrow(f.join(grid, x, False), dtypes[i]) for x, f, i in triples
            ], *tokens

        parts = list(map(self._waiting, terms, layouts))
        with jax.named_scope(SCOPE):
            sums = messages.message(messages.SEND, self._by_nodes(send), parts)
        return list(map(Terms.with_rest, terms, sums, likes))

    def _by_nodes(self, communicate: Callable[..., Any]) -> Callable[..., Any]:
        """Run a message on the mesh in which ``nodes=`` has split the workers' axis."""
        users: Any = self.grid.mesh
        split: Any = self.grid.with_nodes()[0].mesh
        # Without need set no mesh, or checkify fails.
        is_set = not jax.sharding.get_abstract_mesh().empty
        if split is users or not (is_set or mesh_axes.is_explicit(users)):
            return communicate

        def on_split_mesh(places, *arrays):
            arrays = mesh_axes.moved_to(arrays, split)
            with mesh_axes.tracing_on(split.abstract_mesh):
                results = communicate(places, *arrays)
            return mesh_axes.moved_to(results, users)

        return on_split_mesh

    def _waiting(self, terms: Terms, layout: Layout) -> jax.Array:
        """Return the parts of a gradient, sharded as their message will read them."""
        grid, parts = self.grid, terms.as_sent()
        if grid.mesh is None or grid.explicit():
            return parts
        spec = to_spec((grid.axes, *grid.without_workers(layout)))
        return lax.with_sharding_constraint(parts, jax.NamedSharding(grid.mesh, spec))

    def gather(self, x: jax.Array, weight: Weight, is_packed: bool) -> jax.Array:
        """Give each worker a whole weight, at once or in :meth:`packing_gathers`."""
        if not is_packed:
            return self._gather([x], [weight])[0]
        placeholder = lambda x: self.grid.whole(x)  # noqa: E731
        placeholder.__name__ = f"{SCOPE}_gather_{len(self.deferred)}"
        self.deferred[placeholder.__name__] = self.grid, weight
        return jax.jit(placeholder)(x)

    def _gather(self, xs: Sequence[Any], weights: Sequence[Weight]) -> list[jax.Array]:
        """Gather weights that have the same compressor, with one message."""
        grid, compressor = self.grid.with_nodes()[0], weights[0].codec
        assert compressor is not None
        # A transposed view travels as its parameter does. So it gets the same codes,
        # and the product that reads it can take over the transposition.
        orders = [np.argsort(weight.order, stable=True).tolist() for weight in weights]
        xs = list(map(jnp.transpose, xs, orders))
        all_forms = [
            _Blocks.of(self.grid, x.shape, tuple(weight.layout[dim] for dim in order))
            for x, weight, order in zip(xs, weights, orders, strict=True)
        ]

        def on_worker(forms, shards, gates):
            vectors, dtypes = [x.reshape(-1) for x in shards], [x.dtype for x in shards]
            owners = [form.owners for form in forms]
            blocks = _sharded.gather(
                vectors, owners, compressor, grid.far, dtypes, *gates
            )
            return [
                x.reshape(*x.shape[:-1], *[1] * len(form.others), -1)
                for x, form in zip(blocks, forms, strict=True)
            ]

        def fetch(places, xs, gates):
            forms = [all_forms[i] for i in places]
            shards = [f.cut(grid, x, False) for f, x in zip(forms, xs, strict=True)]
            ins = [form.layouts(False)[2] for form in forms]
            outs = [form.layouts(True)[2] for form in forms]
            run = functools.partial(on_worker, forms)
            whole, *tokens = _on_workers(grid, run, shards, gates, ins, outs)
            pairs = zip(forms, whole, strict=True)
            return [form.join(grid, x, True) for form, x in pairs], *tokens

        with jax.named_scope(SCOPE):
            whole = messages.message(messages.FETCH, self._by_nodes(fetch), xs)
        return [
            jnp.transpose(x, np.argsort(order).tolist())
            for x, order in zip(whole, orders, strict=True)
        ]

    def probe(
        self, x: jax.Array, rows: Rows | None, is_result: bool = False
    ) -> jax.Array:
        """Mark an operand or the result of a product, if it can give a token."""
        grid = self.grid
        if (
            grid.mesh is None
            or rows is None
            or jnp.iscomplexobj(x)
            or (rows.blocks > 1 and not grid.is_explicit)
        ):
            return x
        layout = to_layout(jax.typeof(x).sharding, x.ndim)  # with axes of size 1
        if not grid.is_explicit:
            layout = tuple(
                (*grid.axes * (dim == rows.axis), *axes)
                for dim, axes in enumerate(layout)
            )
        token_of = jax.shard_map(
            ties.token_of,
            mesh=grid.mesh,
            in_specs=to_spec(layout),
            out_specs=jax.P(),
            axis_names={*grid.axes, *grid.explicit()},
            check_vma=False,
        )
        return messages.probe(x, token_of, is_result)

    def scatter_here(self, rows: jax.Array) -> jax.Array:
        """Inside a ``shard_map``, sum arrays [n, ...]; worker k gets row k."""
        compressor = self.gradients
        assert compressor is not None
        far, near = _hops(self.grid)
        block = rows.reshape(*(self.grid.sizes[axis] for axis in (*far, *near)), -1)
        like = jax.typeof(rows)

        @messages.with_tokens
        def send(blocks, gates):
            (x,) = _sharded.scatter_sum(
                blocks, [far + near], compressor, far, near, gates
            )
            return [narrow(x, like.dtype).reshape(like.shape[1:])]

        with jax.named_scope(SCOPE):
            return messages.message(messages.SEND, lambda _, *xs: send(*xs), [block])[0]

    def gather_here(self, x: jax.Array, weight: Weight) -> jax.Array:
        """Inside a ``shard_map``, gather each worker's array: [...] -> [n, ...]."""
        compressor = weight.codec
        assert compressor is not None
        far, near = _hops(self.grid)
        like = jax.typeof(x)

        @messages.with_tokens
        def fetch(flat, gates):
            (rows,) = _sharded.gather(
                flat, [far + near], compressor, far, [like.dtype], *gates
            )
            return [rows.reshape(self.grid.n, *like.shape)]

        with jax.named_scope(SCOPE):
            flat = [x.reshape(-1)]
            return messages.message(messages.FETCH, lambda _, *xs: fetch(*xs), flat)[0]

    def packing_gathers(self, body: Callable[..., Any]) -> Callable[..., Any]:
        """Let the deferred gathers of a layer share as few messages as possible."""
        if not self.has_weights:
            return body

        def deferred(eqn) -> Any:
            return self.deferred.get(eqn.params.get("name"))

        def gather(eqns, inputs):
            groups: dict[Any, dict[int, Weight]] = {}
            for i, (grid, weight) in enumerate(map(deferred, eqns)):
                groups.setdefault((grid, weight.codec), {})[i] = weight
            found = {}
            for (grid, _), weights in groups.items():
                codecs = dataclasses.replace(self, grid=grid)
                xs = [inputs[i][0] for i in weights]
                with eqns[min(weights)].ctx.manager:
                    whole = codecs._gather(xs, [*weights.values()])
                found.update(zip(weights, whole, strict=True))
            return [found[i] for i in range(len(eqns))]

        return jaxprs.in_batches(body, lambda eqn: bool(deferred(eqn)), gather)


def _hops(grid: Grid) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the far and the near axes that have more than one worker."""
    far, near = grid.layout(jax.P(grid.far, grid.near))
    return far, near


def _on_workers(
    grid: Grid,
    fn: Callable[[list[jax.Array], list[jax.Array]], list[jax.Array]],
    arrays: list[jax.Array],
    gates: list[jax.Array],
    ins: list[Layout],
    outs: list[Layout],
) -> tuple[Any, ...]:
    """Run a function on each device's part of some blocks, or simulate that.

    Results may lack their leading dimensions of length 1. The tokens of
    ``with_tokens`` follow; each device computes them from its own part.
    """

    def on_worker(arrays, gates):
        pairs = zip(fn(arrays, gates), outs, strict=True)
        return [x.reshape((1,) * (len(out) - x.ndim) + x.shape) for x, out in pairs]

    if grid.mesh is not None:
        in_specs, out_specs = list(map(to_spec, ins)), list(map(to_spec, outs))
        return jax.shard_map(
            messages.with_tokens(on_worker),
            mesh=grid.mesh,
            in_specs=(in_specs, jax.P()),
            out_specs=(out_specs, jax.P(), jax.P()),
            check_vma=False,
        )(arrays, gates)

    def simulated():
        own = list(arrays)
        for i, layout in enumerate(ins):
            for dim, axes in filter(lambda pair: pair[1], enumerate(layout)):
                index = lax.axis_index(axes)
                own[i] = lax.dynamic_index_in_dim(own[i], index, dim)
        return on_worker(own, gates)

    for axis in reversed(grid.axes):
        size = grid.sizes[axis]
        simulated = jax.vmap(simulated, axis_name=axis, axis_size=size)

    def assemble(x, layout):
        """Take each block from its owner: [*workers, ...] -> blocks."""
        owners = sum(layout, ())
        x = x[tuple(slice(None) if axis in owners else 0 for axis in grid.axes)]
        return x.reshape(*x.shape[: len(owners)], *x.shape[2 * len(owners) :])

    with jax.named_scope(SIMULATED):
        results = simulated()
    return list(map(assemble, results, outs)), *jnp.zeros(2)


def groups_of(sizes: Sequence[int], limit: float) -> list[slice]:
    """Cut a list into consecutive groups, each ending when it has ``limit`` bytes."""
    ends, total = [0], 0
    for i, size in enumerate(sizes, 1):
        total += size
        if total >= limit or i == len(sizes):
            ends, total = [*ends, i], 0
    return list(map(slice, ends, ends[1:]))
