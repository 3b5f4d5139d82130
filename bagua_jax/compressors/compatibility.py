r"""One rule that decides from a compressor's facts whether an algorithm can use it.

A compressor's relative error at d elements is a number e with
:math:`E\|C(x) - x\|^2 \le e \|x\|^2`: omega(d) of an unbiased compressor, 1 - delta(d)
of a biased one, or ``max_error`` squared if that is smaller. How large e may be depends
on how the algorithm uses the compressed vector:

- as a fresh estimate: unbiased errors average out, biased ones are lost;
- with its error added to the next message (error feedback, difference coding): each
  error is up to e times the previous one, so e must be below 1 (the compressor is then
  a *contraction*);
- in the momentum or the model, from which the next message is computed.

The variance of an unbiased compressor is usually close to its bound. Such a compressor
is therefore checked for the length of every compressed vector, and rejected if errors
would grow without limit. The bound of a biased compressor describes the worst vector,
which may never occur. That bound is checked once, for 65,536 elements, and usually only
leads to a warning.

If omega or delta is missing, the error counts as too large. If the constant is a JAX
tracer, it is not checked.

A cast to 8 bits has no scale. Let s be its smallest value: an entry g below s/2 becomes
zero. With error feedback the entry accumulates in the error until the error reaches
s/2; then s is sent. The error is thus at most s/2 and nothing is lost, but with the
learning rate lr every parameter is off by up to lr * s/2, and changes in jumps of
lr * s. These errors do not shrink with the gradient. An error beyond the largest value
never becomes finite again. Such casts are refused, with and without error feedback.
"""

import functools
import math
from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple

import jax
import jax.core
import jax.numpy as jnp

from bagua_jax._internal import warning
from bagua_jax.compressors import Compressor

__all__ = [
    "CARRIED",
    "FED_BACK",
    "FRESH",
    "LEARNED",
    "REPLICATED",
    "WEIGHED",
    "ErrorFeedback",
    "Limit",
    "Needs",
    "NEEDS",
    "Plan",
    "Verdict",
    "choose_plan",
    "has_no_scale",
    "is_stateful",
    "judge",
    "relative_error",
    "require_averaging",
    "require_compressor",
]

_TYPICAL_LENGTH = 2**16  # assumed length of a vector whose length is not yet known
# A format needs a scale if its largest value divided by its smallest is below this
# limit. The limit is between the ratios of float8_e5m2 and float16.
_MIN_DYNAMIC_RANGE = 2.0**32
# An unbiased compressor that is refused at all of these lengths is rejected at once,
# before the real lengths are known.
_PROBE_LENGTHS = (2, 64, _TYPICAL_LENGTH)


Plan = Literal["scatter_reduce", "all_gather", "linear_sum", "ring"]
"""How payloads are sent and averaged."""


ErrorFeedback = Literal["none", "worker", "owner", "both"]
"""Which compression errors are fed back: the workers', the owners', or both.

With the plan ``"scatter_reduce"`` each worker *owns* one part of the vector. It
averages that part, and compresses the mean again.
"""


class Limit(NamedTuple):
    """A bound on the relative error, and the verdict if it is exceeded."""

    error: float = math.inf  # the relative error must be below this bound
    beyond: Literal["refused", "warned"] = "refused"


class Needs(NamedTuple):
    """Requirements of an algorithm's theory for its compressor.

    Attributes:
        because: clause for messages that says where the compression error goes.
        cure: sentences for messages that suggest alternatives.
        unbiased: limit of the relative error omega of unbiased compressors.
        biased: limit of the relative error 1 - delta of biased compressors; ``None`` if
            they are not allowed.
    """

    because: str
    cure: str
    unbiased: Limit
    biased: Limit | None


_SMALLER_ERROR_ADVICE = (
    "Use more levels or smaller blocks, an unscaled variant such as "
    "randk(ratio, scaled=False), or a contraction such as topk or sign('l1')."
)
FED_BACK = Needs(
    "its error is added to the next input",
    _SMALLER_ERROR_ADVICE,
    unbiased=Limit(1.0),
    biased=Limit(1.0, "warned"),
)
"""Error feedback and difference coding need a contraction."""

