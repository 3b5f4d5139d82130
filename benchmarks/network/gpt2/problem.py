"""The checkpoint, text, batches and optimizer that bagua_jax and PyTorch share."""

import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

WORKERS = 2
ADAMW: dict[str, Any] = {"b1": 0.9, "b2": 0.999, "eps": 1e-8, "weight_decay": 0.01}
RANK, EXACT_STEPS = 4, 2  # of PowerSGD; PyTorch's hook needs two exact steps first
FRAGMENTS, MIXING = 3, 0.5  # of streaming DiLoCo; a merge keeps half of the own model
HOME_ROUNDS = 3  # a round between two homes is this many usual rounds long
VARIABLE = "BAGUA_JAX_GPT2"  # names the folder that `prepare` wrote
RANDOM = "random"  # the name of a tiny GPT-2 with random weights, which reads bytes


class Settings(NamedTuple):
    """Everything that stored results must have in common."""

    model: str = "distilbert/distilgpt2"
    rows: int = 1  # windows per worker and step
    length: int = 128  # predicted tokens per window
    learning_rate: float = 5e-5
    local_steps: int = 15  # also the steps between evaluations
    steps: int = 90  # of DDP, whose last loss is the target
    most_steps: int = 135  # of a case that has not reached the target
    held_out: int = 8  # batches of an evaluation
    repeats: int = 3  # timed steps on each link
    rounds: int = 2  # timed rounds on each link, with local steps


TINY = Settings(RANDOM, 2, 16, 3e-3, 3, 6, 12, 2, 1, 1)


def fragments(names: Iterable[str]) -> list[list[str]]:
    """Divide the parameters' names as ``streaming_diloco`` divides a dict."""
    ordered = sorted(names)
    return [ordered[p::FRAGMENTS] for p in range(FRAGMENTS)]


def staleness(local_steps: int) -> int:
    """Return the longest delay that merges a fragment before the next one leaves."""
    return local_steps // FRAGMENTS - 1


def prepare(settings: Settings, folder: Path) -> None:
    """Write checkpoint, tokens and settings to a folder, for workers without internet.

    The text is the King James Bible. Every tenth chapter is held out.
    """
    from bagua_jax.experiments.tasks import _corpus, text

    if settings.model == RANDOM:
        _write_random_checkpoint(folder)
    else:
        from huggingface_hub import hf_hub_download

        for name in ("config.json", "model.safetensors"):
            (folder / name).unlink(missing_ok=True)
            (folder / name).symlink_to(hf_hub_download(settings.model, name))
    chapters = [chapter.text for chapter in text.chapters()]
    parts = {"held_out": chapters[::10]}
    parts["train"] = [chapter for k, chapter in enumerate(chapters) if k % 10]
    tokenizer = "" if settings.model == RANDOM else settings.model
    for name, part in parts.items():
        file = folder / f"{name}.txt"
        file.write_text("\n".join(part), "utf-8")
        sections = _corpus.read_corpus(str(file), tokenizer, settings.length).sections
        np.save(folder / f"{name}.npy", np.concatenate(sections).astype(np.int32))
    (folder / "settings.json").write_text(json.dumps(settings._asdict()))


def provide(settings: Settings, root: Path) -> None:
    """Prepare a folder below root for this process and its children, unless one is."""
    if VARIABLE not in os.environ:  # the lab has no internet
        folder = root / "runs" / "benchmark-gpt2" / Path(settings.model).name
        folder.mkdir(parents=True, exist_ok=True)
        prepare(settings, folder)
        os.environ[VARIABLE] = str(folder)


def _write_random_checkpoint(folder: Path) -> None:
    from safetensors.numpy import save_file

    width, places, vocabulary = 64, 32, 257  # an odd vocabulary, like GPT-2's
    config = {"model_type": "gpt2", "n_layer": 1, "n_head": 2, "n_embd": width}
    config |= {"n_positions": places, "vocab_size": vocabulary}
    config |= {"layer_norm_epsilon": 1e-5, "bos_token_id": 0, "eos_token_id": 0}
    (folder / "config.json").write_text(json.dumps(config))
    layers = {
        "h.0.attn.c_attn": (width, 3 * width),
        "h.0.attn.c_proj": (width, width),
        "h.0.mlp.c_fc": (width, 4 * width),
        "h.0.mlp.c_proj": (4 * width, width),
    } | dict.fromkeys(("h.0.ln_1", "h.0.ln_2", "ln_f"), (width,))
    shapes = {"wte.weight": (vocabulary, width), "wpe.weight": (places, width)}
    for name, shape in layers.items():
        shapes |= {f"{name}.weight": shape, f"{name}.bias": shape[-1:]}
    rng = np.random.default_rng(0)
    weights = {
        k: rng.normal("ln_" in k and k.endswith("weight"), 0.1, shape)
        for k, shape in shapes.items()
    }
    weights["h.0.attn.bias"] = np.tri(places)[None, None]  # the causal mask
    stored = {f"transformer.{k}": w.astype(np.float32) for k, w in weights.items()}
    save_file(stored, folder / "model.safetensors", {"format": "pt"})


class Problem:
    """The contents of the folder that `prepare` wrote."""

    def __init__(self) -> None:
        self.folder = folder = Path(os.environ[VARIABLE])
        self.settings = Settings(**json.loads((folder / "settings.json").read_text()))
        self.config = json.loads((folder / "config.json").read_text())
        self._train = np.load(folder / "train.npy")
        held_out = np.load(folder / "held_out.npy")
        self.held_out = [
            self._windows(held_out, k) for k in range(self.settings.held_out)
        ]

    def weights(self) -> dict[str, np.ndarray]:
        """Read the parameters. The checkpoint's causal masks are not parameters."""
        from safetensors.numpy import load_file

        return {
            name.removeprefix("transformer."): weight
            for name, weight in load_file(self.folder / "model.safetensors").items()
            if not name.endswith((".attn.bias", ".attn.masked_bias", "lm_head.weight"))
        }

    def batch(self, step: int) -> np.ndarray:
        """Draw the tokens [WORKERS, rows, length + 1] of a step."""
        return self._windows(self._train, step)

    def _windows(self, tokens: np.ndarray, seed: int) -> np.ndarray:
        rows, length = self.settings.rows, self.settings.length
        shape = WORKERS, rows, 1
        starts = np.random.default_rng(seed).integers(0, len(tokens) - length, shape)
        return tokens[starts + np.arange(length + 1)]
