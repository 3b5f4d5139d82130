"""``--check`` predicts the memory, and a run that does not fit names one that does."""

import re
from types import SimpleNamespace

import pytest

from bagua_jax._internal.system import target
from bagua_jax.experiments._step import memory, program, stepping

FIELDS = {
    "task": "language(window=128, width=32, heads=2, layers=2)",
    "where": "simulate",
    "sharding": "iid",
    "batch_size": 32,
    "steps": 1,
}


@pytest.fixture
def limit(monkeypatch):
    monkeypatch.setattr(memory, "_SMALL", 0)
    monkeypatch.setattr(target, "gigabytes", lambda size: f"{size} B")
    return lambda size: monkeypatch.setattr(target, "memory_bytes", lambda: size)


@pytest.mark.release
def test_check_predicts_what_the_compiled_step_of_the_run_needs(
    lab, limit, monkeypatch
):
    status, out, _ = lab.run("--check", **FIELDS)
    predicted = int(re.search(r"predicted memory: (\d+) B", out)[1])
    needed = []
    monkeypatch.setattr(
        stepping, "_fitting", lambda step: needed.append(target.bytes_of(step)) or step
    )
    assert status == lab.run(**FIELDS)[0] == 0
    data = 4 * 10**6
    assert predicted == pytest.approx(needed[0] - data, rel=0.1)


@pytest.mark.release
@pytest.mark.parametrize("flags", [["--check"], []], ids=["check", "run"])
@pytest.mark.parametrize(
    ("size", "cure"), [(2 * 10**7, "--accumulate"), (10**6 + 4 * 10**5, "--workers")]
)
def test_a_run_that_does_not_fit_names_flags_that_do(lab, limit, size, cure, flags):
    limit(size)
    status, _, said = lab.run(*flags, **FIELDS)
    assert status and f"this machine has {size} B" in said
    named = re.search(r"With (--.*?) it ", said)[1].split()
    assert cure in named
    assert lab.run("--check", *named, **FIELDS)[0] == 0


@pytest.mark.parametrize("flags", [["--check"], []], ids=["check", "run"])
def test_replicas_beyond_any_memory_are_refused_before_they_are_made(lab, flags):
    task = "language(window=8, width=16384, heads=2, layers=100)"
    status, _, said = lab.run(*flags, **FIELDS | {"task": task, "batch_size": 1})
    assert status and "its states and gradients need" in said
    assert "Use a smaller model" in said


@pytest.mark.quick
def test_parameters_that_do_not_fit_raise_before_they_are_fetched(monkeypatch):
    class Unallocated:
        def block_until_ready(self):
            raise MemoryError

        def __array__(self, *_, **__):
            pytest.fail("fetching such an array hangs")

    monkeypatch.setattr(program.seeded, "call", lambda *_: Unallocated())
    with pytest.raises(MemoryError):
        program.initial_params(SimpleNamespace(seed=0), SimpleNamespace(init=None))
