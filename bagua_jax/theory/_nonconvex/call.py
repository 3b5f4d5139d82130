"""A bound of the squared gradient for all smooth losses, noises and unequal data."""

import dataclasses
import decimal
import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from bagua_jax._internal import arguments
from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory import _arguments
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._nonconvex import splitting
from bagua_jax.theory._nonconvex.theorem import Theorem
from bagua_jax.theory._proofs import clock, reading, rounding
from bagua_jax.theory._proofs.period import Problems
from bagua_jax.theory._proofs.request import NEEDS_FLOAT64, Request, as_list
from bagua_jax.theory._proofs.steps import TooLargeError

_CALLER = "nonconvex_bound"
_MAX_UNLIKE_WORKERS = 64
_INEQUALITY = (
    "  {} initial_gap / (learning_rate T) + {} sigma^2 + {} zeta^2\n"
    "  + ({} sigma^2 + {} zeta^2) / T"
)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class NonconvexBound:
    r"""A proved inequality. Printing it shows its constants and assumptions.

    With the workers' mean model :math:`\bar x_t`, their mean loss f, the initial gap
    :math:`\Delta` and the learning rate :math:`\gamma`,

    .. math:: \frac1T \sum_{t=0}^{T-1} E\|\nabla f(\bar x_t)\|^2 \le
        \frac{a \Delta}{\gamma T} + b \sigma^2 + c \zeta^2
        + \frac{b_0 \sigma^2 + c_0 \zeta^2}{T}.

    The constants belong to one learning rate and smoothness. They hold for every T,
    gap, sigma and zeta, but they trade against each other, and are the best only for
    the values of the call. So compare methods by ``bound``. All numbers are arrays if
    ``learning_rate``, ``momentum`` or ``steps`` is one.

    Attributes:
        bound: the right side. If no proof was found, it and all constants are ``inf``,
            which does not mean that the method diverges.
        gap_factor: a.
        sigma_factor: b. It is ``inf`` for a method with a second gradient, whose bound
            holds only without noise.
        zeta_factor: c. If unequal data has no lasting cost, it is tiny but not 0.
        sigma_transient: :math:`b_0`; ``inf`` if b is.
        zeta_transient: :math:`c_0`.
        learning_rate: :math:`\gamma`.
        steps: T.
        assumptions: the conditions of the bound, in words.
    """

    bound: Any
    gap_factor: Any
    sigma_factor: Any
    zeta_factor: Any
    sigma_transient: Any
    zeta_transient: Any
    learning_rate: Any
    steps: Any
    assumptions: str

    def __repr__(self) -> str:
        is_proved = np.isfinite(self.bound)
        lines = _statement(self) if is_proved.any() else []
        if not is_proved.all():
            lines += [
                "No proof was found (inf). This does not mean that it diverges.",
                "A smaller learning rate or compression error may have one.",
            ]
        return "\n".join([*lines, "Assumptions:", self.assumptions])


def _statement(record: NonconvexBound) -> list[str]:
    rows = [
        [f"{rate:g}", f"{steps:,.0f}", *map(_rounded_up, numbers)]
        for *numbers, rate, steps in np.broadcast(*dataclasses.astuple(record)[:-1])
    ]
    lead = "The mean of E|grad f|^2 over T steps, at the mean model, is at most"
    if not np.ndim(record.bound):
        rate, steps, bound, *constants = rows[0]
        return [
            lead,
            _INEQUALITY.format(*constants).replace("inf sigma^2 + ", ""),
            f"= {bound} for learning_rate = {rate} and T = {steps}, by a numerical "
            "certificate.",
        ]
    names = "a", "b", "c", "b0", "c0"
    rows.insert(0, ["learning_rate", "T", "bound", *names])
    widths = [max(map(len, column)) + 2 for column in zip(*rows, strict=True)]
    table = ["".join(map(str.rjust, row, widths)) for row in rows]
    return [lead, _INEQUALITY.format(*names), "by numerical certificates:", *table]


