"""Test membership decisions with fake workers that randomly die, hang and lag.

A world is the group of workers that train together until the membership changes.
"""

import math
import random
import signal
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bagua_jax.elastic._membership import (
    CRASHED,
    End,
    Kill,
    Limits,
    Membership,
    Pace,
    Start,
    Tell,
    World,
)

pytestmark = pytest.mark.quick

LIMITS = Limits(silence=4, step=10, start=60, leave=5, explain=1)
STEPS = 60
TICK = 0.1


@dataclass
class Fake:
    """A fake worker that takes steps, and may die, hang or fail at any time."""

    starts_after: float
    phase: str = "starting"  # then ready, compiling, step, waiting, done, stuck
    world: World | None = None
    step: int = 0
    until: float = 0.0  # the time at which the current phase ends
    pace: Pace = field(default_factory=lambda: Pace(0, 1))
    silent: bool = False


class Fleet:
    """A simulation of worker processes, their state copies and a clock."""

    def __init__(self, seed: int, stubborn: float = 0, **options):
        self.random = random.Random(seed)
        self.stubborn = stubborn  # probability of ignoring an order to leave
        self.now, self.status, self.why = 0.0, None, ""
        self.fakes: dict[int, Fake] = {}
        self.ends: list[tuple[int, int]] = []  # process exits, seen at the next tick
        self.copies: dict[tuple[int, int], set[int]] = {}
        self.worlds: dict[int, World] = {}
        self.started: list[float] = []  # when each process was started
        self.membership = Membership(limits=LIMITS, **options)

    def newest(self):
        whole = [
            mark
            for mark, made in self.copies.items()
            if made == set(self.worlds[mark[0]].members)
        ]
        return max(whole, default=None)

    def end(self, name: int, status: int = -9) -> None:
        if name in self.fakes:
            del self.fakes[name]
            self.ends.append((name, status))

    def lose(self, host: str) -> None:
        where = self.membership.host_of
        self.fakes = {n: x for n, x in self.fakes.items() if where[n] != host}
        self.ends = [end for end in self.ends if where[end[0]] != host]
        for order in self.membership.lose_host(host):
            self.obey(order)

    def say(self, name: int, **message) -> None:
        self.membership.heard(name, message, self.now)

    def out(self, name: int, error: str = "", network: bool = False) -> None:
        fake = self.fakes[name]
        fake.phase, fake.world = "ready", None
        self.say(name, ready=error, network=network)

    def obey(self, order) -> None:
        if isinstance(order, Start):
            self.started.append(self.now)
            self.fakes[order.name] = Fake(self.now + self.random.uniform(0.5, 5))
        elif isinstance(order, Kill):
            self.end(order.name)
        elif isinstance(order, End):
            self.status, self.why = order.status, order.why
        elif isinstance(order, World):
            assert len(set(order.members)) == len(order.members) > 0
            for fake in self.fakes.values():  # never two worlds at a time
                assert fake.world is None
            self.worlds[order.number] = order
            assert order.origin == self.newest()
            for name in order.members:
                # Skip a worker that has died without membership noticing yet.
                if name not in self.fakes:
                    continue
                fake = self.fakes[name]
                assert fake.phase == "ready"
                fake.step = order.origin[1] if order.origin else 0
                fake.phase, fake.world = "compiling", order
                fake.pace = Pace(fake.step, order.every)
                fake.until = self.now + self.random.uniform(1, 3)
        elif isinstance(order, Tell) and order.name in self.fakes:
            self.told(order.name, order.message)

    def told(self, name: int, message) -> None:
        fake = self.fakes[name]
        if "end" in message:
            self.end(name, 0)
        elif "raise" in message:
            self.end(name, 1)
        elif "leave" in message:
            if self.random.random() < self.stubborn:
                fake.phase = "stuck"
            elif fake.phase == "stuck":
                pass
            elif fake.world:
                self.out(name)
        else:
            fake.pace.heard(message)

    def tick(self) -> None:
        self.now += TICK
        for name, fake in self.random.sample([*self.fakes.items()], len(self.fakes)):
            if name not in self.fakes or fake.silent:
                continue
            self.say(name, alive=True)
            if fake.phase == "starting" and self.now > fake.starts_after:
                self.out(name)
            elif fake.phase in ("compiling", "step") and self.now >= fake.until:
                self.advance(name, fake)
            elif fake.phase == "waiting":
                self.go_on(name, fake)
        ends, self.ends = self.ends, []
        for name, status in ends:
            for order in self.membership.ended(name, status):
                self.obey(order)
        if self.status is None:
            for order in self.membership.decide(self.now, self.newest()):
                self.obey(order)

    def advance(self, name: int, fake: Fake) -> None:
        """Take a step if all other members have reached it; otherwise fail or wait."""
        assert fake.world
        if fake.phase == "compiling":
            fake.phase = "step"
            self.copy(name, fake)
            assert fake.pace.may_go_on(fake.step)
        others = [self.fakes.get(n) for n in fake.world.members]
        if any(x is None or x.world is not fake.world for x in others):
            if self.random.random() < 0.3:
                self.out(name, "gloo: connection closed by peer", network=True)
            return
        absent = ("compiling", "stuck")
        if any(x and (x.step < fake.step or x.phase in absent) for x in others):
            return
        fake.step += 1
        self.say(name, step=fake.step)
        if fake.pace.is_due(fake.step):
            self.copy(name, fake)
            self.say(name, cost=self.random.choice([0.01, 0.04]))
        fake.phase = "waiting"

    def go_on(self, name: int, fake: Fake) -> None:
        if fake.pace.is_due(fake.step) and not fake.pace.may_go_on(fake.step):
            return
        if fake.pace.leaves:
            return self.out(name)
        fake.phase, fake.until = "step", self.now + TICK
        if fake.step >= STEPS:
            fake.phase = "done"
            self.say(name, done=True)

    def copy(self, name: int, fake: Fake) -> None:
        assert fake.world
        self.copies.setdefault((fake.world.number, fake.step), set()).add(name)

    def run(self, seconds: float = 2000) -> None:
        while self.status is None and self.now < seconds:
            self.tick()


