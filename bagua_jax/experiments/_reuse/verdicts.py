"""Judge whether a stored run is still the one that its config describes.

1. The same program and data keep a run.
2. Another program or other data start it again.
3. If the difference need not be the user's, the verdict is open: :mod:`.questions`.

The files decide for code on the host, and for runs without the user's code.
"""

import contextlib
import dataclasses
import functools
import os
from collections.abc import Collection

import jax

from bagua_jax._internal.jaxprs import digests
from bagua_jax._internal.old_versions.runs import corrections
from bagua_jax._internal.old_versions.runs import files as stored_files
from bagua_jax._internal.system import machine, opened
from bagua_jax._version import __version__
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Run, names, own_code
from bagua_jax.experiments._config.timeline import SECONDS
from bagua_jax.experiments._digests import caches, code
from bagua_jax.experiments._digests.files import Digests
from bagua_jax.experiments._jobs import slurm
from bagua_jax.experiments._reuse import ancestry, sources, traced
from bagua_jax.experiments._setup.data import inputs, split_seed
from bagua_jax.experiments._setup.data.inputs import Inputs
from bagua_jax.experiments._step import float64
from bagua_jax.experiments._store import encodings, folders, integrity, origin
from bagua_jax.experiments._store.origin import Origin
from bagua_jax.experiments._store.traces import LOADER, Part, Trace
from bagua_jax.experiments.config.messages import describe_exception
from bagua_jax.experiments.tasks import Data, Task, _fingerprint

_PRECISION = ("jax_enable_x64", "jax_default_matmul_precision")

_turns: dict[tuple, list[object]] = {}  # the programs of each run in this process


@dataclasses.dataclass(frozen=True, kw_only=True)
class Verdict:
    """How a stored run differs from the one that would start now.

    Attributes:
        is_outdated: whether it must start again.
        is_open: whether the user must decide first, by rule 3.
        parts: those that are known to differ. Rounding keeps a run all the same.
        files: the changed files, unless the program shows that they do not matter.
        unknown: the code that could not be compared in any way.
        touched: large files that may have an edit between the parts that are compared.
        event: another cause, such as a change of the precision or of its ancestor.
        obstacle: why the program could not decide, if it has the user's code.
        can_be_kept: whether ``--reuse`` can continue it although it is outdated.
    """

    is_outdated: bool = False
    is_open: bool = False
    parts: tuple[Part, ...] = ()
    files: frozenset[str] = frozenset()
    unknown: frozenset[str] = frozenset()
    touched: frozenset[str] = frozenset()
    event: str = ""
    obstacle: str = ""
    can_be_kept: bool = True

    @property
    def is_same(self) -> bool:
        """Whether nothing speaks against the run."""
        return not (self.is_outdated or self.parts or self.unknown or self.touched)

    @property
    def is_certain(self) -> bool:
        """Whether something is known to have changed."""
        return bool(self.event or self.files or self.parts)

    @property
    def named_parts(self) -> str:
        """The parts in words, such as ``the task and the data``."""
        return " and ".join(f"the {part}" for part in self.parts)

    @property
    def details(self) -> str:
        """Further words in parentheses, to follow the verdict in a sentence."""
        details = [self.obstacle] if self.obstacle else []
        if self.files and self.parts and not self.obstacle:
            details = [f"{self.named_parts} changed"]
        if not self.is_certain:
            details.append("--reuse keeps it")
        return f" ({'; '.join(details)})" if details else ""

    def __str__(self) -> str:
        if self.is_certain:
            changed = sources.listed(self.files) or self.named_parts
            return self.event or f"{changed} changed"
        if self.touched:
            return f"{sources.listed(self.touched)} {sources.TOUCHED}"
        return f"{sources.listed(self.unknown)} {sources.UNCERTAIN}"


