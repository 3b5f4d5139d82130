"""Checks that every algorithm must pass."""

import contextlib
import dataclasses
import functools
import inspect
import itertools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec as P

from bagua_jax import buckets, compressors, wire
from bagua_jax._internal import warning
from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.in_optax.place import unchecked
from bagua_jax._internal.partials import unbound
from bagua_jax._internal.patches.numpy_constants import enable_x64
from bagua_jax._internal.replication import AxisName, worker_local
from bagua_jax._internal.system.own_code import is_own_file
from bagua_jax.entries import REGISTRY, Placement
from bagua_jax.testing import _outcomes
from bagua_jax.testing.base import chex, run_all
from bagua_jax.traffic import Sends
from bagua_jax.training._per_worker import meshes
from bagua_jax.training.workers import Workers
from bagua_jax.training.wrappers import accumulate, varying

__all__ = ["CHECKS", "Case", "algorithm_checks", "check_algorithm"]

AXIS = "workers"
LEARNING_RATE = 0.1


@dataclasses.dataclass(frozen=True, eq=False)
class Case:
    """An algorithm with its options, and the facts that checks need.

    It caches the compiled training loops, so that checks share them.

    Attributes:
        factory: takes the keyword ``axis_name``, and returns an optax transform.
        placement: position of the transform in a chain.
        options: keyword arguments of the factory.
        floor: allowed final distance to the optimum, due to compression or
            heterogeneity. A value of 1 or more applies only to the individual workers;
            their mean must then be within 0.05 of the optimum.
        sends: a function of the number of workers and the sizes of the buckets. It
            returns the bytes and messages that a worker sends per step; ``None`` skips
            the check.
        oracle: the same algorithm in NumPy, with its optimizer, as two functions:
            ``init(x [n, d]) -> state`` and ``step(state, grads [n, d], t) -> state``.
            The state is a mapping with the parameters under "x"; in a chain the
            optimizer is SGD with rate 0.1 and momentum 0.5.
        tolerance: largest difference between simulation, devices and oracle.
    """

    factory: Callable[..., optax.GradientTransformationExtraArgs]
    placement: Placement
    options: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    floor: float = 0.05
    sends: Sends | None = None
    oracle: tuple[Callable, Callable] | None = None
    tolerance: float = 5e-3
    _loops: dict[Hashable, "Training"] = dataclasses.field(
        default_factory=dict, init=False, repr=False
    )

    @property
    def is_optimizer(self) -> bool:
        """Whether the algorithm is a complete optimizer, used without another one."""
        return self.placement.endswith("optimizer")

    @property
    def own_params(self) -> bool:
        """Whether each worker has its own parameters."""
        return self.placement in ("weight", "local optimizer")

    def make(
        self, axis_name: AxisName = AXIS, **overrides: Any
    ) -> optax.GradientTransformationExtraArgs:
        """Make the transform."""
        return self.factory(axis_name=axis_name, **{**self.options, **overrides})

    def chain(
        self, axis_name: AxisName = AXIS, inner: Any = None, **overrides: Any
    ) -> optax.GradientTransformationExtraArgs:
        """Chain the transform with an optimizer, even one that a loop would refuse."""
        tx = self.make(axis_name, **overrides)
        inner = optax.sgd(LEARNING_RATE, momentum=0.5) if inner is None else inner
        if self.placement == "gradient":
            return unchecked(optax.chain(tx, inner))
        return unchecked(optax.chain(inner, tx)) if self.placement == "weight" else tx


# --- a small problem: f_i(x) = 1/2 |x - b_i|^2 over a tree with unusual leaves --------


def awkward(dtype=jnp.float32) -> dict[str, Any]:
    """Return parameters with odd-sized, empty, scalar and ``None`` leaves."""
    return {
        "nested": {"odd": jnp.linspace(-1, 1, 15, dtype=dtype).reshape(5, 3)},
        "scalar": jnp.asarray(0.5, dtype),
        "none": None,
        "empty": jnp.zeros((0, 2), dtype),
        "vector": jnp.full(7, 0.25, dtype),
    }


def long() -> dict[str, Any]:
    """Return parameters with a leaf of more than 4,096 elements."""
    return {
        "w": jnp.linspace(-1, 1, 602 * 7).reshape(602, 7),
        "b": jnp.zeros(13),
        "s": jnp.zeros(()),
    }


