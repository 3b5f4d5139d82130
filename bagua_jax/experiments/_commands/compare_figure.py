"""Draw the figure that the flags of ``compare`` ask for."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bagua_jax.experiments._commands import base
from bagua_jax.experiments._commands.compare_axes import TRAINING, Panel
from bagua_jax.experiments._commands.compare_flags import CompareCommand
from bagua_jax.experiments._reports import (
    aligned,
    bars,
    costs,
    effect_figures,
    effects,
    figures,
)
from bagua_jax.experiments._reports.facets import Facet, Facets
from bagua_jax.experiments._reports.grid import ALGORITHM
from bagua_jax.experiments._reports.heat_maps import HeatMaps
from bagua_jax.experiments._reports.standings import Standings
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs.finished import Finished


class Figure:
    """The figure of one task.

    Args:
        command: the flags.
        table: all settings.
        kept: those of the tables.
        effect: what ``--panel`` shows, unless that is learning curves.
        split_by: the second field of ``--panel``, if it has one.
        against: the horizontal axes without ``--panel``.
        title: also without it.

    Raises:
        ConfigError: if that field cannot split the figure, or a scale does not apply.
    """

    def __init__(
        self,
        command: CompareCommand,
        table: Standings,
        kept: Standings,
        *,
        effect: effects.Effect | None,
        split_by: str,
        against: Sequence[str],
        title: str,
    ):
        self._command = command
        self._table = table
        self._kept = kept
        self._effect = effect
        self._against = against
        self._title = title
        self._network = "" if command._networks[1:] else command.network
        self._panel = Panel.read(command.panel)
        self._maps = (
            HeatMaps(effect, split_by) if effect and self._panel.second else None
        )
        self._facets = self._split(split_by) if self._panel.facet else None
        if self._bars and (command.layout.ylim or command.layout.yscale != "auto"):
            raise ConfigError(
                "--ylim and --yscale: bars are horizontal. Use --xlim or --xscale."
            )

    @property
    def titles(self) -> list[str]:
        """The titles of the panels, if there are several."""
        return [*self._facets.panels] if self._facets else []

    def _split(self, field: str) -> Facets:
        table = self._table
        if self._effect:
            lines = self._effect.points["line"].to_dict()
        else:
            lines = {name: table.contenders[name] for name in self._kept_by_contender()}
        return Facets(table, field, {str(k): x for k, x in lines.items()})

    def show(self, path: Path) -> None:
        """Write the figure."""
        console = base.console()
        if self._panel.has_curves and len(self._curves()) < len(self._kept.settings):
            console.print(
                "Drawing the best settings (--every draws all) ...", style="dim"
            )
        self._draw(path)
        console.print(f"written: {path}", soft_wrap=True)
        self._command._show(path, self._draw)

    def _curves(self) -> list[costs.Aligned]:
        command, table = self._command, self._table
        if command.every and not command.best:
            return [*table.settings.values()]
        if self._kept is table:
            return table.drawn()
        settings = [table.settings[name] for name in self._kept_by_contender()]
        if not command.panel:
            return settings
        # The table has the tuned fields. They stay if a label has values, such as
        # fedprox-0.1, which may not be the tuned ones.
        return [
            x
            if _has_values_in_label(x.runs[0])
            else x._replace(name=table.contenders[x.name])
            for x in settings
        ]

    def _kept_by_contender(self) -> list[str]:
        """In this order a line keeps its color, whichever learning rate is its best."""
        names = (name for names in self._table.rivals.values() for name in names)
        return [name for name in names if name in self._kept.settings]

    def _draw(self, path: Path) -> None:
        command, axis = self._command, self._panel.axis
        network, width, layout = self._network, command.width, command.layout
        if self._maps:
            self._maps.draw(path, width, layout)
        elif self._facets:
            self._facets.draw(self._plot, path, width, layout, self._bars)
        elif self._effect:
            with figures.paper_panels(path, width, bars=self._bars) as (panel,):
                self._plot(panel)
        elif axis:
            options = network, width, layout, self._style()
            aligned.draw_panel(self._curves(), self._key, axis, path, *options)
        else:
            options = network, self._title, layout, self._style()
            aligned.draw(self._curves(), self._key, self._against, path, *options)

    @property
    def _key(self) -> str:
        """The recorded number of the curves."""
        return "train/loss" if self._panel.result == TRAINING else self._table.metric

    @property
    def _bars(self) -> int:
        """The most bars of a panel."""
        if self._panel.axis != ALGORITHM:
            return 0
        if self._facets:
            return max(len(facet.lines) for facet in self._facets.panels.values())
        return len(self._kept.settings)

    def _style(self, facet: Facet | None = None) -> aligned.Style:
        look = figures.look_on_paper if self._panel.axis else figures.line_style
        colors = facet.colors if facet else None
        return aligned.Style(look, self._table.has_deviations, colors)

    def _plot(self, panel: Any, facet: Facet | None = None) -> None:
        """Fill a panel with an effect, or with the curves of a facet."""
        command, effect = self._command, self._effect
        if effect:
            plot = bars.plot if self._bars else effect_figures.plot
            effect = effect.only(facet.lines) if facet else effect
            plot(panel, effect, command.layout, self._style(facet).colors)
        elif facet:
            settings = self._table.settings
            curves = [settings[k]._replace(name=x) for k, x in facet.lines.items()]
            options = self._network, command.layout, self._style(facet)
            aligned.plot(panel, curves, self._key, self._panel.axis, *options)


def _has_values_in_label(run: Finished) -> bool:
    return run.label.startswith(f"{run.settings.get('algorithm.name')}-")
