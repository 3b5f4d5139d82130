"""Configurations of each algorithm for the docs, and other libraries that implement it.

An algorithm without an entry in ``EXAMPLES`` is listed with its default arguments.
"""

from collections.abc import Collection, Mapping
from typing import Any

from bagua_jax.algorithms import REGISTRY
from bagua_jax.entries import Example

_MEAN_KEPT = "mean of x moves by the mean update"
_CONSERVED = "sent + errors = gradients, summed over time"
_REPLICAS = "replicas equal bit for bit"
_MEET = "replicas equal after each exchange"

SPECIAL_CASES: Mapping[str, str] = {
    **dict.fromkeys(("compressed_sgd", "ef_sgd"), "compressed_mean"),
    **dict.fromkeys(("fedavg", "fedavgm", "fedadam", "fedyogi"), "diloco"),
    "fedbuff": "diloco",  # this and the next, if no client is late
    "fedasync": "fedprox",
    "local_only": "local_sgd",  # if its first exchange never comes
}
"""Names for settings of a general algorithm, whose tests and studies cover them."""

EXAMPLES: Mapping[str, tuple[Example, ...]] = {
    "gradient_allreduce": (
        Example(
            {},
            peers="Bagua, DDP, Horovod, BytePS, DeepSpeed, BlueFog",
            invariant="the mean gradient",
        ),
    ),
    "bytegrad": (
        Example(
            {},
            known_as="blockwise 8-bit quantization",
            peers="DDP, DeepSpeed, GRACE, hivemind, OpenDiLoCo, CocktailSGD, CGX, "
            "EQuARX",
            invariant=_REPLICAS,
        ),
        Example(
            {"block": None},
            known_as="BAGUA's ByteGrad",
            peers="Bagua",
            invariant=_REPLICAS,
        ),
        Example(
            {"block": None, "error_feedback": "both"},
            peers="DeepSpeed, BytePS, CocktailSGD (all with other codes)",
            invariant=_CONSERVED,
        ),
    ),
    "compressed_mean": (
        Example(
            {"compressor": "cast(bfloat16)"},
            known_as="bfloat16 on the wire",
            peers="DDP, Horovod, BytePS, DeepSpeed, GRACE, hivemind, OpenDiLoCo, "
            "EQuARX (MaxText, CGX)",
            invariant=_REPLICAS,
        ),
        Example(
            {"compressor": "qsgd(levels=7, bucket=512)"},
            known_as="QSGD's code, applied twice",
            peers="BytePS, GRACE, epfml, CGX, FedJAX, fl_pytorch",
            invariant="unbiased",
        ),
        Example(
            {"compressor": "terngrad(clip=2.5)"},
            known_as="TernGrad's code, applied twice with error feedback",
            peers="GRACE, FedJAX, fl_pytorch",
            invariant=_REPLICAS,
        ),
        Example(
            {"compressor": "sign(l1)", "error_feedback": "both"},
            known_as="DoubleSqueeze on each of n parts",
            peers="BytePS, DeepSpeed, GRACE, epfml (DeMo)",
            invariant=_CONSERVED,
        ),
        Example(
            {"compressor": "topk(0.01)", "plan": "all_gather"},
            known_as="MEM-SGD, EF-SGD",
            peers="BytePS, GRACE, epfml, CocktailSGD, fl_pytorch (DeMo)",
            invariant=_CONSERVED,
        ),
        Example(
            {"compressor": "randk(0.01)"},
            known_as="random-k with a shared mask",
            peers="BytePS, GRACE, CocktailSGD, fl_pytorch (epfml)",
            invariant="unbiased",
        ),
    ),
    "compressed_sgd": (
        Example(
            {"compressor": "qsgd(levels=7, bucket=512)"},
            known_as="QSGD",
            peers="GRACE, fl_pytorch",
            invariant="unbiased",
        ),
    ),
    "ef_sgd": (
        Example(
            {"compressor": "topk(0.01)"},
            known_as="EF-SGD",
            peers="GRACE, epfml",
            invariant=_CONSERVED,
        ),
    ),
    "diana": (
        Example(
            {"compressor": "qsgd(levels=7, bucket=512)"},
            peers="fl_pytorch",
            invariant="h = mean of h_i",
        ),
    ),
    "marina": (
        Example(
            {"compressor": "randk(0.01, mask=private)", "probability": 0.01},
            peers="fl_pytorch",
            invariant="g = the mean gradient after each dense step",
        ),
    ),
    "ef21": (
        Example(
            {"compressor": "topk(0.01)"},
            peers="fl_pytorch",
            invariant="g = mean of g_i",
        ),
    ),
    "ef21_sgdm": (
        Example(
            {"compressor": "topk(0.01)"},
            peers="(fl_pytorch)",
            invariant="g = mean of g_i",
        ),
    ),
    "dgc": (
        Example(
            {"ratio": 0.001},
            peers="GRACE, epfml (BytePS)",
            invariant="sent + v = momentum, summed over time",
        ),
    ),
    "powersgd": (
        Example({"rank": 2}, peers="DDP, GRACE, hivemind, epfml", invariant=_CONSERVED),
    ),
    "delayed_gradients": (
        Example(
            {"staleness": 1},
            peers="(hivemind, SGP, torchft, CocktailSGD, MaxText)",
            invariant="the mean gradient of tau steps ago",
        ),
    ),
    "adasum": (Example({}, peers="Horovod", invariant=_REPLICAS),),
    "qadam": (
        Example({"learning_rate": 1e-3}, peers="(Bagua)", invariant=_REPLICAS),
        Example(
            {"learning_rate": 1e-3, "compressor": "minmax_uint8"},
            known_as="BAGUA's QAdam",
            peers="Bagua",
            invariant=_REPLICAS,
        ),
    ),
    "signum": (
        Example(
            {"learning_rate": 1e-4},
            peers="GRACE (DeMo)",
            invariant="vote = sign of the sum of signs",
        ),
    ),
    "distributed_lion": (
        Example(
            {"learning_rate": 1e-4},
            peers="Distributed Lion",
            invariant="vote = sign of the sum of signs",
        ),
    ),
    "dion": (
        Example(
            {"learning_rate": 0.01},
            peers="Dion",
            invariant="parameters and mean momentum as with the mean gradient",
        ),
    ),
    "orth_dion": (
        Example(
            {"rank": 64},
            peers="Orth-Dion",
            invariant="parameters and mean momentum as with the mean gradient",
        ),
    ),
    "acco": (
        Example(
            {"learning_rate": 1e-3},
            peers="ACCO",
            invariant="commits step along the mean of both halves' gradients",
        ),
    ),
    "des_loc": (
        Example(
            {"learning_rate": 1e-3, "local_steps": 16},
            peers="(Flower)",
            invariant="mean first moment as with the mean gradient",
        ),
    ),
    "one_bit_adam": (
        Example(
            {"learning_rate": 1e-3}, peers="DeepSpeed (Bagua)", invariant=_REPLICAS
        ),
    ),
    "zero_one_adam": (
        Example(
            {"learning_rate": 1e-3},
            known_as="0/1 Adam",
            peers="DeepSpeed",
            invariant="replicas equal bit for bit after each exchange",
        ),
    ),
    "one_bit_lamb": (
        Example({"learning_rate": 1e-3}, peers="DeepSpeed", invariant=_REPLICAS),
    ),
    "demo": (
        Example(
            {"learning_rate": 1e-3},
            peers="DeMo, DeToNATION, Psyche",
            invariant=_REPLICAS,
        ),
        Example(
            {"learning_rate": 1e-3, "compressor": "randk(0.03, scaled=False)"},
            known_as="FlexDeMo, random",
            peers="DeToNATION",
            invariant=_REPLICAS,
        ),
    ),
    "gradient_tracking": (
        Example(
            {"learning_rate": 0.1},
            known_as="DSGT. DIGing mixes before the step, and needs far smaller "
            "learning rates",
            peers="BlueFog, epfml",
            invariant="mean of y = mean gradient",
        ),
    ),
    "decentralized": (
        Example(
            {"topology": "ring"},
            known_as="D-PSGD",
            peers="Bagua, BlueFog, epfml, SGP (hivemind)",
            invariant=_MEAN_KEPT,
        ),
        Example(
            {"topology": "one_peer_exponential"},
            known_as="D-PSGD, one peer",
            peers="BlueFog, epfml, SGP (Bagua)",
            invariant=_MEAN_KEPT,
        ),
        Example(
            {"topology": "random_matching"},
            known_as="AD-PSGD's pairs",
            peers="SGP (epfml)",
            invariant=_MEAN_KEPT,
        ),
    ),
    "low_precision_decentralized": (
        Example(
            {},
            known_as="DCD-PSGD",
            peers="epfml (Bagua)",
            invariant="replicas of neighbours equal theirs bit for bit",
        ),
    ),
    "ecd_psgd": (
        Example(
            {"compressor": "qsgd(levels=127, bucket=512)"},
            peers="epfml",
            invariant="estimates unbiased, their variance as derived",
        ),
    ),
    "moniqua": (
        Example(
            {"theta": 1.0},
            peers="none",
            invariant=_MEAN_KEPT + ", to a step of the grid",
        ),
    ),
    "quantized_gossip": (
        Example(
            {"compressor": "minmax_uint8"},
            known_as="naive quantized gossip",
            peers="none (the cautionary baseline)",
            invariant="floor and walk of the mean as derived",
        ),
    ),
    "async_model_average": (
        Example(
            {"local_steps": 8, "staleness": 4},
            peers="(Bagua, BytePS, BlueFog, hivemind, SGP: in real time)",
            invariant=_MEAN_KEPT,
        ),
    ),
    "local_sgd": (
        Example(
            {"local_steps": 8},
            peers="DDP, BlueFog, hivemind, epfml, OpenDiLoCo, torchft, MaxText, "
            "FedJAX, fl_pytorch (Bagua, DeepSpeed, DrJAX)",
            invariant=_MEAN_KEPT,
        ),
    ),
    "local_only": (Example({}, peers="PFLlib", invariant=_MEAN_KEPT),),
    "hierarchical_averaging": (
        Example(
            {"periods": {4: 4, 16: None}},
            known_as="multi-period averaging",
            peers="DDP",
            invariant=_MEAN_KEPT,
        ),
    ),
    "scaffnew": (
        Example(
            {"local_steps": 8},
            peers="(fl_pytorch: SCAFFOLD)",
            invariant=_MEAN_KEPT + "; corrections add up to zero",
        ),
    ),
    "scaffold": (
        Example(
            {"local_steps": 8},
            known_as="SCAFFOLD",
            peers="fl_pytorch, pfl-research",
            invariant="the server's control is the mean of all controls",
        ),
    ),
    "fedavg": (Example({"local_steps": 8}, peers="Flower, FedJAX", invariant=_MEET),),
    "fedavgm": (Example({"local_steps": 8}, peers="Flower", invariant=_MEET),),
    "fedadam": (
        Example(
            {"local_steps": 8, "outer_learning_rate": 0.03},
            peers="Flower, with bias correction",
            invariant=_MEET,
        ),
    ),
    "fedyogi": (
        Example(
            {"local_steps": 8, "outer_learning_rate": 0.03},
            peers="Flower",
            invariant=_MEET,
        ),
    ),
    "fedbuff": (Example({"local_steps": 8}, peers="FLSim", invariant=_MEET),),
    "fedasync": (Example({"local_steps": 8}, peers="FLSim", invariant=_MEET),),
    "fedprox": (
        Example(
            {"local_steps": 8, "proximal": 0.01},
            peers="Flower, FedJAX",
            invariant=_MEET,
        ),
    ),
    "slowmo": (
        Example(
            {"local_steps": 12, "learning_rate": 0.1},
            peers="(FedJAX, torchft)",
            invariant=_MEET,
        ),
    ),
    "diloco": (
        Example(
            {"local_steps": 100},
            peers="OpenDiLoCo, torchft, MaxText, FedJAX (DrJAX, fl_pytorch)",
            invariant=_MEET,
        ),
        Example(
            {"local_steps": 100, "compressor": "blockwise(4)"},
            peers="OpenDiLoCo, torchft",
            invariant=_MEET,
        ),
    ),
    "eager_diloco": (
        Example(
            {"local_steps": 100},
            peers="(torchft, MaxText: delayed)",
            invariant="workers are apart by a share of their last moves",
        ),
    ),
    "edit": (
        Example(
            {"local_steps": 100},
            peers="EDiT (ATorch)",
            invariant="weights of moves add up to 1",
        ),
    ),
    "sparse_loco": (
        Example({}, peers="Templar", invariant="discounted moves - sent = errors"),
    ),
    "noloco": (
        Example(
            {"local_steps": 50},
            peers="NoLoCo",
            invariant="the mean moves as DiLoCo's with heavy-ball momentum",
        ),
    ),
    "streaming_diloco": (
        Example(
            {"local_steps": 100, "fragments": 4, "compressor": "blockwise(4)"},
            peers="torchft, MaxText (with other codes)",
            invariant="sent + errors = moves, summed over time",
        ),
    ),
    "sparta": (Example({}, peers="EXO gym", invariant=_MEAN_KEPT),),
    "cocktail_sgd": (
        Example(
            {"compressor": "chain(topk(0.1), blockwise(4, 128))", "ratio": 0.1},
            peers="CocktailSGD",
            invariant="sent + errors = moves, summed over time",
        ),
    ),
    "choco_sgd": (
        Example(
            {"compressor": "sign(l1)", "consensus_step_size": 0.3},
            peers="epfml",
            invariant=_MEAN_KEPT,
        ),
    ),
    "delayed_choco": (
        Example(
            {"compressor": "sign(l1)", "consensus_step_size": 0.1},
            peers="none",
            invariant=_MEAN_KEPT,
        ),
    ),
    "exact_diffusion": (Example({}, peers="BlueFog, epfml", invariant=_MEAN_KEPT),),
    "d2": (
        Example(
            {"topology": "ring(self_weight=0.5)"},
            peers="BlueFog, epfml",
            invariant=_MEAN_KEPT,
        ),
    ),
    "relay_sgd": (
        Example(
            {},
            known_as="RelaySGD",
            peers="epfml",
            invariant="counts reach n - 1 after the tree's diameter",
        ),
    ),
    "quasi_global_momentum": (
        Example(
            {"learning_rate": 0.1},
            known_as="QG-DSGDm",
            peers="epfml",
            invariant="mean moves as one worker's",
        ),
    ),
    "deep_squeeze": (
        Example(
            {"compressor": "minmax_uint8", "consensus_step_size": 0.8},
            peers="epfml",
            invariant=_MEAN_KEPT,
        ),
    ),
    "stochastic_gradient_push": (
        Example(
            {}, known_as="SGP", peers="BlueFog, epfml, SGP", invariant="mass sums to n"
        ),
    ),
    "overlapped_push": (
        Example(
            {"staleness": 1},
            known_as="overlapped SGP",
            peers="SGP",
            invariant="mass, with that in flight, sums to n",
        ),
    ),
}

_FOR_SHORT_RUNS: Mapping[str, Mapping[str, Any]] = {
    "signum": {"learning_rate": 1e-3},
    "distributed_lion": {"learning_rate": 1e-3},
    "sparse_loco": {"outer_learning_rate": 0.5},
}
"""Values that `bagua-jax list` suggests in place of the papers'; the bytes stay."""


def _options(name: str) -> dict[str, Any]:
    """Return the first example's arguments, except those that a config supplies."""
    first, *_ = EXAMPLES.get(name, (Example(),))
    supplied = REGISTRY[name]._declared.takes
    options = {**first.options, **_FOR_SHORT_RUNS.get(name, {})}
    return {k: x for k, x in options.items() if k not in supplied}


def _as_entry(name: str, without: Collection[object] = ()) -> str:
    """Write the first example of an algorithm as an entry of ``algorithms``."""
    options = (f", {k}: {x}" for k, x in _options(name).items() if k not in without)
    return f"{{name: {name}{''.join(options)}}}"
