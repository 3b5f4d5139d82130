"""The registry of algorithms: the decorator ``@algorithm(...)`` adds a function."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple, TypeVar, cast, get_args

import optax

from bagua_jax import _docstrings, _guard, traffic
from bagua_jax._internal import arguments, in_optax
from bagua_jax._internal.facts import Facts
from bagua_jax._internal.in_optax import own_momentum as _own_momentum
from bagua_jax.traffic import Sends

__all__ = [
    "REGISTRY",
    "Contract",
    "Entry",
    "Example",
    "Facts",
    "Family",
    "Late",
    "Placement",
    "Sampling",
    "algorithm",
]

Placement = Literal["gradient", "weight", "optimizer", "local optimizer"]
"""The place of a transform in a chain: before, after or instead of the optimizer.

The parameters of an ``"optimizer"`` are equal on all workers. With ``"weight"`` and
``"local optimizer"`` each worker has its own.
"""

Family = Literal["mean", "gossip", "local steps"]
"""How workers communicate: a mean over all of them on every step, exchanges with
neighbours, or exchanges on some steps only."""


class Late(NamedTuple):
    """How long an exchange (one round of communication) may take before a step waits.

    Attributes:
        period: steps between exchanges.
        steps: steps of compute between the start of an exchange and the first use of
            its result.
        inside: whether this delay is also allowed for the traffic inside a node.
    """

    period: float
    steps: int
    inside: bool = True

    def exposed(self, exchange: float, step: float) -> float:
        r"""Predict a step's waiting time: :math:`\max(0, k - s w / P)`.

        Here s is ``self.steps``, and P is ``self.period``.

        Args:
            exchange: k, the mean seconds of communication per step.
            step: w, the seconds of a step without communication.

        Example:
            >>> Late(period=8, steps=4).exposed(exchange=0.5, step=0.5)
            0.25
        """
        return max(0.0, exchange - self.steps * step / self.period)


class Sampling(NamedTuple):
    """What an algorithm's state means if only some workers take part in a round.

    The algorithm runs on the round's workers alone, and must leave their models equal.
    Each worker keeps the worker-local fields of the state until its next round, except
    for those that are named here. See docs/federated_reference.md. A client's fields
    have the same first value on all clients.

    A run checks after each round that the model and the server's fields are equal on
    all clients. It skips 16-bit parameters, because each client rounds them. It also
    skips fields that do not affect the model, unless the method records numbers.

    No link counts a field that never changes, a field that is the model itself, or a
    mean that reaches only ``client.record``.

    Attributes:
        server: fields that are equal on all workers, and pass from round to round.
        means: fields that hold the mean of another field over all workers, as
            ``{"mean_tracker": "tracker"}``. After a round they include the absent ones.
            They need not be in ``server`` too. The other field counts in the uplink,
            unless the step itself updates the mean from its messages.
        unless: arguments of the algorithm that rule out sampling if they are set.
        personal: whether each worker keeps its whole model, so that the models need not
            become equal. A run then scores the workers' own models, also without a
            server.
    """

    server: tuple[str, ...] = ()
    means: Mapping[str, str] = {}
    unless: tuple[str, ...] = ()
    personal: bool = False


def _by_staleness(
    options: Mapping[str, Any], round_steps: str | Callable[..., float] = "local_steps"
) -> Late | None:
    if not options.get("staleness"):
        return None
    if callable(round_steps):
        return Late(round_steps(options), options["staleness"])
    return Late(options.get(round_steps, 1), options["staleness"])


_Options = Mapping[str, Any]
_Supplied = Literal["learning_rate", "schedule", "matrices"]


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Declared:
    """What :func:`algorithm` tells the runner, and users need not read."""

    sampling: Sampling | None = None
    round_steps: str | Callable[[_Options], float] = "local_steps"
    takes: tuple[_Supplied, ...] = ()
    schedule_lengths: Callable[[_Options, int], Mapping[str, int]] | None = None
    scaled_by_rate: tuple[str, ...] = ()
    check: Callable[[_Options, _Options], None] | None = None
    overlaps: bool = False
    has_outer_model: bool = True
    wait: Mapping[str, int] | None = None
    _corrects: Callable[..., optax.Updates] | None = None
    _averages_a_part: bool = False
    _rate_is_last: bool = False
    _replaces: Mapping[str, tuple[str, ...]] | None = None


class Example(NamedTuple):
    """A configuration of an algorithm that the documentation shows.

    Attributes:
        options: its arguments, as a config file writes them.
        known_as: its name in the literature, if that is not the algorithm's.
        peers: other software that implements it. Software that implements only a part
            of it is in brackets.
        invariant: a property that holds on every step, up to rounding.
    """

    options: Mapping[str, Any] = {}
    known_as: str = ""
    peers: str = ""
    invariant: str = ""


class Contract(NamedTuple):
    """A configuration of an algorithm that tests run on a small problem.

    Attributes:
        options: keyword arguments of the factory.
        floor: largest distance to the optimum after training. A value above 1 bounds
            the spread of the workers; their mean is closer to the optimum.
        sends: (n, sizes of buckets) -> bytes and messages that a worker sends per step.
        plain: options that switch compression and outer optimizers off. With these
            options, a single worker behaves like its inner optimizer. ``None`` if there
            are no such options.
    """

    options: Mapping[str, Any] = {}
    floor: float = 0.0
    sends: Sends = traffic.allreduce()
    plain: Mapping[str, Any] | None = {}


@dataclasses.dataclass(frozen=True)
class Entry:
    """The registry entry of an algorithm, used by configs and ``bagua-jax list``.

    :func:`algorithm` creates entries. To create one directly, two arguments are
    enough::

        entry = Entry(my_algorithm, "gradient")

    Attributes:
        factory: takes the keyword ``axis_name`` and returns an optax transform.
        placement: place of the transform in a chain.
        family: how workers communicate.
        late: a function that takes a mapping with all arguments of the factory, and
            returns how long an exchange may take. It returns ``None`` if the result is
            needed in the same step.
        by_leaf: whether the update depends on leaf boundaries, as a norm or a
            product of matrices does. Other algorithms may get buckets instead of leaves
            (:func:`bagua_jax.flattened`).
    """

    factory: Callable[..., optax.GradientTransformationExtraArgs]
    placement: Placement
    family: Family = "mean"
    late: Callable[[Mapping[str, Any]], Late | None] = _by_staleness
    by_leaf: bool = False
    _declared: _Declared = dataclasses.field(
        default=_Declared(), kw_only=True, repr=False, compare=False
    )

    def __post_init__(self):
        wrapped = getattr(self.factory, "_entry", None)  # of an `@algorithm` function
        if wrapped and self._declared is Entry._declared:
            object.__setattr__(self, "_declared", wrapped._declared)

    @property
    def is_optimizer(self) -> bool:
        """Whether it needs no other optimizer."""
        return self.placement.endswith("optimizer") and not self._takes_optimizer

    @property
    def _takes_optimizer(self) -> bool:
        """Whether its argument ``optimizer`` replaces an optimizer in its chain."""
        return self._declared._corrects is not None

    @property
    def own_params(self) -> bool:
        """Whether each worker has its own parameters (typed as varying)."""
        return self.placement in ("weight", "local optimizer")

    @property
    def sampling(self) -> Sampling | None:
        """Its state if workers are sampled; ``None`` if it is not defined then."""
        return self._declared.sampling

    @property
    def summary(self) -> str:
        """The first line of the factory's docstring."""
        return (self.factory.__doc__ or "").strip().partition("\n")[0]