def _rounded_up(number: float) -> str:
    """Show four digits with which the inequality stays true."""
    upwards = decimal.Context(prec=4, rounding=decimal.ROUND_CEILING)
    return f"{float(upwards.create_decimal(number)):.4g}"


class _Losses(NamedTuple):
    """The class of problems; the fields are arguments of ``nonconvex_bound``."""

    workers: int
    smoothness: float
    initial_gap: float
    sigma: float
    zeta: float


def nonconvex_bound(
    algorithm: str | Callable[..., Any],
    options: Mapping[str, Any] | None = None,
    *,
    workers: int,
    learning_rate: ArrayLike,
    steps: ArrayLike,
    smoothness: float,
    initial_gap: float,
    sigma: float,
    zeta: float,
    momentum: ArrayLike = 0.0,
    delta: float | Mapping[str, float] | None = None,
    omega: float | Mapping[str, float] | None = None,
    params: Any = None,
    **more_options: Any,
) -> NonconvexBound:
    r"""Bound the squared gradient for nonconvex losses, noise and unequal data.

    It proves, from the code, an upper bound for the mean of :math:`E\|\nabla f\|^2`
    over the steps. Here f is the mean of the workers' losses :math:`f_i`, at the mean
    of their models. The bound holds for a whole class of losses; it does not predict a
    run. A semidefinite program finds a Lyapunov function for each step of the period,
    and NumPy checks it with a margin for rounding. It needs the extra ``proofs``.

    Args:
        algorithm: a name or a function, as for :func:`worst_case`.
        options: arguments of the algorithm's factory, or keywords for ``make``.
        workers: n, the number of workers. They start from the same model.
        learning_rate: a number or an array.
        steps: T, at least 1; each local step counts. An array is broadcast against
            the learning rates, and the code is read once for each rate.
        smoothness: L; the gradient of each worker's loss is L-Lipschitz.
        initial_gap: the most by which f at the first model is above its infimum.
        sigma: each worker's gradient has independent, unbiased noise whose expected
            squared norm, over all parameters, is at most :math:`\sigma^2`. Batches that
            are drawn with replacement are independent; reshuffled epochs are not.
            The ``sigma`` of :func:`quadratic` is per element; multiply it by sqrt(d).
        zeta: :math:`\frac1n \sum_i \|\nabla f_i - \nabla f\|^2 \le \zeta^2` at every
            point, not only at an optimum. Quadratics whose curvatures differ between
            workers have no such bound.
        momentum: of the SGD that a name is chained with; a number or an array. An
            algorithm's own momentum, as of ``ef21_sgdm``, belongs in ``options``.
        delta: stands for every contractive compressor, as for :func:`worst_case`.
        omega: stands for every unbiased compressor with independent draws, likewise.
        params: one worker's model, as for :func:`worst_case`. With a small one, the
            code is read faster than for the typical models.
        **more_options: options as keywords, such as ``topology="ring"``.

    Returns:
        The bound, with the constants of its inequality and its assumptions.

    Raises:
        ValueError: if the proof does not cover the algorithm, or if it is too large.
            The message says why.
        ImportError: if the extra is not installed.

    Requirements:
        Those of :func:`worst_case` apply, so the step is linear and periodic, and its
        keys and coins are fresh. It need not converge to an optimum. In addition:

        - **Moving the first model moves the whole run.** This rules out weight decay,
          compressed models, ``choco_sgd``, whose copies start at zero, and mixing
          weights whose sum is 1 only in float32.
        - **Mixing is doubly stochastic.** This rules out push-sum, ``relay_sgd`` and
          weighted means.
        - **A second gradient,** as in ``marina``, needs ``sigma=0``.
        - **A random compression** is private to a worker, or shared by all workers.

    Notes:
        A method that treats its workers alike can have 16,384 of them. Another, such
        as gossip, can have 64, with 256 stored vectors, gradients and compressions in
        all. A period may have 128 steps, and a warm-up 127. The proof has a matrix for
        each of these steps and each eigenspace of the graph, and the sum of their
        rows^6 may be 5e9. A delay of 32 steps is near this limit, and takes about a
        minute. Larger cases are refused before the search. If the learning rate is
        below about 1e-7 / L, the solver may return a looser bound or none.

        The proof assumes exact arithmetic. The step's coefficients are read in float64,
        and relative differences of about 1e-12 or less are taken for rounding.

    Example:
        >>> found = nonconvex_bound(
        ...     "decentralized", topology="ring", workers=8, learning_rate=0.02,
        ...     steps=10_000, smoothness=1.0, initial_gap=1.0, sigma=1.0, zeta=1.0)
        >>> round(found.bound, 4)
        0.0218
    """
    losses = _checked(_Losses(workers, smoothness, initial_gap, sigma, zeta))
    options = {**(options or {}), **more_options}
    request = Request(_CALLER, algorithm, options, delta, omega, params)
    with request.refusing():
        shape, pairs = _arguments.broadcast_pairs(learning_rate, momentum)
        request.check_options(pairs)
        indices, lengths = _broadcast(np.arange(len(pairs)).reshape(shape), steps)
        proofs = [
            _Proofs(request, losses, *pair)
            for pair in counted(pairs, "nonconvex_bound: reading the code, {} of {}")
        ]
        cases = list(zip(indices.flat, lengths.flat, strict=True))
        results = [
            [*proofs[i].best(length), pairs[i][0]]
            for i, length in counted(cases, "nonconvex_bound: case {} of {}")
        ]
    codes = [each.code for each in proofs]
    if any(rate for rate, _ in pairs):
        request.require_used(codes)
    lines = [
        *_of_losses(losses),
        *request.of_compressors("bound"),
        *_of_momenta([beta for _, beta in pairs]),
        *_of_code(proofs),
        request.of_models(codes),
    ]
    fields = [*np.transpose(results).reshape(-1, *lengths.shape), lengths]
    numbers = [x if x.ndim else x.item() for x in fields]
    return NonconvexBound(*numbers, assumptions=as_list(lines))


