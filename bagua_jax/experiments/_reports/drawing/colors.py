"""One color for each algorithm, the same in all figures and pages of a project.

``run``, ``sweep`` and ``tune`` add new labels to ``colors.json`` in the output folder,
such as ``runs``. A user may edit the colors there.
"""

import colorsys
import contextlib
import itertools
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from bagua_jax.experiments._reports.settings.seeds import BASELINE
from bagua_jax.experiments._store import folders
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished

_FILE = "colors.json"
_BLACK = "#000000"
# Okabe and Ito's colors, as in the style sheet: distinct with any color vision.
_PALETTE = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#8c8c00")


def of_labels(runs: Sequence[Finished], *, keep: bool = False) -> dict[str, str]:
    """Return the color of each label, as ``#rrggbb``.

    Args:
        runs: the runs of a figure or page.
        keep: whether to store the colors of new labels.
    """
    own = (run.folder for run in runs if run.settings["where"] != FROM_FILE)
    outputs = [folder.resolve().parent.parent for folder in own]
    return in_folders({run.label for run in runs}, outputs, keep=keep)


def in_folders(
    labels: Iterable[str], outputs: Sequence[Path], *, keep: bool = False
) -> dict[str, str]:
    """Return colors as :func:`of_labels` does, given the runs' output folders."""
    files = [*dict.fromkeys(output / _FILE for output in outputs)]
    known = {BASELINE: _BLACK}
    for file in reversed(files):
        known |= _read(file)
    found: dict[str, str] = {}
    for label in sorted(labels, key=lambda x: (x not in known, x)):
        color = known.get(label)
        if color is None or color in found.values():
            uses = Counter(known.values())
            free = (x for x in _all_colors() if x not in found.values())
            spare = max(1, len(_PALETTE) - len({*_PALETTE} & {*found.values()}))
            color = min(itertools.islice(free, spare), key=uses.__getitem__)
        found[label] = known[label] = color
    if keep and files and (stored := _read(files[0])).keys() != (found | stored).keys():
        with contextlib.suppress(OSError):
            folders.write_json(files[0], found | stored)
    return found


def of_settings(groups: Mapping[str, Sequence[Finished]]) -> dict[str, str]:
    """Return a color for each setting, as :func:`of_lines` does."""
    labels = {name: runs[0].label for name, runs in groups.items()}
    return of_lines(labels, [runs[0] for runs in groups.values()])


def of_lines(labels: Mapping[str, str], runs: Sequence[Finished]) -> dict[str, str]:
    """Return a color for each line; the first of a label has that label's color.

    Further lines get other hues. If many lines belong to many labels, they are lighter
    instead, so that a hue stands for an algorithm.

    Args:
        labels: the label of each line.
        runs: runs with these labels.
    """
    of_label = of_labels(runs)
    counts = Counter(labels.values())
    repeated = sum(count > 1 for count in counts.values())
    has_hues = repeated <= 2 or len(labels) <= len(_PALETTE) + 1
    free = (color for color in _all_colors() if color not in of_label.values())
    seen: Counter[str] = Counter()
    colors = {}
    for line, label in labels.items():
        if seen[label] and has_hues:
            colors[line] = next(free)
        else:
            colors[line] = lighter(of_label[label], 0.7 * seen[label] / counts[label])
        seen[label] += 1
    return colors


def lighter(color: str, share: float) -> str:
    """Mix a color with a share of white.

    >>> lighter("#0000ff", 0.5)
    '#8080ff'
    """
    return "#" + bytes(round(x + share * (255 - x)) for x in _channels(color)).hex()


def on_dark(color: str) -> str:
    """Return the color to use on a dark background; grays are inverted."""
    red, green, blue = _channels(color)
    if red == green == blue:
        return "#" + f"{238 - red * 2 // 3:02x}" * 3
    return lighter(color, 0.25)


def _channels(color: str) -> bytes:
    return bytes.fromhex(color[1:])


def _all_colors() -> Iterator[str]:
    """Yield the palette, then hues a golden angle apart, dark and light in turn."""
    yield from _PALETTE
    for i in itertools.count():
        hue = (0.76 + i * 0.381966) % 1
        rgb = colorsys.hls_to_rgb(hue, (0.3, 0.62)[i % 2], 0.75)
        yield "#" + bytes(round(255 * x) for x in rgb).hex()


def _read(file: Path) -> dict[str, str]:
    try:
        stored = json.loads(file.read_text("utf-8-sig")).items()
    except (OSError, ValueError, AttributeError):
        return {}
    return {k: v.lower() for k, v in stored if re.fullmatch("#[0-9a-fA-F]{6}", str(v))}
