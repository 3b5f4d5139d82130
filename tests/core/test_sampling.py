"""Test the balanced sampler: full epochs, similar lengths per step, repeatability."""

import numpy as np
import pytest

from bagua_jax import sampling

pytestmark = pytest.mark.quick

LENGTHS = np.random.default_rng(0).lognormal(4, 1, 1000)


@pytest.mark.parametrize(("n", "batch"), [(1, 7), (3, 1), (8, 6)])
def test_an_epoch_has_every_sample_once(n, batch):
    sampler = sampling.balanced(LENGTHS, n, batch)
    steps = sampler.steps_per_epoch
    epoch = np.stack([sampler.indices(step) for step in range(steps)])
    assert epoch.shape == (steps, n, batch)
    assert len(np.unique(epoch)) == epoch.size == 1000 // (n * batch) * n * batch


def test_batch_indices_are_determined_by_seed_and_step():
    first = sampling.balanced(LENGTHS, 8, 4, seed=1)
    late = [first.indices(step) for step in (70, 3)]  # steps of two different epochs
    again = sampling.balanced(LENGTHS, 8, 4, seed=1)
    np.testing.assert_array_equal(late, [again.indices(step) for step in (70, 3)])
    assert (first.indices(3) != first.indices(3 + first.steps_per_epoch)).any()
    other = sampling.balanced(LENGTHS, 8, 4, seed=2)
    assert (first.indices(3) != other.indices(3)).any()


def test_work_is_balanced_and_batches_have_similar_lengths():
    sampler = sampling.balanced(LENGTHS, 8, 4)
    chosen = np.stack([sampler.indices(k) for k in range(sampler.steps_per_epoch)])
    lengths = LENGTHS[chosen]
    work = lengths.sum(2)
    waste = 1 - work.mean(1) / work.max(1)
    assert np.median(waste) < 0.03
    padded = lengths.max((1, 2)) * 32 / lengths.sum((1, 2))
    assert np.median(padded) < 1.35
    # The worker with the most work must not always be the same one.
    longest = work.argmax(1)
    assert np.bincount(longest, minlength=8).max() < len(work) / 2


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ((LENGTHS, 100, 11), "needs 1100 samples"),
        ((np.zeros(9), 1, 1), "above 0"),
        ((LENGTHS, 0, 1), "workers"),
    ],
)
def test_balanced_refuses_invalid_arguments(given, text):
    with pytest.raises(ValueError, match=text):
        sampling.balanced(*given)
