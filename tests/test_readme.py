"""Test that every code block in the README works when a newcomer pastes it.

- ``python`` blocks run separately, in a fresh process and an empty folder, with
  warnings as errors, on a machine that seems to have a GPU. They must print the
  ``text`` block that follows them, if there is one.
- The ``diff`` block is applied to a plain step, and must save bytes.
- ``bash`` and ``console`` blocks run line by line, in the order of the README, in one
  folder, with this environment's commands first on the path. Lines that set up a
  checkout (git, pip, make, ...) are not run but checked otherwise: see ``CHECKED``.
- ``yaml`` blocks are read as configs.
- ``text`` blocks are output or drawings. No other language is allowed.
"""

import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from newcomer import environment
from pages import ROOT, Block, Page, patched

import bagua_jax
from bagua_jax.algorithms import bytegrad
from bagua_jax.experiments import _config as config

README = Page("README.md")
LANGUAGES = ("python", "diff", "bash", "console", "yaml", "text")
SECONDS = 1200


def commands(block: Block) -> list[tuple[int, str]]:
    """Return (line number, command) pairs; join lines at ``\\`` and split at ``&&``."""
    found: list[tuple[int, str]] = []
    pending = ""
    for number, line in enumerate(block.text.splitlines(), block.line):
        if block.language == "console" and not pending:
            if not line.startswith("$ "):
                continue  # output
            line = line.removeprefix("$ ")
        pending += line
        if pending.endswith("\\"):
            pending = pending[:-1]
            continue
        parts = [part.strip() for part in pending.split("&&")]
        found += [(number, p) for p in parts if p and not p.startswith("#")]
        pending = ""
    return found


def run(command: list[str], folder: Path, where: str, gpus: int = 1) -> str:
    """Run a command of the README, and return what it prints."""
    ran = subprocess.run(
        command,
        cwd=folder,
        env=environment(gpus),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=SECONDS,
    )
    assert ran.returncode == 0, f"{where} fails:\n{ran.stdout}{ran.stderr}"
    return ran.stdout


# --- lines that set up a checkout: checked instead of run ---


def check_clone(words: list[str]) -> None:
    """``git clone ADDRESS [FOLDER]``."""
    assert words[1] == "clone", "only `git clone` is expected in the README"
    assert re.match("https://|URL$", words[2]), f"{words[2]!r} is no https address"


def check_cd(words: list[str]) -> None:
    """Check that ``cd`` enters the clone, the only folder that a README can know."""
    lines = [line for b in README.of("bash", "console") for _, line in commands(b)]
    addresses = [shlex.split(x, comments=True)[-1] for x in lines if "git clone" in x]
    clones = [a.rstrip("/").split("/")[-1].removesuffix(".git") for a in addresses]
    assert words[1] in clones, f"cd {words[1]}: the README clones {clones}"
    assert words[1] != "bagua_jax", "Python would take the clone for the package"


def check_pip(words: list[str]) -> None:
    """Check that ``pip install [-e]`` names this project or jax, with valid extras."""
    with open(ROOT / "pyproject.toml", "rb") as file:
        project = tomllib.load(file)["project"]
    extras = {"jax": ["cuda13"], "bagua-jax": project["optional-dependencies"]}
    extras["."] = extras["bagua-jax"]
    words = [word for word in words if word not in ("-e", "--editable", "-U")]
    assert words[1] == "install", "only `pip install` is expected in the README"
    assert words[2:], "pip install needs a package"
    for word in words[2:]:
        match = re.fullmatch(r"([\w.-]+?)(?:\[([\w,]+)\])?(?:[<>=~]=?[\d.]+)?", word)
        assert match, f"pip install {word}: neither a package nor an option known here"
        name, wanted = match[1], match[2]
        assert name in extras, f"pip install {word}: expected one of {list(extras)}"
        for extra in wanted.split(",") if wanted else []:
            assert extra in extras[name], f"pip install {word}: no extra {extra!r}"


def check_venv(words: list[str]) -> None:
    """Check ``source .venv/bin/activate``; these tests set PATH instead."""
    assert words[1] == ".venv/bin/activate", f"{words[1]!r} is not what `make` creates"


def check_make(words: list[str]) -> None:
    """Check that the targets of ``make TARGET...`` exist, without running them."""
    make = shutil.which("make")
    if make is None:
        pytest.skip("make is not installed")
    ran = subprocess.run(
        [make, "-n", *words[1:]], cwd=ROOT, capture_output=True, text=True
    )
    assert ran.returncode == 0, ran.stderr


def check_pytest(words: list[str]) -> None:
    """Check that the paths of ``pytest [OPTIONS] PATHS`` exist; do not run them."""
    for word in words[1:]:
        if not word.startswith("-") and "--pyargs" not in words:
            assert (ROOT / word.partition("::")[0]).exists(), f"{word} does not exist"


CHECKED: dict[str, Callable[[list[str]], None]] = {
    "cd": check_cd,
    "git": check_clone,
    "make": check_make,
    "pip": check_pip,
    "pytest": check_pytest,
    "source": check_venv,
}


def run_or_check(line: str, folder: Path, where: str) -> None:
    """Run a line in bash, or only check it if its command is in ``CHECKED``."""
    words = shlex.split(line, comments=True)
    words = [w for w in words if not re.match(r"[A-Z_]+=", w)]
    if words[:2] == ["python", "-m"] and words[2] in CHECKED:
        words = words[2:]
    if words and words[0] in CHECKED:
        CHECKED[words[0]](words)
        return
    run(["bash", "-euo", "pipefail", "-c", line], folder, f"{where}: {line}")


# --- the README ---


