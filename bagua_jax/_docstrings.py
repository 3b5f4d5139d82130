"""The docstring lines that most algorithms share."""

import functools
import inspect
import re
import textwrap
from collections.abc import Callable
from typing import Any

__all__ = ["complete"]

_PLACEMENTS = {
    "gradient": "gradient side, before the optimizer. It receives this worker's own "
    "gradient and returns an update that is equal on all workers (invariant).",
    "weight": "weight side, last in the chain. It receives the optimizer's updates u_i "
    "with ``params``, and returns the updates that lead to this worker's new model "
    "(varying). The optimizer's own state stays on its worker. Adam and Lion thus "
    "normalize each worker's noisier gradient, and move the model up to sqrt(n) times "
    "more slowly than after an all-reduce: tune their learning rate again.",
    "optimizer": "optimizer, alone. It receives this worker's own gradient and returns "
    "a finished update that is equal on all workers (invariant).",
    "local optimizer": "local optimizer, alone. It receives this worker's own gradient "
    "with ``params``, and returns a finished update of this worker's model (varying).",
}

_ARGUMENTS = {
    "axis_name": "the mapped axis of the workers, or a hierarchy such as "
    '``("node", "local")``: then in each exchange the devices of a node average in '
    "full precision, and the nodes are the workers of this method.",
    "b1": "beta_1, the decay of the momentum, in [0, 1).",
    "b2": "beta_2, the decay of the second moment, in [0, 1).",
    "bucket_bytes": "target size in bytes of a bucket: leaves are joined into buckets, "
    "and each bucket is compressed and sent by itself; static.",
    "eps": "epsilon > 0, added to the denominator.",
    "learning_rate": "gamma; a number, or a schedule of the steps already taken.",
    "local_steps": "H, the steps from one exchange to the next, at least 1; static.",
    "memory": "with ``Memory(owners=workers.shape)`` a device stores only the part of "
    "the state that it uses; results are the same. It takes no other field.",
    "outer_learning_rate": "eta > 0.",
    "outer_momentum": "beta of the Nesterov momentum, in [0, 1).",
    "outer_optimizer": "any optax transform, instead of SGD with eta and beta.",
    "seed": "the seed of the compressor's random numbers.",
    "warmup_steps": "first steps, after each of which one all-reduce averages the "
    "models, at least 0; static. The method starts from their result.",
    "weight_decay": "lambda, decoupled from the gradient; needs ``params`` unless 0.",
}

_SHARED_RANGE = (
    "Leaves of a bucket can share a quantizer's range, which is too coarse for those "
    "with small values. ``bucket_bytes=1`` gives each leaf its own ranges and messages."
)
_RETURNS = (
    "An optax transform. Updates keep their shapes and floating-point dtypes; state is "
    "float32 or wider."
)

_VALUE_ERRORS = {
    "gradient": "if gradients are already summed over the axis or are not floating "
    "point, or if ``params`` have other shapes.",
    "weight": "if ``params`` are missing, have another structure, or are not "
    "floating point.",
}

_NAME_ERROR = "if the axis is not mapped where ``update`` is called."
_WARNING = "once, at construction, if theory gives no guarantee for the compressor."


def complete(factory: Callable[..., Any], placement: str) -> None:
    """Add the shared text to an algorithm's docstring.

    This adds the paragraph "Placement", arguments that many algorithms have, and the
    sections "Returns", "Raises" and "Warns". If the docstring describes an argument
    itself, that text replaces the shared one. The docstring's own lines in the other
    sections are added to the shared lines.

    Args:
        factory: the algorithm. Its docstring is in Google style, and has a section
            "Communication". The shared sections are inserted before it.
        placement: as in :data:`bagua_jax.entries.Placement`.

    Example:
        >>> def my_mean(*, axis_name, ratio):
        ...     '''Average gradients.
        ...
        ...     Args:
        ...         ratio: of the elements that are sent.
        ...
        ...     Communication: one all-reduce.
        ...     '''
        >>> complete(my_mean, "gradient")
        >>> [line for line in my_mean.__doc__.splitlines() if line.endswith(":")]
        ['Args:', 'Returns:', 'Raises:']
    """
    if not factory.__doc__:  # python -OO
        return
    text, own = _extract_sections(inspect.cleandoc(factory.__doc__))
    if "\nPlacement: " not in text:
        summary, _, rest = text.partition("\n")
        paragraph = _wrap(f"Placement: {_PLACEMENTS[placement]}", 84)
        text = f"{summary}\n\n{paragraph}\n{rest}"

    parameters = list(inspect.signature(factory).parameters)
    described = {}
    for entry in own["Args"]:
        names = re.match(r"\w+(, \w+)*", entry)
        described |= dict.fromkeys(names[0].split(", ") if names else [], entry)
    if {"compressor", "bucket_bytes"} <= set(parameters):
        usual = f"bucket_bytes: {_ARGUMENTS['bucket_bytes']}"
        words = described.get("bucket_bytes", usual).split()
        described["bucket_bytes"] = " ".join([*words, _SHARED_RANGE])
    arguments = [
        described.get(name) or f"{name}: {_ARGUMENTS[name]}"
        for name in parameters
        if name in described or name in _ARGUMENTS
    ]
    side = "weight" if placement in ("weight", "local optimizer") else "gradient"
    codec = " or a compressor cannot be used" if "compressor" in parameters else ""
    sections = {
        "Args": list(dict.fromkeys(arguments)),  # arguments may share an entry
        "Returns": [" ".join([_RETURNS, *own["Returns"]])],
        "Raises": [
            f"ValueError: if an argument is out of range{codec}; {_VALUE_ERRORS[side]}",
            *own["Raises"],
            f"NameError: {_NAME_ERROR}",
        ],
        "Warns": own["Warns"] or [f"UserWarning: {_WARNING}"] * bool(codec),
    }
    shared = "\n".join(
        f"{title}:\n{''.join(map(_indent_entry, entries))}"
        for title, entries in sections.items()
        if entries
    )
    before, found, after = text.partition("\nCommunication:")
    factory.__doc__ = f"{before.rstrip()}\n\n{shared}{found}{after}\n"


def _extract_sections(text: str) -> tuple[str, dict[str, list[str]]]:
    """Remove the sections Args, Returns, Raises and Warns from a docstring.

    Returns:
        The remaining text, and the entries by section title.
    """
    own = {}
    for title in ("Args", "Returns", "Raises", "Warns"):
        section = re.search(rf"^{title}:\n((?:    .*\n|\n)*)", text, re.MULTILINE)
        own[title] = []
        if section:
            text = text[: section.start()] + text[section.end() :]
            body = textwrap.dedent(section[1]).strip()
            own[title] = re.split(r"\n(?=\S)", body)
    return text, own


@functools.cache  # most entries repeat, and this runs at import
def _indent_entry(entry: str) -> str:
    """Indent an entry of a section; wrap it if it is one line."""
    if "\n" not in entry:
        hanging = "    " if re.match(r"\w+(, \w+)*: ", entry) else ""
        entry = _wrap(entry, 80, subsequent_indent=hanging)
    return textwrap.indent(entry, "    ") + "\n"


def _wrap(text: str, width: int, **options: Any) -> str:
    """Wrap a text, but never within ``code``."""
    protected = re.sub("``.+?``", lambda code: code[0].replace(" ", "\0"), text)
    return textwrap.fill(protected, width, **options).replace("\0", " ")
