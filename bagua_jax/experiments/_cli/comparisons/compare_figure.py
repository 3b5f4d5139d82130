"""Draw the figure that answers the question of ``compare``."""

import dataclasses
import functools
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._reports.drawing import (
    aligned,
    bars,
    effect_figures,
    figures,
    theory_lines,
)
from bagua_jax.experiments._reports.drawing.facets import Facet, Facets
from bagua_jax.experiments._reports.drawing.heat_maps import HeatMaps
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.results import effects
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs.finished import Finished


class Figure:
    """The figure of one task.

    Args:
        table: all settings, and the question.
        chosen: the best settings; empty if the tables have all.
        effect: the results by a field, if the question has one.
        layout: scales, limits and labels.
        width: of a panel in inches.
        title: of an overview.

    Attributes:
        drawn: matplotlib's figure, after :meth:`write`.

    Raises:
        ConfigError: if a field cannot split the figure, or a scale does not apply.
    """

    def __init__(
        self,
        table: Standings,
        chosen: Collection[str],
        effect: effects.Effect | None,
        layout: Layout,
        width: float,
        title: str,
    ):
        question = table.question
        self.drawn: Any = None
        self._table = table
        self._question = question
        self._is_tuned = bool(chosen)
        # In this order a line keeps its color, whichever learning rate is its best.
        names = (name for names in table.rivals.values() for name in names)
        self._kept = [name for name in names if name in chosen or not chosen]
        self._effect = None if question.has_curves else effect
        self._layout = layout
        self._width = width
        self._title = title
        self._maps = (
            HeatMaps(effect, question.second) if effect and question.second else None
        )
        self._facets = self._split() if question.facet else None
        if layout.theory and not question.has_curves:
            raise ConfigError(
                "--theory: is for learning curves. Choose a cost as the axis of the "
                "panel, such as steps."
            )
        if self._bars and (layout.ylim or layout.yscale != "auto"):
            raise ConfigError(
                "--ylim and --yscale: bars are horizontal. Use --xlim or --xscale."
            )

    @property
    def titles(self) -> list[str]:
        """The titles of the panels, if there are several."""
        return [*self._facets.panels] if self._facets else []

    def _split(self) -> Facets:
        if self._effect:
            parts = dict(self._effect.points[["parts"]].itertuples())
        else:
            parts = {name: self._table.parts(name) for name in self._kept}
        return Facets(self._table, self._question.facet, parts, self._details)

    def _details(self, lines: Mapping[str, str]) -> Mapping[str, str]:
        """Return the details of each line, given the line of each setting."""
        if self._effect:
            return self._effect.only(lines).details
        details = self._table.details
        return {line: ", ".join(details[name].values()) for name, line in lines.items()}

    def write(self, path: Path) -> None:
        """Draw the figure, and say so."""
        console = base.console()
        if self._question.has_curves and len(self.curves) < len(self._kept):
            console.print(
                "Drawing the best settings (--every draws all) ...", style="dim"
            )
        if self._layout.theory:
            self._predict()
        self.drawn = self.draw(path)
        console.print(f"written: {path}", soft_wrap=True)
        if self._layout.ylim and not self._maps:
            self._warn_if_empty(*self._layout.ylim)

    def _predict(self) -> None:
        """Make the lines of theory; say why a curve has none, and how to read them."""
        names = self._kept if self._facets else self.curves
        found = {}
        refused = []
        for name in names:
            line = theory_lines.of(self._table.settings[name], self._question.curve)
            if isinstance(line, str):
                refused.append(line)
            else:
                found[self._layout.renamed(name)] = line
        for sentence in theory_lines.refusals(refused):
            warn(sentence)
        for note in theory_lines.notes(found, self._layout):
            base.console().print(note, soft_wrap=True)
        if not found:  # nothing needs pale curves
            self._layout = dataclasses.replace(self._layout, theory=False)

    def _warn_if_empty(self, low: float, high: float) -> None:
        panels = [x for x in self.drawn.axes if x.get_ylim() == (low, high)]
        ends = [x.dataLim.intervaly for x in panels if x.dataLim.y0 <= x.dataLim.y1]
        if ends and all(top < low or high < bottom for bottom, top in ends):
            warn(
                f"--ylim: the figure is empty between {low:g} and {high:g}. Its values "
                f"are between {np.min(ends):.3g} and {np.max(ends):.3g}."
            )

    @functools.cached_property
    def curves(self) -> dict[str, str]:
        """The name of the curve of each drawn setting."""
        table = self._table
        if self._question.draws_all:
            return {name: name for name in table.settings}
        if not self._is_tuned:
            return {setting.name: setting.name for setting in table.drawn()}
        return {x: table.contenders[x] if self._is_short(x) else x for x in self._kept}

    def _is_short(self, name: str) -> bool:
        """Return whether a curve has the name of its contender, without the rate."""
        if self._question.draws_all or not self._is_tuned:
            return False
        run = self._table.groups[name][0]
        labels = [self._table.grid.labels[x] for x in self._kept]
        renamed = self._layout.names
        if (
            run.label in renamed
            and name not in renamed
            and labels.count(run.label) == 1
        ):
            return True
        # A label such as fedprox-0.1 has values, which may not be the tuned ones.
        return self._question.kind == "curves" and not _has_values_in_label(run)

    def draw(self, path: Path) -> Any:
        """Write the figure, and return it."""
        question = self._question
        layout = self._layout
        if self._maps:
            return self._maps.draw(path, self._width, layout)
        if self._facets:
            return self._facets.draw(self._plot, path, self._width, layout, self._bars)
        if self._effect:
            with figures.paper_panels(path, self._width, bars=self._bars) as (panel,):
                self._plot(panel)
            return panel.figure
        curves = self._named(self.curves)
        short = {k: line for k, line in self.curves.items() if self._is_short(k)}
        style = self._style(None, self._details(short))
        axes = question.axes.drawn
        if question.kind == "curves":
            options = question.machine.network, self._width, layout, style
            return aligned.draw_panel(curves, question.curve, axes[0], path, *options)
        options = question.machine.network, self._title, layout, style
        return aligned.draw(curves, question.curve, axes, path, *options)

    def _named(self, lines: Mapping[str, str]) -> list[costs.Aligned]:
        return [self._table.settings[k]._replace(name=x) for k, x in lines.items()]

    @property
    def _bars(self) -> int:
        """The most bars of a panel."""
        if self._question.kind != "bars":
            return 0
        if self._facets:
            return max(len(facet.lines) for facet in self._facets.panels.values())
        return len(self._kept)

    def _style(
        self, colors: Mapping[str, str] | None, details: Mapping[str, str]
    ) -> aligned.Style:
        is_panel = self._question.kind == "curves"
        look = figures.look_on_paper if is_panel else figures.line_style
        return aligned.Style(look, self._question.has_deviations, colors, details)

    def _plot(self, panel: Any, facet: Facet | None = None) -> None:
        """Fill a panel with an effect, or with the curves of a facet."""
        question = self._question
        colors = facet.colors if facet else None
        if effect := self._effect:
            effect = effect.only(facet.lines) if facet else effect
            if self._bars:
                bars.plot(panel, effect, self._layout, colors)
            else:
                details = facet.details if facet else None
                effect_figures.plot(panel, effect, self._layout, colors, details)
        elif facet:
            style = self._style(colors, facet.details)
            options = question.axes.drawn[0], question.machine.network, self._layout
            aligned.plot(
                panel, self._named(facet.lines), question.curve, *options, style
            )


def _has_values_in_label(run: Finished) -> bool:
    return run.label.startswith(f"{run.settings.get('algorithm.name')}-")
