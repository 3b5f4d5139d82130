"""Understand the names that other programs give to columns and TensorBoard tags."""

import re

TRAIN, EVAL = "train", "eval"
ENTRIES = "entries"
"""The unit of a curve whose steps are not known."""
NUMBERED = "(numbered)"
"""A field that marks records whose ``step`` only numbers them."""
SPLIT_COLUMNS = ("split", "phase", "mode", "set")

_SPLITS = {
    **dict.fromkeys(("train", "training", "tr", "trn"), TRAIN),
    **dict.fromkeys(("eval", "evaluation", "test", "testing", "dev"), EVAL),
    **dict.fromkeys(("val", "valid", "validation"), EVAL),
}
_FILLERS = {"epoch", "batch", "step", "iter", "iterations", "vs", "metrics", "metric"}
_FILLERS |= {"mean", "avg", "sparse", "categorical", "binary", "percent", "pct"}
_SYNONYMS = {
    **dict.fromkeys(("acc", "acc1", "acc_1", "top1", "top_1", "prec1"), "accuracy"),
    **dict.fromkeys(("top1_acc", "acc_top1", "top_1_acc"), "accuracy"),
    **dict.fromkeys(("acc5", "acc_5", "top5", "top_5", "prec5"), "top5_accuracy"),
    "losses": "loss",
    **dict.fromkeys(("lr", "learning_rate"), ""),
}
_SPEEDS = {"runtime", "time", "second", "seconds", "sec", "throughput", "duration"}
_SPEEDS |= {"timing"}
# Words of the names of losses. The first set is of MaxText, NeMo and torchtitan.
_PLAIN = {"loss", "losses", "learning", "reduced", "global"}
_ENTROPIES = {"ce", "crossentropy", "xent", "nll"}
_NAMED = _PLAIN | _ENTROPIES | {"lm", "cross", "entropy", "language"}
_NO_LOSS = {
    "scale",
    "scaler",
    "scaling",
    "weight",
    "coef",
    "coeff",
    "ppl",
    "perplexity",
}
NAMED_LOSS, ANY_LOSS = 2, 4
"""Ranks of :func:`loss_rank`: the last that is surely the main loss, and the last."""
ROUNDS = (
    "round",
    "rounds",
    "server_round",
    "comm_round",
    "communication_round",
    "global_round",
)
_STEPS = (  # the best first
    *("global_step", "train_global_step", "trainer_global_step", "step", "steps"),
    *(
        "train_step",
        "iteration",
        "iterations",
        "iter",
        "epoch",
        "epochs",
        "train_epoch",
    ),
)
_COUNTERS = (*_STEPS, *ROUNDS)
_CONTAINERS = {"history", "log", "logs", "metrics", "results", "stats", "records"}
_TIMES = ("seconds", "runtime", "wall_time", "relative_time", "relative_time_process")
_TIMES += ("elapsed", "elapsed_time", "time", "time_s")
_OF = " [of "


def of_data(name: str, data: str) -> str:
    """Add the data set to the name of a metric; the other functions ignore it."""
    return f"{name}{_OF}{data}]"


def words(name: str) -> list[str]:
    """Split a name into words in lower case.

    >>> words("valLoss"), words("Test Acc@1 (%)")
    (['val', 'loss'], ['test', 'acc', '1'])
    """
    text = re.sub(r"([a-z])([A-Z])", r"\1 \2", name.partition(_OF)[0]).lower()
    text = re.sub(rf"\b({'|'.join(_SPLITS)})(?=(loss|acc|accuracy)\b)", r"\1 ", text)
    return re.findall(r"[a-z0-9]+", text)


def parse(name: str, split: str = "") -> tuple[str, str]:
    """Return the data that a metric was measured on, and the metric.

    Args:
        name: a column or a tag.
        split: ``TRAIN`` or ``EVAL``, if its folder or file names one.

    Returns:
        ``TRAIN``, ``EVAL`` or ``""``; and our name, or ``""`` if it is no metric.

    Example:
        >>> parse("val_sparse_categorical_accuracy"), parse("Loss/train"), parse("acc")
        (('eval', 'accuracy'), ('train', 'loss'), ('', 'accuracy'))
    """
    own = words(name)
    splits = [_SPLITS[word] for word in own if word in _SPLITS]
    rest = [word for word in own if word not in _SPLITS and word not in _FILLERS]
    metric = "" if _SPEEDS.intersection(rest) else "_".join(dict.fromkeys(rest))
    short = metric.replace("accuracy", "acc")
    # In train/val_loss, the first word is only a section of the dashboard.
    return (splits or [split])[-1], _SYNONYMS.get(short, metric)


def loss_rank(metric: str) -> int | None:
    """Return how likely a metric is the main loss, 0 being best; ``None`` for no loss.

    >>> [*map(loss_rank, ("loss", "learning_loss", "lm_loss", "total_loss", "z_loss"))]
    [0, 1, 2, 3, 4]
    """
    own = {*metric.split("_")}
    is_entropy = own & _ENTROPIES or {"cross", "entropy"} <= own
    if own & _NO_LOSS or not (is_entropy or re.search(r"loss(es)?(\d|_|$)", metric)):
        return None
    ranks = {"loss"}, _PLAIN, _NAMED, _NAMED | {"total"}, own
    return next(rank for rank, allowed in enumerate(ranks) if own <= allowed)


