"""Measure statistics of algorithms over many replicas of simulated workers.

A replica is an independent repetition of a run with all its workers.

One program trains all workers (a ``vmap`` with the workers' axis) of all replicas (a
second ``vmap``), each with its own noise, keys and hyperparameters, and records the
parameters of every worker at every step. NumPy computes the statistics in float64.
"""

import difflib
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal import arguments
from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.partials import unbound
from bagua_jax._internal.warning import warn
from bagua_jax._internal.workarounds.products import in_full_precision
from bagua_jax.theory import _by_name
from bagua_jax.theory._losses.problem import LossProblem
from bagua_jax.theory._simulation import engine
from bagua_jax.theory._simulation.replicas import (
    draws_depend_on_key,
    independent,
    run_now,
    with_key,
)
from bagua_jax.theory.problems import Quadratic, quadratic_gradient
from bagua_jax.topologies import _drawn

__all__ = ["AXIS", "Estimate", "average", "mean_square_rate", "simulate", "with_sgd"]

AXIS = _by_name.AXIS
"""Axis name of the simulated workers."""
_MIN_BURN = 8


class Estimate(NamedTuple):
    """One or several measured numbers.

    Attributes:
        value: mean over replicas.
        error: standard error of the mean; 0 without randomness.
    """

    value: np.ndarray
    error: np.ndarray | float = 0.0


def average(samples: np.ndarray) -> Estimate:
    """Estimate a mean from independent replicas.

    Args:
        samples: [replicas, ...], one sample for each replica.

    Example:
        >>> average(np.array([1.0, 2.0, 3.0])).value.item()
        2.0
    """
    samples = np.asarray(samples, np.float64)
    error = samples.std(0, ddof=1) / np.sqrt(len(samples)) if len(samples) > 1 else 0.0
    return Estimate(samples.mean(0), error)


def with_sgd(
    name: str | Callable[..., Any], rate: Any = None, /, **options: Any
) -> Callable[..., optax.GradientTransformationExtraArgs]:
    """Return a function for :func:`simulate` that chains an algorithm with SGD.

    SGD comes after an algorithm on gradients, and before one on weights. An algorithm
    that is an optimizer, such as ``gradient_tracking``, gets the rate instead.

    Args:
        name: name of the algorithm in the registry, an ``@algorithm`` function, or a
            ``functools.partial`` of one.
        rate: learning rate of SGD; if ``None``, it is the first of the ``knobs``, the
            hyperparameters of :func:`simulate`.
        **options: arguments of the algorithm.

    Raises:
        ValueError: if the name is unknown, or an optimizer gets two different rates.
    """
    name, options = unbound(name, options)
    if callable(name):
        declared = _by_name.name_of(name)
        if declared is None:
            raise ValueError(
                "with_sgd: a function must have the decorator @algorithm, which states "
                f"its place in a chain; got {name!r}. If it returns the whole update, "
                "pass it to simulate as it is."
            )
        name = declared
    if not _by_name.is_known(name):
        near = difflib.get_close_matches(
            str(name).partition("(")[0], _by_name.REGISTRY, 1
        )
        hint = f" (did you mean {near[0]!r}?)" if near else ""
        raise ValueError(
            f"with_sgd: no algorithm is called {name!r}{hint}. Pass the bare name, and "
            'options as keywords, as in with_sgd("local_sgd", local_steps=5).'
        )
    own_rate = None
    if _by_name.entry_of(name).is_optimizer:
        own_rate = options.pop("learning_rate", None)

    def make(learning_rate=own_rate if rate is None else rate):
        if own_rate is not None and not (
            learning_rate is own_rate
            or (isinstance(learning_rate, float | int) and learning_rate == own_rate)
        ):
            raise ValueError(
                f"with_sgd: {name} is an optimizer and has one rate, but it got the "
                f"option learning_rate={own_rate!r} and another rate. Drop the option."
            )
        return _by_name.with_sgd(name, options, learning_rate)

    return make


