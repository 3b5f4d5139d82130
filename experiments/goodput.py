"""Predict goodput under a list of failures: experiments/findings/goodput.md.

Goodput is the share of all hosts' time that goes into steps which are kept. Failures
are replayed in virtual time; nothing is trained.
"""

import csv
import math
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from experiments import articles

__all__ = ["Costs", "Failure", "Recovery", "draw", "expected", "goodput", "main"]

_DAY = 86_400.0
_HOST_MTBF = 180 * _DAY  # mean time between failures of one host
_HOST_COUNTS = 64, 256, 1024, 4096, 16_384
_REPAIR_SECONDS = {"at once": 0.0, "after 30 minutes": 1800.0}
_NUM_FAILURES = 4000  # per sampled list


class Failure(NamedTuple):
    """A failure of ``host`` at ``time``; replacing it takes ``down`` seconds."""

    time: float
    host: int
    down: float


class Recovery(NamedTuple):
    """How training survives a failure; times are in seconds.

    Attributes:
        interval: work time between two saves. A failure loses the work since the last
            save.
        save: how long a save stops training.
        pause: time from a change of hosts to the next step. Another change restarts the
            pause.
        shrinks: whether the other hosts continue while one is down, or wait for it.
        groups: number of groups that fail independently; host i belongs to group
            ``i % groups``.
    """

    interval: float
    save: float
    pause: float
    shrinks: bool = False
    groups: int = 1


class Costs(NamedTuple):
    """The assumptions of the study, in seconds; the page explains them."""

    checkpoint: float = 30.0
    restart: float = 300.0
    copy: float = 0.5
    regroup: float = 60.0
    round: float = 60.0

    def recoveries(self, between: float, islands: int) -> dict[str, Recovery]:
        """Return the three strategies; ``between`` is the mean time to a failure."""
        interval = math.sqrt(2 * self.checkpoint * between)
        return {
            "restart": Recovery(interval, self.checkpoint, self.restart),
            "elastic": Recovery(99 * self.copy, self.copy, self.regroup, shrinks=True),
            "islands": Recovery(self.round, 0.0, self.restart, groups=islands),
        }


def goodput(
    failures: Sequence[Failure], hosts: int, seconds: float, recovery: Recovery
) -> float:
    """Replay failures, and return the share of time whose work is kept.

    Args:
        failures: the failures, in any order; those after ``seconds`` are ignored.
        hosts: number of hosts.
        seconds: length of the run. Work that is still unsaved at the end counts as
            kept.
        recovery: the strategy.

    Raises:
        ValueError: if a failure has an unknown host or a negative time.

    Example:
        Five seconds of work are lost, the repair takes 20, and the restart 10.

        >>> goodput([Failure(25, 0, 20)], 4, 100, Recovery(10, 0, 10))
        0.65
    """
    groups = recovery.groups
    events: list[list[tuple[float, bool, int]]] = [[] for _ in range(groups)]
    for time, host, down in failures:
        if not (0 <= host < hosts and time >= 0 and down >= 0):
            raise ValueError(
                f"goodput: a failure needs a host from 0 to {hosts - 1} and times of "
                f"at least 0, got {Failure(time, host, down)}."
            )
        events[host % groups] += (time, False, host), (time + down, True, host)
    kept = 0.0
    for group, own in enumerate(events):
        size, resumes, missing = len(range(group, hosts, groups)), 0.0, Counter()
        before_end = sorted(event for event in own if event[0] < seconds)
        for time, is_back, host in [*before_end, (seconds, True, -1)]:
            if time > resumes and (recovery.shrinks or not missing):
                saves, rest = divmod(time - resumes, recovery.interval + recovery.save)
                unsaved = min(rest, recovery.interval) if is_back else 0.0
                kept += (size - len(missing)) * (saves * recovery.interval + unsaved)
            missing += {host: -1 if is_back else 1}  # += drops counts that reach 0
            resumes = time + recovery.pause
    return kept / (hosts * seconds)


def expected(between: float, down: float, recovery: Recovery) -> float:
    """Return the long-run goodput under Poisson failures if hosts wait for repairs.

    Args:
        between: mean seconds between two failures of any hosts.
        down: seconds until a host is replaced.
        recovery: a strategy that does not shrink, unless ``down`` is 0.
    """
    group_mtbf = between * recovery.groups
    saves = math.exp(-(down + recovery.pause) / group_mtbf)
    saves /= math.expm1((recovery.interval + recovery.save) / group_mtbf)
    return saves * recovery.interval / group_mtbf


def draw(hosts: int, seconds: float, down: float, seed: int = 0) -> list[Failure]:
    """Draw independent failures, on average one per host in 180 days."""
    rng = np.random.default_rng(seed)
    count = rng.poisson(hosts * seconds / _HOST_MTBF)
    drawn = rng.uniform(0, seconds, count), rng.integers(hosts, size=count)
    return [Failure(float(t), int(i), down) for t, i in zip(*drawn, strict=True)]


