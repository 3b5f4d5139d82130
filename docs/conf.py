"""The documentation site: `make docs` builds it, with warnings as errors.

Its source folder is the repository, so that the README is the first page, and the same
relative links work here and in a browser of the repository.
"""

import gzip
import importlib
import os
import re
import shutil
import sys
import types
from pathlib import Path

import bagua_jax

project = "bagua_jax"
author = copyright = "The bagua_jax authors"
version = release = bagua_jax.__version__
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.mathjax",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx_copybutton",
]
root_doc = "README"
include_patterns = [
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "MAINTAINING.md",
    "SECURITY.md",
    "benchmarks/**.md",
    "docs/**",
    "experiments/*.md",
    "experiments/findings/*.md",
]
exclude_patterns = [".*", "docs/_*", "runs", "tests"]
# The path is absolute, because autosummary resolves a relative one against the source
# folder.
templates_path = [str(Path(__file__).resolve().with_name("_templates"))]

html_theme = "furo"
html_title = f"bagua_jax {release}"
html_static_path = ["_static"]
html_css_files = ["site.css"]
# mathjax.js is es5/tex-svg-full.js of MathJax 3.2.2, which needs no other file.
mathjax_path = "mathjax.js"

SIDEBAR = {
    "Guide: your loop": "install your_script choose per_worker adopt local_training "
    "kernels checkpoints",
    "Guide: experiments": "own_task one_gpu runs sweeps federated asynchrony theory",
    "Guide: your method": "own_compressor own_outer_optimizer own_algorithm",
    "Tutorials": "tutorials/first_transform tutorials/first_comparison "
    "tutorials/notebook tutorials/first_study tutorials/paper tutorials/sites",
    "Reference": "api algorithms compressors configs commands errors glossary",
    "Reference: experiments": "tasks stored_runs compare results federated_reference "
    "simulated_clock predictions proofs",
    "Reference: training": "recipes trainers other_systems fine_tuning chains workers "
    "overlap gossip activations writing_algorithms",
    "Reference: clusters": "processes slurm cloud elastic async_processes islands "
    "stores",
    "Reference: costs": "costs wire planning tune networks gpu_traffic",
    "Project": "../experiments/README upgrading ../CHANGELOG ../CONTRIBUTING",
}
BELOW = {
    "docs/islands": "tutorials/islands",
    "CONTRIBUTING": "MAINTAINING benchmarks/README",
    "benchmarks/README": "../docs/gpt2 ../docs/network_lab gpu_kernels trainers/README "
    "../experiments/reproduce ../experiments/predictions ../experiments/studies",
    "docs/processes": "../SECURITY",
    "experiments/README": "what_if virtual_time findings/*",
}

myst_enable_extensions = ["colon_fence", "deflist", "dollarmath"]
myst_heading_anchors = 3
# The button copies the code of a doctest without its prompts and its output.
copybutton_prompt_text, copybutton_prompt_is_regexp = r">>> |\.\.\. ", True

autosummary_ignore_module_all = False
autodoc_member_order = "bysource"
# Types stand next to the descriptions of arguments, so that signatures stay readable.
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented_params"
python_maximum_signature_line_length = 80  # longer ones get a line per argument
autodoc_preserve_defaults = True
napoleon_numpy_docstring = False
napoleon_use_ivar = True  # otherwise a NamedTuple's attributes are listed twice
napoleon_custom_sections = [
    "Communication",
    "State",
    "Theory",
    "Randomness",
    "Requirements",
    "Differences from the original",
    "Differences from the paper",
    "Differences from the papers",
    "Differences from BAGUA",
    "Differences from one program",
    "Differences from the one-device program",
]


API_PAGE = Path(__file__).with_name("api.md").read_text("utf-8")


def put_common_names_first() -> None:
    """Begin each module's page with the functions that the table of api.md names."""
    for module, name in reversed(
        re.findall(r"[~<](bagua_jax\.[\w.]+)\.(\w+)", API_PAGE)
    ):
        names = getattr(importlib.import_module(module), "__all__", [])
        names.sort(key=name.__ne__)


def described_before() -> dict[str, str]:
    """For each API page, list the names that an earlier page already describes."""
    listed = re.findall(r"^   (bagua_jax[\w.]*)$", API_PAGE, re.MULTILINE)
    pages = dict.fromkeys(importlib.import_module(name) for name in listed)
    for page in list(pages):
        parts = (x for x in vars(page).values() if isinstance(x, types.ModuleType))
        pages |= dict.fromkeys(x for x in parts if x.__name__.startswith("bagua_jax."))
    seen, left_out = set(), {}
    for page in pages:
        own = getattr(page, "__all__", ())
        names = {(name, id(getattr(page, name))) for name in own}
        left_out[page.__name__] = ", ".join(sorted(name for name, _ in names & seen))
        seen |= names
    return left_out