def simulate(
    make: str | Callable[..., optax.GradientTransformation],
    *,
    steps: int,
    start: Any = None,
    curvature: Any = 1.0,
    target: Any = 0.0,
    sigma: Any = 0.0,
    knobs: tuple[Any, ...] = (),
    replicas: int = 1,
    observe: Callable[[Any, Any], Any] | None = None,
    gradient: Callable[[Any, Any, Any, Any], Any] = quadratic_gradient,
    seed: int = 0,
    problem: Quadratic | LossProblem | None = None,
) -> Any:
    r"""Train on quadratics or on a ``problem``, and record the parameters.

    This is ``theory.simulate`` with hyperparameters and quadratics for each replica.

    Worker i of a replica gets the gradients :math:`h_i (x_i - b_i) + \sigma \xi` with
    independent :math:`\xi \sim N(0, I)`. Numbers are float32, or float64 under
    ``jax_enable_x64`` unless ``start`` is a float32 array.

    Replicas are independent. Every draw of ``jax.random`` in the transform gets the
    replica's seed, wherever its key comes from. A random graph that is given by name or
    made inside ``make`` is drawn for each replica, which then needs its own trace. If
    you give that graph a ``seed``, all replicas use the graph of this seed.

    As in a training run, ``update`` gets ``gradient_fn(params)``, the gradient with the
    step's noise, and ``full_gradient_fn(params)``, the gradient without noise.

    Args:
        make: knobs -> transform for the axis ``AXIS``, with the optimizer. It is traced
            in every call; a program that was compiled before is not compiled again. A
            name or an ``@algorithm`` function is passed to :func:`with_sgd`.
        steps: T, the number of steps.
        start: initial parameters of n workers with d elements, [n, d] or [R, n, d].
            With a ``problem`` it is optional, and is read as by ``theory.predict``.
        curvature: h; broadcast to the shape of ``start``.
        target: b, each worker's optimum; broadcast to the shape of ``start``.
        sigma: standard deviation of the gradient noise, a number, an array [R] with
            one for each replica, or [n, 1] with one for each worker.
        knobs: numbers or arrays [R], hyperparameters of each replica.
        replicas: R, the number of independent repetitions of the run.
        observe: (params, state) -> tree of arrays to record; by default the params.
        gradient: (x, curvature, target, noise) -> gradient of one worker.
        seed: seed of noise, batches, keys and graphs.
        problem: the result of ``theory.from_loss`` or ``theory.quadratic``, instead of
            ``curvature``, ``target``, ``sigma`` and ``gradient``.

    Returns:
        The recorded arrays before each step and after the last, [R, T + 1, n, ...].
        Only they are kept in memory. A long call shows its progress.

    Raises:
        ValueError: if ``problem`` comes with an argument that it replaces.

    Warns:
        UserWarning: if replicas share random numbers that cannot be reseeded.
    """
    arguments.require(
        np.iterable(knobs) and not (isinstance(knobs, dict) and knobs),
        "simulate: knobs must be a tuple with the arguments of make",
        knobs,
        "Write knobs=(learning_rate,).",
    )
    make = _whole_update(make, knobs, has_problem=problem is not None)
    if problem is not None:
        losses = engine.losses_of(problem, start, replicas)
        _require_only_problem(curvature, target, sigma, gradient)
    elif start is None:
        raise TypeError("simulate: pass start= with the shape [n, d], or problem=.")
    else:
        losses = engine.OnQuadratics(
            gradient, curvature, target, sigma, start, replicas
        )
    return engine.Simulation(make, observe, losses, steps, knobs, seed).run()


