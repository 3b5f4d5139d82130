"""Compatibility of compressors and algorithms: the end of docs/compressors.md.

``python -m experiments.fits`` combines every algorithm that takes a
compressor with a compressor of each class, traces a step, and writes the outcome.
"""

from __future__ import annotations

import argparse
import inspect
import sys
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp

from bagua_jax import compressors
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax.algorithms import REGISTRY
from bagua_jax.compressors import Compressor
from bagua_jax.compressors.compatibility import is_stateful, relative_error
from bagua_jax.experiments._advice.catalog.survey import FIRST
from bagua_jax.experiments._setup.examples import SPECIAL_CASES

__all__ = [
    "CLASSES",
    "USERS",
    "User",
    "claiming",
    "classify",
    "outcome",
    "registered",
    "to_markdown",
]

_VECTOR_LENGTH = 2**16  # default length of a compressed vector
_WORKERS = 4


class User(NamedTuple):
    """An algorithm that takes a compressor, with its other arguments."""

    algorithm: str
    options: Mapping[str, Any]
    label: str

    def make(self, compressor: Compressor, axis_name: str = "workers"):
        """Build the transform."""
        factory: Callable[..., Any] = REGISTRY[self.algorithm].factory
        return factory(compressor=compressor, axis_name=axis_name, **self.options)


_FEEDBACK_VARIANTS = {  # tested separately, since error feedback changes what fits
    "compressed_mean": (
        {"plan": "all_gather", "error_feedback": "worker"},
        {"plan": "all_gather", "error_feedback": "none"},
    ),
    "qadam": ({"error_feedback": "both"}, {"error_feedback": "none"}),
    "diloco": ({"plan": "scatter_reduce", "error_feedback": "both"},),
    "streaming_diloco": ({"plan": "scatter_reduce", "error_feedback": "both"},),
}
_OUTSIDE_A_CHAIN = {"ef21_sgdm": {"momentum": 0.9}}  # it refuses its default there


def _algorithms_with_compressor() -> tuple[User, ...]:
    users = []
    for name, row in FIRST.items():
        parameters = inspect.signature(row.entry.factory).parameters
        if "compressor" not in parameters or name in SPECIAL_CASES:
            continue
        required = {
            key: value
            for key, value in row.options.items()
            if key not in ("compressor", "plan", "error_feedback")
        } | _OUTSIDE_A_CHAIN.get(name, {})
        for variant in _FEEDBACK_VARIANTS.get(name, ({},)):
            feedback = variant.get("error_feedback")
            label = f"{name}(error_feedback={feedback})" if feedback else name
            users.append(User(name, {**required, **variant}, label))
    return tuple(users)


USERS = _algorithms_with_compressor()
"""Every algorithm of the registry that takes a compressor, except special cases."""


def claiming(
    *, unbiased: bool, error: float | None, stateful: bool = False
) -> Compressor:
    """Make a lossless compressor that pretends to have the given properties.

    Args:
        unbiased: whether it declares itself unbiased.
        error: stated relative error at every length; ``None`` to state no error.
        stateful: whether it keeps state.
    """
    lossless = compressors.identity()
    constant = None if error is None else (lambda d: error if unbiased else 1 - error)
    facts = lossless.facts._replace(
        name="claiming",
        unbiased=unbiased,
        omega=constant if unbiased else None,
        delta=None if unbiased else constant,
    )
    init = (lambda x: jnp.zeros(x.shape)) if stateful else lossless.init
    return lossless._replace(init=init, facts=facts)


CLASSES: dict[str, Compressor] = {
    "omega < 1/2": claiming(unbiased=True, error=0.25),
    "omega < 1": claiming(unbiased=True, error=0.75),
    "omega >= 1": claiming(unbiased=True, error=4.0),
    "no omega": claiming(unbiased=True, error=None),
    "delta > 1/2": claiming(unbiased=False, error=0.25),
    "delta > 0": claiming(unbiased=False, error=0.75),
    "delta <= 0": claiming(unbiased=False, error=2.0),
    "no delta": claiming(unbiased=False, error=None),
    "keeps state": claiming(unbiased=False, error=0.75, stateful=True),
}
"""One compressor for each class that the compatibility rules distinguish."""


def classify(compressor: Compressor, d: int = _VECTOR_LENGTH) -> str:
    """Return the key in ``CLASSES`` that fits a compressor on vectors of length d.

    Example:
        >>> classify(compressors.randk(0.1)), classify(compressors.minmax_uint8())
        ('omega >= 1', 'delta > 1/2')
    """
    if is_stateful(compressor):
        return "keeps state"
    error, unbiased = relative_error(compressor, d), compressor.facts.unbiased
    if error is None:
        return "no omega" if unbiased else "no delta"
    size = 0 if error < 0.5 else 1 if error < 1 else 2
    if unbiased:
        return ("omega < 1/2", "omega < 1", "omega >= 1")[size]
    return ("delta > 1/2", "delta > 0", "delta <= 0")[size]


