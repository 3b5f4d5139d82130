"""Write the program for twice the rows, from what :mod:`.inferring` has found."""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Literal, Var

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import pairs, shards
from bagua_jax.training._rows.inferring import Inferred


def doubled(found: Inferred, *, as_written: bool = False) -> forms.Body:
    """Return a program that can be paired with the traced one, but not run.

    Its constants are those of JAX's trace for twice the rows if there is one, and else
    stay as they are. A map over the workers keeps its body, as if it had twice the
    shards.

    Args:
        found: the rows of the traced program.
        as_written: whether a worker will run the step without the law. JAX's trace must
            then confirm all lengths, and only backward passes may add up shards.

    Raises:
        Unpaired: if the inferred rows contradict an operation.
    """
    return _Writer(found, as_written, is_backward=False).body()


@dataclasses.dataclass
class _Writer:
    found: Inferred
    as_written: bool
    is_backward: bool
    variables: dict[Any, Any] = dataclasses.field(default_factory=dict)

    def body(self) -> forms.Body:
        body = self.found.body
        twin = self.found.twin or body
        eqns = []
        both = zip(body.jaxpr.eqns, twin.jaxpr.eqns, strict=True)
        for k, (eqn, other) in enumerate(both):
            new = eqn.replace(**self._atoms(eqn, other, "invars", "outvars"))
            eqns.append(self._equation(k, eqn, other, new))
        ends = self._atoms(body.jaxpr, twin.jaxpr, "constvars", "invars", "outvars")
        consts = list(map(_longer, twin.consts, map(shape_of, ends["constvars"])))
        return pairs.body_with(body, eqns, consts, **ends)

    def _atoms(self, a: Any, b: Any, *fields: str) -> dict[str, list]:
        return {x: list(map(self._atom, getattr(a, x), getattr(b, x))) for x in fields}

    def _atom(self, atom: Any, twin: Any) -> Any:
        if isinstance(atom, Literal):
            if not isinstance(twin, Literal):
                raise pairs.unpaired()
            shape = self._shape(atom, twin)
            return Literal(_longer(twin.val, shape), pairs.resized(atom.aval, shape))
        if atom not in self.variables:
            shape = self._shape(atom, twin)
            is_same = shape == shape_of(atom)
            new = atom if is_same else Var(pairs.resized(atom.aval, shape))
            self.variables[atom] = new
        return self.variables[atom]

    def _shape(self, atom: Any, twin: Any) -> tuple[int, ...]:
        dims = self.found.row_dimensions(atom)
        if dims == pairs.row_dimensions(atom, twin):
            return shape_of(twin)
        return tuple(x * (1 + (d in dims)) for d, x in enumerate(shape_of(atom)))

    def _equation(self, k: int, eqn: Any, twin: Any, new: Any) -> Any:
        """Give ``new``, which has the longer variables, fitting parameters."""
        form: Any = forms.nested(eqn)
        if k in self.found.inner:
            is_backward = forms.is_backward(eqn, self.is_backward)
            writers = [
                _Writer(x, self.as_written, is_backward) for x in self.found.inner[k]
            ]
            form = forms.with_bodies(form, [writer.body() for writer in writers])
            if k in self.found.lengths and self.found.lengths[k].root.has_rows:
                form = dataclasses.replace(form, length=2 * form.length)
            return forms.with_form(new, form)
        if k in self.found.shards:
            return forms.with_form(new, self._own_shard(k, eqn, new, form))
        if pairs.shapes(new) == pairs.shapes(twin):
            return new.replace(params=eqn.params if form else twin.params)
        sizes = [math.prod(shape) for shape in pairs.shapes(new)]
        is_torn = eqn.primitive.name == "reshape" and sizes[0] != sizes[-1]
        is_unconfirmed = self.as_written and not kinds.is_copy(eqn)
        if is_torn or is_unconfirmed or isinstance(form, forms.Known):
            raise pairs.unpaired(eqn)
        return new.replace(params=eqn.params | _parameters(eqn, new))

    def _own_shard(self, k: int, eqn: Any, new: Any, form: Any) -> forms.ShardMap:
        own = self.found.shards[k]
        divided = shards.divided_dimensions(form, own.sizes)
        problems = [None] * len(eqn.invars) + [*own.problems]
        both = zip([*eqn.invars, *eqn.outvars], divided, problems, strict=True)
        for atom, dim, problem in both:
            if not problem and self.found.row_dimensions(atom) not in ([], [dim]):
                raise pairs.unpaired(eqn)
        if self.as_written:
            # A forward pass may divide its sum by the number of shards, as pmean does.
            names = {e.primitive.name for e in forms.equations_in(eqn)}
            is_backward = forms.is_backward(eqn, self.is_backward)
            if not own.only_adds or (names & kinds.PSUMS and not is_backward):
                raise pairs.unpaired(eqn)
        return dataclasses.replace(
            form, own=own._replace(counts_all=not self.as_written)
        )


def _parameters(eqn: Any, new: Any) -> dict[str, Any]:
    """Return the parameters of an operation that change with its shapes."""
    name, params = eqn.primitive.name, eqn.params
    if not eqn.outvars:
        return {}
    result = shape_of(new.outvars[-1])
    made = pairs.row_dimensions(eqn.outvars[-1], new.outvars[-1])
    given = pairs.row_dimensions(eqn.invars[0], new.invars[0]) if eqn.invars else []

    def doubling(values: Any, dims: list[int]) -> tuple:
        return tuple(x * (1 + (d in dims)) for d, x in enumerate(values))

    if name == "slice":
        dims = [d for d in made if d in given]
        return {
            x: doubling(params[x], dims) for x in ("start_indices", "limit_indices")
        }
    if name == "split":
        return {"sizes": tuple(shape_of(x)[params["axis"]] for x in new.outvars)}
    if name == "pad":
        rows = enumerate(params["padding_config"])
        return {
            "padding_config": tuple(doubling(x, [0, 1] * (d in made)) for d, x in rows)
        }
    if name == "tile":
        return {"reps": doubling(params["reps"], [d for d in made if d not in given])}
    if name in kinds.LOOKUPS:
        sizes = params["slice_sizes"]
        whole = [d for d in given if sizes[d] == shape_of(eqn.invars[0])[d]]
        return {"slice_sizes": doubling(sizes, whole)}
    keys = [x for x in ("new_sizes", "shape") if x in params]
    keys = [x for x in keys if pairs.is_integers(params[x])]
    return {x: result[len(result) - len(params[x]) :] for x in keys}


def _longer(constant: Any, shape: tuple[int, ...]) -> Any:
    """Continue a constant along its rows: count on if it counts, and else repeat it."""
    if not shape or np.shape(constant) == shape:
        return constant
    if jnp.issubdtype(constant.dtype, jax.dtypes.prng_key):
        raise pairs.unpaired()
    x = np.asarray(constant)
    if x.size == max(x.shape) and np.array_equal(x.ravel(), np.arange(x.size)):
        return np.arange(math.prod(shape), dtype=x.dtype).reshape(shape)
    return np.tile(x, [new // old for new, old in zip(shape, x.shape, strict=True)])
