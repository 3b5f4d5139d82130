# ruff: noqa: E501 (tables are wide)
"""Test how XLA compiles real programs for the local CPU, H100s and a TPU slice."""

import re
from pathlib import Path

import numpy as np
import pytest
import wire_programs
from wire_programs import ELSEWHERE, WORKERS, D, lower, lower_here, path_of

from bagua_jax import planning, wire

pytestmark = pytest.mark.quick

F32 = 4 * D

# The intended (messages, bytes) per worker of each program with n workers, computed by
# hand.
INTENDED = {
    "four_sums": lambda n: (
        4,
        8 * sum(len(range(k, D, k + 2)) for k in range(1, 5)) * (n - 1) / n,
    ),
    "four_gathers": lambda n: (4, 4 * 64 * 4 * (n - 1)),
    "two_shifts": lambda n: (2, 2 * F32),
    "repeated": lambda n: (2, 2 * 2 * F32 * (n - 1) / n),
    "scatter_gather": lambda n: (2, 2 * F32 * (n - 1) / n),
    "quantized": lambda n: (2, 2 * (D + 8 * n) * (n - 1) / n),
    "shift_bf16": lambda n: (1, F32 / 2),
    "shift_bf16_as_f32": lambda n: (1, F32),
    "scanned": lambda n: (5, 5 * F32),
    "scanned_twice": lambda n: (12, 12 * F32),
    "unrolled": lambda n: (7, 7 * F32),
    "unchanging": lambda n: (7, 7 * F32 * (n - 1)),
    "rotating": lambda n: (6, 6 * F32),
    "every_fourth": lambda n: (1.25, (8 + 2 * F32 / 4) * (n - 1) / n),
    "overlapped": lambda n: (1, F32 * (n - 1) / n),
    "two_levels": lambda n: (
        3,
        2 * F32 * (n[1] - 1) / n[1] + 2 * F32 / n[1] * (n[0] - 1) / n[0],
    ),
}
# The changes that each compiler makes: their description and the extra bytes. Programs
# that are not listed stay unchanged.
CHANGES = {
    ("cpu", "four_sums"): {"combined 4 -> 1": 0},
    ("cpu", "repeated"): {"removed (another like it stays)": -2 * F32 * 7 / 8},
    ("cpu", "shift_bf16"): {"widened bf16 -> f32": F32 / 2},
    ("cpu", "unchanging"): {"moved 7 -> 1 runs": -6 * 7 * F32},
    ("8:h100", "four_sums"): {"combined 4 -> 1": 0},
    ("8:h100", "four_gathers"): {"combined 4 -> 1": 0},
    ("8:h100", "two_shifts"): {"combined 2 -> 1": 0},
    ("8:h100", "shift_bf16_as_f32"): {"narrowed f32 -> bf16": -F32 / 2},
    ("v5e:2x2", "four_sums"): {"combined 4 -> 1": 0},
    ("v5e:2x2", "four_gathers"): {
        "rewritten all-gather -> all-reduce, combined 4 -> 1": 4 * 64 * 4 * 3
    },
    ("v5e:2x2", "scatter_gather"): {
        "rewritten reduce-scatter -> all-reduce": F32 * 3 / 4
    },
    ("v5e:2x2", "shift_bf16_as_f32"): {"narrowed f32 -> bf16": -F32 / 2},
}
ELSEWHERE_ROWS = [
    (c, fn.__name__) for c, programs in ELSEWHERE.items() for fn in programs
]


def program(name):
    return getattr(wire_programs, name)


def check(comparison, target, name, n):
    messages, nbytes = INTENDED[name](n)
    assert comparison.intended.messages_per_worker == pytest.approx(messages)
    assert comparison.intended.bytes_per_worker == pytest.approx(nbytes)
    changes = CHANGES.get((target, name), {})
    assert comparison.differences == pytest.approx(changes)
    assert comparison.compiled.bytes_per_worker == pytest.approx(
        nbytes + sum(changes.values())
    )


@pytest.mark.release_except("four_gathers")
@pytest.mark.parametrize("name", [k for k in INTENDED if k != "two_levels"])
def test_compare_finds_the_expected_compiler_changes_on_the_local_cpu(name):
    lowered = lower_here(program(name))
    compiled = lowered.compile()
    comparison = wire.compare(lowered, compiled)
    check(comparison, "cpu", name, 8)
    assert sorted(comparison.intended.collectives) == sorted(
        wire.intended(lowered).collectives
    )
    assert sorted(comparison.compiled.collectives) == sorted(
        wire.count(compiled).collectives
    )


@pytest.mark.parametrize("cluster, name", ELSEWHERE_ROWS)
def test_compare_finds_the_expected_changes_in_stored_gpu_and_tpu_programs(
    cluster, name
):
    fn, n = program(name), WORKERS[cluster]
    comparison = wire.compare(lower(fn, n), path_of(fn, cluster).read_text())
    check(comparison, cluster, name, n)


