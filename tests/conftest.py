"""Set up all tests: eight host devices, strict rank promotion and the sets of tests."""

import gc
import importlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

# A GPU would be the default backend, which has not the eight devices that tests need.
os.environ["JAX_PLATFORMS"] = "cpu"
# Use twice as many threads as host devices. With fewer threads, XLA can deadlock
# if two steps overlap.
os.environ.setdefault("NPROC", "16")
# Clients of clouds must never ask a metadata server for credentials.
os.environ.update(AWS_EC2_METADATA_DISABLED="true", NO_GCE_CHECK="true")
# Tables change their layout with the width, which differs between terminals, pipes and
# the workers of xdist.
os.environ["COLUMNS"] = "120"
# These flags make compilation four times faster. They affect only the generation of
# machine code. XLA places collectives in an earlier pass, and its float maximum drops
# NaN with or without the flags. To get the defaults, set XLA_FLAGS= in the environment.
os.environ.setdefault(
    "XLA_FLAGS",
    "--xla_backend_optimization_level=0 --xla_cpu_parallel_codegen_split_count=1",
)

import jax
import pytest
from hypothesis import HealthCheck, settings

jax.config.update("jax_platforms", "cpu")  # a plugin may have imported jax before
jax.config.update("jax_num_cpu_devices", 8)
jax.config.update("jax_numpy_rank_promotion", "raise")
# Programs without source locations are lowered and compiled 10% faster.
jax.config.update("jax_traceback_in_locations_limit", 0)
# Used if JAX_COMPILATION_CACHE_DIR is set: see CONTRIBUTING.md.
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.05)
if "JAX_COMPILATION_CACHE_DIR" not in os.environ:
    # Commands that tests run in this process turn the cache on if it is not disabled.
    jax.config.update("jax_enable_compilation_cache", False)
# Turn off Hypothesis's time limits, because a busy machine can exceed them.
settings.register_profile(
    "any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any machine")

# Users' modules, which register their methods when they are imported.
collect_ignore = [
    "cost_laws/methods.py",
    "experiments/late_methods.py",
    "experiments/link_methods.py",
    "experiments/own_federated.py",
    "experiments/own_methods.py",
    "experiments/phased_methods.py",
    "experiments/recording_methods.py",
]
collect_ignore += ["cluster"]  # needs root and SLURM: make test-cluster

pytest_plugins = ["sets", "slicing", "resuming", "deprecations"]


def pytest_collection_modifyitems(items: list) -> None:
    """Skip doctests that need flax.nnx if the installed jax breaks its import."""
    for item in items:
        is_example = isinstance(item, pytest.DoctestItem)
        if is_example and any("import nnx" in x.source for x in item.dtest.examples):
            try:
                importlib.import_module("flax.nnx")
            except ImportError as error:
                item.add_marker(pytest.mark.skip(reason=f"flax.nnx: {error}"))


def pytest_collection_finish() -> None:
    """Collect garbage rarely: modules and compiled programs live until the end."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000, 10, 10)


_memory_limit = 3e9  # bytes


@pytest.fixture(scope="module", autouse=True)
def bounded_memory() -> None:
    """Drop compiled programs between modules if peak memory exceeds the limit."""
    global _memory_limit
    if sys.platform == "win32":
        return
    import resource

    unit = 1 if sys.platform == "darwin" else 1024
    peak = unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    if peak > _memory_limit:
        jax.clear_caches()
        gc.collect()
        _memory_limit = peak + 0.5e9


@pytest.fixture(scope="module", autouse=True)
def library_registry() -> Iterator[None]:
    """Forget a file's own methods, because other files check the whole registry."""
    from bagua_jax.algorithms import REGISTRY

    before = set(REGISTRY)
    yield
    for name in REGISTRY.keys() - before:
        del REGISTRY[name]


@pytest.fixture(scope="session", autouse=True)
def own_cache() -> Iterator[None]:
    """Hide the compilation cache from subprocesses, so they compile from scratch."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("JAX_COMPILATION_CACHE_DIR", raising=False)
        yield


@pytest.fixture(scope="session", autouse=True)
def plain_syncs() -> Iterator[None]:
    """Make a Mac fall back to ``os.fsync``, which the simulated power cuts watch."""
    with pytest.MonkeyPatch.context() as patch:
        if sys.platform == "darwin":
            patch.setattr("fcntl.F_FULLFSYNC", -1)
        yield


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """Forget modules from a test's folder, because other tests may use their names."""
    before = set(sys.modules)
    yield tmp_path
    for name in set(sys.modules) - before:
        file = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
        if file and Path(file).is_relative_to(tmp_path):
            del sys.modules[name]


@pytest.fixture
def without_figures(monkeypatch) -> SimpleNamespace:
    """Leave out a report's figures, ``unless()``: they take longer than a small run."""
    from bagua_jax.experiments._reports import report

    switch = SimpleNamespace(unless=lambda: False)
    draw = report._draw_figures
    monkeypatch.setattr(
        report, "_draw_figures", lambda *args: draw(*args) if switch.unless() else []
    )
    return switch


@pytest.fixture(scope="session", autouse=True)
def devices() -> list:
    """Return the eight host devices that act as workers.

    Every test asks, because a command that starts the backend chooses its own number.
    """
    found = jax.devices()
    assert len(found) == 8, f"tests need 8 host devices, got {len(found)}"
    return found
