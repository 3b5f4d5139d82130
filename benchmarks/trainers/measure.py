"""Measure the cases of one driver, inside its trainer's environment."""

import collections
import functools
import warnings
from pathlib import Path
from unittest import mock

import jax
import numpy as np
import orbax.checkpoint as ocp

import bagua_jax
from bagua_jax import algorithms, compressors
from bagua_jax.wire._audit import assumed_count
from benchmarks.trainers import cases
from benchmarks.trainers.cases import SAVED, STEPS, Exchange, Local, Run
from benchmarks.trainers.edits import edited
from benchmarks.trainers.oracle import Loop


def exchange_row(case: Exchange, folder: Path) -> dict:
    """Run a trainer unchanged, with the exact mean, and with 8 bits or PowerSGD."""
    codec = compressors.blockwise(8, 128)
    exact, compressed = compressors.identity(), codec
    if case.keeps_state:
        exact = algorithms.gradient_allreduce(axis_name="data")
        compressed = algorithms.compressed_mean(codec, axis_name="data")
    if case.shards:  # lossless, and with a state that the trainer must carry
        exact = algorithms.ef_sgd(compressors.identity(), axis_name="data")
        compressed = algorithms.powersgd(rank=4, axis_name="data")
    plain = case.train(new(folder, "plain"), STEPS)
    with edited(case.edits, {"bagua_jax": bagua_jax, "exchange": exact}):
        same = case.train(new(folder, "exact"), STEPS)
    with edited(case.edits, {"bagua_jax": bagua_jax, "exchange": compressed}):
        run, facts = with_resume(case, folder)
    report = bagua_jax.audit(plain.compiled, run.compiled)
    owners = blocks(case.slices or cases.DEVICES)

    def count(run):
        return assumed_count(run.compiled).bytes_between(owners)

    if case.shards:
        errors = [x[...] for name, x in run.kept.items() if "/error/" in name]
        facts |= {"shards": case.shards, "state_share": largest_share(run.kept)}
        facts |= {"lost_feedback": not any(map(np.any, errors))}
    return facts | {
        "keeps_state": case.keeps_state,
        "exact_error": distance(plain.losses, same.losses),
        "compressed_error": distance(plain.losses, run.losses),
        "exact_bytes": count(same),
        "plain_bytes": count(plain),
        "bytes": count(run),
        "plain_memory": report.plain_memory,
        "memory": report.new_memory,
        "plain_losses": plain.losses,
        "audit": str(report._replace(largest=())).splitlines(),  # without local paths
    }


def local_row(case: Local, folder: Path) -> dict:
    """Run a trainer with `local_training`, as a loop, and with its own DiLoCo."""
    plain, names = as_a_loop(case, folder), local_names()
    with edited(case.edits, names):
        run, facts = with_resume(case, folder)
    nodes = case.worker_of or blocks(case.workers)
    sent = assumed_count(run.compiled).collectives
    always = [c for c in sent if "branch_shares" not in c.path]
    report = bagua_jax.audit(plain.compiled, run.compiled)
    background = None
    if case.has_background:
        apart = functools.partial(bagua_jax.local_training, background=True)
        with edited(case.edits, names), mock.patch("bagua_jax.local_training", apart):
            other, more = with_resume(case, folder / "background")
        background = max(distance(run.losses, other.losses), more["resume_error"])
    rival = case.rival and case.rival(new(folder, "rival"), STEPS)
    return facts | {
        "workers": f"{case.workers} x {cases.DEVICES // case.workers}",
        "loop_error": distance(plain.losses, run.losses),
        "background_error": background,
        "rival_error": rival and distance(rival.losses, run.losses),
        "plain_bytes": assumed_count(plain.compiled).bytes_between(nodes),
        "bytes": sum(c.bytes_between(nodes) for c in sent),
        "bytes_outside_exchanges": sum(c.bytes_between(nodes) for c in always),
        "plain_memory": report.plain_memory,
        "memory": report.new_memory,
    }


