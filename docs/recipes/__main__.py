"""Write the tables of programs in the manual: `python docs/recipes`.

Comments in each program describe the plain version, which does not use this library. `#
was: ...` is the plain version of the next line, `# gone: ...` is a line that only the
plain program has, and `# new` ends a line that the plain program lacks.
"""

import ast
import re
from pathlib import Path

HERE = Path(__file__).parent
_START = "| your loop | notes |\n|---|---|\n"
PAGE = HERE.parent / "recipes.md"
TABLES = {
    "## Steps with `jit`": (
        "jit nnx equinox_module linen scan micro_batches diffusion reinforcement gpt2 "
        "mixed_precision explicit_mesh fsdp lora experts two_processes checkpoints "
        "evaluation"
    ).split(),
    "## Steps for one worker": "accumulation shard_map pmap pmap_reinforcement".split(),
}
ORDER = [name for names in TABLES.values() for name in names]


def plain(program: str) -> str:
    """Return the plain program, without this library."""
    lines = iter(_body(program))
    kept = []
    for line in lines:
        if was := re.match(r"( *)# (was|gone): (.*)", line):
            kept.append(was[1] + was[3])
            if was[2] == "was":
                next(lines)
        elif not line.endswith("  # new"):
            kept.append(line)
    return "\n".join(kept) + "\n"


def count(program: str) -> int:
    """Count the changed lines, except imports. A replaced line counts once."""
    changed = r"^ *# (?:was|gone): |^(?!from |import ).*  # new$"
    return len(re.findall(changed, program, re.MULTILINE))


def page() -> str:
    """Return the page of recipes, with a new table below each heading."""
    text = PAGE.read_text("utf-8")
    for heading, names in TABLES.items():
        start = text.index(_START, text.index(heading)) + len(_START)
        rest = re.sub(r"\A(\|.*\n)*", "", text[start:])
        text = text[:start] + "".join(map(_row, names)) + rest
    return text


def _row(name: str) -> str:
    """Describe a program with its docstring."""
    program = (HERE / f"{name}.py").read_text(encoding="utf-8")
    title, *text = (ast.get_docstring(ast.parse(program)) or "").splitlines()
    notes = " ".join(text).strip()
    return f"| [{title.rstrip('.')}](recipes/{name}.py) | {notes} |\n"


def _body(program: str) -> list[str]:
    """Split into lines, without the docstring."""
    first = ast.parse(program).body[0]
    return program.splitlines()[first.end_lineno :]


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