LEARNED = Needs(
    "its noise averages out and a bias would stay in the estimate",
    "Use ef21 for gradients, or an unbiased compressor such as qsgd or randk.",
    unbiased=Limit(),
    biased=None,
)
"""Requirements of algorithms that compress the difference from a learned vector.

DIANA is an example. The compressor must be unbiased.
"""

WEIGHED = Needs(
    "estimates average noise out and would keep a bias, and messages grow with time",
    "Use choco_sgd for this compressor, or use more levels.",
    unbiased=Limit(0.5, "warned"),
    biased=None,
)
"""Extrapolated messages need an unbiased compressor of small relative error."""

REPLICATED = Needs(
    "its error drives the replicas apart, and the graph tolerates only a limited error",
    "Use choco_sgd, which accepts every contraction, or use more levels.",
    # A relative error of exactly 1 is allowed, because a ring tolerates 4/3. Other
    # graphs tolerate 3/4 to 2 (see dcd_largest_variance).
    unbiased=Limit(math.nextafter(1.0, 2.0), "warned"),
    biased=Limit(1.0, "warned"),
)
"""Requirements of algorithms that gossip differences without a consensus step.

The compressor's relative error may be at most about 1.
"""

CARRIED = Needs(
    "its error stays in the next input",
    "Use more levels or smaller blocks, or an algorithm or an argument that corrects "
    "errors.",
    unbiased=Limit(0.5, "warned"),
    biased=Limit(0.5, "warned"),
)
"""Replacing the momentum or the model by its compressed form needs a small error."""

FRESH = Needs(
    "without error feedback the dropped part is lost, and training stalls or "
    "diverges on simple problems",
    "Use error_feedback='worker'.",
    unbiased=Limit(),
    biased=Limit(0.5),
)
"""Gradients without error feedback need an unbiased compressor or a small error."""


NEEDS: Mapping[str, Needs] = {
    "choco_sgd": FED_BACK,
    "deep_squeeze": FED_BACK,
    "delayed_choco": FED_BACK,
    "diana": LEARNED,
    "ef21": FED_BACK._replace(
        cure="Use diana for an unbiased compressor, or a contraction such as topk."
    ),
    "ef21_sgdm": FED_BACK,
    "low_precision_decentralized": REPLICATED,
}
"""Requirements that both the algorithm and ``theory.predict`` check."""


class Verdict(NamedTuple):
    """Whether an algorithm can use a compressor on vectors of a given length."""

    kind: Literal["works", "warned", "refused"]
    reason: str = ""
    cure: str = ""  # suggested fix; if empty, the algorithm's own is used


def relative_error(compressor: Compressor, d: int) -> float | None:
    r"""Bound :math:`E\|C(x) - x\|^2 / \|x\|^2` for vectors of d elements.

    The result is the smaller of the bounds in the Euclidean and the maximum norm,
    because error feedback needs a contraction in only one norm.

    Args:
        compressor: any.
        d: elements, at least 1.

    Returns:
        omega(d) or 1 - delta(d), or max_error squared; ``None`` if the facts have none
        of them; a tracer if they are traced.

    Example:
        >>> from bagua_jax.compressors import randk, topk
        >>> relative_error(randk(0.25), 100), relative_error(topk(0.25), 100)
        (3.0, 0.75)
    """
    facts, error = compressor.facts, None
    if facts.unbiased and facts.omega is not None:
        error = facts.omega(d)
    elif facts.delta is not None:
        error = 1 - facts.delta(d)
    if facts.max_error is None:
        return error
    return facts.max_error**2 if error is None else min(error, facts.max_error**2)


def has_no_scale(compressor: Compressor) -> bool:
    """Return whether ordinary magnitudes may be outside the compressor's range.

    Example:
        >>> from bagua_jax.compressors import cast
        >>> has_no_scale(cast("float8_e5m2")), has_no_scale(cast("float16"))
        (True, False)
    """
    limits = compressor.facts.range
    return limits is not None and limits[1] / limits[0] < _MIN_DYNAMIC_RANGE