def short_row(case: Local, folder: Path) -> dict:
    """Run a trainer once with `local_training`, and once as a loop."""
    plain = as_a_loop(case, folder)
    with edited(case.edits, local_names()):
        run, facts = watched(case, folder)
    return facts | {
        "workers": f"{case.workers} x {cases.DEVICES // case.workers}",
        "rows": cases.ROWS // case.workers,
        "loop_error": distance(plain.losses, run.losses),
    }


# Of each table: the drivers' list of cases, and what measures one of them.
TABLES = {
    "exchange": ("EXCHANGE", exchange_row),
    "local": ("LOCAL", local_row),
    "one_row": ("LOCAL", short_row),
}


def as_a_loop(case: Local, folder: Path) -> Run:
    """Run the trainer's unchanged step once for each worker."""
    losses: list[float] = []
    loop = functools.partial(Loop, workers=case.workers, losses=losses)
    with edited([case.oracle], {"Loop": loop}):
        run = case.train(new(folder, "loop"), STEPS)
    return run._replace(losses=losses[:STEPS])


def local_names() -> dict:
    """Return the names that the edits for local steps use."""
    names = {"bagua_jax": bagua_jax, "diloco": diloco}
    return names | {"save_workers": save_workers, "restore_workers": restore_workers}


def with_resume(case: Exchange | Local, folder: Path) -> tuple[Run, dict]:
    """Run all steps at once, and again with a stop in the middle."""
    whole, facts = watched(case, folder)
    first = case.train(new(folder, "resumed"), SAVED)
    rest = case.train(folder / "resumed", STEPS)
    error = distance(whole.losses, first.losses + rest.losses)
    return whole, facts | {"resume_error": error}


def watched(case: Exchange | Local, folder: Path) -> tuple[Run, dict]:
    """Run all steps, and collect this library's warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        whole = case.train(new(folder, "whole"), STEPS)
    ours = ("value_and_grad:", "grad:", "exchanged:", "local_training:")
    ours += ("exchange_state:", "powersgd:", "sharded:", "stacked:")
    texts = {str(w.message) for w in caught if str(w.message).startswith(ours)}
    return whole, {
        "name": case.name,
        "edits": sum(edit.counts for edit in case.edits),
        "losses": whole.losses,
        "warnings": sorted(texts),
    }


def largest_share(kept) -> float:
    """Return the share of one worker's state that the fullest device holds."""
    held: collections.Counter = collections.Counter()
    for x in jax.tree.leaves(kept):
        held.update({s.device: s.data.nbytes for s in x.addressable_shards})
    return max(held.values()) / sum(x.nbytes / len(x) for x in jax.tree.leaves(kept))


def distance(expected: list[float], found: list[float]) -> float:
    """Return the largest relative difference of the losses of all steps."""
    if not len(expected) == len(found) == STEPS:
        raise ValueError(f"distance: expected {STEPS} losses; got {expected}, {found}.")
    return float(np.max(np.abs(np.divide(found, expected) - 1)))


def blocks(count: int) -> np.ndarray:
    """Return the block of each device, for equal blocks of neighbours."""
    return np.arange(cases.DEVICES) // (cases.DEVICES // count)


def new(folder: Path, name: str) -> Path:
    (folder / name).mkdir(parents=True)
    return folder / name


def diloco(axis_name: str):
    return algorithms.diloco(
        axis_name=axis_name,
        local_steps=cases.LOCAL_STEPS,
        outer_learning_rate=cases.OUTER_RATE,
        outer_momentum=cases.OUTER_MOMENTUM,
    )


def save_workers(folder: Path | str, state) -> None:
    """Save the workers' state next to the trainer's checkpoints."""
    with ocp.StandardCheckpointer() as saver:
        saver.save(Path(folder).resolve() / "workers", state, force=True)


def restore_workers(folder: Path | str, step):
    """Return the workers' state; None if none was saved."""
    path = Path(folder).resolve() / "workers"
    with ocp.StandardCheckpointer() as saver:
        return saver.restore(path, step.abstract()) if path.exists() else None
