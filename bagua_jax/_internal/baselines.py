"""The names that papers compare against, and the algorithm that runs each."""

import dataclasses
from collections.abc import Mapping, Sequence


@dataclasses.dataclass(frozen=True)
class Baseline:
    """A published method, as a setting of an algorithm after plain SGD.

    Attributes:
        name: its name in papers.
        algorithm: a name in the registry.
        options: the algorithm's arguments, as a config writes them.
        source: its paper.
        notes: the meaning of its numbers, and its differences from the paper.
        also: its other names.
        is_built_in: if false, the algorithm is only the nearest method.
    """

    name: str
    algorithm: str
    options: Mapping[str, str | float]
    source: str
    notes: str
    also: tuple[str, ...] = ()
    is_built_in: bool = True

    @property
    def line(self) -> str:
        """Its entry in a config's ``algorithms``."""
        options = ", ".join(
            f"{k}={str(x).lower() if isinstance(x, bool) else x}"
            for k, x in self.options.items()
        )
        return f"{self.algorithm}({options})" if options else self.algorithm

    def call(self, function: str) -> str:
        """Write it as a call of a function of ``theory``, which has its own rate.

        Example:
            >>> find("signsgd").call("simulate")
            "simulate('signum', problem, dict(momentum=0), ...)"
        """
        pairs = [f"{k}={x!r}" for k, x in self.options.items() if k != "learning_rate"]
        options = f", dict({', '.join(pairs)})" if pairs else ""
        return f"{function}({self.algorithm!r}, problem{options}, ...)"

    def advice(self, spelling: str) -> str:
        """Answer someone who has typed the name; ``spelling`` is in their syntax."""
        verb = "is written" if self.is_built_in else "is not built in. The nearest is"
        return f"{self.name} {verb} {spelling}. {self.notes}"


