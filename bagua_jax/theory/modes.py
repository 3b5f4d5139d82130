r"""Exact behaviour of linear algorithms on quadratics, mode by mode.

Let all workers have the curvature h: :math:`f_i(x) = \tfrac h2 \|x - b_i\|^2`. An
eigenvector of the mixing matrix W is a *mode*. The coefficients of all workers' states
in one mode do not depend on the other modes:

.. math::
    s_{t+1} = A s_t + N u_t + c\,\varepsilon_t,\qquad x_t = e_1^\top s_t,\qquad
    z_t = r^\top s_t + \rho^\top u_t

Here s is the algorithm's state in the mode, and its first entry x is the model. The
input u is the gradient minus h x. It consists of the noise and of -h b_k, where b_k is
the coefficient of the targets b_i in mode k. z is the value that is compressed, and
:math:`\varepsilon` is its compression error. :class:`Modes` holds A, N, c, r and rho.
Each algorithm below is written as its step function; the matrices are computed by
applying it to unit vectors. The poles of a mode are the eigenvalues of A, that is, the
roots of its characteristic polynomial.

Arguments that many functions share:

- ``n``: number of workers, for algorithms that average over all workers;
  ``eigenvalues``: for gossip, the eigenvalues of W, starting with that of the mean
  mode;
- ``curvature``: h;
- ``learning_rate``: gamma of SGD; ``momentum``: its heavy-ball momentum beta;
- ``message``: the compressor; ``common``: whether all workers draw the same mask;
- ``local_steps``: H, steps between two averages.

The functions have the names of the algorithms in ``bagua_jax.algorithms``, and model
them in combination with SGD, step for step.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.theory.compression import EXACT, Message

__all__ = [
    "Form",
    "Modes",
    "acco",
    "async_model_average",
    "choco_sgd",
    "compressed_mean",
    "d2",
    "decentralized",
    "deep_squeeze",
    "delayed_choco",
    "delayed_gradients",
    "diana",
    "diloco",
    "ef21",
    "ef21_sgdm",
    "exact_diffusion",
    "frozen_adam",
    "gradient_allreduce",
    "gradient_tracking",
    "in_sequence",
    "largest_stable",
    "local_sgd",
    "local_sgd_fixed_point",
    "low_precision_decentralized",
    "noloco",
    "quantized_gossip",
    "scaffnew",
    "slowmo",
]
__dir__ = __all__.copy  # tab completion shows public names only

Form = np.ndarray
"""A variable of a step function, stored as the coefficients of a linear function.

