"""Compressors from text such as ``"randk(0.5, scaled=False)"``."""

import ast
import difflib
from collections.abc import Callable, Mapping
from typing import Any

from bagua_jax.compressors.base import Compressor

__all__ = ["from_text"]

_KEYWORDS = {"true": True, "false": False, "null": None}  # YAML spellings


def from_text(
    text: str, registry: Mapping[str, Callable[..., Compressor]], caller: str
) -> Compressor:
    """Call the factory that a text names, without evaluating any code.

    Args:
        text: a name, or a call whose arguments are literals or bare words.
        registry: factories by name.
        caller: function to name in errors.

    Raises:
        ValueError: if the text is not such a call, or the factory refuses its
            arguments.

    Example:
        >>> from bagua_jax.compressors import REGISTRY
        >>> from_text("randk(0.5, mask=private)", REGISTRY, "f").facts.unbiased
        True
    """
    name = text.partition("(")[0].strip()
    if name not in registry:
        near = difflib.get_close_matches(name, registry, n=1)
        cure = f"Did you mean {near[0]!r}?" if near else f"Use one of {list(registry)}."
        raise ValueError(f"{caller}: there is no compressor {name!r}. {cure}")
    try:
        call = ast.parse(text.strip(), mode="eval").body
        if isinstance(call, ast.Name):
            return registry[name]()
        if not (isinstance(call, ast.Call) and isinstance(call.func, ast.Name)):
            raise SyntaxError("it is not one call")
        named = {str(each.arg): _parse_argument(each.value) for each in call.keywords}
        return registry[name](*map(_parse_argument, call.args), **named)
    except (SyntaxError, TypeError) as error:
        raise ValueError(
            f"{caller}: cannot read the compressor {text!r}: {error.args[0]}. Write it "
            "like 'randk(0.5, scaled=False)', or pass the compressor itself."
        ) from None


def _parse_argument(node: ast.expr) -> Any:
    if isinstance(node, ast.Name):
        return _KEYWORDS.get(node.id, node.id)
    try:
        return ast.literal_eval(node)
    except ValueError:
        raise SyntaxError(f"{ast.unparse(node)} is not a number or a word") from None
