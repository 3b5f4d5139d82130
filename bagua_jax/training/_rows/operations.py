"""What a single operation does with the rows of its operands."""

import itertools
import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any, NamedTuple

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange import dimensions
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import loops, orders, pairs, places
from bagua_jax.training._rows.facts import (
    CONSTANT,
    NO_ROLE,
    PLAIN,
    Action,
    Fact,
    Meets,
    Order,
    Role,
)
from bagua_jax.training._rows.orders import BY_PLACE

PAIRED = "pairs each row with the other rows"
_REDUCED = "reduces the rows, and is no sum, maximum or minimum"
GROUPED = "treats parts of the batch differently, or pairs their rows"
OF_SHARD = "uses a sum over one shard's rows before the shards have added it up"
PLACED = "treats rows differently by their place in the batch"
REGROUPED = (
    "applies a statistic of a group of rows to these rows, but a worker's groups would "
    "be smaller"
)
_PADDED = "pads the rows to a length that is no multiple of their number"
DEPEND_ON_SIZES = orders.BUILT_IN, REGROUPED, _PADDED
"""The reasons that may lie in the two traces, and not in the step."""

_AXES = "axes", "axis", "dimension", "dimensions"  # names of parameters
_ALONG_AN_AXIS = kinds.REDUCTIONS | kinds.CUMULATIVE | {"rev", "sort", "top_k"}
_CUTS = "slice", "split", "concatenate", "pad", "tile"
_WINDOWS = "dynamic_slice", "dynamic_update_slice"
_MAKE_ROWS = "broadcast_in_dim", "random_split", "rng_bit_generator", "tile"
_IN_LOOPS = kinds.COPIES | {"add_any", "broadcast_in_dim", "gather", *_WINDOWS}
_LINEAR = kinds.MOVES | kinds.SIGNED_SUMS | kinds.SCATTERED_SUMS
_LINEAR |= {"reduce_sum", "select_n"}
_COMPLETING = kinds.PSUMS | {"pmax", "pmin", "reduce_scatter", "all_gather"}
EQUINOX_TESTS = "unvmap_all", "unvmap_any", "unvmap_max"  # as in its error_if
_BETWEEN_SHARDS = "ppermute", "all_to_all"


class Context(NamedTuple):
    """The surroundings of an operation.

    Attributes:
        n: the ratio of the rows in the two traces.
        is_in_loop: whether it is inside of a loop over the rows.
        axes: the mesh axes over which a ``shard_map`` around it divides the rows.
        is_in_part: whether it is inside of a loop over parts of the batch.
        is_backward: whether a call or a loop around it is part of a backward pass.
        follows_copies: whether an earlier kernel runs on copies of the rows.
    """

    n: int | Fraction
    is_in_loop: bool = False
    axes: frozenset[str] = frozenset()
    is_in_part: bool = False
    is_backward: bool = False
    follows_copies: bool = False


def read(
    eqn: Any, twin: Any, xs: Sequence[Fact], context: Context
) -> tuple[list[Fact], Role]:
    """Describe the results of an operation, and its role.

    Args:
        eqn: the operation in the trace with fewer rows.
        twin: the same in the other trace.
        xs: what is known of its operands; none has a problem.
        context: its surroundings.

    Raises:
        Meets: if rows meet in it, other than in a sum or an extreme.
    """
    name = eqn.primitive.name
    made = list(map(pairs.row_dimensions, eqn.outvars, twin.outvars))
    if any(map(is_ref, eqn.invars)) and forms.nested(eqn) is None:
        _require_whole_access(eqn, twin, context)
    if not any(made) and all(x is PLAIN or x is CONSTANT for x in xs):
        return [_without_rows(eqn, xs)] * len(made), NO_ROLE
    if any(len(dims) > 1 for dims in made):
        raise Meets(PAIRED)
    if name == "iota":
        counts_rows = eqn.params["dimension"] in made[0] and not _is_tag(eqn)
        listed = CONSTANT._replace(order=Order(), is_listed=True)
        return [_counting(eqn, places.COUNTING) if counts_rows else listed], NO_ROLE
    if name == "random_fold_in":  # a place only makes another key
        xs = [x._replace(place=None) for x in xs]
    if any(x.place for x in xs) and len(made) == 1 and places.stays_place(eqn, xs):
        result, role = places.after(eqn, xs, bool(made[0]))
        return [result], role

    indices = _own_indices(eqn, twin, xs)
    action = _on_rows(eqn, twin, xs, made, bool(indices), context)
    for k, (x, var) in enumerate(zip(xs, eqn.invars, strict=True)):
        if x.place and k not in indices and not places.is_spread(x, var):
            raise Meets(PLACED)
    if any(made) and any(x.is_statistic for x in xs):
        if not forms.is_backward(eqn, context.is_backward):
            raise Meets(REGROUPED)
    running, terms = None, ()
    if any(x.running for x in xs):
        running, terms = loops.after(eqn, xs)
    partial = _partial(eqn, xs, action, context)
    base = _without_rows(eqn, xs)._replace(running=running, partial=partial)
    results = []
    for k, dims in enumerate(made):
        order, group = _order(eqn, twin, xs, k, dims, bool(indices))
        is_noise = order is not None and order.rows is None
        is_sized = (is_noise or base.is_constant) and any(x.is_sized for x in xs)
        result = base._replace(order=order, group=group, is_sized=is_sized)
        if not dims and _is_statistic(eqn, twin, xs, group, action, context):
            result = result._replace(is_statistic=True)
        results.append(_interned(result))
    if action is Action.SUM and name in kinds.SCATTERED_SUMS:
        terms = (2,)
    return results, Role(action, terms, indices)


