"""Find out whether XLA's partitioner has changed the results of a step.

Before jax 0.12.2 it can permute the rows of a product on a mesh of three axes, and not
permute them back. So both steps run again with every array whole on every device,
except inside of a ``shard_map``. A difference that then vanishes is XLA's, and so is a
change in the plain step's own results.
"""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from jax.tree_util import keystr

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.workarounds import propagation
from bagua_jax.training._checking import arrays, rewriting, steps, wording
from bagua_jax.training._checking.arrays import Path
from bagua_jax.training._checking.comparison import Comparison
from bagua_jax.training._checking.differences import distance
from bagua_jax.training._checking.rewriting import Function
from bagua_jax.training._local.arrays import placing
from bagua_jax.wire._axes import mesh_of

_REMAINS = 0.25  # largest share of a difference that may remain without shardings
# Rounding changes single codes of a compressor, and single signs in Adam. That cannot
# explain such a relative error in so many elements.
_LEAST_ERROR = 0.1
_LEAST_SIZE = 64

_FAULT = "before jax 0.12.2, XLA can partition a step wrongly on a mesh of three axes"
_CURE = "Use jax 0.12.2 or later, or a mesh of two axes."
UNCHECKED = (
    f" Or the compiled step is wrong: {_FAULT}. The steps could not run without their "
    "shardings to test that; pass the jitted steps of a model that fits on one device."
)


def is_at_risk(step: steps.Step, lowered: Sequence[Any]) -> bool:
    """Return whether XLA's fault can occur with these arguments or lowered steps."""
    if not propagation.CAN_BE_WRONG:
        return False
    given = arrays.leaves((step.state, step.inputs)).values()
    shardings = (getattr(x, "sharding", None) for x in given)
    meshes = [x.mesh.shape for x in shardings if isinstance(x, NamedSharding)]
    meshes += [mesh_of(x) for x in lowered if x is not None]
    return any(sum(size > 1 for size in mesh.values()) >= 3 for mesh in meshes)


def without_shardings(found: Comparison) -> Comparison | None:
    """Compare the same steps on whole arrays; None if they cannot run so."""
    whole = (rewriting.rewritten(step, _unsharded) for step in found.steps)
    compared = steps.attempt(lambda: found.of(*whole))
    return compared if compared and compared.is_finite else None


def verdict(found: Comparison, whole: Comparison) -> str:
    """Name the step that XLA has compiled wrongly; or return ""."""
    k = next((k for k in found.wrong if _vanishes(k, found, whole)), None)
    if k is None:
        return ""
    least = _REMAINS * distance(found.plain[k], found.new[k])
    is_plain = distance(found.plain[k], whole.plain[k]) > least
    is_new = distance(found.new[k], whole.new[k]) > least
    if is_plain and is_new:
        subject = "both compiled steps are"
    else:
        subject = f"the compiled {'plain' if is_plain else 'new'} step is"
    if k == found.matching.loss:
        evidence = wording.same_loss(whole)
    else:
        evidence = f"it differs by {whole.error([k]):.2%}"
    cause = (
        f"{subject} wrong. Without any shardings, {evidence}. The cause is that "
        f"{_FAULT}. {_CURE}"
    )
    return wording.mistake(found, cause, k)


def of_plain_step(found: Comparison) -> str:
    """Say that the plain step's own results depend on its shardings; or return ""."""
    unsharded = rewriting.rewritten(found.steps[0], _unsharded)
    right = steps.attempt(lambda: found.changes_in(unsharded))
    if right is None:
        return ""
    for k in found.arrays:
        length = np.linalg.norm(right[k])
        error = distance(right[k], found.change(k)) / length if length else 0
        is_large = right[k].size >= _LEAST_SIZE and error >= _LEAST_ERROR
        if is_large and not found.with_rounding[k].allows(right[k]):
            return (
                f"{'different' if found.wrong else 'undecided'}: even the compiled "
                f"plain step is wrong. Its change of {keystr(k)} is {error:.0%} off "
                f"the one without any shardings. The cause is that {_FAULT}. {_CURE}"
            )
    return ""


def _vanishes(k: Path, found: Comparison, whole: Comparison) -> bool:
    """Return whether the difference in a result comes from the shardings."""
    before, after = (distance(x.moved[k], x.change(k)) for x in (found, whole))
    if after > _REMAINS * before:
        return False
    if k == found.matching.loss:
        return found.limits[k].allows(found.change(k) + after)
    return found.plain[k].size >= _LEAST_SIZE and found.error([k]) >= _LEAST_ERROR


def _unsharded(function: Function) -> Function:
    def run(*given: Any) -> list:
        closed = jax.make_jaxpr(function)(*given)
        return _run(forms.Body.of(closed), list(given))

    return run


def _run(body: forms.Body, inputs: list) -> list:
    """Run a program on whole arrays; its results have the types that they had."""
    consts, inputs = ([*map(_placed, xs)] for xs in (body.consts, inputs))
    outputs = jaxprs.evaluate(body.jaxpr, consts, inputs, _equation)
    return [*map(_as_traced, map(_placed, outputs), body.jaxpr.outvars)]


def _equation(eqn: Any, inputs: list) -> list:
    if eqn.primitive.name in kinds.SHARDINGS:
        return inputs
    if isinstance(form := forms.nested(eqn), forms.Known):
        inputs = [*map(_as_traced, inputs, eqn.invars)]
        return [*map(_placed, rewriting.rebuild(form, _run, inputs))]
    # With explicit axes, an operation may state the sharding of its result.
    stated = eqn.params.keys() & {"sharding", "out_sharding"}
    return jaxprs.apply(eqn.replace(params=eqn.params | dict.fromkeys(stated)), *inputs)


def _as_traced(x: Any, variable: Any) -> Any:
    """Shard an array over the explicit axes that a variable's type has."""
    sharding = getattr(variable.aval, "sharding", None)
    return _placed(x, sharding.spec) if sharding and any(sharding.spec) else x


def _placed(x: Any, spec: P = P()) -> Any:  # noqa: B008
    """Shard an array over some explicit axes, and over no others."""
    if not isinstance(x, jax.Array) or isinstance(x, jax.Ref):
        return x
    mesh = jax.typeof(x).sharding.mesh
    if mesh.explicit_axes:
        x = jax.sharding.reshard(x, NamedSharding(mesh, spec))
    if mesh.auto_axes:
        whole = NamedSharding(mesh, placing.only(spec, ()))
        x = jax.lax.with_sharding_constraint(x, whole)
    return x
