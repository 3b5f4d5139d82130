"""Read JAX's equations: nested jaxprs, random draws, named axes and labels.

No other module knows the names and parameters of the primitives that hold a jaxpr, so a
change in JAX is one edit here. A primitive that this module does not know is
:class:`Unknown`, and each walker must refuse it, name it, or be right without it.

A form is a view: its jaxprs and equations are the same objects on every call.
"""

import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp
from jax import lax
from jax.core import ShapedArray
from jax.extend.core import Primitive, primitives

T = TypeVar("T")

INLINE = jax.Inline.JAX_EARLY
"""``jax.jit(inline=...)`` that leaves no call in a jaxpr; in jax 0.12 ``True`` does."""


class Body(NamedTuple):
    """An open jaxpr, and the values of its constants."""

    jaxpr: Any
    consts: Sequence[Any] = ()

    @classmethod
    def of(cls, jaxpr: Any) -> "Body":
        """Return the body of an open or a closed jaxpr."""
        return cls(getattr(jaxpr, "jaxpr", jaxpr), getattr(jaxpr, "consts", ()))


@dataclass(frozen=True)
class _OneBody:
    body: Body

    @property
    def bodies(self) -> tuple[Body, ...]:
        return (self.body,)

    def inputs_of(self, body: Body, inputs: Sequence[T]) -> list[T]:
        """Choose the inputs of the equation that a body reads."""
        return list(inputs)


@dataclass(frozen=True)
class Call(_OneBody):
    """``outputs = body(*inputs)``.

    Attributes:
        in_shardings: of a ``jit``, one per input; otherwise empty.
        out_shardings: the same for its outputs.
        has_rules: whether it has custom derivatives. Its body may then replace it only
            in a program that is differentiated already.
        has_backward: whether these may include a custom backward pass.
    """

    in_shardings: Sequence[Any] = ()
    out_shardings: Sequence[Any] = ()
    has_rules: bool = False
    has_backward: bool = False

    @property
    def is_plain(self) -> bool:
        """Whether its body can replace it in a program that will be differentiated."""
        return not self.has_rules and not isinstance(self, Remat)


@dataclass(frozen=True)
class Remat(Call):
    """A call of ``jax.checkpoint``.

    Attributes:
        prevent_cse: its argument, for all inputs or for each.
        policy: its argument.
        barrier: in a recomputation, whether each input must pass an optimization
            barrier, without which XLA would keep the activations; otherwise empty.
    """

    prevent_cse: bool | tuple[bool, ...] = True
    policy: Any = None
    barrier: tuple[bool, ...] = ()

    @property
    def options(self) -> dict[str, Any]:
        """The keywords for ``jax.checkpoint``."""
        return {"prevent_cse": self.prevent_cse, "policy": self.policy}


@dataclass(frozen=True)
class Scan(_OneBody):
    """``lax.scan``: ``*carry, *ys = body(*consts, *carry, *xs)`` for each step."""

    num_consts: int
    num_carry: int
    length: int
    reverse: bool
    unroll: int

    @property
    def options(self) -> dict[str, Any]:
        """The keywords for ``lax.scan``."""
        return {"length": self.length, "reverse": self.reverse, "unroll": self.unroll}

    def split(self, inputs: Sequence[T]) -> tuple[list[T], list[T], list[T]]:
        """Return the constants, the carry, and the inputs that are scanned."""
        return _split(inputs, self.num_consts, self.num_carry)


@dataclass(frozen=True)
class While:
    """``while test(*test_consts, *carry): carry = body(*body_consts, *carry)``."""

    test: Body
    body: Body
    num_test_consts: int
    num_body_consts: int

    @property
    def bodies(self) -> tuple[Body, ...]:
        """The test and the body."""
        return self.test, self.body

    @property
    def is_batched(self) -> bool:
        """Whether each element has its own predicate, as under ``vmap``."""
        return bool(self.test.jaxpr.outvars[0].aval.shape)

    def split(self, inputs: Sequence[T]) -> tuple[list[T], list[T], list[T]]:
        """Return the constants of the test, those of the body, and the carry."""
        return _split(inputs, self.num_test_consts, self.num_body_consts)

    def inputs_of(self, body: Body, inputs: Sequence[T]) -> list[T]:
        """Choose the inputs of the equation that the test or the body reads."""
        of_test, of_body, carry = self.split(inputs)
        return (of_test if body is self.test else of_body) + carry


