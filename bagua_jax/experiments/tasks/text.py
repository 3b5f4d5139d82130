"""Small language models, trained on the King James Bible or on custom text files."""

import functools
import gzip
import math
from collections.abc import Callable, Sequence
from importlib import resources
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal import precision
from bagua_jax.experiments._digests import files as digests
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.experiments.tasks import _chunks
from bagua_jax.experiments.tasks._corpus import Corpus, read_corpus
from bagua_jax.experiments.tasks._gpt import GPT, GPT_1B, recomputed
from bagua_jax.experiments.tasks._networks import Network, dense, layer_norm, shapes_of
from bagua_jax.experiments.tasks._streams import Labels
from bagua_jax.experiments.tasks._token_files import Windows, train_and_test
from bagua_jax.experiments.tasks._tokens import with_tokens
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data, generator

__all__ = [
    "Chapter",
    "chapters",
    "kjv",
    "kjv_gpt",
    "kjv_gpt_1b",
    "language",
    "transformer",
    "verses",
]

_TEST_WINDOWS = 512
_OF_GPT_2 = 50_304  # its 50,257 tokens, filled up to a multiple of 64


class Chapter(NamedTuple):
    """A chapter of the text.

    Attributes:
        book: index of its book, from 0.
        name: such as "Genesis 1".
        verses: text of each verse.
    """

    book: int
    name: str
    verses: tuple[str, ...]

    @property
    def text(self) -> str:
        """The verses, joined by spaces."""
        return " ".join(self.verses)


def chapters() -> list[Chapter]:
    """Read the 1,189 chapters of the King James Bible, in order.

    The text is in the public domain; ``kjv.LICENSE`` states the source of this copy.
    """
    file = resources.files("bagua_jax.experiments.tasks") / "kjv.txt.gz"
    found: list[Chapter] = []
    books: dict[str, int] = {}
    for chapter in gzip.decompress(file.read_bytes()).decode("ascii").split("# ")[1:]:
        name, *verses = chapter.splitlines()
        book = books.setdefault(name.rpartition(" ")[0], len(books))
        found.append(Chapter(book, name, tuple(verses)))
    return found


def transformer(
    kinds: int, *, window: int, width: int, heads: int, layers: int
) -> Network:
    """Make a character-level causal transformer with learned positions and no biases.

    Args:
        kinds: number of different characters.
        window: longest sequence.
        width: width of the residual stream; a multiple of ``heads``.
        heads: number of attention heads.
        layers: number of layers. Each has attention and an MLP, both after a
            layer norm without parameters.

    Returns:
        A network, [B, T] integers -> [B, T, kinds] logits of the next characters.
    """
    attention = (width, 3 * width), (width, width)  # queries, keys and values; output
    perceptron = (width, 4 * width), (4 * width, width)
    matrices = (*(*attention, *perceptron) * layers, (width, kinds))
    shapes = shapes_of(
        position=(window, width),
        Embed_0={"embedding": (kinds, width)},
        **{f"Dense_{i}": {"kernel": shape} for i, shape in enumerate(matrices)},
    )

    def compute(params, tokens):
        def matrix(i, x):
            return dense(params[f"Dense_{i}"], x)

        shape = tokens.shape
        x = jnp.take(params["Embed_0"]["embedding"], tokens, axis=0)
        x = x + params["position"][None, : shape[1]]
        for i in range(0, 4 * layers, 4):
            parts = jnp.split(matrix(i, layer_norm(x)), 3, axis=-1)
            q, k, v = (part.reshape(*shape, heads, -1) for part in parts)
            attended = jax.nn.dot_product_attention(q, k, v, is_causal=True)
            x = x + matrix(i + 1, attended.reshape(*shape, width))
            x = x + matrix(i + 3, jax.nn.gelu(matrix(i + 2, layer_norm(x))))
        return matrix(4 * layers, layer_norm(x))

    return Network(shapes, compute)


