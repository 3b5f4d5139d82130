"""The gradients and the communication rounds of a traced step, in expectation."""

from typing import Any

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax.wire import _flow, _links


def count_gradients(jaxpr: Any, axis: str, taken: _links.Taken) -> tuple[float, float]:
    """Count the batch gradients and the full gradients of a ``_flow.noted_step``.

    Raises:
        UnknownError: if it is unknown how often one of them is evaluated.
    """
    used = _flow.follow(jaxpr, axis).used

    def count(body: forms.Body, kind: str) -> float:
        total = 0.0
        for eqn in body.jaxpr.eqns:
            form = forms.nested(eqn)
            if id(eqn) in used and _flow.notes_of(eqn)["gradient"] == kind:
                total += eqn.outvars[0].aval.size  # more than 1 under vmap
            elif isinstance(form, forms.Known):
                parts = [count(inner, kind) for inner in form.bodies]
                total += _expected(eqn, parts, taken)
        return total

    return count(forms.Body.of(jaxpr), "batch"), count(forms.Body.of(jaxpr), "full")


def count_rounds(
    jaxpr: Any, axis: str, taken: _links.Taken, per_mean: int = 1
) -> float:
    """Count the longest chain of exchanges of which each needs the one before.

    A mean is one round, however it is computed, and so is an exchange with neighbours.
    Independent exchanges, such as those of several buckets, share a round. With
    ``per_mean=2`` the result counts one-way trips, if means go through a server.

    Raises:
        UnknownError: if it is unknown how often an exchange runs.
    """
    idle = _flow.follow(jaxpr, axis).idle
    # A gather completes the first two kinds.
    lengths: dict[str | None, int] = {"scatter": 0, "ring": 0, "permute": 1}

    def longest(body: forms.Body, outer: str) -> float:
        depths = [0.0]

        def run(body, inputs, outer):
            def equation(eqn, inputs):
                form, depth = forms.nested(eqn), max(inputs, default=0.0)
                path = f"{outer}/{eqn.source_info.name_stack}"
                only = taken.only(eqn)
                if eqn.primitive.name == "optimization_barrier":
                    return inputs
                if id(eqn) in idle:
                    return [depth] * len(eqn.outvars)
                if is_collective(eqn, [axis]):
                    depth += lengths.get(_links.kind_of(eqn, path), per_mean)
                elif isinstance(form, forms.Call | forms.ShardMap):
                    return run(form.body, inputs, path)
                elif isinstance(form, forms.While) and only == 0:
                    return form.split(inputs)[2]
                elif isinstance(form, forms.Known) and only is not None:
                    branch = form.bodies[only]
                    return run(branch, form.inputs_of(branch, inputs), path)
                elif isinstance(form, forms.Known):
                    parts = [longest(inner, path) for inner in form.bodies]
                    depth += _expected(eqn, parts, taken)
                else:
                    _links.require_silent(eqn, axis)
                depths.append(depth)
                return [depth] * len(eqn.outvars)

            consts = [0.0] * len(body.jaxpr.constvars)
            return jaxprs.evaluate(body.jaxpr, consts, inputs, equation, lambda _: 0.0)

        run(body, [0.0] * len(body.jaxpr.invars), outer)
        return max(depths)

    return longest(forms.Body.of(jaxpr), "")


def _expected(eqn: Any, parts: list[float], taken: _links.Taken) -> float:
    """Weigh the counts of an equation's bodies by how often each runs."""
    if not any(parts):
        return 0.0
    weights = _links.executions(eqn, parts, taken)
    return sum(weight * part for weight, part in zip(weights, parts, strict=True))
