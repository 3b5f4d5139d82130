"""Runs, checkpoints and copies of a state survive a power cut at any point."""

import math
import shutil

import jax.numpy as jnp
import numpy as np
import pytest
from power_cuts import PowerCuts

from bagua_jax import Workers, saving
from bagua_jax.elastic import _copy_files
from bagua_jax.elastic._copies import Copies, Copy
from bagua_jax.experiments._reports import report
from bagua_jax.experiments._store import checkpoint, folders, integrity

SIZE = 5000


def saved_step(folder):
    """Return the step from which a run would continue; infinity if it has finished."""
    stored = folders.read_run(folder)
    if stored is None:
        return 0
    key, identity = stored.run.key, stored.run.identity

    def trouble(marks):
        found = (
            integrity.read(folder / k, key).differ_from(x) for k, x in marks.items()
        )
        return "".join(found)

    if summary := integrity.read_document(folder / folders.SUMMARY, key):
        assert not trouble(summary.marks)
        return math.inf
    said, places = [], folder / "checkpoints"
    step, _ = checkpoint._select_checkpoint(places, identity, trouble, said.append, key)
    assert all("is incomplete" in line for line in said)  # and none is damaged
    return step


@pytest.mark.release
def test_a_run_keeps_every_saved_step_and_ends_with_the_same_metrics(lab, monkeypatch):
    monkeypatch.setattr(report, "write", lambda *args: None)
    options = {"keep_checkpoints": 1, "steps": 8}
    (lab.root / "disk").mkdir()
    save, finish = checkpoint.save, folders.RunFolder.finish
    with PowerCuts(lab.root / "disk") as disk, monkeypatch.context() as patch:
        patch.setattr(
            checkpoint, "save", lambda *x, **y: (save(*x, **y), disk.promise(x[1]))
        )
        patch.setattr(
            folders.RunFolder, "finish", lambda *x: (finish(*x), disk.promise(math.inf))
        )
        assert lab.run(output="disk/runs", **options)[0] == 0
    whole, seen = lab.folder(output="disk/runs"), set()
    for cut in disk.cuts(lab.root / "after"):
        step = saved_step(cut.path / whole.relative_to(lab.root / "disk"))
        assert step >= (cut.promised or 0), cut
        if (step, cut.kept) not in seen:
            seen.add((step, cut.kept))
            assert lab.run(output="after/runs", **options)[0] == 0, cut
            assert lab.metrics(output="after/runs") == lab.metrics(output="disk/runs")
    assert {step for step, _ in seen} == {0, 4, 8, math.inf}


def test_an_overwritten_run_is_in_its_folder_or_in_replaced(lab):
    assert lab.run(steps=4)[0] == 0
    folder = lab.folder()
    run = folders.read_run(folder).run
    with PowerCuts(lab.root / "runs") as disk, folders.locked(folder):
        folders.opened(run, overwrite=True)
        disk.promise("moved")
    for cut in disk.cuts(lab.root / "after"):
        places = {x.parent for x in cut.path.glob("small/**/" + folders.SUMMARY)}
        assert places and {*map(saved_step, places)} == {math.inf}, cut
        assert not cut.promised or [x.parent.name for x in places] == ["replaced"], cut


def test_a_worker_keeps_its_last_checkpoint_and_the_records_that_it_names(tmp_path):
    (tmp_path / "disk").mkdir()
    folder = tmp_path / "disk" / "run"
    with PowerCuts(folder.parent) as disk:
        with integrity.Journal(folder / "steps", "key", durable=False) as journal:
            for step in (1, 2):
                journal.append([{"step": step}])
                journal.sync()
                marks, state = {"steps": journal.mark}, jnp.full(SIZE, step)
                checkpoint.save_worker(folder, 0, step, state, "key", marks)
                disk.promise(step)
    for cut in disk.cuts(tmp_path / "after"):
        saved = checkpoint.load_worker(cut.path / "run", 0, "key")
        assert (saved.steps if saved else 0) >= (cut.promised or 0), cut
        if saved:
            records = integrity.read(cut.path / "run" / "steps", "key")
            assert not records.differ_from(saved.marks["steps"]), cut


def test_a_checkpoint_of_a_loop_is_whole_or_called_incomplete(tmp_path):
    step = lambda state, x: (state[0] + x, state[1] + 1)  # noqa: E731
    init = lambda: (jnp.zeros(SIZE), jnp.zeros((), int))  # noqa: E731
    loop = Workers.simulate(2).loop(init, step, inputs=(jnp.ones(2),))
    state, top = loop.init(), tmp_path / "disk" / "new" / "checkpoints"
    (tmp_path / "disk").mkdir()
    with PowerCuts(tmp_path / "disk") as disk:
        for k in (1, 2):
            state = loop.step(state, jnp.array([1.0, 2.0]))
            saving.save(top / str(k), state, loop)
            disk.promise(k)
        shutil.rmtree(top / "1")
    for cut in disk.cuts(tmp_path / "after"):
        for k in (2, 1):  # the newest that opens
            try:
                rows, count = saving.restore(
                    cut.path / "new/checkpoints" / str(k), loop
                )
            except ValueError as error:
                assert "no complete checkpoint" in str(error), cut
                assert k > (cut.promised or 0), cut
            else:
                assert count == k and (np.asarray(rows).T == [k, 2 * k]).all(), cut
                break


def test_a_copy_on_a_disk_is_whole_although_its_file_is_used_again(tmp_path):
    (tmp_path / "disk").mkdir()
    copies = Copies(tmp_path / "disk", 1, Workers.simulate(2))
    with PowerCuts(tmp_path / "disk") as disk:
        for step in range(1, 6):
            copies.write(step, {"x": jnp.full((2, SIZE), step)})
            disk.promise(step)
    for cut in disk.cuts(tmp_path / "after"):
        marks = [file.mark for file in _copy_files.files(cut.path)]
        assert max((x.step for x in marks), default=0) >= (cut.promised or 0), cut
        for mark in marks:
            (x,) = Copy(cut.path, mark).arrays({}).values()
            assert (x == mark.step).all(), cut
