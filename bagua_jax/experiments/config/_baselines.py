"""The baselines of federated learning, and the line of a config that runs each."""

from typing import NamedTuple


class Baseline(NamedTuple):
    """A published method that is a setting of an algorithm."""

    name: str
    line: str  # an entry of `algorithms`, after plain SGD
    source: str
    notes: str  # the meaning of its numbers, and how it differs from the paper


BASELINES = (
    Baseline(
        "FedAvg",
        "local_sgd(local_steps=10)",
        "McMahan et al., arXiv 1602.05629",
        "The server averages the models.",
    ),
    Baseline(
        "FedAvgM",
        "diloco(local_steps=10, outer_optimizer=sgd(1.0, momentum=0.9))",
        "Hsu et al., arXiv 1909.06335",
        "The server has heavy-ball momentum; add nesterov=true for Nesterov's.",
    ),
    Baseline(
        "FedAdam",
        "diloco(local_steps=10, outer_optimizer=adam(0.1, b2=0.99, eps=0.001))",
        "Reddi et al., arXiv 2003.00295",
        "The paper's tau is eps. Unlike its Algorithm 2, Adam corrects the bias of "
        "both moments, and the second starts from 0, so early steps differ.",
    ),
    Baseline(
        "FedProx",
        "slowmo(local_steps=10, outer_momentum=0, proximal=0.01)",
        "Li et al., arXiv 1812.06127",
        "The paper's mu is proximal. The config supplies the learning rate.",
    ),
    Baseline(
        "SCAFFOLD",
        "scaffold(local_steps=10)",
        "Karimireddy et al., arXiv 1910.06378",
        "Option II, from controls of 0. The global step size is outer_learning_rate.",
    ),
    Baseline(
        "ProxSkip",
        "scaffnew(local_steps=1, probability=0.1)",
        "Mishchenko et al., arXiv 2202.09357",
        "Its form for federated learning, Scaffnew. Every worker takes part, and "
        "bytes are counted as their expected value.",
    ),
)

IN_COMMON = (
    "Each line is an entry of `algorithms`, with plain SGD as the optimizer. "
    "`participation` samples a cohort of clients. With `local_epochs` in the config, "
    "leave out local_steps: clients then count by their size (not for ProxSkip)."
)


def find(name: str) -> Baseline | None:
    """Return the baseline of this name, in any letter case.

    Example:
        >>> find("fed_avg").line
        'local_sgd(local_steps=10)'
    """
    letters = "".join(filter(str.isalnum, name)).lower()
    return next((x for x in BASELINES if x.name.lower() == letters), None)