def _is_statistic(
    eqn: Any,
    twin: Any,
    xs: Sequence[Fact],
    group: int | None,
    action: Action,
    context: Context,
) -> bool:
    """Return whether a result without rows describes one part of the batch.

    A loop over parts is taken for one over micro-batches, whose layers may have their
    own statistics. There only a statistic of one number for each row counts, such as
    that of rewards.
    """
    if action is Action.APART:
        joins_parts = group is None and any(x.group is not None for x in xs)
        return any(x.is_statistic for x in xs) and not joins_parts
    if group is not None or not context.is_in_part:
        return group is not None
    dims = pairs.row_dimensions(eqn.invars[0], twin.invars[0])
    shape = shape_of(eqn.invars[0])
    return bool(dims) and math.prod(shape) == shape[dims[0]]


def is_ref(var: Any) -> bool:
    """Return whether a variable is a ``jax.Ref``."""
    return hasattr(var.aval, "inner_aval")


def _require_whole_access(eqn: Any, twin: Any, context: Context) -> None:
    """Refuse a sum or an index through a ``jax.Ref``, whose contents are not known."""
    variables = [*eqn.invars, *eqn.outvars], [*twin.invars, *twin.outvars]
    has_rows = any(map(pairs.row_dimensions, *variables))
    is_whole = len(set(map(shape_of, variables[0]))) == 1 and len(eqn.invars) <= 2
    is_written = eqn.primitive.name != "get"
    if (has_rows and not is_whole) or (context.is_in_loop and is_written):
        raise Meets("combines rows through a jax.Ref")


def _counting(iota: Any, x: Fact) -> Fact:
    return x._replace(steps=shape_of(iota.outvars[0])[iota.params["dimension"]])


def _interned(x: Fact) -> Fact:
    return PLAIN if x == PLAIN else CONSTANT if x == CONSTANT else x


def _without_rows(eqn: Any, xs: Sequence[Fact]) -> Fact:
    """Describe what a result has from the constants and counters among its operands."""
    name = eqn.primitive.name
    if not all(x.is_constant for x in xs) or forms.is_generator(eqn):
        return PLAIN
    if any(x.growth or x.stride for x in xs) and len(eqn.outvars) == 1:
        return _interned(places.of_numbers(eqn, xs))
    if name == "iota":
        return _counting(eqn, CONSTANT._replace(is_listed=True, stride=1))
    if name in kinds.COPIES and xs[0].is_zero:
        return xs[0]
    is_listed = name in kinds.JOINS or any(x.is_listed for x in xs)
    return CONSTANT._replace(is_listed=True) if is_listed else CONSTANT


# --- the dimension of the rows ---