def test_all_workers_finish_if_nothing_fails():
    fleet = Fleet(0, least=2, most=4)
    fleet.run()
    assert (fleet.status, fleet.worlds.keys()) == (0, {1})
    assert not fleet.fakes


def test_a_spare_replaces_a_dead_worker():
    fleet = Fleet(1, least=2, most=4, spares=1)
    while fleet.newest() is None or fleet.newest()[1] < 8:
        fleet.tick()
    before, dead = fleet.worlds[1].members, fleet.worlds[1].members[2]
    reached = fleet.newest()
    fleet.end(dead)
    fleet.run()
    after = fleet.worlds[2]
    assert fleet.status == 0 and after.origin >= reached
    assert [a == b for a, b in zip(before, after.members, strict=True)] == [
        True,
        True,
        False,
        True,
    ]


def test_survivors_continue_and_a_restarted_worker_joins_without_repeating_a_step():
    fleet = Fleet(2, least=2, most=3, restarts=1)
    while fleet.newest() is None or fleet.newest()[1] < 8:
        fleet.tick()
    # Do not wait for the restarted worker, as if compiling were quicker than starting.
    fleet.membership._startup_wait_s = 0.0
    fleet.end(0)
    fleet.run()
    assert fleet.status == 0
    assert [len(world.members) for world in fleet.worlds.values()] == [3, 2, 3]
    left = fleet.worlds[3].origin
    assert max(step for number, step in fleet.copies if number == 2) == left[1]


def test_a_program_error_stops_all_workers_and_is_reported():
    fleet = Fleet(3, least=1, most=3, restarts=5)
    while not fleet.copies:
        fleet.tick()
    fleet.out(1, "KeyError: 'connection_id'")
    fleet.run()
    assert fleet.status == 1 and "worker 1" in fleet.why
    assert len(fleet.worlds) == 1


def test_a_connection_error_does_not_end_the_run():
    fleet = Fleet(4, least=3, most=3)
    while not fleet.copies:
        fleet.tick()
    fleet.out(1, "XlaRuntimeError: Gloo context: connection reset", network=True)
    fleet.run()
    assert fleet.status == 0
    assert [world.members for world in fleet.worlds.values()] == [(0, 1, 2)] * 2


