"""Each recipe in docs/recipes saves bytes, and otherwise matches plain JAX."""

import os
import re
import runpy
import socket
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import pytest

from bagua_jax import algorithms, compressors, wire

ROOT = Path(__file__).parents[1]
FOLDER = ROOT / "docs" / "recipes"
PAGE = runpy.run_path(str(FOLDER / "__main__.py"), run_name="recipes")
# The callee in a recipe's call of its compiled step.
STEP = (
    r"(?<!def )\b(\w*step|train|improve|jax.pmap\(learn.*\))(?=\((state|model|params),)"
)


class Run(NamedTuple):
    losses: np.ndarray
    sent: np.ndarray  # the bytes per worker of each compiled step


def text_of(name: str) -> str:
    return (FOLDER / f"{name}.py").read_text(encoding="utf-8")


def run(program: str) -> Run:
    """Run a program, and count the bytes of each step at its first call."""
    sent = {}

    def counted(step):
        def call(*args):
            if step not in sent:
                compiled = step.lower(*args).compile()
                compiled = getattr(compiled, "compiled", compiled)  # NNX and Equinox
                sent[step] = wire.count(compiled).bytes_per_worker
            return step(*args)

        return call

    found = {
        "counted": counted,
        "__name__": "recipe",
        "gradient_allreduce": algorithms.gradient_allreduce,
        "identity": compressors.identity,
    }
    exec(compile(re.sub(STEP, r"counted(\1)", program), "recipe", "exec"), found)
    return Run(np.array(found["losses"]), np.array([*sent.values()]))


def uncompressed(program: str) -> str:
    """Make the edits that the pages recommend for checking the losses."""
    program = program.replace("blockwise(8, 128)", "identity()")
    program = re.sub(r', error_feedback="\w+"', "", program)
    program = program.replace("bytegrad(", "gradient_allreduce(")
    return program.replace("local_steps=5", "local_steps=1")


def test_the_recipes_page_is_up_to_date_and_lists_every_program():
    files = {file.stem for file in FOLDER.glob("*.py")} - {"__main__"}
    assert set(PAGE["ORDER"]) == files
    # A script imports from its own folder first, so no recipe may shadow a module.
    for name in files:
        imported = re.findall(r"^(?:import|from) (\w+)", text_of(name), re.MULTILINE)
        assert not files & {*imported}, name
    written = PAGE["PAGE"].read_text(encoding="utf-8")
    assert written == PAGE["page"](), "run `python docs/recipes`"


@pytest.mark.release
@pytest.mark.parametrize("name", [x for x in PAGE["ORDER"] if x != "gpt2"])
def test_recipe_matches_the_plain_program(name, monkeypatch):
    """A recipe saves bytes at similar losses. Uncompressed, its losses are equal."""
    if name == "equinox_module":
        pytest.importorskip("equinox")
    if name == "nnx":
        pytest.importorskip("flax.nnx", exc_type=ImportError)
    monkeypatch.setattr(sys, "argv", ["recipe"])
    program = text_of(name)
    ways = 3 if name == "lora" else 1
    assert len(program.splitlines()) < (100 if name == "pmap" else 50 + 10 * ways)
    assert 1 <= PAGE["count"](program) <= 5 * ways

    plain = PAGE["plain"](program)
    assert "bagua" not in plain and "algorithms" not in plain
    expected = run(plain).losses
    assert expected[-1] < expected[0] / 1.5
    # The rounding of float16 sums depends on how the batch is split.
    rtol = 2e-3 if name == "mixed_precision" else 1e-5
    exact = run(uncompressed(program))
    np.testing.assert_allclose(exact.losses, expected, rtol=rtol)

    losses, sent = run(program)
    assert len(sent) == ways
    np.testing.assert_array_less(sent, 0.5 * exact.sent)  # tiny arrays are padded
    if "local_steps" in program:
        # The last 20 losses belong to the workers' own models.
        assert losses[-1] < 1.3 * expected[-1]
        losses, expected = losses[:-20], expected[:-20]
    # A slightly different policy collects different rewards.
    rtol = {"reinforcement": 0.15, "pmap_reinforcement": 0.3}.get(name, 0.02)
    np.testing.assert_allclose(losses, expected, rtol=rtol)


@pytest.mark.release
def test_the_shard_map_recipe_takes_error_feedback_as_it_advises():
    program = text_of("shard_map")
    edited = re.sub(
        r"@jax.jit\n@jax.shard_map.*",
        '@bagua_jax.data_parallel(mesh, axis="data")',
        program.replace("bytegrad(", 'bytegrad(error_feedback="both", '),
    )
    found = {}
    exec(edited, found)
    expected = run(PAGE["plain"](program)).losses
    np.testing.assert_allclose(found["losses"], expected, rtol=0.02)
    assert found["losses"] != [*run(program).losses]


@pytest.mark.release
def test_gpt2_matches_the_plain_program(monkeypatch, tmp_path):
    """Run one layer of GPT-2 with Hugging Face's weights, if they can be downloaded."""
    for package in ("huggingface_hub", "safetensors", "tokenizers"):
        pytest.importorskip(package)
    from huggingface_hub import constants, hf_hub_download

    # The environment may set a timeout of years, which overflows in the HTTP client.
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 300)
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
        plain = run(PAGE["plain"](program))
        exact = run(uncompressed(program))
        losses, sent = run(program)
    np.testing.assert_allclose(exact.losses, plain.losses, rtol=1e-5)
    np.testing.assert_allclose(losses, plain.losses, rtol=0.01)
    assert sent.item() < 0.3 * plain.sent.item()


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
    losses = run(PAGE["plain"](text_of("two_processes"))).losses
    line = f"loss {losses[0]:.3f}, then {losses[-1]:.3f}"
    assert all(line in text for text in said), said