def main_page() -> dict[str, list[tuple[str, str]]]:
    """Return the sections of the main API page, with each entry's kind and name."""
    sections = {
        "Compressed gradients": "value_and_grad grad exchanged exchange_state",
        "Local steps": "local_training training._local.step.LocalStep",
        "Workers and checks": "data_parallel Workers unreplicate compare audit",
        "Transforms and wrappers": "",
        "Optimizers that communicate": "spread each_worker Models WorkerGradient",
    }
    placed = " ".join(sections.values()).split()
    sections["Transforms and wrappers"] = " ".join(
        name
        for name in bagua_jax.__all__
        if name not in placed and callable(getattr(bagua_jax, name))
    )

    def entry(name: str) -> tuple[str, str]:
        is_class = name.rpartition(".")[2][0].isupper()
        return "class" if is_class else "function", f"bagua_jax.{name}"

    return {title: [*map(entry, names.split())] for title, names in sections.items()}


put_common_names_first()
autosummary_context = {"described_before": described_before(), "main_page": main_page()}
# Some algorithms have no module of their own name, so autosummary would miss them.
autosummary_context["algorithms"] = [*bagua_jax.algorithms.REGISTRY]

# autosummary looks for `__all__` in dir(module), but our modules' `__dir__` omits it.
# So make dir() list all attributes.
for _name, _module in list(sys.modules.items()):
    if _name.startswith("bagua_jax.") and "__dir__" in vars(_module):
        _module.__dir__ = list({*vars(_module), *dir(_module)}).copy


def write_commands(app: object) -> None:
    """Write the page on the command line from its own help."""
    import contextlib
    import io

    from bagua_jax.experiments import cli
    from bagua_jax.experiments._cli.lifecycle import help_text

    os.environ["COLUMNS"] = "80"
    parts = ["# Commands", "`bagua-jax COMMAND --help` prints the same."]
    parts.append(f"```text\n{help_text.OVERVIEW}\n```")
    for name in cli.COMMANDS:
        said = io.StringIO()
        with contextlib.redirect_stdout(said):
            cli.main([name, "--help"])
        text, shared, _ = said.getvalue().partition("fields of the config:")
        parts += [f"## {name}", f"```text\n{text.strip()}\n```"]
        parts += ["[Config fields](configs.md) are flags, too."] * bool(shared)
    page = Path(__file__).with_name("commands.md")
    text = "\n\n".join(parts) + "\n"
    if not page.exists() or page.read_text("utf-8") != text:
        page.write_text(text, "utf-8")


def add_contents(app: object, name: str, source: list[str]) -> None:
    """Append hidden Sphinx toctrees, so that the Markdown files need none."""
    trees = [[":glob:", "", *BELOW[name].split()]] if name in BELOW else []
    if name == root_doc:
        trees = [
            [f":caption: {caption}", "", *(f"docs/{page}" for page in pages.split())]
            for caption, pages in SIDEBAR.items()
        ]
    for lines in trees:
        source[0] += "\n".join(["", "```{toctree}", ":hidden:", *lines, "```", ""])


def link_algorithms(app: object, name: str, source: list[str]) -> None:
    """Let names that link to an algorithm's file link to its API entry instead."""
    link = r"\[`(\w+)`\]\(\.\./bagua_jax/algorithms/\w+\.py\)"
    source[0] = re.sub(link, r"{obj}`~bagua_jax.algorithms.\1`", source[0])


def add_protocol(app: object, name: str, source: list[str]) -> None:
    """Append the protocol of islands, which a private module describes, to the API."""
    if name == "docs/api":
        source[0] += (
            "\n## The protocol of islands\n\n```{eval-rst}\n"
            ".. automodule:: bagua_jax.asynchrony._islands.versions\n```\n"
        )


def skip_tuple_fields(
    app: object, kind: str, name: str, member: object, *_: object
) -> bool | None:
    """Leave out the fields of a NamedTuple, which its own entry already lists."""
    return str(member.__doc__).startswith("Alias for field number") or None


def finish(app: object, error: Exception | None) -> None:
    """Make the README the index, and unpack MathJax so that formulas work offline."""
    if error is None and app.builder.name == "html":
        shutil.copy(app.outdir / "README.html", app.outdir / "index.html")
        packed = Path(__file__).with_name("mathjax.js.gz").read_bytes()
        (app.outdir / "_static" / mathjax_path).write_bytes(gzip.decompress(packed))


def setup(app: object) -> None:
    """Register the hooks that generate pages and finish the site."""
    app.connect("builder-inited", write_commands)
    app.connect("source-read", add_contents)
    app.connect("source-read", add_protocol)
    app.connect("source-read", link_algorithms)
    app.connect("autodoc-skip-member", skip_tuple_fields)
    app.connect("build-finished", finish)
