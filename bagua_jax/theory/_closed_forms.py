"""The closed forms: for some algorithms, a hand-written recursion of modes."""

import inspect
import itertools
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from bagua_jax import topologies
from bagua_jax._internal import arguments
from bagua_jax._internal.warning import warn
from bagua_jax.compressors import Compressor, compatibility, identity
from bagua_jax.theory import _by_name, _late_targets, mixing, modes, moments
from bagua_jax.theory.compression import EXACT, Message, message, payload_bytes
from bagua_jax.theory.problems import Quadratic
from bagua_jax.topologies import Topology

# The other closed forms assume that all workers start with one model.
_FROM_ANY_START = frozenset(
    "choco_sgd d2 decentralized deep_squeeze delayed_choco exact_diffusion "
    "gradient_tracking noloco stochastic_gradient_push".split()
)


class NoClosedFormError(Exception):
    """The case has no closed form, so its prediction must come from the code."""


class _Setting(NamedTuple):
    """The algorithm's name, the problem's size, and the momentum of SGD."""

    name: str
    n: int
    d: int
    momentum: float


class _Model(NamedTuple):
    """A theoretical model of an algorithm with its options."""

    make: Callable[[float, float], modes.Modes]  # (curvature, learning rate)
    bytes_per_step: float
    spectrum: mixing.Spectrum | None = None  # None: all workers average exactly


class Case(NamedTuple):
    """A theoretical model applied to a problem.

    ``parts`` has one entry (moments, start, targets) for each distinct curvature.
    """

    model: _Model
    parts: list[tuple[moments.ModeMoments, np.ndarray, np.ndarray]]
    sigma: float

    @property
    def rate(self) -> float:
        """The long-run factor by which a step multiplies the squared error."""
        return max(part.rate for part, *_ in self.parts)

    def floor(self) -> tuple[float, ...]:
        """Return the limits of the error, its consensus, the gap and the gradient."""
        if not all(part.stable for part, *_ in self.parts):
            return (math.inf,) * 4
        steady = [part.steady(offsets, self.sigma) for part, _, offsets in self.parts]
        return sum(e.total for e in steady), *self._summed(steady)[1:]

    def _summed(self, each: Sequence[moments.Energies]) -> tuple[float, ...]:
        """Return mean, consensus, gap and squared gradient norm of all parts."""
        gap = 0.0
        gradient = 0.0
        for (part, *_), energies in zip(self.parts, each, strict=True):
            gap += part.modes.curvature / 2 * energies.mean
            gradient += part.modes.curvature**2 * energies.mean
        return sum(e.mean for e in each), sum(e.consensus for e in each), gap, gradient

    def largest_learning_rate(self) -> float:
        """Search for the largest learning rate that is stable in mean square."""
        curvatures = [part.modes.curvature for part, *_ in self.parts]
        return moments.stable_learning_rate(self.model.make, curvatures)

    def path(self) -> Iterator[tuple[int, tuple[float, ...]]]:
        """Yield numbers of steps, each with the four results of :meth:`_summed`."""
        stride = self.parts[0][0].modes.steps
        paths = [part.energies(a, b, self.sigma) for part, a, b in self.parts]
        for k, each in enumerate(zip(*paths, strict=True)):
            yield k * stride, self._summed(each)

    def steps_to(self, target: float) -> float:
        """Return the steps until the error is at most the target."""
        parts = [(part.modes, start, offsets) for part, start, offsets in self.parts]
        stride, rate = parts[0][0].steps, self.rate
        can_jump = _late_targets.size(parts[0][0]) <= _late_targets.MAX_MOMENTS
        rounds = 1_000 if can_jump else 200_000
        for t, (mean, consensus, *_) in itertools.islice(self.path(), rounds):
            if mean + consensus <= target:
                return t
            has_settled = rate < 1 and rate**t < 1e-40 * min(target, 1)
            if has_settled or not mean + consensus < 1e100:
                return math.inf
        if can_jump:
            factor = rate**stride
            return stride * _late_targets.first_round(parts, self.sigma, target, factor)
        warn(
            f"predict: the target {target:g} is not reached in {rounds * stride:,} "
            "steps, and the state is too large to search further, so steps_to_target "
            "is NaN. If the floor is lower, estimate it from the rate."
        )
        return math.nan