The shape is [modes, states + noises + 1]: one coefficient for each state variable, each
noise input, and the compression error. Adding or scaling these arrays adds or scales
the variables.
"""

# A step is stable if the modulus of every pole is below 1 by at least this margin.
_STABILITY_MARGIN = 1e-12


class Modes(NamedTuple):
    """The linear systems of all modes; the mean is the first mode.

    The module docstring defines A, N, c, r and rho. In the shapes, m is the number of
    modes and b is the number of state variables.

    Attributes:
        transition: A [m, b, b]; unreachable parts of the state are projected out.
        noise: N [m, b, p], for the p independent gradients of a transition.
        start: [m, b], the initial state for x_0 = 1.
        answer: c [m, b], the effect of a compression error.
        argument: r [m, b], the part of the state that is compressed.
        argument_noise: rho [m, p], the part of the noise that is compressed.
        message: the model of the compressor.
        common: whether all workers draw the same mask.
        curvature: h.
        steps: optimizer steps per transition: H for local methods, otherwise 1.
    """

    transition: np.ndarray
    noise: np.ndarray
    start: np.ndarray
    answer: np.ndarray
    argument: np.ndarray
    argument_noise: np.ndarray
    message: Message
    common: bool
    curvature: float
    steps: int

    @property
    def drive(self) -> np.ndarray:
        """Effect of a constant gradient offset u = 1 on the next state, [m, b]."""
        return self.noise.sum(-1)

    @property
    def poles(self) -> np.ndarray:
        """Eigenvalues of each mode's transition, [m, b], the largest modulus first."""
        found = np.linalg.eigvals(self.transition)
        order = np.argsort(-np.abs(found), axis=1, kind="stable")
        return np.take_along_axis(found, order, axis=1)

    @property
    def polynomials(self) -> np.ndarray:
        """Characteristic polynomial of each mode, [m, b + 1], highest power first."""
        return np.stack([np.poly(a) for a in self.transition])

    @property
    def rate(self) -> float:
        """Factor by which a step shrinks the expected state's distance to its limit."""
        return float(np.abs(self.poles).max(initial=0.0)) ** (1 / self.steps)

    @property
    def stable(self) -> bool:
        """Whether the expected state converges."""
        return float(np.abs(self.poles).max(initial=0.0)) < 1 - _STABILITY_MARGIN

    def select(self, which: Any) -> "Modes":
        """Select some modes; ``slice(1, None)`` selects all but the mean."""
        return self._replace(
            transition=self.transition[which],
            noise=self.noise[which],
            start=self.start[which],
            answer=self.answer[which],
            argument=self.argument[which],
            argument_noise=self.argument_noise[which],
        )

    def without_mean(self) -> "Modes":
        """Project out the conserved mean, that is, the pole at 1 of mode 0.

        Raises:
            ValueError: if the mean is not conserved, for example because gradients
                change it; or if the mean is compressed, so that errors depend on it.
        """
        a, b = self.transition[0], self.transition.shape[-1]
        values, right = np.linalg.eig(a)
        k = int(np.argmin(np.abs(values - 1)))
        left = np.linalg.inv(right)[k]
        sent = self.argument[0] @ right[:, k]
        if abs(values[k] - 1) > 1e-9 or abs(sent) > 1e-9:
            raise ValueError(
                "without_mean: the mean is not conserved, or compression errors depend "
                f"on it; the poles of mode 0 are {values.round(6).tolist()}. Set the "
                "curvature to 0."
            )
        projector = np.eye(b) - np.outer(right[:, k], left)

        def with_mode_0(stack, value):
            return np.concatenate([value[None], stack[1:]])

        return self._replace(
            transition=with_mode_0(self.transition, a @ projector),
            noise=with_mode_0(self.noise, projector @ self.noise[0]),
            start=with_mode_0(self.start, projector @ self.start[0]),
            answer=with_mode_0(self.answer, projector @ self.answer[0]),
            argument=with_mode_0(self.argument, self.argument[0] @ projector),
        )

    def fixed_point(self, offsets: np.ndarray) -> np.ndarray:
        """Return the expected state in the limit, [m, b, ...].

        Args:
            offsets: b_k [m, ...], the workers' targets in the basis of the modes.
        """
        offsets = np.asarray(offsets)
        identity = np.eye(self.transition.shape[-1])
        unit = np.linalg.solve(identity - self.transition, self.drive[..., None])[
            ..., 0
        ]
        shape = unit.shape + (1,) * (offsets.ndim - 1)
        return unit.reshape(shape) * (-self.curvature * offsets)[:, None]

    @property
    def bias(self) -> np.ndarray:
        """Fixed point of the model in each mode, [m], if the mode's target is 1.

        In mode 0, a value of 1 means that the mean model converges to the optimum. In
        the other modes, 0 means that differences between the workers' targets cause no
        bias.
        """
        return self.fixed_point(np.ones(len(self.transition)))[:, 0]

    @property
    def variance(self) -> np.ndarray:
        """Steady variance of x in each mode, [m], for noise of variance 1.

        It does not include compression errors; see :mod:`bagua_jax.theory.moments`. The
        variance of the mean model is that of mode 0, divided by n.
        """
        source = self.noise @ np.swapaxes(self.noise.conj(), -1, -2)
        return np.real(solve_stein(self.transition, source)[:, 0, 0])