def _on_rows(
    eqn: Any,
    twin: Any,
    xs: Sequence[Fact],
    made: list[list[int]],
    has_own_index: bool,
    context: Context,
) -> Action:
    """Return what an operation does along the rows."""
    name = eqn.primitive.name
    given = list(map(pairs.row_dimensions, eqn.invars, twin.invars))
    if not any(given):
        is_new = name in _MAKE_ROWS or not xs or forms.is_generator(eqn)
        if any(made) and not is_new:
            raise Meets("takes as many entries of an array as there are rows")
        return Action.APART
    if context.is_in_loop and name not in _IN_LOOPS and "scatter" not in name:
        raise Meets(PAIRED)
    if name in _BETWEEN_SHARDS and context.axes & {*forms.axes_of(eqn)}:
        raise Meets("moves rows between shards")
    found = {
        along(eqn, k, dim, has_own_index, any(made))
        for k, dims in enumerate(given)
        for dim in dims
    }
    action = found.pop() if len(found) == 1 else Action.APART
    if action is Action.APART:
        if not all(made) and not has_own_index:
            raise Meets(BY_PLACE if name in kinds.MOVES else _REDUCED)
        return action
    k = next(k for k, dims in enumerate(given) if dims)
    (dim,) = given[k]
    if shape_of(twin.invars[k])[dim] != context.n * shape_of(eqn.invars[k])[dim]:
        raise Meets(BY_PLACE)
    orders.of_all([x.order for x in xs if x.order])
    return action


def along(
    eqn: Any, operand: int, dim: int, has_own_index: bool, keeps_rows: bool
) -> Action:
    """Return what an operation does along a dimension of an operand.

    Cuts and reshapes count as keeping it apart, because :func:`_order` judges them.
    """
    name, params = eqn.primitive.name, eqn.params
    shape = shape_of(eqn.invars[operand])
    if name in kinds.ELEMENTWISE:
        return Action.APART
    if name in _ALONG_AN_AXIS:
        axes = next(params[key] for key in _AXES if key in params)
        if dim not in (axes if isinstance(axes, tuple) else (axes,)):
            return Action.APART
        if name == "reduce_sum":
            return Action.SUM
        if name in kinds.EXTREMES:
            return Action.EXTREME
        raise Meets(_REDUCED if name in kinds.REDUCTIONS else BY_PLACE)
    if name == "dot_general":
        is_summed = dim in params["dimension_numbers"][0][operand]
        is_any = eqn.outvars[0].aval.dtype == bool
        total = Action.EXTREME if is_any else Action.SUM
        return total if is_summed else Action.APART
    if name in EQUINOX_TESTS:
        return Action.EXTREME if not shape_of(eqn.outvars[0]) else Action.APART
    if name == "conv_general_dilated":
        if dim in params["dimension_numbers"][operand][2:]:
            raise Meets(BY_PLACE)
        return Action.APART if keeps_rows else Action.SUM
    if name == "gather" and operand == 0:
        is_indexed = dim in params["dimension_numbers"].start_index_map
        is_whole = dim not in params["dimension_numbers"].collapsed_slice_dims
        is_whole &= params["slice_sizes"][dim] == shape[dim]
        if is_indexed and not is_whole and not has_own_index:
            raise Meets("looks up rows by indices")
    elif name.startswith("scatter"):
        return _along_scatter(eqn, operand, dim, has_own_index, keeps_rows)
    elif name in _WINDOWS and not has_own_index:
        window = eqn.outvars[0] if name == "dynamic_slice" else eqn.invars[1]
        if shape_of(window)[dim] != shape_of(eqn.invars[0])[dim] or not keeps_rows:
            raise Meets(BY_PLACE)
    elif name == "fft" and dim >= len(shape) - len(params["fft_lengths"]):
        raise Meets(BY_PLACE)
    elif "window_dimensions" in params and params["window_dimensions"][dim] > 1:
        raise Meets(BY_PLACE)
    elif name == "ragged_dot_general":
        raise Meets(BY_PLACE)
    return Action.APART


def _along_scatter(
    eqn: Any, operand: int, dim: int, has_own_index: bool, keeps_rows: bool
) -> Action:
    name, numbers = eqn.primitive.name, eqn.params["dimension_numbers"]
    if keeps_rows:
        is_indexed = operand == 0 and dim in numbers.scatter_dims_to_operand_dims
        if is_indexed and dim in numbers.inserted_window_dims and not has_own_index:
            raise Meets("writes to rows by indices")
        if operand == 0 and _writes_a_part(eqn, dim):
            raise Meets(BY_PLACE)
        return Action.APART
    if operand == 2 and dim in numbers.update_window_dims:
        raise Meets(BY_PLACE)
    if name in kinds.SCATTERED_SUMS:
        return Action.SUM
    if name == "scatter" and eqn.params["update_jaxpr"] is not None:  # .at[].apply
        raise Meets(_REDUCED)
    if name in ("scatter", "scatter-max", "scatter-min") and not _is_tag(eqn):
        return Action.EXTREME  # the copies of a row write the same values
    raise Meets(_REDUCED)


