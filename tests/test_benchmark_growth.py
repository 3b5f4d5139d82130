"""The growth benchmark can judge every row that it has measured."""

import importlib
import json
from pathlib import Path


def test_every_measured_row_has_a_formula_that_its_bytes_follow(monkeypatch):
    """A name such as ``ef_sgd`` has the formula of its general algorithm."""
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    growth = importlib.import_module("benchmarks.growth")
    rows = {growth.survey.label(row): row for row in growth.survey.SURVEY}
    stored = json.loads(growth.RESULT.read_text())
    assert "ef_sgd(compressor=topk(0.01))" in stored
    for name, numbers in stored.items():
        assert growth.grown(rows[name], numbers).unstated == [], name
