"""A rate for all smooth, strongly convex losses and all compressors of a class."""

import contextlib
import dataclasses
import functools
import importlib
import inspect
import math
import re
import textwrap
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import numpy as np
from numpy.typing import ArrayLike

from bagua_jax._internal import arguments, extras
from bagua_jax._internal.slow_loops import counted
from bagua_jax._internal.warning import warn
from bagua_jax.theory import _derived
from bagua_jax.theory._by_name import AXIS
from bagua_jax.theory._proofs import certificate, period, program, reading
from bagua_jax.theory._proofs.period import Problems
from bagua_jax.theory.predict import _broadcast_pairs, _make, _read_options

_CALLER = "worst_case"


@dataclasses.dataclass(frozen=True, eq=False)
class Lyapunov:
    """The function that proves a rate; :class:`WorstCase` describes it."""

    period: int
    first_step: int
    names: tuple[str, ...]
    matrix: np.ndarray
    weights: np.ndarray
    _rest: np.ndarray = dataclasses.field(repr=False)
    _axes: dict[int, int] = dataclasses.field(repr=False)

    def __call__(
        self,
        params: Any,
        state: Any,
        losses: Callable[[Any], Any],
        optimum: Any,
        errors: Any = (),
    ) -> float:
        """Return the value at a state of a run."""
        x = np.asarray(params)
        best = np.broadcast_to(np.asarray(optimum, x.dtype), x.shape)
        g, at_best = map(jax.grad(lambda x: losses(x).sum()), (x, best))
        z = reading.rows_of(jax.tree.leaves((x, state)), self._axes)
        errors = np.reshape(errors, (-1, x.shape[1]))
        count = len(self.names) - len(z) - len(x)
        arguments.require(
            len(errors) == count,
            f"lyapunov: errors must have {count} rows",
            len(errors),
            "Pass C(v) - v for each compression of the next step, in their order.",
        )
        w = np.vstack([z, g, errors]) - self._rest @ np.vstack([best[:1], at_best])
        gaps = losses(x) - losses(best) - (at_best * (x - best)).sum(1)
        return float(np.vdot(w, self.matrix @ w) + self.weights @ np.asarray(gaps))


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class WorstCase:
    r"""A proved rate. Printing it shows the assumptions.

    Attributes:
        rate: each worker has :math:`\|x_i - x^\star\|^2 \le C \cdot \text{rate}^t`
            after t steps. It is ``inf`` if no proof was found, which does not mean that
            the method diverges. An array, if the learning rate is one.
        lyapunov: the proof, or ``None``; an array of objects if ``rate`` is an array.
            It is :math:`V = \sum_{jk} P_{jk} \langle w_j, w_k \rangle + \sum_i q_i D_i`
            with P in ``.matrix`` and q in ``.weights``. The vectors w, listed in
            ``.names``, are the models, the state, the gradients, and the errors
            C(v) - v of the next step, each minus its value at the optimum. :math:`D_i`
            is the Bregman divergence of worker i's loss between its model and the
            optimum. From ``.first_step`` on, every ``.period`` steps multiply V by at
            most ``rate ** period``; with ``omega``, in expectation.
            ``lyapunov(params, state, losses, optimum, errors)`` evaluates it, for
            models [n, d], the state as ``jax.vmap`` stacks it, a JAX function from the
            models to the n losses, the optimum [d], and errors [compressions, d].
        assumptions: what the rate holds for, in words.
    """

    rate: Any
    lyapunov: Any
    assumptions: str

    def __repr__(self) -> str:
        is_proved, lines = np.isfinite(self.rate), []
        if is_proved.any():
            rates = np.array2string(np.asarray(self.rate), formatter={"float": _digits})
            lines += [f"Rate {rates} per step of the squared distance to the optimum,"]
            lines += ["by a numerical certificate."]
        if not is_proved.all():
            lines += ["No proof was found (inf). This does not mean that it diverges."]
        return "\n".join([*lines, "Assumptions:", self.assumptions])


def _digits(rate: Any) -> str:
    """Show at least three digits of 1 - rate."""
    return f"{rate:.{max(4, 3 - int(math.log10(1 - rate)))}f}" if rate < 1 else "inf"