def targets(n: int) -> jax.Array:
    """Return the workers' targets b_i [n], which differ and have mean 1."""
    b = jnp.arange(n, dtype=jnp.float32)
    return 1 + 0.25 * (b - b.mean())


def loss(tree: Any, target: jax.Array) -> jax.Array:
    """Return the squared distance to the target, halved."""
    leaves = jax.tree.leaves(tree)
    squares = [jnp.sum((x - target.astype(x.dtype)) ** 2) for x in leaves]
    return 0.5 * jnp.asarray(sum(squares))


@jax.tree_util.register_pytree_with_keys_class
class Affine:
    """Parameters in a user's class, whose instances compare by identity."""

    def __init__(self, w: Any, b: Any) -> None:
        self.w, self.b = w, b

    def tree_flatten_with_keys(self):
        keys = map(jax.tree_util.GetAttrKey, ("w", "b"))
        return tuple(zip(keys, (self.w, self.b), strict=True)), None

    @classmethod
    def tree_unflatten(cls, aux, children):
        del aux
        return cls(*children)


class Training(NamedTuple):
    """A compiled training loop."""

    init: Callable
    step: Any  # a jitted function, with attributes such as `lower`
    specs: Any


def training(
    workers: Workers,
    case: Case,
    start: Callable[[], Any] = awkward,
    tx: Any = None,
    loss: Callable = loss,
) -> Training:
    """Return a training loop, cached by its arguments."""
    key = workers, start, tx, loss
    if key not in case._loops:
        case._loops[key] = _build_training(workers, case, start(), tx, loss)
    return case._loops[key]


def _gradient(target: jax.Array, axis: AxisName = AXIS, loss: Callable = loss) -> Any:
    """Return the function that computes a worker's own gradient."""
    return lambda x: jax.grad(loss)(worker_local(x, axis), target)


def _update(tx: Any, gradient: Callable, state: Any, x: Any, **more: Any) -> Any:
    """Call ``tx.update`` as a run does."""
    if not isinstance(tx, optax.GradientTransformationExtraArgs):
        return tx.update(gradient(x), state, x, **more)
    return tx.update(gradient(x), state, x, **extra_args(gradient), **more)


def _build_training(workers: Workers, case: Case, start: Any, tx, loss) -> Training:
    """Build a loop; parameters are worker-local if the algorithm needs that."""
    axis = workers.axis_name
    tx = case.chain(axis) if tx is None else tx

    def init():
        x = worker_local(start, axis) if case.own_params else start
        return x, tx.init(x)

    def step(state, target):
        x, opt = state
        updates, opt = _update(tx, _gradient(target, axis, loss), opt, x)
        return optax.apply_updates(x, updates), opt

    specs = workers.specs(init)
    return Training(
        workers.spmd(init), workers.spmd(step, in_specs=(specs, workers.spec)), specs
    )


def run(workers: Workers, case: Case, steps: int, *, target: Any = None, **kwargs):
    """Train, and return the final state."""
    loop = training(workers, case, **kwargs)
    target = targets(workers.num_workers) if target is None else target
    state = loop.init()
    for _ in range(steps):
        state = jax.block_until_ready(loop.step(state, target))
    return state


def stacked(n: int, case: Case, tree: Any) -> Any:
    """Return parameters with a worker axis; replicated ones are broadcast to it."""
    if case.own_params:
        return tree
    return jax.tree.map(lambda x: np.broadcast_to(x, (n, *x.shape)), tree)


# --- the checks -----------------------------------------------------------------------


def extra_arguments_are_ignored(case: Case, n: int) -> None:
    """Update accepts unknown keywords, which other transforms of the chain may need."""
    tx = unchecked(case.make())

    def step(x):
        return _update(tx, jnp.copy, tx.init(x), x, value=1.0, nonsense=object())[0]

    out = jax.eval_shape(jax.vmap(step, axis_name=AXIS), jnp.ones((n, 3)))
    chex.assert_shape(out, (n, 3))


def init_needs_no_axis(case: Case, n: int) -> None:
    """Init calls no collective, and its state has only arrays."""
    del n
    tx = case.make()
    state = tx.init(awkward())
    abstract = jax.eval_shape(tx.init, awkward())
    chex.assert_trees_all_equal_shapes_and_dtypes(state, abstract)
    for leaf in jax.tree.leaves(state):
        assert isinstance(leaf, jax.Array), f"the state holds a {type(leaf).__name__}"


