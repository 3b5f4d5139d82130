"""Read Python stacks from the tables at the top of an optimized HLO module."""

from __future__ import annotations

import linecache
import re
import sysconfig
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from bagua_jax._internal.text.escapes import unquote

_PACKAGE = Path(__file__).parents[1]
_INSTALLED = ("site-packages", "dist-packages")
_GENERIC = re.compile(
    r"-packages/(aqt|equinox|flax|haiku|haliax|jax|jaxtyping|keras|optax|qwix)/"
    r"|/contextlib.py$"
)


class Frame(NamedTuple):
    """One line of a Python stack."""

    file: str
    line: int
    function: str

    def is_in(self, folder: str = "") -> bool:
        """Return whether the line is in bagua_jax, or in the given folder of it."""
        return Path(self.file).is_relative_to(_PACKAGE / folder)

    @property
    def is_users(self) -> bool:
        """Whether the line is outside of Python, installed packages and bagua_jax."""
        path = Path(self.file)
        return not (
            self.is_in()
            or any(folder in path.parts for folder in _INSTALLED)
            or path.is_relative_to(sysconfig.get_path("stdlib"))
            or self.file.startswith("<frozen ")
        )

    @property
    def is_generic(self) -> bool:
        """Whether the line is in a library of layers, and so part of every model."""
        return bool(_GENERIC.search(Path(self.file).as_posix()))

    @property
    def code(self) -> str:
        """The text of the line; "" if the file cannot be read."""
        return linecache.getline(self.file, self.line).strip()

    def __str__(self) -> str:
        """Return ``file:line (function)``, relative to this folder or a package's."""
        path = Path(self.file)
        roots = [x for x in path.parents if x.name in _INSTALLED] + [Path.cwd()]
        root = next(filter(path.is_relative_to, roots), None)
        shown = path.relative_to(root) if root else path
        return f"{shown}:{self.line} ({self.function.rpartition('<locals>.')[2]})"


def stacks(text: str) -> Callable[[int], list[Frame]]:
    """Return a function from a ``stack_frame_id`` to its frames, innermost first."""

    def table(title: str) -> dict[int, str]:
        found = re.search(rf"^{title}\n((?:\d+ .*\n)+)", text, re.MULTILINE)
        rows = [row.partition(" ") for row in found[1].splitlines()] if found else []
        return {int(number): row for number, _, row in rows}

    def field(row: str, name: str) -> int:
        found = re.search(rf"\b{name}=(\d+)", row)
        return int(found[1]) if found else 0

    files, functions = table("FileNames"), table("FunctionNames")
    places, frames = table("FileLocations"), table("StackFrames")
    # Some versions of XLA print each parent too large by one. The first frame has none.
    offset = field(frames.get(1, ""), "parent_frame_id")

    def stack(number: int) -> list[Frame]:
        found = []
        while number in frames:
            place = places[field(frames[number], "file_location_id")]
            file = unquote(files[field(place, "file_name_id")])
            function = unquote(functions[field(place, "function_name_id")])
            found.append(Frame(file, field(place, "line"), function))
            parent = field(frames[number], "parent_frame_id") - offset
            number = parent if parent < number else 0
        return found

    return stack