def _writes_a_part(eqn: Any, dim: int) -> bool:
    """Return whether the window of a scatter is shorter than this dimension."""
    numbers = eqn.params["dimension_numbers"]
    shape, updates = shape_of(eqn.invars[0]), shape_of(eqn.invars[2])
    single = {*numbers.inserted_window_dims, *numbers.operand_batching_dims}
    windowed = [d for d in range(len(shape)) if d not in single]
    window = dict(zip(windowed, numbers.update_window_dims, strict=True))
    return dim in window and updates[window[dim]] < shape[dim]


def _is_tag(eqn: Any) -> bool:
    """Return whether the derivative of ``.at[].set`` here asks which write wins."""
    is_unsigned = eqn.outvars[0].aval.dtype == "uint32"
    return is_unsigned and "jvp(" in str(eqn.source_info.name_stack)


def _own_indices(eqn: Any, twin: Any, xs: Sequence[Fact]) -> tuple[int, ...]:
    """Return the indices with which each row or iteration finds its own rows."""
    name = eqn.primitive.name
    is_indexed = name == "gather" or name.startswith("scatter")
    if not is_indexed and name not in _WINDOWS:
        return ()
    shape = shape_of(eqn.invars[0])
    dims = pairs.row_dimensions(eqn.invars[0], twin.invars[0])
    if is_indexed:
        numbers = eqn.params["dimension_numbers"]
        columns = getattr(numbers, "start_index_map", None)
        columns = numbers.scatter_dims_to_operand_dims if columns is None else columns
        if not dims or dims[0] not in columns:
            return ()
        counted = pairs.row_dimensions(eqn.invars[1], twin.invars[1])
        is_whole = all(shape_of(eqn.invars[1])[d] == shape[dims[0]] for d in counted)
        is_own = places.indexes_own_row(xs[1], columns.index(dims[0]))
        return (1,) if is_own and is_whole else ()
    window, other = (
        shape_of(e.outvars[0] if name == "dynamic_slice" else e.invars[1])
        for e in (eqn, twin)
    )
    first = len(xs) - len(shape)
    # With more rows, either the loop or its window must grow.
    dims = [d for d in dims if xs[first + d].place or window[d] != other[d]]
    if xs[0].group is not None:
        dims = [*dims, xs[0].group]

    def visits_all(index: Fact, d: int) -> bool:
        return index.stride == window[d] and index.steps * window[d] == shape[d]

    return tuple(first + d for d in dims if visits_all(xs[first + d], d))


# --- the order of the rows, and their groups ---


def _order(
    eqn: Any, twin: Any, xs: Sequence[Fact], k: int, dims: list[int], is_own: bool
) -> tuple[Order | None, int | None]:
    """Return the order of the rows in output k, and its dimension of groups."""
    name = eqn.primitive.name
    group = _group(eqn, xs, k, bool(dims), is_own)
    if not dims:
        return None, group
    (dim,) = dims
    if name == "reshape":
        return _reshaped(eqn, twin, xs[0], dim, group)
    if name in _CUTS:
        return _cut(eqn, twin, xs, k, dim), group
    return orders.of_all([x.order for x in xs if x.order]), group


def _reshaped(
    eqn: Any, twin: Any, x: Fact, dim: int, group: int | None
) -> tuple[Order, int | None]:
    assert x.order is not None
    old, new = shape_of(eqn.invars[0]), shape_of(eqn.outvars[0])
    (source,) = pairs.row_dimensions(eqn.invars[0], twin.invars[0])
    ordered = list(eqn.params["dimensions"] or range(len(old)))
    outer = ordered[: ordered.index(source)]
    before, after = math.prod(old[d] for d in outer), math.prod(new[:dim])
    order = x.order
    if outer[-1:] == [x.group] and not order.seams and before != after:
        count = old[outer[-1]]  # the groups become one batch again
        order = Order(rows=order.rows and order.rows * count)
        before //= count
        group = None
    order, is_grouped = orders.reshaped(order, before, after, new[dim])
    if is_grouped:
        starts = itertools.accumulate(new[:dim], lambda a, b: a * b)
        group = next(d for d, size in enumerate(starts) if size > before)
    return order, None if group == dim else group


