"""Programs written for released versions run with this version.

``pages/`` holds the examples that a version published, and ``programs/`` holds other
uses of its API.
"""

import importlib.util
import re
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from releases import LAST_RELEASE

from bagua_jax import Workers, algorithms, worker_local

FOLDER = Path(__file__).parent
PAGES = sorted(FOLDER.glob("*/pages/*.md"))
MODELS = sorted(FOLDER.glob("*/pages/*.py"))
PROGRAMS = sorted(FOLDER.glob("*/programs/*.py"))

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture(autouse=True)
def own_registry():
    """Remove the algorithms that these programs register."""
    known = set(algorithms.REGISTRY)
    yield
    for name in set(algorithms.REGISTRY) - known:
        del algorithms.REGISTRY[name]


def named(path: Path) -> str:
    return f"{path.parents[1].name}-{path.stem}"


def run(code: str, name: str) -> None:
    """Run a program in this process, as ``python FILE`` does."""
    with jax.numpy_rank_promotion("allow"):
        exec(compile(code, name, "exec"), {"__name__": "__main__"})


@pytest.mark.release_except("b940e6ae-recipe_nnx")
@pytest.mark.parametrize("path", PROGRAMS, ids=named)
def test_programs_of_released_versions_run(path):
    run(path.read_text("utf-8"), str(path))


@pytest.mark.release
@pytest.mark.parametrize("page", PAGES, ids=named)
def test_examples_from_released_docs_run(page, monkeypatch, tmp_path):
    """Run each code block. Blocks that start with a file name are saved as modules."""
    monkeypatch.syspath_prepend(tmp_path)
    text = page.read_text("utf-8")
    programs = re.findall(r"^```python\n(.*?)^```", text, re.M | re.S)
    assert programs
    for number, code in enumerate(programs, 1):
        if file := re.match(r'"""(\w+\.py):', code):
            (tmp_path / file[1]).write_text(code, "utf-8")
        else:
            run(code, f"{page.name}, program {number}")


@pytest.mark.release_except(f"{LAST_RELEASE}-decentralized")
@pytest.mark.parametrize("path", MODELS, ids=named)
def test_algorithms_copied_from_a_release_match_the_current_ones(path):
    """An old algorithm, loaded as user code, matches its current version."""
    spec = importlib.util.spec_from_file_location(f"own_{named(path)}", path)
    own = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = own  # dataclasses and NamedTuple look the module up
    spec.loader.exec_module(own)
    found, expected = (
        trained(getattr(module, path.stem)) for module in (own, algorithms)
    )
    np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


def trained(factory) -> np.ndarray:
    """Return the parameters of four workers after five steps towards their targets."""
    is_optimizer = factory.__name__ == "qadam"
    options = {"learning_rate": 0.1, "warmup_steps": 2} if is_optimizer else {}
    tx = factory(axis_name="workers", **options)
    if not is_optimizer:
        before = factory.__name__ == "bytegrad"
        chain = (tx, optax.sgd(0.1)) if before else (optax.sgd(0.1), tx)
        tx = optax.chain(*chain)

    def train(target):
        def step(carry, _):
            params, state = carry
            updates, state = tx.update(params - target, state, params)
            return (optax.apply_updates(params, updates), state), None

        params = worker_local(jnp.zeros(5000), "workers")
        return jax.lax.scan(step, (params, tx.init(params)), length=5)[0][0]

    workers = Workers.simulate(4)
    targets = jax.random.normal(jax.random.key(0), (4, 5000))
    return np.asarray(workers.spmd(train, in_specs=workers.spec)(targets))
