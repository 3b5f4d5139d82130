"""Warn when the arguments of a step are not sharded as the exchange assumed.

With automatic axes, shardings are unknown while a step is traced. They are known when
it is lowered. So arrays pass through a primitive that compiles to nothing, and whose
lowering reads the shardings of those that are arguments of the step. Arrays that the
step has computed, or that an inner ``jit`` or ``scan`` gets, are not checked. The
primitive's first result is a constant: whether the check has warned.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.core import Tracer
from jax.extend.mlir import ir
from jax.interpreters import ad, batching, mlir
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import warning
from bagua_jax._internal.jaxprs import kinds
from bagua_jax._internal.mesh_axes import Layout, to_spec
from bagua_jax.training._exchange.grid import Grid, Rows

_Judge = Callable[[int, Layout], str | None]

_REPEATED = 0.15  # of the parameters' bytes; the devices of a worker may repeat as many
_IF_SHARDED = " If these parameters are sharded too, pass shardings= or use sharded()."

_expect_p = kinds.OwnPrimitive(kinds.EXPECTATION)
_expect_p.multiple_results = True
_expect_p.def_impl(lambda *xs, check: xs)
_expect_p.def_abstract_eval(lambda *xs, check: xs)
ad.primitive_jvps[_expect_p] = lambda xs, tangents, check: (xs, tangents)
batching.fancy_primitive_batchers[_expect_p] = lambda _, xs, dims, check: (xs, dims)


def _lower(ctx: Any, _: Any, *xs: Any, check: Callable[[list], bool]) -> list[Any]:
    return [mlir.ir_constant(np.bool_(check(list(map(_spec_of_argument, xs))))), *xs]


mlir.register_lowering(_expect_p, _lower, cacheable=False)


def _spec_of_argument(x: Any) -> P | None:
    """Read the spec of a function's argument; ``None`` for other values."""
    if not isinstance(x, ir.BlockArgument):
        return None
    attributes: Any = x.owner.owner.attributes  # of the block's function, or loop
    if "arg_attrs" not in attributes:
        return None
    text = str(attributes["arg_attrs"][x.arg_number])
    # Such as #sdy.sharding<@mesh, [{}, {"data"}]>. A "?" leaves a dimension open.
    found = re.search(r"#sdy\.sharding<.*?, \[(\{.*?\})\]", text)
    if not found or "?" in found[1]:
        return None
    dims = re.findall(r"\{(.*?)\}", found[1])
    return P(*(tuple(re.findall(r'"(.*?)"', dim)) or None for dim in dims))


def _expect(grid: Grid, arrays: Sequence[Any], judge: _Judge) -> tuple[list[Any], Any]:
    """Warn with the first text that ``judge`` returns.

    Returns:
        The arrays, and whether there is a warning: a bool, or [] bool if traced.
    """

    def check(indices, specs):
        known = ((i, s) for i, s in zip(indices, specs, strict=True) if s is not None)
        texts = (judge(i, grid.layout(spec)) for i, spec in known)
        if text := next(filter(None, texts), None):
            warning.warn(text)
        return bool(text)

    arrays = list(arrays)
    if grid.mesh is None or grid.n == 1:
        return arrays, False
    specs = [_known_spec(grid, x) for x in arrays]
    traced = [i for i, x in enumerate(arrays) if isinstance(x, Tracer)]
    traced = [i for i in traced if specs[i] is None]
    if (has_warned := check(range(len(arrays)), specs)) or not traced:
        return arrays, has_warned
    xs = np.False_, *(arrays[i] for i in traced)
    has_warned, *xs = _expect_p.bind(*xs, check=lambda specs: check(traced, specs))
    for i, x in zip(traced, xs, strict=True):
        arrays[i] = x
    return arrays, has_warned


def _known_spec(grid: Grid, x: Any) -> P | None:
    """Return the spec of a concrete array, or that in a type with all mesh axes."""
    if not isinstance(x, Tracer):
        return getattr(getattr(x, "sharding", None), "spec", None)
    sharding = jax.typeof(x).sharding
    return (
        sharding.spec if set(sharding.mesh.explicit_axes) == set(grid.sizes) else None
    )


def _written(layout: Layout) -> str:
    entries = (axes[0] if len(axes) == 1 else axes or None for axes in layout)
    return f"P({', '.join(map(repr, entries))})"


