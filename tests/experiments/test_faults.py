"""A fault during a run is reported with its location, and no data is lost."""

import contextlib
import resource
import subprocess
import sys
from collections.abc import Iterator

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step import program
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments._train import trainees
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.tasks import TASKS
from bagua_jax.experiments.tasks.data import Shards

BATCH, SEEDED, INDICES = Feed.batch, Shards.seeded, Shards.indices


def poison(monkeypatch, steps, workers=(2,), value=np.nan) -> None:
    """Fill some workers' targets with `value` on the given steps (counted from 1)."""

    def seeded(train, *args):
        """Append a copy of each sample, with the bad target."""
        bad = train | {"target": np.full_like(train["target"], value)}
        return SEEDED(jax.tree.map(lambda *x: np.concatenate(x), train, bad), *args)

    def indices(self, step):
        found = INDICES(self, step).copy()
        if step + 1 in steps:
            found[list(workers)] += len(self.train["target"]) // 2
        return found

    monkeypatch.setattr(Shards, "seeded", staticmethod(seeded))
    monkeypatch.setattr(Shards, "indices", indices)


@pytest.mark.release_except("devices")
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_a_worker_with_a_non_finite_loss_is_named(lab, monkeypatch, where):
    poison(monkeypatch, {6})
    status, _, err = lab.run("--where", where)
    assert status == 1
    assert "nan on step 6, first on worker 2" in err
    assert [line["step"] for line in lab.lines()] == list(range(6))


@pytest.mark.release_except("gradient_allreduce")
@pytest.mark.parametrize("label", ["gradient_allreduce", "low_precision_decentralized"])
def test_a_skipped_step_leaves_the_state_unchanged(lab, monkeypatch, label):
    changes = {"algorithms": [label], "on_nan": "skip"}
    poison(monkeypatch, {6})
    status, out, _ = lab.run(output="skips", **changes)
    assert status == 0 and "step 6 is skipped: not finite on worker 2" in out
    skipped = lab.lines(label, "skips")[6]
    assert skipped["train/skipped_by"] == 1 and np.isfinite(skipped["train/loss"])

    # Run again on the same batches, but leave out the batch of the skipped step.
    monkeypatch.setattr(
        Feed,
        "batch",
        lambda self, step, own=slice(None): BATCH(self, step + (step >= 5), own),
    )
    assert lab.run(output="without", steps=11, **changes)[0] == 0
    ours, theirs = lab.state(label, "skips"), lab.state(label, "without")
    counts = [
        np.frombuffer(x.pop(".opt_state.skipped")[2], np.int32) for x in (ours, theirs)
    ]
    assert ours == theirs and counts == [1, 0]


HUGE = 1e6  # A target of this size is easy to detect, but causes no overflow.


@jax.custom_jvp
def trap(x, kind):
    """Return a term that makes either the gradient or the loss non-finite.

    Kind 1 gives the value 0 and a NaN gradient. Kind 2 gives infinity and gradient 0.
    """
    return jnp.where(kind == 2, jnp.inf, 0.0) + 0.0 * x


trap.defjvps(lambda dx, out, x, kind: jnp.where(kind == 1, jnp.nan, 0.0) * dx, None)


@pytest.mark.release_except("2")
@pytest.mark.parametrize("kind", [1, 2])
def test_a_non_finite_gradient_or_loss_alone_skips_the_step(lab, monkeypatch, kind):
    """One worker has a NaN gradient and a finite loss, or the other way round."""
    task = TASKS["quadratic"]()

    def loss(params, batch):
        spoilt = kind * (jnp.max(jnp.abs(batch["target"])) >= HUGE)
        return task.loss(params, batch) + trap(jax.tree.leaves(params)[0].sum(), spoilt)

    monkeypatch.setitem(TASKS, "quadratic", lambda: task._replace(loss=loss))
    poison(monkeypatch, {6}, value=HUGE)
    status, out, _ = lab.run("--on-nan", "skip")
    assert status == 0 and "step 6 is skipped: not finite on worker 2" in out
    lines = lab.lines()
    assert lines[6]["train/skipped_by"] == 1 and np.isfinite(lines[6]["train/loss"])
    assert lines[7]["train/loss"] < 1e3 and "train/skipped_by" not in lines[7]