class _Proofs:
    """Proves bounds at one learning rate and momentum."""

    def __init__(self, request: Request, losses: _Losses, rate: float, momentum: float):
        self.needs_float64 = False
        self._request = request
        self._losses = losses
        self._rate = rate
        self._momentum = momentum
        self._is_checked = False
        self.code = request.read(losses.workers, rate, momentum, _require_few)
        if self.code.has_second_gradient and losses.sigma:
            raise NoPredictionError(
                "it takes a second gradient, and sigma does not say how the noise of "
                "two gradients is related. Pass sigma=0 for exact gradients"
            )

    def best(self, steps: int) -> list[float]:
        """Return the bound and its five constants, in the order of the record."""
        _, smoothness, gap, sigma, zeta = self._losses
        has_noise = not self.code.has_second_gradient
        if not self._rate:
            return [math.inf] * 6
        method = splitting.split(self.code.method, smoothness)
        with reading.explaining_size(self.code.asymmetry):
            theorem = Theorem(method, has_noise=has_noise)
        # The theorem is about f / L. Both of its sides are multiplied by L^2.
        given = np.array([smoothness * gap, sigma**2, zeta**2])
        constants = theorem.search(given, steps)
        if constants is None:
            return [math.inf] * 6
        if not self._is_checked:
            self._check_real_runs(method.stride)
        once, always = constants
        bound = float((once / steps + always) @ given)
        if not has_noise:
            once[1] = always[1] = math.inf
        return [bound, once[0] * smoothness * self._rate, *always[1:], *once[1:]]

    def _check_real_runs(self, stride: float) -> None:
        """Refuse a proof that another compressor's bytes or rounding errors undo."""
        self._request.require_any_bytes(self.code, self._rate, self._momentum)
        workers, smoothness, *_ = self._losses
        quadratics = Problems(workers, smoothness, smoothness / 10, shared_optimum=True)
        rounding.require_stable(self.code, quadratics)
        factor = math.exp(-max(stride / 10, 1e-9))  # about that of the flatter one
        self.needs_float64 = rounding.needs_float64(self.code, quadratics, factor)
        self._is_checked = True


