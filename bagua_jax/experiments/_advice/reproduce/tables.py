"""The four published tables of BAGUA's evaluation, with a model of each.

A model has the traffic of each system, and constants that are fitted or assumed.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from functools import cache
from importlib import resources
from typing import Any

from bagua_jax.experiments._advice.reproduce import counts
from bagua_jax.experiments._advice.reproduce.cells import Constant, Table, Values
from bagua_jax.experiments._advice.reproduce.compare import Comparison, compare
from bagua_jax.experiments._advice.reproduce.model import Exchange, seconds
from bagua_jax.network import GBIT, Link

__all__ = ["TABLES", "compared", "load", "published"]

NODES, WORKERS = counts.NODES, counts.NODES * counts.PER_NODE
RING = 1448 / 1538  # goodput: TCP payload in an Ethernet frame of MTU 1500 (assumed)
STEPS = 116  # steps per BERT epoch: ceil(ceil(88,524 windows / 128 workers) / 6)
CODEC: Mapping[str, float] = {}
"""Seconds per step for compression on a V100, by system. They have not been measured
for our compressors; enter measured values, not fitted ones."""
# The exchange of a system whose steps never wait for communication.
IDLE = Exchange(0.0, 0.0, 0, 0, counted=False)
RINGS = ("DDP", "Horovod", "allreduce")


@cache
def published() -> dict[str, Any]:
    """Return the public tables and their source."""
    path = resources.files("bagua_jax.experiments._advice.reproduce") / "published.json"
    return json.loads(path.read_text("utf-8"))


@cache
def load(name: str) -> Table:
    """Return the table with this name in ``TABLES``."""
    return TABLES[name]()


@cache
def compared(name: str) -> Comparison:
    """Fit the table with this name, and compute its errors."""
    return compare(load(name))


@cache
def _stored_counts() -> dict[str, Any]:
    return counts.read()


def _published_fields(name: str) -> dict[str, Any]:
    facts = published()[name]
    cells = {system: tuple(values) for system, values in facts["values"].items()}
    return {
        "name": name,
        "title": facts["title"],
        "unit": facts["unit"],
        "row_unit": facts["row_unit"],
        "note": facts["note"],
        "rows": tuple(facts["rows"]),
        "published": cells,
    }


# --- traffic of each system -----------------------------------------------------------


def _model_bytes(workload: str) -> float:
    return 4.0 * _stored_counts()["workloads"][workload]["parameters"]


def _by_formula(
    share: float, busiest: float, hops: int, buckets: int | None
) -> Callable[[str], Exchange]:
    """Return a function from a workload to its traffic, computed by a formula.

    A node sends ``share`` times the model's size, and the fraction ``busiest`` of these
    bytes goes through its busiest connection.
    """

    def build(workload: str) -> Exchange:
        total = share * _model_bytes(workload)
        return Exchange(total, busiest * total, hops, buckets, counted=False)

    return build


def _from_counts(
    program: str, hops: int, buckets: int | None, busiest: float | None = None
):
    """Return a function from a workload to its traffic, counted in our program.

    ``busiest`` is the fraction of a node's bytes that goes through its busiest
    connection. If it is ``None``, those bytes are counted, too.
    """

    def build(workload: str) -> Exchange:
        sent = _stored_counts()["programs"][workload][program]
        total = sent["bytes"]
        most = sent["busiest"] if busiest is None else busiest * total
        return Exchange(total, most, hops, buckets, counted=True)

    return build


# Bytes that a node sends in a ring all-reduce, divided by the model's bytes. A ring of
# all GPUs leaves each node once, so a node sends as much as one GPU.
_GPU_RING_FACTOR = 2 * (WORKERS - 1) / WORKERS
_NODE_RING_FACTOR = 2 * (NODES - 1) / NODES

# These systems are not part of this package, so formulas give their traffic.
_OTHER_SYSTEMS = {
    "BytePS": _by_formula(_NODE_RING_FACTOR, 1.0, 2, 1),
    "DDP": _by_formula(_GPU_RING_FACTOR, 0.5, 2 * (NODES - 1), 37),
    "Horovod": _by_formula(_GPU_RING_FACTOR, 0.5, 2 * (NODES - 1) + 2, 25),
}
_BERT_EXCHANGES = {
    **_OTHER_SYSTEMS,
    "decentralized": _from_counts("decentralized, shift_one", 1, 1),
    "LPD": _from_counts("LPD", 1, None),
    "ByteGrad": _from_counts("ByteGrad", NODES, None),
    "QAdam": _from_counts("QAdam, 1 bit", NODES, None),
    "async": lambda workload: IDLE,
}
_VGG16_EXCHANGES = {
    **_OTHER_SYSTEMS,
    "allreduce": _from_counts("allreduce", 2 * (NODES - 1), None, busiest=0.5),
    "decentralized": _from_counts("decentralized, all", 2 * (NODES - 1), 1),
    "LPD": _from_counts("LPD", 1, None),
    "QAdam": _from_counts("QAdam, 8 bits", NODES, None),
    "ByteGrad": _from_counts("ByteGrad", NODES, None),
    "async": lambda workload: IDLE,
}

_OVERLAP_RULE = (
    "The overlap rule (transfers overlap with compute, host work and latency do not) "
    "is the best of six rules, each tried with three definitions of goodput on the "
    "bandwidth table."
)
_WHY_ASYNC_IS_LEFT_OUT = "its published value defines the compute time"


# --- BERT-Large against bandwidth -----------------------------------------------------


def _bandwidth_table() -> Table:
    facts = _published_fields("bandwidth")
    compute = facts["published"]["async"][0] / STEPS

    def predict(constants: Values, system: str, row: float) -> float:
        goodput = RING if system in RINGS else constants["goodput"]
        step = seconds(
            _BERT_EXCHANGES[system]("bert_large"),
            compute=compute,
            # Multiply by the goodput here, because a fitted value may exceed 1, which
            # Link rejects.
            link=Link(0.0, goodput * row * GBIT),
            processing=constants["processing"] * GBIT,
            codec=CODEC.get(system, 0.0),
        )
        return STEPS * step

    return Table(
        **facts,
        exchange=lambda system, row: _BERT_EXCHANGES[system]("bert_large"),
        predict=predict,
        constants={
            "goodput": Constant("g_p", "", 0.85, "goodput of all but NCCL's rings"),
            "processing": Constant("C", "Gbit/s", 40.0, "exposed processing rate"),
        },
        stated=(
            f"compute {compute:.3f} s a step: the asynchronous cells, {STEPS} steps an "
            "epoch (SQuAD v1.1 in windows of 384 tokens with stride 128)",
            f"goodput of rings {RING:.4f}: TCP payload in an Ethernet frame, MTU 1500 "
            "(the MTU is assumed)",
            "float32 on the wire",
        ),
        baselines={"without a fit": {"goodput": RING, "processing": math.inf}},
        left_out={"async": _WHY_ASYNC_IS_LEFT_OUT},
        exceptions={
            ("QAdam", 1): "its bytes would take 77 s with the goodput of rings; its "
            "minimum of 68 s, compared with 61 s for async, is local work",
            ("ByteGrad", 100): "about 0.1 s per step are not due to bytes, but to "
            "compression, and to reduce and broadcast inside the node",
        },
        telling=facts["rows"],
        held_out=((1,), (2,), (4,), (8,), (100,)),
        crossovers=(("ByteGrad", "LPD"), ("BytePS", "DDP")),
        choices=(
            _OVERLAP_RULE,
            "Exchanges are hierarchical, with one leader per node: flat ones over 128 "
            "GPUs would be 4.5 (ByteGrad) and 8 times (decentralized) too slow.",
            'decentralized uses shift_one with one peer per step: mode "all" would be '
            "1.6 to 1.9 times too slow.",
            "QAdam is the 1-bit version of the tutorials; the public code lacks it.",
        ),
        misses=(
            "At 100 Gbit/s ByteGrad is slower than LPD, but the prediction is about "
            "equal: the model ignores the time of compression.",
            "Only the row of 100 Gbit/s, and to a small part QAdam's minimum, "
            "determine C.",
            "All systems except NCCL's rings take 13 to 20 % longer than their bytes "
            "at ring goodput. The reason is not known; g_p only describes it.",
        ),
        slower_is_more=True,
    )


# --- BERT-Large against latency -------------------------------------------------------


def _latency_table() -> Table:
    facts = _published_fields("latency")
    known = compared("bandwidth").constants
    compute = facts["published"]["async"][0] / STEPS
    own = _stored_counts()["programs"]["bert_large"]["ByteGrad"]["messages"] / 2

    def predict(constants: Values, system: str, row: float) -> float:
        goodput = RING if system in RINGS else known["goodput"]
        step = seconds(
            _BERT_EXCHANGES[system]("bert_large"),
            compute=compute,
            link=Link(row * 1e-3, 100 * GBIT, goodput),
            processing=known["processing"] * GBIT,
            codec=CODEC.get(system, 0.0),
            window=constants["window"] * 1e6,
            buckets=constants["buckets"],
        )
        return STEPS * step

    return Table(
        **facts,
        exchange=lambda system, row: _BERT_EXCHANGES[system]("bert_large"),
        predict=predict,
        constants={
            "window": Constant("W", "MB", 6.0, "bytes in flight on a connection"),
            "buckets": Constant("n_b", "", 20.0, "buckets of Bagua's exchanges"),
        },
        stated=(
            f"C = {known['processing']:.1f} Gbit/s and g_p = {known['goodput']:.2f}: "
            "fitted on the bandwidth table, not here",
            f"compute {compute:.3f} s a step, as in the bandwidth table",
            "buckets of other systems, by their own rules for BERT's tensors: DDP 37 "
            "(25 MiB), Horovod 25 (64 MiB); decentralized 1, as in the original",
        ),
        baselines={
            f"without a fit: only hops, with our programs' {own:.0f} buckets": {
                "window": math.inf,
                "buckets": own,
            },
            f"without a fit: W = 4.19 MB (assumed), with our "
            f"programs' {own:.0f} buckets": {"window": 4.194304, "buckets": own},
        },
        left_out={"async": _WHY_ASYNC_IS_LEFT_OUT},
        exceptions={
            **{
                (system, 5): "published curves are concave, and the model is affine in "
                "latency"
                for system in ("DDP", "Horovod", "BytePS")
            },
            ("ByteGrad", None): "it has the messages of QAdam and 8 times the bytes, "
            "but slopes of 81 and 34 s/ms; bytes in flight explain only a part",
            ("QAdam", None): "see ByteGrad; its number of messages is not known",
        },
        telling=(1, 2, 3, 5),
        held_out=((1,), (2,), (3,), (5,), (3, 5), (1, 2)),
        crossovers=(
            ("LPD", "QAdam"),
            ("ByteGrad", "decentralized"),
            ("ByteGrad", "BytePS"),
        ),
        choices=(
            _OVERLAP_RULE,
            "The model has a limit on bytes in flight, W. Hops times latency is not "
            "enough: decentralized sends one message per step, but takes 66 s longer "
            "per millisecond.",
            "The model is the best of about 80 variants (sum or maximum of the terms, "
            "one or two channels, shared windows), whose mean errors are 12 to 27 %.",
            "BytePS's 15 connections share one window: with independent windows it "
            "would be 35 to 65 % too fast.",
            "NCCL's rings use two channels: with one, DDP would be 15 to 39 % and "
            "Horovod 28 to 79 % too slow.",
            "n_b is the product of buckets and hops of the all-gather; the table "
            "cannot distinguish fewer buckets from a logarithmic all-gather.",
        ),
        misses=(
            "The model explains this table only in part, and predicts left-out "
            "algorithms badly. It does not reproduce the latency table.",
            "In the published numbers LPD becomes faster than QAdam at 1.28 ms; the "
            "prediction is a much lower latency. Overlap with a third of the compute "
            "time would correct this, but would be a third fitted constant.",
            "At high latency ByteGrad is slower than decentralized and BytePS in the "
            "published numbers, and faster in the predictions.",
        ),
        slower_is_more=True,
    )


# --- VGG16 against bandwidth ----------------------------------------------------------


def _throughput_table() -> Table:
    facts = _published_fields("throughput")
    batch = 32 * WORKERS / 1000
    compute = batch / facts["published"]["async"][0]
    from_bert = compared("bandwidth").constants["processing"]

    def predict(constants: Values, system: str, row: float) -> float:
        name = "others" if system in _OTHER_SYSTEMS else "bagua"
        step = seconds(
            _VGG16_EXCHANGES[system]("vgg16"),
            compute=compute,
            link=Link(0.0, row * GBIT, RING),
            processing=constants[name] * GBIT,
            codec=CODEC.get(system, 0.0),
        )
        return batch / step

    return Table(
        **facts,
        exchange=lambda system, row: _VGG16_EXCHANGES[system]("vgg16"),
        predict=predict,
        constants={
            "others": Constant("C", "Gbit/s", 30.0, "of the three other systems"),
            "bagua": Constant("C_b", "Gbit/s", 40.0, "of Bagua, with its plugin"),
        },
        stated=(
            f"compute {compute:.3f} s a step: the asynchronous cell at 100 Gbit/s, 32 "
            "images a GPU",
            f"goodput {RING:.4f} for all",
            "float32 on the wire",
        ),
        baselines={
            f"without a fit: C = {from_bert:.1f} Gbit/s from BERT's table": {
                "others": from_bert,
                "bagua": from_bert,
            }
        },
        left_out={"async": _WHY_ASYNC_IS_LEFT_OUT},
        exceptions={
            ("LPD", 100): "equally fast at 100 and 10 Gbit/s: not the network, but "
            "work after the optimizer step takes the time",
            ("QAdam", 100): "sends as many bytes as ByteGrad, but is slower",
            ("BytePS", None): "slower than its bytes explain, probably due to its "
            "CPU servers",
        },
        telling=facts["rows"],
        held_out=((10,), (100,)),
        crossovers=(),
        choices=(
            _OVERLAP_RULE,
            "There are two constants, because only Bagua used its multi-socket plugin.",
            'decentralized uses mode "all", the default of the public script: '
            "shift_one would be 1.6 to 1.9 times too fast at 10 Gbit/s.",
            "QAdam has 8 bits: with one bit the prediction would be 27.8 k.",
        ),
        misses=(
            "The predictions for LPD and QAdam at 100 Gbit/s are too fast: the model "
            "ignores their local work.",
            "The source has two values for VGG16 with DDP: 8.9 k in this table, and "
            "12.1 k in the scaling table. Such differences, 15 to 36 %, limit the "
            "accuracy.",
        ),
        slower_is_more=False,
    )


# --- VGG16 against GPUs ---------------------------------------------------------------


def _scaling_table() -> Table:
    facts = _published_fields("scaling")
    compute = 32 / 229
    from_bert = compared("bandwidth").constants["processing"]

    def exchange(system: str, row: float) -> Exchange:
        nodes = round(row / counts.PER_NODE)
        if system == "ByteGrad":
            sent = _stored_counts()["scaling"]["ByteGrad"][str(nodes)]
            return Exchange(sent["bytes"], sent["busiest"], nodes, None, counted=True)
        return _by_formula(2 * (nodes - 1) / nodes, 0.5, 2 * (nodes - 1), None)("vgg16")

    def predict(constants: Values, system: str, row: float) -> float:
        step = seconds(
            exchange(system, row),
            compute=compute + constants["overhead"] * 1e-3,
            link=Link(0.0, 100 * GBIT, RING),
            processing=constants["processing"] * GBIT,
            codec=CODEC.get(system, 0.0),
        )
        return 32 * row / step

    return Table(
        **facts,
        exchange=exchange,
        predict=predict,
        constants={
            "processing": Constant("C", "Gbit/s", 40.0, "exposed processing rate"),
            "overhead": Constant("o", "ms", 10.0, "fixed overhead per step"),
        },
        stated=(
            f'compute {compute:.3f} s a step: "linear" of the source, 229 images/s '
            "and GPU",
            f"goodput {RING:.4f}, 100 Gbit/s",
        ),
        baselines={
            f"without a fit: C = {from_bert:.1f} Gbit/s from BERT's table, no "
            "overhead": {"processing": from_bert, "overhead": 0.0}
        },
        left_out={
            "BytePS": "only 620 images/s on one node without a network, probably due "
            "to a wrong configuration or too few CPUs"
        },
        exceptions={
            ("BytePS", None): "slow even on one node",
            ("Horovod", 128): "the source has three values: 9.7 k, 11.2 k, 11.9 k",
            ("ByteGrad", 128): "the model ignores stragglers and synchronization, "
            "which grow with n",
        },
        telling=facts["rows"],
        held_out=((8,), (16,), (32,), (64,), (128,)),
        crossovers=(),
        choices=(
            _OVERLAP_RULE,
            "DDP and Horovod are hierarchical here, 2(n-1)/n with n nodes: as flat "
            "rings they would be 26 to 31 % too slow on 16 GPUs.",
            "BytePS is left out.",
        ),
        misses=(
            "The predictions are too fast for ByteGrad and Horovod on 128 GPUs, and "
            "too slow for DDP and Horovod on 16 GPUs.",
            "DDP and Horovod send the same, so the model cannot order them. All other "
            "wrong pairs contain BytePS, which has the same prediction.",
        ),
        slower_is_more=False,
    )


TABLES: Mapping[str, Callable[[], Table]] = {
    "bandwidth": _bandwidth_table,
    "latency": _latency_table,
    "throughput": _throughput_table,
    "scaling": _scaling_table,
}
"""Tables by name."""