class Present:
    """What a run would begin with now. Each part is made only if it is needed.

    Args:
        run: the run, with its folder and key on disk.
        given: its task and data. By default it finds them, and does not hold the data.
    """

    def __init__(self, run: Run, given: Inputs | None = None):
        self.run = run
        self.verdicts: dict[str, Verdict] = {}
        self._given = given

    @property
    def task(self) -> Task:
        """The task. Its module may set the precision, so load it in no other one."""
        return self._given.task if self._given else inputs.task_of(self.run)

    @property
    def data(self) -> Data:
        """The task's data."""
        return (self._given or inputs.of(self.run)).data

    @functools.cached_property
    def fingerprint(self) -> _fingerprint.Fingerprint:
        """The data up to rounding."""
        return (self._given or inputs.of(self.run)).fingerprint

    def has_data_of(self, begun: Origin | None) -> bool:
        """Return whether the task makes a stored run's data, as far as is known."""
        return not begun or _fingerprint.are_equal(begun.data, self.fingerprint)

    @functools.cached_property
    def files(self) -> Digests:
        """The digests of the user's code and files."""
        return sources.current(self.run, self.task)

    @functools.cached_property
    def times(self) -> sources.Times:
        """When those files were written that are too large to be digested whole."""
        return sources.current_times(self.run, self.task)

    @property
    def precision(self) -> dict[str, str]:
        """JAX's settings that change numbers."""
        with float64.if_asked(self.run):
            return {name: str(getattr(jax.config, name)) for name in _PRECISION}

    @functools.cached_property
    def trace(self) -> Trace | str:
        """The program, or why there is none; ``""`` without the user's code."""
        if not own_code.has_own_code(self.run.identity):
            return ""
        made = self._given or inputs.of(self.run)
        try:
            with float64.if_asked(self.run):
                trace = traced.of(self.run, made.task, made.data, made.exact)
        except Exception as error:  # if it is the user's, the training reports it
            return f"its program cannot be traced ({describe_exception(error)})"
        if _is_resized_by_the_user(self.run):
            trace = dataclasses.replace(trace, opaque=[*trace.opaque, "resized"])
        if sources.script_of(self.run):
            variables = sources.variables(self.run) if trace.opaque else []
            trace = dataclasses.replace(
                trace,
                arguments=digests.of_values(code.arguments()),
                variables=digests.of_values(variables),
            )
        turn = [*self._turns, _name_of(trace)].index(_name_of(trace))
        return dataclasses.replace(trace, turn=turn)

    @property
    def _turns(self) -> list[object]:
        place = os.path.abspath(self.run.folder.parent)
        files = sources.known(self.files).values()
        return _turns.setdefault((place, self.run.key, *files), [])

    def take_turn(self) -> None:
        """Note that this process has opened the run with the present program."""
        if isinstance(self.trace, Trace) and self.trace.turn == len(self._turns):
            self._turns.append(_name_of(self.trace))

    def is_later_call(self) -> bool:
        """Return whether this process has opened the run with another program."""
        turn = self.trace.turn if isinstance(self.trace, Trace) else 0
        return turn > 0 and all(x.turn != turn for x in sources.traces(self.run))

    def drawn(self, trace: Trace) -> set[str]:
        """Name the digests that differ every time that they are made."""
        run = self.run
        key = self.task.init, trace.setting
        known: dict[tuple, set[str]] = caches.command().drawn_digests
        if key in known:
            return known[key]
        drawn: set[str] = set()
        made = self._given or inputs.of(run)
        with float64.if_asked(run), contextlib.suppress(Exception):  # as in `trace`
            task = tasks.load(run.task)
            for _ in range(2):  # the task may hold a seeded generator
                task = task._replace(init=functools.partial(task.init))
                data = tasks.data_of(task, split_seed.seed_of(run), run.workers)
                drawn |= traced.of(run, task, data).unequal(trace)
                if {*map(_fingerprint.of, (made.data, data))} != {made.fingerprint}:
                    drawn.add("data")  # the digest leaves out the rows of a loader
        return known.setdefault(key, drawn)


def present(run: Run, given: Inputs | None = None) -> Present:
    """Return one object for a run throughout a command, so that it is judged once."""
    if given or not caches.is_in_a_command():
        return Present(run, given)
    seeds = split_seed.seed_of(run), split_seed.of_partition(run)
    key = run.folder, run.key, run.label, repr(run.identity), seeds
    known: dict[tuple, Present] = caches.command().presents
    return known.setdefault(key, Present(run))


def _name_of(trace: Trace) -> object:
    """Tell programs apart; code on the host may be another in each command."""
    if trace.opaque:
        return caches.command().token
    return trace.task, trace.method, trace.data