def test_an_update_that_is_not_finite_is_skipped(lab, monkeypatch):
    """Every gradient is finite here, so no worker is reported as the cause."""
    made = RunParts.transform

    def overflows(parts, axis_name):
        scale = lambda u: jnp.where(jnp.abs(u) > 1e3, u * 1e38, u)  # noqa: E731
        after = optax.stateless(lambda u, _: jax.tree.map(scale, u))
        return optax.chain(made(parts, axis_name), after)

    monkeypatch.setattr(RunParts, "transform", overflows)
    poison(monkeypatch, {6}, value=HUGE)
    status, out, _ = lab.run("--on-nan", "skip")
    assert status == 0 and "step 6 is skipped: the update is not finite, though" in out
    assert lab.lines()[6]["train/skipped_by"] == 0
    assert lab.lines()[7]["train/loss"] < 1e3


@pytest.mark.release_except("simulate")
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_a_step_with_a_non_finite_loss_on_all_workers_is_skipped(
    lab, monkeypatch, where
):
    """No worker has a finite loss on such a step, so no loss is recorded."""
    poison(monkeypatch, {6, 12}, workers=range(4))
    status, out, _ = lab.run("--on-nan", "skip", "--where", where)
    assert status == 0 and "step 6 is skipped: not finite on worker 0, worker 1" in out
    lines = lab.lines()
    assert lines[6]["train/skipped_by"] == 4 and "train/loss" not in lines[6]
    assert np.isfinite(lines[7]["train/loss"]) and len(lines) == 13
    assert np.isfinite(lab.summary()["train/loss_last_10"])


def test_a_run_fails_after_too_many_consecutive_skipped_steps(lab, monkeypatch):
    poison(monkeypatch, set(range(3, 99)))
    status, _, err = lab.run("--on-nan", "skip", "--steps", "40")
    assert status == 1 and "11 steps in a row were skipped" in err


def test_on_nan_drop_is_refused_for_synchronous_runs(lab):
    status, _, err = lab.run("--on-nan", "drop")
    assert status == 2 and "on_nan: drop works only with" in err


def test_a_replica_that_drifts_is_named():
    workers = Workers.devices(4)
    sharding = NamedSharding(workers.mesh, P())
    same, spoilt = np.arange(6.0, dtype=np.float32), np.arange(6.0, dtype=np.float32)
    spoilt[3] = np.nextafter(spoilt[3], 9)  # change the last bit
    copies = [
        jax.device_put(spoilt if i == 2 else same, device)
        for i, device in enumerate(workers.mesh.devices.flat)
    ]
    drifted = jax.make_array_from_single_device_arrays((6,), sharding, copies)
    # Per-worker state may differ between workers.
    own = workers.stack(np.arange(8.0, dtype=np.float32).reshape(4, 2))
    check = program.replica_checksums(workers, {"shared": P(), "own": workers.spec})

    def made(state):
        return program.Program(workers, state, None, check, None, False)

    sound = {"shared": jax.device_put(same, sharding), "own": own}
    trainees._require_equal_replicas(5, made(sound), sound)
    state = {"shared": drifted, "own": own}
    with pytest.raises(RunError, match="at step 5: worker 2 differ from the other 3"):
        trainees._require_equal_replicas(5, made(state), state)