def is_stateful(compressor: Compressor) -> bool:
    """Return whether a compressor keeps state between steps."""
    like = jax.ShapeDtypeStruct((_TYPICAL_LENGTH,), jnp.float32)
    return bool(jax.tree.leaves(jax.eval_shape(compressor.init, like)))


def judge(compressor: Compressor, needs: Needs, d: int) -> Verdict:
    """Decide whether a compressor meets ``needs`` for vectors of d elements.

    Args:
        compressor: any.
        needs: the algorithm's requirements.
        d: elements, at least 1.

    Returns:
        The verdict. Unless it is "works", its reason states the rule and the value that
        breaks it.

    Example:
        >>> from bagua_jax.compressors import randk
        >>> judge(randk(0.1, scaled=False), FED_BACK, 1000).kind
        'works'
        >>> judge(randk(0.1), FED_BACK, 1000).reason[-22:]
        'is 9 (omega at d=1000)'
    """
    verdict = _judge_relative_error(compressor, needs, d)
    if verdict.kind == "refused" or not has_no_scale(compressor):
        return verdict
    smallest, largest = compressor.facts.range or (0.0, math.inf)
    return Verdict(
        "refused",
        f"the code needs a scale, and {compressor.facts.name} has none: values below "
        f"{smallest / 2:.2g} become zero, and those beyond {largest:g} are not finite",
        "Use fp8(), or blockwise(8, 128), which have one.",
    )


def _judge_relative_error(compressor: Compressor, needs: Needs, d: int) -> Verdict:
    facts = compressor.facts
    if not facts.unbiased and needs.biased is None:
        reason = f"the compressor must be unbiased, and {facts.name} is not"
        return Verdict("refused", reason)
    limit = needs.unbiased if facts.unbiased or needs.biased is None else needs.biased
    error = relative_error(compressor, d)
    if math.isinf(limit.error) or isinstance(error, jax.core.Tracer):
        return Verdict("works")
    if error is not None and error < limit.error:
        return Verdict("works")
    constant = "omega" if facts.unbiased else "delta"
    rule = f"the compressor's relative error must be below {limit.error:g}"
    if error is None:
        reason = f"{rule}, and the facts of {facts.name} state no {constant}"
    else:
        value = f"{error:.3g} ({'omega' if facts.unbiased else '1 - delta'} at d={d})"
        reason = f"{rule}, and that of {facts.name} is {value}"
    return Verdict(limit.beyond, reason)


