"""Advise an algorithm for a model and a cluster, without compiling or training.

Messages are counted in each algorithm's update, lowered for the model's shapes. Costs
in loss come from :mod:`.losses`.
"""

import collections
import dataclasses
import functools
import math
import operator
import warnings
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax import Workers, compressors, network, wire
from bagua_jax._storage import accepting_zeros
from bagua_jax.experiments._advice import baseline, by_shard, gpu_memory, losses
from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.experiments._advice.gpu_memory import Budget, Footprint
from bagua_jax.experiments._reports.time_and_bytes import hosts
from bagua_jax.experiments._reports.time_and_bytes.clock import delay, overlapped
from bagua_jax.experiments._setup import catalog
from bagua_jax.network import Network
from bagua_jax.planning.clusters import GPUS

_FOUR_BITS = "blockwise(4)"
_MAX_DELAY = 5  # steps; the limit that the authors of Streaming DiLoCo advise
_DELAY_COST = 0.2  # percent of loss; their bound for delays of up to 10 steps
_ARRAYS, _MAX_ARRAY = 8, 2**30  # of the stand-in model: number, and elements of one
_SLOWEST_MEMORY = 0.9e12  # bytes/s, assumed for GPUs that `plan` does not know


class Option(NamedTuple):
    """An algorithm with its arguments, or a compressor in ``exchange=``.

    Attributes:
        label: name in the table.
        algorithm: name in the registry; empty for a compressor.
        arguments: as in a config.
        loss: its cost, unless published runs give it; ``None`` if it is unknown.
        traffic: bytes per parameter and step that its kernels move in a GPU's memory,
            in addition to those of AdamW.
        evidence: the method of the published runs that give its cost.
        background: whether it can overlap with ``local_training(background=True)``.
            In a prediction, whether it does.
        bits: of the gradients of a compressor; 16 is plain JAX.
        sharded: whether parameters are sharded over all GPUs (FSDP). A compressor then
            gathers them with 8 bits.
        in_nodes: whether each node shards its copy of the parameters over its GPUs.
    """

    label: str
    algorithm: str = ""
    arguments: Mapping[str, Any] = {}
    loss: losses.Cost | None = None
    traffic: float = 0.0
    evidence: str = ""
    background: bool = False
    bits: int = 0
    sharded: bool = False
    in_nodes: bool = False

    @property
    def is_local(self) -> bool:
        """Whether workers take steps of their own, and exchange their models."""
        return not self.bits and catalog.entry(self.algorithm).placement == "weight"

    @property
    def is_by_shard(self) -> bool:
        """Whether it is an algorithm in :func:`bagua_jax.sharded`."""
        return self.in_nodes and not (self.bits or self.is_local)

    @property
    def can_be_advised(self) -> bool:
        """Whether one line puts it into a step; an optimizer needs more."""
        if self.bits:
            return self.bits < 16
        return not catalog.entry(self.algorithm).placement.endswith("optimizer")


def _streaming(label: str, local_steps: int) -> Option:
    """Return Streaming DiLoCo as in its paper; :func:`predict` adds the fragments."""
    arguments = {
        "compressor": _FOUR_BITS,
        "local_steps": local_steps,
        "outer_learning_rate": 0.4,
    }
    return Option(
        label, "streaming_diloco", arguments, None, 4, "streaming_diloco", True
    )


_EIGHT_BITS = losses.of_our_study(0, 0.5, ", where bytegrad(block=None) cost 0.5%")
ALL_REDUCE = Option(baseline.NAME, loss=losses.EXACT, bits=16)
FSDP = Option("bfloat16 FSDP", loss=losses.EXACT, bits=16, sharded=True)

