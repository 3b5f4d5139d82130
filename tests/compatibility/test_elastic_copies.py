"""Copies that an elastic run of a released version made open in this version."""

import tarfile
from pathlib import Path

import numpy as np
import pytest
from compatibility import elastic_copies as program
from releases import LAST_RELEASE

from bagua_jax import Workers, saving
from bagua_jax.elastic._copies import Copy
from bagua_jax.elastic._copy_files import newest

pytestmark = pytest.mark.quick

HERE = Path(__file__).parent
RELEASES = sorted(path.parent.name for path in HERE.glob("*/copies.tar.xz"))


def values(state):
    return {k: np.float64(x) for k, x in saving.to_arrays(state).items()}


@pytest.mark.release_except(LAST_RELEASE)
@pytest.mark.parametrize("version", RELEASES)
def test_training_continues_from_a_copy_of_two_processes(devices, tmp_path, version):
    with tarfile.open(HERE / version / "copies.tar.xz") as archive:
        archive.extraction_filter = tarfile.data_filter
        archive.extractall(tmp_path)
    with np.load(tmp_path / "state.npz") as a, np.load(tmp_path / "next.npz") as b:
        stored, following = dict(a), dict(b)
    assert newest(tmp_path) == (1, program.STEPS)
    copy = Copy(tmp_path, newest(tmp_path))
    assert copy.is_whole and set(copy.about) == {0, 1}

    loop = program.loop_of(two := Workers.devices(2))
    np.testing.assert_equal(values(state := copy.state(loop)), stored)
    for path, x in values(loop.step(state, program.targets(two))).items():
        np.testing.assert_allclose(x, following[path], rtol=1e-2, atol=1e-5)

    params, *_ = copy.state(program.loop_of(Workers.devices(1)))
    np.testing.assert_array_equal(params["w"], stored["[0]['w']"])