def require_compressor(
    caller: str,
    compressor: Compressor,
    needs: Needs | None = None,
    *,
    stateful: bool = False,
    cure: str | None = None,
    published: str = "",
    unsafe: bool = False,
    warns_by_length: bool = False,
) -> Callable[[int], None]:
    """Raise or warn if an algorithm cannot use a compressor.

    Call it when the algorithm is created, before the length of vectors is known. Call
    the function that it returns when vectors are compressed.

    Args:
        caller: the algorithm, for messages.
        compressor: the compressor that was passed to the algorithm.
        needs: the algorithm's requirements; ``None`` for those in ``NEEDS``.
        stateful: whether the algorithm keeps a compressor's state.
        cure: alternatives for messages, instead of those of ``needs``.
        published: the name of a compressor that is always accepted, because the paper
            of the method analyses it by other means.
        unsafe: skip the check of the compressor's error, for experiments that show what
            goes wrong.
        warns_by_length: leave the warning to the returned function, if an unbiased
            compressor is too coarse only for long vectors.

    Returns:
        A function of a vector's length that raises if the compressor is not suitable
        for that length.

    Raises:
        ValueError: if it is not a compressor, keeps state that would be lost, or is not
            suitable for any length.

    Warns:
        UserWarning: once, if theory gives no guarantee for vectors of 65,536 elements.

    Example:
        >>> from bagua_jax.compressors import qsgd
        >>> check = require_compressor("choco_sgd", qsgd(8), FED_BACK, cure="Use sign.")
        >>> check(64)
        >>> check(2**16)
        Traceback (most recent call last):
        ...
        ValueError: choco_sgd: the compressor's relative error must be below 1, and \
that of qsgd(levels=8, norm=l2, bucket=None) is 31 (omega at d=65536): its error is \
added to the next input. Use sign.
    """
    if not isinstance(compressor, Compressor):
        raise ValueError(
            f"{caller}: compressor must be a Compressor, got {compressor!r}. Call its "
            "factory, as in compressors.topk(0.01)."
        )
    if needs is None and caller not in NEEDS:
        raise ValueError(
            f"{caller}: require_compressor needs to know how the algorithm uses its "
            "compressor. Pass a third argument, such as compatibility.FED_BACK if "
            "errors enter the next message, or compatibility.FRESH if they are lost."
        )
    needs = NEEDS[caller] if needs is None else needs
    name, cure = compressor.facts.name, needs.cure if cure is None else cure
    if not stateful and is_stateful(compressor):
        raise ValueError(
            f"{caller}: the compressor must be stateless, and {name} keeps state "
            f"between steps, which {caller} would lose. Use compressed_mean for it, or "
            "another compressor."
        )

    def format_verdict(verdict: Verdict) -> str:
        if verdict.cure:  # the fault does not depend on the algorithm
            hint = f" {_UNSAFE_HINT}" if _UNSAFE_HINT in cure else ""
            return f"{caller}: {verdict.reason}. {verdict.cure}{hint}"
        return f"{caller}: {verdict.reason}: {needs.because}. {cure}"

    once, may_warn = warning.Once(), False

    def check_length(d: int) -> None:
        verdict = judge(compressor, needs, max(d, 1))
        if verdict.kind == "refused":
            raise ValueError(format_verdict(verdict))
        if verdict.kind == "warned" and may_warn:
            doubt = format_verdict(verdict).replace(_UNSAFE_HINT, _QUIET_HINT)
            once.warn(doubt, about=name)

    if unsafe or name == published:
        return lambda d: None
    unbiased = compressor.facts.unbiased
    lengths = _PROBE_LENGTHS if unbiased else (_TYPICAL_LENGTH,)
    verdicts = [judge(compressor, needs, d) for d in lengths]
    if all(verdict.kind == "refused" for verdict in verdicts):
        check_length(_TYPICAL_LENGTH)
    if verdicts[-1].kind == "warned":
        may_warn = True
        if not (warns_by_length and verdicts[0].kind == "works"):
            check_length(_TYPICAL_LENGTH)
    return check_length if unbiased else lambda d: None


# --- means of compressed vectors ---


def require_averaging(
    caller: str,
    compressor: Compressor,
    plan: Plan | None,
    error_feedback: ErrorFeedback | Literal["auto"],
    *,
    axis_name: str | tuple[str, ...] = "workers",
    unsafe: bool = False,
    published: str = "",
) -> tuple[Plan, ErrorFeedback, Callable[[int], None]]:
    """Choose how compressed vectors are averaged, or check the given choice.

    Args:
        caller: the algorithm, for messages.
        compressor: any.
        plan: how payloads are sent and averaged; ``None`` calls :func:`choose_plan`.
        error_feedback: which errors are fed back; ``"auto"`` for those that theory
            needs.
        axis_name: the workers' axis, or those of a hierarchy.
        unsafe: as for :func:`require_compressor`.
        published: as for :func:`require_compressor`.

    Returns:
        The plan, the error feedback, and a check of the length of vectors.
    """
    if plan is None:
        plan = choose_plan(compressor)
    if error_feedback == "auto":
        full_feedback = "both" if plan == "scatter_reduce" else "worker"
        error_feedback = "none" if _needs_no_feedback(compressor) else full_feedback
    _require_plan(caller, compressor, plan, error_feedback, axis_name)
    check = _require_feedback(
        caller, compressor, plan, error_feedback, unsafe, published
    )
    return plan, error_feedback, check