def _whole_update(
    make: str | Callable[..., Any], knobs: tuple[Any, ...], has_problem: bool
) -> Callable[..., optax.GradientTransformation]:
    """Chain a name or an ``@algorithm`` function with SGD."""
    if callable(make):
        if _by_name.name_of(unbound(make, {})[0]) is None:
            return make
        has_axis = "axis_name" in getattr(make, "keywords", ())
        is_alone = (
            has_axis or not has_problem or callable(_by_name.resolve(make, {})[0])
        )
        if is_alone and _by_name.accepts(make, *knobs):
            return make
    arguments.require(
        len(knobs) == 1,
        "simulate: a name or an @algorithm function needs knobs=(learning_rate,)",
        knobs,
        'For its options, pass with_sgd("local_sgd", local_steps=4).',
    )
    return with_sgd(make)


def _require_only_problem(
    curvature: Any, target: Any, sigma: Any, gradient: object
) -> None:
    is_default = {
        "curvature": np.array_equal(curvature, 1),
        "target": np.array_equal(target, 0),
        "sigma": np.array_equal(sigma, 0),
        "gradient": gradient is quadratic_gradient,
    }
    arguments.require(
        all(is_default.values()),
        "simulate: a problem states the gradients, so no other argument may",
        [name for name in is_default if not is_default[name]],
        "Leave these out.",
    )


def mean_square_rate(
    make: Callable[..., optax.GradientTransformationExtraArgs],
    *,
    n: int,
    knobs: tuple[Any, ...],
    curvature: float = 1.0,
    d: int = 16,
    replicas: int = 128,
    populations: int = 8,
    steps: int = 40,
    burn: int = 10,
    conserved: bool = False,
    seed: int = 0,
) -> Estimate:
    r"""Measure how fast the second moment of a linear random algorithm grows per step.

    A plain mean over replicas fails: products of random factors have such heavy tails
    that after some steps rare events, which no sample contains, dominate the mean. But
    a linear step does not depend on the scale of the state. Therefore each element of
    each replica is a particle. After each step, particles are resampled in proportion
    to their energy (squared norm) and scaled to energy 1 (population Monte Carlo). The
    mean energy after a step is then the growth factor, and its error stays small.

    An algorithm may store a number twice, such as a public copy and a neighbour's
    replica of it, and never correct their difference. A rounding error in the
    difference would then grow relative to the rest until it dominates. Particles are
    therefore projected onto the span of the states of the first eight steps.

    Args:
        make: knobs -> transform for the axis ``AXIS``, with the optimizer; linear in
            its state, element by element.
        n: number of workers.
        knobs: hyperparameters for ``make``, as numbers or as arrays with one value for
            each setting to measure.
        curvature: h; gradients are h x.
        d: elements per replica.
        replicas: number of replicas in a population.
        populations: number of independent populations, for the standard error.
        steps: number of steps per population.
        burn: number of initial steps to discard, at least 8. After them, the slowest
            mode of the state should dominate.
        conserved: whether the mean model does not change, as in gossip without
            gradients. It is then subtracted from all models and their copies.
        seed: seed of the keys.

    Returns:
        The growth factor per step for each setting.

    Example:
        >>> def descent(learning_rate):
        ...     return optax.sgd(learning_rate)
        >>> found = mean_square_rate(descent, n=2, knobs=(0.5,), replicas=2, steps=20)
        >>> round(found.value.item(), 6)
        0.25
    """
    if burn < _MIN_BURN:
        raise ValueError(
            f"mean_square_rate: burn must be at least {_MIN_BURN}, the number of steps "
            f"whose states define the projection; got {burn}."
        )
    dtype = jnp.result_type(float)
    settings = np.broadcast_arrays(
        *[np.atleast_1d(np.asarray(k, dtype)) for k in knobs]
    )
    count = len(settings[0])
    groups = tuple(np.repeat(k, populations) for k in settings)
    keys = jax.random.split(jax.random.key(seed), (count * populations, replicas + 1))
    sizes = n, d, steps, conserved
    measure = functools.partial(_log_growth_factors, make, sizes)
    with _drawn.watching() as graphs:
        logs = run_now(measure, groups, np.asarray(curvature, dtype), keys)
    for name in graphs.drawn | graphs.used:
        warn(
            f"mean_square_rate: all replicas share one draw of the graph {name}, so "
            "the rate holds for this draw only. Repeat it with other graph seeds."
        )
    logs = np.asarray(logs, np.float64)[:, burn:].mean(1).reshape(count, populations)
    return average(np.exp(logs).T)


