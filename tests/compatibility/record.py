"""Record the stored data of a version of the package, and the names of its manual.

``python tests/compatibility/record.py COMMIT`` writes a folder next to this file:
``shown.txt`` and ``reference.txt`` hold the names, which older folders then lose,
``objects.pickle`` and ``results.pickle`` objects that programs may have stored,
``states.msgpack.xz`` and ``bfloat16.msgpack.xz`` the states of its algorithms,
``structures.json.xz`` their structures and bytes in three dtypes, ``doors.msgpack.xz``
the states of ``exchange_state`` and ``local_training``, ``wrapped.msgpack.xz`` those of
wrappers, ``folders.json`` the names of its configs' folders,
``runs.tar.xz`` its run folders, ``language.tar.xz`` those of a decoder,
``defaults.tar.xz`` runs whose defaults have changed
since, ``sampled.tar.xz`` runs that sample clients, ``own.tar.xz`` users' own tasks and
algorithms with their runs, ``places.tar.xz`` runs on devices and in several processes,
and ``copies.tar.xz`` the copies of an elastic program's state. The dependencies of that
version must be installed, or on ``PYTHONPATH``.

With ``--new`` instead of a commit, the folder ``new`` gets the states of this
checkout's algorithms that the last release lacks.
"""

import contextlib
import importlib
import importlib.util
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Container, Iterator
from pathlib import Path
from typing import Any

import numpy as np

HERE = Path(__file__).resolve().parent
PACKAGE = "bagua_jax"


def objects() -> dict[str, Any]:
    """Return objects of the kinds that programs store as pickles."""
    import jax.numpy as jnp

    from bagua_jax import buckets, network, theory, topologies
    from bagua_jax.experiments import cli

    return {
        "config": cli.configs.load("demo"),
        "layout": buckets.plan({"a": jnp.zeros(3), "b": jnp.zeros((2, 2))}),
        "network": network.Network(np.zeros((2, 2)), np.ones((2, 2)), np.arange(2)),
        "problem": theory.quadratic(4, [1.0]),
        "topology": topologies.ring(4),
    }


def results() -> dict[str, Any]:
    """Return results of the kinds that notebooks keep as pickles."""
    import jax
    import optax

    import bagua_jax
    from bagua_jax import planning, theory
    from bagua_jax.planning._audit import Times

    def make(rate):
        def update(gradient, key, params):  # each worker takes part at random
            key, now = jax.random.split(key)
            chosen = jax.random.bernoulli(now, shape=(4,))[
                jax.lax.axis_index("workers")
            ]
            return -rate * jax.lax.pmean(chosen * gradient, "workers"), key

        return optax.GradientTransformation(lambda _: jax.random.key(0), update)

    problem = theory.quadratic(4, [1.0], sigma=1.0)
    exact = theory.predict("gradient_allreduce", problem, learning_rate=0.5)
    estimate = theory.predict(make, problem, learning_rate=0.5)
    step = jax.jit(lambda frozen, x: (frozen, 2 * x)).lower(*[np.ones(64, "f4")] * 2)
    # Real steps would need the compiler for GPUs.
    times = Times(None, None, None, 0.0, planning.Constants(50))
    return {
        "exact": [exact, exact],
        "estimate": estimate,
        "audit": bagua_jax.audit(step, step),
        "times": times,
    }


@contextlib.contextmanager
def checked_out(commit: str) -> Iterator[Path]:
    """Yield a temporary folder with the files of a commit of this repository."""
    archive = subprocess.check_output(["git", "archive", commit], cwd=HERE.parents[1])
    with tempfile.TemporaryDirectory() as checkout:
        subprocess.run(["tar", "-x", "-C", checkout], input=archive, check=True)
        yield Path(checkout)


def importing(*folders: Path) -> dict[str, str]:
    """Return an environment in which Python imports from these folders first."""
    paths = [*map(str, folders), os.environ.get("PYTHONPATH", "")]
    return os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}


def record_states(folder: Path, without: Container[str] = ()) -> None:
    """Record the states of the imported version's algorithms, but for some names."""
    states = importlib.import_module("states")
    states.record(folder / "states.msgpack.xz", without)
    states.record_narrow(folder / "bfloat16.msgpack.xz", without)
    for module in map(importlib.import_module, ("structures", "doors")):
        module.record(folder / module.FILE, without)


def record_new() -> None:
    """Record the algorithms that the last release lacks."""
    sys.path.append(str(HERE.parent))
    last = HERE / importlib.import_module("releases").LAST_RELEASE
    released = importlib.import_module("states").read(last / "states.msgpack.xz")
    record_states(HERE / "new", without=released)
    print(f"Recorded in {HERE / 'new'}")


def main(commit: str) -> None:
    """Record a commit of this repository in a folder with its short name."""
    folder = HERE / commit
    folder.mkdir(exist_ok=True)
    with checked_out(commit) as checkout:
        own = importing(checkout, checkout / "tests")
        command = [sys.executable, __file__, "--into", folder]
        subprocess.run(command, cwd=checkout, env=own, check=True)
    for name in importlib.import_module("manual_names").FILES:
        for file in {*HERE.glob(f"*/{name}")} - {folder / name}:
            file.unlink()
    print(f"Recorded in {folder}")


if __name__ == "__main__":
    if sys.argv[1] == "--into":  # in a checkout of the version to record
        folder = Path(sys.argv[2])
        importlib.import_module("manual_names").record(folder, Path.cwd())
        (folder / "objects.pickle").write_bytes(pickle.dumps(objects()))
        (folder / "results.pickle").write_bytes(pickle.dumps(results()))
        record_states(folder)
        for module in map(importlib.import_module, ("wrapped_states", "folder_names")):
            module.record(folder / module.FILE)
        importlib.import_module("stored_runs").record(folder)
        importlib.import_module("stored_runs").record_defaults(folder)
        # In a new process, because commands make their devices before JAX starts.
        for name in ("sampled_runs.py", "language_runs.py", "own_runs.py", "places.py"):
            script = Path(__file__).with_name(name)
            subprocess.run([sys.executable, script, folder], check=True)
        importlib.import_module("island_stores").record(folder / "islands.tar.xz")
        launch = [sys.executable, "-m", f"{PACKAGE}.experiments", "launch"]
        script = Path(__file__).with_name("elastic_copies.py")
        program = [sys.executable, script, folder / "copies.tar.xz"]
        subprocess.run([*launch, "--elastic", "2:2", "--", *program], check=True)
    elif sys.argv[1] == "--new":
        record_new()
    else:
        main(sys.argv[1])