def _require_few(workers: int, period: int) -> None:
    if period > clock.MAX_PERIOD:
        raise NoPredictionError(
            f"it is too large. Its period has {period:,} steps, and the limit is "
            f"{clock.MAX_PERIOD}. {reading.SHORTER_PERIOD}"
        )
    if workers > _MAX_UNLIKE_WORKERS:
        raise TooLargeError(
            f"it is too large. The limit is {_MAX_UNLIKE_WORKERS} workers"
        )


def _checked(losses: _Losses) -> _Losses:
    n, *numbers = losses
    n = int(n) if isinstance(n, np.integer) else n
    arguments.require_at_least(_CALLER, "workers", n, 1, "Pass their number.")
    for name, value in zip(losses._fields[1:], numbers, strict=True):
        array = np.asarray(value)
        arguments.require(
            array.dtype.kind in "iuf" and not array.ndim and 0 <= value < math.inf,
            f"{_CALLER}: {name} must be one finite number >= 0",
            value,
            "Pass an upper bound that holds for all workers.",
        )
    losses = _Losses(n, *map(float, numbers))
    arguments.require_positive(_CALLER, "smoothness", losses.smoothness)
    return losses


def _broadcast(indices: np.ndarray, steps: ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Pair the indices of the learning rates with the numbers of steps."""
    lengths = np.asarray(steps)
    arguments.require(
        lengths.dtype.kind in "iuf"
        and lengths.size > 0
        and np.all((lengths >= 1) & (lengths <= 1e18) & (lengths % 1 == 0)),
        f"{_CALLER}: steps must be one or more whole numbers from 1 to 1e18",
        steps,
        "Pass the length of the run; np.round makes an array whole.",
    )
    try:
        indices, lengths = np.broadcast_arrays(indices, lengths)
    except ValueError:
        raise ValueError(
            f"{_CALLER}: learning_rate and steps must broadcast; got the shapes "
            f"{indices.shape} and {lengths.shape}. For all pairs pass "
            "learning_rate=rates[:, None]."
        ) from None
    return indices, lengths.astype(np.int64)


def _of_losses(losses: _Losses) -> list[str]:
    n, smoothness, gap, sigma, zeta = losses
    return [
        f"{n} workers start from one model, and all take part in every round"
        if n > 1
        else "there is 1 worker",
        f"each loss f_i is {smoothness:g}-smooth, and may be nonconvex",
        f"their mean f starts at most initial_gap = {gap:g} above its infimum",
        "gradients have independent, unbiased noise with E|noise|^2 <= sigma^2 = "
        f"{sigma**2:g}, summed over all parameters. theory.quadratic has a sigma per "
        "element, so pass problem.sigma * sqrt(problem.d)",
        f"the mean of |grad f_i - grad f|^2 is at most zeta^2 = {zeta**2:g} "
        "everywhere, which is never true of quadratics with unequal curvatures",
    ]


def _of_momenta(momenta: list[float]) -> list[str]:
    listed = " or ".join(f"{beta:g}" for beta in dict.fromkeys(momenta))
    return [f"it is chained with SGD of momentum {listed}"] if any(momenta) else []


def _of_code(proofs: list[_Proofs]) -> list[str]:
    lines = [
        "arithmetic is exact, and coefficients that agree to "
        f"{splitting.ROUNDING:g} are equal"
    ]
    steps = (step for each in proofs for step in each.code.method.prefix)
    has_coin = any(len(step.probabilities) > 1 for step in steps)
    if has_coin or any(len(each.code.method.cycle) > 1 for each in proofs):
        lines += [
            "the mean is over all steps, including local steps. A mean over rounds, as "
            "of a server's model, can be above the bound"
        ]
    if has_coin:
        lines += ["the bound holds in the mean over fresh coins that all workers share"]
    if any(each.code.has_second_gradient for each in proofs):
        lines += ["it takes a second gradient, so the constants need sigma = 0"]
    if any(each.needs_float64 for each in proofs):
        lines += [NEEDS_FLOAT64]
    return lines
