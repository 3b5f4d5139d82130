"""Find a ``shard_map`` of the step whose result depends on the size of its shards.

Each of n workers divides its own rows into all the shards, so a shard has n times fewer
rows than in the plain step. That changes nothing if the body treats each row alone, or
adds up the rows and then sums over the shards. Mixup, local negatives and local batch
statistics do change, and are refused. A kernel, a sort or a loop over the rows may well
treat each row alone, so a body with one of them only causes a warning.
"""

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from bagua_jax._internal import jaxprs, warning
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange import dimensions
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._exchange.grid import Rows
from bagua_jax.training._exchange.sums import linear_operands
from bagua_jax.training._local.analysis import marks
from bagua_jax.training._local.arrays import placing
from bagua_jax.training.workers import Workers

# A mark holds the dimensions with a shard's rows. They are counted from the end, so
# that a scan does not move them.
_Mark = frozenset[int]
_NOTHING: _Mark = frozenset()
_TOTAL: _Mark = frozenset([0])  # a sum or an extreme of one shard's rows
_UNDERSTOOD = kinds.ELEMENTWISE | kinds.REDUCTIONS | kinds.CONTRACTIONS
_UNDERSTOOD |= kinds.CUMULATIVE | (kinds.MOVES - kinds.RESHAPES)


class _Map(NamedTuple):
    """A ``shard_map`` that divides rows over axes which a worker does not have."""

    line: str
    axes: set[str]
    rows: int  # of one shard
    mixing: str  # the first operation that combines them; "" if there is none
    is_certain: bool  # whether all such operations are understood


def check(
    jaxpr: Any, state: Sequence[Any], workers: Workers, trace_whole: Callable[[], Any]
) -> None:
    """Find out whether smaller shards change the result of a ``shard_map``.

    Args:
        jaxpr: the step, traced with one worker's rows.
        state: the types of its state's arrays.
        workers: the workers.
        trace_whole: from :func:`.tracing.with_all_rows`; called only on a suspicion.

    Raises:
        ValueError: if they do.

    Warns:
        UserWarning: if they may.
    """
    n, shapes = workers.shape[0], {x.shape for x in state}
    inside = {*getattr(workers.mesh, "shape", {}).items()} - {(workers.axes[0], n)}
    own = [*_shard_maps(jaxpr)] if n > 1 else []

    @functools.cache
    def with_all_rows(k: int) -> Any:
        whole = trace_whole()
        found = [] if whole is None else [*_shard_maps(whole)]
        is_same = len(found) == len(own) and len(found[k].invars) == len(own[k].invars)
        return found[k] if is_same else None

    def has_rows(k: int, operand: int, shard: int) -> bool:
        """Tell rows from weights of their shape, and from residuals: they grow."""
        shape = shape_of(own[k].invars[operand])
        if shape not in shapes and shard != 1:
            return True
        if (whole := with_all_rows(k)) is None:
            return shape not in shapes
        return shape_of(whole.invars[operand]) != shape

    for k, eqn in enumerate(own):
        is_batch = functools.partial(has_rows, k)
        if (found := _analyse(eqn, is_batch, inside)) is None:
            continue
        mixing, is_certain = found.mixing, found.is_certain
        if found.rows == 1:  # JAX traces no roll of one row, and may squeeze it away
            whole = with_all_rows(k)
            again = whole and _analyse(whole, is_batch, inside)
            mixing = again.mixing if again else mixing or "its body"
            is_certain = bool(again) and again.is_certain
        if not mixing:
            continue
        problem = (
            "local_training: each worker divides its own rows again for the "
            f"shard_map at {found.line}, so the rows of a shard are {found.rows} "
            f"instead of {n * found.rows}. The step may compute something else, "
            f"because {mixing} can combine them, as mixup and local batch statistics "
            "do. Add an axis for the workers to the mesh, which the step does not "
            "name, and shard the batch over it, too; "
            f"{' and '.join(map(repr, sorted(found.axes)))} may then have the size 1."
        )
        if is_certain:
            raise ValueError(problem)
        warning.warn(problem)


def _shard_maps(closed: Any) -> Iterator[Any]:
    """Yield the outermost ``shard_map`` equations of the forward pass."""
    for eqn in forms.Body.of(closed).jaxpr.eqns:
        if "transpose(" in str(eqn.source_info.name_stack):
            continue
        if isinstance(forms.nested(eqn), forms.ShardMap):
            yield eqn
            continue
        for inner in jaxprs.called(eqn):
            yield from _shard_maps(inner)


def _analyse(
    eqn: Any, has_rows: Callable[[int, int], bool], inside: set[tuple]
) -> _Map | None:
    """Describe a ``shard_map`` if it divides an operand that has rows."""
    form = forms.nested(eqn)
    assert isinstance(form, forms.ShardMap)
    axes = {a for a, size in {*form.mesh.shape.items()} - inside if size > 1}
    given, rows, used = [], [], set()
    for i, (var, spec) in enumerate(
        zip(form.body.jaxpr.invars, form.in_specs, strict=True)
    ):
        cuts = {a: placing.dimension_of(spec, a) for a in axes & form.axes}
        cuts = {a: d for a, d in cuts.items() if d is not None}
        if not cuts or not has_rows(i, shape_of(var)[min(cuts.values())]):
            given.append(_NOTHING)
            continue
        given.append(frozenset([min(cuts.values()) - len(shape_of(var))]))
        rows.append(shape_of(var)[min(cuts.values())])
        used.update(cuts)
    if not rows:
        return None
    found = _mixing(form.body, given, used)
    first = [found[0].primitive.name, marks.line(found[0])] if found else []
    is_certain = all(x.primitive.name in _UNDERSTOOD for x in found) and not any(
        map(
            _scans_rows, forms.all_equations(form.body.jaxpr), itertools.repeat(rows[0])
        )
    )
    mixing = " at ".join(filter(None, first))
    return _Map(marks.line(eqn) or "the step", used, rows[0], mixing, is_certain)


