"""States and runs of PowerSGD from 0.17 go on with new matrices and their errors."""

import pickle
import shutil
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
from compatibility import old_cuts, stored_runs
from compatibility.old_cuts import METHODS, SHAPES, loop_of, rows

from bagua_jax import saving
from bagua_jax._internal.old_versions.runs import corrections
from bagua_jax.algorithms.compressed_mean import CompressedMeanState
from bagua_jax.experiments import cli
from bagua_jax.experiments._store import checkpoint
from bagua_jax.processes import shard_files

RELEASE = Path(__file__).parent / "c804d91c"


@pytest.fixture
def stored(tmp_path):
    stored_runs.unpack(RELEASE, tmp_path, old_cuts.ARCHIVE)
    return tmp_path


def errors(state):
    """Return the workers' errors in the state of either method."""
    return getattr(state.error, "worker", state.error)


def assert_loses_nothing(before, mean, after, n):
    """The mean and the new errors hold the gradient and the old errors."""
    gradient = jax.grad(old_cuts.loss)(old_cuts.start(), rows(n).ravel())
    assert np.abs(before["attention"]).max() > 0.5
    for name in SHAPES:
        had = gradient[name] + np.mean(before[name], axis=0)
        has = mean[name] + np.mean(after[name], axis=0)
        np.testing.assert_allclose(has, had, atol=1e-5)


@pytest.mark.release_except("*-saved-2", "algorithm-state.msgpack-2")
@pytest.mark.parametrize(
    ("way", "n"),
    [("saved", 2), ("saved", 3), ("state.pickle", 2), ("state.msgpack", 2)],
)
@pytest.mark.parametrize("method", METHODS)
def test_a_stored_state_gets_todays_matrices(stored, method, way, n):
    loop = loop_of(method, n)
    _, then = pickle.loads((stored / method / "state.pickle").read_bytes())
    if way == "saved":
        state = saving.restore(stored / method / way, loop)
    else:
        state = saving.upgrade(stored / method / way, loop.init())
    if n == 2:
        np.testing.assert_equal(*jax.device_get((errors(state[1]), errors(then))))
    mean, now = loop.step(state, rows(n))
    assert_loses_nothing(errors(then), mean, errors(now), n)
    assert np.linalg.matrix_rank(mean["convolution"].reshape(24, -1), 1e-4) <= 2 * n


@pytest.mark.release_except("algorithm")
@pytest.mark.parametrize("method", METHODS)
def test_a_pickled_state_goes_on_as_it_is(stored, method):
    state = pickle.loads((stored / method / "state.pickle").read_bytes())
    tx = METHODS[method]()
    gradient = jax.vmap(jax.grad(old_cuts.loss), (None, 0))(old_cuts.start(), rows(2))
    axes = jax.tree.map(
        lambda spec: 0 if spec else None,
        loop_of(method).specs[1],
        is_leaf=lambda x: isinstance(x, jax.P),
    )
    step = jax.vmap(tx.update, (0, axes), axis_name="workers")
    mean, now = jax.jit(step)(gradient, state[1])
    mean = jax.tree.map(lambda x: x[0], mean)
    assert_loses_nothing(errors(state[1]), mean, errors(now), 2)


@pytest.mark.release_except("algorithm-2")
@pytest.mark.parametrize("n", [2, 3])
@pytest.mark.parametrize("method", METHODS)
def test_a_stored_state_of_an_exchange_gets_todays_matrices(stored, method, n):
    def errors_in(state):
        names = [name for name in state if name.startswith("error")]
        return {name.rpartition("/")[2]: state[name] for name in names}

    with np.load(stored / method / "exchange.npz") as file:
        then = dict(file)
    state, step = old_cuts.exchange(method, n, saved=then)
    mean, now = step(state)
    assert_loses_nothing(errors_in(then), mean, errors_in(now), n)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*a run is kept although")
def test_stopped_runs_go_on_with_their_errors(stored, monkeypatch, capsys):
    def from_arrays(arrays, like):
        state = saving.from_arrays(arrays, like)
        opened.append(errors_in(saving.to_arrays(state)))
        return state

    def errors_in(arrays):
        return {name: np.array(x) for name, x in arrays.items() if ".error" in name}

    opened = []
    folders = sorted(stored.glob("runs/cuts/*/checkpoints/4/default"), reverse=True)
    then = [errors_in(shard_files.read(folder)) for folder in folders]
    monkeypatch.setattr(checkpoint, "from_arrays", from_arrays)
    monkeypatch.chdir(stored)
    monkeypatch.syspath_prepend(stored)
    monkeypatch.delitem(sys.modules, "stored_cuts", raising=False)
    assert cli.main(["run", "cuts.yaml", "--no-figures", "--reuse"]) == 0
    assert capsys.readouterr().out.count("continues after") == 2
    assert [len(errors) for errors in then] == [len(SHAPES)] * 2
    np.testing.assert_equal([opened[0], opened[-1]], then)


@pytest.mark.parametrize(
    ("params", "basis", "is_named"),
    [
        ((24, 4, 12), (12, 2), True),
        ((24, 4, 3, 3), None, True),
        ((3, 3, 4, 24), (24, 2), False),
        ((24, 4, 12), (24, 12, 2), False),  # stacked layers
        ((24, 12), (12, 2), False),
    ],
)
def test_only_runs_with_another_cut_are_named(stored, params, basis, is_named):
    (folder,) = stored.glob("runs/cuts/powersgd-*")
    shutil.rmtree(arrays := folder / "checkpoints" / "4" / "default")
    shapes = {".params['w']": params, ".opt_state[0].basis['w']": basis}
    shard_files.write(arrays, {k: np.zeros(x) for k, x in shapes.items() if x})
    config = {"task": "a", "workers": 2, "algorithm": {"name": "powersgd"}}
    assert ["last axis" in x for x in corrections.of(folder, config)] == [
        True
    ] * is_named


def test_the_state_of_another_compressor_is_not_taken_for_a_factor():
    def state_of(n):  # a vector for each worker
        return CompressedMeanState(None, None, None, (np.ones((n, 7), np.float32),))

    with pytest.raises(ValueError, match="codec"):
        saving.from_arrays(saving.to_arrays(state_of(2)), state_of(3))


def test_todays_state_of_an_exchange_is_opened_as_it_is():
    first, step = old_cuts.exchange("algorithm")
    saved = jax.device_get(step(first)[1])
    opened, _ = old_cuts.exchange("algorithm", saved=saved)
    np.testing.assert_equal(jax.device_get(opened), saved)
