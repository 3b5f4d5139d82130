"""One color for each algorithm, the same in all figures and pages of a project.

``run``, ``sweep`` and ``tune`` add new labels to ``colors.json`` in the output folder,
such as ``runs``. A user may edit the colors there. If two labels of a figure have
nearly the same color, the second gets another one in that figure.
"""

import contextlib
import json
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from bagua_jax.experiments._reports.drawing import palette
from bagua_jax.experiments._reports.settings.seeds import BASELINE
from bagua_jax.experiments._store import folders
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished

_FILE = "colors.json"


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
    known = {BASELINE: palette.BLACK}
    for file in reversed(files):
        known |= _read(file)
    found: dict[str, str] = {}
    for label in sorted(labels, key=lambda x: (x not in known, x)):
        color = known.get(label)
        if color is None or not palette.is_apart(color, found.values()):
            color = _new_color(found.values(), Counter(known.values()))
        found[label] = known[label] = color
    if keep and files and (stored := _read(files[0])).keys() != (found | stored).keys():
        with contextlib.suppress(OSError):
            folders.write_json(files[0], found | stored)
    return found


def _new_color(in_figure: Collection[str], uses: Counter[str]) -> str:
    """Return the free usual color that the fewest labels have, if there is one."""
    free = [color for color in palette.USUAL if palette.is_apart(color, in_figure)]
    return min(free, key=uses.__getitem__) if free else palette.farthest(in_figure)


def of_settings(groups: Mapping[str, Sequence[Finished]]) -> dict[str, str]:
    """Return a color for each setting, as :func:`of_lines` does."""
    labels = {name: runs[0].label for name, runs in groups.items()}
    return of_lines(labels, [runs[0] for runs in groups.values()])


def of_lines(labels: Mapping[str, str], runs: Sequence[Finished]) -> dict[str, str]:
    """Return a color for each line; the first of a label has that label's color.

    Further lines get other hues. If many lines belong to many labels, they are shades
    of that color instead, as far as those differ clearly from all other lines.

    Args:
        labels: the label of each line.
        runs: runs with these labels.
    """
    of_label = of_labels(runs)
    counts = Counter(labels.values())
    repeated = sum(count > 1 for count in counts.values())
    has_hues = repeated <= 2 or len(labels) <= len(palette.USUAL) + 1
    used = [*of_label.values()]
    seen: set[str] = set()
    colors = {}
    for line, label in labels.items():
        color = of_label[label]
        if label in seen:
            color = palette.next_to(used) if has_hues else palette.shade_of(color, used)
            used.append(color)
        colors[line] = color
        seen.add(label)
    return colors


def on_dark(color: str) -> str:
    """Return the color to use on a dark background; grays are inverted."""
    red, green, blue = channels = palette.channels(color)
    if red == green == blue:
        return "#" + f"{238 - red * 2 // 3:02x}" * 3
    return "#" + bytes(round(x + (255 - x) / 4) for x in channels).hex()


def _read(file: Path) -> dict[str, str]:
    try:
        stored = json.loads(file.read_text("utf-8-sig")).items()
    except (OSError, ValueError, AttributeError):
        return {}
    return {k: v.lower() for k, v in stored if re.fullmatch("#[0-9a-fA-F]{6}", str(v))}
