"""Bounds from the literature on the error of algorithms, each with its assumptions.

A bound holds for every problem of a class, and a single problem may behave much better.
For exact values on quadratics see :mod:`bagua_jax.theory.modes` and
:mod:`bagua_jax.theory.moments`. Every function returns a :class:`Bound`. If its
``confirmed`` is false, we recalled the constant from memory: do not cite it as the
paper's.

Arguments that many functions share: ``learning_rate`` gamma; ``smoothness`` L;
``strong_convexity`` mu; ``n`` workers; ``steps`` T; ``omega`` and ``delta`` of a
compressor (:class:`bagua_jax.theory.compression.Constants`); ``gap`` and ``farthest``
of a :class:`bagua_jax.theory.mixing.Spectrum`.
"""

import math
from typing import NamedTuple

__all__ = [
    "Bound",
    "choco_consensus_step",
    "choco_energy_rate",
    "d2_smallest_eigenvalue",
    "dcd_largest_error",
    "diana_learning_rate",
    "diana_rate",
    "ecd_error_variance",
    "ef21_constants",
    "ef21_learning_rate",
    "ef21_rate",
    "ef_sgd_rate",
    "gradient_descent_rate",
    "marina_learning_rate",
    "parallel_sgd_error",
    "qsgd_floor",
    "qsgd_omega",
]
__dir__ = __all__.copy  # tab completion shows public names only


class Bound(NamedTuple):
    """A bound from the literature.

    Attributes:
        value: the number.
        statement: the quantity that it bounds.
        assumptions: conditions on the problem.
        source: the paper.
        confirmed: whether the constant is derived here or was read in the paper;
            otherwise it is recalled from memory.
        up_to_constant: whether it is only an order of growth, without its constant.
    """

    value: float
    statement: str
    assumptions: str
    source: str
    confirmed: bool
    up_to_constant: bool = False

    def __str__(self) -> str:
        """Return the bound with its assumptions, source and any caveats."""
        order = ", up to a constant" if self.up_to_constant else ""
        doubt = "" if self.confirmed else "; recalled from memory, unconfirmed"
        return (
            f"{self.statement}: {self.value:.6g}{order} (bound, if {self.assumptions}; "
            f"{self.source}{doubt})"
        )


# --- synchronous ----------------------------------------------------------------------


def gradient_descent_rate(
    learning_rate: float, smoothness: float, strong_convexity: float
) -> Bound:
    r"""Return the factor by which a gradient step shrinks :math:`\|x - x^\star\|`.

    It is :math:`\max(|1 - \gamma \mu|, |1 - \gamma L|)`, and some quadratics reach it.

    Example:
        >>> gradient_descent_rate(0.5, 1.0, 0.5).value
        0.75
    """
    value = max(
        abs(1 - learning_rate * strong_convexity), abs(1 - learning_rate * smoothness)
    )
    return Bound(
        value,
        "|x+ - x*| / |x - x*|",
        "f is L-smooth and mu-strongly convex, gradients are exact",
        "elementary: the gradient is between mu and L times the distance",
        confirmed=True,
    )


def parallel_sgd_error(
    steps: int,
    n: int,
    learning_rate: float,
    strong_convexity: float,
    noise: float,
    start: float,
) -> Bound:
    r"""Bound :math:`E\|x_T - x^\star\|^2` of SGD on the mean of n noisy gradients.

    :math:`(1 - \gamma \mu)^T \|x_0 - x^\star\|^2 + \gamma \sigma^2 / (n \mu)`.

    ``noise`` is sigma^2, the variance of a worker's gradient summed over elements.
    ``start`` is the squared distance to the optimum at the start.

    Example:
        >>> round(parallel_sgd_error(3, 5, 0.1, 2.0, 7.0, 4.0).value, 4)
        2.118
    """
    value = (1 - learning_rate * strong_convexity) ** steps * start
    value += learning_rate * noise / (n * strong_convexity)
    return Bound(
        value,
        "E|x_T - x*|^2",
        "f is L-smooth and mu-strongly convex, gamma <= 1/L, noise is unbiased and "
        "independent with bounded variance",
        "elementary: one step contracts by 1 - gamma mu and adds gamma^2 sigma^2 / n",
        confirmed=True,
    )


