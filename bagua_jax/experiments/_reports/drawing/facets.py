"""Split a figure for a paper into a panel for each value of a field."""

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from bagua_jax.experiments._reports.drawing import colors, figures
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.results import effects
from bagua_jax.experiments._reports.results.standings import Parts, Standings
from bagua_jax.experiments._reports.settings.grid import ALGORITHM, is_within
from bagua_jax.experiments.config.messages import ConfigError

_MOST_PANELS = 12
_MARGIN = 0.02


@dataclasses.dataclass(frozen=True)
class Facet:
    """What one panel shows.

    Attributes:
        lines: the line of each of its settings.
        colors: of the lines of all panels.
        details: of the lines for which they are the same in all panels.
    """

    lines: Mapping[str, str]
    colors: Mapping[str, str]
    details: Mapping[str, str]


class Facets:
    """The panels of a field. A setting without the field is in all of them.

    Args:
        table: standings that show the field.
        field: a column of their grid, or ``ALGORITHM``.
        parts: the line of each drawn setting, as a single panel would name it.
        details: gives the details of a panel's lines, from the line of each setting.

    Raises:
        ConfigError: if the field has too many values.
    """

    def __init__(
        self,
        table: Standings,
        field: str,
        parts: Mapping[str, Parts],
        details: Callable[[Mapping[str, str]], Mapping[str, str]],
    ):
        labels = table.grid.labels
        if field == ALGORITHM:
            titles = {name: labels[name] for name in parts}
            parts = {name: x[1:] or x for name, x in parts.items()}
        else:
            titles = effects.titles_of(table, field)
            others = effects.lines_of(table, field)
            parts = {  # a contender's name spells its condition in another way
                k: others[k] if x == table.parts(k) else _common(x, others[k])
                for k, x in parts.items()
            }
        lines = {name: ", ".join(x) for name, x in parts.items()}
        owners = {line: labels[name] for name, line in lines.items()}
        color = colors.of_lines(owners, table.runs)
        members = {
            title: {k: x for k, x in lines.items() if titles.get(k, title) == title}
            for title in titles.values()
        }
        self._details = {title: details(x) for title, x in members.items()}
        shared = {}
        for line in owners:
            texts = {x[line] for x in self._details.values() if line in x}
            if len(texts) == 1:
                shared[line] = texts.pop()
        self.panels = {title: Facet(x, color, shared) for title, x in members.items()}
        self._has_one_scale = not is_within(field, "task")
        if len(self.panels) > _MOST_PANELS:
            raise ConfigError(
                f"--panel: a figure has at most {_MOST_PANELS} panels, and {field} has "
                f"{len(self.panels)} values. Choose some, with --by {field}=A,B."
            )

    def draw(
        self,
        plot: Callable[[Any, Facet], None],
        path: Path,
        width: float,
        layout: Layout,
        bars: int = 0,
    ) -> Any:
        """Write the figure; ``plot`` fills a panel, which is ``width`` inches wide."""
        with figures.paper_panels(path, width, len(self.panels), bars) as panels:
            for panel, (title, facet) in zip(panels, self.panels.items(), strict=True):
                plot(panel, facet)
                if not bars:
                    self._add_details(panel, title, layout)
                # Notes, such as that on smoothing, are at the right.
                notes = panel.get_title("right").splitlines()
                name = layout.renamed(title, figures.plain_text)
                panel.set_title(name + "\n" * len(notes), fontsize=8, pad=3)
            if self._has_one_scale:
                _share_limits(panels, "x" if bars else "y", layout)
        return panels[0].figure

    def _add_details(self, panel: Any, title: str, layout: Layout) -> None:
        """Give a panel a legend of the tuned values that other panels do not share."""
        from matplotlib.lines import Line2D

        facet = self.panels[title]
        handles = [
            Line2D([], [], color=facet.colors[line], label=name)
            for line, text in self._details[title].items()
            if line not in facet.details
            and (name := layout.renamed(text, figures.plain_text))
        ]
        if handles:
            panel.legend(handles=handles, fontsize=6, handlelength=1)


def _common(first: Parts, second: Parts) -> Parts:
    return tuple(part for part in first if part in second)


def _share_limits(panels: list[Any], axis: str, layout: Layout) -> None:
    """Give the results of all panels one scale."""
    filled = [panel for panel in panels if len(panel.get_yticks())] or panels
    if any(panel.get_yscale() == "log" for panel in filled):
        for panel in filled:
            if panel.get_yscale() != "log":
                figures.scale_losses(panel, scale="log")
                panel.autoscale(axis="y")
                layout.apply(panel, "y")
        filled = [panel for panel in filled if panel.get_yscale() == "log"]
    filled = [x for x in filled if axis == "x" and x.get_xscale() == "log"] or filled
    ends = [end for panel in filled for end in getattr(panel, f"get_{axis}lim")()]
    limits = min(ends), max(ends)
    if axis == "y" and not layout.ylim:  # the margin of a flat panel is too small now
        scale = filled[0].yaxis.get_transform()
        low, high = scale.transform(limits)
        margin = _MARGIN * (high - low)
        limits = scale.inverted().transform([low - margin, high + margin])
    for panel in filled:
        panel.set(**{f"{axis}lim": limits})
        if axis == "y" and panel.get_yscale() == "log" and limits[1] > 1e6 * limits[0]:
            panel.set_yscale("log")  # the ticks of a short axis would vanish
