"""Every algorithm has the state and sends the bytes of each release, in three dtypes.

``structures.py`` made the records. Releases before 0.4 had no remainders, so their
records are compared after ``saving.use_remainders(False)``. Four states have had
one more field since 0.8, which is left out for earlier releases.
"""

import ast
import functools
import re
from pathlib import Path

import optax
import pytest
import releases
from compatibility import states, structures

from bagua_jax import __version__, saving
from bagua_jax._internal.old_versions import added_fields
from bagua_jax.algorithms import REGISTRY

pytestmark = pytest.mark.quick

FOLDER = Path(__file__).parent
VERSIONS = releases.VERSIONS | {"new": __version__}
RECORDS = {x: structures.read(FOLDER / x / structures.FILE) for x in VERSIONS}

OTHER_STATES = {"0.1.0": states.CHANGED}
"""States that ``saving.upgrade`` converts; ``test_stored_states.py`` opens them."""
OTHER_BYTES = {
    # It sent narrow parameters as float32.
    ("0.4.0", "decentralized"): ("bfloat16", "float16"),
    # Each part has carried its largest magnitude since.
    ("0.1.0", "adasum"): structures.DTYPES,
    ("0.2.0", "adasum"): structures.DTYPES,
    # The default of sparse_vectors has changed since.
    ("0.2.0", "sparse_loco"): structures.DTYPES,
}
"""Releases that sent other bytes than the later or the earlier ones."""


def without_residual(tx):
    def init(params):
        return added_fields.change(tx.init(params), "residual", lambda _: None)

    return optax.GradientTransformation(init, tx.update)


@functools.cache
def measured(
    measure,
    name: str,
    options: str,
    dtype: str,
    has_remainders: bool,
    lacks_residual: bool,
):
    case = states.case_of(name, ast.literal_eval(options))
    saving.use_remainders(has_remainders)
    try:
        tx = case.chain("workers")
        if lacks_residual and measure is structures.structure:
            tx = without_residual(tx)
        return measure(tx, case.own_params, dtype)
    finally:
        saving.use_remainders(True)


def comparisons(measure, field: str, name: str):
    """Yield version, dtype, today's result and the recorded one, for each release."""
    for commit, version in VERSIONS.items():
        for dtype in structures.DTYPES if name in RECORDS[commit] else ():
            record = RECORDS[commit][name]
            number = tuple(map(int, version.split(".")))
            is_old = number < (0, 4)
            lacks_residual = number < (0, 8) and name in states.WITH_RESIDUAL
            is_own = states.case_of(name, {}).own_params
            has_remainders = not (is_old and is_own and dtype != "float32")
            found = measured(
                measure, name, record["options"], dtype, has_remainders, lacks_residual
            )
            yield version, dtype, found, record[dtype][field]


def with_one_element(line: str) -> str:
    """The placeholders of powersgd were empty until 0.12, which Orbax refuses."""
    return re.sub(r"(\.basis\S* float32)\[0, \d+\]", r"\1[1, 1]", line)


NAMES = sorted({name for record in RECORDS.values() for name in record})


def test_every_released_algorithm_is_still_there():
    assert len(NAMES) >= 50 and set(NAMES) <= set(REGISTRY)


@pytest.mark.parametrize("name", NAMES)
def test_the_state_has_the_structure_of_every_release(name):
    for version, dtype, found, then in comparisons(structures.structure, "state", name):
        if name not in OTHER_STATES.get(version, ()):
            assert found == [*map(with_one_element, then)], (version, dtype)


@pytest.mark.release_except("decentralized")
@pytest.mark.parametrize("name", NAMES)
def test_a_step_sends_the_bytes_of_every_release(name):
    for version, dtype, found, then in comparisons(structures.sent, "bytes", name):
        is_listed = dtype in OTHER_BYTES.get((version, name), ())
        assert (found == pytest.approx(then)) != is_listed, (version, dtype, found)