def _is_resized_by_the_user(run: Run) -> bool:
    """Return whether a custom state may convert itself to other workers."""
    is_custom = run.resume_from and names.is_own(run.algorithm.name)
    folder = ancestry.folder_of(run) if is_custom else None
    stored = folder and folders.read_run(folder)
    return bool(stored and stored.run.shape != run.shape)


def judge(run: Run, now: Present) -> Verdict:
    """Compare the run in a folder with the present; without a folder it is the same."""
    begun = origin.read(run.folder)
    if begun and begun.mixed:
        return Verdict(is_outdated=True, event=begun.mixed)
    verdict = of_inputs(run, now)
    if not verdict.is_outdated and (event := ancestry.changes(run)):
        return Verdict(is_outdated=True, event=event)
    if not verdict.is_outdated and _is_stopped(run) and _has_wrong_times(run):
        event = "its simulated times were corrected"
        return Verdict(is_outdated=True, event=event, can_be_kept=False)
    return verdict


def _has_wrong_times(run: Run) -> bool:
    if run._timeline is None:
        return False
    times = dict(enumerate(run._timeline.seconds.tolist()))
    return corrections.has_other_times(run.folder, SECONDS, times)


def of_inputs(run: Run, now: Present) -> Verdict:
    """Compare only the precision, the program, the data and the files."""
    begun = origin.read(run.folder)
    then = sources.stored(run)
    key = repr((run.folder, begun, then))
    if key not in now.verdicts:
        now.verdicts[key] = _compare(run, begun, then or {}, now)
    return now.verdicts[key]


def _compare(run: Run, begun: Origin | None, then: Digests, now: Present) -> Verdict:
    files, unknown = sources.changed(*files_to_compare(then, begun, now))
    for name, value in begun.precision.items() if begun else ():
        if now.precision.get(name) != value:
            event = f"{name} changed from {value} to {now.precision.get(name)}"
            return Verdict(is_outdated=True, event=event)
    verdict = Verdict(is_outdated=bool(files or unknown), files=files, unknown=unknown)
    if not now.has_data_of(begun):
        is_open = not verdict.is_outdated
        verdict = dataclasses.replace(verdict, parts=("data",), is_open=is_open)
    has_program = then and own_code.has_own_code(run.identity)
    verdict = _by_program(run, now, verdict) if has_program else verdict
    if has_program and not verdict.is_outdated and _hands_out_old_names(run, now):
        # Without an edit, another version may only read the same file differently.
        event = "the names or the units of its data changed"
        is_open = verdict.is_open or not (files or unknown or _is_of_today(run))
        return Verdict(is_outdated=True, is_open=is_open, event=event)
    if not then or verdict.is_outdated or verdict.is_open:
        return verdict
    if (touched := sources.touched(run, begun, now.times)) and not _is_seen(run, now):
        return dataclasses.replace(verdict, is_open=True, touched=touched)
    return verdict


def _hands_out_old_names(run: Run, now: Present) -> bool:
    """Return whether a finished run describes other data; a stopped one renews that."""
    if _is_stopped(run) or not now.has_data_of(origin.read(run.folder)):
        return False
    return encodings.are_outdated(run, now.data)


def _is_of_today(run: Run) -> bool:
    return stored_files.begun_by(run.folder) == __version__


def _is_seen(run: Run, now: Present) -> bool:
    """Return whether the program and the data show all that a run takes from files."""
    trace = now.trace
    is_whole = isinstance(trace, Trace) and not (trace.is_sampled or trace.opaque)
    return is_whole and bool(sources.traces(run))


def files_to_compare(
    then: Digests, begun: Origin | None, now: Present
) -> tuple[Digests, Digests]:
    """Return stored digests and today's, without what is known not to matter."""
    if not then:
        return {}, {}
    files = now.files
    if begun is None:
        return sources.upgraded(then, now.run), files
    if sources.differences(then, files):
        pair = sources.without_caches(then, begun, now.run, now.task)
        if pair != (then, files) and now.has_data_of(begun):
            return pair
    return then, files


