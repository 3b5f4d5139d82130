"""Whether higher or lower values of a metric are better."""

import re

_HIGHER = re.compile(
    r"\b(\w*acc|accuracy|top ?\d+|(roc|pr)?auc(roc|pr)?|auroc|auprc|m?ap|f1|f\d? ?score"
    r"|precision|recall|sensitivity|specificity|mcc|kappa|r2|r ?squared|corr"
    r"|correlation|pearsonr?|spearmanr?|m?iou|dice|jaccard|psnr|ssim|\w*bleu|rougel?"
    r"|meteor|em|exact match|correct|ndcg|mrr|hits?|pass(?=@)|win ?rate|rewards?|return"
    r"|success|likelihood|elbo)\d*\b"
)
_SHORTFALL = re.compile(r"\b(loss|err|errors?|gap|drop)\b")
_LOWER = re.compile(r"\b(dist|distance|neg|negative|minus)\b")
_OBVIOUS = "accuracy", "best_accuracy", "loss", "training_loss", "error", "perplexity"


class _Stated(str):
    """The name of a metric whose direction the user has stated."""

    sign: int


def stated(metric: str, better: str) -> str:
    """Return the name of a metric with a direction: "higher", "lower" or "auto"."""
    if better == "auto":
        return metric
    name = _Stated(metric)
    name.sign = 1 if better == "higher" else -1
    return name


def sign(metric: str) -> int:
    """Return 1 if higher is better, else -1: as :func:`stated`, or by the name.

    >>> [sign(x) for x in ("eval/valAcc", "top1_error", stated("score", "higher"))]
    [1, -1, 1]
    """
    if isinstance(metric, _Stated):
        return metric.sign
    apart = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", metric)
    words = f"{metric} {apart}".lower().replace("_", " ")
    is_higher = "accuracy" in metric or (
        _HIGHER.search(words) and not _LOWER.search(words)
    )
    return 1 if is_higher and not _SHORTFALL.search(words) else -1


def is_known(metric: str) -> bool:
    """Return whether the direction is stated or in the name, and not only assumed.

    >>> [is_known(x) for x in ("eval/accuracy", "eval/top1_error", "eval/score")]
    [True, True, False]
    """
    words = metric.lower().replace("_", " ")
    is_lower = _SHORTFALL.search(words) or _LOWER.search(words) or is_obvious(metric)
    return isinstance(metric, _Stated) or sign(metric) > 0 or bool(is_lower)


def said(metric: str) -> str:
    """Return "higher is better" or "lower is better"."""
    return f"{'higher' if sign(metric) > 0 else 'lower'} is better"


def is_obvious(metric: str) -> bool:
    """Return whether the direction of a metric needs no mention."""
    name = metric.removeprefix("eval/").partition("_worker_")[0]
    return name in _OBVIOUS and not isinstance(metric, _Stated)


def advice(metric: str) -> str:
    """State the direction and the flag that reverses it."""
    name, other = (
        metric.removeprefix("eval/"),
        "lower" if sign(metric) > 0 else "higher",
    )
    return f"{name}: {said(metric)} (--better {other} reverses this)."