def is_loss_or_accuracy(name: str) -> bool:
    """Return whether a column or tag is a loss or the accuracy, of any data."""
    metric = parse(name)[1]
    return metric == "accuracy" or loss_rank(metric) is not None


def is_curve(name: str, split: str = "") -> bool:
    """Return whether a name is a loss, an accuracy or another evaluation."""
    split, metric = parse(name, split)
    return is_loss_or_accuracy(name) or bool(metric and split == EVAL)


def is_accuracy(metric: str) -> bool:
    """Return whether a metric is some kind of accuracy."""
    return bool({"acc", "accuracy"} & {*metric.split("_")})


def is_gradient_norm(metric: str) -> bool:
    """Return whether a metric is the norm of the gradient."""
    return bool(re.fullmatch(r"(\w+_)?(grad|gradient|g)_?norm", metric))


def is_top5(metric: str) -> bool:
    """Return whether an accuracy counts the five best classes."""
    return bool({"5", "top5"} & {*metric.split("_")})


def says_percent(name: str) -> bool:
    """Return whether a name states that its values are percentages."""
    return "%" in name or bool({"percent", "pct"} & {*words(name)})


def is_often_percent(name: str) -> bool:
    """Return whether a name is one that scripts for ImageNet give to percentages."""
    return bool(re.search(r"(top|acc|prec) ?[15]\b", " ".join(words(name))))


def axis(tag: str) -> tuple[str, str]:
    """Return what the steps of a TensorBoard tag count, and the tag without that.

    >>> axis("epoch_loss"), axis("lm loss vs samples"), axis("loss")
    (('epochs', 'loss'), ('samples', 'lm loss'), ('steps', 'loss'))
    """
    if found := re.fullmatch(r"evaluation_(.+)_vs_iterations", tag):  # Keras
        return "steps", found[1]
    if found := re.fullmatch(r"epoch_(.+)", tag):
        return "epochs", found[1]
    if found := re.fullmatch(r"(.+) vs (\w+)", tag):  # Megatron
        return found[2], found[1]
    return "samples" if "/Samples/" in tag else "steps", tag  # DeepSpeed


def is_split(name: str) -> bool:
    """Return whether a name is only a word for training or evaluation data."""
    return name.lower() in _SPLITS


def split_of_key(key: str) -> str:
    """Return the word for the data in a key of JSON that says nothing else.

    >>> split_of_key("val_history"), split_of_key("train"), split_of_key("test_run")
    ('val', 'train', '')
    """
    own = [word for word in words(key) if word not in _CONTAINERS]
    return own[0] if len(own) == 1 and own[0] in _SPLITS else ""


def split_of_folder(name: str, tags: list[str]) -> str:
    """Return the split that a folder of events stands for, or ``""`` for a whole run.

    Keras writes ``train`` and ``validation``. PyTorch's ``add_scalars("Loss", ...)``
    writes ``Loss_train``, with the tag ``Loss``.
    """
    *before, last = words(name) or [""]
    is_part = not before or all(words(tag) == before for tag in tags)
    return _SPLITS.get(last, "") if is_part else ""


def of_download(stem: str) -> tuple[str, str]:
    """Return tag and split of a file that TensorBoard named ``run-RUN-tag-TAG``."""
    run, _, tag = stem.rpartition("tag-")
    *before, last = words(run.removeprefix("run")) or [""]
    return tag, "" if before and last.startswith("test") else _SPLITS.get(last, "")


def find_steps(header: list[str]) -> list[int]:
    """Return the columns that count steps, the best first; else epochs or rounds."""
    found = _find(header, _STEPS) or _find(header, ROUNDS)
    return [i for i in found if "epoch" not in header[i].lower()] or found


def rank_of_counter(name: str) -> int:
    """Return how well a name counts steps, 0 being best; it may name a split too."""
    own = words(name)
    for text in "_".join(own), "_".join(x for x in own if x not in _SPLITS):
        if text in _COUNTERS:
            return _COUNTERS.index(text)
    return len(_COUNTERS)


def unit(name: str) -> str:
    """Return what a name counts: step, epoch or round; empty if it is no counter.

    >>> unit("val_iter"), unit("Epoch"), unit("server_round"), unit("loss")
    ('step', 'epoch', 'round', '')
    """
    if (rank := rank_of_counter(name)) == len(_COUNTERS):
        return ""
    return next((x for x in ("epoch", "round") if x in _COUNTERS[rank]), "step")


def find_time(header: list[str]) -> int | None:
    """Return the column with the time of each row."""
    return next(iter(_find(header, _TIMES)), None)


def _find(header: list[str], known: tuple[str, ...]) -> list[int]:
    # W&B's counter _step counts calls of its logger, so a column `step` is better.
    names = ["_".join(words(name)) for name in header]
    ranks = [
        (known.index(name), header[i].startswith("_"), i)
        for i, name in enumerate(names)
        if name in known
    ]
    return [i for *_, i in sorted(ranks)]