REGISTRY: dict[str, Entry] = {}
"""Every algorithm by name, once ``bagua_jax.algorithms`` is imported."""

Factory = TypeVar("Factory", bound=Callable[..., optax.GradientTransformationExtraArgs])


def algorithm(
    placement: Placement,
    family: Family = "mean",
    *,
    late: Callable[[Mapping[str, Any]], Late] | None = None,
    by_leaf: bool = False,
    sampling: Sampling | None = None,
    takes_updates: bool = False,
    round_steps: str | Callable[[_Options], float] = "local_steps",
    takes: tuple[_Supplied, ...] = (),
    schedule_lengths: Callable[[_Options, int], Mapping[str, int]] | None = None,
    scaled_by_rate: tuple[str, ...] = (),
    check: Callable[[_Options, _Options], None] | None = None,
    own_momentum: str | None = None,
    overlaps: bool = False,
    has_outer_model: bool = True,
    wait: Mapping[str, int] | None = None,
    corrects: Callable[..., optax.Updates] | None = None,
    _averages_a_part: bool = False,
    _rate_is_last: bool = False,
    _replaces: Mapping[str, tuple[str, ...]] | None = None,
) -> Callable[[Factory], Factory]:
    """Add the decorated function to :data:`REGISTRY`.

    Algorithms of this library are registered under their function name. All others are
    registered as ``module:name``, which is how a config refers to them.

    Args:
        placement: place of the transform in a chain.
        family: how workers communicate.
        late: takes all arguments of the function, and returns how long an exchange may
            take; zero steps if the same step needs its result. The default reads
            ``staleness`` and ``round_steps``.
        by_leaf: whether the update depends on leaf boundaries; see :class:`Entry`.
        sampling: allows ``participation`` in a config; see :class:`Sampling`.
        takes_updates: whether an algorithm on gradients may also follow the optimizer.
        round_steps: the argument that holds the steps of a round; without it a round
            is one step. Or a function of all arguments that returns their mean number.
        takes: arguments that a config supplies. ``"learning_rate"`` defaults to the
            optimizer's. ``"schedule"`` is the optimizer's schedule, or ``None`` at a
            constant rate. ``"matrices"`` is a mask of the task's matrices.
        schedule_lengths: takes all arguments and the steps of a run. Returns, by
            argument, how often a schedule in it advances. By default that is once in a
            step; in ``outer_optimizer``, once in a round after ``warmup_steps``.
        scaled_by_rate: fields of the state that are proportional to a constant learning
            rate. ``resume_from`` converts them if the rate changes.
        check: takes all arguments, and the optimizer's as a config writes them. It
            warns, or raises ``ValueError``, if the two do not fit.
        own_momentum: the argument that holds a momentum which replaces the optimizer's.
            One of the two must be 0. If no chain shows the optimizer, the caller must
            pass this argument.
        overlaps: whether later steps run during a ``late`` exchange with
            ``background=True``. Only predicted times depend on it.
        has_outer_model: in the family ``"local steps"``, whether the state's copy of
            the model, if it has one, is the model of the method. A run then scores that
            copy, and otherwise the mean of the workers' models.
        wait: the default of ``wait`` in a config with ``step_seconds``, such as
            ``{"first": 10}``; see docs/asynchrony.md.
        corrects: for a method of ``weights.transform_around``, whose argument
            ``optimizer`` a config supplies. It takes all arguments, a gradient, the
            state and the parameters, and returns the gradient for the optimizer.
        _averages_a_part: private. Whether each step averages only a part of the model,
            even inside a node.
        _rate_is_last: private. Whether its ``learning_rate`` only multiplies a computed
            direction, and so gives the same bits as an input of the program.
        _replaces: private. For an argument, the others that have no effect if it is
            set. Tables of results leave their values out.

    Returns:
        A decorator, which must be above all other decorators. The transforms of the
        decorated function refuse the wrong place in a chain, and pass a tree without
        elements through.
        Docstrings of this library get the lines that most algorithms share, from
        ``bagua_jax/_docstrings.py``.

    Raises:
        ValueError: if there is no such placement, family or supplied argument.

    Example:
        >>> @algorithm("gradient")
        ... def my_mean(*, axis_name):
        ...     "Average gradients."
        >>> REGISTRY.pop(f"{__name__}:my_mean").summary
        'Average gradients.'
    """
    arguments.require_choice("algorithm", "placement", placement, get_args(Placement))
    arguments.require_choice("algorithm", "family", family, get_args(Family))
    arguments.require(
        not isinstance(takes, str), "algorithm: takes must be a tuple", takes
    )
    for name in takes:
        arguments.require_choice("algorithm", "takes", name, get_args(_Supplied))

    def late_or_none(options: Mapping[str, Any]) -> Late | None:
        found = late(options) if late else _by_staleness(options, round_steps)
        return found if found and found.steps else None

    def check_config(options: _Options, optimizer: _Options) -> None:
        if check:
            check(options, optimizer)
        if own_momentum:
            _own_momentum.check_config(own_momentum, options, optimizer)

    def register(factory: Factory) -> Factory:
        guard = _guard.for_placement
        fitted = in_optax.fitted(factory, placement, takes_updates, own_momentum, guard)
        factory = cast(Factory, fitted)
        entry = Entry(factory, placement, family, late=late_or_none, by_leaf=by_leaf)
        declared = _Declared(
            sampling=entry.sampling if sampling is None else sampling,
            round_steps=round_steps,
            takes=takes,
            schedule_lengths=schedule_lengths,
            scaled_by_rate=scaled_by_rate,
            check=check_config if own_momentum else check,
            overlaps=overlaps,
            has_outer_model=has_outer_model,
            wait=wait,
            _corrects=corrects,
            _averages_a_part=_averages_a_part,
            _rate_is_last=_rate_is_last,
            _replaces=_replaces,
        )
        entry = dataclasses.replace(entry, _declared=declared)
        vars(factory)["_entry"] = entry  # a later function may take its name
        module, name = factory.__module__, factory.__name__
        if module.startswith("bagua_jax.algorithms."):
            _docstrings.complete(factory, placement)
            REGISTRY[name] = entry
        else:
            REGISTRY[f"{module}:{name}"] = entry
        return factory

    return register