def one_compilation(case: Case, n: int) -> None:
    """The state keeps its shapes and types in a step, so nothing is recompiled."""
    loop = training(Workers.simulate(n), case)
    state = loop.init()
    chex.assert_trees_all_equal_comparator(
        lambda before, after: before == after,
        lambda before, after: f"{before} becomes {after}: the step is compiled again",
        *(jax.tree.map(jax.typeof, x) for x in (state, loop.step(state, targets(n)))),
    )


def types_are_stable(case: Case, n: int) -> None:
    """The state can be carried by ``lax.scan`` and returned by ``lax.cond``."""
    tx = case.chain()

    def program(target):
        x = awkward()
        x = worker_local(x, AXIS) if case.own_params else x
        opt = tx.init(x)

        def step(carry, t):
            x, opt = carry
            updates, new = _update(tx, _gradient(target), opt, x)
            opt = jax.lax.cond(t < 100, lambda: new, lambda: opt)
            return (optax.apply_updates(x, updates), opt), None

        (x, new_opt), _ = jax.lax.scan(step, (x, opt), jnp.arange(3))
        chex.assert_trees_all_equal_shapes_and_dtypes(opt, new_opt)

    _trace_on_devices(program, n)


def _trace_on_devices(program: Callable[[jax.Array], Any], n: int) -> None:
    """Trace ``program(b_i)`` in ``shard_map``, so that JAX checks its types.

    b_i is the minimum of worker i's test loss, from :func:`targets`.
    """

    def traced(target):
        program(target.reshape(()))
        return ()

    mesh = Workers.devices(n).mesh
    jax.eval_shape(
        jax.shard_map(traced, mesh=mesh, in_specs=P(AXIS), out_specs=P()), targets(n)
    )


def dtype_is_kept(case: Case, n: int) -> None:
    """Updates have the parameters' dtypes, and steps keep the dtypes of the state.

    Tested with bfloat16, float32 and float64 in one tree.
    """
    with enable_x64(True):
        start = {
            "h": jnp.ones(7, jnp.bfloat16),
            "f": jnp.ones((4, 3), jnp.float32),
            "d": jnp.ones((5, 2), jnp.float64),
        }
        before, after, updates = _traced_step(case, start, n)
        chex.assert_trees_all_equal_dtypes(before, after)
        chex.assert_trees_all_equal_dtypes(updates, start)


def promotion_may_be_strict(case: Case, n: int) -> None:
    """The algorithm runs in float32 under ``jax_numpy_dtype_promotion="strict"``."""
    with jax.numpy_dtype_promotion("strict"):
        _traced_step(case, {"a": jnp.ones((4, 3)), "b": jnp.zeros(3)}, n)


def buffers_are_its_own(case: Case, n: int) -> None:
    """A state that was made without ``jax.jit`` can be donated with the parameters.

    The state shares no buffer with the parameters, and no two of its leaves share one.
    """
    del n
    params = {"a": jnp.ones((4, 3)), "b": jnp.zeros(3)}
    seen: dict[int, str] = {}
    for path, x in jax.tree_util.tree_leaves_with_path(
        (params, case.chain().init(params))
    ):
        name = jax.tree_util.keystr(path)
        if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            x = jax.random.key_data(x)
        if x.size:
            first = seen.setdefault(x.unsafe_buffer_pointer(), name)
            assert first == name, f"{name} shares its buffer with {first}"


def any_class_of_parameters(case: Case, n: int) -> None:
    """Parameters may be a pytree class without ``__eq__``, as in Equinox."""
    start = Affine(jnp.ones((4, 3)), jnp.zeros(3))
    before, after, updates = _traced_step(case, start, n)
    for tree, like in ((after, before), (updates, start)):
        assert jax.tree.structure(tree) == jax.tree.structure(like)


def _traced_step(case: Case, start: Any, n: int) -> Any:
    """Trace a step; return the state before and after it, and the updates."""
    tx = case.chain(inner=optax.sgd(LEARNING_RATE))

    def step(x):
        state = tx.init(start)
        gradient = functools.partial(jax.tree.map, lambda p: x.astype(p.dtype) * p)
        updates, after = _update(tx, gradient, state, start)
        return state, after, updates

    return jax.eval_shape(jax.vmap(step, axis_name=AXIS), jnp.ones(n))


def simulation_equals_devices(case: Case, n: int) -> None:
    """The transform gives equal results under vmap and shard_map."""
    simulated = run(Workers.simulate(n), case, steps=25)
    real = run(Workers.devices(n), case, steps=25)
    chex.assert_trees_all_close(simulated[0], real[0], atol=case.tolerance, rtol=0)


