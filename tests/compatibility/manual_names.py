"""List the names of the imported version's manual, which the next version keeps.

``shown.txt`` has the names that the pages use, and ``reference.txt`` the further ones
of the API reference.
"""

import re
from pathlib import Path
from types import ModuleType
from typing import Any

FILES = "shown.txt", "reference.txt"
DOTTED = re.compile(r'(?<![\w./"-])[a-z_]+(?:\.[A-Za-z]\w*)+')


def pages(checkout: Path) -> list[Path]:
    """Return the pages of the manual."""
    found = checkout / "README.md", *sorted(checkout.glob("docs/**/*.md"))
    return [page for page in found if page.name != "upgrading.md"]


def reference() -> dict[str, Any]:
    """Return the modules of the API reference and their members, by dotted name."""
    import test_api_page

    found = {}
    for page in test_api_page.api_pages():
        found[page.__name__] = page
        members = {id(x) for x in test_api_page.members(page)}
        for name in getattr(page, "__all__", vars(page)):
            if not name.startswith("_") and id(getattr(page, name)) in members:
                found[f"{page.__name__}.{name}"] = getattr(page, name)
    return found


def shown(checkout: Path) -> set[str]:
    """Return the names that pages, recipes and notebooks import or write with dots."""
    import test_api_page

    import bagua_jax

    programs = "docs/recipes/*.py", "bagua_jax/experiments/studies/notebooks/*.py"
    files = pages(checkout) + [x for each in programs for x in checkout.glob(each)]
    found = set()
    for text in (file.read_text("utf-8") for file in files):
        found.update(test_api_page.imported(text))
        for words in DOTTED.findall(text):  # such as theory.predict
            name, thing = "bagua_jax", bagua_jax
            for word in words.removeprefix("bagua_jax.").split("."):
                if not isinstance(thing, ModuleType | type) or not hasattr(thing, word):
                    break
                name, thing = f"{name}.{word}", getattr(thing, word)
                found.add(name)
    return {name for name in found if "._" not in name}


def record(folder: Path, checkout: Path) -> None:
    """Write both lists; the ``tests`` folder of the checkout must be on the path."""
    of_pages = shown(checkout)
    for file, names in zip(
        FILES, (of_pages, reference().keys() - of_pages), strict=True
    ):
        (folder / file).write_text("".join(f"{x}\n" for x in sorted(names)), "utf-8")
