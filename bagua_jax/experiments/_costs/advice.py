"""Advise an algorithm for a model and a cluster, without compiling or training.

Messages are counted in each algorithm's update, lowered for the model's shapes. Losses
are those of experiments/findings/side_by_side.md.
"""

import collections
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax import Workers, network, wire
from bagua_jax.experiments._catalog import survey
from bagua_jax.experiments._costs import baseline
from bagua_jax.experiments._reports.clock import overlapped
from bagua_jax.experiments.config import catalog
from bagua_jax.network import Network
from bagua_jax.planning.clusters import GPUS

TOKENS_PER_PERCENT = 8 ** (1 / 12.0)
"""Factor on the tokens that makes up for 1 % of loss.

In the study, a worker alone has an eighth of the tokens, and 12.0 % more loss.
"""

_LAYERS = 24  # the usual all-reduce overlaps with the backward pass in as many parts
_ARRAYS, _MAX_ARRAY = 8, 2**30  # of the stand-in model: number, and elements of one
_SLOWEST_MEMORY = 0.9e12  # bytes/s, assumed for GPUs that `plan` does not know


class Option(NamedTuple):
    """An algorithm with its arguments.

    Attributes:
        label: name in the table.
        algorithm: name in the registry.
        arguments: as in a config.
        loss: measured percent of test loss above AdamW's; ``None`` if not measured.
        traffic: bytes per parameter and step that its kernels move in a GPU's memory,
            in addition to those of AdamW.
        source: its positional arguments in Python, if it has any.
    """

    label: str
    algorithm: str
    arguments: Mapping[str, Any]
    loss: float | None = None
    traffic: float = 0.0
    source: str = ""

    @property
    def is_local(self) -> bool:
        """Whether workers take steps of their own, and exchange their models."""
        return catalog.entry(self.algorithm).family == "local steps"


