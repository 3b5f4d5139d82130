"""Find the code of a page by its name, so that its text can be rearranged freely.

A comment on the line above a fenced block names it. Readers do not see the comment::

    <!-- name: program -->

A block that begins with the name of a file, as in ``# net.py``, has that name. Blocks
with the same name are parts of one piece of code. A ``text`` block directly below a
block is its output.

This module needs only the standard library, because scripts import it too.
"""

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
_FENCED = re.compile(
    r"^(?: *<!-- name: (?P<name>\S+) -->\n)?"
    r"(?P<indent> *)(?P<fence>`{3,}|~{3,}) *(?P<language>[\w-]*).*\n"
    r"(?P<text>(?:.*\n)*?)"
    r"(?: *(?P=fence)[`~]* *$|(?P<unclosed>\Z))",
    re.MULTILINE,
)
_FILE = re.compile(r'(?:# |""")(\w+\.(?:py|yaml))\b')


class Block(NamedTuple):
    """A fenced block, without its indentation. ``line`` is that of its first text."""

    language: str
    line: int
    text: str
    name: str = ""
    output: str = ""


def fenced_blocks(markdown: str) -> list[Block]:
    """Return all fenced blocks of a text, including indented ones."""
    blocks: list[Block] = []
    end = 0
    for found in _FENCED.finditer(markdown):
        line = markdown.count("\n", 0, found.start("text")) + 1
        assert found["unclosed"] is None, f"line {line - 1}: the block is never closed"
        text = re.sub(f"(?m)^{found['indent']}", "", found["text"])
        is_adjacent = bool(blocks) and markdown[end : found.start()].isspace()
        if is_adjacent and found["language"] == "text":
            blocks[-1] = blocks[-1]._replace(output=text)
        file = _FILE.match(text)
        name = found["name"] or (file[1] if file else "")
        blocks.append(Block(found["language"], line, text, name))
        end = found.end()
    return blocks


class Page:
    """A Markdown file, given by its path in the repository."""

    def __init__(self, path: str | Path):
        self.path = ROOT / path
        self.text = self.path.read_text("utf-8")
        self.blocks = fenced_blocks(self.text)

    def code(self, name: str) -> str:
        """Return the blocks of a name, joined."""
        return "\n".join(block.text for block in self.named(name))

    def output(self, name: str) -> str:
        """Return what the page shows as the output of that code."""
        return "".join(block.output for block in self.named(name))

    def named(self, name: str) -> list[Block]:
        """Return the blocks of a name; there must be one."""
        found = [block for block in self.blocks if block.name == name]
        assert found, f"{self.path.name} has no block with the name {name!r}"
        return found

    def of(self, *languages: str) -> list[Block]:
        """Return all blocks in these languages, for a test of each of them."""
        return [block for block in self.blocks if block.language in languages]

    def files(self) -> dict[str, str]:
        """Return the files that the reader is told to write, by their names."""
        names = [x.name for x in self.blocks if x.name.endswith((".py", ".yaml"))]
        return {name: self.code(name) for name in names}

    def programs(self) -> list[str]:
        """Return the names of the whole programs: ``program`` and ``program-...``."""
        names = dict.fromkeys(block.name for block in self.of("python"))
        return [name for name in names if name.partition("-")[0] == "program"]


def manual(root: Path = ROOT) -> list[Page]:
    """Return the README and the pages below ``docs``."""
    files = root / "README.md", *sorted(root.glob("docs/**/*.md"))
    return [Page(file) for file in files if "_build" not in file.parts]


def patched(program: str, diff: str) -> str:
    """Apply a diff whose hunks are separated by ``...``, keeping the indentation."""
    for hunk in diff.split("  ...\n"):
        lines = hunk.splitlines(keepends=True)
        first = next(line[2:] for line in lines if line[0] != "+")
        (indent,) = re.findall(rf"^( *){re.escape(first)}", program, re.M)
        old = "".join(indent + line[2:] for line in lines if line[0] != "+")
        new = "".join(indent + line[2:] for line in lines if line[0] != "-")
        assert old in program
        program = program.replace(old, new)
    return program
