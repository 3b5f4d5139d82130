"""The table of algorithms is complete, and its numbers match the compiled programs."""

import itertools
import math
from pathlib import Path

import pytest

from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.experiments._setup.examples import EXAMPLES
from experiments import algorithm_table

pytestmark = pytest.mark.quick

ROWS = {survey.label(row): row for row in survey.SURVEY}
ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "algorithms.md"
COSTS = algorithm_table.costs(ROOT / "benchmarks" / "results")


def test_every_algorithm_and_every_stored_count_has_a_row():
    assert {row.algorithm for row in survey.SURVEY} == set(REGISTRY)
    assert len(ROWS) == len(survey.SURVEY)
    assert set(survey.read()) <= set(ROWS), (
        "run python -m experiments.algorithm_table again"
    )


def test_the_page_has_every_algorithm_that_was_counted():
    numbers = survey.read()
    counted = [row for name, row in ROWS.items() if name in numbers]
    assert PAGE.read_text() == algorithm_table.to_markdown(numbers, counted, COSTS)


def test_costs_come_from_the_benchmark_results():
    gathered = COSTS["compressed_mean(compressor=topk(0.01), plan=all_gather)"]
    # With n workers and d elements, top-k sends 8 bytes for each of 1 % of the elements
    # to n - 1 workers. An all-reduce sends 8d(n-1)/n bytes.
    assert gathered.growth == pytest.approx(1023 / 7)
    assert gathered.crossing == pytest.approx(100, rel=0.05)
    assert COSTS["gradient_allreduce"].crossing == float("inf")
    one_bit = COSTS["one_bit_adam(learning_rate=0.001)"]
    assert one_bit.compiling_flattened < one_bit.compiling / 3
    assert math.isnan(
        algorithm_table.costs(Path("nowhere"))["bytegrad"].memory
    )  # not measured


def test_an_algorithm_without_stored_counts_is_listed_with_question_marks():
    numbers = survey.read()
    del numbers["signum(learning_rate=0.0001)"]
    page = algorithm_table.to_markdown(numbers)
    assert "signum.py)<br>(learning_rate=0.0001) | ? | ? | ? |" in page


def test_every_example_states_its_peers_and_its_invariant():
    for row in itertools.chain(*EXAMPLES.values()):
        assert row.peers and row.invariant


def test_all_reduce_sends_the_bytes_of_its_formula(devices):
    d, n = 25_557_032, survey.WORKERS
    numbers = survey.read()["gradient_allreduce"]
    assert numbers["parameters"] == d
    assert numbers["bytes_per_worker"] == 8 * d * (n - 1) / n


@pytest.mark.release
@pytest.mark.parametrize("name", ["local_sgd(local_steps=8)", "powersgd(rank=2)"])
def test_recounted_traffic_matches_the_stored_count(devices, name):
    assert survey.measure(ROWS[name]) == survey.read()[name]


def test_counts_for_a_small_model_match_the_formula(devices):
    (row,) = [row for row in survey.SURVEY if row.known_as == "D-PSGD"]
    numbers = survey.measure(row, {"kernel": (3, 5), "bias": ()}, workers=4)
    assert numbers == {
        "bytes_per_worker": 2 * 4 * 16,
        "messages_per_worker": 2,
        "parameters": 16,
    }