@pytest.mark.parametrize(("status", "ended"), [(-9, 137), (CRASHED, CRASHED)])
def test_the_run_ends_if_too_few_workers_are_left(status, ended):
    fleet = Fleet(5, least=3, most=3)
    while not fleet.copies:
        fleet.tick()
    fleet.end(1, status)
    fleet.run()
    assert fleet.status == ended and "3 are needed" in fleet.why


def under_way(fleet: Fleet) -> Fleet:
    while fleet.newest() is None or fleet.newest()[1] < 8:
        fleet.tick()
    return fleet


def test_only_the_hung_worker_is_killed_and_it_costs_no_restart():
    fleet = under_way(Fleet(6, least=3, most=3))
    fleet.fakes[1].phase = "stuck"
    fleet.run()
    assert fleet.status == 0 and fleet.worlds[2].members == (0, 3, 2)


def test_a_survivor_that_gloo_aborts_costs_no_restart():
    fleet = under_way(Fleet(7, least=2, most=3))
    fleet.end(0, -signal.SIGABRT)
    fleet.end(1)
    fleet.run()
    assert fleet.status == 0 and set(fleet.worlds[2].members) == {2, 3}


def test_an_abort_does_not_hide_the_bug_that_caused_it():
    fleet = under_way(Fleet(8, least=1, most=3))
    fleet.out(1, "KeyError: 'x'")
    fleet.end(0, -signal.SIGABRT)
    fleet.run()
    assert fleet.status == 1 and len(fleet.worlds) == 1


@pytest.mark.parametrize(("options", "worlds"), [({}, 6), ({"give_up_after": 2}, 3)])
def test_a_connection_that_always_breaks_is_not_retried_forever(options, worlds):
    fleet = Fleet(9, least=1, most=1, **options)
    while fleet.status is None and fleet.now < 2000:
        fleet.tick()
        if fleet.fakes[0].world:
            fleet.out(0, "UNAVAILABLE: no route", network=True)
    assert fleet.status == CRASHED and len(fleet.worlds) == worlds
    assert "--give-up-after" in fleet.why and "no route" in fleet.why


def die_at(fleet: Fleet, steps: list[int]) -> list[float]:
    """Kill a worker at each of these steps; return the waits for its replacements."""
    deaths = []
    while fleet.status is None and fleet.now < 2000:
        fleet.tick()
        for name, fake in [*fleet.fakes.items()]:
            if steps and fake.world and fake.step >= steps[0]:
                del steps[0]
                fleet.end(name)
                deaths.append(fleet.now)
                break
    starts = fleet.started[fleet.membership.most :]
    return [start - death for start, death in zip(starts, deaths, strict=False)]


@pytest.mark.parametrize(("limit", "waits"), [(0, [2]), (1, [2]), (3, [2, 4, 8])])
def test_restarts_without_a_new_step_wait_longer_and_are_given_up(limit, waits):
    fleet = Fleet(11, least=1, most=1, restarts=9, give_up_after=limit, backoff=2)
    assert die_at(fleet, [5] * 9) == pytest.approx(waits, abs=2.5 * TICK)
    assert fleet.status == 137 and "--give-up-after" in fleet.why


def test_a_new_step_resets_the_wait_and_the_count_of_restarts():
    fleet = Fleet(12, least=1, most=1, restarts=9, give_up_after=2, backoff=2)
    waits = die_at(fleet, [5, 5, 20, 20, 40])
    assert fleet.status == 0 and waits == pytest.approx([2, 4, 2, 4, 2], abs=2.5 * TICK)


@pytest.mark.parametrize(("backoff", "sizes"), [(1, [3, 3]), (9, [3, 2, 3])])
def test_survivors_wait_for_a_replacement_only_if_it_comes_soon(backoff, sizes):
    fleet = under_way(Fleet(2, least=2, most=3, restarts=1, backoff=backoff))
    fleet.membership._startup_wait_s = 7.0  # a process starts within 5 s
    fleet.end(0)
    fleet.run()
    assert [len(world.members) for world in fleet.worlds.values()] == sizes


def test_survivors_go_on_after_restarts_were_given_up():
    fleet = Fleet(13, least=1, most=4, give_up_after=1)
    die_at(fleet, [5, 5, 5])
    assert fleet.status == 0
    assert [len(world.members) for world in fleet.worlds.values()] == [4, 3, 2, 1]