def kjv(text: str = "", tokenizer: str = "", width: int = 64) -> Task:
    """Predict the next character of the King James Bible with a small transformer.

    The text has 66 books, 1,189 chapters, and 4.1 million characters, 64 of them
    different. A sample is a window of 65 characters inside one chapter; windows do not
    overlap. The run's seed draws one chapter in twenty for testing, of which 512 evenly
    spaced windows are used. Labels are books, so ``sharding: label`` gives each worker
    different books. The transformer has two layers of width 64 with four heads, and
    110,592 parameters. ``evaluate`` reports the loss in nats and in bits per character.

    Args:
        text: as in ``language``.
        tokenizer: as in ``language``.
        width: width of the residual stream; a multiple of 16, which is the width of a
            head.
    """
    if width < 1 or width % 16:
        raise ValueError(f"kjv: width must be a positive multiple of 16, got {width}")
    window = 64
    title, corpus = _load_corpus(text, tokenizer, window)
    network = transformer(
        corpus.vocabulary, window=window, width=width, heads=width // 16, layers=2
    )

    def init(key):
        return network.init(key)["params"]

    def logits(params, tokens):
        return network.apply({"params": params}, tokens)

    return _next_token_task(f"{title}, characters", corpus, window, init, logits)


def kjv_gpt(text: str = "", tokenizer: str = "") -> Task:
    """Predict the next character of the King James Bible with scanned layers.

    Text, split and labels are those of ``kjv``, in windows of 129 characters. The
    decoder has six layers of width 192 with six heads, and 2.7 million parameters. Its
    layers are stacked on a leading axis, which tests algorithms that treat layers
    separately.

    Args:
        text: as in ``language``.
        tokenizer: as in ``language``.
    """
    return language(text, tokenizer)


def language(
    text: str = "",
    tokenizer: str = "",
    window: int = 128,
    width: int = 192,
    heads: int = 6,
    layers: int = 6,
    token_files: str = "",
    test_files: str = "",
    vocabulary: int = 0,
) -> Task:
    """Predict the next token of text, or of files of tokens, with a decoder.

    In a config, write ``text: books/*.txt`` next to ``task: language``. The files are
    joined in the order of their names and cut into a thousand sections. The run's seed
    draws one section in twenty for testing. A sample's label is its file, or its
    section if there is only one file. ``evaluate`` reports the loss in nats per token,
    and in bits per byte, which is comparable between tokenizers.

    ``token_files`` are read on demand, so they may have any size. They are the files of
    nanoGPT (uint16 without a header), of llm.c, or of ``numpy.save``. At most 512
    evenly spaced windows of the test tokens are evaluated, in nats per token.

    The decoder has rotary positions, RMS norms, and no biases. With ``compute:
    bfloat16`` it uses cuDNN's attention on NVIDIA's GPUs since the A100. It recomputes
    its layers in the backward pass if their activations would fill much of the memory.

    Args:
        text: a file, a folder with .txt files, or a pattern; the King James Bible if
            empty.
        tokenizer: empty for bytes; else a ``tokenizer.json`` or a name on Hugging Face,
            such as ``openai-community/gpt2``. Needs bagua-jax[text].
        window: context length of the model in tokens.
        width: width of the residual stream; a multiple of twice ``heads``.
        heads: number of attention heads.
        layers: number of layers.
        token_files: instead of ``text``: a file, a folder with .bin or .npy files, or a
            pattern such as ``data/train_*.bin``.
        test_files: the same for the test tokens. Without them, the last twentieth of
            the tokens is held out, but at most 2^24.
        vocabulary: the number of different tokens in ``token_files``, which do not
            state it; by default 50,304, which is enough for GPT-2's tokenizer.
    """
    if min(window, heads, layers) < 1 or width < 1 or width % (2 * heads):
        raise ValueError(
            "language: width must be a multiple of twice heads, and all sizes at least "
            f"1; got window={window}, width={width}, heads={heads}, layers={layers}"
        )
    _require_one_source(text, tokenizer, token_files, test_files, vocabulary)
    if token_files:
        decoder = GPT(vocabulary or _OF_GPT_2, width, heads, layers)
        train, test = train_and_test(
            token_files, test_files, window + 1, decoder.vocabulary
        )
        title = token_files
        data = functools.partial(_data_of_files, train, test)
        bytes_per_token = None
    else:
        title, corpus = _load_corpus(text, tokenizer, window)
        decoder = GPT(corpus.vocabulary, width, heads, layers)
        data = functools.partial(_data_of_corpus, corpus, window)
        bytes_per_token = corpus.bytes_per_token

    def loss(params, batch):
        return decoder.loss(params, batch["text"].astype(jnp.int32))

    def token_losses(params, batch):
        return decoder.token_losses(params, batch["text"].astype(jnp.int32))

    return Task(
        title, decoder.init, loss, data, _mean_of(token_losses, bytes_per_token)
    )


