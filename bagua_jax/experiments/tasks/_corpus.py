"""Read custom text and tokenize it, as bytes or with a Hugging Face tokenizer."""

import glob
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bagua_jax._internal.system import extras
from bagua_jax._internal.text import decoding, tabular
from bagua_jax.experiments.config.messages import ConfigError, quote

__all__ = ["MAX_BYTES", "Corpus", "read_corpus"]

MAX_BYTES = 512 * 2**20
"""Maximum total size of all text files, in UTF-8 bytes."""
_NUM_SECTIONS = 1_000
_MIN_SAMPLES = 20
_BATCH_CHARACTERS = 2**20  # approximate size of each piece that is tokenized


class Corpus(NamedTuple):
    """A text in sections. Each section is used either for training or for testing.

    Attributes:
        sections: tokens of each section.
        labels: the label of each section, for ``sharding: label``.
        vocabulary: number of different tokens.
        bytes_per_token: mean size of a token, in UTF-8 bytes.
    """

    sections: Sequence[np.ndarray]
    labels: Sequence[int]
    vocabulary: int
    bytes_per_token: float


def read_corpus(text: str, tokenizer: str, window: int) -> Corpus:
    """Read custom text.

    The files are joined in the order of their names and cut into a thousand sections.

    Args:
        text: a file, a pattern such as ``books/*.txt``, or a folder, which is searched
            for ``*.txt`` files at any depth.
        tokenizer: empty for bytes; else a ``tokenizer.json`` or a name on Hugging Face,
            such as ``openai-community/gpt2``.
        window: number of tokens of a sample.

    Raises:
        ConfigError: if there is no such text, it is too short or too long, or the
            tokenizer cannot be loaded.
    """
    files = _find_text_files(text)
    texts, size = [], 0
    too_long = ConfigError(
        f"text: {quote(text)} has more than {MAX_BYTES:,} bytes. Use a part of it, or "
        "a custom task that reads its data on demand."
    )
    for path in files:
        if path.stat().st_size > MAX_BYTES:
            raise too_long
        try:
            texts.append(decoding.text_of(path.read_bytes(), path) + "\n")
        except (OSError, ValueError) as error:
            raise ConfigError(f"text: {error}") from None
        size += len(texts[-1].encode())
        if size - len(texts) > MAX_BYTES:  # without the added ends of lines
            raise too_long
    if tokenizer:
        encode, vocabulary = _load_tokenizer(tokenizer)
        parts = [encode(content) for content in texts]
    else:
        vocabulary = 256
        parts = [np.frombuffer(content.encode(), np.uint8) for content in texts]
    stream = np.concatenate(parts)
    windows = len(stream) // window
    if windows < _MIN_SAMPLES:
        raise ConfigError(
            f"text: {quote(text)} has {len(stream):,} tokens, and {_MIN_SAMPLES} "
            f"samples of {window} need {_MIN_SAMPLES * window:,}. Use more text or a "
            "smaller window."
        )
    length = window * max(1, windows // _NUM_SECTIONS)
    starts = np.arange(0, windows * window, length)
    ends = np.cumsum([len(part) for part in parts])
    file_index = np.searchsorted(ends, starts, side="right")
    return Corpus(
        [stream[start : start + length] for start in starts],
        (file_index if len(files) > 1 else np.arange(len(starts))).tolist(),
        vocabulary,
        size / len(stream),
    )


def _find_text_files(text: str) -> list[Path]:
    path = os.path.expanduser(text)
    if os.path.isdir(path):
        path = os.path.join(glob.escape(path), "**", "*.txt")
    found = [path] if os.path.isfile(path) else glob.glob(path, recursive=True)
    files = sorted((Path(f) for f in found if os.path.isfile(f)), key=tabular.natural)
    if not files:
        raise ConfigError(
            f"text: {quote(text)} must be a file, a folder with .txt files, or a "
            f"pattern such as books/*.txt. Nothing in {quote(os.getcwd())} matches."
        )
    return files


def _load_tokenizer(name: str) -> tuple[Any, int]:
    """Return a function from text to tokens, and the size of its vocabulary."""
    try:
        from tokenizers import Tokenizer
    except ImportError as error:
        raise ConfigError(extras.missing(error, f"tokenizer: {name}")) from None
    try:
        is_file = os.path.isfile(name)
        found: Any = (
            Tokenizer.from_file(name) if is_file else Tokenizer.from_pretrained(name)
        )
    except Exception as error:  # the library raises plain exceptions
        raise ConfigError(
            f"tokenizer: {quote(name)} must be a tokenizer.json or the name of a "
            f"model on Hugging Face: {error}"
        ) from None
    if hasattr(found, "compile"):  # tokenizers 1.0
        found.truncation = found.padding = None
        found = found.compile()
    else:
        found.no_truncation()
        found.no_padding()
    vocabulary = found.get_vocab_size()
    dtype = np.uint16 if vocabulary <= 2**16 else np.uint32

    def encode(text: str) -> np.ndarray:
        lines, batch, size = text.splitlines(keepends=True), [], 0
        batches = [batch]
        for line in lines:
            if size > _BATCH_CHARACTERS:
                batch, size = [], 0
                batches.append(batch)
            batch.append(line)
            size += len(line)
        pieces = ["".join(batch) for batch in batches]
        encoded = found.encode_batch(pieces, add_special_tokens=False)
        return np.concatenate([np.array(piece.ids, dtype) for piece in encoded])

    return encode, vocabulary