def _cut(eqn: Any, twin: Any, xs: Sequence[Fact], k: int, dim: int) -> Order:
    name, params = eqn.primitive.name, eqn.params
    order = xs[0].order or Order()
    length = shape_of(eqn.invars[0])[dim]
    if name == "tile":
        copies = params["reps"][dim] if xs[0].order else 1
        if xs[0].order and twin.params["reps"][dim] != copies:
            raise Meets(PAIRED)
        return orders.joined([(order, 1)] * copies)
    if name == "concatenate" and params["dimension"] == dim:
        lengths = [[shape_of(v)[dim] for v in e.invars] for e in (eqn, twin)]
        is_filled = xs[-1].is_constant and not xs[-1].is_listed
        _require_same_shares(lengths, _PADDED if is_filled else BY_PLACE)
        parts = [x.order or Order() for x in xs]
        return orders.joined(list(zip(parts, lengths[0], strict=True)))
    widths = [e.params["padding_config"][dim] for e in (eqn, twin) if name == "pad"]
    is_trimmed = any(min(x) < 0 for x in widths)  # as in the derivative of a pad
    if any(map(any, widths)) and not is_trimmed:
        lengths = [_padded(e, dim) for e in (eqn, twin)]
        _require_same_shares(lengths, BY_PLACE if lengths[0][0] else _PADDED)
        parts = Order(), order, Order()
        return orders.joined(list(zip(parts, lengths[0], strict=True)))
    if name == "slice" or is_trimmed or (name == "split" and params["axis"] == dim):
        lengths = [_parts(e, k, dim) for e in (eqn, twin)]
        _require_same_shares(lengths, BY_PLACE)
        start, size, _ = lengths[0]
        return orders.cut(
            order, Fraction(start, length), Fraction(start + size, length)
        )
    return orders.of_all([x.order for x in xs if x.order])


def _padded(eqn: Any, dim: int) -> list[int]:
    low, high, between = eqn.params["padding_config"][dim]
    if between:
        raise Meets(BY_PLACE)
    return [int(low), shape_of(eqn.invars[0])[dim], int(high)]


def _parts(eqn: Any, k: int, dim: int) -> list[int]:
    """Return the lengths before output k of a cut, in it, and after it."""
    params = eqn.params
    if eqn.primitive.name == "split":
        start = sum(params["sizes"][:k])
    elif eqn.primitive.name == "pad":
        low, high, between = params["padding_config"][dim]
        if between or max(low, high) > 0:
            raise Meets(BY_PLACE)
        start = -low
    elif params["strides"] and params["strides"][dim] > 1:
        raise Meets(BY_PLACE)
    else:
        start = params["start_indices"][dim]
    size = shape_of(eqn.outvars[k])[dim]
    return [int(start), size, int(shape_of(eqn.invars[0])[dim] - start - size)]


def _require_same_shares(lengths: list[list[int]], reason: str) -> None:
    few, more = lengths
    if any(a * sum(more) != b * sum(few) for a, b in zip(few, more, strict=True)):
        raise Meets(reason)


def _group(
    eqn: Any, xs: Sequence[Fact], k: int, has_rows: bool, has_own_index: bool
) -> int | None:
    """Follow the dimension that counts groups into output k."""
    name = eqn.primitive.name
    shape = shape_of(eqn.outvars[k])
    found = None
    for operand, x in enumerate(xs):
        if x.group is None:
            continue
        size = shape_of(eqn.invars[operand])[x.group]
        operands = zip(xs, eqn.invars, strict=True)
        if any(y.is_listed and size in shape_of(v) for y, v in operands):
            if name in ("mul", "div", "dot_general", "select_n"):
                raise Meets(GROUPED)
        action = along(eqn, operand, x.group, has_own_index, True)
        if action is not Action.APART:
            if has_rows:
                raise Meets(GROUPED)
            continue
        dim = dimensions.follow(eqn, operand, x.group, shape)
        is_whole = dim is not None and shape[dim] == size
        if name in kinds.SLICES | kinds.JOINS and not is_whole:
            raise Meets(GROUPED)
        found = int(dim) if dim is not None and is_whole else found
    return found


# --- the shards of a shard_map ---


def _partial(
    eqn: Any, xs: Sequence[Fact], action: Action, context: Context
) -> frozenset[str]:
    """Return the axes over which a result is one shard's part of a total."""
    name = eqn.primitive.name
    at = [k for k, x in enumerate(xs) if x.partial]
    axes = frozenset().union(*(x.partial for x in xs))
    if at and name in _COMPLETING:
        return axes - {*forms.axes_of(eqn)}
    if at and not kinds.is_copy(eqn):
        is_linear = name in _LINEAR or (name == "div" and at == [0])
        is_linear |= name in ("mul", "dot_general") and len(at) == 1
        has_rows = action is Action.APART and any(x.order for x in xs)
        if has_rows or not is_linear:
            raise Meets(OF_SHARD)
    return axes if action is Action.APART else context.axes