def _require_one_source(
    text: str, tokenizer: str, token_files: str, test_files: str, vocabulary: int
) -> None:
    if token_files and (text or tokenizer):
        name = "text" if text else "tokenizer"
        raise ConfigError(
            f"{name}: cannot be combined with token_files, which are tokenized "
            "already. Remove one of the two."
        )
    if not token_files and (test_files or vocabulary):
        name = "test_files" if test_files else "vocabulary"
        raise ConfigError(
            f"{name}: belongs to token_files, and there are none. Remove it, or write "
            "token_files=data/*.bin in place of the text."
        )
    if not 0 <= vocabulary < 2**31:
        raise ConfigError(f"vocabulary: must be from 1 to 2^31 - 1, got {vocabulary}.")


def kjv_gpt_1b() -> Task:
    """Predict the next character with a decoder of 1.34 billion parameters.

    Text, split and labels are those of ``kjv``, in windows of 2,049 characters. The
    decoder has 24 layers of width 2,048 and multiplies matrices in bfloat16.
    Parameters, gradients and Adam's moments take 22 GB; ``bagua-jax plan`` compiles the
    task without needing a device with that much memory.
    """
    title, corpus = _load_corpus("", "", 2048)

    def logits(params, tokens):
        return GPT_1B.logits(params, tokens, recomputed)

    title = f"{title}, 1.3 billion parameters"
    return _next_token_task(title, corpus, 2048, GPT_1B.init, logits)


_PADDED_LENGTHS = (64, 128, 192, 256)


def verses() -> Task:
    """Predict the next character of verses, which have different lengths.

    The text is that of ``kjv``. Verses have 132 characters on average and 528 at most;
    the first 257 are used. The time of a worker's step depends on the length of the
    longest verse in its batch, rounded up to a multiple of 64 characters. Faster
    workers wait for the slowest. ``sharding: balanced`` gives all workers verses of
    similar length in each step.

    Chapters are drawn for testing as in ``kjv``, and 128 of their verses are used. The
    transformer is that of ``kjv``, with 122,880 parameters. Use ``where: devices`` or
    ``where: processes``, because a simulation computes every batch at all four padded
    lengths (64, 128, 192 and 256).
    """
    text, alphabet = _chapters_and_alphabet()
    longest = _PADDED_LENGTHS[-1]
    network = transformer(len(alphabet), window=longest, width=64, heads=4, layers=2)

    def init(key):
        return network.init(key)["params"]

    def token_losses(edge, params, batch):
        tokens = batch["text"][:, : edge + 1].astype(jnp.int32)
        logits = precision.wide(network.apply({"params": params}, tokens[:, :-1]))
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])

    def mean(losses, batch):
        read = jnp.arange(losses.shape[1])[None] < batch["length"][:, None]
        return jnp.where(read, losses, 0).sum() / read.sum()

    def truncated_loss(edge, params, batch):
        return mean(token_losses(edge, params, batch), batch)

    def loss(params, batch):
        # Workers may take different branches, because no branch has a collective.
        needed = jnp.searchsorted(jnp.array(_PADDED_LENGTHS), batch["length"].max())
        branches = [functools.partial(truncated_loss, edge) for edge in _PADDED_LENGTHS]
        return jax.lax.switch(needed, branches, params, batch)

    def data(seed, workers):
        del workers
        code = _ascii_to_token_table(alphabet)
        held_out = _test_indices(text, seed)

        def read(numbers):
            own = [(text[i].book, verse) for i in numbers for verse in text[i].verses]
            rows = np.zeros((len(own), longest + 1), np.uint8)
            for row, (_, verse) in zip(rows, own, strict=True):
                codes = code[np.frombuffer(verse.encode("ascii"), np.uint8)]
                row[: len(codes)] = codes[: longest + 1]
            lengths = np.array([min(len(verse) - 1, longest) for _, verse in own])
            found = {"text": rows, "length": lengths.astype(np.int32)}
            return found, np.array([book for book, _ in own])

        train, labels = read(sorted({*range(len(text))} - {*held_out}))
        test, _ = read(sorted(held_out))
        some = np.linspace(0, len(test["length"]) - 1, 128).astype(int)
        test = {name: values[some] for name, values in test.items()}
        lengths = train["length"]
        return with_tokens(Data(train, labels, test, lengths), lengths)

    def weight(batch):
        return batch["length"].sum()

    evaluate = _chunks.Chunked(
        functools.partial(token_losses, longest),
        lambda losses, test: _metrics(mean(losses, test)),
        is_independent=True,
    )
    return Task("King James Bible, verses", init, loss, data, evaluate, weight)