def test_readme_has_code_to_run():
    assert README.of("python"), "README.md has no python block"
    assert README.of("bash", "console"), "README.md has no bash block"


def test_every_block_names_a_known_language():
    assert [x for x in README.blocks if x.language not in LANGUAGES] == []


def printed(code: str, folder: Path, gpus: int = 1) -> str:
    (folder / "pasted.py").write_text(code, encoding="utf-8")
    return run([sys.executable, "-W", "error", "pasted.py"], folder, code, gpus)


@pytest.mark.parametrize("block", README.of("python"), ids=lambda b: f"line{b.line}")
def test_each_python_block_runs_as_a_standalone_script(block: Block, tmp_path: Path):
    output = printed(block.text, tmp_path)
    if block.output:
        assert output == block.output


PLAIN_STEP = """
tx = optax.adam(1e-3)
loss_fn = lambda params, batch: ((batch @ params - 1) ** 2).mean()
algorithm_state = ()
opt_state = tx.init(params)
def step(params, opt_state, algorithm_state, batch):
    grads = jax.grad(loss_fn)(params, batch)
    grads = jax.lax.pmean(grads, "data")
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, algorithm_state
"""


@pytest.mark.parametrize("loop", ["shard_map", "unchecked shard_map", "pmap"])
def test_the_first_diff_sends_a_quarter_of_a_plain_steps_bytes(loop: str):
    workers, size = 4, 8192
    rows = np.random.default_rng(0).standard_normal((64, size), np.float32)

    def train(program: str) -> tuple[float, float]:
        names = {"jax": jax, "optax": optax, "bagua_jax": bagua_jax}
        names["bytegrad"] = bytegrad
        names["params"] = np.zeros(size, np.float32)
        exec(program, names)
        state = names["params"], names["opt_state"], names["algorithm_state"]
        if loop == "pmap":
            step = jax.pmap(names["step"], "data")
            state = jax.tree.map(lambda x: np.stack([x] * workers), state)
            batch = rows.reshape(workers, -1, size)
        else:
            mapped = jax.shard_map(
                names["step"],
                mesh=jax.make_mesh(
                    (workers,), ("data",), (jax.sharding.AxisType.Auto,)
                ),
                in_specs=(jax.P(), jax.P(), jax.P(), jax.P("data")),
                out_specs=jax.P(),
                check_vma=loop == "shard_map",
            )
            step = jax.jit(mapped)
            batch = rows
        sent = bagua_jax.wire.count(step.lower(*state, batch).compile())
        params = np.asarray(step(*state, batch)[0]).reshape(-1, size)[0]
        return sent.bytes_per_worker, names["loss_fn"](params, rows)

    plain_bytes, plain_loss = train(PLAIN_STEP)
    new_bytes, new_loss = train(patched(PLAIN_STEP, README.code("first-edit")))
    all_reduce = 2 * (workers - 1) / workers * 4 * size
    assert plain_bytes >= all_reduce
    assert 0.25 < new_bytes / all_reduce < 0.27
    assert plain_loss < 0.1  # from 1
    assert new_loss == pytest.approx(plain_loss, rel=0.05)


@pytest.mark.release
def test_the_first_program_has_the_stated_results_with_the_exact_mean(tmp_path: Path):
    exact = README.code("program").replace("bytegrad", "gradient_allreduce")
    _, loss, sent, *_ = printed(exact, tmp_path, gpus=0).split()
    assert loss == README.output("program").split()[1]
    assert f"sends {sent} bytes" in README.text


@pytest.mark.release
def test_the_first_program_uses_the_gpus_without_its_two_settings(tmp_path: Path):
    code = re.sub("jax.config.update.*", "", README.code("program"))
    code += "print(mesh.size)"
    _, loss, *_, devices = printed(code, tmp_path, gpus=3).split()
    assert (loss, devices) == (README.output("program").split()[1], "3")


@pytest.mark.release
def test_the_table_is_what_the_command_prints(tmp_path: Path):
    said = run(["bagua-jax", "run", "digits", "--no-figures"], tmp_path, "run digits")
    table = README.code("digits-table")
    row = r"^(\w+) +([\d.]+)% .*? [\d.]+ +([\d.]+ kB) +([\d.]+)"
    stated = [re.split("  +", line) for line in table.splitlines()[2:]]
    found = re.findall(row, said, re.M)
    assert stated == [[name, *sent] for name, _, *sent in found if name in table]
    (least,) = re.findall(r"accuracy above (\d+) %", README.text)
    assert min(float(accuracy) for _, accuracy, *_ in found) > int(least)


def test_the_table_of_the_demo_has_all_its_rows_and_bold_marks_the_best():
    _, section = Page("benchmarks/README.md").text.split("\n## The demo\n")
    rows = re.findall(r"^\| `(\w+)`[^|]*\|(.*)\|$", section.split("\n## ")[0], re.M)
    demo = config.load("demo")
    assert [name for name, _ in rows] == [entry.name for entry in demo.algorithms]
    for column in zip(*(cells.split("|") for _, cells in rows), strict=True):
        numbers = [float(cell.strip(" *%")) for cell in column]
        assert ["**" in cell for cell in column] == [x == max(numbers) for x in numbers]


def test_shell_blocks_run_in_order(tmp_path: Path):
    for block in README.of("yaml"):
        (tmp_path / "pasted.yaml").write_text(block.text, encoding="utf-8")
        config.load(tmp_path / "pasted.yaml")
    for block in README.of("bash", "console"):
        for number, line in commands(block):
            run_or_check(line, tmp_path, f"README.md:{number}")


# --- tests of the helpers above ---
