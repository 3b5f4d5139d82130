"""Draw results against two fields, with a map for each algorithm."""

import math
import textwrap
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax.experiments._reports.drawing import figures
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.results import effects
from bagua_jax.experiments._reports.results.effects import Effect
from bagua_jax.experiments._reports.tables import effect_tables
from bagua_jax.experiments.config.messages import ConfigError

_ROW_INCHES = 0.27
_MARGIN_INCHES = 0.75  # of a map's title and horizontal axis
_MOST_VALUES = 20
_MOST_WIDE_CELLS = 3  # of a row, that have room for a range on one line


class HeatMaps:
    """The points of an effect, arranged by a second field of its ``table.by``.

    Settings that lack one of the fields are only in the table.

    Raises:
        ConfigError: if no setting has both fields, or one has too many values.
    """

    def __init__(self, across: Effect, field: str):
        self._across = across
        self._is_less_better = across.sign < 0
        self._up = effects.of_field(across.table, field, across.cost)
        self._maps: dict[str, list[str]] = {}
        for name in across.points.dropna(subset=[across.field, field]).index:
            # Each line lacks one of the two fields, so the common parts lack both.
            first, second = (x.points.at[name, "parts"] for x in (across, self._up))
            common = (x for x in first if x in second)
            self._maps.setdefault(", ".join(common), []).append(name)
        most = max(len(across.ticks), len(self._up.ticks))
        if not self._maps or field == across.field or most > _MOST_VALUES:
            raise ConfigError(
                "--panel: a heat map needs two fields of one algorithm, each with at "
                f"most {_MOST_VALUES} values; got {across.field} and {field}. Name one."
            )

    def draw(self, path: Path, width: float, layout: Layout) -> Any:
        """Write the maps; ``yscale`` and ``ylim`` of the layout are for the colors."""
        from matplotlib import colors

        names = [name for names in self._maps.values() for name in names]
        means = self._across.points.loc[names, "mean"].dropna().tolist() or [1.0]
        low, high = layout.ylim or (min(means), max(means))
        is_steep = layout.yscale == "auto" and self._is_less_better and high > 10 * low
        is_log = low > 0 and (is_steep or layout.yscale == "log")
        norm = (colors.LogNorm if is_log else colors.Normalize)(low, high)
        count = len(self._maps)
        details = max(len(self._across.table.details[name]) for name in names)
        height = _MARGIN_INCHES + (_ROW_INCHES + 0.11 * details) * max(
            3, len(self._up.ticks)
        )
        with figures.styled(figures.ON_PAPER, {"axes.grid": False}):
            size = width, count * height
            figure, panels = figures.subplots(count, squeeze=False, figsize=size)
            for panel, title in zip(panels[:, 0], self._maps, strict=True):
                self._fill(panel, self._maps[title], norm)
                self._label(panel, title, layout)
            path.parent.mkdir(parents=True, exist_ok=True)
            figure.savefig(path, bbox_inches="tight")
        return figure

    def _fill(self, panel: Any, names: list[str], norm: Any) -> None:
        """Color each cell, the better the brighter, and write its mean into it."""
        across, up = self._across, self._up
        means = np.full((len(up.ticks), len(across.ticks)), math.nan)
        for name in names:
            x, y = ([*e.ticks].index(e.points.at[name, "x"]) for e in (across, up))
            mean, fault = across.points.loc[name, ["mean", "fault"]]
            (result,) = across.estimates(across.points.loc[[name]])
            means[y, x] = mean
            is_dark = not fault and bool(norm(mean) > 0.5) == self._is_less_better
            text = textwrap.fill(fault, 10) or effect_tables.short_text(across, result)
            if len(across.ticks) > _MOST_WIDE_CELLS:
                text = text.replace(" to ", " to\n")
            details = map(figures.plain_text, across.table.details[name].values())
            text = "\n".join([text, *details])
            color = "white" if is_dark else "black"
            panel.text(x, y, text, ha="center", va="center", color=color, fontsize=6.5)
        palette = "viridis_r" if self._is_less_better else "viridis"
        panel.imshow(means, palette, norm, aspect="auto", origin="lower")

    def _label(self, panel: Any, title: str, layout: Layout) -> None:
        plain = figures.plain_text
        name = layout.renamed(title, plain)
        measure = self._across.measure + self._across.origin
        panel.set_title(f"{name}: {plain(measure)}", fontsize=8)
        for axis, effect, label in (
            (panel.xaxis, self._across, layout.xlabel),
            (panel.yaxis, self._up, layout.ylabel),
        ):
            texts = [*map(plain, effect.ticks.values())]
            axis.set_ticks(range(len(texts)), texts)
            axis.set_label_text(label or plain(effect.title))
        if not self._across.numbers:
            panel.tick_params("x", labelrotation=20)
