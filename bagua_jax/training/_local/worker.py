"""Run a traced step as one worker, on that worker's devices only.

Four things change, and every other equation runs as it was traced: shardings lose the
workers' axis, a ``shard_map`` runs inside the worker, random draws fold in the worker's
index, and :mod:`.workarounds.lookups` divides some gathers. The step is
differentiated already, so nothing here needs a rule for derivatives.
"""

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax import lax
from jax.sharding import NamedSharding

from bagua_jax._internal import jaxprs, mesh_axes, replication
from bagua_jax._internal.jaxprs import draws, forms, kinds
from bagua_jax._internal.workarounds import lookups
from bagua_jax.training._local import inner_maps
from bagua_jax.training._local.analysis.marks import Flow
from bagua_jax.training._local.arrays import placing, trees
from bagua_jax.training._local.checks import forks
from bagua_jax.training._local.endings import NO_TAPE, Tape
from bagua_jax.training._per_worker import meshes
from bagua_jax.training._rows.shards import OwnShard

_ON_TAPE = kinds.ELEMENTWISE | {"broadcast_in_dim"}


@dataclasses.dataclass(frozen=True)
class Worker:
    """Evaluates jaxprs for one worker."""

    flow: Flow
    index: jax.Array  # [] int32
    # Inside a shard_map of the step: the name of the vmap that replaces a mesh axis.
    vmaps: Mapping[str, str] = dataclasses.field(default_factory=dict)
    own: OwnShard | None = None  # inside a shard_map over the workers
    tape: Tape = NO_TAPE  # gets the operations outside of loops and branches

    def run(self, closed: Any, args: Sequence[Any], marks: Sequence[int]) -> list:
        """Return the outputs of a jaxpr, given its inputs and their marks."""
        jaxpr, constants = forms.Body.of(closed)

        def equation(eqn, values):
            found = self.flow.equation(eqn, [mark for _, mark in values])
            with _as_traced_here(eqn):
                outputs = self._equation(eqn, [x for x, _ in values], found.inputs)
            return list(zip(outputs, found.outputs, strict=True))

        def literal(x):  # made again, because its type names the mesh of the trace
            return np.array(x, jax.typeof(x).dtype), 0

        inputs = list(zip(args, marks, strict=True))
        constants = [(_without_mesh(x), 0) for x in constants]
        return [
            x for x, _ in jaxprs.evaluate(jaxpr, constants, inputs, equation, literal)
        ]

    def _equation(self, eqn: Any, xs: list, marks: Sequence[int]) -> Sequence[Any]:
        name, params = eqn.primitive.name, dict(eqn.params)
        if name in ("sharding_constraint", "reshard"):
            sharding = params.get("sharding") or params["dst_sharding"]
            return [self._constrain(xs[0], sharding)]
        if name == "device_put" and any(map(_is_on_mesh, params["devices"])):
            return list(map(self._constrain, xs, params["devices"]))
        if isinstance(form := forms.nested(eqn), forms.Known):
            return self._nested(form, xs, marks)
        if self.own and not self.own.sizes.keys().isdisjoint(forms.axes_of(eqn)):
            outputs = inner_maps.among_equals(eqn, xs, self.own, self.index, self.vmaps)
        else:
            outputs = inner_maps.collective(eqn, xs, self.vmaps)
        if outputs is not None:
            return outputs
        is_noise = forms.is_draw(eqn) and not draws.is_kept(eqn)
        if is_noise and self.flow.is_own_draw(marks[0]):
            xs = [self._own_keys(xs[0]), *xs[1:]]
        for key in ("sharding", "out_sharding"):  # of a mesh with explicit axes
            if _is_on_mesh(params.get(key)):
                params[key] = None
        if isinstance(form, forms.Unknown) and any(
            map(_has_explicit_type, eqn.outvars)
        ):
            params = {key: self._retraced(x, xs) for key, x in params.items()}
        params = eqn.primitive.get_bind_params(params)
        if lookups.may_abort(eqn):
            return [lookups.run(eqn, xs, params)]
        if name in _ON_TAPE and not eqn.primitive.multiple_results:
            return [self.tape.run(eqn.primitive.bind, *xs, **params)]
        outputs = eqn.primitive.bind(*xs, **params)
        return outputs if eqn.primitive.multiple_results else [outputs]

    def _retraced(self, param: Any, xs: list) -> Any:
        """Trace a kernel's program again, because it types the kernel's results."""
        jaxpr = forms.Body.of(param).jaxpr
        if not hasattr(jaxpr, "eqns") or len(jaxpr.invars) != len(xs):
            return param
        unchanged = Worker(Flow("equal"), self.index)
        run = lambda *xs: unchanged.run(param, xs, [0] * len(xs))  # noqa: E731
        return jax.make_jaxpr(run)(*xs)

    def _constrain(self, x: Any, sharding: Any) -> Any:
        if not _is_on_mesh(sharding):
            return x
        return self.tape.run(_constrain, x, sharding=sharding)

    def _own_keys(self, keys: jax.Array) -> jax.Array:
        if keys.ndim:
            return jax.vmap(self._own_keys)(keys)
        return replication.key_of(keys, self.index)

    def _nested(self, form: forms.Known, xs: list, marks: Sequence[int]) -> list:
        is_inlined = isinstance(form, forms.Call)
        worker = self if is_inlined else dataclasses.replace(self, tape=NO_TAPE)

        def run(body, xs):
            outputs = worker.run(body, xs, form.inputs_of(body, marks))
            # XLA refuses branches that end in different sharding constraints.
            if isinstance(form, forms.Cond) and any(map(_has_constraint, form.bodies)):
                return lax.optimization_barrier(outputs)
            return outputs

        def run_shard(index, vmaps, xs):
            own = getattr(form, "own", None) or self.own
            inside = Worker(self.flow, index, {**self.vmaps, **vmaps}, own)
            return inside.run(form.bodies[0], xs, marks)

        match form:
            case forms.ShardMap():
                return inner_maps.run(form, run_shard, self.index, xs)
            case forms.Call() if form.in_shardings or form.out_shardings:
                xs = list(map(self._constrain, xs, form.in_shardings))
                outputs = run(form.body, xs)
                return list(map(self._constrain, outputs, form.out_shardings))
            case _ if self.flow.is_fork(form, marks):
                with jax.named_scope(forks.SCOPE):
                    return jaxprs.rebuild(form, run, xs)
        return jaxprs.rebuild(form, run, xs)