def in_sequence(steps: Sequence[Modes]) -> Modes:
    """Join uncompressed steps with the same modes and states into one transition.

    Example:
        >>> steps = [decentralized([1.0, w], 1.0, 0.25) for w in (0.75, 0.5)]
        >>> in_sequence(steps).poles[:, 0].real.tolist()
        [0.5625, 0.125]
    """
    transition, noise = steps[0].transition, steps[0].noise
    for step in steps[1:]:
        transition = step.transition @ transition
        noise = np.concatenate([step.transition @ noise, step.noise], -1)
    return steps[0]._replace(
        transition=transition,
        noise=noise,
        argument_noise=np.zeros(noise[:, 0].shape),
        steps=sum(step.steps for step in steps),
    )


def solve_stein(a: np.ndarray, source: np.ndarray, z: float = 1.0) -> np.ndarray:
    r"""Solve :math:`z S - A S A^* = Q` for S, with A = ``a`` and Q = ``source``.

    All matrices are stacks of shape [m, b, b].
    """
    m, b, _ = a.shape
    kron = (a[:, :, None, :, None] * a.conj()[:, None, :, None, :]).reshape(
        m, b * b, b * b
    )
    right = source.reshape(m, b * b, 1)
    return np.linalg.solve(z * np.eye(b * b) - kron, right).reshape(m, b, b)


# --- from a step function to matrices -------------------------------------------------


class _StepOps:
    """The linear operations that a step function may use."""

    def __init__(self, eigenvalues, curvature, learning_rate, momentum, compressor):
        self.eigenvalues = np.atleast_1d(np.asarray(eigenvalues))[:, None]
        self.is_mean = np.arange(len(self.eigenvalues))[:, None] == 0
        self.curvature, self.learning_rate = curvature, learning_rate
        self.momentum, self.message = momentum, compressor
        self.noises: list[Form] = []
        self.error: Form = np.zeros(1)
        self.argument: Form | None = None
        self.num_gradients = 0

    def gradient(self, x: Form) -> Form:
        """Return curvature * x plus a noise input that is independent in each call."""
        self.num_gradients += 1
        return self.curvature * x + self.noises[self.num_gradients - 1]

    def adapt(self, x: Form, velocity: Form) -> tuple[Form, Form]:
        """Take a step of SGD with heavy-ball momentum."""
        velocity = self.momentum * velocity + self.gradient(x)
        return x - self.learning_rate * velocity, velocity

    def descend(self, x: Form, steps: int) -> Form:
        """Take steps of gradient descent, without momentum."""
        for _ in range(steps):
            x = x - self.learning_rate * self.gradient(x)
        return x

    def mix(self, x: Form) -> Form:
        """Average with neighbours, which multiplies each mode by its eigenvalue."""
        return self.eigenvalues * x

    def mean(self, x: Form) -> Form:
        """Average over all workers: x in the mode of the mean, 0 in the others."""
        return np.where(self.is_mean, x, 0)

    def compress(self, z: Form) -> Form:
        """Return the compressed z: its expected value plus the compression error."""
        self.argument = z
        return self.message.kept * z + self.error


def _linearize(
    step: Callable[..., tuple[Form, ...]],
    start: tuple[float, ...],
    eigenvalues: Any,
    curvature: float,
    learning_rate: float,
    *,
    momentum: float = 0.0,
    message: Message = EXACT,
    common: bool = False,
    steps: int = 1,
) -> Modes:
    """Compute the matrices of a step function from its values at unit vectors.

    ``eigenvalues`` may also be an integer, the number of workers. All workers then
    start from equal parameters. ``step`` must compute exactly ``steps`` gradients.
    """
    equal = isinstance(eigenvalues, int)
    eigenvalues = np.eye(eigenvalues)[0] if equal else eigenvalues
    ops = _StepOps(eigenvalues, curvature, learning_rate, momentum, message)
    m, b, p = len(ops.eigenvalues), len(start), steps
    units = np.broadcast_to(np.eye(b + p + 1)[:, None], (b + p + 1, m, b + p + 1))
    ops.noises, ops.error = list(units[b : b + p]), units[-1]
    after = np.stack(step(ops, *units[:b]), axis=1)  # [m, b, b + p + 1]
    argument = np.zeros((m, b + p + 1)) if ops.argument is None else ops.argument
    assert ops.num_gradients == steps
    starts = np.ones((m, 1)) * start * (ops.is_mean if equal else 1)
    a, noise, answer = after[..., :b], after[..., b : b + p], after[..., -1]

    # Drop states that are never read, such as the velocity without momentum. Project
    # out states that are never reached, such as conserved parts that start at zero.
    read = np.abs(a).sum((0, 1)) + np.abs(argument[:, :b]).sum(0) > 0
    read[0] = True
    a, noise = a[:, read][:, :, read], noise[:, read]
    answer, starts = answer[:, read], starts[:, read]
    reached = _reachable_projector(
        a, np.concatenate([starts[..., None], noise, answer[..., None]], -1)
    )
    return Modes(
        transition=a @ reached,
        noise=noise,
        start=starts,
        answer=answer,
        argument=argument[:, :b][:, read],
        argument_noise=argument[:, b : b + p],
        message=message,
        common=common,
        curvature=curvature,
        steps=steps,
    )


