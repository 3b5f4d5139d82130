"""An experiment, its runs, and the identity of a run."""

import copy
import dataclasses
import functools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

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

LENGTHS = "steps", "epochs", "rounds", "seconds"
"""The fields that can give the length of a run."""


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
        common = {f.name: getattr(self, f.name) for f in dataclasses.fields(Conditions)}
        algorithm = dataclasses.replace(algorithm, optimizer=None)
        common["steps"] = int(self.steps)
        if isinstance(self.eval_every, Default):
            in_seconds = self.seconds and self.seconds / _EVALUATIONS
            common["eval_every"] = in_seconds or int(self.eval_every)
        if self.rounds:  # as configs are stored; see `_rounds.in_steps`
            each = algorithm.arguments.get("local_steps") or 1
            common["steps"] = self.rounds * each
        return Run(**common, algorithm=algorithm, optimizer=optimizer)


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
        bit-identical metrics.
        """
        algorithm = algorithm_to_dict(self.algorithm)
        del algorithm["label"]
        chosen, always = {}, {}
        for f in dataclasses.fields(Conditions):
            value, identifies = getattr(self, f.name), f.metadata["identifies"]
            if identifies is True:
                always[f.name] = value
            elif identifies and value != f.default:
                chosen[f.name] = value
        if self.seconds:  # the steps follow from them, and from the seed
            del always["steps"]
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