# The traffic is a rough assumption, which only matters on fast networks. No run
# supports PowerSGD's rank for a large model: in our study it compresses only 6 times.
OPTIONS = (
    Option("float32 all-reduce", "gradient_allreduce", {}, losses.EXACT, 2),
    Option("8-bit gradients", loss=_EIGHT_BITS, traffic=10, bits=8),
    Option("4-bit gradients", traffic=10, evidence=losses.FOUR_BITS, bits=4),
    Option("bytegrad", "bytegrad", {}, _EIGHT_BITS, 10),
    Option("powersgd, rank 4", "powersgd", {"rank": 4}, None, 30),
    Option("diloco", "diloco", {"local_steps": 30}, None, 4, "diloco"),
    _streaming("streaming_diloco, 4 bits", 30),
    _streaming("streaming_diloco, 100 steps", 100),
    Option(
        "sparse_loco",
        "sparse_loco",
        {"local_steps": 30},
        losses.of_our_study(4.4, 4.4),
        6,
    ),
    FSDP,
    Option("FSDP, 8 bits", loss=_EIGHT_BITS, traffic=20, bits=8, sharded=True),
    Option("FSDP, 4-bit gradients", "", {}, None, 20, losses.FOUR_BITS, False, 4, True),
)


def completed(option: Option) -> Option:
    """Give a user's algorithm the overlap that it can have, and published evidence."""
    if option.bits or option.background:
        return option
    given = _arguments(option)
    is_published = (
        option.algorithm in losses.LOCAL_STEPS
        and option.loss is None
        and not any(given.get(key) for key in ("outer_optimizer", "aggregator"))
        and given["outer_momentum"] > 0
        and given["compressor"] in (None, _FOUR_BITS)
    )
    return option._replace(
        background=delay(option.algorithm, given) is not None,
        evidence=option.algorithm if is_published else option.evidence,
    )


class Model(NamedTuple):
    """The parameters of a model.

    Attributes:
        shapes: a tree of ``jax.ShapeDtypeStruct``.
        parameters: number of all parameters.
        copies: how many such trees the model has; each is exchanged by itself.
    """

    shapes: Any
    parameters: int
    copies: int = 1

    @property
    def largest(self) -> float:
        """Elements of the largest array; an estimate for a :func:`stand_in`."""
        if self.copies > 1:
            return gpu_memory.largest_array(self.parameters)
        return max(x.size for x in jax.tree.leaves(self.shapes))


class Question(NamedTuple):
    """A model on a cluster.

    Attributes:
        model: the model.
        there: the network, with equal nodes of consecutive devices.
        gpu: name of the GPU.
        compute: seconds of a step without communication; 0 if unknown.
        synchronous: share of a run with local steps that uses the usual all-reduce;
            ``None`` for the share in the runs that give the cost in loss.
        budget: the memory of a GPU; by default it has no limit.
    """

    model: Model
    there: Network
    gpu: str
    compute: float
    synchronous: float | None = None
    budget: Budget = Budget(math.inf, 0)

    @property
    def parameters(self) -> int:
        """Number of parameters."""
        return self.model.parameters

    @property
    def per_node(self) -> int:
        """GPUs per node."""
        return self.there.num_devices // self.there.num_nodes

    @property
    def has_levels(self) -> bool:
        """Whether there are several nodes with several GPUs each."""
        return min(self.there.num_nodes, self.per_node) > 1

    @property
    def shape(self) -> int | tuple[int, int]:
        """The shape of the mesh: all GPUs, or nodes and their GPUs."""
        nodes, devices = self.there.num_nodes, self.there.num_devices
        return (nodes, self.per_node) if self.has_levels else devices

    @property
    def peers(self) -> int:
        """Number of workers between which an algorithm applies."""
        return self.there.num_nodes if self.has_levels else self.there.num_devices

    @property
    def host(self) -> hosts.Host:
        """The host of a node, which has one model, or on a single node one per GPU."""
        models = 1 if self.has_levels else self.per_node
        return hosts.Host(models * self.parameters, self.per_node)

    def shards(self, option: Option) -> int:
        """Count the GPUs that share one copy of the model."""
        if option.sharded:
            return self.there.num_devices
        return self.per_node if option.in_nodes else 1

    def shape_for(self, option: Option) -> int | tuple[int, int]:
        """Return the shape of the workers that an algorithm sees."""
        return self.peers if option.in_nodes else self.shape

    def layout(self, option: Option) -> by_shard.Layout:
        """Return the shards of an algorithm in :func:`bagua_jax.sharded`."""
        if self.model.copies == 1:
            return by_shard.Layout(self.model.shapes, self.peers, self.per_node)
        size = self.parameters // self.model.copies
        by_leaf = catalog.entry(option.algorithm).by_leaf
        shapes = by_shard.as_layers(size, self.parameters, self.per_node, by_leaf)
        return by_shard.Layout(shapes, self.peers, self.per_node, is_stacked=by_leaf)

    def first_share(self, option: Option) -> float:
        """Return the share of a run before an option's local steps begin."""
        if not option.is_local:
            return 0.0
        if self.synchronous is not None:
            return self.synchronous
        return 0.25 if option.loss and option.loss.basis == "our study" else 0.0


