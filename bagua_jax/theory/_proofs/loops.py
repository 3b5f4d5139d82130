"""Turn a loop that only adds up terms, such as one over 1,000 senders, into one sum."""

import collections
import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import eval_jaxpr
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms
from bagua_jax.theory._proofs import program

_LONG = 16


@functools.lru_cache(256)
def as_sum(eqn: Any) -> forms.Body | None:
    """Return a long scan without its loop, if it has only counters and totals."""
    form = forms.nested(eqn)
    if not isinstance(form, forms.Scan) or form.length < _LONG or form.reverse:
        return None
    if any(inner.primitive is program.ORACLE for inner in forms.equations_in(eqn)):
        return None
    jaxpr = form.body.jaxpr
    made_by = {id(v): inner for inner in jaxpr.eqns for v in inner.outvars}
    reads = collections.Counter(id(v) for inner in jaxpr.eqns for v in inner.invars)
    reads.update(map(id, jaxpr.outvars))
    increments = []  # of a counter; None for a total, which nothing else may read
    for old, new in zip(form.split(jaxpr.invars)[1], jaxpr.outvars, strict=False):
        add = made_by.get(id(new))
        terms = [v for v in add.invars if v is not old] if add else []
        if not add or add.primitive.name != "add" or len(terms) != 1:
            return None
        if isinstance(terms[0], Literal) and not program.is_float(old.aval):
            increments.append(int(terms[0].val))
        elif reads[id(old)] == reads[id(new)] == 1 and program.is_float(old.aval):
            increments.append(None)
        else:
            return None

    def summed(*inputs):
        consts, carry, xs = form.split(inputs)
        pairs = list(zip(carry, increments, strict=True))

        def iteration(t, row):
            starts = (
                jnp.zeros_like(x) if k is None else x + (k * t).astype(x.dtype)
                for x, k in pairs
            )
            return eval_jaxpr(*form.body, *consts, *starts, *row)

        results = jax.vmap(iteration)(jnp.arange(form.length), xs)
        last = [
            x + (terms.sum(0) if k is None else k * form.length)
            for (x, k), terms in zip(pairs, results, strict=False)
        ]
        return [*last, *results[len(last) :]]

    return forms.Body.of(jax.make_jaxpr(summed)(*(v.aval for v in eqn.invars)))
