"""Run only the counters of a traced step, to see which branches each step takes.

A counter is any small part of the state that depends neither on the model and its
gradients, nor on the worker. If coins are asked for, PRNG keys and their draws are
counters too. All other values are ``None`` here.
"""

import collections
import dataclasses
import functools
import math
import operator
from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.core import ShapedArray

from bagua_jax._internal import jaxprs
from bagua_jax._internal.compiling import compile_once
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.wire import _flow
from bagua_jax.wire._links import stated_shares

UNDECIDED = -1
_MAX_ELEMENTS = 1024  # of a counter
_SAME_ANYWHERE = "key<fry>"  # the draws of other keys depend on vmap and on the device


@dataclasses.dataclass(frozen=True)
class _Value:
    array: Any
    reads_counter: bool = False
    is_valid: Any = True  # traced for ``is_due & coin``, known only if it is not due


_Values = list[_Value | None]


@jax.disable_jit(False)
@jax.debug_nans(False)
@jax.debug_infs(False)
def choices(
    jaxpr: Any, wanted: Collection[int], steps: int, *, coins: bool = False
) -> dict[int, np.ndarray]:
    """Find the branches that the first steps take.

    Args:
        jaxpr: a traced ``_flow.noted_step``.
        wanted: the ids of equations of ``branches.switch`` and ``update_if``.
        steps: the number of steps.
        coins: whether to draw the random numbers of the trace's seed.

    Returns:
        For each equation that counters decide, [steps, its calls] indices of branches;
        1 is an update. They are ``UNDECIDED`` in steps that depend on other values.
    """

    def step(counters, _):
        taken = _Step(jaxpr, counters, coins)
        found = {k: taken.choices[place] for k, place in enumerate(wanted)}
        found = {k: jnp.stack(x) for k, x in found.items() if x and _are_known(x)}
        return {k: _typed_like(taken.new[k], x) for k, x in counters.items()}, found

    def timetable():
        taken = _Step(jaxpr, None, coins)
        counters = taken.old
        while counters.keys() - taken.new.keys():
            counters = {k: x for k, x in counters.items() if k in taken.new}
            taken = _Step(jaxpr, counters, coins)
        return lax.scan(step, counters, length=steps)[1]

    lowered = jax.jit(timetable).lower()
    found = compile_once(lowered)() if lowered.out_info else {}
    return {place: np.asarray(found[k]) for k, place in enumerate(wanted) if k in found}


