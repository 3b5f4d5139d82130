"""Every algorithm has the state and sends the bytes of each release, in three dtypes.

``structures.py`` made the records. A state that differs from a release's has a row in
the table of old layouts, which must give that release's leaves.
"""

import ast
import functools
import re
from pathlib import Path

import pytest
import releases
from compatibility import states, structures

from bagua_jax import __version__
from bagua_jax._internal.old_versions import layouts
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


@functools.cache
def measured(measure, name: str, options: str, dtype: str, version: str = ""):
    """With a version, measure the state in the layout that the table has for it."""
    case = states.case_of(name, ast.literal_eval(options))
    tx = today = case.chain("workers")
    if version:
        release = tuple(map(int, version.split(".")[:2]))
        tx = tx._replace(init=lambda x: layouts.form_in(release, today.init(x)))
    return measure(tx, case.own_params, dtype)


def records_of(name: str):
    """Yield version, dtype, options and the record, for each release."""
    for commit, version in VERSIONS.items():
        for dtype in structures.DTYPES if name in RECORDS[commit] else ():
            record = RECORDS[commit][name]
            options = states.todays_options(commit, name, record["options"])
            yield version, dtype, repr(options), record[dtype]


def era_of(version: str) -> str:
    """Return the last release whose states had the same layouts as this one's."""
    release = tuple(map(int, version.split(".")[:2]))
    later = [x for x in layouts.RELEASES if x >= release]
    return "{}.{}".format(*min(later, default=release))


def with_one_element(line: str) -> str:
    """The placeholders of powersgd were empty until 0.12, which Orbax refuses."""
    return re.sub(r"(\.basis\S* float32)\[0, \d+\]", r"\1[1, 1]", line)


NAMES = sorted({name for record in RECORDS.values() for name in record})


def test_every_released_algorithm_is_still_there():
    assert len(NAMES) >= 50 and set(NAMES) <= set(REGISTRY)


@pytest.mark.parametrize("name", NAMES)
def test_the_state_has_the_structure_of_every_release(name):
    for version, dtype, options, then in records_of(name):
        if name in OTHER_STATES.get(version, ()):
            continue
        found = measured(structures.structure, name, options, dtype, era_of(version))
        assert found == [*map(with_one_element, then["state"])], (version, dtype)


@pytest.mark.release_except("decentralized")
@pytest.mark.parametrize("name", NAMES)
def test_a_step_sends_the_bytes_of_every_release(name):
    for version, dtype, options, record in records_of(name):
        found, then = measured(structures.sent, name, options, dtype), record["bytes"]
        is_listed = dtype in OTHER_BYTES.get((version, name), ())
        assert (found == pytest.approx(then)) != is_listed, (version, dtype, found)