def expect_rows(
    grid: Grid,
    arrays: Sequence[Any],
    rows: Sequence[Rows | None],
    caller: str,
    harm: str = "",
) -> list[Any]:
    """Warn if an array is not divided as in ``rows``.

    Raises:
        ValueError: instead, if ``harm`` says that a result would then be wrong.
    """
    at = [i for i, own in enumerate(rows) if own]
    shapes = [arrays[i].shape for i in at]  # `judge` outlives the trace

    def judge(i, layout):
        found, assumed = grid.rows(P(*layout)), rows[at[i]]
        if found is None or assumed is None or found == assumed:
            return None
        fact = (
            f"{caller}: the rows of the batch were taken to be axis {assumed.axis} of "
            f"an array of the shape {shapes[i]}, but it is sharded as "
            f"{_written(layout)}."
        )
        cure = f"Name the batch: batch=(x, ...), batch_spec={_written(layout)}."
        if harm:
            raise ValueError(f"{fact} {cure} {harm}")
        return (
            f"{fact} XLA has to move activations between the workers, which may cost "
            f"more bytes than the exchange saves. {cure}"
        )

    xs, _ = _expect(grid, [arrays[i] for i in at], judge)
    checked = dict(zip(at, xs, strict=True))
    return [checked.get(i, x) for i, x in enumerate(arrays)]


def expect_one_device_per_row(
    grid: Grid,
    batch: Sequence[Any],
    params: Mapping[str, tuple[int, Layout]],
    caller: str,
    more: str,
) -> tuple[list[Any], Any]:
    """Warn if a worker's devices divide its rows, and then all send the same gradients.

    Args:
        grid: the workers.
        batch: the inputs of the loss that have rows.
        params: the bytes and the layout of each exchanged parameter, by name.
        caller: named in the warning.
        more: the end of the warning.

    Returns:
        The batch, and whether there is a warning: a bool, or [] bool if traced.
    """

    def judge(_, layout):
        found = grid.rows(P(*layout))
        inner = grid.without_workers(layout)[found.axis] if found else ()
        idle = {
            name: tuple(a for a in inner if a not in sum(own, ()))
            for name, (_, own) in params.items()
        }
        repeated = {k: params[k][0] * (grid.size(idle[k]) - 1) for k in params}
        if sum(repeated.values()) <= _REPEATED * sum(s for s, _ in params.values()):
            return None
        name = max(repeated, key=repeated.__getitem__)
        axes, size = idle[name], sum(params[k][0] for k in params if idle[k])
        return (
            f"{caller}: the batch is also divided over {axes}, and parameters such as "
            f"{name or 'the array'!r} are not ({size:,} bytes). So the "
            f"{grid.size(axes)} devices of a worker first sum these gradients, and "
            "then each sends all of them. Make both axes the workers, so that each "
            f"device sends its part: Workers.on(mesh, {(grid.axes[0], axes[0])}, "
            f"joined=None).{'' if grid.is_explicit else _IF_SHARDED}{more}"
        )

    if not judge(0, grid.layout(P(tuple(grid.sizes)))):  # not even on all axes
        return list(batch), False
    return _expect(grid, batch, judge)


def expect_layouts(
    grid: Grid,
    params: Sequence[Any],
    names: Sequence[str],
    complain: Callable[[int, Layout], str | None],
    caller: str,
) -> list[Any]:
    """Warn with the text that ``complain`` returns for the layout of a parameter."""

    def judge(i, layout):
        text = complain(i, layout)
        where = (
            f"the parameter {names[i] or 'array'!r} is sharded as {_written(layout)}"
        )
        return text and f"{caller}: {where}. {text}"

    return _expect(grid, params, judge)[0]


def expect_stacked(
    grid: Grid, state: dict[str, Any], inner: Mapping[str, P], caller: str
) -> dict[str, Any]:
    """Warn if the state of an exchange does not have row k on worker k.

    The arrays in ``inner`` must also have these specs inside of a worker.
    """
    names = list(state)

    def judge(i, layout):
        wanted = grid.layout(P(grid.axes, *inner.get(names[i], ())))
        if grid.layout(to_spec(layout), len(wanted))[: len(wanted)] == wanted:
            return None
        if inner:
            return (
                f"{caller}: the state {names[i]!r} is sharded as {_written(layout)}, "
                f"and not as {_written(wanted)}, so devices hold the state of others, "
                "and gather it on every step. Keep the shardings that exchange_state "
                "gave it, jax.tree.map(lambda x: x.sharding, state), also in the "
                "in_shardings and out_shardings of the step and when you restore it."
            )
        return (
            f"{caller}: the state {names[i]!r} is sharded as {_written(layout)}, so "
            "devices hold the state of other workers, and gather it on every step. "
            f"Shard all of it as {_written((grid.axes,))}, also in the in_shardings "
            "and out_shardings of the step and when you restore it."
        )

    return dict(zip(names, _expect(grid, [*state.values()], judge)[0], strict=True))
