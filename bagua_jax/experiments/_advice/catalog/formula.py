"""Show LaTeX formulas of docstrings as plain text."""

import re
import unicodedata
from collections.abc import Iterator

_GREEK = (
    "alpha beta gamma delta epsilon zeta eta theta iota kappa lambda mu nu xi pi rho "
    "sigma tau phi chi psi omega"
).split()
# Placeholder for \quad: a wide space, which does not otherwise occur in formulas.
_QUAD = "\u2003"
_SYMBOLS = {
    name: unicodedata.lookup(f"GREEK SMALL LETTER {name.replace('lambda', 'lamda')}")
    for name in _GREEK
} | {
    "varepsilon": "ε",
    "Delta": "Δ",
    "infty": "∞",
    "sum": "Σ",
    "nabla": "∇",
    "leftarrow": "←",
    "to": "→",
    "rightarrow": "→",
    "mapsto": "→",
    "in": "∈",
    "le": "≤",
    "ge": "≥",
    "ne": "≠",
    "equiv": "≡",
    "approx": "≈",
    "sim": "~",
    "pm": "±",
    "cdot": "·",
    "oplus": "⊕",
    "star": "*",
    "top": "T",
    "mid": "|",
    "dots": "...",
    "ldots": "...",
    "cdots": "...",
    "lfloor": "⌊",
    "rfloor": "⌋",
    "lceil": "⌈",
    "rceil": "⌉",
    "langle": "⟨",
    "rangle": "⟩",
    "bmod": "mod",
    "pmod": "mod",
    "quad": _QUAD,
    "qquad": _QUAD,
    "|": "‖",
    "\\": "\n",
    ",": " ",
    "!": "",
}
_ACCENTS = {"hat": "\u0302", "bar": "\u0304", "tilde": "\u0303"}
_SIZE_COMMANDS = ("big", "Big", "bigg", "Bigg", "left", "right")
_FONT_COMMANDS = ("text", "mathrm", "mathbb", "mathbf")


def readable(formula: str) -> str:
    r"""Return a formula as plain text; an unknown command becomes its name.

    Args:
        formula: LaTeX, limited to the commands that docstrings use.

    Example:
        >>> readable(r"d_{t+1}^i \leftarrow \tfrac1n \sum_i \frac{\hat g_i}{1 + \beta}")
        'd_(t+1)^i ← 1/n Σ_i ĝ_i/(1 + β)'
    """
    text = _parse_group(iter(re.findall(r"\\[A-Za-z]+|\\.|[^\\]", formula, re.DOTALL)))
    lines = (
        "  ".join(filter(None, (" ".join(part.split()) for part in line.split(_QUAD))))
        for line in text.split("\n")
    )
    return unicodedata.normalize("NFC", "\n".join(lines))


def _parse_group(tokens: Iterator[str]) -> str:
    """Convert tokens to text, up to the end of their group."""
    written = ""
    for token in tokens:
        if token == "}":
            break
        written += _parse_token(token, tokens)
    return written


def _parse_token(token: str, tokens: Iterator[str]) -> str:
    """Convert a token with its arguments."""
    if token == "{":
        return _parse_group(tokens)
    if token in "^_":
        return token + _parenthesize(_parse_argument(tokens))
    if not token.startswith("\\"):
        return "" if token == "&" else token
    name = token[1:]
    if name in ("frac", "tfrac"):
        return (
            f"{_parenthesize(_parse_argument(tokens))}/"
            f"{_parenthesize(_parse_argument(tokens))}"
        )
    if name == "sqrt":
        return "√" + _parenthesize(_parse_argument(tokens))
    if name in _ACCENTS:
        letter = _parse_argument(tokens)
        return letter[:1] + _ACCENTS[name] + letter[1:]
    if name in _FONT_COMMANDS:
        return _parse_argument(tokens)
    if name in ("begin", "end"):
        _parse_argument(tokens)
        return ""
    return "" if name in _SIZE_COMMANDS else _SYMBOLS.get(name, name)


def _parse_argument(tokens: Iterator[str]) -> str:
    token = next((token for token in tokens if not token.isspace()), "")
    return _parse_token(token, tokens) if token else ""


def _parenthesize(text: str) -> str:
    """Add parentheses unless the text is a single number, name or call."""
    outside = re.sub(r"\|[^|]*\|", "", text)
    while outside != (outside := re.sub(r"\([^()]*\)", "", outside)):
        pass
    return f"({text})" if re.search(r"[\s+\-·/,=<>→⊕]", outside) else text