def _reachable_projector(a: np.ndarray, inputs: np.ndarray) -> np.ndarray:
    """Return the orthogonal projector [m, b, b] on the reachable states.

    Directions below 1e-7 are treated as zero, because they are rounding noise.
    """

    def normalize(columns, least=1e-7):
        length = np.linalg.norm(columns, axis=-2, keepdims=True)
        small = length <= least
        return np.where(small, 0, columns / np.where(small, 1, length))

    powers = [normalize(inputs, 0.0)]
    for _ in range(a.shape[-1] - 1):
        powers.append(normalize(a @ powers[-1]))
    left, size, _ = np.linalg.svd(np.concatenate(powers, -1), full_matrices=False)
    left = left * (size > 1e-6 * size[:, :1])[:, None]
    return left @ np.swapaxes(left.conj(), -1, -2)


def largest_stable(is_stable: Callable[[float], bool], upper: float) -> float:
    """Return the stability threshold: the smallest unstable value of a parameter.

    Args:
        is_stable: a function of the parameter.
        upper: a value that is certainly too large.

    Returns:
        The threshold, to a relative accuracy of 1e-11; infinite if even ``upper`` is
        stable, 0 if everything down to 1e-4 ``upper`` is unstable.

    Example:
        >>> round(largest_stable(lambda a: abs(1 - a) < 1, 10.0), 9)
        2.0
    """
    low = 0.0
    for high in upper * np.append(np.geomspace(1e-4, 0.1, 13), np.linspace(0.1, 1, 46)):
        if not is_stable(float(high)):
            break
        low = float(high)
    else:
        return math.inf
    high = float(high)
    while low and high - low > 1e-12 * high:
        middle = (low + high) / 2
        low, high = (middle, high) if is_stable(middle) else (low, middle)
        if middle in (low, high) and (low + high) / 2 == middle:
            break
    return high if low else 0.0


# --- gradient side: parameters are equal on all workers -------------------------------


def gradient_allreduce(
    n: int, curvature: float, learning_rate: float, *, momentum: float = 0.0
) -> Modes:
    """Model SGD on the mean gradient, with heavy-ball momentum.

    Example:
        >>> heavy_ball = gradient_allreduce(2, 1.0, 0.5, momentum=0.25)
        >>> heavy_ball.polynomials[0].round(6).tolist()  # z^2 - (1 + beta - a) z + beta
        [1.0, -0.75, 0.25]
    """

    def step(ops, x, velocity):
        velocity = momentum * velocity + ops.mean(ops.gradient(x))
        return x - learning_rate * velocity, velocity

    return _linearize(step, (1, 0), n, curvature, learning_rate)