def _metrics(
    nats: jax.Array, bytes_per_token: float | None = 0
) -> dict[str, jax.Array]:
    """Name a loss; 0 bytes stand for characters, and ``None`` for an unknown size."""
    if bytes_per_token is None:
        return {"loss": nats}
    name = "bits_per_byte" if bytes_per_token else "bits_per_character"
    return {"loss": nats, name: nats / math.log(2) / (bytes_per_token or 1)}


def _ascii_to_token_table(alphabet: list[str]) -> np.ndarray:
    code = np.zeros(128, np.uint8)
    code[[ord(character) for character in alphabet]] = np.arange(len(alphabet))
    return code


def _test_indices(text: Sequence[Any], seed: int) -> list[int]:
    return generator(seed, "split").permutation(len(text))[: len(text) // 20].tolist()


def _chapters_and_alphabet() -> tuple[list[Chapter], list[str]]:
    text = chapters()
    return text, sorted({character for chapter in text for character in chapter.text})


def _load_corpus(text: str, tokenizer: str, window: int) -> tuple[str, Corpus]:
    """Read custom text, or the King James Bible with its chapters as sections."""
    if text or tokenizer:
        if not text:
            raise ConfigError(
                f"tokenizer: {quote(tokenizer)} needs custom text, such as `text: "
                "books/*.txt`."
            )
        return text, read_corpus(text, tokenizer, window + 1)
    read, alphabet = _chapters_and_alphabet()
    code = _ascii_to_token_table(alphabet)
    sections = [code[np.frombuffer(c.text.encode("ascii"), np.uint8)] for c in read]
    labels = [chapter.book for chapter in read]
    return "King James Bible", Corpus(sections, labels, len(alphabet), 0.0)


def _next_token_task(
    title: str,
    corpus: Corpus,
    window: int,
    init: Callable[[jax.Array], Any],
    logits: Callable[[Any, jax.Array], jax.Array],
) -> Task:
    def token_losses(params, batch):
        tokens = batch["text"].astype(jnp.int32)
        return optax.softmax_cross_entropy_with_integer_labels(
            precision.wide(logits(params, tokens[:, :-1])), tokens[:, 1:]
        )

    def loss(params, batch):
        return token_losses(params, batch).mean()

    data = functools.partial(_data_of_corpus, corpus, window)
    return Task(title, init, loss, data, _mean_of(token_losses, corpus.bytes_per_token))


def _mean_of(
    token_losses: Callable[[Any, Any], jax.Array], bytes_per_token: float | None
) -> _chunks.Chunked:
    return _chunks.Chunked(
        token_losses,
        lambda losses, _: _metrics(losses.mean(), bytes_per_token),
        is_independent=True,
    )


def _data_of_corpus(corpus: Corpus, window: int, seed: int, workers: int) -> Data:
    del workers
    held_out = _test_indices(corpus.sections, seed)

    def windows(numbers):
        pieces, labels = [], []
        for number in sorted(numbers):
            tokens = corpus.sections[number]
            count = len(tokens) // (window + 1)
            pieces.append(tokens[: count * (window + 1)].reshape(count, window + 1))
            labels += [corpus.labels[number]] * count
        return np.concatenate(pieces), np.array(labels)

    train, labels = windows({*range(len(corpus.sections))} - {*held_out})
    test, _ = windows(held_out)
    test = test[np.linspace(0, len(test) - 1, _TEST_WINDOWS).astype(int)]
    return with_tokens(Data({"text": train}, labels, {"text": test}), window)


def _data_of_files(train: Windows, test: Windows, seed: int, workers: int) -> Data:
    del seed, workers
    digests.skim([*{*train.paths, *test.paths}])  # the test windows are read here
    some = np.linspace(0, len(test) - 1, min(len(test), _TEST_WINDOWS)).astype(int)
    labels: Any = Labels(train.ends)
    data = Data({"text": train}, labels, {"text": test[some]})
    return with_tokens(data, train.shape[1] - 1)
