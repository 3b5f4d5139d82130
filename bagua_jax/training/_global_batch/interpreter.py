"""Evaluate a loss of the global batch with a separate model per worker (``Models``).

The jaxpr of the loss runs with parameters ``[n, ...]``: where a parameter meets the
batch, each worker's rows use the worker's own. If an operation mixes the rows of
different workers with parameters, it gets the mean of the models.

This interpreter gets no new rules. For one model,
:mod:`bagua_jax.training._exchange.interpreter` runs the gradient itself.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import Literal

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms
from bagua_jax.training._exchange.grid import Grid
from bagua_jax.training._global_batch import batch_axes
from bagua_jax.training._global_batch.batch_axes import LOST, PARAMS, has_rows
from bagua_jax.training._global_batch.tangents import (
    Global,
    PerWorker,
    Value,
    batch_axis,
    common_kind,
    is_constant,
    kind_of,
    shape_of,
    with_arrays,
)

# Each element of the output depends on the same element of the input.
_UNARY = {"neg", "convert_element_type", "copy", "reduce_precision", "real", "conj"}

# Each element of the output depends on the same elements of both inputs, of which one
# may be a scalar.
_ELEMENTWISE = {"mul", "div", "add", "sub"}


def of_models(
    fun: Callable[[Any], tuple[jax.Array, Any]],
    models: Any,
    grid: Grid,
    find_rows: Callable[[Any], tuple[Sequence[Any], list[int | None]]],
) -> tuple[jax.Array, Any, Any, list[str]]:
    """Evaluate a loss of the global batch, each worker's rows with its own model.

    Args:
        fun: ``fun(params) -> (loss, aux)``, a scalar and any tree, for one model.
        models: tree of floating arrays [n, ...].
        grid: the workers; each has B / n consecutive rows of the batch.
        find_rows: gets the loss's closed jaxpr, and returns the constants to run it
            with and the batch axis of each.

    Returns:
        The loss; aux; its gradient, a tree like ``models``; and the operations that ran
        on the mean of the models.
    """
    one = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), models)
    closed, shapes = jax.make_jaxpr(fun, return_shape=True)(one)
    consts, rows = find_rows(closed)
    found = zip(consts, rows, strict=True)
    named = [(x, axis) for x, axis in found if axis is not None]
    # Noise and broadcast parameters are recognized by the number of rows.
    if named:
        batch = jnp.shape(named[0][0])[named[0][1]]
    else:
        batch = batch_axes.guess_size(closed.jaxpr, grid.n)
    program = _Interpreter(grid, batch, {id(x): axis for x, axis in named})

    def loss_fn(models):
        args = [PerWorker(x) for x in jax.tree.leaves(models)]
        outs = program.run(closed.jaxpr, consts, args)
        return jax.tree.unflatten(jax.tree.structure(shapes), map(_worker_mean, outs))

    (loss, aux), gradients = jax.value_and_grad(loss_fn, has_aux=True)(models)
    return loss, aux, jax.tree.map(grid.place, gradients), program.averaged


class _Interpreter:
    """Evaluate a jaxpr that is linear in tangents, with one tangent per worker."""

    def __init__(self, grid: Grid, batch: int | None, named: dict[int, int]):
        self.grid = grid
        self.n = grid.n
        self.place = grid.place
        self.batch = batch
        self.named = named  # the batch axis of each array of the batch, by identity
        self.averaged: list[str] = []  # operations that got the mean of the tangents

    def constants(self, jaxpr: Any, consts: Sequence[Any]) -> dict[Any, Value]:
        """Return the values of a jaxpr's constants, with their batch axes."""
        axes = [self.named.get(id(x)) for x in consts]
        return dict(zip(jaxpr.constvars, map(Global, consts, axes), strict=True))

    @staticmethod
    def read(env: dict[Any, Value], v: Any) -> Value:
        """Return the value of a variable or literal."""
        return Global(v.val) if isinstance(v, Literal) else env[v]

    def run(
        self, jaxpr: Any, consts: Sequence[Any], args: Sequence[Value]
    ) -> list[Value]:
        """Evaluate a jaxpr."""
        env = self.constants(jaxpr, consts)
        env.update(zip(jaxpr.invars, args, strict=True))
        self._evaluate(jaxpr.eqns, env)
        return [self.read(env, v) for v in jaxpr.outvars]

    def _evaluate(self, eqns: Sequence[Any], env: dict[Any, Value]) -> None:
        for eqn in eqns:
            ins = [self.read(env, v) for v in eqn.invars]
            if any(isinstance(v, PerWorker) for v in ins):
                outs = self._run_with_tangents(eqn, ins)
            else:
                outs = self.on_global(eqn, ins)  # type: ignore[arg-type]
            env.update(zip(eqn.outvars, outs, strict=True))

    def on_global(self, eqn: Any, ins: Sequence[Global]) -> list[Value]:
        """Run an operation of the global program unchanged."""
        axes = batch_axes.follow(eqn, [v.axis for v in ins], self.batch)
        outs = jaxprs.apply(eqn, *(v.x for v in ins))
        if all(v.axis is None for v in ins):
            # Positions are no rows, even if there are as many; noise may be.
            axes = axes if batch_axes.draws(eqn) else [None] * len(axes)
        return [Global(x, axis) for x, axis in zip(outs, axes, strict=True)]

    # --- operations with tangents ---

    def _run_with_tangents(self, eqn: Any, ins: list[Value]) -> list[Value]:
        name = eqn.primitive.name
        match form := forms.nested(eqn):
            case forms.Remat():
                return self._run_remat(form, ins)
            case forms.Call() if form.is_plain:
                return self.run(form.body.jaxpr, form.body.consts, ins)
            case forms.Scan():
                return self._run_scan(form, ins)
            case forms.Cond():
                return self._run_cond(form, ins)
            case forms.ShardMap() if outs := self._run_shard_map(form, ins):
                return outs
        first = ins[0]
        if isinstance(first, PerWorker) and name in _UNARY:
            (x,) = jax.vmap(functools.partial(jaxprs.apply, eqn))(first.x)
            return [first._replace(x=x)]
        if isinstance(first, PerWorker) and first.shape is None:
            if name == "broadcast_in_dim":
                shape, dims = eqn.params["shape"], eqn.params["broadcast_dimensions"]
                return [PerWorker(first.x, tuple(shape), tuple(dims))]
        rows = [(i, k) for i, v in enumerate(ins) if has_rows(k := batch_axis(v))]
        if not rows:
            return self._run_without_batch(eqn, ins)
        i, k = rows[0]
        return self._on_own_rows(eqn, ins, i, k) or self._on_all_rows(eqn, ins, i, k)

    def _run_without_batch(self, eqn: Any, ins: list[Value]) -> list[Value]:
        """Run an operation on tangents and parameters: once per worker."""
        for i, v in enumerate(ins):
            if isinstance(v, PerWorker) and v.shape and self.batch in v.shape:
                # The tangent is broadcast along the batch axis, so each worker's
                # tangent must fill only that worker's rows.
                k = v.shape.index(self.batch)
                if is_constant(v, k):
                    return self._on_all_rows(eqn, ins, i, k)
            axis = batch_axis(v)
            if axis == LOST or (self.batch is None and axis is None):
                k = batch_axes.longest_axis(eqn, i, self.n)
                if k is not None and (outs := self._on_own_rows(eqn, ins, i, k)):
                    return outs
        in_axes = [0 if isinstance(v, PerWorker) else None for v in ins]
        xs = [v.materialize() if isinstance(v, PerWorker) else v.x for v in ins]
        outs = jax.vmap(functools.partial(jaxprs.apply, eqn), in_axes)(*xs)
        return [PerWorker(x) for x in outs]

    def _on_own_rows(self, eqn, ins, i: int, k: int) -> list[Value] | None:
        """Run a product once per worker, on its rows (axis k of input i) and tangent.

        Returns:
            ``None`` for operations that cannot run in this way.
        """
        found = batch_axes.follow_product(eqn, i, k)
        if found is None or shape_of(ins[i])[k] % self.n:
            return None
        at, out_axis = found
        other = ins[1 - i]
        if at is not None and not is_constant(other, at):
            return None
        pair = [self.split_rows(ins[i].x, k), other.materialize(at)]
        pair = pair if i == 0 else pair[::-1]
        if self.grid.is_explicit and eqn.primitive.name == "conv_general_dilated":
            # vmap would merge the workers with the features, which no type describes.
            out = self.grid.product(eqn, *pair)
        else:
            (out,) = jax.vmap(functools.partial(jaxprs.apply, eqn))(*pair)
        return [Global(self._merge_rows(out, out_axis), out_axis)]

    def _on_all_rows(self, eqn, ins: list[Value], i: int, k: int) -> list[Value]:
        """Run an operation once on the whole batch, instead of once per worker.

        Args:
            eqn: the operation.
            ins: its inputs.
            i: index of an input with rows.
            k: the axis of that input that holds the rows.
        """
        shape, values = shape_of(ins[i]), []
        is_elementwise = eqn.primitive.name in _ELEMENTWISE
        for v in ins:
            if isinstance(v, PerWorker):
                if is_elementwise and not shape_of(v):
                    v = PerWorker(v.x, shape)
                v = self._to_global(v, k, shape)
                if v.axis == PARAMS and jnp.ndim(v.x):
                    sizes = ", ".join(str(list(shape_of(w))) for w in ins)
                    self.averaged.append(f"{eqn.primitive.name} of {sizes}")
            elif is_elementwise and has_rows(v.axis) and v.axis != k:
                self.averaged.append(f"{eqn.primitive.name} of {list(shape)}")
            values.append(v)
        if is_elementwise:
            return [Global(x, k) for x in jaxprs.apply(eqn, *(v.x for v in values))]
        return self.on_global(eqn, values)

    def _to_global(self, v: PerWorker, k: int, like: tuple[int, ...]) -> Global:
        """Convert the workers' tangents to one array of the global program.

        If they are constant along the batch axis ``k``, each worker's tangent fills
        that worker's rows. Otherwise the tangents are averaged.
        """
        shape = shape_of(v)
        if len(shape) == len(like) and shape[k] == 1 != like[k]:  # broadcast one row
            dims = tuple(range(len(shape))) if v.shape is None else v.dims
            shape = (*shape[:k], like[k], *shape[k + 1 :])
            v = PerWorker(v.x, shape, dims)
        if len(shape) != len(like) or shape[k] % self.n or not is_constant(v, k):
            return Global(v.mean(), PARAMS)
        return Global(self._merge_rows(v.materialize(k), k), k)

    # --- operations with a nested jaxpr: remat, cond and scan ---

    def _run_remat(self, form: forms.Remat, ins: list[Value]) -> list[Value]:
        (jaxpr, consts), found = form.body, []

        def body(*xs):
            outs = self.run(jaxpr, consts, with_arrays(xs, ins))
            found[:] = outs
            return [v.x for v in outs]

        again = jax.checkpoint(body, **form.options)
        return with_arrays(again(*(v.x for v in ins)), found)

    def _run_shard_map(
        self, form: forms.ShardMap, ins: list[Value]
    ) -> list[Value] | None:
        """Give each worker its own parameters in a ``shard_map`` over the rows.

        Returns:
            ``None`` if the workers communicate in it, or it has a custom backward pass.
        """
        grid = self.grid
        if not set(grid.axes) <= form.axes:
            return None
        is_own = [isinstance(v, PerWorker) for v in ins]
        specs = list(zip(is_own, form.in_specs, strict=True))
        rows = list(map(grid.rows, form.out_specs))
        if any(own and grid.rows(spec) for own, spec in specs) or not all(rows):
            return None
        if not jaxprs.can_run_varying(form.body.jaxpr, grid.axes):
            return None

        def body(*xs):
            xs = [x[0] if own else x for x, own in zip(xs, is_own, strict=True)]
            return jaxprs.eval_varying(form.body, xs, grid.axes)

        outs = jax.shard_map(
            body,
            in_specs=tuple(jax.P(grid.axes, *s) if own else s for own, s in specs),
            out_specs=list(form.out_specs),
            **form.options,
        )(*(v.materialize() if isinstance(v, PerWorker) else v.x for v in ins))
        return [Global(x, own and own.axis) for x, own in zip(outs, rows, strict=True)]

    def _run_cond(self, form: forms.Cond, ins: list[Value]) -> list[Value]:
        index, *operands = ins
        index = _worker_mean(index)
        found: list[list[Value]] = []

        def branch(closed, kinds=None):
            def run(*xs):
                outs = self.run(closed.jaxpr, closed.consts, with_arrays(xs, operands))
                if kinds is None:
                    found.append(outs)
                    return [v.x for v in outs]
                return [self._to_kind(v, k) for v, k in zip(outs, kinds, strict=True)]

            return run

        xs = [v.x for v in operands]
        for closed in form.bodies:
            jax.eval_shape(branch(closed), *xs)
        kinds = [
            functools.reduce(common_kind, same) for same in zip(*found, strict=True)
        ]
        branches = [branch(closed, kinds) for closed in form.bodies]
        return with_arrays(form.switch(index, branches, *xs), kinds)

    def _run_scan(self, form: forms.Scan, ins: list[Value]) -> list[Value]:
        closed, num_carry, (consts, carry, xs) = (
            form.body,
            form.num_carry,
            form.split(ins),
        )
        scanned: list[Value] = [
            PerWorker(jnp.moveaxis(v.materialize(), 1, 0))
            if isinstance(v, PerWorker)
            else v
            for v in xs
        ]
        slices = [
            v if isinstance(v, PerWorker) else Global(None, batch_axes.sliced(v.axis))
            for v in scanned
        ]
        kinds, found = [common_kind(v, v) for v in carry], []

        def body(carried, xs):
            args = [*consts, *with_arrays(carried, kinds), *with_arrays(xs, slices)]
            outs = self.run(closed.jaxpr, closed.consts, args)
            found[:] = outs
            new = [self._to_kind(v, k) for v, k in zip(outs, kinds, strict=False)]
            return new, [
                v.materialize() if isinstance(v, PerWorker) else v.x
                for v in outs[num_carry:]
            ]

        xs = [v.x for v in scanned]
        warned = len(self.averaged)
        # Trace the body again until the kind of each carried value stops changing. The
        # kind is PerWorker, or Global with a certain batch axis.
        while True:
            start = [self._to_kind(v, k) for v, k in zip(carry, kinds, strict=True)]
            one = [jax.ShapeDtypeStruct(x.shape[1:], x.dtype) for x in xs]
            jax.eval_shape(body, start, one)
            new = [common_kind(a, b) for a, b in zip(kinds, found, strict=False)]
            if list(map(kind_of, new)) == list(map(kind_of, kinds)):
                break
            kinds = new
            # Discard the warnings of this trace, because it assumed the wrong kinds for
            # the carry.
            del self.averaged[warned:]
        last, ys = lax.scan(body, start, xs, **form.options)
        stacked = [
            PerWorker(jnp.moveaxis(y, 1, 0))
            if isinstance(v, PerWorker)
            else Global(y, batch_axes.stacked(v.axis))
            for y, v in zip(ys, found[num_carry:], strict=True)
        ]
        return [*with_arrays(last, kinds), *stacked]

    def _to_kind(self, v: Value, kind: Value) -> Any:
        """Convert v to a per-worker or global array like ``kind``, for scan or cond."""
        if isinstance(kind, Global):
            if isinstance(v, Global):
                return v.x
            k = kind.axis
            return self._to_global(v, k, shape_of(v)).x if has_rows(k) else v.mean()
        if isinstance(v, PerWorker):
            return v.materialize()
        return jnp.broadcast_to(v.x, (self.n, *jnp.shape(v.x)))

    # --- splitting and merging the rows of the batch ---

    def split_rows(self, x: jax.Array, k: int) -> jax.Array:
        """Split batch axis ``k`` among workers: [.., B, ..] -> [n, .., B / n, ..]."""
        x = x.reshape(*x.shape[:k], self.n, x.shape[k] // self.n, *x.shape[k + 1 :])
        return self.place(jnp.moveaxis(x, k, 0))

    def _merge_rows(self, x: jax.Array, k: int) -> jax.Array:
        """Undo ``split_rows``: [n, .., B / n, ..] -> [.., B, ..]."""
        x = jnp.moveaxis(x, 0, k)
        return x.reshape(*x.shape[:k], -1, *x.shape[k + 2 :])


def _worker_mean(v: Value) -> Any:
    return v.mean() if isinstance(v, PerWorker) else v.x
