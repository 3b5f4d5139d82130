"""Train replicas in parts, so that memory follows what is recorded.

A part has as many replicas as their noise has room for. If the noise of one replica is
too large, its program fetches that noise from the host in blocks of steps.
"""

import operator
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from numpy.typing import ArrayLike

from bagua_jax._internal import arguments, structures
from bagua_jax._internal.extra_args import GradientFn, accepting, extra_args
from bagua_jax._internal.jaxprs import draws
from bagua_jax._internal.patches import cpu_backend
from bagua_jax._internal.text.slow_loops import counted
from bagua_jax._internal.warning import warn
from bagua_jax._internal.workarounds.products import in_full_precision
from bagua_jax.theory._by_name import AXIS, update
from bagua_jax.theory._losses.problem import LossProblem
from bagua_jax.theory._simulation.replicas import (
    compile_now,
    independent,
    run_now,
    with_key,
    with_outer_constants,
)
from bagua_jax.theory.problems import Quadratic, quadratic_gradient
from bagua_jax.topologies import _drawn

_NUMBERS_PER_PART = 2**23
_BATCH_STREAM = 2**31 + 1  # no step's count, which an algorithm may fold into the key

# New for each draw of graphs, so that a jitted helper does not keep an earlier graph.
_DRAW = jax.make_user_context(None)


def _dtype(start: Any) -> Any:
    dtypes = (getattr(x, "dtype", None) for x in jax.tree.leaves(start))
    return (
        np.float32 if all(t == np.float32 for t in dtypes) else jnp.result_type(float)
    )


class OnQuadratics:
    """Gradients with Gaussian noise.

    Attributes:
        start, sigma: [R, n, d].
        of_replicas: arrays [R, n, ...] for the gradients.
        shared: arrays [n, ...] for the gradients of all replicas.
        work: the cost of a gradient, in passes over the model.
    """

    def __init__(
        self,
        gradient: Callable[..., jax.Array],
        curvature: ArrayLike,
        target: ArrayLike,
        sigma: ArrayLike,
        start: ArrayLike,
        replicas: int,
    ):
        shape = (replicas, *np.shape(start)[-2:])
        scale = np.asarray(sigma)
        if scale.ndim == 1:
            scale = scale[:, None, None] if len(scale) == replicas else scale[:, None]
        self.start, self.sigma, *self.of_replicas = (
            np.broadcast_to(np.asarray(a, _dtype(start)), shape)
            for a in (start, scale, curvature, target)
        )
        self.shared: list[np.ndarray] = []
        self.work = 1
        self._gradient = gradient

    def on_vectors(self, make: Callable[..., Any]) -> Callable[..., Any]:
        """Adapt the transforms of ``make`` to flat parameters."""
        return make

    def model(self, x: jax.Array) -> optax.Params:
        """Return the parameters as the user knows them."""
        return x

    def gradients(
        self, arrays: list[jax.Array], noise: jax.Array, key: jax.Array, t: jax.Array
    ) -> tuple[GradientFn, GradientFn]:
        """Return a worker's gradient in step t, and its gradient without noise."""
        return (
            lambda y: self._gradient(y, *arrays, noise),
            lambda y: self._gradient(y, *arrays, jnp.zeros_like(noise)),
        )


class OnLoss:
    """Gradients on batches of rows, with the interface of :class:`OnQuadratics`."""

    def __init__(self, problem: LossProblem, start: Any, replicas: int):
        vectors = problem._layout.vectors(start, (replicas, problem.n), "simulate")
        self.start = vectors.astype(_dtype(start))
        self.sigma = np.zeros((replicas, problem.n, 1), self.start.dtype)
        self.of_replicas: list[np.ndarray] = []
        self.shared = problem._columns
        self.work = 1 + (problem._batch_size or problem._samples) // 8
        self.model = problem._layout.tree
        self.on_vectors = problem._layout.on_vectors
        self._gradient = problem._gradient

    def gradients(
        self, arrays: list[jax.Array], noise: jax.Array, key: jax.Array, t: jax.Array
    ) -> tuple[GradientFn, GradientFn]:
        """Return a worker's gradient on its batch of step t, and on all its rows."""
        for number in (_BATCH_STREAM, jax.lax.axis_index(AXIS), t):
            key = jax.random.fold_in(key, number)
        return (
            lambda y: self._gradient(y, arrays, key),
            lambda y: self._gradient(y, arrays, None),
        )