def case(
    name: str,
    problem: Quadratic,
    options: dict[str, Any],
    learning_rate: float,
    momentum: float,
    start: Any,
) -> Case:
    """Apply the closed form of an algorithm, whose options are valid, to a problem.

    Raises:
        NoClosedFormError: if there is none for this case.
    """
    _require(name in COVERED and problem.equal_curvature and not np.ndim(problem.sigma))
    _require(_by_name.is_built_in(name))
    setting = _Setting(name, problem.n, problem.d, momentum)
    model = _make_model(setting, dict(options))
    spectrum = model.spectrum or mixing.spectrum(topologies.complete(problem.n))
    curvature = problem.curvature[0]
    offsets = spectrum.to_modes(problem.target)
    start = np.broadcast_to(np.asarray(start, float), offsets.shape)
    _require(name in _FROM_ANY_START or (start == start[0]).all())
    begin = spectrum.to_modes(start)
    parts = []
    for h in np.unique(curvature):
        part = moments.ModeMoments(model.make(float(h), learning_rate))
        parts.append((part, begin[:, curvature == h], offsets[:, curvature == h]))
    return Case(model, parts, problem.sigma)


def _make_model(setting: _Setting, options: dict[str, Any]) -> _Model:
    options.pop("seed", None)
    if options.get("memory") is None:  # the default, as a resolved config has it
        options.pop("memory", None)
    shared = options.keys() & {"bucket_bytes", "warmup_steps"}
    arguments.require_options(setting.name, **{k: options[k] for k in shared})
    _require(not options.pop("warmup_steps", 0))
    _require(options.pop("bucket_bytes", math.inf) >= 4 * setting.d)
    make = COVERED[setting.name]
    try:
        bound = inspect.signature(make).bind(setting, **options)
    except TypeError:  # an option, or the default of one, that the model lacks
        raise NoClosedFormError from None
    if setting.name == "delayed_gradients":  # staleness may be a number or a trace
        arguments.read_delays(options.get("staleness", 1))
    else:
        arguments.require_options(setting.name, **options)
    bound.apply_defaults()
    if (topology := bound.arguments.get("topology")) is not None:
        options["topology"] = topologies.resolve(topology, setting.n, setting.name)
        with warnings.catch_warnings(action="ignore"):  # as in `_message_model`
            _by_name.with_sgd(setting.name, options, 1.0)  # it refuses a wrong graph
    return make(setting, **options)


def _message_model(setting: _Setting, compressor: Compressor | None) -> Message:
    """Return the compressor's second moments; raise if the algorithm rejects it.

    Warnings that a compressor has no guarantee are hidden, because predictions are
    exact.
    """
    if compressor is not None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            check = compatibility.require_compressor(setting.name, compressor)
        check(setting.d)
    return _moments_of(compressor, setting.d)


def _moments_of(compressor: Compressor | None, d: int) -> Message:
    try:
        return message(compressor, d)
    except ValueError:
        raise NoClosedFormError from None


def _require(has_closed_form: Any) -> None:
    if not has_closed_form:
        raise NoClosedFormError


# --- shared parts ---------------------------------------------------------------------


def _allreduce_bytes(setting: _Setting, payload: float | None = None) -> float:
    """Return the bytes of a ring all-reduce, by default of float32 parameters."""
    payload = 4 * setting.d if payload is None else payload
    return 2 * (setting.n - 1) / setting.n * payload


def _averaging_model(
    setting: _Setting,
    make: Callable[..., modes.Modes],
    bytes_per_step: float,
    **options: Any,
) -> _Model:
    """Make the theoretical model of an algorithm that averages over all workers."""
    options |= _momentum_option(setting)
    return _Model(lambda h, gamma: make(setting.n, h, gamma, **options), bytes_per_step)


def _periodic_model(
    setting: _Setting, make: Callable[..., modes.Modes], local_steps: int, **options
) -> _Model:
    """Make the theoretical model of averaging once every ``local_steps`` steps."""
    _require(not setting.momentum)
    sent = _allreduce_bytes(setting) / local_steps
    return _averaging_model(setting, make, sent, local_steps=local_steps, **options)


