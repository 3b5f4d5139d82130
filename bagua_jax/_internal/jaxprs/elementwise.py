"""Tell whether an optimizer treats each element alone."""

from typing import Any

from bagua_jax._internal.jaxprs import forms, kinds


def is_elementwise(jaxpr: Any) -> bool:
    """Return whether a program combines only equal places of arrays, and scalars."""
    for eqn in jaxpr.eqns:
        name, reads_scalars = eqn.primitive.name, not _has_arrays(eqn.invars)
        if isinstance(form := forms.nested(eqn), forms.Call | forms.Cond):
            if not all(is_elementwise(body.jaxpr) for body in form.bodies):
                return False
        elif name not in kinds.ARITHMETIC and not (
            reads_scalars
            and (name == "broadcast_in_dim" or not _has_arrays(eqn.outvars))
        ):
            return False
    return True


def _has_arrays(variables: Any) -> bool:
    return any(v.aval.shape for v in variables)