# --- compressed gradients -------------------------------------------------------------


def qsgd_omega(d: int, levels: int) -> Bound:
    r"""Bound QSGD's relative variance with the L2 norm: min(d/s^2, sqrt(d)/s).

    The sharp constant is ``compressors.qsgd(levels).facts.omega(d)``.

    Here d is the number of elements, and s is ``levels``.

    Example:
        >>> round(qsgd_omega(100, 4).value, 4)
        2.5
        >>> round(qsgd_omega(100, 20).value, 4)
        0.25
    """
    return Bound(
        min(d / levels**2, math.sqrt(d) / levels),
        "E|C(x) - x|^2 / |x|^2",
        "L2 norm, s levels",
        "Alistarh et al., QSGD, 2017",
        confirmed=True,  # our derived sharp constant is below this bound
    )


def qsgd_floor(
    learning_rate: float,
    omega: float,
    n: int,
    heterogeneity: float,
    strong_convexity: float,
) -> Bound:
    r"""Bound the steady error due to unbiased compression, up to a constant.

    The bound is :math:`\gamma \omega \zeta^2 / (n \mu)`. ``heterogeneity`` is zeta^2,
    the mean squared norm of the workers' gradients at the optimum.

    Example:
        >>> round(qsgd_floor(0.1, 3.0, 8, 5.0, 0.5).value, 4)
        0.375
    """
    return Bound(
        learning_rate * omega * heterogeneity / (n * strong_convexity),
        "floor of E|x - x*|^2",
        "f_i convex and L-smooth, f mu-strongly convex, gamma of order "
        "1/(L (1 + omega/n)), exact gradients",
        "the order in several analyses of compressed gradient descent",
        confirmed=False,
        up_to_constant=True,
    )


def diana_learning_rate(smoothness: float, omega: float, n: int) -> Bound:
    r"""Return DIANA's learning rate: :math:`1/(L (1 + 6 \omega/n))`.

    Example:
        >>> round(diana_learning_rate(2.0, 6.0, 9).value, 4)
        0.1
    """
    return Bound(
        1 / (smoothness * (1 + 6 * omega / n)),
        "gamma at most",
        "f_i convex and L-smooth, f mu-strongly convex, alpha <= 1/(1 + omega)",
        "Mishchenko et al., DIANA, 2019, and later analyses",
        confirmed=False,
    )


def diana_rate(learning_rate: float, strong_convexity: float, alpha: float) -> Bound:
    r"""Bound DIANA's convergence factor: :math:`\max(1 - \gamma \mu, 1 - \alpha/2)`.

    ``alpha`` is the step size with which DIANA updates its shifts.

    Example:
        >>> round(diana_rate(0.2, 0.5, 0.6).value, 4)
        0.9
        >>> round(diana_rate(0.2, 0.5, 0.1).value, 4)
        0.95
    """
    return Bound(
        max(1 - learning_rate * strong_convexity, 1 - alpha / 2),
        "factor per step of a Lyapunov function of |x - x*|^2 and |h_i - h_i*|^2",
        "as diana_learning_rate, exact gradients",
        "Mishchenko et al., DIANA, 2019, and later analyses",
        confirmed=False,
    )


