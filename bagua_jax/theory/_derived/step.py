"""A step of all workers as a function of two flat float64 vectors.

The first vector holds the parameters, then every leaf of the state that can influence
them. The second holds the gradients. The result is laid out like the first, with the
updates in the place of the parameters. Everything here runs under ``jax_enable_x64``.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import eval_jaxpr
from numpy.typing import ArrayLike

from bagua_jax._internal import structures
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.jaxprs import draws, forms, kinds, rewriting
from bagua_jax._internal.patches.numpy_constants import without_float64
from bagua_jax.theory._by_name import AXIS, update
from bagua_jax.theory._derived.rows import Rows
from bagua_jax.theory.problems import Quadratic

Make = Callable[[Any], Any]
"""learning rate -> the whole update, as an optax transform on the axis ``AXIS``."""

ROUNDED_CONSTANTS = (
    "constants that are rounded to float32, such as mixing weights whose sum is not "
    "exactly 1. Mix differences, as in x + W @ (others - x), or keep the weights in "
    "NumPy's float64"
)


class NoPredictionError(ValueError):
    """The algorithm has no prediction; the message is the reason."""


class NotLinearError(NoPredictionError):
    """A test of linearity has failed."""


def quick_jit(function: Callable[..., Any], effort: int = 0) -> Callable[..., Any]:
    """Compile with little effort: these programs run for less time than that takes."""
    options = {"xla_backend_optimization_level": effort}
    return jax.jit(function, compiler_options=options)


class BrokenStepError(NoPredictionError):
    """The step cannot be repeated, so a simulation would fail too."""


class Step:
    """The traced step of n workers whose parameters are shaped like their targets.

    The learning rate is an input of the trace, unless ``fixed_rate`` is given. The
    parameters are float64 if the code accepts that, unless ``in_float32`` is set. With
    ``rows``, second gradients are theirs instead of the quadratic's.

    Attributes:
        size: length of the first vector.
        params: length of its parameters, and of the gradients.
        is_float: [size], whether an entry belongs to a leaf of floats.
        element: [size], the element of the parameters that an entry probably serves.
        owner: [size], the worker of an entry.
        rereads_batch: whether it takes a second gradient on a random batch of rows.
        has_draws: whether the step draws random numbers.
        starts_with_draws: whether ``init`` does.
        is_single: whether it computes anything in less than float64.
        is_rounded: whether it does, or has constants that look rounded to float32.
        operations: its kinds of operations, and the narrower types that floats get.
        offset: the size of the full gradients at 0, if it uses them. They may cancel,
            and leave their rounding errors.
    """

    def __init__(
        self,
        make: Make,
        problem: Quadratic,
        fixed_rate: float | None,
        in_float32: bool = False,
        rows: Rows | None = None,
    ):
        n, shape = len(problem.target), problem.target.shape[1:]
        self.offset = 0.0
        self._rows = rows
        self._losses = np.broadcast_arrays(problem.curvature, problem.target)
        self._hessians = self._losses[0]
        self._at_zero = abs(np.prod(self._losses, 0))
        if rows:
            self._losses = rows.full, problem.target
            self._hessians = rows.mean[..., :-1]
            self._at_zero = abs(rows.full) @ np.r_[abs(rows.optimum), 1]
        self.n, self.shape, self.params = n, shape, n * math.prod(shape)
        self._make = make if fixed_rate is None else lambda _: make(fixed_rate)
        if not in_float32:
            try:
                self._trace(jnp.float64)
            except jax.errors.JAXTypeError:
                raise
            except TypeError:  # code that was written for float32
                in_float32 = True
        if in_float32:
            with without_float64():
                self._trace(jnp.float32)

    def _trace(self, dtype: Any) -> None:
        def init(rate, x):
            return x, jax.vmap(accepting(self._make(rate)).init, axis_name=AXIS)(x)

        def step(rate, hessians, both, gradients):
            def worker(both, g, hessian, h, target):
                x, state = both

                def gradient(y):  # the noise is in g, so a second gradient has the same
                    return g + (hessian @ (y - x) if self._rows else h * (y - x))

                def full_gradient(y):
                    self.offset = float(self._at_zero.max())
                    if self._rows:
                        return h @ jnp.append(y - target, 1)
                    return h * (y - target)

                return update(tx, g, state, x, extra_args(gradient, full_gradient))

            tx, losses = self._make(rate), (np.asarray(a, dtype) for a in self._losses)
            return jax.vmap(worker, axis_name=AXIS)(both, gradients, hessians, *losses)

        hessians = jax.ShapeDtypeStruct(self._hessians.shape, dtype)
        rate = jax.ShapeDtypeStruct((), dtype, weak_type=True)
        x = jax.ShapeDtypeStruct((self.n, *self.shape), dtype)
        self._init, first = jax.make_jaxpr(init, return_shape=True)(rate, x)
        closed, second = jax.make_jaxpr(step, return_shape=True)(
            rate, hessians, first, x
        )
        before: Any = self._init.out_avals
        after: Any = closed.out_avals
        if [a.shape for a in after] != [a.shape for a in before]:
            raise BrokenStepError(
                "its updates or its new state have other shapes than the parameters "
                f"and the state of init: {_change(first, second)}"
            )
        if _types(first[1]) != _types(second[1]):  # a float32 state may become wider
            first = x, second[1]
            closed = jax.make_jaxpr(step)(rate, hessians, first, x)
        paths, leaves = zip(*jax.tree.leaves_with_path(first), strict=True)
        self._dtype, self._leaves = dtype, leaves
        self._structure = jax.tree.structure(first)
        self._live, self._body = prune(closed, skipped=2)
        _, reads = rewriting.only_outputs(self._body, [True] * len(self._live))
        self.rereads_batch = bool(self._rows and self._rows.is_noisy and reads[1])
        self._names = [jax.tree_util.keystr(path[1:]) for path in paths]
        raw = [jax.eval_shape(_to_numbers, leaves[i]) for i in self._live]
        if any(jnp.issubdtype(a.dtype, jnp.complexfloating) for a in raw):
            raise NoPredictionError("its state has complex numbers")
        self._raw, self._ends = raw, np.cumsum([a.size for a in raw])
        self.size = int(self._ends[-1])
        floats = [jnp.issubdtype(a.dtype, jnp.floating) for a in raw]
        self.is_float = np.repeat(floats, [a.size for a in raw])
        self.element = np.concatenate([_elements(a.shape, x.shape[1]) for a in raw])
        workers = np.arange(self.n)
        self.owner = np.concatenate([workers.repeat(a.size // self.n) for a in raw])
        eqns = list(equations(self._body.jaxpr))
        self.has_draws = any(map(forms.is_generator, eqns))
        self.starts_with_draws = any(map(forms.is_draw, equations(self._init.jaxpr)))
        self.is_single = has_narrow_floats(self._body)
        self.is_rounded = self.is_single or has_rounded_constants(self._body)
        self.operations = set(map(_kind, eqns)) - {None}
        if names := draws.out_of_reach(self._body.jaxpr):
            raise NoPredictionError(f"the draws of {names[0]} cannot be sampled")
        if any("callback" in e.primitive.name and e.outvars for e in eqns):
            raise NoPredictionError("it calls Python, whose code cannot be read")

    def start(self, rate: Any, x: Any) -> jax.Array:
        """Return the first vector for parameters x [n, ...], after ``init``."""
        args = (jnp.asarray(a, self._dtype) for a in (rate, x))
        leaves = eval_jaxpr(*forms.Body.of(self._init), *args)
        return _ravel([leaves[i] for i in self._live])

    def __call__(
        self,
        rate: Any,
        vector: jax.Array,
        gradients: jax.Array,
        keys: jax.Array,
        clock: jax.Array,
        hessians: jax.Array | None = None,
    ) -> jax.Array:
        """Run the step; a draw's key becomes ``bits & keys[0] ^ keys[1]``.

        Integers and keys come from the vector ``clock``, so that a ``vmap`` over
        ``vector`` draws once. ``hessians`` [n, d, d] are those of the step's batches.
        """
        leaves = [jnp.zeros(a.shape, a.dtype) for a in self._leaves]
        for i, end, raw in zip(self._live, self._ends, self._raw, strict=True):
            source = vector if jnp.issubdtype(raw.dtype, jnp.floating) else clock
            part = source[end - raw.size : end]
            leaves[i] = _like(part.reshape(raw.shape).astype(raw.dtype), leaves[i])
        gradients = gradients.reshape(self.n, *self.shape).astype(self._dtype)
        given = rate, self._hessians if hessians is None else hessians
        args = *(jnp.asarray(a, self._dtype) for a in given), *leaves, gradients

        def change(key):
            return _like(jax.random.key_data(key) & keys[0] ^ keys[1], key)

        return _ravel(draws.with_keys(self._body, args, change))

    def places_of(self, select: Callable[[Any], Any]) -> np.ndarray:
        """Return where the first vector has a copy of the models, [n, d].

        ``select`` takes the workers' states, and returns the tree of that copy.
        """
        leaves = [np.full(a.shape, -1) for a in self._leaves]
        for i, end, raw in zip(self._live, self._ends, self._raw, strict=True):
            if raw.shape == leaves[i].shape:  # not so for keys
                leaves[i] = np.arange(end - raw.size, end).reshape(raw.shape)
        copy = jax.tree.leaves(select(self._structure.unflatten(leaves)[1]))
        places = np.hstack([x.reshape(self.n, -1) for x in copy])
        if places.min() < 0:
            raise NoPredictionError(
                "the model that is scored does not affect the steps"
            )
        return places

    def leaves_of(self, entries: ArrayLike) -> np.ndarray:
        """Return the number of the leaf of each entry."""
        return np.searchsorted(self._ends, entries, side="right")

    def name_of(self, entry: int) -> str:
        """Name the leaf of an entry of the result."""
        i = self._live[self.leaves_of(entry)]
        return f"state{self._names[i]}" if i else "the update"

    def whole_numbers(self, compared: bool = False) -> list[int]:
        """Return the code's whole numbers above 1, such as warm-ups and periods.

        With ``compared``, leave out the literals that no comparison reads.
        """
        eqns = equations(self._body.jaxpr)
        eqns = (
            e for e in eqns if not compared or e.primitive.name in kinds.COMPARISONS
        )
        atoms = (v for eqn in eqns for v in eqn.invars)
        values = [*(v.val for v in atoms if hasattr(v, "val")), *self._body.consts]
        found = set()
        for value in values:
            if not _is_key(value) and np.size(value) <= 8:
                numbers = np.asarray(value)
                if numbers.dtype.kind in "if":
                    found |= {abs(a) for a in numbers.ravel().tolist()}
        return sorted(int(a) for a in found if 1 < a < 2**30 and a == int(a))


def _change(before: tuple[Any, Any], after: tuple[Any, Any]) -> str:
    """Name the leaf of ``(params, state)``, each [n, ...], that a step reshapes."""
    old, new = jax.tree.map(lambda x: x.update(shape=x.shape[1:]), (before, after))
    return structures.change(old[1], new[1]) or structures.change(old[0], new[0], "x")


def prune(
    closed: Any, params: int = 1, skipped: int = 0
) -> tuple[list[int], forms.Body]:
    """Return the leaves that can influence the parameters, and their part of a step.

    The step reads ``skipped`` inputs, the leaves, and the gradients of the first
    ``params`` leaves.
    """
    live = set(range(params))
    while True:
        wanted = [i in live for i in range(len(closed.out_avals))]
        body, reads = rewriting.only_outputs(closed, wanted)
        needed = live | {
            i for i, is_read in enumerate(reads[skipped:-params]) if is_read
        }
        if needed == live:
            return sorted(live), body
        live = needed


def equations(jaxpr: Any) -> Iterator[Any]:
    """Yield the equations at any depth."""
    for eqn in jaxpr.eqns:
        yield eqn
        yield from forms.equations_in(eqn)


def has_narrow_floats(body: forms.Body) -> bool:
    """Return whether a program computes anything in less than float64."""
    results = (v for eqn in equations(body.jaxpr) for v in eqn.outvars)
    dtypes = {getattr(v.aval, "dtype", bool) for v in results}
    return any(jnp.issubdtype(t, jnp.floating) and t != jnp.float64 for t in dtypes)


def has_rounded_constants(body: forms.Body, learning_rate: float = 0.0) -> bool:
    """Return whether a constant looks rounded to float32, as 1/3 would be."""
    values = list(body.consts)
    for eqn in equations(body.jaxpr):
        values += [v.val for v in eqn.invars if hasattr(v, "val")]
        inner = getattr(forms.nested(eqn), "bodies", ())
        values += [x for each in inner for x in each.consts]
    arrays = (np.ravel(x)[:4096] for x in values if not _is_key(x))
    x = abs(np.concatenate([np.zeros(0), *(a for a in arrays if a.dtype.kind == "f")]))
    is_long = np.frexp(x)[0] * 2**16 % 1 > 0
    return bool(np.any(is_long & (x.astype(np.float32) == x) & (x != learning_rate)))


def _kind(eqn: Any) -> str | None:
    """Name an operation, unless it is a cast that keeps float32 as it is."""
    if eqn.primitive.name != "convert_element_type":
        return eqn.primitive.name
    old, new = eqn.invars[0].aval.dtype, eqn.outvars[0].aval.dtype
    rounds = jnp.issubdtype(old, jnp.floating) and new not in (np.float32, np.float64)
    return f"cast to {new}" if rounds else None


def _elements(shape: tuple[int, ...], d: int) -> np.ndarray:
    places = np.arange(math.prod(shape))
    if shape[1:2] == (d,) and shape[-1] != d:
        places //= math.prod(shape[2:])
    return places % d


def _types(tree: Any) -> list[Any]:
    return [a.dtype for a in jax.tree.leaves(tree)]


def _is_key(x: Any) -> bool:
    return hasattr(x, "dtype") and jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def _to_numbers(x: Any) -> jax.Array:
    return jax.random.key_data(x) if _is_key(x) else jnp.asarray(x)


def _like(numbers: jax.Array, x: Any) -> jax.Array:
    if _is_key(x):
        return jax.random.wrap_key_data(numbers, impl=jax.random.key_impl(x))
    return numbers


def _ravel(leaves: list[Any]) -> jax.Array:
    return jnp.concatenate([_to_numbers(x).ravel().astype(float) for x in leaves])
