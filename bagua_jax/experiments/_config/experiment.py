"""An experiment, its runs, and the identity of a run."""

import copy
import dataclasses
import functools
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, cast

from tyro.conf import Suppress
from tyro.constructors import PrimitiveConstructorSpec

from bagua_jax._internal.old_versions.runs.names import folder_name, hashed, key_of
from bagua_jax.experiments._config.conditions import Conditions
from bagua_jax.experiments._config.fields import Default
from bagua_jax.experiments._config.methods import (
    AlgorithmConfig,
    OptimizerConfig,
    algorithm_to_dict,
    optimizer_to_dict,
    parse_algorithms,
)
from bagua_jax.experiments._config.timeline import Timeline
from bagua_jax.experiments._config.types import check_value
from bagua_jax.experiments._config.waiting import Buffer
from bagua_jax.experiments.config.messages import (
    ConfigError,
    quote,
)

_MAX_ALGORITHMS = 100
_EVALUATIONS = 50  # in a run of so many seconds, by default
_LEAST_EVALUATIONS = 10  # in any other run, by default
_SPLITS = 1, 2, 5, 10, 25, 50  # of the default interval, whose steps stay evaluated

LENGTHS = "steps", "epochs", "tokens", "rounds", "seconds"
"""The fields that can give the length of a run."""
BATCHES = "batch_size", "global_batch_size"
"""The fields that can give the size of a batch."""


@dataclass(frozen=True)
class ExperimentConfig(Conditions):
    """An experiment: a task, its workers, and the algorithms to compare.

    Attributes:
        algorithms: Algorithms to compare, one run each: labels of the config, names
            from `bagua-jax list algorithms`, or a YAML list with arguments.
        optimizer: Optimizer for all algorithms that do not include one.
        claims: Comparisons that the results of ``run`` must satisfy, such
            as ``topk.eval/loss < 0.1``.
        sweep: Values that `bagua-jax sweep` varies, by field, such as ``{seed: 0..4}``.
    """

    algorithms: Annotated[
        tuple[AlgorithmConfig, ...],
        PrimitiveConstructorSpec(
            nargs=1,
            metavar="NAME,NAME,...",
            instance_from_str=lambda words: parse_algorithms(words[0]),
            is_instance=lambda value: isinstance(value, tuple),
            str_from_instance=lambda value: [",".join(a.label for a in value)],
        ),
    ] = field(kw_only=True)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    claims: Suppress[tuple[str, ...]] = ()
    sweep: Suppress[Mapping[str, Any]] = field(default_factory=dict)

    def __post_init__(self):
        super().__post_init__()
        if len(given := lengths(self)) > 1:
            raise ConfigError(
                f"{given[1]}: is the length of the run, and so is {given[0]}. Remove "
                "one of the two."
            )
        self._divide_the_batch()
        self._check_the_sweep()
        if not self.algorithms:
            raise ConfigError(
                "algorithms: must list at least one algorithm, got none. "
                "`bagua-jax list algorithms` shows them."
            )
        if len(self.algorithms) > _MAX_ALGORITHMS:
            raise ConfigError(
                f"algorithms: may list at most {_MAX_ALGORITHMS}, got "
                f"{len(self.algorithms)}. Split them into several experiments."
            )
        labels = [a.label for a in self.algorithms]
        for label in labels:
            if labels.count(label) > 1:
                raise ConfigError(
                    f"algorithms: {labels.count(label)} entries have the label "
                    f"{quote(label)}; give each its own label."
                )

    def _check_the_sweep(self) -> None:
        if self.sweep is None:  # a section of YAML without lines
            vars(self)["sweep"] = {}
        is_mapping = isinstance(self.sweep, Mapping)
        if not is_mapping or not all(isinstance(path, str) for path in self.sweep):
            raise ConfigError(
                "sweep: must be a mapping from fields to values, such as {seed: 0..4}; "
                f"got {quote(self.sweep)}."
            )

    def _divide_the_batch(self) -> None:
        """Derive ``batch_size`` as a default, so that other workers derive it again."""
        is_written = not isinstance(self.batch_size, Default)
        if self.global_batch_size is None:
            if not is_written:
                vars(self)["batch_size"] = Conditions.batch_size
            return
        if is_written:
            raise ConfigError(
                "global_batch_size: is the size of a step, and so is batch_size. "
                "Remove one of the two."
            )
        if self.local_epochs:
            raise ConfigError(
                "global_batch_size: with local_epochs the clients take different "
                "numbers of steps, so there is no common step. Use batch_size."
            )
        if self.step_seconds is not None:
            raise ConfigError(
                "global_batch_size: step_seconds is the time of a batch of any size, "
                "so smaller shares would take as long. Use batch_size."
            )
        share = self.global_batch_size // (self.taking * self.accumulate)
        vars(self)["batch_size"] = Default(max(1, share))

    def _require_equal_shares(self) -> None:
        """Refuse a global batch only for a run; a sweep may replace these workers."""
        batches = self.taking * self.accumulate
        if not self.global_batch_size or self.global_batch_size % batches == 0:
            return
        who = f"{self.taking:,} workers" + " of a round" * self.is_sampled
        if self.accumulate > 1:
            who += f" with {self.accumulate:,} batches each"
        below = self.global_batch_size // batches * batches
        sizes = " or ".join(str(x) for x in (below, below + batches) if x)
        raise ConfigError(
            f"global_batch_size: {who} cannot share {self.global_batch_size:,} samples "
            f"equally. Use a multiple of {batches:,}, such as {sizes}."
        )

    def _optimizer_of(self, algorithm: AlgorithmConfig) -> OptimizerConfig:
        """Return an entry's optimizer, completed by that of this config."""
        own = algorithm.optimizer
        if own is None or own._written is None:
            return own or self.optimizer
        shared = optimizer_to_dict(self.optimizer)
        inherited = {key: x for key, x in shared.items() if own._inherits(key)}
        fields = inherited | optimizer_to_dict(own)
        return check_value(fields, OptimizerConfig, "optimizer")

    def run(self, algorithm: AlgorithmConfig, optimizer: OptimizerConfig) -> "Run":
        """Make the run of one algorithm whose arguments are all given."""
        self._require_equal_shares()
        common = {f.name: getattr(self, f.name) for f in dataclasses.fields(Conditions)}
        algorithm = dataclasses.replace(algorithm, optimizer=None)
        common["steps"] = int(self.steps)
        common["batch_size"] = _plain(self.batch_size)
        if self.seconds and isinstance(self.eval_every, Default):
            common["eval_every"] = self.seconds / _EVALUATIONS
        if self.rounds:  # as configs are stored; see `_rounds.in_steps`
            each = algorithm.arguments.get("local_steps") or 1
            common["steps"] = self.rounds * each
        return Run(**common, algorithm=algorithm, optimizer=optimizer)