def marina_learning_rate(
    smoothness: float, omega: float, n: int, probability: float
) -> Bound:
    r"""Return MARINA's learning rate.

    :math:`1/(L (1 + \sqrt{(1 - p) \omega / (p n)}))`.

    ``probability``: p, the probability of a dense step.

    Example:
        >>> round(marina_learning_rate(2.0, 12.0, 3, 0.2).value, 4)
        0.1
    """
    root = math.sqrt((1 - probability) * omega / (probability * n))
    return Bound(
        1 / (smoothness * (1 + root)),
        "gamma at most",
        "f_i L-smooth, exact gradients; then mean |grad f|^2 <= 2 (f_0 - f*)/(gamma T)",
        "Gorbunov et al., MARINA, 2021",
        confirmed=False,
    )


def ef_sgd_rate(steps: int, n: int, delta: float, sigma: float) -> Bound:
    r"""Return the order of the mean squared gradient with error feedback.

    :math:`\sigma/\sqrt{n T} + (1/(\delta T))^{2/3}`.

    ``sigma``: standard deviation of a worker's gradient.

    Example:
        >>> round(ef_sgd_rate(400, 4, 0.02, 2.0).value, 4)
        0.3
    """
    return Bound(
        sigma / math.sqrt(n * steps) + (1 / (delta * steps)) ** (2 / 3),
        "mean of E|grad f|^2 over T steps",
        "f L-smooth, bounded second moments, step sizes tuned to T",
        "Stich and Karimireddy, error-feedback framework, 2019, and later analyses",
        confirmed=False,
        up_to_constant=True,
    )


def ef21_constants(delta: float) -> tuple[float, float]:
    r"""Return EF21's theta = 1 - sqrt(1 - delta) and beta = (1 - delta)/theta.

    Example:
        >>> [round(x, 4) for x in ef21_constants(0.36)]
        [0.2, 3.2]
    """
    theta = 1 - math.sqrt(1 - delta)
    return theta, (1 - delta) / theta


def ef21_learning_rate(
    delta: float,
    smoothness: float,
    mean_smoothness: float,
    strong_convexity: float | None = None,
) -> Bound:
    r"""Return EF21's learning rate.

    It is :math:`1/(L + \tilde L \sqrt{\beta/\theta})`, with theta and beta from
    :func:`ef21_constants`. If ``strong_convexity`` (mu) is given, it is the learning
    rate for linear convergence,
    :math:`\min\{1/(L + \tilde L \sqrt{2 \beta/\theta}), \theta/(2 \mu)\}`.

    ``mean_smoothness`` is :math:`\tilde L`, the root mean square of the workers'
    smoothness constants.

    Example:
        >>> round(ef21_learning_rate(0.36, 2.0, 4.5).value, 4)
        0.05
        >>> round(ef21_learning_rate(0.36, 2.0, 4.5, 0.5).value, 4)
        0.0364
        >>> round(ef21_learning_rate(0.36, 2.0, 2.0, 1.6).value, 4)
        0.0625
    """
    theta, beta = ef21_constants(delta)
    factor = 1 if strong_convexity is None else 2
    value = 1 / (smoothness + mean_smoothness * math.sqrt(factor * beta / theta))
    if strong_convexity is not None:
        value = min(value, theta / (2 * strong_convexity))
    return Bound(
        value,
        "gamma at most",
        "f_i smooth, exact gradients, C a deterministic or random contraction"
        + ("" if strong_convexity is None else ", f mu-PL"),
        "Richtarik et al., EF21, 2021",
        confirmed=False,
    )


def ef21_rate(learning_rate: float, strong_convexity: float) -> Bound:
    r"""Bound EF21's convergence factor per step: :math:`1 - \gamma \mu`.

    The factor applies to
    :math:`f - f^\star + \tfrac\gamma\theta \tfrac1n \sum_i \|g_i - \nabla f_i\|^2`,
    where :math:`g_i` is worker i's gradient estimate and theta is from
    :func:`ef21_constants`. If the compressor is deterministic, the bound holds in every
    step.

    Example:
        >>> round(ef21_rate(0.1, 0.5).value, 4)
        0.95
    """
    return Bound(
        1 - learning_rate * strong_convexity,
        "factor per step of f - f* + gamma/theta mean|g_i - grad f_i|^2",
        "as ef21_learning_rate with mu",
        "Richtarik et al., EF21, 2021",
        confirmed=False,
    )


