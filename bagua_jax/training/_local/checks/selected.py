"""Warn of arrays that ``params=`` selects, although the step does not train them.

A frozen weight is sent in vain, and an outer step spoils a moving average.
"""

from collections.abc import Callable, Collection, Sequence

from bagua_jax._internal import warning, wasted
from bagua_jax.training._local.analysis.tracing import Ordinary
from bagua_jax.training._local.arrays import trees

_FOR_NNX = (
    " For a state (model, optimizer, ...) of NNX, pass params=lambda s: "
    "nnx.state(s[0], s[1].wrt)."
)


def warn_of_frozen(
    ordinary: Ordinary,
    params: Sequence[int],
    frozen: Collection[int],
    form: trees.Form,
    frozen_with: Callable[[trees.Form], Collection[int]],
) -> None:
    """Warn if a large part of the parameters is not trained.

    Args:
        ordinary: the state.
        params: the indices of the parameters among its arrays.
        frozen: those of the parameters that no data reaches in this call.
        form: the call's ``(args, kwargs)``, without their arrays.
        frozen_with: returns such indices for a call with another form.
    """
    # A flag or a string may let networks take turns. Only a flag's values are known.
    flags = {k: constant for k, constant in enumerate(form.constants) if constant}
    if not frozen or any(kind is not bool for _, kind in flags.values()):
        return
    for k, (value, _) in flags.items():
        if _listed(ordinary, params, frozen):
            flipped = (*form.constants[:k], (not value, bool), *form.constants[k + 1 :])
            frozen = {*frozen} & {*frozen_with(form._replace(constants=flipped))}
    listed = _listed(ordinary, params, frozen)
    if listed and not {*params} <= {*frozen}:
        warning.warn(
            "local_training: params= selects arrays that the step does not train, such "
            f"as frozen weights: {listed}. The algorithm exchanges them in vain, and "
            "each worker stores its own copy. Unless later steps train them, leave "
            f"them out of params=.{_cure_for_nnx(ordinary)}"
        )


def warn_of_averages(ordinary: Ordinary, averages: Sequence[int]) -> None:
    """Warn of these arrays of a state, which are moving averages with an outer step."""
    if not averages:
        return
    names = ordinary.form.names()
    warning.warn(
        "local_training: params= selects moving averages, such as an EMA of the "
        "weights, running statistics or an optimizer's moments: "
        f"{trees.listed([names[k] for k in averages])}. This algorithm does not just "
        "average them, as local_sgd does. It moves them like trained weights, as by an "
        "outer step, which makes them wrong. "
        "Leave them out of params=; step.average still takes the workers' mean."
        f"{_cure_for_nnx(ordinary)}"
    )


def _listed(ordinary: Ordinary, params: Sequence[int], frozen: Collection[int]) -> str:
    leaves = [
        wasted.Leaf(f"state{name}", t.size * t.dtype.itemsize)
        for name, t in zip(ordinary.form.names(), ordinary.types, strict=True)
    ]
    unused = [leaves[k] for k in params if k in frozen]
    trained = [leaves[k] for k in params if k not in frozen]
    return wasted.describe(unused, trained, "on each worker")


def _cure_for_nnx(ordinary: Ordinary) -> str:
    return "" if ordinary.view.graph is None else _FOR_NNX