def devices_may_be_shared(case: Case, n: int) -> None:
    """The transform gives the simulation's results with several workers per device."""
    if n == 1:
        return
    count = max(d for d in range(1, n) if n % d == 0)
    places = Workers.simulate(n), Workers.devices(n, devices=jax.devices()[:count])

    def compare(target: jax.Array) -> None:
        found = [run(place, case, 25, target=target)[0] for place in places]
        chex.assert_trees_all_close(*found, atol=case.tolerance, rtol=0)

    try:
        compare(targets(n))
    except NotImplementedError as refusal:  # the library's limit, not the algorithm's
        warning.warn(f"check_algorithm: devices_may_be_shared is skipped. {refusal}")
    except AssertionError:
        # Evenly spaced targets give sums that cancel, whose sign depends on the order
        # of their terms. A real fault also shows with uneven ones.
        compare(jnp.sin(targets(n)))


def long_vectors_too(case: Case, n: int) -> None:
    """Simulation and devices also agree on a leaf of more than 4,096 elements."""
    simulated, real = (
        run(place, case, 3, start=long)[0]
        for place in (Workers.simulate(n), Workers.devices(n))
    )
    chex.assert_tree_all_finite(simulated)
    chex.assert_trees_all_close(simulated, real, atol=case.tolerance, rtol=0)


def mean_model_reaches_the_optimum(case: Case, n: int) -> None:
    """The mean model converges on a heterogeneous quadratic, up to the stated floor."""

    def fault(x: np.ndarray, steps: int) -> str:
        mean, worst = np.max(np.abs(x.mean(axis=0) - 1)), np.max(np.abs(x - 1))
        if not mean < (case.floor if case.floor < 1 else 0.05):
            what = f"the mean model is {mean:.3g}"
        elif not worst < max(case.floor, 0.05):
            what = f"a worker's model is {worst:.3g}"
        else:
            return ""
        return f"after {steps} steps {what} off, floor {case.floor}"

    _require_convergence(case, n, fault)


def _require_convergence(
    case: Case, n: int, fault: Callable[[np.ndarray, int], str]
) -> None:
    """Train until ``fault`` finds none in the workers' models [n, d].

    A compressor that sends little needs a smaller learning rate and more steps, so an
    algorithm with a compressor gets two more tries.
    """
    compresses = bool(_lossy(case))
    rate, faults = case.options.get("learning_rate"), []
    for slower in (1, 10, 100) if compresses else (1,):
        options = {"learning_rate": rate / slower} if isinstance(rate, float) else {}
        inner = optax.sgd(LEARNING_RATE / slower, momentum=0.5)
        tx = case.chain(AXIS, inner, **options) if slower > 1 else None
        x = stacked(n, case, run(Workers.simulate(n), case, 200 * slower, tx=tx)[0])
        faults.append(fault(_rows(x, n), 200 * slower))
        if not faults[-1]:
            return
    more = ", and smaller learning rates do not cure it" if compresses else ""
    raise AssertionError(faults[0] + more)


def _rows(tree: Any, n: int) -> np.ndarray:
    """Join leaves [n, ...] into one array [n, d]."""
    leaves = [np.asarray(x) for x in jax.tree.leaves(tree) if x.size]
    return np.concatenate([x.reshape(n, -1) for x in leaves], axis=1)


def replicas_are_proved_equal(case: Case, n: int) -> None:
    """JAX's types show whether parameters are replicated; if so, copies are equal."""
    workers = Workers.devices(n)
    loop = training(workers, case)
    for spec in jax.tree.leaves(loop.specs[0], is_leaf=lambda s: isinstance(s, P)):
        assert spec == (workers.spec if case.own_params else P())
    state = before = loop.init()
    for _ in range(3):
        state = jax.block_until_ready(loop.step(state, targets(n)))
    chex.assert_trees_all_equal_shapes_and_dtypes(before, state)
    if case.own_params:
        return
    for leaf in jax.tree.leaves(state[0]):
        copies = [np.asarray(shard.data).tobytes() for shard in leaf.addressable_shards]
        assert copies == copies[:1] * n, "the workers' copies differ"