def _momentum_option(setting: _Setting) -> dict[str, float]:
    """Return the momentum keyword, or {} if it is 0: some models do not accept it."""
    return {"momentum": setting.momentum} if setting.momentum else {}


def _resolve_graph(
    setting: _Setting, topology: str | Topology, sent: Message = EXACT
) -> tuple[Topology, mixing.Spectrum]:
    graph = topologies.resolve(topology, setting.n, setting.name)
    _require(graph.period == 1 and graph.doubly_stochastic)
    spectrum = mixing.spectrum(graph)
    _require(spectrum.even or not sent.variance)  # else compression errors mix modes
    return graph, spectrum


def _gossip_model(
    setting: _Setting,
    make: Callable[..., modes.Modes],
    topology: str | Topology,
    compressor: Compressor | None = None,
    **options: Any,
) -> _Model:
    """Make a model of gossip, with a message to each neighbour."""
    sent = _message_model(setting, compressor)
    graph, spectrum = _resolve_graph(setting, topology, sent)
    options |= _momentum_option(setting)
    if compressor is not None:
        options["message"] = sent
    payload = payload_bytes(compressor or identity(), setting.d)
    exact_mean = compressor is None and graph.name == "complete"
    return _Model(
        lambda h, gamma: make(spectrum.eigenvalues, h, gamma, **options),
        _allreduce_bytes(setting) if exact_mean else graph.messages * payload,
        spectrum,
    )


def _compressed_bytes(setting: _Setting, compressor: Compressor, plan: str) -> float:
    payload = payload_bytes(compressor, setting.d)
    if plan == "linear_sum":
        return _allreduce_bytes(setting, payload)
    return (setting.n - 1) * payload


# --- algorithms and their options -----------------------------------------------------


def _gradient_allreduce(setting: _Setting) -> _Model:
    return _averaging_model(
        setting, modes.gradient_allreduce, _allreduce_bytes(setting)
    )


def _compressed_mean(
    setting: _Setting,
    *,
    compressor: Compressor,
    plan: compatibility.Plan | None = None,
    error_feedback: compatibility.ErrorFeedback | Literal["auto"] = "auto",
    memory: Any = None,
    aggregator: Any = None,
    unsafe: bool = False,
) -> _Model:
    _require(memory is None)
    _require(aggregator is None)
    # Hide warnings that a compressor has no guarantee, because predictions are exact.
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        plan, error_feedback, check = compatibility.require_averaging(
            setting.name, compressor, plan, error_feedback, unsafe=unsafe
        )
    check(setting.d)
    sent = _moments_of(compressor, setting.d)
    _require(plan in ("all_gather", "linear_sum"))  # other plans compress sums again
    return _averaging_model(
        setting,
        modes.compressed_mean,
        _compressed_bytes(setting, compressor, plan),
        message=sent,
        error_feedback=error_feedback == "worker",
        common=plan == "linear_sum",
    )


def _gathered(error_feedback: compatibility.ErrorFeedback) -> Callable[..., _Model]:
    """Return the model builder for gradients that each worker compresses once."""

    def entry(
        setting: _Setting, *, compressor: Compressor, unsafe: bool = False
    ) -> _Model:
        return _compressed_mean(
            setting,
            compressor=compressor,
            plan="all_gather",
            error_feedback=error_feedback,
            unsafe=unsafe,
        )

    return entry


def _diana(
    setting: _Setting, *, compressor: Compressor, alpha: float | None = None
) -> _Model:
    return _difference_model(setting, modes.diana, compressor, alpha=alpha)


def _ef21(setting: _Setting, *, compressor: Compressor) -> _Model:
    return _difference_model(setting, modes.ef21, compressor)


def _ef21_sgdm(
    setting: _Setting, *, compressor: Compressor, momentum: float = 0.9
) -> _Model:
    return _difference_model(setting, modes.ef21_sgdm, compressor, averaging=momentum)


