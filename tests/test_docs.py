"""Every example on a page of docs/ runs, and prints what the page says."""

import ast
import contextlib
import dataclasses
import functools
import importlib.util
import io
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import yaml
from newcomer import environment
from pages import ROOT, Page

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import studies
from bagua_jax.experiments._config import claims
from bagua_jax.experiments.cli import COMMANDS, main
from experiments import config_fields

DOCS = ROOT / "docs"
PAGES = {
    os.path.relpath(page, DOCS): Page(page)
    for folder in (DOCS, ROOT / "experiments")
    for page in sorted(folder.rglob("*.md"))
    if "_build" not in page.parts
}
SESSIONS = [name for name, page in PAGES.items() if ">>> " in page.text]
TUTORIALS = ["first_transform", "first_study"]
# The pages whose first example no other test runs in a fresh Python.
OPENINGS = {
    name: first.text
    for name, page in PAGES.items()
    for first in page.of("python")[:1]
    if ">>> " not in first.text
    and first.name not in page.programs()
    and Path(name).stem not in [*TUTORIALS, "runs", "tasks"]
}


@pytest.mark.release
@pytest.mark.parametrize("name", OPENINGS)
def test_the_first_example_of_a_page_runs_in_a_fresh_python(name, tmp_path):
    code = OPENINGS[name]
    # These two train for long.
    code = code.replace("steps(20_000)", "steps(2)").replace(
        "version < 100", "version < 1"
    )
    (tmp_path / "pasted.py").write_text(code, "utf-8")
    ran = subprocess.run(
        [sys.executable, "pasted.py"],
        cwd=tmp_path,
        env=environment(gpus=1),
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 0, ran.stderr[-2000:]


DOCTEST = """
import doctest, sys, warnings
warnings.simplefilter("error")
warnings.filterwarnings("ignore", category=DeprecationWarning, module="flax|orbax")
failed, tried = doctest.testfile("page.txt", module_relative=False, encoding="utf-8")
sys.exit(failed > 0 or tried == 0)
"""


@pytest.mark.release
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.release)
        if name in ("compressors.md", "predictions.md", "proofs.md")
        else name
        for name in SESSIONS
    ],
)
def test_the_examples_of_a_page_print_their_output_in_a_fresh_python(name, tmp_path):
    # Remove the fences, or doctest would read a closing fence as expected output.
    text = re.sub(r"^```.*$", "", PAGES[name].text, flags=re.MULTILINE)
    (tmp_path / "page.txt").write_text(text, "utf-8")
    ran = subprocess.run(
        [sys.executable, "-c", DOCTEST],
        cwd=tmp_path,
        env=environment(gpus=1)
        | {"JAX_NUMPY_RANK_PROMOTION": "raise", "XLA_FLAGS": os.environ["XLA_FLAGS"]},
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 0, ran.stdout[-2000:] + ran.stderr[-2000:]


@pytest.mark.release
def test_quoted_error_messages_exist():
    """Check the first column of the table in errors.md; `...` replaces a value."""
    messages = []
    for file in (ROOT / "bagua_jax").rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            parts = node.values if isinstance(node, ast.JoinedStr) else [node]
            texts = [x.value if isinstance(x, ast.Constant) else "" for x in parts]
            messages.append("".join(x for x in texts if isinstance(x, str)))
    _, table = PAGES["errors.md"].text.split("\n| message |")
    quotes = re.findall(r"^\| `([^|]+?)` \|", table.partition("\n\n")[0], re.M)
    assert len(quotes) > 5
    for quote in quotes:
        parts = quote.split(" ... ")
        assert any(all(x in message for x in parts) for message in messages), quote


@pytest.mark.release
def test_the_learner_in_the_islands_tutorial_runs_and_resumes(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    program = PAGES["tutorials/islands.md"].code("learner.py")
    for begun, until in ((0, 3), (4, 5)):  # leaving merges the residual into version 4
        assert "version < 100" in program and "sleep(0.01)" in program
        quick = program.replace("sleep(0.01)", "sleep(0)")
        exec(quick.replace("version < 100", f"version < {until}"), {})
        assert f"learner 0 begins with version {begun}\n" in capsys.readouterr().out


@pytest.mark.release
@pytest.mark.parametrize("name", TUTORIALS)
def test_a_tutorial_prints_its_documented_output(name, tmp_path):
    """Run the blocks in order; a block that starts with a file name runs separately."""
    page = PAGES[f"tutorials/{name}.md"]
    files = page.files()
    session = "\n".join(x.text for x in page.of("python") if x.name not in files)
    programs = [session, *files.values()]
    printed = ""
    for program in programs:
        ran = subprocess.run(
            [sys.executable, "-c", program],
            cwd=tmp_path,
            env=environment(gpus=2),
            capture_output=True,
            text=True,
        )
        assert ran.returncode == 0, ran.stderr
        printed += ran.stdout
    said = "".join(block.text for block in page.of("text"))
    number = r"\d+(?:\.\d+)?"
    words_of = functools.partial(re.sub, number, "N")
    # Not by their numbers, whose last digit depends on the processor.
    lines = [sorted(text.splitlines(), key=words_of) for text in (printed, said)]
    (words, found), (expected, numbers) = (
        (words_of(text), [float(x) for x in re.findall(number, text)])
        for text in map("\n".join, lines)
    )
    assert words == expected
    np.testing.assert_allclose(found, numbers, rtol=0.05)


def test_code_of_the_first_study_tutorial_appears_in_the_study_template():
    template = studies.notebooks()["template"][0].read_text("utf-8")
    for block in PAGES["tutorials/first_study.md"].of("python"):
        assert block.text.strip() in template


def test_the_config_of_the_first_comparison_tutorial_is_valid(tmp_path):
    text = PAGES["tutorials/first_comparison.md"].code("mine.yaml")
    (tmp_path / "mine.yaml").write_text(text)
    assert main(["run", str(tmp_path / "mine.yaml"), "--check"]) == 0


def paste(folder: Path, code: str, language: str = "python", gpus: int = 0) -> str:
    """Run a block of a page in a new process, and return what it prints."""
    command = [sys.executable, "-c"]
    if language == "bash":
        command = ["bash", "-ec"]
        code = code.replace("bagua-jax", "python -m bagua_jax.experiments")
    env = environment(gpus)
    ran = subprocess.run(
        [*command, code], cwd=folder, env=env, capture_output=True, text=True
    )
    assert ran.returncode == 0, ran.stderr[-2000:]
    return ran.stdout


def as_pattern(shown: str) -> str:
    """Return a regular expression for an output, in which ``...`` is any text."""
    return "(?s:.*)".join(map(re.escape, shown.split("...")))


PROGRAMS = [
    pytest.param(page, program, id=f"{name}-{program}")
    for name, page in PAGES.items()
    for program in page.programs()
    if name != "federated.md"  # test_federated_page.py allows for its noise
]


@pytest.mark.release
@pytest.mark.parametrize(("page", "name"), PROGRAMS)
def test_a_program_prints_the_output_that_its_page_shows(page, name, tmp_path):
    printed = paste(tmp_path, page.code(name), gpus=1)
    assert re.fullmatch(as_pattern(page.output(name)), printed), printed


@pytest.mark.release
def test_the_small_study_of_the_guide_to_one_gpu_runs(tmp_path):
    printed = paste(tmp_path, PAGES["one_gpu.md"].code("small-study"), "bash")
    assert "streaming_4_bit" in printed and "reached no exchange" not in printed
    assert len([*tmp_path.glob("runs/one_gpu/*/summary.json")]) == 4


@pytest.mark.release
def test_the_runs_guide_keeps_resumes_and_starts_from_its_first_run(tmp_path):
    page = PAGES["runs.md"]
    printed = paste(tmp_path, page.code("first-runs"), "bash")
    assert printed.endswith(page.output("first-runs"))
    assert paste(tmp_path, page.code("load")).startswith("bytegrad 50 0.9")
    for name, runs in ("resume", 1), ("start", 2):
        printed = paste(tmp_path, f"{page.code(name).strip()} --no-figures", "bash")
        assert printed.count("starts from") == runs


@pytest.mark.release
def test_the_own_task_guide_runs_and_trains_an_accurate_model(tmp_path):
    """Write the files of own_task.md and run its commands with one algorithm."""
    page = PAGES["own_task.md"]
    for name, text in page.files().items():
        (tmp_path / name).write_text(text)
    table = shlex.quote(yaml.safe_load(page.code("table-call"))["task"])
    commands = [
        *map(page.code, ["run-table", "run-model", "run-functions"]),
        f"bagua-jax run flowers.yaml --task {table}",
    ]
    for command in commands:
        flags = "--algorithms bytegrad --no-figures"
        printed = paste(tmp_path, f"{command.strip()} {flags}", "bash")
        assert float(re.findall(r"^bytegrad .*?([\d.]+)%", printed, re.M)[-1]) > 80
    assert "the F1 first reaches" in paste(
        tmp_path, page.code("compare-metric"), "bash"
    )
    predict = page.code("predict") + "print(logits.shape)"
    assert paste(tmp_path, predict) == "(1, 3)\n"


def test_the_config_reference_documents_every_field():
    page = PAGES["configs.md"].text
    named = re.findall(r"^\| `(\w+)` \|", page, re.M)
    for kind in config.ExperimentConfig, config.AlgorithmConfig, config.OptimizerConfig:
        assert {field.name for field in dataclasses.fields(kind)} <= set(named)
    command = "run python -m experiments.config_fields"
    assert config_fields.insert(page) == page, command


def test_claims_on_the_page_on_configs_are_valid():
    text = PAGES["configs.md"].code("claims")
    for line in yaml.safe_load(text)["claims"]:
        assert claims.parse(line).names


OUTSIDE = [
    "README.md",
    "CONTRIBUTING.md",
    "MAINTAINING.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "benchmarks/README.md",
    "benchmarks/gpu_kernels.md",
    "benchmarks/trainers/README.md",
]


def prose(file: Path) -> str:
    """Return the text of a page without its fenced blocks."""
    return re.sub(r"(?ms)^ *(`{3,}).*?^ *\1$", "", file.read_text("utf-8"))


@functools.cache
def anchors(file: Path) -> set[str]:
    """Return the anchors that GitHub and the site make from a page's headings."""
    found = set()
    for heading in re.findall(r"^#{1,3} (.+)", prose(file), re.M):
        words = re.sub(r"\]\(.*?\)", "", heading).lower()
        found.add(re.sub(r"[^\w -]", "", words).replace(" ", "-"))
    return found


def broken_links(file: Path) -> list[str]:
    """Return the links of a page whose file or section does not exist."""
    text = prose(file)
    links = re.findall(r"\]\(([^)]+)\)", text)
    links += re.findall(r"^\[[^]^]+\]: (\S+)$", text, re.M)
    broken = []
    for link in (x for x in links if "://" not in x):
        path, _, anchor = link.partition("#")
        target = file.parent / path if path else file
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    return broken


@pytest.mark.parametrize("name", [*(f"docs/{name}" for name in PAGES), *OUTSIDE])
def test_links_and_figures_exist(name):
    assert broken_links(ROOT / name) == []


def test_pages_that_the_package_names_exist():
    for file in (ROOT / "bagua_jax").rglob("*.py"):
        for page in re.findall(r"\bdocs/[\w/]+\.md", file.read_text("utf-8")):
            assert (ROOT / page).exists(), f"{file} names {page}"


def test_the_experiments_folder_links_to_the_package_and_lists_all_results():
    folder = ROOT / "experiments"
    inside = ROOT / "bagua_jax" / "experiments"
    assert (folder / "configs").resolve() == inside / "configs"
    assert (folder / "studies").resolve() == inside / "studies"
    named = re.findall(
        r"^\| `([a-z]\w*)` \|", (folder / "README.md").read_text("utf-8"), re.M
    )
    published = (inside / "configs" / "published").glob("*.yaml")
    assert named == sorted(path.stem for path in published)


# --- commands ---

WRITTEN = ("docs", "experiments", "algorithms", "benchmarks")


@functools.cache
def flags(command: str) -> set[str]:
    """Return the flags that the help of a subcommand shows."""
    said = io.StringIO()
    with contextlib.redirect_stdout(said):
        main([command, "--help"])
    return set(re.findall(r"--[a-z][\w.-]*", said.getvalue()))


def unknown(line: str) -> list[str]:
    """Return the subcommands and flags in a command line that do not exist."""
    missing = []
    for part in line.partition("#")[0].split(" -- "):
        if part.startswith("python "):  # the reader's own program
            continue
        if found := re.search(r"(?:bagua-jax|^)\s*([a-z][a-z-]*)(.*)", part):
            command, rest = found.groups()
            if command == "python":  # the user's program, which launch starts
                continue
            if command not in COMMANDS:
                missing.append(command)
            else:
                named = re.findall(r"(?<!\S)--(?!task\.)[a-z][\w.-]*", rest)
                missing += [flag for flag in named if flag not in flags(command)]
    return missing


@pytest.mark.parametrize(
    "page",
    [
        *ROOT.glob("*.md"),
        *(x for room in WRITTEN for x in (ROOT / room).rglob("*.md")),
    ],
    ids=lambda page: page.relative_to(ROOT).as_posix(),
)
def test_commands_mentioned_in_the_docs_exist(page, monkeypatch):
    """Check bagua-jax commands and flags, make targets, modules and scripts."""
    monkeypatch.syspath_prepend(ROOT)  # to find the benchmarks package
    text = page.read_text("utf-8").replace("\\\n", " ")
    if page.name == "CHANGELOG.md":  # Skip the sections on past versions.
        text = text.partition("\n## ")[0]
    for line in re.findall(r"\bbagua-jax (?=[a-z])[^`\n]*", text):
        assert unknown(line) == [], line
    rules = re.findall(r"^([a-z ]+):", (ROOT / "Makefile").read_text(), re.M)
    targets = " ".join(rules).split()
    code = "\n".join(
        [*re.findall(r"```.*?```", text, re.S), *re.findall("`.+?`", text)]
    )
    for target in re.findall(r"(?:^|`)make ([a-z]+)", code, re.M):
        assert target in targets, target
    for module in re.findall(r"python -m ([a-z][a-z0-9_.]+)\b(?![A-Z])", code):
        assert importlib.util.find_spec(module), module
    # A script without a folder is the reader's own file, so it is not checked.
    for program in re.findall(r"python (\w+/[\w/]+\.py)", code):
        assert (ROOT / program).exists(), program