def summed_gradients_are_refused(case: Case, n: int) -> None:
    """Gradients that JAX has already summed are refused: they are n times too large."""
    if case.own_params:
        return
    workers, tx = Workers.devices(n), case.chain()

    def step(target):
        x = awkward()
        grads = jax.grad(loss)(x, target)  # x is replicated: summed by JAX
        return _update(tx, lambda _: grads, tx.init(x), x)[0]

    try:
        workers.spmd(step, in_specs=workers.spec)(targets(n))
    except ValueError as error:
        assert "already summed" in str(error), error
    else:
        raise AssertionError("gradients that were already summed were averaged again")


def zero_gradients_move_nothing(case: Case, n: int) -> None:
    """A leaf with zero gradients does not move: nothing divides by a scale of zero.

    A compressor may move it by its error, if the leaf stays in place without one.
    """
    loop = training(Workers.simulate(n), case)
    state = loop.init()
    for _ in range(3):  # the target is the initial value of the leaf "vector"
        state = loop.step(state, jnp.full(n, 0.25, jnp.float32))
    off = np.max(np.abs(np.asarray(state[0]["vector"]) - 0.25))
    if off < max(0.05, case.floor):
        return
    lossy = _lossy(case)
    assert lossy and np.isfinite(off), f"it moved by {off:.3g} in three steps"
    options = {**case.options, **dict.fromkeys(lossy, compressors.identity())}
    zero_gradients_move_nothing(dataclasses.replace(case, options=options), n)


def _lossy(case: Case) -> list[str]:
    """Name the options that are compressors, other than the identity."""
    return [
        name
        for name, x in case.options.items()
        if isinstance(x, compressors.Compressor) and x.facts.name != "identity"
    ]


def wrappers_compose(case: Case, n: int) -> None:
    """named_chain changes nothing; masked, MultiSteps and accumulate can be traced."""
    bare, inner = case.make(), optax.sgd(LEARNING_RATE, momentum=0.5)
    parts = {
        "gradient": [("sync", bare), ("opt", inner)],
        "weight": [("opt", inner), ("sync", bare)],
    }.get(case.placement, [("sync", bare)])

    def train_four_steps(tx, target):
        """Take four steps; all values are typed as varying, as some wrappers need."""

        def step(carry, _):
            x, opt = carry
            updates, opt = _update(tx, _gradient(target), opt, x)
            x = optax.apply_updates(x, updates)
            return worker_local((x, opt), AXIS), None

        x = worker_local(awkward(), AXIS)
        opt = worker_local(tx.init(x), AXIS)
        return jax.lax.scan(step, (x, opt), length=4)[0][0]

    workers = Workers.simulate(n)
    named = run(workers, case, steps=4, tx=unchecked(optax.named_chain(*parts)))
    chex.assert_trees_all_equal(named[0], run(workers, case, steps=4)[0])

    mask = jax.tree.map(lambda x: x.ndim > 0, awkward())
    masked = [
        (name, optax.masked(t, mask) if name == "sync" else t) for name, t in parts
    ]
    slow = optax.MultiSteps(varying(case.chain(), AXIS), every_k_schedule=2)
    wrapped = (
        unchecked(optax.named_chain(*masked)),
        optax.GradientTransformationExtraArgs(*slow.gradient_transformation()),
        accumulate(case.chain(), 2),
    )
    for tx in wrapped:
        _trace_on_devices(functools.partial(train_four_steps, tx), n)