_PAGE = """\
# Goodput under failures

*Question.* When hosts fail, which share of the cluster's time goes into steps that are
kept? From which size on is a restart from a checkpoint not good enough?

This is a prediction: lists of failures are replayed in virtual time, and all costs are
assumptions. A host fails on average once in 180 days, independently of the others.
Each row replays one list of about {count:,} failures with three strategies:

- **Restart.** All hosts wait for the replacement, and need {costs.restart:g} s to start
  from the last checkpoint. A checkpoint takes C = {costs.checkpoint:g} s. With M
  seconds between failures, one is written after every T = sqrt(2 C M) seconds of work.
- **[Elastic](../../docs/elastic.md).** The others continue from a copy in memory.
  A copy takes {costs.copy:g} s, and all copies 1% of the time. Everyone pauses for
  {costs.regroup:g} s when a host leaves, and again when one joins later.
- **[Islands](../../docs/islands.md).** Only one of {islands} islands waits and
  restarts. It loses its current round of {costs.round:g} s.

{table}

![goodput against the number of hosts](../figures/goodput.png)

**Why.** If a failure stops a group of hosts for R seconds, its goodput is
(T/M) exp(-R/M) / (exp((T + C)/M) - 1). It collapses when M, which falls with the number
of hosts, approaches R. Elastic training shortens R and T; islands multiply M by their
number. The formula covers all cells but those in which elastic training continues with
fewer hosts, and the replay agrees with it within {error:.1f} percentage points.

**Limits.** Goodput counts steps, not what they learn: islands take local steps, whose
cost in loss is in [Losses at equal tokens](side_by_side.md). Their exchanges are
assumed to overlap with compute, and their hub never fails. Real failures are often
correlated. The library has not been run on clusters of these sizes.

**Repeat it** with `python -m experiments.goodput`. Flags such as
`--restart 120` set the costs. For a list of your own, add
`--failures log.csv --hosts 64 --days 30`, with times in seconds:

```text
time,host,down
86400,17,1800
```
"""


def _run_study(costs: Costs, islands: int, out: Path) -> None:
    rows, errors = [], []
    with articles.figure(out / "figures" / "goodput.png", 1, 2, (9, 4)) as panels:
        for panel, (when, down) in zip(panels, _REPAIR_SECONDS.items(), strict=True):
            curves: dict[str, list[float]] = {}
            for hosts in _HOST_COUNTS:
                between = _HOST_MTBF / hosts
                failures = draw(hosts, _NUM_FAILURES * between, down)
                rows.append([when, f"{hosts:,}", f"{between / 3600:.1f}"])
                for name, own in costs.recoveries(between, islands).items():
                    found = goodput(failures, hosts, _NUM_FAILURES * between, own)
                    curves.setdefault(name, []).append(found)
                    rows[-1].append(f"{found:.1%}")
                    if not (own.shrinks and down):
                        errors.append(abs(found - expected(between, down, own)))
            for name, curve in curves.items():
                panel.plot([f"{n:,}" for n in _HOST_COUNTS], curve, "o-", label=name)
            panel.set(xlabel="hosts", title=f"a host is replaced {when}")
        panels[0].set(ylabel="predicted goodput", ylim=(0, 1.03))
    head = ["replaced", "hosts", "hours between failures", *costs.recoveries(1, 1)]
    page = _PAGE.format(
        count=_NUM_FAILURES,
        costs=costs,
        islands=islands,
        table=articles.table(head, rows),
        error=math.ceil(1000 * max(errors)) / 10,
    )
    articles.write(out / "findings" / "goodput.md", page)


def _read_failures(path: Path) -> list[Failure]:
    with path.open(encoding="utf-8-sig", newline="") as file:
        rows = csv.DictReader(file, skipinitialspace=True)
        try:
            if not {*Failure._fields} <= {*(rows.fieldnames or ())}:
                raise ValueError
            return [
                Failure(float(r["time"]), int(r["host"]), float(r["down"]))
                for r in rows
            ]
        except (TypeError, ValueError, csv.Error):
            raise ValueError(
                f"{path}, line {rows.line_num}: needs the header time,host,down and "
                "rows of numbers, such as 86400,17,1800."
            ) from None


def main(argv: Sequence[str] | None = None) -> int:
    """Write the page, or print the goodput under the failures of a file."""
    parser = articles.parser("Predict goodput under a list of failures.")
    parser.add_argument("--failures", type=Path, help="CSV with time,host,down")
    parser.add_argument("--hosts", type=int, default=64, help="with --failures")
    parser.add_argument("--days", type=float, default=30, help="with --failures")
    parser.add_argument("--islands", type=int, default=8, help="number of islands")
    for name, value in Costs()._asdict().items():
        parser.add_argument(f"--{name}", type=float, default=value, help="seconds")
    given = parser.parse_args(argv)
    for name in ("hosts", "days", "islands", *Costs._fields):
        if not 0 < (value := getattr(given, name)) < math.inf:
            parser.error(f"--{name} must be positive and finite, got {value}.")
    costs = Costs(*(getattr(given, name) for name in Costs._fields))
    if given.failures is None:
        _run_study(costs, given.islands, given.out)
        return 0
    try:
        failures, seconds = _read_failures(given.failures), given.days * _DAY
        between = seconds / max(1, sum(own.time < seconds for own in failures))
        for name, own in costs.recoveries(between, given.islands).items():
            found = goodput(failures, given.hosts, seconds, own)
            print(f"{name}: predicted goodput {found:.1%}")
    except (OSError, ValueError) as error:
        parser.error(str(error))
    return 0


if __name__ == "__main__":
    sys.exit(main())