@pytest.mark.parametrize("dtype", ["bfloat16", "bool", "key"])
@pytest.mark.parametrize("count", [2, 4])  # on the host, and in a program
def test_checksums_tell_the_device_with_another_number(count, dtype, devices):
    workers = Workers.devices(count, devices=devices[:2])
    shape, stored = ((2,), np.uint32) if dtype == "key" else ((), jnp.dtype(dtype))
    copies = [jax.device_put(np.full(shape, k, stored), devices[k]) for k in (0, 1)]
    sharding = NamedSharding(workers.mesh, P())
    leaf = jax.make_array_from_single_device_arrays(shape, sharding, copies)
    leaf = jax.random.wrap_key_data(leaf) if dtype == "key" else leaf
    check = program.replica_checksums(workers, [P(), P()])
    first, second = np.array(check([leaf, np.float32(1)])).reshape(2, -1)
    assert len({*first}) == len({*second}) == 1 and first[0] != second[0]
    assert len({*np.asarray(check([jnp.ones(3), jnp.ones(())]))}) == 1  # single copies


def test_replicas_are_compared_at_the_configured_interval(lab, monkeypatch):
    seen = []
    monkeypatch.setattr(
        trainees, "_require_equal_replicas", lambda s, *_: seen.append(s)
    )
    lab.run("--check-replicas-every", "5")
    lab.run("--check-replicas-every", "5", "--where", "simulate")
    assert seen == [5, 10]


@contextlib.contextmanager
def full_disk(room: int) -> Iterator[None]:
    """Limit the size of every file to `room` bytes."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (room, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


@pytest.mark.release
def test_a_full_disk_stops_the_run_and_corrupts_nothing(lab, monkeypatch):
    changes = {"task": "digits", "algorithms": ["decentralized"]}
    lab.run(output="whole", **changes)

    class Killed(BaseException):
        pass

    def save_and_die(*args, **kwargs):
        save(*args, **kwargs)
        raise Killed

    save = checkpoint.save
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "save", save_and_die)
        with pytest.raises(Killed):
            lab.run(output="full", **changes)

    with full_disk(room=4000):
        status, _, err = lab.run(output="full", **changes)
    assert status == 1
    assert "step 8 cannot be written to" in err and ": File too large. " in err, err
    assert (
        "The checkpoint of step 4 is complete: the same command continues from it"
        in err
    )
    folder = lab.folder("decentralized", "full")
    assert (folder / "checkpoints/4/seal.json").exists()
    status, out, _ = lab.run(output="full", **changes)
    assert status == 0 and "continues after step 4" in out
    for look in (lab.metrics, lab.state):
        assert look("decentralized", "full") == look("decentralized", "whole")


@pytest.mark.release
def test_a_full_disk_is_reported_in_one_line(lab, monkeypatch):
    # The compilation cache would also report the full disk.
    monkeypatch.setenv("JAX_ENABLE_COMPILATION_CACHE", "false")
    changes = {"task": "digits", "output": str(lab.root / "runs")}
    command = [sys.executable, "-m", "bagua_jax.experiments", "run"]
    with full_disk(room=4000):
        done = subprocess.run(
            [*command, lab.config(**changes)], capture_output=True, text=True
        )
    assert done.returncode == 1
    assert done.stderr.startswith("bagua-jax: gradient_allreduce: checkpoint: step 4")
    assert done.stderr.count("\n") == 1, done.stderr


@pytest.mark.parametrize("room", [100, 3000, 35_000])  # the file needs 36,000 bytes
def test_a_full_disk_gives_the_same_error_at_any_point_of_a_checkpoint(tmp_path, room):
    state = {f"leaf {i}": jax.numpy.arange(600.0) + i for i in range(12)}
    with full_disk(room), pytest.raises(OSError) as caught:
        checkpoint.save(tmp_path, 1, state, {}, keep=1)
    assert str(caught.value) == (
        f"checkpoint: step 1 cannot be written to {tmp_path}: File too large. "
        "There is no earlier checkpoint: the same command starts from the beginning "
        "once there is room."
    )


def test_an_altered_checkpoint_file_is_named(lab):
    lab.run()
    place = lab.folder() / "checkpoints"
    (lab.folder() / "summary.json").unlink()
    for step in ("8", "12"):
        (file,) = (place / step / "default").glob("*.npz")
        file.write_bytes(file.read_bytes()[:-1])
    status, _, err = lab.run()
    assert status == 1
    assert "checkpoints/8/default/0-of-1.npz was altered" in err