@dataclass(frozen=True)
class Cond:
    """``outputs = bodies[index](*operands)``.

    Attributes:
        platforms: of ``lax.platform_dependent``, the platforms of each branch, or
            ``None`` for the default. Its index is then no number, and a branch may
            compile for its own platforms only.
    """

    bodies: tuple[Body, ...]
    platforms: tuple[tuple[str, ...] | None, ...] | None

    def split(self, inputs: Sequence[T]) -> tuple[T, list[T]]:
        """Return the index and the operands."""
        return inputs[0], list(inputs[1:])

    def inputs_of(self, body: Body, inputs: Sequence[T]) -> list[T]:
        """Choose the inputs of the equation that a branch reads."""
        return list(inputs[1:])

    def switch(self, index: Any, branches: Sequence[Callable], *operands: Any) -> Any:
        """Choose among other branches in the way that the equation does."""
        if not self.platforms:
            return lax.switch(index, branches, *operands)
        pairs = zip(branches, self.platforms, strict=True)
        named = {name: f for f, names in pairs for name in names or ["default"]}
        return lax.platform_dependent(*operands, **named)


@dataclass(frozen=True)
class ShardMap(_OneBody):
    """``jax.shard_map``.

    Attributes:
        axes: the mesh axes that it makes manual.
        own: in a worker's program of ``local_training``, how it runs its own shard.
    """

    mesh: Any
    in_specs: tuple[Any, ...]
    out_specs: tuple[Any, ...]
    axes: frozenset[str]
    check_vma: bool
    own: Any = None

    @property
    def options(self) -> dict[str, Any]:
        """The keywords for ``jax.shard_map``, except for the specs."""
        return {"mesh": self.mesh, "axis_names": self.axes, "check_vma": self.check_vma}


@dataclass(frozen=True)
class Kernel:
    """A Pallas kernel. Its body is no JAX program, so it is one operation."""


@dataclass(frozen=True)
class Unknown:
    """A primitive with jaxprs whose meaning is unknown. It can only run as it is.

    Attributes:
        name: the primitive's name.
        is_new: whether it is newer than the JAX that this module was written for.
    """

    name: str
    is_new: bool


Known = Call | Scan | While | Cond | ShardMap
"""The forms whose ``bodies`` a walker can enter."""


def nested(eqn: Any) -> Known | Kernel | Unknown | None:
    """Return the form of an equation that holds a program, or ``None``."""
    name: str = _NAMES.get(eqn.primitive) or eqn.primitive.name
    if (read := _READERS.get(name)) is not None:
        try:
            return read(eqn)
        except KeyError:  # JAX has changed the parameters
            return Unknown(eqn.primitive.name, is_new=True)
    if _is_high(eqn):
        return _expanded(eqn)
    if name.startswith(_COMBINING) or not _in_params(eqn):
        return None
    return Unknown(name, is_new=name not in _CLOSED)


def with_bodies(form: Known, bodies: Sequence[Body]) -> Known:
    """Return a form with other bodies, in the order of its ``bodies``."""
    if isinstance(form, Cond):
        return replace(form, bodies=tuple(bodies))
    if isinstance(form, While):
        return replace(form, test=bodies[0], body=bodies[1])
    return replace(form, body=bodies[0])


def with_form(eqn: Any, form: Known) -> Any:
    """Return an equation that :func:`nested` reads as another form.

    JAX cannot run it. It serves walkers that build each form again.
    """
    return eqn.replace(primitive=_REWRITTEN, params={"form": form})


def is_rewritten(eqn: Any) -> bool:
    """Return whether an equation comes from :func:`with_form`."""
    return eqn.primitive is _REWRITTEN


def called(equation: Any) -> list[Any]:
    """Return the jaxprs inside an equation: loop bodies, branches and callees."""
    if isinstance(form := nested(equation), Known):
        return [body.jaxpr for body in form.bodies]
    return _in_params(equation)


def equations_in(eqn: Any) -> Iterator[Any]:
    """Yield the equations at any depth inside of an equation, except a kernel."""
    if not isinstance(nested(eqn), Kernel):
        for inner in (e for jaxpr in called(eqn) for e in jaxpr.eqns):
            yield inner
            yield from equations_in(inner)


def all_equations(jaxpr: Any) -> Iterator[Any]:
    """Yield the equations of an open jaxpr, and those inside of them."""
    for eqn in jaxpr.eqns:
        yield eqn
        yield from equations_in(eqn)