def test_processes_that_die_while_they_start_are_given_up():
    fleet = Fleet(14, least=2, most=2, restarts=99, give_up_after=2, backoff=1)
    while fleet.status is None and fleet.now < 2000:
        fleet.tick()
        for name in [*fleet.fakes]:
            fleet.end(name)
    assert fleet.status == 137 and len(fleet.started) == 3 * 2


@pytest.mark.parametrize(
    ("announced_s", "takes_s", "worlds"),
    [(math.inf, 900, 1), (30, 25, 1), (1, 8, 1), (30, 35, 2), (0, 15, 2)],
)
def test_only_announced_work_may_take_longer_than_a_step(announced_s, takes_s, worlds):
    fleet = under_way(Fleet(15, least=2, most=2))
    while fleet.fakes[1].phase != "step":
        fleet.tick()
    fleet.say(1, busy=announced_s)
    fleet.fakes[1].until = fleet.now + takes_s
    fleet.run(fleet.now + takes_s)
    fleet.say(1, busy=0)
    fleet.run()
    assert fleet.status == 0 and len(fleet.worlds) == worlds
    if worlds > 1:
        why = fleet.worlds[2].why
        assert "--stuck-after" in why and "world.busy()" in why


def test_a_host_trains_with_no_more_workers_than_it_has_gpus_for():
    fleet = Fleet(16, least=2, most=4, here=2, spares=1, seats=2)
    fleet.membership.add_host("b", 2, 0, seats=2)
    under_way(fleet).lose("b")
    fleet.run()
    assert fleet.status == 0
    assert [len(world.members) for world in fleet.worlds.values()] == [4, 2]


def test_too_few_workers_wait_for_a_host_and_same_host_spares_are_preferred():
    fleet = Fleet(10, least=2, most=2, here=1)
    fleet.run(30)
    assert fleet.status is None and not fleet.worlds
    fleet.membership.add_host("b", 1, 1)
    under_way(fleet).end(1)
    while 2 not in fleet.worlds:
        fleet.tick()
    fleet.membership.add_host("c", 1, 0)
    fleet.lose("b")
    fleet.run()
    found = [(world.members, world.moved) for world in fleet.worlds.values()]
    assert found == [((0, 1), False), ((0, 2), False), ((0, 3), True)]
    assert fleet.membership._assign_ranks((0, 1), [0, 3, 2]) == (0, 2)


KINDS = ["dies", "hangs", "sticks", "aborts", "crashes", "loses", "comes", "goes"]
happens = st.tuples(st.floats(0, 40), st.sampled_from(KINDS))


@pytest.mark.release
@settings(max_examples=2000, deadline=None, derandomize=True)
@given(
    seed=st.integers(0, 2**20),
    most=st.integers(1, 5),
    spares=st.integers(0, 2),
    happening=st.lists(happens, max_size=8),
)
def test_all_steps_are_taken_despite_random_failures(seed, most, spares, happening):
    """With enough restarts, only an error in the program can end a run early."""
    here, hosts = 1 + seed % most, []
    fleet = Fleet(seed, 0.1, least=1, most=most, spares=spares, restarts=60, here=here)
    for k, (moment, what) in enumerate(sorted(happening)):
        while fleet.now < moment and fleet.status is None:
            fleet.tick()
        if fleet.status is not None or fleet.membership.is_done:
            break
        if not fleet.fakes:
            continue
        name = fleet.random.choice([*fleet.fakes])
        if what == "dies":
            fleet.end(name)
        elif what == "crashes":
            fleet.end(name, CRASHED)
        elif what == "hangs":
            fleet.fakes[name].silent = True
        elif what == "aborts":
            fleet.end(name, -signal.SIGABRT)
        elif what == "comes":
            hosts.append(str(k))
            fleet.membership.add_host(hosts[-1], 2, 1)
        elif what == "goes" and hosts:
            fleet.lose(hosts.pop(0))
        elif what == "sticks" and fleet.fakes[name].world:
            fleet.fakes[name].phase = "stuck"
        elif fleet.fakes[name].world:
            fleet.out(name, "connection lost", network=True)
    fleet.run()
    if "made no progress" in fleet.why:
        assert len(happening) >= 5
        return
    assert fleet.status == 0, (fleet.status, fleet.why, fleet.now)
    last = fleet.worlds[max(fleet.worlds)]
    assert not fleet.fakes and len(last.members) <= most
