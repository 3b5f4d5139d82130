"""Understand the names that other programs give to columns and TensorBoard tags."""

import re

TRAIN, EVAL = "train", "eval"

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
_TIMES = ("seconds", "runtime", "wall_time", "relative_time", "relative_time_process")
_TIMES += ("elapsed", "elapsed_time", "time", "time_s")


def words(name: str) -> list[str]:
    """Split a name into words in lower case.

    >>> words("valLoss"), words("Test Acc@1 (%)")
    (['val', 'loss'], ['test', 'acc', '1'])
    """
    return re.findall(r"[a-z0-9]+", re.sub(r"([a-z])([A-Z])", r"\1 \2", name).lower())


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


def is_split(name: str) -> bool:
    """Return whether a name is only a word for training or evaluation data."""
    return name.lower() in _SPLITS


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


def find_step(header: list[str]) -> int | None:
    """Return the column that counts steps, or else epochs."""
    return _find(header, _STEPS)


def find_time(header: list[str]) -> int | None:
    """Return the column with the time of each row."""
    return _find(header, _TIMES)


def _find(header: list[str], known: tuple[str, ...]) -> int | None:
    # W&B's counter _step counts calls of its logger, so a column `step` is better.
    names = ["_".join(words(name)) for name in header]
    ranks = [
        (known.index(name), header[i].startswith("_"), i)
        for i, name in enumerate(names)
        if name in known
    ]
    return min(ranks)[2] if ranks else None