def _plain(value: Any) -> Any:
    return int(value) if isinstance(value, Default) else value


def with_batches_unset(
    config: ExperimentConfig, names: Collection[str]
) -> ExperimentConfig:
    """Make room for fields, if one of them replaces the config's size of a batch."""
    if {*names}.isdisjoint(BATCHES):
        return config
    unset = {name: getattr(Conditions, name) for name in BATCHES}
    return dataclasses.replace(config, **unset)


def lengths(config: Conditions) -> list[str]:
    """Return those of :data:`LENGTHS` that the user has set."""
    return [x for x in LENGTHS if not isinstance(getattr(config, x), Default | None)]


@dataclass(frozen=True)
class Run(Conditions):
    """One run of an experiment, with every argument of its algorithm.

    :func:`bagua_jax.experiments._setup.catalog.resolve` makes the runs of a config.

    Attributes:
        algorithm: The algorithm, with all arguments.
        optimizer: Optimizer of the run, unless the algorithm includes one.
    """

    algorithm: AlgorithmConfig = field(kw_only=True)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    # From ``_costs.clock.timed``. Before that, ``seconds`` leave the steps unknown.
    _timeline: Timeline | None = field(
        default=None, kw_only=True, repr=False, compare=False
    )
    # Of a stored run that keeps earlier defaults, the run that its config starts today.
    _asked: "Run | None" = field(default=None, kw_only=True, repr=False, compare=False)
    # Of a result of ``experiments.run``, the objects that its names stand for.
    _objects = cast(Mapping[str, object], {})

    @property
    def label(self) -> str:
        """Name in tables, figures and folders."""
        return self.algorithm.label

    @property
    def algorithms(self) -> tuple[AlgorithmConfig, ...]:
        """The algorithm, in the same form as in :class:`ExperimentConfig`."""
        return (self.algorithm,)

    @property
    def _buffer(self) -> Buffer | None:
        """The rule of a server that does not wait for all."""
        wait = self.algorithm._wait
        return wait if isinstance(wait, Buffer) else None

    @property
    def _has_late_clients(self) -> bool:
        """Whether an update may use a job that began before the last update."""
        return bool(
            self._buffer and self._buffer.max_staleness != 0 and self.is_sampled
        )

    @property
    def taking(self) -> int:
        """Number of workers whose messages a round uses."""
        return self._buffer.first if self._buffer else super().taking

    @property
    def _needs_server(self) -> bool:
        return bool(self._buffer) or super()._needs_server

    @property
    def _eval_interval(self) -> float:
        """``eval_every``; by default a part of it, if the run is short.

        An evaluation changes nothing of the training, so further ones between the
        multiples of ``eval_every`` leave the identity of the run as it is.
        """
        if not isinstance(self.eval_every, Default):
            return self.eval_every
        longest = (self.rounds or self.steps) // _LEAST_EVALUATIONS
        if self.eval_every <= longest:
            return self.eval_every
        parts = (round(self.eval_every / x) for x in _SPLITS)
        fitting = [x for x in parts if 1 <= x <= longest] or [1]
        period = self.algorithm.arguments.get("local_steps")
        if not self.rounds and isinstance(period, int) and period > 0:
            fitting = [x for x in fitting if x % period == 0] or fitting
        return max(fitting)

    def _next_due(self, step: int, interval: float) -> int:
        """Return the first later step for ``eval_every`` or ``checkpoint_every``."""
        if self.seconds and self._timeline:
            return self._timeline.next_due(step, interval)
        every = self._in_steps(interval)
        return step + every - step % every

    def _in_steps(self, interval: float) -> int:
        """Convert ``eval_every`` or ``checkpoint_every``, which may count rounds."""
        return int(interval) * (self.steps // self.rounds if self.rounds else 1)

    @functools.cached_property
    def identity(self) -> dict[str, Any]:
        """The settings that determine the results of the run.

        Names, the output folder, the number of processes and the interval of
        checkpoints are left out. On one machine, two runs with equal identity have
        bit-identical metrics on the steps that both evaluate.
        """
        algorithm = algorithm_to_dict(self.algorithm)
        del algorithm["label"]
        chosen, always = {}, {}
        for f in dataclasses.fields(Conditions):
            value, identifies = _plain(getattr(self, f.name)), f.metadata["identifies"]
            if identifies is True:
                always[f.name] = value
            elif identifies and value != f.default:
                chosen[f.name] = value
        if self.seconds:  # the steps follow from them, and from the seed
            del always["steps"]
        if self.global_batch_size:  # a sweep over workers then varies only them
            del always["batch_size"]
        if self.on_nan == "drop":  # a run that has stopped may continue with it
            del chosen["on_nan"]
        optimizer = optimizer_to_dict(self.optimizer)
        return chosen | always | {"optimizer": optimizer, "algorithm": algorithm}

    @functools.cached_property
    def key(self) -> str:
        """Name of the run in its records: the hash of its identity.

        A stored run keeps its key, even if a later version computes another hash: see
        :func:`bagua_jax.experiments._store.folders.find`.
        """
        return key_of(hashed(self.identity))

    @functools.cached_property
    def folder(self) -> Path:
        """Folder of the run: ``<output>/<experiment>/<label>-<hash>-s<seed>``.

        The hash does not include the seed, so runs that differ only in their seed sort
        together.
        """
        name = folder_name(self.label, hashed(self.identity))
        return Path(self.output) / self.experiment / name

    def stored_in(self, folder: Path, key: str) -> "Run":
        """Return a copy of the run with the folder and key that it has on disk."""
        run = copy.copy(self)
        vars(run).update(folder=folder, key=key)  # replaces the computed properties
        return run

    def _with_objects(self, objects: Mapping[str, object]) -> "Run":
        """Return a copy that holds the objects of :mod:`.given_objects`."""
        run = copy.copy(self)
        vars(run).update(_objects=objects)
        return run


def select(
    config: ExperimentConfig, wanted: Iterable[AlgorithmConfig]
) -> tuple[AlgorithmConfig, ...]:
    """Find algorithms in a config by label, or by name.

    Args:
        config: an experiment that lists algorithms with their arguments.
        wanted: the selection. Entries with arguments, and names that the config does
            not list, are returned unchanged.
    """
    chosen = []
    for algorithm in wanted:
        is_name = algorithm == AlgorithmConfig(algorithm.name)
        by_label = [a for a in config.algorithms if a.label == algorithm.name]
        by_name = [a for a in config.algorithms if a.name == algorithm.name]
        chosen += (is_name and (by_label or by_name)) or [algorithm]
    return tuple(chosen)