def _scans_rows(eqn: Any, rows: int) -> bool:
    form = forms.nested(eqn)
    return isinstance(form, forms.Scan) and form.length == rows


def _mixing(body: forms.Body, given: list[_Mark], axes: set[str]) -> list[Any]:
    """Return the equations that combine rows."""
    found = []
    counted = _counted_dimensions(body)

    def rule(eqn, inputs):
        if dims := counted.get(id(eqn)):
            inputs = _rows_in_indices(eqn, inputs, dims)
        outputs = _follow(eqn, inputs, axes)
        if outputs is None:
            found.append(eqn)
        return outputs or [_NOTHING] * len(eqn.outvars)

    jaxprs.propagate(body, given, lambda each: _NOTHING.union(*each), rule)
    return found


def _counted_dimensions(body: forms.Body) -> dict[int, _Mark]:
    """Find the dimensions that gathers index with 0, 1, 2, ..., by ``id(eqn)``.

    Here a mark holds the columns of an array of indices that count in this way.
    """
    found: dict[int, _Mark] = {}
    never = frozenset([-1])  # whether a count is negative, as all indexing asks

    def rule(eqn, inputs):
        if kinds.is_copy(eqn):
            return inputs
        name, mark = eqn.primitive.name, _NOTHING
        if name == "iota":
            mark = frozenset([0])
        elif name in kinds.RESHAPES - {"transpose"}:
            mark = inputs[0]
        elif name == "lt" and inputs[0] and getattr(eqn.invars[1], "val", 1) == 0:
            mark = never
        elif name == "select_n" and inputs[0] == never:
            mark = inputs[1]
        elif name == "concatenate" and eqn.params["dimension"]:
            mark = frozenset(k for k, x in enumerate(inputs) if 0 in x)
        elif name == "gather":
            ndim = len(shape_of(eqn.invars[0]))
            columns = enumerate(eqn.params["dimension_numbers"].start_index_map)
            dims = frozenset(d - ndim for k, d in columns if k in inputs[1])
            found[id(eqn)] = dims & found.get(id(eqn), dims)
        return [mark] * len(eqn.outvars)

    nothing = [_NOTHING] * len(body.jaxpr.invars)
    jaxprs.propagate(body, nothing, lambda each: _NOTHING.union(*each), rule)
    return found


def _rows_in_indices(eqn: Any, inputs: list[_Mark], counted: _Mark) -> list[_Mark]:
    """In ``x[jnp.arange(len(x)), labels]`` each index reads its own row."""
    source, indices = map(shape_of, eqn.invars)
    for dim in inputs[0] & counted:
        if source[dim] in indices[:-1]:
            own = frozenset([indices.index(source[dim]) - len(indices)])
            return [inputs[0] - {dim}, inputs[1] or own]
    return inputs


def _follow(eqn: Any, inputs: list[_Mark], axes: set[str]) -> list[_Mark] | None:
    """Return the marks of an operation's outputs; ``None`` if it combines rows."""
    name, count = eqn.primitive.name, len(eqn.outvars)
    if kinds.is_copy(eqn) or name == "ppermute" or name.startswith("psum"):
        is_complete = name.startswith("psum") and axes <= {*forms.axes_of(eqn)}
        return [_NOTHING] * count if is_complete else inputs
    if not any(inputs) or not count or axes & {*forms.axes_of(eqn)}:
        return [_NOTHING] * count
    totals = [i for i, mark in enumerate(inputs) if _TOTAL <= mark]
    rows = [
        (i, len(shape_of(eqn.invars[i])) + d)
        for i, mark in enumerate(inputs)
        for d in mark - _TOTAL
    ]
    if any(dim < 0 for _, dim in rows):  # a scan over the rows
        return None
    is_summed = any(dims[i] == d for dims in dimensions.summed(eqn) for i, d in rows)
    if totals:
        is_linear = {*totals} <= {*linear_operands(eqn, totals)}
        return [_TOTAL] * count if is_linear and (is_summed or not rows) else None
    if is_summed or (name in kinds.EXTREMES and rows[0][1] in eqn.params["axes"]):
        return [_TOTAL]
    if any(dimensions.mixes_rows(eqn, i, Rows(dim)) for i, dim in rows):
        return None
    outputs = []
    for shape in map(shape_of, eqn.outvars):
        dims = {_moved(eqn, i, dim, shape) for i, dim in rows}
        if len(dims) > 1 or (dim := dims.pop()) is None:  # such as all pairs of rows
            return None
        outputs.append(frozenset([dim - len(shape)]))
    return outputs


def _moved(eqn: Any, operand: int, dim: int, shape: tuple[int, ...]) -> int | None:
    """Find the rows in an output, also if a reshape merges them behind another axis."""
    if (found := dimensions.follow(eqn, operand, dim, shape)) is not None:
        return int(found)
    size = shape_of(eqn.invars[operand])[dim]
    merged = dimensions.follow_rows(eqn, operand, Rows(dim), shape, size)
    return merged.axis if merged else None
