"""A rate for all smooth, strongly convex losses and all compressors of a class."""

import dataclasses
import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from bagua_jax._internal import arguments
from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory import _arguments
from bagua_jax.theory._proofs import certificate, period, reading, rounding
from bagua_jax.theory._proofs.lyapunov import Lyapunov
from bagua_jax.theory._proofs.period import Problems
from bagua_jax.theory._proofs.request import NEEDS_FLOAT64, Request, as_list

_CALLER = "worst_case"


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
            ``.names``, are the models, the state, and the gradients and the errors
            C(v) - v of the next step, each minus its value at the optimum. :math:`D_i`
            is the Bregman divergence of worker i's loss between its model and the
            optimum. From ``.first_step`` on, every ``.period`` steps multiply V by at
            most ``rate ** period``; with ``omega`` or a coin, in expectation.
            ``lyapunov(params, state, losses, optimum, errors)`` evaluates it, for
            models [n, d], the state as ``jax.vmap`` stacks it, a JAX function from the
            models to the n losses, the optimum [d], and errors [compressions, d], those
            of all sides of a coin. After ``params=``, the models and the optimum are
            such trees, and an error has their leaves in a row.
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
    delta: float | Mapping[str, float] | None = None,
    omega: float | Mapping[str, float] | None = None,
    shared_optimum: bool = False,
    params: Any = None,
    **more_options: Any,
) -> WorstCase:
    r"""Prove a linear rate for all smooth, strongly convex losses, from the code.

    Apart from its exact gradients and its compressors, the step must be linear, treat
    all coordinates alike, and repeat with a period. It may toss fresh coins that all
    workers share. A semidefinite program finds a Lyapunov function, and NumPy checks
    it. The result is a numerical certificate for this number of workers. If the step
    treats them alike, a thousand take seconds. It needs the extra ``proofs``. See
    docs/proofs.md for details and limits.

    Args:
        algorithm: a name or a function ``make(learning_rate)``, as for :func:`predict`.
            With ``delta`` or ``omega`` it is ``make(learning_rate, compressor)``.
            With both it is ``make(learning_rate, unbiased, contractive)``.
        options: arguments of the algorithm's factory, or keywords for ``make``.
        workers: n, the number of workers. They start from the same model.
        smoothness: L, of each worker's loss.
        strong_convexity: mu in (0, L], of each worker's loss.
        learning_rate: a number or an array.
        momentum: of the SGD that a name is chained with, as for :func:`predict`.
        delta: in (0, 1]; stands for every compressor with
            :math:`E\|C(v) - v\|^2 \le (1 - \delta) \|v\|^2`, such as top-k. A random
            one needs fresh draws, and the rate then holds in expectation.
        omega: at least 0; stands for every unbiased compressor with independent draws
            and :math:`E\|C(v) - v\|^2 \le \omega \|v\|^2`, such as ``randk(q)``.
            A mask that all workers share is not covered.
            If the algorithm is a partial with a compressor, that must be in the class.
            Both constants may be dicts by argument, as in ``omega={"up": 3}``.
            One number alone holds for both in ``make(learning_rate, up, down)``.
        shared_optimum: whether to assume that all losses have the same minimizer.
        params: one worker's model, as a tree of float32 or float64 arrays or of
            ``jax.ShapeDtypeStruct``. The proof is then for this model. By default it
            is for some typical models, which the result lists. To pass a keyword of
            this name to ``make``, write ``options={"params": ...}``.
        **more_options: options as keywords, such as ``topology="ring"``.

    Returns:
        The rate per step of the squared distance, with its proof and assumptions.

    Raises:
        ValueError: if the argument does not cover the algorithm, if it does not rest at
            the optimum, or if it is too large. The message says what was seen.
        ImportError: if the extra is not installed.

    Requirements:
        - **The step is linear.** The kind of every operation is checked, in every
          branch. This rules out clipping, signs, rounding, Adam, and a particular
          compressor such as ``topk(0.1)``.
        - **It is periodic after a warm-up,** which is shown by induction over the step
          counters. This rules out decaying schedules and late switches.
        - **Only coins and compressions are random,** as the operations and their keys
          show. This rules out noise, random masks, and a coin for each worker.
        - **Keys are fresh,** for coins and with ``omega``. Each key must come from a
          running counter or a chain of splits, and all keys of the warm-up and of two
          periods are compared. This rules out one key for several steps, or for the
          compressions of all workers. The check misses two streams that collide later,
          as with the seed ``step + 1000 * worker``.
        - **All coordinates are treated alike.** Every element of every leaf is followed
          through the operations. This rules out learning rates per coordinate or layer,
          a delay for large leaves only, fragments, and ``plan="scatter_reduce"``.
        - **The steps are the same in float32.** The code is read in both precisions.
          This rules out a cast to bfloat16 that applies only to float32.
        - **Small terms are harmless.** Their effect on the fixed point is measured as
          their size divided by 1 - rate, and as the distance after a million steps or
          more on quadratics. This rules out a small weight decay, and rounded weights
          in a conserved sum.
        - **Rounding errors do not grow** on quadratics, including errors between the
          workers' copies of a vector. This rules out a server learning rate of 3 on a
          model that each worker has rounded separately.
        - **No step depends on bytes.** The code is read with two stand-in compressors
          whose payloads differ. This rules out a coin with the probability
          ``payload_bytes(x) / x.nbytes``.

    Notes:
        A coin is one number of ``jax.random.bernoulli``, or one of
        ``jax.random.uniform`` that is only compared with constants. For a fresh key,
        fold the step's count into it, or split a key of the state. The coins of a step
        may have eight outcomes, and each side needs a probability of at least 1e-4. A
        method that stores a coin for a later step is refused. NumPy's random numbers
        are treated as constants, as under ``jax.jit``.

        Each compression has its own error, unless it has the same vector and key as
        another one, as a server's compression has on all workers. Second gradients,
        from ``gradient_fn``, are part of the Lyapunov function.

        The proof assumes exact arithmetic. In float32, three mixing weights of 1/3 add
        up to 1 + 3e-8. Such a term is ignored only if it moves the fixed point by at
        most 1e-5 of the optimum's size, and the result then says so. The result also
        says if a method works with its constants in float64, but drifts once they are
        rounded. The search resolves 1 - rate to four digits. If 1 - rate is near 1e-6,
        it can come out a few percent too small.

    References:
        Taylor, Van Scoy, Lessard, `Lyapunov Functions for First-Order Methods`, 2018.

    Example:
        >>> found = worst_case("ef21", workers=2, smoothness=1.0, strong_convexity=0.1,
        ...                    learning_rate=2 / 3.3, delta=0.75)
        >>> round(found.rate, 3)
        0.885
    """
    problems = _checked(Problems(workers, smoothness, strong_convexity, shared_optimum))
    options = {**(options or {}), **more_options}
    request = Request(_CALLER, algorithm, options, delta, omega, params)
    with request.refusing():
        shape, pairs = _arguments.broadcast_pairs(learning_rate, momentum)
        request.check_options(pairs)
        results = [
            _prove(request.read(problems.workers, rate, beta), rate, problems)
            for rate, beta in counted(pairs, "worst_case: learning rate {} of {}")
        ]
        for (rate, beta), result in zip(pairs, results, strict=True):
            if result.lyapunov:
                request.require_any_bytes(result.code, rate, beta)
    codes = [result.code for result in results]
    rates, proofs, *_ = zip(*results, strict=True)
    rates, proofs = (np.reshape(x, shape) if shape else x[0] for x in (rates, proofs))
    if any(rate for rate, _ in pairs):
        request.require_used(codes)
    lines = [
        *_of_problems(problems),
        *request.of_compressors("rate"),
        *_of_code(results),
        request.of_models(codes),
    ]
    return WorstCase(rates, proofs, as_list(lines))