def compressed_mean(
    n: int,
    curvature: float,
    learning_rate: float,
    *,
    message: Message = EXACT,
    error_feedback: bool = False,
    common: bool = False,
    momentum: float = 0.0,
) -> Modes:
    """Model the mean of compressed gradients, with optional error feedback.

    ``error_feedback``: whether workers add the compression error to the next gradient.
    """

    def step(ops, x, velocity, error):
        corrected = ops.gradient(x) + error if error_feedback else ops.gradient(x)
        sent = ops.compress(corrected)
        velocity = momentum * velocity + ops.mean(sent)
        x = x - learning_rate * velocity
        return x, velocity, corrected - sent

    return _linearize(
        step, (1, 0, 0), n, curvature, learning_rate, message=message, common=common
    )


def diana(
    n: int,
    curvature: float,
    learning_rate: float,
    *,
    message: Message,
    alpha: float | None = None,
    common: bool = False,
    momentum: float = 0.0,
) -> Modes:
    """Model DIANA: workers send compressed differences between gradients and shifts.

    ``alpha`` is the step size with which the shifts are updated. ``None`` means
    1/(1 + omega), where omega is ``message.variance``.
    """
    rate = 1 / (1 + message.variance) if alpha is None else alpha

    def step(ops, x, velocity, shift):
        sent = ops.compress(ops.gradient(x) - shift)
        velocity = momentum * velocity + ops.mean(shift + sent)
        return x - learning_rate * velocity, velocity, shift + rate * sent

    return _linearize(
        step, (1, 0, 0), n, curvature, learning_rate, message=message, common=common
    )


def ef21(
    n: int,
    curvature: float,
    learning_rate: float,
    *,
    message: Message,
    common: bool = False,
    momentum: float = 0.0,
) -> Modes:
    """Model EF21: estimates of the gradients, updated by compressed differences."""
    return diana(
        n,
        curvature,
        learning_rate,
        message=message,
        alpha=1.0,
        common=common,
        momentum=momentum,
    )


def ef21_sgdm(
    n: int,
    curvature: float,
    learning_rate: float,
    *,
    message: Message,
    averaging: float = 0.9,
    common: bool = False,
    momentum: float = 0.0,
) -> Modes:
    """Model EF21-SGDM: EF21 on the workers' momenta instead of their gradients.

    ``averaging`` is the decay factor of the workers' momenta.
    """

    def step(ops, x, velocity, tracker, average):
        average = averaging * average + (1 - averaging) * ops.gradient(x)
        tracker = tracker + ops.compress(average - tracker)
        velocity = momentum * velocity + ops.mean(tracker)
        return x - learning_rate * velocity, velocity, tracker, average

    return _linearize(
        step, (1, 0, 0, 0), n, curvature, learning_rate, message=message, common=common
    )


def delayed_gradients(
    n: int,
    curvature: float,
    learning_rate: float,
    *,
    staleness: int,
    momentum: float = 0.0,
) -> Modes:
    """Model SGD on the mean gradient from ``staleness`` steps ago.

    Example:
        >>> np.abs(delayed_gradients(2, 1.0, 0.25, staleness=1).poles[0]).round(6)
        array([0.5, 0.5])
    """

    def step(ops, x, velocity, *pending):
        due, *pending = (*pending, ops.mean(ops.gradient(x)))
        velocity = momentum * velocity + due
        return x - learning_rate * velocity, velocity, *pending

    start = (1, 0) + (0,) * staleness
    return _linearize(step, start, n, curvature, learning_rate)


def frozen_adam(
    n: int, curvature: float, learning_rate: float, *, second_moment: float, b1: float
) -> Modes:
    """Model 1-bit Adam and its variants after warm-up, without compression.

    ``second_moment`` is Adam's frozen second moment of the modelled element; the step
    is divided by its square root. ``b1`` is the decay factor of the momentum.
    """

    def step(ops, x, momentum):
        momentum = b1 * momentum + (1 - b1) * ops.mean(ops.gradient(x))
        return x - learning_rate / math.sqrt(second_moment) * momentum, momentum

    return _linearize(step, (1, 0), n, curvature, learning_rate)


# --- weight side: gossip --------------------------------------------------------------