def registered() -> tuple[Compressor, ...]:
    """Make every compressor of the registry with default arguments."""
    given = {"cast": ("bfloat16",)}
    return tuple(
        factory(*given.get(name, ())) for name, factory in compressors.REGISTRY.items()
    )


def outcome(
    user: User, compressor: Compressor, d: int = _VECTOR_LENGTH
) -> Literal["works", "warned", "refused"]:
    """Make an algorithm with a compressor, and trace a step on d elements."""

    def step(x):
        return accepting(tx).update(x, tx.init(x), x, **extra_args(lambda y: x + y))[0]

    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        # That warning depends on the number of workers, not on the compressor's class.
        warnings.filterwarnings("ignore", ".* sends more than the exact mean")
        try:
            tx = user.make(compressor)
            vectors = jax.ShapeDtypeStruct((_WORKERS, d * _WORKERS), jnp.float32)
            jax.eval_shape(jax.vmap(step, axis_name="workers"), vectors)
        except ValueError:
            return "refused"
    return "warned" if seen else "works"


_HEADING = "## Which algorithm accepts which compressor"
_SECTION = """{heading}

<!-- `python -m experiments.fits` writes this section. -->

Algorithms check a compressor only by its facts (`CompressorFacts`), in
[`bagua_jax.compressors.compatibility`](../bagua_jax/compressors/compatibility.py). The
same rules apply to built-in and custom compressors. The relative squared error is `omega` for an
unbiased compressor and `1 - delta` for a biased one, at the length of the compressed
vector (or `max_error` squared, in the maximum norm, if that is smaller).

- **refused**: theory or arithmetic excludes the combination. A `ValueError` names the
  rule, the value and an alternative. It is raised when the algorithm is created, or, if
  the rule depends on the length of the vectors, when the first step is traced.
- **warned**: the combination may work, but has no guarantee. The algorithm gives
  one `UserWarning`.
- If the facts state no constant, the rules assume that it is too large. State `omega` or
  `delta` in the facts of a custom compressor.
- All these algorithms take a `seed`, so random compressors are allowed.
- The compressor of the original method is accepted without a warning: `sign("l2")` in the
  1-bit optimizers.
- A cast to 8 bits without a scale (`facts.range`) loses values below its range, and is refused.
- `unsafe=True` (`compressed_mean`) turns these checks off.

| algorithm | {classes} |
|---|{rule}|
{rows}

Built-in compressors with default arguments, for vectors of {length:,} elements:

| compressor | relative error | class |
|---|---:|---|
{compressors}
"""  # noqa: E501


_PAGE = Path("docs/compressors.md")
_WITHOUT_MANUAL = (
    f"# Compressors\n\n## Speed\n\nThe repository's {_PAGE} has times.\n\n"
)


def to_markdown() -> str:
    """Return the whole page, with a new last section.

    The text before that section is that of the manual, which only a checkout has.
    """
    page = Path(__file__).parents[1] / _PAGE
    return _with_section(page.read_text("utf-8") if page.exists() else _WITHOUT_MANUAL)


def _with_section(page: str) -> str:
    """Replace the last section of a page."""
    rows = [
        f"| `{user.label}` | "
        + " | ".join(outcome(user, compressor) for compressor in CLASSES.values())
        + " |"
        for user in USERS
    ]
    known = []
    for compressor in registered():
        error = relative_error(compressor, _VECTOR_LENGTH)
        size = "not stated" if error is None else f"{error:.3g}"
        name = compressor.facts.name
        known.append(f"| `{name}` | {size} | {classify(compressor)} |")
    return page.partition(_HEADING)[0] + _SECTION.format(
        heading=_HEADING,
        classes=" | ".join(CLASSES),
        rule="---|" * (len(CLASSES) - 1) + "---",
        rows="\n".join(rows),
        length=_VECTOR_LENGTH,
        compressors="\n".join(known),
    )


def main() -> int:
    """Write the last section of the page, and keep the text before it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--page", type=Path, default=_PAGE)
    page = parser.parse_args().page
    old = page.read_text("utf-8") if page.exists() else ""
    page.write_text(_with_section(old), "utf-8")
    print(page)
    return 0


if __name__ == "__main__":
    sys.exit(main())