def loop_sizes(equation: Any) -> tuple[int, int]:
    """Count the constants and the carried values of a ``lax.scan``."""
    if "ft_in" in equation.params:  # jax 0.12 describes the inputs as trees
        constants, carried, _ = equation.params["ft_in"].unpack()
        return len(constants), len(carried)
    return equation.params["num_consts"], equation.params["num_carry"]


def empty_stack(aval: Any) -> jax.Array:
    """Make the array that a ``scan`` writes its results into, as JAX's scan does.

    Unlike JAX's zeros it has all of the type, also for keys and in the host's memory.
    """
    from jax._src import ad_util  # private, so importing the package must not need it

    return ad_util.empty_like_aval(aval)


def is_draw(eqn: Any) -> bool:
    """Return whether an operation turns a key, its first input, into random numbers.

    The types decide, because JAX gives more and more distributions a primitive.
    """
    if not eqn.invars or not _is_key(eqn.invars[0]) or not eqn.outvars:
        return False
    name = eqn.primitive.name
    return not (
        any(map(_is_key, [*eqn.invars[1:], *eqn.outvars]))
        or not all(isinstance(v.aval, ShapedArray) for v in eqn.outvars)  # a reference
        or name == "random_unwrap"
        or "callback" in name
        or nested(eqn)
    )


def is_generator(eqn: Any) -> bool:
    """Return whether an operation draws random numbers, with or without a key."""
    return eqn.primitive.name in ("rng_bit_generator", "rng_uniform") or is_draw(eqn)


def is_recomputed(eqn: Any) -> bool:
    """Return whether a backward pass repeats an equation for ``jax.checkpoint``."""
    return "rematted_computation" in str(eqn.source_info.name_stack)


def is_backward(eqn: Any, is_inside: bool) -> bool:
    """Return whether an equation is part of a backward pass, and no recomputation.

    ``is_inside`` says the same of the equation whose body it is in.
    """
    scopes = str(eqn.source_info.name_stack)
    return "rematted_computation" not in scopes and (
        is_inside or "transpose(" in scopes
    )


def axes_of(eqn: Any) -> tuple[str, ...]:
    """Return the named axes of a collective, of ``axis_index``, or of a cast."""
    axes = eqn.params.get("axis_name", eqn.params.get("axes"))
    axes = axes if isinstance(axes, tuple | list) else (axes,)
    return tuple(axis for axis in axes if isinstance(axis, str))


def has_effects(eqn: Any) -> bool:
    """Return whether an equation must run even if nothing reads its results."""
    return any(type(effect).__name__ != "NamedAxisEffect" for effect in eqn.effects)


def label(eqn: Any) -> str | None:
    """Return the name of a ``checkpoint_name``; ``None`` for other equations.

    With ``jax_remat3`` such an equation is also a :class:`Call`, so ask this first.
    """
    if eqn.primitive.name == "name":
        return eqn.params["name"]
    high = eqn.params.get("_prim")
    return high.name if type(high).__name__ == "CheckpointName" else None


def _split[T](
    xs: Sequence[T], first: int, second: int
) -> tuple[list[T], list[T], list[T]]:
    last = first + second
    return list(xs[:first]), list(xs[first:last]), list(xs[last:])


def _is_key(var: Any) -> bool:
    is_array = isinstance(var.aval, ShapedArray)
    return is_array and jnp.issubdtype(var.aval.dtype, jax.dtypes.prng_key)


def _in_params(eqn: Any) -> list[Any]:
    """Return the jaxprs among the parameters of an equation."""
    return [
        Body.of(item).jaxpr
        for value in eqn.params.values()
        for item in (value if isinstance(value, tuple | list) else (value,))
        if hasattr(getattr(item, "jaxpr", item), "eqns")
    ]


# --- one reader for each primitive ---


def _call(eqn: Any, **options: Any) -> Call:
    key = "jaxpr" if "jaxpr" in eqn.params else "call_jaxpr"
    return Call(Body.of(eqn.params[key]), **options)


def _jit(eqn: Any) -> Call:
    return _call(eqn, **{k: eqn.params[k] for k in ("in_shardings", "out_shardings")})


def _custom_jvp(eqn: Any) -> Call:
    call = _call(eqn)
    return Call(call.body, has_rules=not is_update(call.body))


def is_update(body: Body) -> bool:
    """Return whether a body is the loop of ``branches.update_if``; see :mod:`.once`.

    Its rule changes no derivative, so the body may replace the call.
    """
    return any(
        eqn.primitive is primitives.while_p
        and "branch_shares(" in str(eqn.source_info.name_stack)
        for eqn in body.jaxpr.eqns
    )


