"""Test that each recipe in docs/recipes matches plain JAX and changes few lines."""

import os
import re
import runpy
import socket
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

ROOT = Path(__file__).parents[1]
FOLDER = ROOT / "docs" / "recipes"
PAGE = runpy.run_path(str(FOLDER / "__main__.py"), run_name="recipes")
# The edits that the page recommends for algorithms with per-worker state.
CURES = {
    "shard_map": [
        (
            r"@jax.jit\n@jax.shard_map\(.*\)\n",
            '@bagua_jax.data_parallel(mesh, axis="data")\n',
        )
    ],
}


def text_of(name: str) -> str:
    return (FOLDER / f"{name}.py").read_text(encoding="utf-8")


def run(program: str) -> np.ndarray:
    """Run a program, and return the losses that it has measured."""
    found: dict = {"__name__": "recipe"}
    exec(compile(program, "recipe", "exec"), found)
    return np.array(found["losses"])


def with_8_bits(name: str) -> str | None:
    """Return the program with 8 bits, and error feedback if it keeps the state."""
    program = text_of(name)
    if "identity()" in program:
        program = program.replace("identity()", "blockwise(8, 128, keep_zero=True)")
        return program.replace("import identity", "import blockwise")
    exact = 'gradient_allreduce(axis_name="data")'
    if exact not in program:
        return None
    has_state = "exchange=" not in program or "state=" in program
    feedback = "both" if has_state else "none"
    program = program.replace(
        exact, f'bytegrad(axis_name="data", error_feedback="{feedback}")'
    )
    program = program.replace("import gradient_allreduce", "import bytegrad")
    for old, new in CURES.get(name, []):
        program, found = re.subn(old if "\\" in old else re.escape(old), new, program)
        assert found == 1, old
    return program


def test_the_recipes_page_is_up_to_date_and_lists_every_program():
    files = {file.stem for file in FOLDER.glob("*.py")} - {"__main__"}
    assert set(PAGE["ORDER"]) == files
    # A script imports from its own folder first, so no recipe may shadow a module.
    for name in files:
        imported = re.findall(r"^(?:import|from) (\w+)", text_of(name), re.MULTILINE)
        assert not files & {*imported}, name
    for file in PAGE["PAGES"]:
        written = (FOLDER.parent / file).read_text(encoding="utf-8")
        assert written == PAGE["page"](file), "run `python docs/recipes`"


@pytest.mark.release_except("jit", "nnx", "fsdp", "pmap_reinforcement")
@pytest.mark.parametrize("name", [x for x in PAGE["ORDER"] if x != "gpt2"])
def test_recipe_matches_the_plain_program(name, monkeypatch):
    """Losses match at every step up to rounding, and stay close with quantization."""
    if name == "equinox_module":
        pytest.importorskip("equinox")
    if name == "nnx":
        pytest.importorskip("flax.nnx", exc_type=ImportError)
    monkeypatch.setattr(sys, "argv", ["recipe"])
    program = text_of(name)
    ways = 3 if name == "lora" else 1
    assert len(program.splitlines()) < 50 + 10 * ways
    assert 1 <= PAGE["count"](program) <= 5 * ways

    plain = PAGE["plain"](program)
    assert "bagua" not in plain and "algorithms" not in plain
    expected = run(plain)
    assert expected[-1] < expected[0] / 1.5
    # The rounding of float16 sums depends on how the batch is split.
    rtol = 2e-3 if name == "mixed_precision" else 1e-5
    np.testing.assert_allclose(run(program), expected, rtol=rtol)

    if quantized := with_8_bits(name):
        # A slightly different policy collects different rewards.
        rtol = 0.15 if name == "reinforcement" else 0.02
        np.testing.assert_allclose(run(quantized), expected, rtol=rtol)


@pytest.mark.release
def test_gpt2_matches_the_plain_program(monkeypatch, tmp_path):
    """Run one layer of GPT-2 with Hugging Face's weights, if they can be downloaded."""
    for package in ("huggingface_hub", "safetensors", "tokenizers"):
        pytest.importorskip(package)
    from huggingface_hub import hf_hub_download

    program = text_of("gpt2")
    for old, new in {
        "6, 12, 64, 8": "1, 12, 16, 4",
        "range(10)": "range(3)",
    }.items():
        assert old in program
        program = program.replace(old, new)
    try:
        hf_hub_download("distilbert/distilgpt2", "model.safetensors")
    # Catch everything, because the download raises exceptions of several libraries.
    except Exception as error:
        pytest.skip(f"the hub is out of reach: {error}")
    (tmp_path / "book.txt").write_text("In the beginning was the word. " * 20, "utf-8")
    monkeypatch.setattr(sys, "argv", ["recipe", str(tmp_path / "book.txt")])
    assert 1 <= PAGE["count"](program) <= 5
    with jax.numpy_rank_promotion("allow"):
        expected = run(PAGE["plain"](program))
        np.testing.assert_allclose(run(program), expected, rtol=1e-5)


@pytest.mark.release
def test_the_two_processes_recipe_prints_the_losses_of_the_plain_program(monkeypatch):
    """Two processes with two devices each print the losses of the plain program."""
    with socket.create_server(("localhost", 0)) as server:
        address = f"localhost:{server.getsockname()[1]}"
    settings = {
        "JAX_NUM_CPU_DEVICES": "2",
        "JAX_PLATFORMS": "cpu",
        "JAX_ENABLE_COMPILATION_CACHE": "false",
    }
    file = str(FOLDER / "two_processes.py")
    started = [
        subprocess.Popen(
            [sys.executable, file, address, "2", str(k)],
            env=os.environ | settings,
            stdout=subprocess.PIPE,
            text=True,
        )
        for k in range(2)
    ]
    try:
        said = [process.communicate(timeout=1200)[0] for process in started]
    finally:
        for process in started:
            process.kill()
    monkeypatch.setattr(sys, "argv", ["recipe"])
    losses = run(PAGE["plain"](text_of("two_processes")))
    line = f"loss {losses[0]:.3f}, then {losses[-1]:.3f}"
    assert all(line in text for text in said), said