@pytest.mark.parametrize("cluster, name", ELSEWHERE_ROWS)
def test_unchanged_collectives_keep_names_groups_and_weights(cluster, name):
    fn, n = program(name), WORKERS[cluster]
    comparison = wire.compare(lower(fn, n), path_of(fn, cluster).read_text())
    for change in comparison.changes:
        if not change.differences:
            (meant,), (sent,) = change.intended, change.compiled
            # Compare only the last part of the path: names of loops depend on the jax
            # version, and XLA names nested loops only once.
            assert sent.path.split("/")[-1] == meant.path.split("/")[-1]
            like = {"asynchronous": False, "name": "", "path": ""}
            assert sent._replace(**like) == meant._replace(**like)


@pytest.mark.parametrize("name", ["rotating", "scanned_twice", "every_fourth"])
def test_intended_paths_match_the_compiled_program(name):
    lowered = lower_here(program(name))
    meant, sent = wire.intended(lowered), wire.count(lowered.compile())
    paths = [  # For nested loops, jax 0.11 names only the innermost loop.
        {re.sub(r"(while/body/\w+/)\1+", r"\1", c.path) for c in counted.collectives}
        for counted in (meant, sent)
    ]
    assert paths[0] == paths[1]


def test_trip_counts_are_found_on_tpu_too():
    """XLA for TPU writes no trip count, so it is read from the loop condition."""
    text = path_of(wire_programs.scanned_twice, "v5e:2x2").read_text()
    assert " while(" in text and "known_trip_count" not in text
    assert [c.weight for c in wire.count(text).collectives] == [12]


def test_intra_and_inter_node_bytes_are_counted_in_a_program_for_128_gpus():
    text = path_of(wire_programs.two_levels, "16x8:h100").read_text()
    counted, nodes = wire.count(text), np.repeat(np.arange(16), 8)
    assert {c.group_size for c in counted.collectives} == {8, 16}
    # No compute runs between the start and the end of any collective.
    assert not any(c.asynchronous for c in counted.collectives)
    assert counted.bytes_between(nodes) == 2 * F32 / 8 * 15 / 16
    assert counted.bytes_inside(nodes) == 2 * F32 * 7 / 8


@pytest.mark.release
@pytest.mark.plan
@pytest.mark.parametrize(
    "cluster, plugin", [("8:h100", "jax_cuda13_plugin"), ("v5e:2x2", "libtpu")]
)
def test_stored_programs_match_fresh_xla_output(cluster, plugin, monkeypatch, tmp_path):
    reason = f"{plugin} is not installed: see the extras plan-gpu and plan-tpu"
    pytest.importorskip(plugin, reason=reason)
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    target = planning.Cluster.parse(cluster)
    for fn in (wire_programs.four_gathers, wire_programs.scatter_gather):
        lowered = lower(fn, WORKERS[cluster], target.platform)
        compiled = planning.compile_lowered(lowered, target)
        check(wire.compare(lowered, compiled), cluster, fn.__name__, WORKERS[cluster])


def test_an_async_collective_counts_once_in_gpu_and_tpu_programs():
    for cluster in ("8:h100", "v5e:2x2"):
        text = path_of(wire_programs.overlapped, cluster).read_text()
        (c,) = wire.count(text).collectives
        assert c.asynchronous
    assert text.count(" all-gather(") == 4  # one collective, shown in four fusions


def test_four_sums_combined_by_the_compiler_are_reported_as_one_change():
    fn = wire_programs.four_sums
    comparison = wire.compare(lower(fn, 8), path_of(fn, "8:h100").read_text())
    (change,) = comparison.changes
    assert [len(change.intended), len(change.compiled)] == [4, 1]


def test_the_comparison_table_has_the_expected_text_and_matches_the_docs():
    fn = wire_programs.scatter_gather
    compared = wire.compare(lower(fn, 4), path_of(fn, "v5e:2x2").read_text())
    assert (
        str(compared)
        == """\
                              intended           compiled
kind            dtype  group  messages    bytes  messages    bytes  difference
reduce-scatter  f32        4         1  196,608         1  393,216  rewritten reduce-scatter -> all-reduce
all-gather      f32        4         1  196,608         1  196,608
total                                2  393,216         2  589,824  +196,608 bytes"""
    )
    page = Path(__file__).parents[2] / "docs" / "wire.md"
    assert str(compared) in page.read_text(encoding="utf-8")
    lines = compared.table([0, 0, 1, 1]).splitlines()
    assert lines[1].split()[3:9] == ["messages", "inside", "between"] * 2
    # a ring of four over two nodes crosses at two of its four edges
    halves = "total 2 196,608 196,608 2 294,912 294,912 +196,608 bytes"
    assert lines[-1].split() == halves.split()
