"""Find the values that differ between workers, from the program.

JAX's types usually say that. But a model may have been traced without them, a kernel
may drop them, and they miss a counter in a branch that only some workers take.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

from jax.core import ShapedArray

from bagua_jax._internal import replication
from bagua_jax._internal.jaxprs import collectives, flow, forms, kinds, running

Axes = frozenset[str]
"""The axes along which a value differs."""

_MOVING = "axis_index", "ppermute", "all_to_all", "reduce_scatter"


def after_all_steps(jaxpr: Any, inputs: Sequence[Axes], carried: int) -> list[Axes]:
    """Return the axes along which each leaf of a state differs after any step.

    Args:
        jaxpr: a step of one worker, or its ``shard_map``, with or without types.
        inputs: for each input, the axes along which it differs in the first step.
        carried: the number of the first inputs and outputs that are the state.
    """
    state = list(inputs[:carried])
    while True:
        outputs = _Reader().run(forms.Body.of(jaxpr), [*state, *inputs[carried:]])
        grown = [old | new for old, new in zip(state, outputs, strict=False)]
        if grown == state:
            return state
        state = grown


@dataclasses.dataclass
class Found:
    """What a worker's program shows.

    Attributes:
        outputs: the axes along which each differs.
        refusals: the messages of ``replication.require_varying`` whose check fails.
        may_deadlock: whether workers can take different ways around a collective.
    """

    outputs: list[Axes]
    refusals: list[str]
    may_deadlock: bool


def read(jaxpr: Any, *, has_types: bool = True) -> Found:
    """Read an open jaxpr, of whose inputs the types are right."""
    reader = _Reader(has_types)
    inputs = [_typed([x]) for x in jaxpr.invars]
    outputs = reader.run(forms.Body(jaxpr), inputs)
    refusals = [message for message, holds in reader.checks.items() if not holds]
    return Found(outputs, refusals, reader.may_deadlock)


def untyping_kernels(jaxpr: Any, is_differentiated: bool = False) -> list[bool]:
    """List the kernels whose results lose a varying type; true if differentiated."""
    found = []
    for eqn in jaxpr.eqns:
        if eqn.params.get("name") == "untyped_model":  # its types have been inferred
            continue
        form = forms.nested(eqn)
        is_known = isinstance(form, forms.Known)
        if is_known or (not kinds.is_ordinary(eqn) and not forms.axes_of(eqn)):
            is_inside = is_differentiated or "jvp(" in str(eqn.source_info.name_stack)
            if is_known:
                for body in form.bodies:
                    found += untyping_kernels(body.jaxpr, is_inside)
            elif any(_typed(eqn.invars) - _typed([x]) for x in eqn.outvars):
                found.append(is_inside)
    return found


def has_undeclared_gradient(jaxpr: Any) -> bool:
    """Return whether an output has a gradient that nobody takes for a worker's own.

    With types, JAX might have summed it. Algorithms and ``bagua_jax.value_and_grad``
    label the gradients of a jaxpr without types, and one label serves a backward pass.
    """
    declared: set[int] = set()

    # A mark has the equations with which backward passes have begun.
    def run(body: forms.Body, inputs: list[frozenset]) -> list[frozenset]:
        consts = [frozenset()] * len(body.jaxpr.constvars)
        return running.evaluate(
            body.jaxpr, consts, inputs, equation, lambda _: frozenset()
        )

    def equation(eqn: Any, inputs: list[frozenset]) -> list[frozenset]:
        mark = _union(inputs)
        label = forms.label(eqn) or ""
        scopes = str(eqn.source_info.name_stack)
        if "transpose(" in scopes:
            mark = mark or frozenset({id(eqn)})
        elif "jvp(" in scopes:  # a later gradient says nothing of an earlier one
            mark = frozenset()
        elif label.startswith((replication.VARIES, replication.MUST_VARY)):
            declared.update(mark)
        elif kinds.is_copy(eqn):
            return inputs
        elif isinstance(form := forms.nested(eqn), forms.Known):
            return flow.settle(form, inputs, _union, run)[1]
        return [mark] * len(eqn.outvars)

    outputs = run(forms.Body(jaxpr), [frozenset()] * len(jaxpr.invars))
    return any(mark and mark.isdisjoint(declared) for mark in outputs)


@dataclasses.dataclass
class _Reader:
    has_types: bool = True
    checks: dict[str, bool] = dataclasses.field(default_factory=dict)
    may_deadlock: bool = False

    def run(self, body: forms.Body, inputs: list[Axes]) -> list[Axes]:
        consts = [_typed([x]) for x in body.jaxpr.constvars]
        return running.evaluate(
            body.jaxpr, consts, inputs, self._equation, lambda _: frozenset()
        )

    def _equation(self, eqn: Any, inputs: list[Axes]) -> list[Axes]:
        if (label := forms.label(eqn)) is not None:
            return [self._label(label, inputs[0])]
        form = forms.nested(eqn)
        if not isinstance(form, forms.Known):
            return self._operation(eqn, inputs)
        inputs, outputs = flow.settle(form, inputs, _union, self.run)
        if isinstance(form, forms.While):
            inputs = self.run(form.test, form.inputs_of(form.test, inputs))
        if isinstance(form, forms.While | forms.Cond) and inputs[0]:
            bodies = (body.jaxpr for body in form.bodies)
            self.may_deadlock |= any(
                collectives.exchanges(x, [*inputs[0]]) for x in bodies
            )
        return outputs

    def _label(self, label: str, axes: Axes) -> Axes:
        """Follow a declaration or a check that was made without types."""
        kind, axis, message = [*label.split("\n", 2), "", ""][:3]
        if kind == replication.MUST_VARY:
            self.checks[message] = self.checks.get(message, False) or axis in axes
        return axes | {axis} if kind == replication.VARIES else axes

    def _operation(self, eqn: Any, inputs: list[Axes]) -> list[Axes]:
        name = eqn.primitive.name
        if name == kinds.RETYPE:
            return [inputs[0] | eqn.params["axes"]]
        if kinds.is_copy(eqn):
            return inputs
        axes = _union(inputs)
        if name in _MOVING:
            axes = axes.union(forms.axes_of(eqn))
        elif name in kinds.AGREEING and eqn.params.get("axis_index_groups") is None:
            axes = axes.difference(forms.axes_of(eqn))
        elif not self.has_types and any(_is_ref(x) for x in eqn.invars):
            axes = axes.union(replication.manual_axes())
        elif self.has_types and isinstance(eqn.primitive, kinds.OwnPrimitive):
            axes -= _typed(eqn.invars) - _typed(eqn.outvars)  # it has proved them equal
        return [axes] * len(eqn.outvars)


def _union[T](marks: Sequence[frozenset[T]]) -> frozenset[T]:
    return frozenset().union(*marks)


def _is_ref(var: Any) -> bool:
    return hasattr(var.aval, "inner_aval")


def _typed(variables: Sequence[Any]) -> Axes:
    arrays = [v.aval for v in variables if isinstance(v.aval, ShapedArray)]
    return _union([*map(replication.varying_axes, arrays)])