def _difference_model(setting, make, compressor, **options) -> _Model:
    options["message"] = _message_model(setting, compressor)
    options["common"] = compressor.facts._is_summed
    plan = "linear_sum" if compressor.facts._is_summed else "all_gather"
    return _averaging_model(
        setting, make, _compressed_bytes(setting, compressor, plan), **options
    )


def _delayed_gradients(setting: _Setting, *, staleness: Any = 1) -> _Model:
    _require(isinstance(staleness, int))
    sent = _allreduce_bytes(setting)
    return _averaging_model(setting, modes.delayed_gradients, sent, staleness=staleness)


def _decentralized(
    setting: _Setting,
    *,
    topology: str | Topology = "ring",
    local_steps: int = 1,
    combine: str = "before",
) -> _Model:
    _require(local_steps == 1)
    graph = topologies.resolve(topology, setting.n, setting.name)
    period = range(graph.period)
    if graph.period == 1 or not all(
        mixing.is_circulant(graph.mixing_matrix(t)) for t in period
    ):
        return _gossip_model(setting, modes.decentralized, graph, combine=combine)
    spectra = [mixing.spectrum(graph, t) for t in period]  # all in the Fourier basis

    def make(h, gamma):
        options: dict[str, Any] = {"combine": combine, "momentum": setting.momentum}
        return modes.in_sequence(
            [modes.decentralized(s.eigenvalues, h, gamma, **options) for s in spectra]
        )

    return _Model(make, graph.messages * 4 * setting.d, spectra[0])


def _stochastic_gradient_push(
    setting: _Setting, *, topology: str | Topology = "one_peer_exponential"
) -> _Model:
    model = _decentralized(setting, topology=topology, combine="after")
    graph = topologies.resolve(topology, setting.n, "predict")
    mass = (
        _allreduce_bytes(setting, 4) if graph.name == "complete" else 4 * graph.messages
    )
    return model._replace(bytes_per_step=model.bytes_per_step + mass)


def _exact_diffusion(setting: _Setting, *, topology: str | Topology = "ring") -> _Model:
    return _gossip_model(setting, modes.exact_diffusion, topology)


def _d2(setting: _Setting, *, topology: str | Topology) -> _Model:
    return _gossip_model(setting, modes.d2, topology)


def _gradient_tracking(
    setting: _Setting, *, topology: str | Topology = "ring"
) -> _Model:
    _require(not setting.momentum)
    model = _gossip_model(setting, modes.gradient_tracking, topology)
    return model._replace(bytes_per_step=2 * model.bytes_per_step)


def _low_precision_decentralized(
    setting: _Setting,
    *,
    compressor: Compressor,
    topology: str | Topology = "ring",
    local_steps: int = 1,
) -> _Model:
    _require(local_steps == 1)
    return _gossip_model(
        setting, modes.low_precision_decentralized, topology, compressor
    )


def _consensus_factory(make: Callable[..., modes.Modes]) -> Callable[..., _Model]:
    """Return the model builder for compressed gossip with a consensus step."""

    def entry(
        setting: _Setting,
        *,
        compressor: Compressor,
        consensus_step_size: float,
        topology: str | Topology = "ring",
    ) -> _Model:
        step = {"consensus_step_size": consensus_step_size}
        return _gossip_model(setting, make, topology, compressor, **step)

    return entry


def _delayed_choco(
    setting: _Setting,
    *,
    compressor: Compressor,
    consensus_step_size: float,
    topology: str | Topology = "ring",
    staleness: int = 1,
) -> _Model:
    return _gossip_model(
        setting,
        modes.delayed_choco,
        topology,
        compressor,
        consensus_step_size=consensus_step_size,
        staleness=staleness,
    )


def _local_sgd(setting: _Setting, *, local_steps: int) -> _Model:
    return _periodic_model(setting, modes.local_sgd, local_steps)


def _async_model_average(
    setting: _Setting, *, local_steps: int, staleness: int = 0
) -> _Model:
    arguments.require_one_under_way(setting.name, staleness, local_steps)
    return _periodic_model(
        setting, modes.async_model_average, local_steps, staleness=staleness
    )