# --- gossip ---------------------------------------------------------------------------


def d2_smallest_eigenvalue() -> Bound:
    """Return the limit for eigenvalues of W above which D2 is stable: -1/3.

    Example:
        >>> round(d2_smallest_eigenvalue().value, 4)
        -0.3333
    """
    return Bound(
        -1 / 3,
        "every eigenvalue of W above",
        "W symmetric and doubly stochastic",
        "Tang et al., D2, 2018; the limit of -1/(3 - 2 gamma h), derived",
        confirmed=True,
    )


def choco_consensus_step(gap: float, farthest: float, delta: float) -> Bound:
    r"""Return CHOCO's consensus step.

    :math:`\rho^2 \delta / (16 \rho + \rho^2 + 4 \beta^2 + 2 \rho \beta^2 - 8 \rho
    \delta)`, with the spectral gap rho and beta = ||I - W||.

    Example:
        >>> round(choco_consensus_step(0.5, 1.5, 0.8).value, 4)
        0.0123
    """
    below = 16 * gap + gap**2 + (4 + 2 * gap) * farthest**2 - 8 * gap * delta
    return Bound(
        gap**2 * delta / below,
        "consensus step with guaranteed convergence",
        "W symmetric and doubly stochastic, E|C(x) - x|^2 <= (1 - delta) |x|^2",
        "Koloskova et al., CHOCO, 2019",
        confirmed=False,
    )


def choco_energy_rate(gap: float, delta: float) -> Bound:
    r"""Bound the factor by which a CHOCO gossip step shrinks the squared errors.

    The bound is :math:`1 - \rho^2 \delta/82`, where rho is the spectral gap.

    Example:
        >>> round(choco_energy_rate(0.5, 0.82).value, 4)
        0.9975
    """
    return Bound(
        1 - gap**2 * delta / 82,
        "factor per step of E|x - mean|^2 + E|x - x_hat|^2",
        "as choco_consensus_step, with that consensus step and without gradients",
        "Koloskova et al., CHOCO, 2019",
        confirmed=False,
    )


def dcd_largest_error(gap: float, farthest: float) -> Bound:
    r"""Return the relative error sup ||C(z) - z||/||z|| up to which DCD converges.

    The relative error alpha must satisfy :math:`(1 - \rho)^2 - 4 \mu^2 \alpha^2 > 0`,
    that is, :math:`\alpha < (1 - \rho)/(2 \mu)`. Here :math:`1 - \rho` is ``gap`` and
    mu is ``farthest``. The exact threshold on vertex-transitive graphs is
    ``moments.ModeMoments(...).largest_variance()``.

    Example:
        >>> round(dcd_largest_error(0.6, 1.5).value, 4)
        0.2
    """
    return Bound(
        gap / (2 * farthest),
        "sup |C(z) - z| / |z| below",
        "W symmetric and doubly stochastic, C unbiased",
        "Tang et al., Communication Compression for Decentralized Training, 2018",
        confirmed=False,
    )


def ecd_error_variance(variance: float, t: int) -> Bound:
    r"""Bound the variance of ECD's estimates after step t by 4 v / t, for t >= 2.

    ``variance`` is v, the error variance of one element of a message. If all errors
    have this variance, the exact value is :math:`(2v/3)(2t - 1)/(t (t - 1))`, derived
    from the recursion. The paper states :math:`\tilde\sigma^2/t`, with a different
    definition.

    Example:
        >>> round(ecd_error_variance(3.0, 10).value, 4)
        1.2
    """
    return Bound(
        4 * variance / t,
        "E|estimate - model|^2 of an element",
        "unbiased errors of variance at most v, whatever is sent",
        "Tang et al., 2018; constant derived from the recursion",
        confirmed=True,
    )
