"""Whether higher or lower values of a metric are better."""

import re
from collections.abc import Iterable

from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs.finished import Finished

_HIGHER = re.compile(
    r"\b(\w*acc|accuracy|top ?\d+|(roc|pr)?auc(roc|pr)?|auroc|auprc|m?ap|f1|f\d? ?score"
    r"|precision|recall|sensitivity|specificity|mcc|kappa|r2|r ?squared|corr"
    r"|correlation|pearsonr?|spearmanr?|m?iou|dice|jaccard|psnr|ssim|\w*bleu|rougel?"
    r"|meteor|em|exact match|correct|ndcg|mrr|hits?|pass(?=@)|win ?rate|rewards?|return"
    r"|success|likelihood|elbo)\d*\b"
)
_LOWER = re.compile(
    r"\b(\w*loss(es)?|err|errors?|gap|drop|dist|distance|consensus|perplexity|ppl|r?mse"
    r"|r?msle|mae|s?mape|nll|ce|bce|xent|cross ?entropy|kl|divergence|bpc|bpb|bits per"
    r"|wer|cer|fid|ece|brier|regret|residual|suboptimality|misclassification"
    r"|grad(ient)? ?norm|bytes)\b"
)
_NEGATED = re.compile(r"\b(neg|negative|minus)\b")
_CHANGE = re.compile(r"\b(reduction|improvement|decrease|saved|std|stddev)\b")
_OBVIOUS = (
    *("accuracy", "best_accuracy", "balanced_accuracy", "f1", "auc"),
    *("loss", "training_loss", "error", "perplexity"),
    *("gap", "excess_loss", "distance_to_optimum"),
)


class _Stated(str):
    """The name of a metric whose direction the user has stated."""

    sign: int


def stated(metric: str, better: str, runs: Iterable[Finished] = ()) -> str:
    """Return the name of a metric with a direction: "higher", "lower" or "auto".

    With "auto", the task of the runs may have stated that of its first metric.
    """
    plain = metric.removeprefix("eval/").partition("_worker_")[0]
    keys = f"eval/{plain}", f"eval/{plain.removeprefix('best_')}"
    for run in runs if better == "auto" else ():
        first = next((key for key in run.summary if key.startswith("eval/")), None)
        if first in keys:
            better = run.summary.get("better", better)
    if better == "auto":
        return metric
    name = _Stated(metric)
    name.sign = 1 if better == "higher" else -1
    return name


def sign(metric: str) -> int:
    """Return 1 if higher is better, -1 if lower is, and 0 if nothing tells.

    It is as :func:`stated`, or else in the name.

    >>> [sign(x) for x in ("eval/valAcc", "top1_error", "score", stated("q", "higher"))]
    [1, -1, 0, 1]
    """
    if isinstance(metric, _Stated):
        return metric.sign
    apart = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", metric)
    words = f"{metric} {apart}".lower().replace("_", " ")
    if _CHANGE.search(words):
        return 0
    if _LOWER.search(words):  # scikit-learn's neg_log_loss is a score
        return 0 if _NEGATED.search(words) else -1
    if "accuracy" in metric or _HIGHER.search(words):
        return -1 if _NEGATED.search(words) else 1
    return 0


def require_known(metric: str, purpose: str) -> int:
    """Return :func:`sign`; raise a ``ConfigError`` if a purpose lacks it."""
    if not sign(metric):
        raise ConfigError(f"{purpose} needs a direction, but {unknown(metric)}")
    return sign(metric)


def unknown(metric: str) -> str:
    """Say how to state a direction."""
    return (
        f"the name {metric.removeprefix('eval/')} does not tell which values are "
        "better. Give --better higher or --better lower."
    )


def said(metric: str) -> str:
    """Return "higher is better" or "lower is better"."""
    return f"{'higher' if sign(metric) > 0 else 'lower'} is better"


def is_obvious(metric: str) -> bool:
    """Return whether the direction of a metric needs no mention."""
    name = re.split("_worker_|_client_", metric.removeprefix("eval/"))[0]
    return name in _OBVIOUS and not isinstance(metric, _Stated)


def advice(metric: str) -> str:
    """State the direction and the flag that reverses it, or ask for it."""
    if not sign(metric):
        return f"Nothing is ranked, because {unknown(metric)}"
    name, other = (
        metric.removeprefix("eval/"),
        "lower" if sign(metric) > 0 else "higher",
    )
    return f"{name}: {said(metric)} (--better {other} reverses this)."