def _slowmo(
    setting: _Setting,
    *,
    local_steps: int,
    outer_momentum: float = 0.5,
    outer_learning_rate: float = 1.0,
    learning_rate: float | None = None,
    proximal: float = 0.0,
) -> _Model:
    del learning_rate  # the model uses the learning rate of SGD
    _require(not proximal)
    return _periodic_model(
        setting,
        modes.slowmo,
        local_steps,
        outer_momentum=outer_momentum,
        outer_learning_rate=outer_learning_rate,
    )


def _fedavg(
    setting: _Setting,
    *,
    local_steps: int,
    compressor: Compressor | None = None,
    outer_learning_rate: float = 1.0,
    aggregator: Any = None,
) -> _Model:
    return _fedavgm(
        setting,
        local_steps=local_steps,
        compressor=compressor,
        outer_learning_rate=outer_learning_rate,
        outer_momentum=0.0,
        aggregator=aggregator,
    )


def _fedavgm(
    setting: _Setting,
    *,
    local_steps: int,
    compressor: Compressor | None = None,
    outer_learning_rate: float = 1.0,
    outer_momentum: float = 0.9,
    aggregator: Any = None,
) -> _Model:
    _require(compressor is None and aggregator is None)
    return _slowmo(  # at a constant rate, its slow momentum is a heavy ball
        setting,
        local_steps=local_steps,
        outer_learning_rate=outer_learning_rate,
        outer_momentum=outer_momentum,
    )


def _diloco(
    setting: _Setting,
    *,
    local_steps: int,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
    compressor: Compressor | None = None,
    outer_optimizer: Any = None,
    plan: str | None = None,
    error_feedback: str = "auto",
    memory: Any = None,
    aggregator: Any = None,
) -> _Model:
    del plan, error_feedback, memory  # they only matter with a compressor
    _require(aggregator is None)
    _require(compressor is None)
    _require(outer_optimizer is None)
    return _periodic_model(
        setting,
        modes.diloco,
        local_steps,
        outer_learning_rate=outer_learning_rate,
        outer_momentum=outer_momentum,
    )


def _scaffnew(
    setting: _Setting, *, local_steps: int, probability: float = 1.0
) -> _Model:
    _require(probability == 1)
    return _periodic_model(setting, modes.scaffnew, local_steps)


def _noloco(
    setting: _Setting,
    *,
    local_steps: int,
    topology: str | Topology = "random_matching",
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.5,
) -> _Model:
    _require(not setting.momentum)
    model = _gossip_model(
        setting,
        modes.noloco,
        topology,
        local_steps=local_steps,
        outer_learning_rate=outer_learning_rate,
        outer_momentum=outer_momentum,
    )
    return model._replace(bytes_per_step=model.bytes_per_step / local_steps)


def _acco(setting: _Setting, *, inner_optimizer: Any = None) -> _Model:
    del inner_optimizer  # `predict` has checked that it is SGD with the learning rate
    return _averaging_model(setting, modes.acco, _allreduce_bytes(setting))


COVERED: dict[str, Callable[..., _Model]] = {
    "gradient_allreduce": _gradient_allreduce,
    "compressed_mean": _compressed_mean,
    "compressed_sgd": _gathered("none"),
    "ef_sgd": _gathered("worker"),
    "diana": _diana,
    "ef21": _ef21,
    "ef21_sgdm": _ef21_sgdm,
    "delayed_gradients": _delayed_gradients,
    "decentralized": _decentralized,
    "stochastic_gradient_push": _stochastic_gradient_push,
    "exact_diffusion": _exact_diffusion,
    "d2": _d2,
    "gradient_tracking": _gradient_tracking,
    "low_precision_decentralized": _low_precision_decentralized,
    "choco_sgd": _consensus_factory(modes.choco_sgd),
    "delayed_choco": _delayed_choco,
    "deep_squeeze": _consensus_factory(modes.deep_squeeze),
    "local_sgd": _local_sgd,
    "async_model_average": _async_model_average,
    "slowmo": _slowmo,
    "fedavg": _fedavg,
    "fedavgm": _fedavgm,
    "diloco": _diloco,
    "scaffnew": _scaffnew,
    "noloco": _noloco,
    "acco": _acco,
}
"""Algorithms with closed forms, by their names in the registry."""