def worst_case(
    algorithm: str | Callable[..., Any],
    options: Mapping[str, Any] | None = None,
    *,
    workers: int,
    smoothness: float,
    strong_convexity: float,
    learning_rate: ArrayLike,
    momentum: ArrayLike = 0.0,
    delta: float | None = None,
    omega: float | None = None,
    shared_optimum: bool = False,
    **more_options: Any,
) -> WorstCase:
    r"""Prove a linear rate for all smooth, strongly convex losses, from the code.

    Apart from its exact gradients and its compressor, the step must be linear, treat
    all coordinates alike, draw no random numbers, and repeat with a period. A
    semidefinite program finds a Lyapunov function, and NumPy checks it. The result is a
    numerical certificate for this number of workers. That coordinates are treated alike
    is tested for the shapes that the result lists, not proved. It needs the
    extra ``proofs``. See docs/theory.md for details and limits.

    Args:
        algorithm: a name or a function ``make(learning_rate)``, as for :func:`predict`.
            With ``delta`` or ``omega`` it is ``make(learning_rate, compressor)``.
        options: arguments of the algorithm's factory, or keywords for ``make``.
        workers: n, the number of workers. They start from the same model.
        smoothness: L, of each worker's loss.
        strong_convexity: mu in (0, L], of each worker's loss.
        learning_rate: a number or an array.
        momentum: of the SGD that a name is chained with, as for :func:`predict`.
        delta: in (0, 1]; stands for every compressor with
            :math:`\|C(v) - v\|^2 \le (1 - \delta) \|v\|^2`, such as top-k.
        omega: at least 0; stands for every unbiased compressor with independent draws
            and :math:`E\|C(v) - v\|^2 \le \omega \|v\|^2`.
        shared_optimum: whether to assume that all losses have the same minimizer.
        **more_options: options as keywords, such as ``topology="ring"``.

    Returns:
        The rate per step of the squared distance, with its proof and assumptions.

    Raises:
        ValueError: if the argument does not cover the algorithm, if it does not rest at
            the optimum, or if it is too large. The message says what was seen.
        ImportError: if the extra is not installed.

    References:
        Taylor, Van Scoy, Lessard, `Lyapunov Functions for First-Order Methods`, 2018.

    Example:
        >>> found = worst_case("ef21", workers=2, smoothness=1.0, strong_convexity=0.1,
        ...                    learning_rate=2 / 3.3, delta=0.75)
        >>> round(found.rate, 3)
        0.885
    """
    problems = _checked(
        Problems(workers, smoothness, strong_convexity, delta, omega, shared_optimum)
    )
    try:
        for module in extras.EXTRAS["proofs"]:
            importlib.import_module(module)
    except ImportError as error:
        raise ImportError(extras.missing(error, _CALLER) or str(error)) from None
    from threadpoolctl import threadpool_limits

    options = {**(options or {}), **more_options}
    # The matrices are small, and on a busy machine BLAS threads wait for each other.
    with _refusing(algorithm), _derived.reading(_CALLER), threadpool_limits(1, "blas"):
        shape, pairs = _broadcast_pairs(learning_rate, momentum)
        if delta is not None or omega is not None:
            options = _with_compressor(algorithm, options, problems)
        options = _read_options(algorithm, options, pairs)
        found = [
            _prove(_make(algorithm, options, beta), rate, problems)
            for rate, beta in counted(pairs, "worst_case: learning rate {} of {}")
        ]
    *fields, tried = zip(*found, strict=True)
    rates, proofs = (np.reshape(x, shape) if shape else x[0] for x in fields)
    return WorstCase(rates, proofs, _in_words(problems, set.intersection(*tried)))


def _prove(
    make: _derived.Make, rate: float, problems: Problems
) -> tuple[float, Lyapunov | None, set[tuple[int, ...]]]:
    n, smoothness, mu = problems[:3]
    method = reading.read(functools.partial(make, rate), n, rate)
    if not rate and not any(s.matrix[:n, len(s.matrix) :].any() for s in method.cycle):
        return math.inf, None, method.shapes
    if problems.error and all(step.workers.min() >= 0 for step in method.cycle):
        warn(
            f"{_CALLER}: delta and omega have no effect, because nothing is compressed."
        )
    cycle = period.describe(method, problems)
    found = certificate.search(cycle, bool(problems.omega), 4 * method.tolerance)
    if found is None:
        return math.inf, None, method.shapes
    matrix = cycle.from_run.T @ found.matrix @ cycle.from_run
    weights = found.weights / (smoothness - mu or math.inf)
    matrix[:n, :n] -= np.diag(weights * mu / 2)
    names = [*method.names, *(f"gradient[{i}]" for i in range(n))]
    names += [f"error[{k}]" for k in range(len(matrix) - len(names))]
    timing = cycle.length, len(method.prefix)
    proof = Lyapunov(*timing, tuple(names), matrix, weights, cycle.rest, method.axes)
    return found.factor ** (1 / cycle.length), proof, method.shapes


