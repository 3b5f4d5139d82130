"""Every algorithm matches its reference in ``tests/oracles`` at every step."""

import jax
import optax
import pytest
from stepping import AXIS, assert_runs_as, exact_problem
from table import ORACLES

from bagua_jax.algorithms import REGISTRY

RUNS = [
    pytest.param(name, run, id=f"{name}-{label}" if label else name)
    for name, module in ORACLES.items()
    for label, run in getattr(module, "RUNS", {}).items()
]


@pytest.mark.parametrize(("name", "run"), RUNS)
def test_oracle(name, run):
    assert_follows_its_oracle(name, run, "vmap", run.workers[0])


# CI also runs every primitive on devices, and compiles every algorithm for them.
@pytest.mark.release_except(
    "adasum*", "choco_sgd*", "diana*", "local_sgd", "relay_sgd*"
)
@pytest.mark.parametrize(("name", "run"), RUNS)
def test_oracle_on_devices(name, run):
    assert_follows_its_oracle(name, run, "devices", run.workers[1])


def assert_follows_its_oracle(name, run, place, n):
    """Compare in float64, so that rounding errors do not decide near-ties."""
    entry, sgd = REGISTRY[name], optax.sgd(exact_problem(8).lr)
    problem = exact_problem(n)
    with jax.enable_x64(True):
        options = run.options(problem) if callable(run.options) else run.options
        tx = entry.factory(**options, axis_name=AXIS)
        if entry.placement in ("gradient", "weight"):
            chain = [tx, sgd] if entry.placement == "gradient" else [sgd, tx]
            tx = optax.chain(*chain)
        assert_runs_as(
            run.oracle(problem),
            tx,
            problem,
            [place],
            own=entry.own_params,
            resample=run.resample,
        )
