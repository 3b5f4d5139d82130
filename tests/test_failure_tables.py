"""Each row of the manual's tables of failures has tests.

The tables here map the beginning of each row to the beginnings of its tests' names.
"""

import re
from pathlib import Path

import pytest

EVERY_KIND = "test_training_continues_after_every_kind_of_failure"
NOTHING_LOST = "test_a_suspension_and_announced_work"
ELASTIC = {
    "a process dies": "test_a_spare_takes_over",
    "a process is silent": EVERY_KIND,
    "nobody begins a step": "test_only_announced_work_may_take_longer",
    "a survivor cannot leave": "test_only_the_hung_worker_is_killed",
    "gloo aborts": "test_a_survivor_that_gloo_aborts",
    "a connection breaks": "test_ten_broken_connections",
    "a replacement starts": "test_survivors_wait_for_a_replacement",
    "a process joins": "test_survivors_continue_and_a_restarted_worker_joins",
    "the job is suspended": NOTHING_LOST,
    "a host is lost": "test_a_host_joins_and_losing_it",
    "5 attempts in a row": "test_restarts_without_a_new_step",
    "fewer than the minimum": "test_the_run_ends_if_too_few",
    "the program raises": "test_a_checkpoint_outlives_the_launcher_and_a_bug",
    "Ctrl-C": NOTHING_LOST,
    "the first launcher dies": "test_a_checkpoint_outlives_the_launcher",
}
ISLANDS = {
    "a learner is killed": (
        "test_a_kill_loses_the_steps_since test_a_dead_learner_is_waited_for_one_lease "
        "test_status_is_read_from_the_store"
    ),
    "a learner is killed before": "test_a_learner_that_dies_before_the_first_exchange",
    "a learner leaves": (
        "test_learners_that_leave_together test_a_compressed_last_move_loses"
    ),
    "a learner leaves while": "test_a_learner_says_that_its_moves_are_too_late",
    "all learners leave": (
        "test_the_last_learner_to_leave test_a_kill_during_the_last_merge"
    ),
    "SIGTERM or Ctrl-C": (
        "test_a_signal_makes_a_learner_leave test_a_signal_ends_a_wait "
        "test_a_signal_while_the_store_is_down test_steps_during_a_wait"
    ),
    "a second signal": "test_a_second_signal_stops_at_once",
    "the store is down": (
        "test_each_outage_while_a_learner_leaves test_a_learner_gives_up_on_a_store"
    ),
    "a learner's parameters": "test_a_learner_that_diverges_does_not_spoil",
    "a learner diverges": "test_a_diverged_move_is_refused",
    "a learner returns": "test_the_last_learner_to_leave test_the_id_of_a_finished",
    "a learner is stopped": (
        "test_training_survives_a_process_that_is_paused "
        "test_a_learner_says_that_its_moves_are_too_late"
    ),
    "the hub is killed": "test_training_continues_after_a_killed_hub",
    "the new hub": (
        "test_training_continues_after_a_killed_hub test_an_emptied_store_loses"
    ),
    "connections are cut": "test_learners_agree_although_connections_are_cut",
    "the machine with the folder": (
        "test_a_power_cut_at_any_point_loses_no test_a_power_cut_loses_nothing"
    ),
    "a saved state": "test_a_damaged_blob_is_named test_a_damaged_last_state",
    "a move or a record": (
        "test_a_damaged_blob_is_named test_learners_go_on_if_a_move_is_damaged"
    ),
    "no state is whole": "test_a_store_without_a_whole_state",
    "the disk is full": (
        "test_a_full_store_makes_room test_a_disk_that_fills_while "
        "test_a_learner_that_joins_a_full_disk"
    ),
    "a learner has other": (
        "test_the_first_array_that_differs test_another_outer_optimizer "
        "test_a_learner_whose_settings_differ"
    ),
    "two learners request": "test_only_one_of_two_learners_with_the_same_id",
}


@pytest.mark.parametrize(
    ("page", "folder", "rows"),
    [("elastic", "elastic", ELASTIC), ("islands", "asynchrony", ISLANDS)],
    ids=["elastic", "islands"],
)
def test_every_row_of_a_table_of_failures_has_a_test(page, folder, rows):
    here = Path(__file__).parent
    text = (here.parent / "docs" / f"{page}.md").read_text("utf-8")
    table = text.partition("| event | what happens |")[2].partition("\n\n")[0]
    events = re.findall(r"^\| (.+?) \|", table, re.MULTILINE)
    tests = "".join(x.read_text("utf-8") for x in (here / folder).glob("test_*.py"))
    for event, (row, names) in zip(events, rows.items(), strict=True):
        assert event.startswith(row)
        assert all(f"\ndef {name}" in tests for name in names.split()), row