class _Result(NamedTuple):
    """The result for one learning rate; ``rounding`` describes the last two fields."""

    rate: float
    lyapunov: Lyapunov | None
    code: reading.Reading
    shift: float = 0.0
    needs_float64: bool = False


def _prove(code: reading.Reading, rate: float, problems: Problems) -> _Result:
    method = code.method
    of_inputs = np.s_[:, : method.workers.count, len(method.first) :]
    if not rate and not any(step.matrices[of_inputs].any() for step in method.cycle):
        return _Result(math.inf, None, code)
    with reading.explaining_size(code.asymmetry):
        cycle = period.describe(method, problems)
    proof = certificate.search(cycle, 4 * method.tolerance)
    if proof is None:
        return _Result(math.inf, None, code)
    rounding.require_stable(code, problems)
    return _Result(
        proof.factor ** (1 / len(method.cycle)),
        Lyapunov(method, cycle, proof, problems),
        code,
        rounding.shift(method, problems, cycle.ignored, proof.factor),
        rounding.needs_float64(code, problems, proof.factor),
    )


def _checked(problems: Problems) -> Problems:
    n, smoothness, mu, shared = problems
    n = int(n) if isinstance(n, np.integer) else n
    arguments.require_at_least(_CALLER, "workers", n, 1, "Pass their number.")
    arguments.require_positive(_CALLER, "smoothness", smoothness)
    ends: dict[str, Any] = {"open_below": True, "closed_above": True}
    why = "A linear rate needs 0 < mu <= L."
    arguments.require_within(
        _CALLER, "strong_convexity", mu, 0, smoothness, **ends, cure=why
    )
    return Problems(n, float(smoothness), float(mu), shared)


def _of_problems(problems: Problems) -> list[str]:
    """Say what is assumed of the losses."""
    n, smoothness, mu, shared = problems
    lines = [
        f"{n} worker{'s' * (n > 1)}, one start, exact gradients and arithmetic",
        "all workers take part in every round; sampled clients are not covered",
        f"each loss is {smoothness:g}-smooth and {mu:g}-strongly convex",
    ]
    if shared:
        lines += ["all losses have the same minimizer"]
    return lines


def _of_code(results: list[_Result]) -> list[str]:
    """Say what was found in the code."""
    lines = []
    methods = [result.code.method for result in results]
    if any(len(s.probabilities) > 1 for each in methods for s in each.prefix):
        lines += ["the rate holds in the mean over fresh coins that all workers share"]
    if shift := max(result.shift for result in results):
        lines += [
            "terms as small as rounded constants are ignored; they move the resting "
            f"point by about {shift:.0e} of the optimum's size"
        ]
    if any(result.needs_float64 for result in results):
        lines += [NEEDS_FLOAT64]
    return lines