def decentralized(
    eigenvalues: Any,
    curvature: float,
    learning_rate: float,
    *,
    combine: str = "before",
    momentum: float = 0.0,
) -> Modes:
    """Model D-PSGD: ``"before"`` mixes before the local step, ``"after"`` after it.

    Example:
        >>> decentralized([1.0, 0.5], 1.0, 0.25).poles[:, 0].real.tolist()  # lambda - a
        [0.75, 0.25]
    """

    def step(ops, x, velocity):
        adapted, velocity = ops.adapt(x, velocity)
        if combine == "before":
            return ops.mix(x) + (adapted - x), velocity
        return ops.mix(adapted), velocity

    return _linearize(
        step, (1, 0), eigenvalues, curvature, learning_rate, momentum=momentum
    )


def d2(
    eigenvalues: Any, curvature: float, learning_rate: float, *, momentum: float = 0.0
) -> Modes:
    """Model D2, which mixes the extrapolated models with W.

    Example:
        >>> d2([1.0, 0.5], 1.0, 0.5).polynomials[1].round(6).tolist()
        [1.0, -0.75, 0.25]
    """

    def step(ops, x, velocity, old):
        adapted, velocity = ops.adapt(x, velocity)
        return ops.mix(adapted + x - old), velocity, adapted

    return _linearize(
        step, (1, 0, 1), eigenvalues, curvature, learning_rate, momentum=momentum
    )


def exact_diffusion(
    eigenvalues: Any, curvature: float, learning_rate: float, *, momentum: float = 0.0
) -> Modes:
    """Model exact diffusion: D2 on (I + W)/2."""
    lazy = (1 + np.asarray(eigenvalues)) / 2
    return d2(lazy, curvature, learning_rate, momentum=momentum)


def gradient_tracking(
    eigenvalues: Any, curvature: float, learning_rate: float, *, combine: str = "after"
) -> Modes:
    r"""Model gradient tracking, with mixing after or before the local step.

    Let x be the models, g their gradients, and y the tracked gradients, which start as
    g. With ``combine="after"`` a step is :math:`x' = W (x - \gamma y)`, and with
    ``"before"`` it is :math:`x' = W x - \gamma y`. In both cases
    :math:`y' = W y + g' - g`.
    """

    # The state holds lead = tracker - gradient, so that each gradient is computed once.
    def step(ops, x, lead):
        gradient = ops.gradient(x)
        tracker = lead + gradient
        if combine == "before":
            x = ops.mix(x) - learning_rate * tracker
        else:
            x = ops.mix(x - learning_rate * tracker)
        return x, ops.mix(tracker) - gradient

    return _linearize(step, (1, 0), eigenvalues, curvature, learning_rate)


def low_precision_decentralized(
    eigenvalues: Any,
    curvature: float,
    learning_rate: float,
    *,
    message: Message = EXACT,
    momentum: float = 0.0,
) -> Modes:
    """Model DCD-PSGD: workers send the compressed difference to their last model."""

    def step(ops, x, velocity):
        adapted, velocity = ops.adapt(x, velocity)
        return x + ops.compress(adapted + ops.mix(x) - 2 * x), velocity

    return _linearize(
        step,
        (1, 0),
        eigenvalues,
        curvature,
        learning_rate,
        momentum=momentum,
        message=message,
    )


def choco_sgd(
    eigenvalues: Any,
    curvature: float,
    learning_rate: float,
    *,
    consensus_step_size: float,
    message: Message = EXACT,
    momentum: float = 0.0,
) -> Modes:
    """Model CHOCO-SGD: workers gossip with compressed public copies of their models.

    ``consensus_step_size`` is the step size of the gossip, gamma_c.
    """
    return delayed_choco(
        eigenvalues,
        curvature,
        learning_rate,
        consensus_step_size=consensus_step_size,
        staleness=0,
        message=message,
        momentum=momentum,
    )


