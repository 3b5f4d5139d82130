"""The journal of a SLURM job: which runs it was training when an attempt ended.

A process that is killed cannot say so, and the job's script does not know the runs. So
both append lines to one file. A run is named by its folder.

======================  =======  ====================================================
line                    writer   meaning
======================  =======  ====================================================
``has RUN...``          script   an attempt of a sweep's job begins
``trains STEP RUN...``  process  one program begins, from this saved step
``leaves``              process  that program has ended in an orderly way
``drops RUN...``        process  the job does not try that program again
``ended STATUS STATE``  script   the process has ended, in a job with this state
``failed TEXT``         script   the job ends for good, because of a fault
``stopped TEXT``        script   the job ends for another reason
======================  =======  ====================================================
"""

import contextlib
import dataclasses
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import bagua_jax  # loads `processes` on first use
from bagua_jax._internal.system import stopping
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._jobs import slurm
from bagua_jax.experiments._store import folders
from bagua_jax.experiments.config.messages import RunError

Group = tuple[str, ...]
"""The runs of one program."""


@dataclasses.dataclass
class Journal:
    """What the lines of a journal say.

    Attributes:
        runs: all runs of a sweep's job.
        suspects: the runs that the last attempt was preparing or training at its end.
        kills: for each program, the saved step and the signal of each killed attempt.
        dropped: the programs that the job has given up.
        ending: a sentence on how the job ended; empty while it goes on.
        has_failed: whether that was a fault.
        time: of the last line, in seconds.
    """

    runs: Group = ()
    suspects: Group = ()
    kills: dict[Group, list[tuple[int, int]]] = dataclasses.field(default_factory=dict)
    dropped: set[Group] = dataclasses.field(default_factory=set)
    ending: str = ""
    has_failed: bool = False
    time: float = 0.0

    def blames(self, run: Run) -> bool:
        """Return whether the job has failed while it worked on a run."""
        return self.has_failed and run.folder.name in self.suspects


def read(path: Path) -> Journal:
    """Read a journal; a missing file is an empty one, and damaged lines are skipped."""
    try:
        lines = path.read_text("utf-8", "replace").splitlines()
        journal = Journal(time=path.stat().st_mtime)
    except OSError:
        return Journal()
    step = None  # of the program that is training
    for line in lines:
        match line.split():
            case ["has", *names]:
                journal.runs = journal.suspects = tuple(names)
                journal.ending = ""
                journal.has_failed = False
                step = None
            case ["trains", saved, *names] if saved.isdecimal():
                journal.suspects = tuple(names)
                step = int(saved)
            case ["leaves"]:
                journal.suspects = ()
                step = None
            case ["drops", *names]:
                journal.dropped.add(tuple(names))
            case ["ended", status, state, *_] if status.isdecimal():
                number = int(status) - 128
                is_kill = number > 0 and number not in stopping.OF_SCHEDULERS
                if is_kill and state == "RUNNING" and step is not None:
                    kills = journal.kills.setdefault(journal.suspects, [])
                    kills.append((step, number))
                step = None
            case [("failed" | "stopped") as kind, *words]:
                journal.ending = " ".join(words)
                journal.has_failed = kind == "failed"
    return journal


def of_experiment(folder: Path) -> list[Journal]:
    """Read the journals of a sweep's jobs that have not succeeded, the oldest first."""
    return sorted(map(read, folder.glob(".attempts-*")), key=lambda x: x.time)


@contextlib.contextmanager
def training(runs: Sequence[Run]) -> Iterator[None]:
    """In a job, note that runs are trained as one program; every process must enter.

    Raises:
        RunError: if that program was killed twice without a checkpoint in between.
    """
    if not os.environ.get(slurm.JOURNAL):
        yield
        return
    processes = bagua_jax.processes
    is_noted = processes.from_first(lambda: _begin(runs), RunError)
    is_noted = is_noted and processes.is_first()
    try:
        yield
    except Exception:
        is_noted = is_noted and processes.count() == 1  # a peer may have been killed
        raise
    finally:
        if is_noted:
            _append("leaves")


def _begin(runs: Sequence[Run]) -> bool:
    """Write the line of a program, unless its runs have finished."""
    places = [folders.find(run).folder for run in runs]
    if all((place / folders.SUMMARY).exists() for place in places):
        return False
    group = tuple(place.name for place in places)
    step = max(map(saved_step, places))
    journal = read(Path(os.environ[slurm.JOURNAL]))
    if len(group) > 1 and any({*group} & {*other} for other in journal.dropped):
        raise RunError("a program with some of these runs was killed twice.")
    kills = journal.kills.get(group, [])
    if len(kills) > 1 and kills[-1][0] == step and group not in journal.dropped:
        _append("drops", *group)
        slurm.note_progress()  # so the other runs get attempts of their own
    elif group not in journal.dropped:
        _append("trains", str(step), *group)
        return True
    error = RunError(
        f"the process was killed twice, last by signal {kills[-1][1]}. If it ran out "
        "of memory, use smaller batches, or ask for more with sbatch's option mem."
    )
    if len(places) == 1:  # the runs of a larger program are now tried separately
        places[0].mkdir(parents=True, exist_ok=True)
        folders.note_failure(places[0], error)
    raise error


def saved_step(folder: Path) -> int:
    """Return the step of a run's newest complete checkpoint."""
    from bagua_jax.experiments._store import checkpoint

    return max(checkpoint.complete_steps(folder / "checkpoints"), default=0)


def _append(*words: str) -> None:
    path = os.environ[slurm.JOURNAL]
    with contextlib.suppress(OSError), open(path, "a", encoding="utf-8") as file:
        print(*words, file=file)
