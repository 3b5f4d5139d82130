"""Workers' shares of a counter are converted to totals, or refused."""

import pickle
from pathlib import Path

import jax
import numpy as np
import pytest
from compatibility import counters
from flax import serialization
from flax.training import checkpoints

from bagua_jax import saving

STORED = pickle.loads(
    Path(__file__).with_name("c804d91c").joinpath(counters.FILE).read_bytes()
)
BATCH = counters.BATCH
FORMS = {
    "tree": lambda state: state,
    "pickle": pickle.dumps,
    "arrays": saving.to_arrays,
    "leaves": jax.tree.leaves,
    "msgpack": serialization.to_bytes,
}


def assert_goes_on(step, state):
    found = step.average(step(step(state, BATCH), BATCH))
    for name, right in STORED["mean"].items():
        np.testing.assert_allclose(found[name], right, rtol=1e-6)


@pytest.mark.parametrize("form", FORMS)
def test_shares_are_converted_once(form):
    step, first = counters.start()
    state = saving.upgrade(FORMS[form](STORED["state"]), step.init(first, BATCH))
    assert_goes_on(step, saving.upgrade(FORMS[form](state), step.abstract()))


@pytest.mark.filterwarnings("ignore")  # those of flax's checkpoints
def test_no_direct_restore_takes_a_share_for_the_total(tmp_path):
    step, first = counters.start()
    like = step.init(first, BATCH)
    checkpoints.save_checkpoint(tmp_path, STORED["state"], 2)
    lenient = [
        checkpoints.restore_checkpoint(tmp_path, x) for x in (like, step.abstract())
    ]
    for state in STORED["state"], *lenient:
        for use in step.average, lambda state: step(state, BATCH):
            with pytest.raises(ValueError, match="one worker's share.*saving.upgrade"):
                use(state)
    raw = checkpoints.restore_checkpoint(tmp_path, None)
    assert_goes_on(step, saving.upgrade(raw, like))