def _checked(problems: Problems) -> Problems:
    n, smoothness, mu, delta, omega, shared = problems
    n = int(n) if isinstance(n, np.integer) else n
    arguments.require_at_least(_CALLER, "workers", n, 1, "Pass their number.")
    arguments.require_positive(_CALLER, "smoothness", smoothness)
    ends: dict[str, Any] = {"open_below": True, "closed_above": True}
    why = "A linear rate needs 0 < mu <= L."
    arguments.require_within(
        _CALLER, "strong_convexity", mu, 0, smoothness, **ends, cure=why
    )
    arguments.require(
        delta is None or omega is None,
        f"{_CALLER}: at most one of delta and omega may be given",
        (delta, omega),
        "Pass delta for contractive compressors, or omega for unbiased ones.",
    )
    if delta is not None:
        arguments.require_share(_CALLER, "delta", delta, "For top-k it is k / d.")
    if omega is not None:
        why = "For rand-k it is d / k - 1."
        arguments.require_within(_CALLER, "omega", omega, 0, cure=why)
    delta, omega = (None if x is None else float(x) for x in (delta, omega))
    return Problems(n, float(smoothness), float(mu), delta, omega, shared)


def _with_compressor(
    algorithm: Any, options: dict[str, Any], problems: Problems
) -> dict[str, Any]:
    """Pass the compressor as ``compressor``, or else as the second argument."""
    if "compressor" in options:
        raise ValueError(
            f"{_CALLER}: delta and omega stand for every compressor of their class. "
            "Leave out the option compressor."
        )
    names = list(inspect.signature(algorithm).parameters) if callable(algorithm) else []
    is_second = len(names) > 1 and "compressor" not in names and names[1] not in options
    compressor = program.any_compressor(problems.delta, problems.omega)
    return options | {names[1] if is_second else "compressor": compressor}


@contextlib.contextmanager
def _refusing(algorithm: Any) -> Iterator[None]:
    """Name this function in errors, also in those that it shares with ``predict``."""
    name = getattr(algorithm, "__name__", algorithm)
    try:
        yield
    except _derived.NoPredictionError as error:
        raise ValueError(f"{_CALLER}: {name!r} has no proof: {error}.") from None
    except NameError as error:
        if "axis" not in str(error) or error.name:  # a misspelled variable
            raise
        raise ValueError(
            f'{_CALLER}: the transform must use the axis "{AXIS}". {error}'
        ) from None
    except ValueError as error:
        caller, _, why = str(error).partition(": ")
        if caller != "predict":
            raise
        if re.search("'compressor' is|argument:? 'compressor'", why):
            why += " A compressor is passed exactly if you give delta= or omega=."
        raise ValueError(f"{_CALLER}: {why.replace('prediction', 'proof')}") from None


def _in_words(problems: Problems, shapes: set[tuple[int, ...]]) -> str:
    n, smoothness, mu, delta, omega, shared = problems
    bound = f"|C(v) - v|^2 <= {problems.error:g} |v|^2"
    lines = [
        f"{n} worker{'s' * (n > 1)}, one start, exact gradients",
        f"each loss is {smoothness:g}-smooth and {mu:g}-strongly convex",
    ]
    if shared:
        lines += ["all losses have the same minimizer"]
    if delta is not None:
        lines += [f"the compressor is contractive (delta = {delta:g}): {bound}"]
    if omega is not None:
        lines += [f"the compressor is unbiased (omega = {omega:g}): E{bound}"]
        lines += ["its draws are independent, and the rate holds in expectation"]
    ordered = sorted(shapes, key=lambda shape: (len(shape), shape))
    listed = ", ".join("x".join(map(str, shape)) or "scalar" for shape in ordered)
    lines += [f"the code treats all coordinates alike; tested for the shapes {listed}"]
    return "\n".join(textwrap.fill(f"- {x}", 88, subsequent_indent="  ") for x in lines)
