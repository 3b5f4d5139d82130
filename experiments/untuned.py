"""The part of the comparison of losses that trains every algorithm, without tuning.

Its model reads words and has a tied embedding, so many rows get their first real
gradient late. A model of characters does not show the faults that follow from that.
"""

import collections
import dataclasses
import functools
import re
from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal.extra_args import extra_args
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments._config import (
    AlgorithmConfig,
    ExperimentConfig,
    OptimizerConfig,
    Run,
)
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.examples import EXAMPLES, SPECIAL_CASES
from bagua_jax.experiments.tasks import text
from experiments import articles
from experiments.trials import Trials

_WORDS = 1024
_WINDOW = 16
_WORKERS = 8
_ROWS = 2  # windows per worker and step
_HELD_OUT = 256  # windows
_EVALUATED = (0, 100, 400)  # the longest default warm-up has 100 steps
_NETWORK = text.transformer(_WORDS, window=_WINDOW, width=32, heads=2, layers=1)
_HEAD = "Dense_4"

_SECTION = """\
## Every algorithm at its defaults

Does each algorithm go on learning if nobody tunes it? Eight simulated workers train a
GPT of one layer with a tied embedding on the 1,024 commonest words of the same text,
from scratch, with 32 words each per step. Default warm-ups end by step 100. Required
arguments are those of [the table of algorithms](../../docs/algorithms.md), and an
algorithm that needs an optimizer gets Adam with a rate of 0.001. The test loss starts
at {start:.2f}. This is one seed, and no ranking.

{verdict}

{table}

"""


def measure(trials: Trials) -> dict[str, list[float]]:
    """Return each algorithm's test losses at steps 0, 100 and 400, stored or trained.

    Raises:
        OutOfTime: if algorithms are left at the time limit.
    """
    base = dataclasses.replace(
        trials.config,
        optimizer=OptimizerConfig("adam", 1e-3),
        workers=_WORKERS,
        steps=_EVALUATED[-1],
    )

    def config(name: str) -> ExperimentConfig:
        options = dict(EXAMPLES[name][0].options)
        algorithm = AlgorithmConfig(name, arguments=options)
        return dataclasses.replace(base, algorithms=(algorithm,))

    return {
        name: trials._load_or_compute(config(name), "untuned, on words", _train)
        for name in REGISTRY
        if name in EXAMPLES and name not in SPECIAL_CASES
    }


def section(losses: Mapping[str, Sequence[float]]) -> str:
    """Write the results of :func:`measure` as a section of the page."""
    worse = [name for name, x in losses.items() if not x[-1] < min(x[:-1])]
    verdict = (
        f"{len(losses) - len(worse)} of {len(losses)} algorithms end below their loss "
        "at the start and at step 100."
    )
    exceptions = [f"`{name}` does not." for name in worse]
    rows = ([f"`{name}`", f"{x[1]:.2f}", f"{x[2]:.2f}"] for name, x in losses.items())
    return _SECTION.format(
        start=losses["gradient_allreduce"][0],
        verdict="\n\n".join(map(articles.paragraph, [verdict, *exceptions])),
        table=articles.table(["algorithm", "step 100", "step 400"], rows),
    )


@functools.cache
def _windows() -> np.ndarray:
    """Return shuffled windows of word numbers; 0 stands for all rarer words."""
    words = re.findall(r"\w+|\S", " ".join(x.text for x in text.chapters()).lower())
    commonest = collections.Counter(words).most_common(_WORDS - 1)
    numbers = {word: k for k, (word, _) in enumerate(commonest, start=1)}
    tokens = np.array([numbers.get(word, 0) for word in words], np.int32)
    whole = tokens[: len(tokens) - len(tokens) % (_WINDOW + 1)]
    return np.random.default_rng(0).permutation(whole.reshape(-1, _WINDOW + 1))


@jax.jit
def _loss(params: dict, tokens: jax.Array) -> jax.Array:
    tied = params | {_HEAD: {"kernel": params["Embed_0"]["embedding"].T}}
    logits = _NETWORK.apply({"params": tied}, tokens[:, :-1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


_gradients = jax.jit(jax.vmap(jax.grad(_loss)))  # compiled once for all algorithms


def _train(run: Run) -> list[float]:
    tx = catalog.transform(run, "workers")

    def update(grads, state, params, tokens):
        extra = extra_args(lambda params: jax.grad(_loss)(params, tokens))
        updates, state = tx.update(grads, state, params, **extra)
        return optax.apply_updates(params, updates), state

    def draw(like):  # as GPT-2 begins
        weights = rng.normal(0, 0.02, like.shape).astype(np.float32)
        return jnp.stack([weights] * _WORKERS)

    rng = np.random.default_rng(0)
    params = jax.tree.map(
        draw, {k: x for k, x in _NETWORK.shapes.items() if k != _HEAD}
    )
    state = jax.jit(jax.vmap(tx.init, axis_name="workers"))(params)
    step = jax.jit(jax.vmap(update, axis_name="workers"))
    batches = _windows()[: (run.steps + 1) * _WORKERS * _ROWS]
    losses = []
    for count, tokens in enumerate(batches.reshape(-1, _WORKERS, _ROWS, _WINDOW + 1)):
        if count in _EVALUATED:
            mean = jax.tree.map(lambda x: x.mean(0), params)
            losses.append(round(float(_loss(mean, _windows()[-_HELD_OUT:])), 4))
        params, state = step(_gradients(params, tokens), state, params, tokens)
    print(f"{run.label}, untuned: losses {losses}", flush=True)
    return losses