def choose_plan(compressor: Compressor) -> Plan:
    """Choose how payloads are averaged, from the facts of the compressor.

    Args:
        compressor: any.

    Returns:
        ``"linear_sum"`` if payloads may be summed; ``"all_gather"`` for stateful
        compressors and payloads below half a bit per element; otherwise
        ``"scatter_reduce"``.

    Example:
        >>> from bagua_jax.compressors import minmax_uint8
        >>> choose_plan(minmax_uint8())
        'scatter_reduce'
    """
    if compressor.facts.linear:
        return "linear_sum"
    like = jax.ShapeDtypeStruct((_TYPICAL_LENGTH,), jnp.float32)
    bits = 8 * compressor.facts.payload_bytes(like) / _TYPICAL_LENGTH
    return "all_gather" if bits < 0.5 or is_stateful(compressor) else "scatter_reduce"


def _needs_no_feedback(compressor: Compressor) -> bool:
    """Return whether the compressor is unbiased, or a precise format without scale.

    The latter needs ``unsafe``. With feedback, it would send small values in jumps.
    """
    verdict = _judge_relative_error(compressor, FRESH, _TYPICAL_LENGTH)
    without_scale = has_no_scale(compressor)
    return compressor.facts.unbiased or (without_scale and verdict.kind != "refused")


def _require_plan(caller, compressor, plan, error_feedback, axis_name) -> None:
    """Raise if the plan cannot work with this compressor or error feedback."""
    name = compressor.facts.name
    if plan == "linear_sum" and not compressor.facts.linear:
        raise ValueError(
            f"{caller}: payloads of {name} cannot be summed, so plan='linear_sum' "
            "would add codes of different meaning. Use 'all_gather' or "
            "'scatter_reduce'."
        )
    stateful = is_stateful(compressor)
    if stateful and plan in ("scatter_reduce", "ring"):
        raise ValueError(
            f"{caller}: {name} keeps state for a whole vector, and plan={plan!r} "
            "splits it. Use 'all_gather'."
        )
    if stateful and not isinstance(axis_name, str):
        raise ValueError(
            f"{caller}: {name} keeps state for a whole vector, and a hierarchy "
            f"{axis_name!r} exchanges shards. Use one axis."
        )
    if error_feedback in ("owner", "both") and plan != "scatter_reduce":
        raise ValueError(
            f"{caller}: with plan={plan!r} no owner compresses a mean, so "
            f"error_feedback={error_feedback!r} has no error to store. Use 'worker'."
        )


_UNSAFE_HINT = "unsafe=True runs it anyway."
_QUIET_HINT = "It runs all the same; unsafe=True turns this warning off."
# For algorithms that have no argument error_feedback.
_FEEDBACK_CURES = {
    "compressed_sgd": f"Use ef_sgd, which keeps that part. {_UNSAFE_HINT}",
    "ef_sgd": "Use compressed_sgd if it is unbiased, or use a contraction such as topk "
    f"or randk(ratio, scaled=False). {_UNSAFE_HINT}",
}


def _require_feedback(
    caller, compressor, plan, error_feedback, unsafe, published
) -> Callable[[int], None]:
    """Check the compressor against the error feedback of workers and owners."""
    stages = {"worker", "owner"} if plan == "scatter_reduce" else {"worker"}
    kept = stages if error_feedback == "both" else stages & {error_feedback}
    cure = f"Use error_feedback={'both' if len(stages) > 1 else 'worker'!r}"
    unsafe_hint = f" {_UNSAFE_HINT}" if caller == "compressed_mean" else ""
    require = functools.partial(
        require_compressor,
        caller,
        compressor,
        stateful=True,
        unsafe=unsafe,
        published=published,
    )
    lacks_scale = kept and has_no_scale(compressor)
    if kept != stages and not lacks_scale:
        require(FRESH, cure=_FEEDBACK_CURES.get(caller, f"{cure}.{unsafe_hint}"))
    if not kept:
        return lambda d: None
    cure = (
        "Use no error feedback if it is unbiased, or use an unscaled variant, which "
        f"is a contraction.{unsafe_hint}"
    )
    return require(FED_BACK, cure=_FEEDBACK_CURES.get(caller, cure))