@contextlib.contextmanager
def _as_traced_here(eqn: Any) -> Iterator[None]:
    """Restore the names and options of an equation's trace, but not its mesh."""
    mesh = jax.sharding.get_abstract_mesh()
    with jax.named_scope(str(eqn.source_info.name_stack)), eqn.ctx.manager:
        with meshes.tracing_on(mesh):
            yield


def _without_mesh(x: Any) -> Any:
    """Copy a constant whose type names explicit axes; a shard_map cannot capture it."""
    mesh = jax.typeof(x).sharding.mesh if isinstance(x, jax.Array) else None
    if mesh is None or not mesh_axes.is_explicit(mesh):
        return x
    if not trees.is_key(x):
        return np.asarray(x)
    with jax.ensure_compile_time_eval(), meshes.tracing_on(mesh):
        data: Any = np.asarray(jax.random.key_data(x))
    return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))


def _has_explicit_type(var: Any) -> bool:
    sharding = getattr(var.aval, "sharding", None)
    return sharding is not None and mesh_axes.is_explicit(sharding.mesh)


def _has_constraint(body: forms.Body) -> bool:
    """Return whether a body may constrain a sharding inside of this worker."""
    inside = (e for eqn in body.jaxpr.eqns for e in (eqn, *forms.equations_in(eqn)))
    return bool(jax.sharding.get_abstract_mesh().auto_axes) and any(
        e.primitive.name in kinds.SHARDINGS
        or any(map(_is_on_mesh, getattr(forms.nested(e), "out_shardings", ())))
        for e in inside
    )


def _is_on_mesh(sharding: Any) -> bool:
    return isinstance(sharding, NamedSharding)


def _constrain(x: Any, sharding: NamedSharding) -> Any:
    """Apply a sharding of the step to the axes inside a worker."""
    if sharding.memory_kind == "pinned_host":
        raise ValueError(
            "local_training: the step must keep its arrays on the devices, but it "
            f"moves one of shape {x.shape} to the host by a sharding. Turn offloading "
            "off."
        )
    axes = jax.sharding.get_abstract_mesh().auto_axes
    return (
        lax.with_sharding_constraint(x, placing.only(sharding.spec, axes))
        if axes
        else x
    )
