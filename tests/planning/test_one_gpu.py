"""The steps of every shipped config compile for one H100.

Machine code takes four times as long as XLA's optimization, so only the configs of the
README are compiled that far.
"""

import dataclasses
from types import SimpleNamespace

import jax
import numpy as np
import pytest

from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import files as _files
from bagua_jax.experiments._costs import clock
from bagua_jax.experiments._step import (
    devices,
    federated,
    float64,
    program,
    sharing,
    stepping,
)
from bagua_jax.experiments._step.federated import at_once, epochs
from bagua_jax.experiments._step.federated import round as rounds
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.training._per_worker import convolutions

pytestmark = pytest.mark.plan
CONFIGS = {path.stem: _files.load(path) for path in _files.shipped().values()}
del CONFIGS["one_gpu"]  # its states have 11 GB; test_plan.py compiles it from shapes
RUNS = [(name, k) for name, x in CONFIGS.items() for k in range(len(x.algorithms))]
IMAGES = {
    "/usr/share/datasets/fashion-mnist": (28, 28),
    "~/data/cifar-10-batches-py": (32, 32, 3),
}


def with_local_data(task: str, folder) -> str:
    """Replace data that are not shipped by random ones of the same shapes."""
    rng = np.random.default_rng(0)
    for path, shape in IMAGES.items():
        if path in task:
            x, y = rng.integers(0, 256, (2000, *shape), np.uint8), np.arange(2000) % 10
            np.savez(folder / "a.npz", x_train=x, y_train=y, x_test=x, y_test=y)
            return task.replace(path, str(folder / "a.npz"))
    (folder / "a.txt").write_bytes(rng.integers(32, 127, 400_000, np.uint8).tobytes())
    return task.replace("text=corpus", f"text={folder / 'a.txt'}")


def lowered_steps(run, patch) -> list:
    """Prepare a run as the runner's loop does, and collect the programs of its step."""
    found = {}

    def recording_jit(function, **options):
        jitted = jax.jit(function, **options)

        def call(*args):
            if not any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(args)):
                found.setdefault(function, jitted.lower(*args))
            return jitted(*args)

        return call

    recording = SimpleNamespace(**vars(jax) | {"jit": recording_jit})
    for module in at_once, epochs, rounds:
        patch.setattr(module, "jax", recording)
    patch.setattr(sharing, "compile_once", lambda x, _, **__: found.update(step=x))
    patch.setattr(stepping, "_fitting", lambda step: step)
    patch.setattr(convolutions, "looped", lambda fn, n: fn)  # as on a GPU
    task, data = tasks.with_data(run.task, run.seed, run.workers)
    sources = [stepping.source_of(run, task, data)]
    server = federated.server_of(RunParts(run, task), sources)
    workers, roles = devices.make_workers(run), server and server.cohorts
    built = program.build(RunParts(run, task), workers, None, roles=roles, counts=False)
    if server:
        server.compile(built)
    else:
        stepping.choose(built, sources, sharing.Grid())
    return [*found.values()]


@pytest.mark.release_except("paper-0")
@pytest.mark.filterwarnings("ignore::UserWarning")  # some runs are meant to diverge
@pytest.mark.parametrize(("name", "k"), RUNS)
def test_a_shipped_run_compiles(h100s, monkeypatch, tmp_path, name, k):
    from replay import compile_for_one_gpu

    config = dataclasses.replace(
        CONFIGS[name],
        task=with_local_data(CONFIGS[name].task, tmp_path),
        algorithms=CONFIGS[name].algorithms[k : k + 1],
        where="simulate",
        claims=(),
    )
    (run,) = clock.resolve(config)
    with float64.if_asked(run):
        programs = [
            compile_for_one_gpu(step, to_machine_code=name in ("demo", "digits"))
            for step in lowered_steps(run, monkeypatch)
        ]
    assert any("fusion(" in hlo for hlo in programs)
