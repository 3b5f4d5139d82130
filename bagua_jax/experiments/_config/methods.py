"""The algorithms and optimizers of a config. Docstrings are also the help of flags."""

import dataclasses
import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, cast

from tyro.conf import Suppress
from tyro.constructors import PrimitiveConstructorSpec

from bagua_jax.experiments._config import waiting
from bagua_jax.experiments._config.fields import (
    MAX_FLOAT,
    POSITIVE,
    ranges,
    require_file_name,
    require_ranges,
    setting,
)
from bagua_jax.experiments._config.mistakes import together
from bagua_jax.experiments._config.strict_yaml import (
    nested,
    read_call_text,
    read_yaml,
    split_at_commas,
)
from bagua_jax.experiments._config.types import check_value, parse_dataclass
from bagua_jax.experiments.config.messages import (
    ConfigError,
    quote,
)

_DECAY = 0, math.nextafter(1, 0)

Rate = float | str | Mapping[str, Any]
"""A number, or a schedule such as ``cosine(0.1, warmup_steps=100)``."""


@dataclass(frozen=True)
class OptimizerConfig:
    """An optimizer. Fields that are None use the default of optax.

    In YAML further arguments are written like fields: ``{name: muon, ns_steps: 3}``.

    Attributes:
        name: An optimizer of optax or optax.contrib, such as sgd, adamw, lion or muon;
            or a custom package.module:function that returns an optax transform.
        learning_rate: A number, or a schedule over the steps of the run: cosine(0.1,
            warmup_steps=100), linear(0.1), wsd(0.1), step_decay(0.1), or one of optax,
            such as optax:exponential_decay. `bagua-jax list schedules` shows them. A
            number may be a formula of the problem's L, mu and L_max, such as 1/L.
        momentum: Momentum of sgd-type optimizers, from 0 to 1.
        nesterov: Whether sgd- and adam-type optimizers use Nesterov momentum.
        b1: Decay rate of the first moment in adam-type optimizers.
        b2: Decay rate of the second moment in adam-type optimizers.
        eps: Constant that adam-type optimizers add to the root of the second moment.
        weight_decay: For sgd, PyTorch's coupled (L2) decay, which is added to the
            gradient. For adamw and others, optax's decoupled decay.
        arguments: Further arguments of the function. An argument whose name ends
            with "mask" selects the leaves that decay: ``matrices`` selects every leaf
            with two or more dimensions.
    """

    name: str = "sgd"
    learning_rate: Annotated[
        Rate,
        PrimitiveConstructorSpec(
            nargs=1,
            metavar="NUMBER|SCHEDULE",
            instance_from_str=lambda words: read_yaml(words[0], "learning_rate"),
            is_instance=lambda value: isinstance(value, int | float | str | Mapping),
            str_from_instance=lambda value: [str(value)],
        ),
    ] = setting(0.1, POSITIVE, identifies=True)
    momentum: float | None = setting(None, (0, 1), identifies="if set")
    nesterov: bool | None = None
    b1: float | None = setting(None, _DECAY, identifies="if set")
    b2: float | None = setting(None, _DECAY, identifies="if set")
    eps: float | None = setting(None, (0, MAX_FLOAT), identifies="if set")
    weight_decay: float | None = setting(None, (0, MAX_FLOAT), identifies="if set")
    arguments: Suppress[Mapping[str, Any]] = field(default_factory=dict)
    # The keys that an entry of `algorithms` has written, if it lacks name or rate.
    _written = cast(frozenset[str] | None, None)

    def __post_init__(self):
        limits = ranges(OptimizerConfig)
        if isinstance(self.learning_rate, int | float):
            rate = check_value(self.learning_rate, float, "optimizer.learning_rate")
            object.__setattr__(self, "learning_rate", rate)
        elif isinstance(self.learning_rate, list):
            raise ConfigError(
                "optimizer.learning_rate: must be a number or a schedule, got "
                f"{quote(self.learning_rate)}. To try several, write "
                "`sweep: {optimizer.learning_rate: [...]}`."
            )
        else:
            del limits["learning_rate"]
        require_ranges(self, limits, "optimizer.")

    @staticmethod
    def _from_text(optimizer: Any) -> Any:
        """Read an optimizer that is written as a name or a call.

        >>> OptimizerConfig._from_text("adamw(0.01, b1=0.8)")
        {'name': 'adamw', 'learning_rate': 0.01, 'b1': 0.8}
        """
        call = read_call_text(optimizer) if isinstance(optimizer, str) else None
        if call is None or 1 in call.arguments:
            return optimizer
        fields = call.as_mapping()
        return {"learning_rate" if key == 0 else key: x for key, x in fields.items()}

    def _inherits(self, key: str) -> bool:
        """Return whether an entry's optimizer takes a field from the experiment's."""
        if self._written is None or key in self._written:
            return False
        return key == "learning_rate" or "name" not in self._written

    def given(self) -> dict[str, Any]:
        """Return all arguments that are set, except the learning rate."""
        named = (f.name for f in dataclasses.fields(self)[2:-1])
        own = {name: getattr(self, name) for name in named}
        own = {name: value for name, value in own.items() if value is not None}
        return own | dict(self.arguments)


def without_former(
    now: OptimizerConfig, before: OptimizerConfig, given: Collection[str] = ()
) -> OptimizerConfig:
    """Drop the config's optimizer arguments if a flag selects a different optimizer.

    The fields in ``given`` were set by flags, and stay.

    Example:
        >>> sgd = OptimizerConfig("sgd", momentum=0.9)
        >>> without_former(dataclasses.replace(sgd, name="lion"), sgd).momentum is None
        True
    """
    if now.name == before.name:
        return now
    former = {
        f.name: {} if f.name == "arguments" else None
        for f in dataclasses.fields(now)
        if f.name not in ("name", "learning_rate", *given)
        and getattr(now, f.name) == getattr(before, f.name)
    }
    return dataclasses.replace(now, **former)