def delayed_choco(
    eigenvalues: Any,
    curvature: float,
    learning_rate: float,
    *,
    consensus_step_size: float,
    staleness: int = 1,
    message: Message = EXACT,
    momentum: float = 0.0,
) -> Modes:
    """Model CHOCO-SGD with a consensus step on delayed public copies.

    The copies are ``staleness`` steps old. ``consensus_step_size`` is the step size of
    the gossip, gamma_c.
    """

    def step(ops, x, velocity, public, *known):
        x, velocity = ops.adapt(x, velocity)
        public = public + ops.compress(x - public)
        arrived, *known = (*known, public)
        x = x + consensus_step_size * (ops.mix(arrived) - arrived)
        return x, velocity, public, *known

    return _linearize(
        step,
        (1, 0, 0) + (0,) * staleness,
        eigenvalues,
        curvature,
        learning_rate,
        momentum=momentum,
        message=message,
    )


def deep_squeeze(
    eigenvalues: Any,
    curvature: float,
    learning_rate: float,
    *,
    consensus_step_size: float,
    message: Message = EXACT,
    momentum: float = 0.0,
) -> Modes:
    """Model DeepSqueeze: gossip of compressed models with error feedback.

    ``consensus_step_size`` is the step size of the gossip, eta.
    """

    def step(ops, x, velocity, error):
        x, velocity = ops.adapt(x, velocity)
        corrected = x + error
        sent = ops.compress(corrected)
        return (
            x + consensus_step_size * (ops.mix(sent) - sent),
            velocity,
            corrected - sent,
        )

    return _linearize(
        step,
        (1, 0, 0),
        eigenvalues,
        curvature,
        learning_rate,
        momentum=momentum,
        message=message,
    )


def quantized_gossip(eigenvalues: Any) -> Modes:
    """Model gossip of models with an additive error e: x' = W (x + e).

    In the returned modes, the noise input stands for e and may have any variance. The
    mean does a random walk.
    """

    def step(ops, x):
        return (ops.mix(x + ops.gradient(x)),)

    return _linearize(step, (1,), eigenvalues, 0.0, 1.0)


def acco(n: int, curvature: float, learning_rate: float) -> Modes:
    r"""Model ACCO with SGD; a transition is two steps, from one estimate to the next.

    Let :math:`a = \gamma h`, the learning rate times the curvature. The characteristic
    polynomial is :math:`z^2 - (1 - \tfrac32 a) z + \tfrac12 a (a - 1)`. Its roots are
    inside the unit circle for a < 2. So ACCO is stable for the same learning rates as
    SGD, although every message is delayed.

    Example:
        >>> round(largest_stable(lambda a: acco(2, 1.0, a).stable, 10.0), 6)
        2.0
    """

    def step(ops, estimate, committed):
        first, second = ops.mean(ops.gradient(estimate)), ops.gradient(committed)
        half = learning_rate / 2
        return (
            committed - learning_rate * first,
            committed - half * (first + ops.mean(second)),
        )

    return _linearize(step, (1, 1), n, curvature, learning_rate, steps=2)


# --- weight side: local steps; a transition covers a whole period ---------------------


def local_sgd(
    n: int, curvature: float, learning_rate: float, *, local_steps: int
) -> Modes:
    """Model local SGD, from one average to the next."""

    def period(ops, x):
        return (ops.mean(ops.descend(x, local_steps)),)

    return _linearize(period, (1,), n, curvature, learning_rate, steps=local_steps)


def async_model_average(
    n: int,
    curvature: float,
    learning_rate: float,
    *,
    local_steps: int,
    staleness: int = 0,
) -> Modes:
    """Model averaging with a delayed mean, from one snapshot to the next.

    ``staleness``: steps between a snapshot and its use, at most ``local_steps``.
    """

    def one_period(ops, x, correction):
        for step in range(1, local_steps + 1):
            x = x - learning_rate * ops.gradient(x)
            if step == staleness:
                x = x + correction
        return (x, ops.mean(x) - x) if staleness else (ops.mean(x), correction)

    return _linearize(
        one_period, (1, 0), n, curvature, learning_rate, steps=local_steps
    )