def _by_program(run: Run, now: Present, by_files: Verdict) -> Verdict:
    """Revise the verdict of the files."""
    if not (stored := sources.traces(run)):
        is_open = by_files.is_open or bool(by_files.unknown)
        obstacle = "its program was not recorded"
        return dataclasses.replace(by_files, is_open=is_open, obstacle=obstacle)
    if isinstance(trace := now.trace, str):
        return dataclasses.replace(by_files, obstacle=trace)
    comparable = [x for x in stored if not x.other_conditions(trace)]
    then = min(comparable or stored, key=lambda x: bool(x.differences(trace)))
    if not by_files.is_outdated and (event := _other_call(run, then, trace)):
        return Verdict(is_outdated=True, event=event)
    if parts := then.differences(trace) or by_files.parts:
        is_outdated, is_open = _of_other_program(run, then, trace, now, by_files)
        return Verdict(
            is_outdated=is_outdated,
            is_open=is_open,
            parts=parts,
            files=by_files.files,
            obstacle=then.other_conditions(trace),
        )
    if trace.opaque:
        obstacle = f"its program does not show the code of {', '.join(trace.opaque)}"
        if then.turn != trace.turn and (script := sources.script_of(run)):
            by_files = dataclasses.replace(by_files, is_outdated=True, unknown=script)
        return dataclasses.replace(by_files, obstacle=obstacle)
    has_unseen_data = trace.is_sampled and not all(map(sources.is_code, by_files.files))
    return by_files if has_unseen_data else Verdict()


def _is_stopped(run: Run) -> bool:
    return not (run.folder / folders.SUMMARY).exists()


def _other_call(run: Run, then: Trace, trace: Trace) -> str:
    """Say how an unchanged script was called differently, if that may matter."""

    def differ(*recorded: str) -> bool:
        return len({*recorded} - {""}) > 1

    may_differ = then.differences(trace) or trace.opaque
    if may_differ and differ(then.arguments, trace.arguments):
        return "the script's arguments changed"
    # Each job has other variables, and the rows of a loader show if they matter.
    goes_on = _is_stopped(run) or (slurm.job() and trace.opaque == [LOADER])
    if differ(then.variables, trace.variables) and not goes_on:
        return "an environment variable of the script changed"
    return ""


def _of_other_program(
    run: Run, then: Trace, trace: Trace, now: Present, by_files: Verdict
) -> tuple[bool, bool]:
    """Return whether a run with another program or data is outdated, and is open."""
    is_other_call = then.turn != trace.turn and bool(sources.script_of(run))
    is_debugged = then.devices != trace.devices and by_files.unknown  # without jit
    if is_other_call or (is_debugged and now.is_later_call()):
        return True, False
    is_upgraded = bool(then.other_conditions(trace))
    is_stopped = _is_stopped(run)
    if by_files.files:
        return True, is_upgraded
    if not is_upgraded and (
        by_files.unknown or (is_stopped and then.state != trace.state)
    ):
        return True, False
    unequal = then.unequal(trace).union(by_files.parts)
    if is_rounding(run, now, unequal):
        return False, False
    if is_upgraded:
        return False, True
    needs_answer = is_stopped and unequal != {"task"}  # it has its initial weights
    if is_stopped and not now.is_later_call():
        begun = origin.read(run.folder)
        top = str(run.folder.parent)
        is_edited = begun and opened.changed_since(begun.loading[1], outside=top)
        if not is_edited and (slurm.job() or unequal == {"task"}):
            return False, needs_answer
    is_drawn = unequal <= now.drawn(trace)
    return not is_drawn, is_drawn and needs_answer


def is_rounding(run: Run, now: Present, unequal: Collection[str]) -> bool:
    """Return whether the unequal parts of a run were only rounded differently."""
    begun = origin.read(run.folder)
    if not (begun and now.has_data_of(begun) and isinstance(now.trace, Trace)):
        return False
    if any(x.coarse == now.trace.coarse for x in sources.traces(run)):
        return True
    # Rounding in float32 shows in every digest, so it needs another CPU or threads.
    in_float64 = now.precision["jax_enable_x64"] == "True"
    is_close = _fingerprint.are_equal(
        begun.data, now.fingerprint, in_float64=in_float64
    )
    if {*unequal} != {"data"} or not is_close:
        return False
    if tuple(begun.data) == now.fingerprint:  # an edit, unless it is back on its CPU
        return any(x.data == now.trace.data for x in sources.traces(run))
    first = integrity.glance(run.folder / "environment.json")
    limits = machine.thread_limits()  # a stored run may lack them
    has_other_threads = first.get("thread_limits", limits) != limits
    return has_other_threads or first.get("processor") != machine.processor()