@dataclass(frozen=True)
class AlgorithmConfig:
    """One algorithm of an experiment, which is one run.

    In YAML its arguments are written like fields:
    ``{name: bytegrad, error_feedback: worker, label: with-feedback}``.

    Attributes:
        name: An algorithm from `bagua-jax list algorithms`, or the package.module:name
            of your own function with ``@algorithm``.
        label: Name in tables, figures and folders. By default the algorithm's name
            without its module.
        optimizer: Without a name, it changes fields of the experiment's optimizer. With
            a name, it replaces that optimizer, and keeps only its learning rate.
        may_diverge: Whether the run ends as "diverged", rather than as a failure, if
            its loss is not finite or exceeds a million times the first one.
        arguments: Keyword arguments of the algorithm, without ``axis_name``. With
            `step_seconds` there is also `wait`, which says for whom an update waits,
            such as `{first: 5}` or `never`; see docs/asynchrony.md.
    """

    name: str
    label: str = ""
    optimizer: OptimizerConfig | None = None
    may_diverge: bool = False
    arguments: Mapping[str, Any] = field(default_factory=dict)
    _wait = cast(waiting.Wait, None)

    def __post_init__(self):
        module, _, name = self.name.rpartition(":")
        own = module.rpartition(".")[2] if name == "entry" else name
        object.__setattr__(self, "label", self.label or own)
        cure = "`bagua-jax compare --legend LABEL=NAME` shows any name in a figure."
        require_file_name("algorithms.label", self.label, cure)


@dataclass(frozen=True)
class WaitingAlgorithm(AlgorithmConfig):
    """The algorithm of a run whose ``wait`` is the clock's, and no own argument."""

    _wait: waiting.Wait = None


def parse_algorithms(raw: Any) -> tuple[AlgorithmConfig, ...]:
    """Read a list of algorithms: names, or mappings with name, label and arguments.

    Args:
        raw: a list, or the text of a flag: names separated by commas, or YAML.

    Raises:
        ConfigError: if it is something else.

    Example:
        >>> [a.name for a in parse_algorithms("bytegrad,qadam")]
        ['bytegrad', 'qadam']
        >>> parse_algorithms("[{name: qadam, warmup_steps: 9}]")[0].arguments
        {'warmup_steps': 9}
        >>> parse_algorithms("diloco(local_steps=8, outer_momentum=0.5)")[0].label
        'diloco-8-0.5'
    """
    if isinstance(raw, str):
        parts = [
            read_yaml(part, "algorithms") if part.startswith(("{", "[")) else part
            for part in map(str.strip, split_at_commas(raw))
        ]
        raw = [x for part in parts for x in (part if type(part) is list else [part])]
    if not isinstance(raw, list):
        raise ConfigError(
            f"algorithms: must be a list such as [bytegrad, qadam], got {quote(raw)}."
        )
    algorithms = []
    with together() as noted:
        for i, entry in enumerate(raw):
            with noted:
                algorithms.append(parse_algorithm(entry, f"algorithms[{i}]"))
    return tuple(algorithms)


def parse_algorithm(raw: Any, path: str) -> AlgorithmConfig:
    """Read a name, ``name(argument=value)``, or a mapping."""
    if isinstance(raw, dict):
        algorithm = parse_dataclass(AlgorithmConfig, raw, path + ".")
        written = OptimizerConfig._from_text(raw.get("optimizer"))
        if isinstance(written, dict) and {"name", "learning_rate"} - written.keys():
            vars(algorithm.optimizer)["_written"] = frozenset(written)
        return algorithm
    if not isinstance(raw, str):
        raise ConfigError(
            f"{path}: must be a name or a mapping with a name, got {quote(raw)}."
        )
    call = read_call_text(raw) if raw.rstrip().endswith(")") else None
    if call is None:
        return AlgorithmConfig(raw)
    algorithm = AlgorithmConfig(call.name)
    arguments = dict(call.arguments)
    if not all(isinstance(key, str) for key in arguments):
        raise ConfigError(
            f"{path}: arguments of an algorithm need their names, such as "
            f"bytegrad(error_feedback=both); got {quote(raw)}."
        )
    values = (re.sub(r"[^\w.+-]+", "-", str(x)).strip("-") for x in arguments.values())
    label = "-".join([algorithm.label, *values])
    return dataclasses.replace(algorithm, label=label, arguments=arguments)


def algorithm_to_dict(algorithm: AlgorithmConfig) -> dict[str, Any]:
    """Return an algorithm as a config file writes it."""
    entry: dict[str, Any] = {"name": algorithm.name, "label": algorithm.label}
    if algorithm.optimizer is not None:
        entry["optimizer"] = optimizer_to_dict(algorithm.optimizer)
    if algorithm.may_diverge:
        entry["may_diverge"] = True
    if algorithm._wait:
        entry["wait"] = waiting.write(algorithm._wait)
    return entry | nested(algorithm.arguments, ("name", "label"))


def optimizer_to_dict(optimizer: OptimizerConfig) -> dict[str, Any]:
    """Return an optimizer as a config file writes it."""
    own = {"name": optimizer.name, "learning_rate": optimizer.learning_rate}
    own |= nested(optimizer.given())
    if optimizer._written is None:
        return own
    return {key: own.get(key) for key in sorted(optimizer._written)}