@in_full_precision
def _log_growth_factors(make, sizes, knobs, curvature, keys):
    n, d, steps, conserved = sizes
    caller = "mean_square_rate"

    def population(knobs, keys):
        tx = make(*knobs)

        def init(key):
            x = jnp.ones(d)
            return x, with_key(tx.init(x), key)

        def update(carry, push: Any = 0.0):
            x, state = carry
            extra = extra_args(lambda y: curvature * y + push)
            updates, state = _by_name.update(tx, curvature * x + push, state, x, extra)
            return optax.apply_updates(x, updates), state

        workers = {"axis_size": n, "axis_name": AXIS}
        init_all = jax.vmap(init, in_axes=None, **workers)
        update_all = jax.vmap(update, **workers)
        is_keyed = draws_depend_on_key(lambda key: update_all(init_all(key)), keys[0])

        def step(*args):
            if is_keyed:
                return jax.vmap(update_all)(*args)
            own = independent(caller, lambda _, *args: update_all(*args))
            return jax.vmap(own)(keys[1:], *args)

        carry = jax.vmap(independent(caller, init_all))(keys[1:])
        if conserved:  # take one step with random gradients, so that the models differ
            carry = step(carry, jax.random.normal(keys[0], (len(keys) - 1, n, d)))

        def advance(span, carry, t):
            leaves, structure = jax.tree.flatten(step(carry))
            moving = [leaf.ndim == 3 and leaf.shape[-1] == d for leaf in leaves]
            particles = [  # [replicas * d, n] each
                jnp.swapaxes(leaf, 1, 2).reshape(-1, n)
                for leaf, moves in zip(leaves, moving, strict=True)
                if moves
            ]
            # The first n columns are the models.
            particles = jnp.concatenate(particles, 1)
            if conserved:
                particles -= particles[:, :n].mean(1, keepdims=True)
            particles = particles if span is None else particles @ span.T @ span
            energy = (particles**2).sum(1)
            cdf = jnp.cumsum(energy) / jnp.sum(energy)
            start = jax.random.uniform(jax.random.fold_in(keys[0], t))
            at = (start + jnp.arange(energy.size)) / energy.size
            drawn = jnp.minimum(jnp.searchsorted(cdf, at), energy.size - 1)
            sampled = particles[drawn] * jax.lax.rsqrt(energy[drawn])[:, None]
            parts = iter(jnp.split(sampled, sampled.shape[1] // n, 1))
            leaves = [
                jnp.swapaxes(next(parts).reshape(-1, d, n), 1, 2) if moves else leaf
                for leaf, moves in zip(leaves, moving, strict=True)
            ]
            carry = jax.tree.unflatten(structure, leaves)
            return carry, (jnp.log(jnp.mean(energy)), sampled)

        warm, rest = jnp.split(jnp.arange(steps), [_MIN_BURN])
        carry, (early, seen) = jax.lax.scan(
            functools.partial(advance, None), carry, warm
        )
        seen = seen[:, :: max(1, seen.shape[1] // 128)].reshape(-1, seen.shape[-1])
        _, size, directions = jnp.linalg.svd(seen, full_matrices=False)
        span = jnp.where((size > 1e-5 * size[0])[:, None], directions, 0)

        def projected_step(carry, t):
            carry, (log, _) = advance(span, carry, t)
            return carry, log

        return jnp.concatenate([early, jax.lax.scan(projected_step, carry, rest)[1]])

    return jax.vmap(population)(knobs, keys)
