"""The scales, limits and labels of a figure that the user has chosen."""

from dataclasses import dataclass
from typing import Any, Literal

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
        legend: Names of algorithms in the legend, such as gradient_allreduce=GD.
    """

    xscale: _Scale = "auto"
    yscale: _Scale = "auto"
    xlim: tuple[float, float] | None = None
    ylim: tuple[float, float] | None = None
    xlabel: str = ""
    ylabel: str = ""
    legend: tuple[str, ...] = ()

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

    def require_labels(self, labels: list[str]) -> None:
        """Raise a ConfigError if ``legend`` has another label than these."""
        for label in {word.partition("=")[0] for word in self.legend} - {*labels}:
            raise unknown("--legend", label, labels, "label")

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