# The arguments are those of the study. The traffic is a rough assumption, which only
# matters on fast networks. The study's PowerSGD compresses its narrow matrices only 6
# times, so its loss says nothing about a large model's.
OPTIONS = (
    Option("float32 all-reduce", "gradient_allreduce", {}, 0.0, 2),
    Option("bytegrad", "bytegrad", {}, 0.5, 10),
    Option("powersgd, rank 4", "powersgd", {"rank": 4}, None, 30),
    Option("diloco", "diloco", {"local_steps": 30}, 1.1, 4),
    Option(
        "streaming_diloco, 4 bits",
        "streaming_diloco",
        {
            "compressor": "blockwise(4)",
            "local_steps": 30,
            "fragments": 3,
            "outer_momentum": 0.95,
        },
        4.0,
        4,
        "bagua_jax.compressors.blockwise(4, keep_zero=True)",
    ),
    Option("sparse_loco", "sparse_loco", {"local_steps": 30}, 4.4, 6),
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


class Question(NamedTuple):
    """A model on a cluster.

    Attributes:
        model: the model.
        there: the network, with equal nodes of consecutive devices.
        gpu: name of the GPU.
        compute: seconds of a step without communication; 0 if unknown.
        synchronous: share of a run with local steps that uses the usual all-reduce.
    """

    model: Model
    there: Network
    gpu: str
    compute: float
    synchronous: float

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


class Row(NamedTuple):
    """The prediction for one option.

    Attributes:
        option: the option; ``None`` for the usual all-reduce.
        sent: bytes per step that leave a node; on a single node, that leave a GPU.
        step: seconds of a step.
        gain: how many times faster a step is than with the usual all-reduce.
        run_gain: the same for a whole run, with its synchronous start.
    """

    option: Option | None
    sent: float
    step: float
    gain: float = 1.0
    run_gain: float = 1.0

    @property
    def net_gain(self) -> float | None:
        """Gain of a run that trains on until it has made up for its loss."""
        loss = self.option.loss if self.option else 0.0
        return None if loss is None else self.run_gain / TOKENS_PER_PERCENT**loss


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


def usual(question: Question) -> Row:
    """Predict the usual all-reduce, which overlaps with the backward pass."""
    sent = baseline.count(question.parameters, question.there)
    return Row(None, _crossing(sent, question), _overlapping_step(sent, question))


def predict(option: Option, question: Question, reference: Row) -> Row:
    """Predict an option. With several GPUs per node it applies between the nodes.

    An exchange of gradients begins after the backward pass. With local steps a node is
    a worker, and runs the usual all-reduce inside.

    Raises:
        ConfigError, ValueError: if the algorithm does not support this cluster.
    """
    sent, step = _count(option, question), question.compute
    if option.is_local and question.has_levels:
        inside = baseline.inside_nodes(question.parameters, question.there)
        step = _overlapping_step(inside, question)
    memory = GPUS.get(question.gpu, {}).get("memory_bandwidth", _SLOWEST_MEMORY)
    step += option.traffic * question.parameters / memory
    seconds = network.communication_time(sent, question.there).seconds
    entry = catalog.entry(option.algorithm)
    defaults = {k: v.default for k, v in catalog.parameters(option.algorithm).items()}
    late = entry.late(defaults | dict(option.arguments))
    step += late.exposed(seconds, step) if late else seconds
    share = question.synchronous * option.is_local
    run = share * reference.step + (1 - share) * step
    gains = reference.step / step, reference.step / run
    return Row(option, _crossing(sent, question), step, *gains)


def best(rows: Sequence[Row]) -> Row | None:
    """Return the row with the largest net gain; ``None`` to keep the all-reduce."""
    found = max(rows, key=lambda row: row.net_gain or 0.0)
    return found if (found.net_gain or 0.0) >= baseline.MIN_GAIN else None


def _overlapping_step(sent: wire.WireCount, question: Question) -> float:
    seconds = network.communication_time(sent, question.there).seconds
    return question.compute + overlapped(seconds, question.compute, _LAYERS)


def _crossing(sent: wire.WireCount, question: Question) -> float:
    if question.there.num_nodes == 1:
        return sent.bytes_per_worker
    return question.per_node * sent.bytes_between(question.there.nodes)


def _count(option: Option, question: Question) -> wire.WireCount:
    """Count the messages of an option's update, lowered for an abstract mesh."""
    place, model = Workers.abstract(question.shape), question.model
    given = option.algorithm, option.arguments, model.shapes
    step, args, specs = survey.program(*given, place)
    traced = place.spmd(step, in_specs=specs).trace(*args)
    sent = wire.intended(traced.lower(lowering_platforms=("cpu",)))
    return _combined(sent, model)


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


def lines(option: Option, question: Question) -> str:
    """Return the Python code that puts an option into a training program."""
    axis = '("node", "local")' if question.has_levels else '"data"'
    given = [f"{k}={v}" for k, v in option.arguments.items() if k != "compressor"]
    arguments = ", ".join(filter(None, [option.source, f"axis_name={axis}", *given]))
    head = (
        "import bagua_jax\n"
        f"from bagua_jax.algorithms import {option.algorithm}\n\n"
        "# With a mesh of your own, use Workers.on(mesh, axes).\n"
        f"workers = bagua_jax.Workers.devices({question.shape}, {axis})\n"
        f"exchange = {option.algorithm}({arguments})\n"
    )
    if option.is_local:
        share = question.synchronous
        first = f"# Take the first {share:.0%} of the steps with train_step itself.\n"
        return head + (
            "step = bagua_jax.local_training(\n"
            "    train_step, exchange, workers, params=lambda state: state.params\n"
            ")\n"
            f"{first if share else ''}"
            "# Instead of train_step, with the batch sharded by workers.spec:\n"
            "state, metrics = step(state, batch)"
        )
    return head + (
        "# In the step, with the batch sharded by workers.spec:\n"
        "grad_fn = bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange)\n"
        "loss, grads = grad_fn(params, batch)"
    )