def losses_of(
    problem: Quadratic | LossProblem, start: Any, replicas: int
) -> OnQuadratics | OnLoss:
    """Return the gradients of a problem; a start of ``None`` is the problem's own."""
    arguments.require(
        isinstance(problem, Quadratic | LossProblem),
        "simulate: problem must come from theory.from_loss or theory.quadratic",
        type(problem).__name__,
    )
    if isinstance(problem, LossProblem):
        return OnLoss(problem, problem.params if start is None else start, replicas)
    curvature, target, sigma = problem
    start = np.asarray(0.0 if start is None else start)
    start = np.broadcast_to(start, (replicas, problem.n, problem.d))
    sigma = np.broadcast_to(sigma, start.shape)
    return OnQuadratics(quadratic_gradient, curvature, target, sigma, start, replicas)


class Simulation:
    """One call of ``simulate``. Its noise is one stream, replica after replica."""

    def __init__(
        self,
        make: Callable[..., optax.GradientTransformation],
        observe: Callable[[Any, Any], Any] | None,
        losses: OnQuadratics | OnLoss,
        steps: int,
        knobs: tuple[ArrayLike, ...],
        seed: int,
    ):
        self._make = losses.on_vectors(make)
        self._observe = observe or (lambda params, state: params)
        self._losses = losses
        self._steps = steps
        self._seed = seed
        self._count = count = len(losses.start)
        dtype = losses.start.dtype
        self._knobs = [np.broadcast_to(np.asarray(k, dtype), (count,)) for k in knobs]
        self._keys = jax.random.split(jax.random.key(seed), count)
        self._rng = np.random.default_rng([seed, count, steps])
        self._is_noisy = np.asarray((np.asarray(losses.sigma, float) > 0).any((1, 2)))
        room = max(1, _NUMBERS_PER_PART // max(1, losses.start[0].size * losses.work))
        self._part = _even_share(count, max(1, room // max(1, steps)))
        self._block = _even_share(steps + 1, room)
        self._blocks = -(-(steps + 1) // self._block) if steps > room else 0
        self._block_states: dict[tuple[int, int], Any] = {}
        total = -(-count // self._part) * max(1, self._blocks)
        self._progress = counted(range(total), "simulate: part {} of {}")

    def run(self) -> Any:
        """Return the records [R, T + 1, n, ...]."""
        records = None
        for begin, part in self._parts():
            part = jax.tree.map(lambda a: np.asarray(a).swapaxes(1, 2), part)
            if begin == 0:
                records = jax.tree.map(
                    lambda a: np.empty((self._count, *a.shape[1:]), a.dtype), part
                )
            for whole, a in zip(*map(jax.tree.leaves, (records, part)), strict=True):
                whole[begin : begin + len(a)] = a[: self._count - begin]
        self._progress.close()
        if _has_nan(self._losses.shared) and _has_nan(records):
            warn(
                "simulate: the results have NaN, and so have the data. Remove or fill "
                "the missing values."
            )
        return records

    def _parts(self) -> Iterator[tuple[int, Any]]:
        """Yield each part's first replica, and its records [part, n, T + 1, ...]."""
        if self._blocks:  # they call back
            cpu_backend.require()
        train = independent("simulate", self._train)
        inputs = self._inputs(0)
        with _drawn.watching(self._seed, 0) as graphs, _DRAW(object()):
            program = compile_now(jax.vmap(train), *inputs)
            first = program(*inputs)
        yield 0, first
        if graphs.drawn:
            yield from self._with_further_graphs(inputs)
        else:
            self._count_part()
            for begin in range(self._part, self._count, self._part):
                yield begin, program(*self._inputs(begin))
                self._count_part()
        shared = graphs.used - graphs.drawn - graphs.seeded
        for name in shared if self._count > 1 else ():
            warn(
                f"simulate: all replicas share the graph {name}, which was drawn "
                "before the call, so the result holds for this draw only. To draw one "
                "for each replica, pass its name or make it inside of `make` without a "
                "seed."
            )

    def _count_part(self) -> None:
        if not self._blocks:  # the program counts its blocks
            next(self._progress)

    def _count_block(self, _: np.ndarray) -> None:
        next(self._progress, None)

    def _with_further_graphs(
        self, inputs: tuple[Any, ...]
    ) -> Iterator[tuple[int, Any]]:
        """Trace and run each replica after the first with a graph of its own."""
        for replica in counted(
            range(1, self._count), "simulate: further graph {} of {}"
        ):
            if replica % self._part == 0:
                inputs = self._inputs(replica)
            args = jax.tree.map(operator.itemgetter(replica % self._part), inputs)
            train = independent("simulate", self._train)
            with _drawn.watching(self._seed, replica), _DRAW(object()):
                one = run_now(with_outer_constants(train), *args)
            yield replica, jax.tree.map(lambda a: np.asarray(a)[None], one)

    def _inputs(self, begin: int) -> tuple[Any, ...]:
        """Return the arguments of a part. The last one is padded, to compile once."""
        losses = self._losses
        at = np.minimum(np.arange(begin, begin + self._part), self._count - 1)
        noise = None
        if self._is_noisy.any() and not self._blocks:
            shape = (self._steps, *losses.start.shape[1:])
            noise = np.zeros((len(at), *shape), losses.start.dtype)
            for k in np.flatnonzero(self._is_noisy[at]):
                noise[k] = self._rng.standard_normal(shape, np.float32)
            noise *= losses.sigma[at, None]
        arrays = self._keys, self._knobs, losses.of_replicas, losses.start, losses.sigma
        if len(at) < self._count:
            arrays = jax.tree.map(operator.itemgetter(at), arrays)
        return *arrays, noise, at

    def _noise_of_block(self, replica: np.ndarray, block: np.ndarray) -> np.ndarray:
        """Return standard noise [steps, n, d]; the same if JAX asks for it again."""
        at = int(replica), int(block)
        generator = self._rng.bit_generator
        generator.state = self._block_states.setdefault(at, generator.state)
        noise = np.zeros((self._block, *self._losses.start.shape[1:]), np.float32)
        if self._is_noisy[at[0]]:
            used = noise[: self._steps - at[1] * self._block]
            self._rng.standard_normal(dtype=np.float32, out=used)
        return noise

    @in_full_precision
    def _train(self, key, knobs, arrays, start, sigma, noise, replica):
        """Train the workers of one replica."""
        losses = self._losses

        def kept(function):  # it may draw its problem, which all replicas share
            return jax.named_call(function, name=draws.KEPT)

        observe = kept(lambda x, state: self._observe(losses.model(x), state))

        def worker(arrays, x, sigma, noise):
            tx = self._make(*knobs)

            def step(carry, xi):
                t, x, state = carry
                xi = jnp.zeros_like(x) if xi is None else xi
                gradient, full = map(kept, losses.gradients(arrays, xi, key, t))
                extra = extra_args(gradient, full)
                updates, later = update(tx, gradient(x), state, x, extra)
                _require_same_form(state, later)
                return (t + 1, _updated(x, updates), later), observe(x, state)

            def block(carry, index):
                jax.debug.callback(self._count_block, index)
                noise = None
                if self._is_noisy.any():
                    like = jax.ShapeDtypeStruct((self._block, *start.shape), np.float32)
                    of_all = jax.pure_callback(
                        self._noise_of_block,
                        like,
                        replica,
                        index,
                        vmap_method="sequential",
                    )
                    noise = sigma[None] * of_all[:, jax.lax.axis_index(AXIS)].astype(
                        x.dtype
                    )
                return jax.lax.scan(step, carry, noise, self._block)

            first = jnp.int32(0), x, with_key(accepting(tx).init(x), key)
            if self._blocks:  # they run past the last step, and so record its result
                _, path = jax.lax.scan(block, first, jnp.arange(self._blocks))
                return jax.tree.map(
                    lambda p: jax.lax.collapse(p, 0, 2)[: self._steps + 1], path
                )
            (_, *last), path = jax.lax.scan(step, first, noise, self._steps)
            return jax.tree.map(
                lambda p, end: jnp.concatenate([p, end[None]]), path, observe(*last)
            )

        all_workers = jax.vmap(worker, in_axes=(0, 0, 0, 1), axis_name=AXIS)
        return all_workers([*arrays, *losses.shared], start, sigma, noise)


def _has_nan(tree: Any) -> bool:
    return any(np.isnan(x).any() for x in jax.tree.leaves(tree))


def _even_share(total: int, most: int) -> int:
    """Return the size of the fewest equal parts that have at most this size."""
    return -(-total // -(-total // most))


def _require_same_form(old: Any, new: Any) -> None:
    """Name the field that a loop could not carry; JAX would only number it."""
    if change := structures.change(old, new):
        raise TypeError(
            f"simulate: {change}. The step must keep the structure and the shapes of "
            "init."
        )


def _updated(x: jax.Array, updates: Any) -> Any:
    advice = (
        "simulate: the updates must be like the parameters, which together are "
        f"{structures.describe(x)}; got {structures.describe(updates)}."
    )
    try:
        new: Any = optax.apply_updates(x, updates)
    except (TypeError, ValueError) as error:
        error.add_note(advice)
        raise
    if new.shape != x.shape:
        raise TypeError(advice)
    return new
