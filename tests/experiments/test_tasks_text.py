"""Test the King James tasks: the split keeps chapters whole, and models are causal."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments.tasks import text
from bagua_jax.experiments.tasks._gpt import GPT
from bagua_jax.experiments.tasks.data import Shards

WINDOW = 65


@pytest.fixture(scope="module")
def kjv():
    task = tasks.kjv()
    return task, task.data(0, 8), text.chapters()


def decoded(rows: np.ndarray, chapters) -> list[str]:
    alphabet = np.array(sorted(set("".join(chapter.text for chapter in chapters))))
    return ["".join(row) for row in alphabet[rows]]


def windows(chapter) -> list[str]:
    count = len(chapter.text) // WINDOW
    return [chapter.text[WINDOW * i : WINDOW * (i + 1)] for i in range(count)]


def test_the_kjv_corpus_has_all_its_chapters_and_characters(kjv):
    _, _, chapters = kjv
    assert len(chapters) == 1189 and chapters[-1].book == 65
    assert chapters[0].name == "Genesis 1" and chapters[-1].name == "Revelation 22"
    assert chapters[0].text.startswith("In the beginning God created the heaven and")
    assert sum(len(chapter.text) for chapter in chapters) == 4_136_263


def test_no_chapter_is_in_both_the_training_and_the_test_set(kjv):
    _, data, chapters = kjv
    train = decoded(data.train["text"], chapters)
    held_out, at = [], 0
    for chapter in chapters:  # training windows come in the order of the text
        own = windows(chapter)
        if own and train[at : at + len(own)] == own:
            assert (data.labels[at : at + len(own)] == chapter.book).all()
            at += len(own)
        else:
            held_out.append(chapter)
    assert at == len(train) and len(held_out) == 1189 // 20
    unseen = {window for chapter in held_out for window in windows(chapter)}
    test = decoded(data.test["text"], chapters)
    assert len(test) == 512 and set(test) <= unseen
    assert not set(test) & set(train)


def test_the_split_depends_only_on_the_seed(kjv):
    task, data, _ = kjv
    assert np.array_equal(task.data(0, 3).test["text"], data.test["text"])
    assert not np.array_equal(task.data(1, 8).test["text"], data.test["text"])


def test_label_sharding_gives_each_worker_a_range_of_books(kjv):
    _, data, _ = kjv
    members = Shards.deal(data, 8, "label", 4, seed=0).members
    books = [set(data.labels[own].tolist()) for own in members]
    for one, other in zip(books, books[1:], strict=False):
        assert max(one) <= min(other)
    everyone = Shards.deal(data, 8, "iid", 4, seed=0).members
    assert all(len(set(data.labels[own].tolist())) > 60 for own in everyone)


@pytest.mark.release
def test_a_later_character_changes_no_earlier_logits():
    network = text.transformer(7, window=12, width=8, heads=2, layers=2)
    tokens = jnp.arange(12)[None] % 7
    params = jax.jit(network.init)(jax.random.key(0), tokens)
    apply = jax.jit(network.apply)
    logits = apply(params, tokens)
    changed = apply(params, tokens.at[0, 5].set(0))
    np.testing.assert_array_equal(changed[0, :5], logits[0, :5])
    assert (jnp.abs(changed[0, 5:] - logits[0, 5:]).max(axis=1) > 1e-4).all()


@pytest.mark.release
def test_loss_is_in_nats_and_starts_near_random_guessing(kjv):
    task, data, _ = kjv
    params = jax.jit(task.init)(jax.random.key(0))
    assert sum(x.size for x in jax.tree.leaves(params)) == 110_592
    few = {"text": data.test["text"][:32]}
    judged = jax.jit(task.evaluate)(params, few)
    assert abs(judged["loss"] - np.log(64)) < 1
    bits = judged["loss"] / np.log(2)
    np.testing.assert_allclose(judged["bits_per_character"], bits, rtol=1e-6)


@pytest.mark.release
def test_the_scanned_decoder_is_causal_and_applies_its_layers_in_order():
    both = GPT(vocabulary=7, width=8, heads=2, layers=2)
    params = both.init(jax.random.key(0))
    tokens = jnp.arange(12)[None] % 7
    logits = jax.jit(both.logits)
    seen = logits(params, tokens)
    changed = logits(params, tokens.at[0, 5].set(0))
    np.testing.assert_allclose(changed[0, :5], seen[0, :5], atol=1e-6)
    assert (jnp.abs(changed[0, 5:] - seen[0, 5:]).max(axis=1) > 1e-4).all()

    def pick(places):
        return params | {"layers": jax.tree.map(lambda x: x[places], params["layers"])}

    # A layer has no effect if its projections back to the residual stream are zero.
    layers = dict(params["layers"])
    for name in ("attended", "narrow"):
        layers[name] = layers[name].at[1].set(0)
    one = both._replace(layers=1).logits(pick(np.array([0])), tokens)
    np.testing.assert_allclose(
        logits(params | {"layers": layers}, tokens), one, atol=1e-5
    )
    swapped = logits(pick(np.array([1, 0])), tokens)
    assert jnp.abs(swapped - seen).max() > 1e-3


def test_the_scanned_task_has_a_few_million_parameters():
    task = tasks.kjv_gpt()
    params = jax.eval_shape(task.init, jax.random.key(0))
    assert 2e6 < sum(x.size for x in jax.tree.leaves(params)) < 4e6
    assert params["layers"]["widen"].shape == (6, 192, 768)


# --- samples of unequal length ---


@pytest.fixture(scope="module")
def verses():
    task = tasks.verses()
    return task, task.data(0, 8)


@pytest.mark.release
def test_the_loss_on_verses_ignores_padding(verses):
    task, data = verses
    assert len(data.lengths) == len(data.labels) == len(data.train["text"])
    assert 1 <= data.lengths.min() and data.lengths.max() == 256
    rows = {k: v[[0, 5]] for k, v in data.train.items()}
    params = jax.jit(task.init)(jax.random.key(0))
    loss = jax.jit(task.loss)
    together = loss(params, rows)
    alone = [
        loss(params, jax.tree.map(lambda x, i=i: x[i : i + 1], rows)) for i in (0, 1)
    ]
    # Each verse is weighted by its length, regardless of the padding of the batch.
    np.testing.assert_allclose(
        together, np.average(alone, weights=rows["length"]), rtol=1e-5
    )


def test_balanced_sharding_gives_workers_equal_work(verses):
    _, data = verses
    seconds, waiting = {}, {}
    for sharding in ("iid", "balanced"):
        shards = Shards.deal(data, 8, sharding, 4, seed=0)
        longest = np.stack([data.lengths[shards.indices(s)].max(1) for s in range(200)])
        work = np.ceil(longest / 64)  # lengths are rounded up to a multiple of 64
        seconds[sharding] = work.max(1).sum()
        waiting[sharding] = 1 - work.sum() / 8 / seconds[sharding]
        again = Shards.deal(data, 8, sharding, 4, seed=0)
        np.testing.assert_array_equal(again.indices(150), shards.indices(150))
    assert waiting["balanced"] < 0.02 < 0.1 < waiting["iid"]
    assert seconds["balanced"] < 0.75 * seconds["iid"]


def test_balanced_sharding_is_refused_for_samples_of_equal_length(kjv):
    with pytest.raises(ConfigError, match="sharding: balanced needs samples of"):
        Shards.deal(kjv[1], 8, "balanced", 4, seed=0)