BASELINES = (
    Baseline(
        "Minibatch SGD",
        "gradient_allreduce",
        {},
        "",
        "With full batches it is gradient descent.",
        also=("SGD", "GD", "DDP", "FedSGD"),
    ),
    Baseline(
        "FedAvg",
        "fedavg",
        {"local_steps": 10},
        "McMahan et al., arXiv 1602.05629",
        "The server averages the models.",
    ),
    Baseline(
        "FedAvgM",
        "fedavgm",
        {"local_steps": 10},
        "Hsu et al., arXiv 1909.06335",
        "The server has heavy-ball momentum; diloco has Nesterov's.",
    ),
    Baseline(
        "FedAdam",
        "fedadam",
        {"local_steps": 10, "outer_learning_rate": 0.1},
        "Reddi et al., arXiv 2003.00295",
        "The paper's tau is eps. As in its Algorithm 2, the bias is not corrected.",
    ),
    Baseline(
        "FedYogi",
        "fedyogi",
        {"local_steps": 10, "outer_learning_rate": 0.1},
        "Reddi et al., arXiv 2003.00295",
        "The paper's tau is eps. As in its Algorithm 2, the bias is not corrected.",
    ),
    Baseline(
        "FedProx",
        "fedprox",
        {"local_steps": 10, "proximal": 0.01},
        "Li et al., arXiv 1812.06127",
        "The paper's mu is proximal.",
    ),
    Baseline(
        "FedPAQ",
        "fedavg",
        {"local_steps": 10, "compressor": "qsgd(7)"},
        "Reisizadeh et al., arXiv 1909.13014",
        "The compressor may be any unbiased one.",
    ),
    Baseline(
        "SCAFFOLD",
        "scaffold",
        {"local_steps": 10},
        "Karimireddy et al., arXiv 1910.06378",
        "It is option II, from controls of 0. The global step size is "
        "outer_learning_rate.",
    ),
    Baseline(
        "ProxSkip",
        "scaffnew",
        {"local_steps": 1, "probability": 0.1},
        "Mishchenko et al., arXiv 2202.09357",
        "This is its form for federated learning, Scaffnew. Every worker takes part.",
        also=("Scaffnew",),
    ),
    Baseline(
        "QSGD",
        "compressed_sgd",
        {"compressor": "qsgd(7)"},
        "Alistarh et al., arXiv 1610.02132",
        "The paper's s is 7 here. The code has a fixed length.",
    ),
    Baseline(
        "TernGrad",
        "compressed_sgd",
        {"compressor": "terngrad(2.5)", "unsafe": True, "bucket_bytes": 1},
        "Wen et al., arXiv 1705.07878",
        "Each leaf is clipped and scaled alone; unsafe allows the bias of clipping. "
        "Unlike in the paper, workers do not share scales, and sigma is measured from "
        "0.",
    ),
    Baseline(
        "DCGD",
        "compressed_sgd",
        {"compressor": "randk(0.1, mask=private)"},
        "Khirirat et al., arXiv 1806.06573",
        "The compressor may be any unbiased one.",
        also=("rand-k", "random-k"),
    ),
    Baseline(
        "EF-SGD",
        "ef_sgd",
        {"compressor": "topk(0.01)"},
        "Stich et al., arXiv 1809.07599",
        "It equals the paper's method at a constant learning rate.",
        also=("EF", "EF14", "MEM-SGD", "top-k"),
    ),
    Baseline(
        "EF-signSGD",
        "ef_sgd",
        {"compressor": "sign(l1)"},
        "Karimireddy et al., arXiv 1901.09847",
        "It equals the paper's method at a constant learning rate.",
    ),
    Baseline(
        "signSGD",
        "signum",
        {"learning_rate": 0.001, "momentum": 0},
        "Bernstein et al., arXiv 1802.04434",
        "Workers take a majority vote. A tie counts as +1 and -1 in turn.",
    ),
    Baseline(
        "D-PSGD",
        "decentralized",
        {"topology": "ring"},
        "Lian et al., arXiv 1705.09056",
        "This is gossip, and unrelated to differential privacy.",
        also=("DSGD", "DGD"),
    ),
    Baseline(
        "SGP",
        "stochastic_gradient_push",
        {},
        "Assran et al., arXiv 1811.10792",
        "Its default graph is the paper's directed exponential one.",
    ),
    Baseline(
        "DSGT",
        "gradient_tracking",
        {"learning_rate": 0.1},
        "Pu and Nedic, arXiv 1805.11454",
        "Workers mix their models after the step.",
    ),
    Baseline(
        "DoubleSqueeze",
        "compressed_mean",
        {"compressor": "sign(l1)", "plan": "scatter_reduce"},
        "Tang et al., arXiv 1905.05957",
        "It runs DoubleSqueeze on each of n parts of the vector, each with its scale.",
        is_built_in=False,
    ),
    Baseline(
        "FedNova",
        "fedavg",
        {"local_steps": 10},
        "Wang et al., arXiv 2007.07481",
        "The two are equal if all clients take equally many steps. "
        "docs/federated_reference.md has the code of FedNova.",
        is_built_in=False,
    ),
    Baseline(
        "EXTRA",
        "exact_diffusion",
        {},
        "Shi et al., arXiv 1404.6264",
        "Unlike EXTRA, it also mixes the gradients.",
        is_built_in=False,
    ),
    Baseline(
        "DIGing",
        "gradient_tracking",
        {"learning_rate": 0.1},
        "Nedic et al., arXiv 1607.03218",
        "It mixes after the step, and DIGing before it.",
        is_built_in=False,
    ),
)

PERSONAL = (
    Baseline(
        "FedPer",
        "fedavg",
        {"local_steps": 10, "personal": "head"},
        "Arivazhagan et al., arXiv 1912.00818",
        "Replace head by a part of the path of your model's last layer.",
    ),
    Baseline(
        "FedBN",
        "fedavg",
        {"local_steps": 10, "personal": "BatchNorm"},
        "Li et al., arXiv 2102.07623",
        "Replace BatchNorm by a part of the paths of your model's normalizations.",
    ),
)
"""Methods that only a config can run, because ``personal`` is one of its fields."""

IN_CONFIGS = (*BASELINES, *PERSONAL)

IN_COMMON = (
    "Each line is an entry of `algorithms`, with plain SGD as the optimizer. With "
    "`local_epochs` in the config, leave out local_steps (not for ProxSkip)."
)


def find(name: str, among: Sequence[Baseline] = BASELINES) -> Baseline | None:
    """Return the baseline of this name, in any letter case and punctuation.

    Example:
        >>> find("fed_avg").line
        'fedavg(local_steps=10)'
    """
    by_letters = {_letters(own): x for x in among for own in (x.name, *x.also)}
    return by_letters.get(_letters(name))


def _letters(name: str) -> str:
    """Keep a colon, so that a user's ``module:name`` is never a baseline."""
    return "".join(x for x in name.lower() if x.isalnum() or x == ":")
