"""Goodput under failures: worked examples, the closed form, and the command."""

import math

import pytest

from experiments import goodput as study
from experiments.goodput import Failure, Recovery, goodput

pytestmark = [pytest.mark.quick, pytest.mark.fast]
ONE = [Failure(25, 0, 20)]


@pytest.mark.parametrize(
    ("failures", "recovery", "kept"),
    [
        ([], Recovery(8, 2, 5), 4 * 80),
        (ONE, Recovery(10, 0, 5), 4 * (20 + 50)),
        (ONE, Recovery(10, 0, 5, shrinks=True), 4 * 20 + 3 * 15 + 4 * 50),
        (ONE, Recovery(10, 0, 5, groups=2), 2 * 100 + 2 * 70),
        # The host fails again while it is down.
        ([Failure(30, 0, 1), *ONE], Recovery(10, 0, 5), 4 * 70),
        # Another host fails during the restart.
        ([Failure(47, 1, 0), *ONE], Recovery(10, 0, 5), 4 * 68),
        # The host fails during a save and is never replaced.
        ([Failure(19, 0, math.inf)], Recovery(8, 2, 5), 4 * 8),
    ],
)
def test_goodput_matches_worked_examples(failures, recovery, kept):
    assert goodput(failures, 4, 100, recovery) == pytest.approx(kept / 400)


@pytest.mark.parametrize("groups", [1, 8])
def test_the_replay_agrees_with_the_closed_form(groups):
    recovery, between = Recovery(500, 30, 300, groups=groups), 180 * 86_400 / 8192
    seconds = 20_000 * between
    found = goodput(study.draw(8192, seconds, 900), 8192, seconds, recovery)
    assert found == pytest.approx(study.expected(between, 900, recovery), abs=0.01)


def test_the_command_reads_a_custom_list_of_failures(tmp_path, capsys):
    path = tmp_path / "log.csv"
    flags = ["--failures", str(path), "--days", "1"]
    path.write_text("time,host,down\n0,3,86400\n")
    assert study.main(flags) == 0
    assert "islands: predicted goodput 87.5%" in capsys.readouterr().out
    for row, message in ("1,2", "line 2"), ("1,64,1", "host from 0 to 63"):
        path.write_text(f"time,host,down\n{row}\n")
        with pytest.raises(SystemExit):
            study.main(flags)
        assert message in capsys.readouterr().err