def non_finite_values_are_seen(case: Case, n: int) -> None:
    """A NaN or infinity on one worker reaches all others.

    A sparse compressor may send the same element again and again, so that some leaves
    stay finite. Then each leaf must pass the check with a bad gradient of its own.
    """

    def finite(loop: Training, target: jax.Array, given: jax.Array) -> np.ndarray:
        """Return [leaves, n] whether a leaf is finite, some steps after a bad one."""
        state = loop.init()
        for t in range(3 * n):
            state = loop.step(state, target if t else given)
        leaves = jax.tree.leaves(stacked(n, case, state[0]))
        return np.array([np.isfinite(_rows(x, n)).all(1) for x in leaves if x.size])

    for start, bad in itertools.product((awkward, long), (jnp.nan, jnp.inf, -jnp.inf)):
        loop, target = training(Workers.simulate(n), case, start), targets(n)
        if not finite(loop, target, target.at[n // 2].set(bad)).any():
            continue
        loop = training(Workers.simulate(n), case, start, loss=_loss_by_leaf)
        leaves = jax.tree.leaves_with_path(start())
        target = jnp.tile(target[:, None], len(leaves))
        for i, path in [(i, path) for i, (path, x) in enumerate(leaves) if x.size]:
            found = finite(loop, target, target.at[n // 2, i].set(bad))
            hidden = np.flatnonzero(found.all(axis=0)).tolist()
            assert not hidden, (
                f"{bad} on one worker does not reach workers {hidden}, from the leaf "
                f"{jax.tree_util.keystr(path)}"
            )


def _loss_by_leaf(tree: Any, target: jax.Array) -> jax.Array:
    """Return :func:`loss` with one target for each leaf."""
    return jnp.asarray(sum(map(loss, jax.tree.leaves(tree), target)))


def a_saved_state_continues(case: Case, n: int) -> None:
    """Training continues bit for bit from a state that was converted to NumPy."""
    loop = training(Workers.simulate(n), case)
    state = loop.init()
    for _ in range(3):
        state = loop.step(state, targets(n))

    def is_key(leaf) -> bool:
        return jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)

    def copy_via_numpy(leaf):
        if is_key(leaf):
            data = jnp.asarray(np.asarray(jax.random.key_data(leaf)))
            return jax.random.wrap_key_data(data, impl=jax.random.key_impl(leaf))
        return jnp.asarray(np.asarray(leaf))

    restored = jax.tree.map(copy_via_numpy, state)
    for _ in range(9):
        state = loop.step(state, targets(n))
        restored = loop.step(restored, targets(n))
    chex.assert_trees_all_equal(state[0], restored[0])


def a_restart_from_one_device_converges(case: Case, n: int) -> None:
    """Training reaches its usual result if all workers get the state of one of them.

    Scripts restart like this from ``x[0]``, or from flax's ``unreplicate``.
    """
    workers = Workers.simulate(n)
    loop = training(workers, case)
    target = targets(n)

    def trained(state: Any, steps: int) -> Any:
        for _ in range(steps):
            state = jax.block_until_ready(loop.step(state, target))
        return state

    def distance(state: Any) -> float:
        """Return that of the mean model from the optimum, at worst in 20 steps."""
        found = []
        for _ in range(20):
            state = trained(state, 1)
            models = _rows(stacked(n, case, state[0]), n)
            found.append(np.abs(models.mean(axis=0) - 1).max())
        return float(np.max(found))

    def of_first(spec: P, x: jax.Array) -> jax.Array:
        return x if spec == P() else jnp.repeat(x[:1], n, axis=0)

    before = trained(loop.init(), 101)
    restarted = jax.tree.map(of_first, loop.specs, before)
    usual, found = (distance(trained(x, 300)) for x in (before, restarted))
    floor = case.floor if case.floor < 1 else 0
    if np.isfinite(usual):  # otherwise another check reports the cause
        assert found < max(floor, 0.02 + 2 * usual), (
            f"300 steps after all workers got the state of the first one, the mean "
            f"model is {found:.3g} off the optimum; without that restart, {usual:.3g}"
        )


def one_worker_trains(case: Case, n: int) -> None:
    """A single worker converges."""
    del n

    def fault(x: np.ndarray, steps: int) -> str:
        off = np.max(np.abs(x - 1))
        is_near = off < max(0.05, min(case.floor, 1))
        return "" if is_near else f"it ends {off:.3g} off the optimum"

    _require_convergence(case, 1, fault)


def bytes_are_as_stated(case: Case, n: int) -> None:
    """The compiled program sends the bytes and messages that ``sends`` states."""
    if case.sends is None:
        return
    loop = training(Workers.devices(n), case, long)
    program = loop.step.lower(loop.init(), targets(n))
    size = case.options.get("bucket_bytes", buckets.DEFAULT_BUCKET_BYTES)
    nbytes, messages = case.sends(n, buckets.plan(long(), size).sizes)
    compared = wire.compare(program, program.compile())
    for counted in (compared.intended, compared.compiled):
        np.testing.assert_allclose(counted.bytes_per_worker, nbytes, rtol=1e-6)
    # Check the messages only after compilation, because XLA may combine them.
    found = compared.compiled.messages_per_worker
    np.testing.assert_allclose(found, messages, rtol=1e-6)


def the_oracle_agrees(case: Case, n: int) -> None:
    """20 steps on 5,000 parameters agree with the NumPy oracle."""
    if case.oracle is None:
        return
    init, step = case.oracle
    start, b = np.linspace(-1, 1, 5000, dtype=np.float32), np.asarray(targets(n))
    state = init(np.tile(start, (n, 1)))
    for t in range(20):
        state = step(state, state["x"] - b[:, None], t)
    x = run(Workers.simulate(n), case, 20, start=lambda: jnp.asarray(start))[0]
    found = stacked(n, case, x)
    np.testing.assert_allclose(found, state["x"], atol=case.tolerance, rtol=0)


CHECKS: Mapping[Callable[[Case, int], None], str] = {
    extra_arguments_are_ignored: "Accept **extra_args in update_fn.",
    init_needs_no_axis: "Do not use collectives or Python numbers in init_fn.",
    one_compilation: "Return every leaf of the state with its shape and dtype.",
    types_are_stable: "In init_fn, declare the leaves that differ between workers, and "
    "no others, with bagua_jax.worker_local(tree, axis_name).",
    dtype_is_kept: "Cast the update back: .astype(g.dtype). Keep the state in float32 "
    "or wider: jnp.zeros_like(p, jnp.promote_types(p.dtype, jnp.float32)).",
    promotion_may_be_strict: "Before arithmetic with two dtypes, cast counters and "
    "booleans to the vector's: x.astype(v.dtype).",
    buffers_are_its_own: "If the state keeps parameters, copy them with "
    "jax.tree.map(jnp.copy, params), and make separate zeros for each field.",
    any_class_of_parameters: "Compare jax.tree.structure and the shapes of leaves, "
    "not whole trees.",
    simulation_equals_devices: "Communicate through bagua_jax.primitives only.",
    long_vectors_too: "Communicate through bagua_jax.primitives only; find values that "
    "are not finite with jnp.isfinite, not with a maximum.",
    mean_model_reaches_the_optimum: "If the bias is intended, state it: floor=...",
    replicas_are_proved_equal: "Check the placement. On the gradient side return the "
    "results of primitives, which are typed as equal on all workers.",
    summed_gradients_are_refused: "Call bagua_jax.primitives.require_local(updates, "
    "axis_name, caller) in update_fn.",
    zero_gradients_move_nothing: "If a scale is zero, send and add zeros.",
    wrappers_compose: "Support missing leaves (None), as optax does: map over trees.",
    non_finite_values_are_seen: "Do not replace, clip or hide NaNs and infinities.",
    a_saved_state_continues: "Keep everything in the state: no Python counters.",
    a_restart_from_one_device_converges: "Memories that must agree between workers no "
    "longer do. Pass recover= to the builder, such as gradients.transform: a function "
    "(state, restart) -> state. If h must be the workers' mean of h_i, replace h_i by "
    "restart.with_mean(h_i, h). If the workers' c_i must add up to zero, use "
    "restart.with_mean(c_i). For gossip, see restart.with_pulls in "
    "docs/writing_algorithms.md.",
    one_worker_trains: "Do not divide by n - 1, or use a missing neighbour.",
    bytes_are_as_stated: "Correct the formula, or see what the compiler changed with "
    "bagua_jax.wire.compare.",
    the_oracle_agrees: "Compare the algorithm and the oracle step by step.",
    devices_may_be_shared: "Communicate through bagua_jax.primitives only.",
}
"""Every check, with the usual fix for its failure."""


def _long_run(case: Case, n: int) -> None:
    _outcomes.require_a_steady_long_run(case.chain, n)


def _uneven_gradients(case: Case, n: int) -> None:
    _outcomes.require_bounded_updates(case.chain(), n)


_ON_REQUEST = {
    _long_run: "If a sum over the workers must stay zero, store its terms themselves, "
    "not as differences of two models, and add only differences between workers to "
    "them. If float64 climbs too, lower the method's step size.",
    _uneven_gradients: "Bound every quotient whose divisor comes from earlier "
    "gradients, such as a frozen variance.",
}


def check_algorithm(
    factory: str | Callable[..., optax.GradientTransformationExtraArgs],
    placement: Placement | None = None,
    options: Mapping[str, Any] | None = None,
    *,
    floor: float = 0.05,
    sends: Sends | None = None,
    oracle: tuple[Callable, Callable] | None = None,
    tolerance: float = 5e-3,
    workers: Sequence[int] = (2, 8),
    skip: Sequence[str] = (),
    outcomes: bool | int = False,
) -> None:
    """Check that an algorithm passes all tests of the library's own algorithms.

    Args:
        factory: takes the keyword ``axis_name``, and returns an optax transform. It
            may be a ``functools.partial``, or a name in the registry.
        placement: ``"gradient"`` (before the optimizer), ``"weight"`` (last in the
            chain), or without another optimizer: ``"optimizer"`` (parameters are equal
            on all workers) or ``"local optimizer"`` (workers have their own). By
            default it is the one that ``@algorithm`` states.
        options: keyword arguments of the factory.
        floor: see :class:`Case`.
        sends: see :class:`Case`.
        oracle: see :class:`Case`.
        tolerance: see :class:`Case`.
        workers: numbers of workers to test; needs as many devices as the largest.
        skip: names of checks to leave out.
        outcomes: whether to add two checks of whole runs, with six simulated workers;
            or another number of workers for them. In ``long_run``, 30,000 steps in
            float32 must end near those in float64, and must not climb. In
            ``uneven_gradients``, no update may explode when gradients differ by a
            factor of a million, and rows get their first real gradient late.

    Raises:
        AssertionError: with every failed check, the reason, and the fix.
        ValueError: if a name in ``skip`` is unknown, or there are too few devices.

    Example:
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> check_algorithm(gradient_allreduce, "gradient", workers=[1])
    """
    method, options = unbound(factory, options or {})
    if method is not factory:  # the checks choose the axis
        options.pop("axis_name", None)
    if isinstance(method, str):
        if method not in REGISTRY:
            raise ValueError(
                f"check_algorithm: no algorithm is called {method!r}. Import its "
                "module first, such as bagua_jax.algorithms."
            )
        method = REGISTRY[method].factory
    if placement is None and hasattr(method, "_entry"):
        placement = vars(method)["_entry"].placement
    if placement is None:
        raise ValueError(
            f"check_algorithm: {factory!r} has no decorator @algorithm, so pass its "
            'placement, such as "gradient".'
        )
    case = Case(method, placement, options, floor, sends, oracle, tolerance)
    available = len(jax.devices())
    if max(workers, default=0) > available:
        raise ValueError(
            f"check_algorithm: workers={list(workers)} needs {max(workers)} devices, "
            f"and there are {available}. Test fewer workers, or "
            f"{meshes.on_cpus(max(workers))}."
        )
    cures = {**CHECKS, **_ON_REQUEST}
    names = {check: check.__name__.removeprefix("_") for check in cures}
    if wrong := sorted(set(skip) - set(names.values())):
        raise ValueError(
            f"check_algorithm: skip must have names of checks, got {wrong}. They are "
            f"{', '.join(names.values())}."
        )
    wanted = [(check, n) for n in workers for check in CHECKS]
    if outcomes:
        # Six is no power of two, so that means and weights are rounded.
        wanted += [
            (check, 6 if outcomes is True else outcomes) for check in _ON_REQUEST
        ]
    chosen = {
        f"{names[check]} (n = {n})": (check, n)
        for check, n in wanted
        if names[check] not in skip
    }
    run_all(
        getattr(method, "__name__", "the algorithm") + _defined_at(method),
        (
            (name, functools.partial(check, case, n), cures[check])
            for name, (check, n) in chosen.items()
        ),
        lambda name: _blame_compressor(case, *chosen[name]),
    )


def _defined_at(function: Any) -> str:
    """Return `` (file, line 1)`` for a function in the user's own code, else ``""``."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None or not is_own_file(code.co_filename):
        return ""
    return f" ({code.co_filename}, line {code.co_firstlineno})"


def _blame_compressor(case: Case, check: Callable[[Case, int], None], n: int) -> str:
    """Name the compressor among the options, if a failed check passes without it."""
    if check in (bytes_are_as_stated, the_oracle_agrees):  # they describe that one
        return ""
    for name, value in case.options.items():
        if isinstance(value, compressors.Compressor):
            options = {**case.options, name: compressors.identity()}
            with contextlib.suppress(Exception):
                check(dataclasses.replace(case, options=options), n)
                return (
                    f"The check passes with {name}=compressors.identity(), so look at "
                    f"the compressor {value.facts.name}{_defined_at(value.compress)}."
                )
    return ""


def algorithm_checks(case: Case, n: int) -> list[tuple[str, Callable[[], None], str]]:
    """Return name, check and fix of every check, for ``pytest.mark.parametrize``.

    Example:
        >>> from bagua_jax.algorithms import bytegrad
        >>> [name for name, *_ in algorithm_checks(Case(bytegrad, "gradient"), 8)][:2]
        ['extra_arguments_are_ignored', 'init_needs_no_axis']
    """
    return [
        (check.__name__, lambda check=check: check(case, n), cure)
        for check, cure in CHECKS.items()
    ]