class Row(NamedTuple):
    """The prediction for one option.

    Attributes:
        option: the option, with its cost in loss for this question.
        sent: bytes per step that leave a node; on a single node, that leave a GPU.
        step: seconds of a step.
        memory: bytes on each GPU.
        fits: whether they leave room for activations.
        gain: how many times faster a step is than the plain one.
        run_gain: the same for a whole run, with its synchronous start.
    """

    option: Option
    sent: float
    step: float
    memory: Footprint
    fits: bool
    gain: float = 1.0
    run_gain: float = 1.0

    @property
    def net_gain(self) -> float | None:
        """Gain of a run that trains on until it has made up for its loss."""
        loss = self.option.loss
        return loss and self.run_gain / losses.TOKENS_PER_PERCENT**loss.charged


def stand_in(parameters: int) -> Model:
    """Return a model of equal matrices, like the arrays of stacked layers.

    >>> model = stand_in(350_000_000)
    >>> model.copies, model.shapes["matrix"].shape
    (8, (6614, 6615))
    """
    copies = max(_ARRAYS, -(-parameters // _MAX_ARRAY))
    side = math.isqrt(parameters // copies)
    matrix = jax.ShapeDtypeStruct((side, round(parameters / copies / side)), np.float32)
    return Model({"matrix": matrix}, parameters, copies)


def usual(question: Question, plain: Option = ALL_REDUCE) -> Row:
    """Predict a step of plain JAX, whose collectives overlap with compute.

    If the model needs it, it is sharded inside the nodes, or else over all GPUs.
    """
    row = _least_sharded(plain, question)
    return row if row.fits else _least_sharded(FSDP, question)


def predict(option: Option, question: Question, reference: Row) -> Row:
    """Predict an option. With several GPUs per node it applies between the nodes.

    The messages of a compressor travel during the backward pass, and weights also
    during the forward pass. An algorithm's exchange begins after the backward pass,
    and overlaps with later steps only in the background. That is taken if it is clearly
    faster despite the host's costs. With local steps a node is a worker, and runs the
    usual all-reduce inside. The model is sharded inside the nodes if it fits only so.

    Raises:
        ConfigError, ValueError: if the algorithm does not support this cluster.
    """
    row = _least_sharded(option, question)
    option = row.option._replace(loss=_cost(row.option, question))
    share = question.first_share(option)
    run = share * reference.step + (1 - share) * row.step
    gain = reference.step / row.step
    return row._replace(option=option, gain=gain, run_gain=reference.step / run)


def candidates(rows: Sequence[Row]) -> list[Row]:
    """Leave out the rows with FSDP, unless the plain step is sharded too."""
    plain = rows[0].option
    must_shard = plain.sharded or plain.in_nodes
    return [row for row in rows if must_shard or not row.option.sharded]


def best(rows: Sequence[Row]) -> Row | None:
    """Return the fitting row with the largest net gain; ``None`` to keep the first."""
    alike = [x for x in candidates(rows) if x.fits and x.option.can_be_advised]
    found = max(alike, key=lambda row: row.net_gain or 0.0, default=None)
    return found if found and (found.net_gain or 0.0) >= baseline.MIN_GAIN else None


def plain_footprint(model: Model, shards: int) -> Footprint:
    """Predict the bytes on a GPU of a step with AdamW, and without an algorithm."""
    weights = model.copies * gpu_memory.nbytes(model.shapes)
    return gpu_memory.plain(weights, 2 * weights, model.largest, shards)


def footprint(option: Option, question: Question) -> Footprint:
    """Predict the bytes on a GPU of a step with an option's printed lines."""
    model = question.model
    shards = question.shards(option)
    used = plain_footprint(model, shards)
    if option.bits == 16:
        return used
    if option.bits:  # arrays are coded whole, and several are in flight
        copies = 5 if option.sharded else 2.5 if option.in_nodes else 1.5
        return dataclasses.replace(used, temporary=copies * 4 * model.largest)
    entry = catalog.entry(option.algorithm)
    # After a whole local step, an exchange reuses the memory of the gradients.
    copies = 1 if option.is_local else gpu_memory.temporary_copies(entry)
    temporary = copies * 4 * model.largest / shards
    return dataclasses.replace(
        used,
        optimizer=0 if entry.is_optimizer else used.optimizer,
        algorithm=0 if option.background else model.copies * _state(option, question),
        temporary=used.temporary + temporary,
    )


def _state(option: Option, question: Question) -> float:
    """Count the bytes of an algorithm's state on a GPU, for one copy of the shapes."""
    run = survey.run_of(option.algorithm, option.arguments, question.peers)
    make = functools.partial(catalog.relaxation, run)
    shape = question.shape_for(option)
    if option.is_by_shard:
        layout = question.layout(option)
        return gpu_memory.state_bytes(
            lambda axis_name: layout.inner(make(axis_name)), layout.on_a_gpu, shape
        )
    whole = gpu_memory.state_bytes(make, question.model.shapes, shape)
    return whole / question.shards(option)


def _least_sharded(option: Option, question: Question) -> Row:
    """Predict an option; shard it inside the nodes if it needs that, and allows it."""
    row = _row(option, question)
    can_shard = option.bits or option.is_local or by_shard.allows(option.algorithm)
    if option.sharded or not (can_shard and question.has_levels):
        return row
    if row.fits and not row.option.background:
        return row
    try:
        sharded = _row(_in_nodes(option, question), question)
    except by_shard.SecondGradientError:
        return row
    # A background that only makes room is worse than shards.
    needs_no_host = sharded.fits and not sharded.option.background
    is_as_fast = sharded.step < baseline.MIN_GAIN * row.step
    return sharded if not row.fits or (needs_no_host and is_as_fast) else row


def _in_nodes(option: Option, question: Question) -> Option:
    """Shard an option inside the nodes, which then are the only owners of its state."""
    memory = option.arguments.get("memory") or {}
    if memory.get("owners"):
        option = _with(option, memory={**memory, "owners": [question.peers]})
    return option._replace(in_nodes=True)


def _row(option: Option, question: Question) -> Row:
    if option.bits:
        sent, step = _during_passes(option, question)
    else:
        option, sent, step = _after_backward_pass(option, question)
    used = footprint(option, question)
    return Row(option, sent, step, used, question.budget.holds(used))


def _cost(option: Option, question: Question) -> losses.Cost | None:
    if not option.evidence:
        return option.loss
    if option.evidence == losses.FOUR_BITS:
        cost = losses.estimate(option.evidence, question.parameters)
        if option.sharded:
            both = map(operator.add, cost[:3], _EIGHT_BITS[:3])
            return losses.Cost._make(
                [*both, cost.basis, f"{cost.evidence}, plus 8 bits"]
            )
        twice = f"{cost.evidence}, and doubled because the mean is rounded again"
        return losses.Cost._make([*(2 * x for x in cost[:3]), "extrapolated", twice])
    given = _arguments(option)
    asked = question.parameters, question.peers, given["local_steps"]
    cost = losses.estimate(option.evidence, *asked)
    return cost._replace(high=cost.high + _DELAY_COST * (given.get("staleness", 0) > 1))


def _during_passes(option: Option, question: Question) -> tuple[float, float]:
    """Return the bytes and the seconds of a step of plain JAX, or with a compressor."""
    size, there = question.parameters, question.there
    if option.bits == 16 and option.in_nodes:
        gather, scatter = [], baseline.hierarchical(size, there)
    elif option.bits == 16 and not option.sharded:
        gather, scatter = [], baseline.count(size, there).records()
    elif option.bits == 16:
        gather, scatter = (
            baseline.sharded(kind, size, there) for kind in baseline.FSDP
        )
    else:
        codec = compressors.blockwise(option.bits, 128)
        weights = compressors.blockwise(8, 128) if option.sharded else codec
        gather = baseline.sharded("all-gather", size, there, weights)
        scatter = baseline.sharded("reduce-scatter", size, there, codec)
    # FSDP gathers the weights in both passes. Replicas gather the mean gradient.
    forward = wire.WireCount.from_records(gather if option.sharded else [])
    if option.in_nodes:
        forward = wire.WireCount.from_records(baseline.hierarchical(size, there)[-1:])
    backward = wire.WireCount.from_records([*gather, *scatter])
    step = question.compute + _waiting(backward, question.compute, question)
    step += _waiting(forward, question.compute / 2, question)  # half as long a pass
    coded = question.per_node if question.has_levels else 1  # each GPU codes its part
    sent = _crossing(forward, question) + _crossing(backward, question)
    return sent, step + _kernel_seconds(option, question) / coded


def _after_backward_pass(
    option: Option, question: Question
) -> tuple[Option, float, float]:
    """Return an algorithm with its final arguments, its bytes and its seconds."""
    is_streaming = option.algorithm == "streaming_diloco"
    is_open = is_streaming and "fragments" not in option.arguments
    if is_open:  # of three layers; a billion parameters have 24, and 35 million have 6
        fragments = round(8 * (question.parameters / 1e9) ** (1 / 3))
        option = _with(option, fragments=min(max(fragments, 2), 30), staleness=1)
    sent, step = _count(option, question), question.compute
    if option.in_nodes:  # each GPU exchanges the shard that it has
        sent = _between_nodes(sent, question.there)
        scatter, _, gather = baseline.hierarchical(question.parameters, question.there)
        for records, share in ([gather], 1 / 2), ([gather, scatter], 1):
            of_pass = wire.WireCount.from_records(records)
            step += _waiting(of_pass, share * question.compute, question)
    elif option.is_local and question.has_levels:
        inside = baseline.inside_nodes(question.parameters, question.there)
        step += _waiting(inside, question.compute, question)
    step += _kernel_seconds(option, question) / question.shards(option)
    seconds = network.communication_time(sent, question.there).seconds

    host, inside = question.host, step + seconds
    if option.background and host.has_room:
        period = hosts.period(option.algorithm, option.arguments)

        def beside(option: Option) -> float:
            late = delay(option.algorithm, option.arguments)
            return step + host.waiting(seconds, step, period, late)

        delays = [_with(option, staleness=k + 1) for k in range(_MAX_DELAY * is_open)]
        fastest = min([option, *delays], key=beside)  # the shortest delay among equals
        on_gpus = _with_owners(option._replace(background=False), question)
        has_room = question.budget.holds(footprint(on_gpus, question))
        is_needed = not has_room and question.budget.holds(footprint(fastest, question))
        if is_needed or inside >= baseline.MIN_GAIN * beside(fastest):
            return fastest, _crossing(sent, question), beside(fastest)
    option = _with_owners(option._replace(background=False), question)
    return option, _crossing(sent, question), inside


def _with_owners(option: Option, question: Question) -> Option:
    """Let each GPU store only its own part of the state, if that is less."""
    shape = question.shape_for(option)
    memory = gpu_memory.with_owners(option.algorithm, option.arguments, shape)
    if memory is None:
        return option
    both = option, _with(option, memory=memory)
    return min(both, key=lambda one: footprint(one, question).algorithm)


def _between_nodes(sent: wire.WireCount, there: Network) -> wire.WireCount:
    count = wire.WireCount.from_records
    return count([x for x in sent.records() if count([x]).bytes_between(there.nodes)])


def _with(option: Option, **arguments: Any) -> Option:
    return option._replace(arguments={**option.arguments, **arguments})


def _arguments(option: Option) -> dict[str, Any]:
    known = catalog.parameters(option.algorithm)
    return {k: v.default for k, v in known.items()} | dict(option.arguments)


def _kernel_seconds(option: Option, question: Question) -> float:
    memory = GPUS.get(question.gpu, {}).get("memory_bandwidth", _SLOWEST_MEMORY)
    return option.traffic * question.parameters / memory


def _waiting(sent: wire.WireCount, compute: float, question: Question) -> float:
    """Return the time of messages that a backward pass in a step does not hide."""
    seconds = network.communication_time(sent, question.there).seconds
    return overlapped(seconds, compute, baseline.LAYERS)


def _crossing(sent: wire.WireCount, question: Question) -> float:
    if question.there.num_nodes == 1:
        return sent.bytes_per_worker
    return question.per_node * sent.bytes_between(question.there.nodes)


_counted: dict[str, wire.WireCount] = {}  # the same on every network


def _count(option: Option, question: Question) -> wire.WireCount:
    """Count the messages of an option's update, lowered for an abstract mesh."""
    place, model = Workers.abstract(question.shape), question.model
    wrap = None
    if option.is_by_shard:
        layout = question.layout(option)
        place, wrap = layout.workers, layout.wrap
        model = model._replace(shapes=layout.shapes)
    given = option.algorithm, option.arguments, model.shapes
    if (key := repr((*given, question.shape, option.is_by_shard))) not in _counted:
        with warnings.catch_warnings(), accepting_zeros():  # the tables show both
            warnings.filterwarnings("ignore", ".* sends more than the exact mean")
            try:
                step, args, specs = survey.program(*given, place, wrap)
                traced = place.spmd(step, in_specs=specs).trace(*args)
            except Exception:  # the runner's check says what is wrong with a config
                run = survey.run_of(option.algorithm, option.arguments, question.peers)
                catalog.try_out(run)
                raise
        _counted[key] = wire.intended(traced.lower(lowering_platforms=("cpu",)))
    return _combined(_counted[key], model)


def _combined(sent: wire.WireCount, model: Model) -> wire.WireCount:
    """Repeat the messages for each copy, and join all-reduces as XLA does.

    All-reduces are joined if each array of the model has one. Others may depend on each
    other.
    """
    found, alike = [], collections.defaultdict(list)
    for record in sent.records():
        if record["kind"] == "all-reduce":
            alike[str(record["groups"]), record["weight"]].append(record)
        else:
            found.append(record | {"weight": record["weight"] * model.copies})
    arrays = len(jax.tree.leaves(model.shapes))
    for records in alike.values():
        size = 1 if len(records) % arrays else arrays
        for i in range(0, len(records), size):
            joined = [array for one in records[i : i + size] for array in one["arrays"]]
            found.append(records[i] | {"arrays": joined * model.copies})
    return wire.WireCount.from_records(found)