class _Step:
    """One step from given counters, or with ``None`` from those of ``init``.

    Attributes:
        old: the known parts of the state before the step.
        new: those after it.
        choices: by the id of an equation, the index of its branch in each call.
    """

    def __init__(
        self, jaxpr: Any, counters: Mapping[str, jax.Array] | None, coins: bool
    ):
        self._coins = coins
        self._counters = counters
        self._axis_sizes: dict[str, int] = {}
        self.old: dict[str, jax.Array] = {}
        self.new: dict[str, jax.Array] = {}
        self.choices: dict[int, list[Any]] = collections.defaultdict(list)
        body = forms.Body.of(jaxpr)
        self._run(body, [None] * len(body.jaxpr.invars))

    def _run(self, body: forms.Body, inputs: _Values) -> _Values:
        consts = [_constant(x, self._coins) for x in body.consts]
        return jaxprs.evaluate(body.jaxpr, consts, inputs, self._equation, _Value)

    def _equation(self, eqn: Any, inputs: _Values) -> _Values:
        if forms.label(eqn) is not None:
            return [self._noted(_flow.notes_of(eqn), *inputs)]
        match form := forms.nested(eqn):
            case None:
                return self._operation(eqn, inputs)
            case forms.Call():
                return self._run(form.body, inputs)
            case forms.ShardMap():
                self._axis_sizes |= form.mesh.shape
                self._run(form.body, inputs)
            case forms.Cond():
                index, operands = form.split(inputs)
                results = [self._run(body, operands) for body in form.bodies]
                return self._choose(eqn, index, results)
            case forms.While() if stated_shares(eqn):
                (is_due,) = self._run(form.test, form.inputs_of(form.test, inputs))
                updated = self._run(form.body, form.inputs_of(form.body, inputs))
                return self._choose(eqn, is_due, [form.split(inputs)[2], updated])
            case forms.Scan() | forms.While() if _is_plain_loop(
                eqn, inputs, self._coins
            ):
                return _computed(
                    lambda *xs: jaxprs.rebuild(form, self._on_arrays, xs), inputs
                )
            case forms.Scan():  # its constants may decide a branch inside of it
                consts, carry, xs = form.split(inputs)
                self._run(form.body, consts + [None] * len(carry + xs))
        return [None] * len(eqn.outvars)

    def _on_arrays(self, body: forms.Body, arrays: list[Any]) -> list[Any]:
        return [x and x.array for x in self._run(body, [*map(_Value, arrays)])]

    def _noted(self, notes: Mapping[str, str], value: _Value | None) -> _Value | None:
        if "carry" not in notes:
            return None if "gradient" in notes else value
        place, is_old = notes["carry"], notes["age"] == "old"
        if is_old and self._counters is not None:
            counter = self._counters.get(place)
            return None if counter is None else _Value(counter, reads_counter=True)
        if not value or value.is_valid is not True:
            return None
        if np.size(value.array) > _MAX_ELEMENTS:
            return None
        (self.old if is_old else self.new)[place] = jnp.asarray(value.array)
        return value

    def _choose(
        self, eqn: Any, index: _Value | None, results: list[_Values]
    ) -> _Values:
        index = None if index and np.ndim(index.array) else index
        choice = None
        if index and index.reads_counter:
            choice = jnp.where(index.is_valid, jnp.int32(index.array), UNDECIDED)
        self.choices[id(eqn)].append(choice)

        def selected(*values: _Value | None) -> _Value | None:
            if all(x is values[0] for x in values):
                return values[0]
            if not (index and all(values)):
                return None
            return _computed(lambda *xs: [lax.select_n(*xs)], [index, *values])[0]

        return [*map(selected, *results)]

    def _operation(self, eqn: Any, inputs: _Values) -> _Values:
        name, known = eqn.primitive.name, [x for x in inputs if x]
        if name in (*kinds.RETYPINGS, "optimization_barrier", "pmax", "pmin"):
            return inputs  # known values are equal on all workers
        if name in ("and", "or") and len(known) == 1 and _is_flag(eqn.outvars[0]):
            decides = known[0].is_valid & jnp.equal(known[0].array, name == "or")
            return [dataclasses.replace(known[0], is_valid=decides)]
        if len(known) < len(inputs):
            return [None] * len(eqn.outvars)
        if name in ("psum", "psum_invariant") and not eqn.params.get(
            "axis_index_groups"
        ):
            n = math.prod(self._axis_sizes[axis] for axis in forms.axes_of(eqn))
            return _computed(lambda *xs: [n * x for x in xs], inputs)
        if not _is_plain(eqn, self._coins):
            return [None] * len(eqn.outvars)
        # Shardings name the mesh of the trace, and the counters run without one.
        params = {k: None if "sharding" in k else x for k, x in eqn.params.items()}
        return _computed(
            lambda *xs: jax.tree.leaves(eqn.primitive.bind(*xs, **params)), inputs
        )


def _computed(function: Any, inputs: _Values) -> _Values:
    """Apply a function to values that are all known."""
    known = [x for x in inputs if x]
    reads_counter = any(x.reads_counter for x in known)
    is_valid = functools.reduce(operator.and_, (x.is_valid for x in known), True)
    outputs = function(*(x.array for x in known))
    return [_Value(x, reads_counter, is_valid) for x in outputs]


def _typed_like(new: jax.Array, old: jax.Array) -> jax.Array:
    return new if new.dtype == old.dtype else new.astype(old.dtype)


def _constant(x: Any, coins: bool) -> _Value | None:
    if coins and _is_key(jax.typeof(x)):
        return _Value(x)
    return _Value(np.asarray(x)) if _is_numeric(jax.typeof(x)) else None


def _is_plain(eqn: Any, coins: bool) -> bool:
    """Return whether an operation gives the same numbers wherever it runs."""
    name = eqn.primitive.name
    if forms.axes_of(eqn):
        return name in kinds.RETYPINGS
    is_repeatable = coins and forms.is_draw(eqn)
    if forms.has_effects(eqn) or (forms.is_generator(eqn) and not is_repeatable):
        return False
    if name in ("platform_index", "device_put", "reshard", "sharding_constraint"):
        return False
    return all(_is_numeric(v.aval) or (coins and _is_key(v.aval)) for v in eqn.outvars)


def _is_plain_loop(eqn: Any, inputs: _Values, coins: bool) -> bool:
    return all(inputs) and all(
        _is_plain(inner, coins)
        and isinstance(forms.nested(inner), forms.Known | None)
        and not (stated_shares(inner) or _flow.notes_of(inner))
        for inner in forms.equations_in(eqn)
    )


def _is_numeric(aval: Any) -> bool:
    return isinstance(aval, ShapedArray) and isinstance(aval.dtype, np.dtype)


def _is_key(aval: Any) -> bool:
    return isinstance(aval, ShapedArray) and aval.dtype.name == _SAME_ANYWHERE


def _is_flag(variable: Any) -> bool:
    return variable.aval.shape == () and variable.aval.dtype == bool


def _are_known(values: list[Any]) -> bool:
    return all(x is not None for x in values)
