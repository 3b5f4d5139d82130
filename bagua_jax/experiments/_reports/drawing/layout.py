"""The scales, limits and labels of a figure that the user has chosen."""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Literal

from bagua_jax.experiments._reports.settings.object_names import spoken
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown

_Scale = Literal["auto", "linear", "log"]


@dataclass(frozen=True)
class Layout:
    """Scales, limits and labels of the figure.

    Attributes:
        xscale: Scale of the horizontal axes. By default bytes and seconds are
            logarithmic, and the others linear.
        yscale: Scale of the metric. By default a gap is logarithmic, and so is a loss
            that spans more than a decade.
        xlim: Left and right end of the horizontal axis, such as 0 2e6.
        ylim: Lower and upper end of the metric's axis, such as 1e-10 1.
        xlabel: Label of the horizontal axis. Text between two $ is a formula.
        ylabel: Label of the metric's axis.
        legend: New names for algorithms, panels, lines, or their parts between commas,
            such as gradient_allreduce=GD "local steps 4=H=4".
        theory: Draw each curve's predicted mean as a dashed line. This needs a linear
            method on a quadratic loss. Other strongly convex runs with full batches get
            a proved bound as a dotted line. A warning says why a curve has neither.
    """

    xscale: _Scale = "auto"
    yscale: _Scale = "auto"
    xlim: tuple[float, float] | None = None
    ylim: tuple[float, float] | None = None
    xlabel: str = ""
    ylabel: str = ""
    legend: tuple[str, ...] = ()
    theory: bool = False

    def __post_init__(self):
        for flag, ends in (("--xlim", self.xlim), ("--ylim", self.ylim)):
            if ends and not -1e300 < ends[0] < ends[1] < 1e300:
                raise ConfigError(
                    f"{flag}: must be two finite numbers, the smaller first; got "
                    f"{ends[0]:g} {ends[1]:g}."
                )
        for word in self.legend:
            if "=" not in word:
                raise ConfigError(f"--legend: must be LABEL=NAME, got {quote(word)}.")
        texts = [("--xlabel", self.xlabel), ("--ylabel", self.ylabel)]
        for flag, text in (*texts, *(("--legend", word) for word in self.legend)):
            _check_formulas(flag, text)

    @property
    def names(self) -> dict[str, str]:
        """The new names of ``legend``, by the old ones, which may contain calls."""
        pairs = (re.fullmatch(r"(?s)((?:\(.*?\)|[^=])*)=(.*)", x) for x in self.legend)
        return {pair[1]: pair[2] for pair in pairs if pair}

    def renamed(self, name: str, escape: Callable[[str], str] = str) -> str:
        """Rename a line or its parts; ``escape`` treats the parts that stay."""
        names = {spoken(old): new for old, new in self.names.items()}
        name = spoken(name)
        parts = [name] if name in names else parts_of(name)
        return ", ".join(filter(None, (names.get(x, escape(x)) for x in parts)))

    def require_names(self, names: Iterable[str]) -> None:
        """Raise a ConfigError if ``legend`` has other names than these and parts."""
        names = map(spoken, names)
        known = dict.fromkeys(x for name in names for x in (*parts_of(name), name))
        for name in {*map(spoken, self.names)} - known.keys():
            raise unknown("--legend", name, known, "label")

    def apply(self, panel: Any, axis: Literal["x", "y"]) -> None:
        """Set the limits and the label of an axis, whose scale is already set.

        Raises:
            ConfigError: if a logarithmic axis would begin at or below 0.
        """
        ends, label = getattr(self, f"{axis}lim"), getattr(self, f"{axis}label")
        if ends and ends[0] <= 0 and getattr(panel, f"get_{axis}scale")() == "log":
            raise ConfigError(
                f"--{axis}lim: a logarithmic axis must begin above 0, got {ends[0]:g}. "
                f"Use a positive number, or --{axis}scale linear."
            )
        chosen = {f"{axis}lim": ends, f"{axis}label": label}
        panel.set(**{name: value for name, value in chosen.items() if value})


def parts_of(name: str) -> list[str]:
    """Split a name at the commas that are outside of calls."""
    return re.split(r", (?![^(]*\))", name)


def formula_error(text: str) -> str:
    """Return why matplotlib cannot draw the formulas of a text; empty if it can."""
    if "$" not in text:
        return ""
    from matplotlib import cbook, mathtext

    try:
        if cbook.is_math_text(text):
            mathtext.MathTextParser("path").parse(text)
    except ValueError as error:
        return str(error).strip().splitlines()[-1]
    return ""


def _check_formulas(flag: str, text: str) -> None:
    if reason := formula_error(text):
        raise ConfigError(
            f"{flag}: {quote(text)} is not a formula that matplotlib can draw: "
            rf"{reason}. Write \$ for a dollar sign."
        )