def _remat(eqn: Any) -> Remat:
    keep, barrier = eqn.params["prevent_cse"], ()
    if eqn.params["differentiated"] and keep:
        barrier = keep if isinstance(keep, tuple) else (True,) * len(eqn.invars)
    body, policy = Body.of(eqn.params["jaxpr"]), eqn.params["policy"]
    return Remat(body, prevent_cse=keep, policy=policy, barrier=barrier)


def _scan(eqn: Any) -> Scan:
    options = (eqn.params[key] for key in ("length", "reverse", "unroll"))
    return Scan(Body.of(eqn.params["jaxpr"]), *loop_sizes(eqn), *options)


def _while(eqn: Any) -> While:
    test, body = (Body.of(eqn.params[key]) for key in ("cond_jaxpr", "body_jaxpr"))
    return While(test, body, eqn.params["cond_nconsts"], eqn.params["body_nconsts"])


def _cond(eqn: Any) -> Cond:
    bodies = tuple(map(Body.of, eqn.params["branches"]))
    return Cond(bodies, eqn.params.get("branches_platforms"))


def _shard_map(eqn: Any) -> ShardMap:
    params = eqn.params
    axes = params["manual_axes" if "manual_axes" in params else "newly_manual_axes"]
    specs = tuple(params["in_specs"]), tuple(params["out_specs"])
    body = Body.of(params["jaxpr"])
    return ShardMap(body, params["mesh"], *specs, frozenset(axes), params["check_vma"])


_REWRITTEN = Primitive("rewritten")
_REWRITTEN.multiple_results = True

_READERS: dict[str, Callable[[Any], Known | Kernel]] = {
    _REWRITTEN.name: lambda eqn: eqn.params["form"],
    "jit": _jit,
    "closed_call": _call,
    "call": _call,
    "eval_jaxpr": _call,
    "custom_jvp_call": _custom_jvp,
    "custom_vjp_call": lambda eqn: _call(eqn, has_rules=True, has_backward=True),
    "remat": _remat,
    "scan": _scan,
    "while": _while,
    "cond": _cond,
    "shard_map": _shard_map,
    **dict.fromkeys(("pallas_call", "mpmd_map", "core_map"), lambda eqn: Kernel()),
}

# A primitive that JAX exports is found by identity, whatever it is called.
_NAMES = {
    getattr(primitives, f"{name}_p"): name
    for name in _READERS
    if hasattr(primitives, f"{name}_p")
}

# Their jaxpr only combines two elements, so they are single operations.
_COMBINING = ("scatter", "reduce", "select_and_scatter")

_CLOSED = {"custom_linear_solve", "custom_vmap_call", "custom_partitioning"}
_CLOSED |= {"custom_transpose_call", "custom_dce_call", "linear_call", "remat_opt"}
_CLOSED |= {"composite", "compute_on", "xla_metadata_call", "fused_call", "run_state"}


# --- high-level primitives (hijax), which JAX expands before it compiles ---

_EXPANSIONS: dict[int, Body] = {}  # by the identity of the primitive's object


def _is_high(eqn: Any) -> bool:
    return "_prim" in eqn.params


def _expanded(eqn: Any) -> Call | Unknown:
    """Read a high-level primitive as a call of the program that JAX would compile."""
    high, kind = eqn.params["_prim"], type(eqn.params["_prim"]).__name__
    if kind == "RematTraced":  # its barrier is an equation of its own
        keep = getattr(high, "prevent_cse", True)
        return Remat(Body.of(high.jaxpr), prevent_cse=keep, policy=high.policy)
    if eqn.primitive.name != "call_hi_primitive" or any(
        v.aval.is_high for v in (*eqn.invars, *eqn.outvars)
    ):
        return Unknown(kind, is_new=False)
    if id(high) not in _EXPANSIONS:
        with eqn.ctx.manager:
            mesh = jax.sharding.get_abstract_mesh()
            closed = jax.make_jaxpr(
                lambda *xs: eqn.primitive.to_lojax(*xs, **eqn.params),
                axis_env=[(axis, mesh.shape[axis]) for axis in mesh.manual_axes],
            )(*(v.aval for v in eqn.invars))
        _EXPANSIONS[id(high)] = Body.of(closed)
        weakref.finalize(high, _EXPANSIONS.pop, id(high))
    has_backward = kind not in ("CustomJVPTraced", "CheckpointName")
    body = _EXPANSIONS[id(high)]
    has_rules = has_backward or not is_update(body)
    return Call(body, has_rules=has_rules, has_backward=has_backward)