def slowmo(
    n: int,
    curvature: float,
    learning_rate: float,
    *,
    local_steps: int,
    outer_momentum: float,
    outer_learning_rate: float = 1.0,
) -> Modes:
    r"""Model SlowMo, from one slow step to the next.

    Its characteristic polynomial is :math:`z^2 - (1 + \beta - \alpha s) z + \beta`,
    where alpha is ``outer_learning_rate`` and beta is ``outer_momentum``.
    :math:`s = 1 - (1 - \gamma h)^H` is the fraction of the error that H local steps
    remove.
    """
    unit = learning_rate or 1.0  # of the velocity; it cancels in the model

    def period(ops, anchor, velocity):
        x = ops.mean(ops.descend(anchor, local_steps))
        velocity = outer_momentum * velocity + (anchor - x) / unit
        return anchor - outer_learning_rate * unit * velocity, velocity

    return _linearize(period, (1, 0), n, curvature, learning_rate, steps=local_steps)


def diloco(
    n: int,
    curvature: float,
    learning_rate: float,
    *,
    local_steps: int,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
) -> Modes:
    r"""Model DiLoCo with SGD as inner optimizer, from one outer step to the next.

    Its characteristic polynomial is
    :math:`z^2 - (1 + \beta) (1 - \eta s) z + \beta (1 - \eta s)`, where eta is
    ``outer_learning_rate`` and beta is ``outer_momentum``.
    :math:`s = 1 - (1 - \gamma h)^H` is the fraction of the error that H local steps
    remove.
    """

    def period(ops, anchor, velocity):
        gradient = ops.mean(anchor - ops.descend(anchor, local_steps))
        velocity = outer_momentum * velocity + gradient
        anchor = anchor - outer_learning_rate * (gradient + outer_momentum * velocity)
        return anchor, velocity

    return _linearize(period, (1, 0), n, curvature, learning_rate, steps=local_steps)


def scaffnew(
    n: int, curvature: float, learning_rate: float, *, local_steps: int
) -> Modes:
    r"""Model Scaffnew with a fixed period, from one average to the next.

    Each period of H local steps multiplies the error of the corrections by
    :math:`1 - s/(\gamma h H)`. Here :math:`s = 1 - (1 - \gamma h)^H`, gamma is the
    learning rate, and h is the curvature.
    """

    def period(ops, x, correction):
        for _ in range(local_steps):
            x = x - learning_rate * ops.gradient(x) + correction
        mean = ops.mean(x)
        return mean, correction + (mean - x) / local_steps

    return _linearize(period, (1, 0), n, curvature, learning_rate, steps=local_steps)


def noloco(
    eigenvalues: Any,
    curvature: float,
    learning_rate: float,
    *,
    local_steps: int,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.5,
) -> Modes:
    r"""Model NoLoCo on a fixed graph with SGD inside, from one outer step to the next.

    In the mode with eigenvalue lambda, its characteristic polynomial is
    :math:`z^2 - (1 + \alpha - \beta (1 - \lambda (1 - s))) z + \alpha`, where alpha is
    ``outer_momentum`` and beta is ``outer_learning_rate``.
    :math:`s = 1 - (1 - \gamma h)^H` is the fraction of the error that H local steps
    remove.
    """

    def period(ops, anchor, velocity):
        mixed = ops.mix(ops.descend(anchor, local_steps))
        velocity = outer_momentum * velocity + outer_learning_rate * (mixed - anchor)
        return anchor + velocity, velocity

    return _linearize(
        period, (1, 0), eigenvalues, curvature, learning_rate, steps=local_steps
    )


def local_sgd_fixed_point(
    curvature: np.ndarray, target: np.ndarray, learning_rate: float, local_steps: int
) -> np.ndarray:
    r"""Return the fixed point of local SGD if workers also differ in curvature.

    The fixed point is :math:`\sum_i q_i b_i / \sum_i q_i`, with
    :math:`q_i = 1 - (1 - \gamma h_i)^H`. It is the optimum if H = 1 or all curvatures
    are equal. For large H it approaches the mean of the targets.

    Args:
        curvature: h [n, d].
        target: b [n, d].
        learning_rate: gamma.
        local_steps: H.

    Returns:
        [d].
    """
    q = 1 - (1 - learning_rate * curvature) ** local_steps
    return (q * target).sum(0) / q.sum(0)
