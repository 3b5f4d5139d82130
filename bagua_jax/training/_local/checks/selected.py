"""Say that ``params=`` selects other arrays than the step trains.

A network that is left out is never exchanged. A frozen weight is sent in vain, and an
outer step spoils a statistic.
"""

from collections.abc import Collection, Mapping, Sequence

from bagua_jax._internal import unused_arrays, warning
from bagua_jax.training._local.analysis.tracing import Ordinary
from bagua_jax.training._local.arrays import trees

_FOR_NNX = (
    " For a state (model, optimizer, ...) of NNX, pass params=lambda s: "
    "nnx.state(s[0], s[1].wrt)."
)


def require_none_left_out(ordinary: Ordinary, trained: Collection[int]) -> None:
    """Raise if there are such arrays, which neither argument selects."""
    if not trained:
        return
    names = ordinary.form.names()
    listed = trees.listed([names[k] for k in sorted(trained)])
    raise ValueError(
        f"local_training: the step trains {listed}, which "
        "params= does not select, so it would never be exchanged. Select all trained "
        "networks, as in params=lambda s: (s.actor, s.critic). If each worker should "
        "train its own, select it with personal=lambda s: s.critic. In mid-run, make a "
        "new local_training for that, and start it from step.average(state)."
    )


def require_lasting(ordinary: Ordinary, undone: Mapping[int, Sequence[int]]) -> None:
    """Raise if the step computes parameters from a model in other arrays."""
    if not undone:
        return
    names = ordinary.form.names()
    p, sources = next(iter(undone.items()))
    raise ValueError(
        f"local_training: the step computes state{names[p]} from "
        f"{', '.join(f'state{names[k]}' for k in sources[:4])}, and not only from "
        "its own old value. Training therefore undoes every exchange, wholly or "
        "in part. In params=, also select the leaves that hold the model, as in "
        "params=lambda s: (s.params, s.master). If they are an optimizer's, select all "
        "of its floats, and use local_sgd: params=lambda s: [x for x in "
        "jax.tree.leaves(s) if x.dtype == jnp.float32]."
    )


def warn_of_frozen(
    ordinary: Ordinary, params: Sequence[int], frozen: Collection[int]
) -> None:
    """Warn if the ``frozen`` ones are a large part of the parameters."""
    listed = _listed(ordinary, params, frozen)
    if listed and not {*params} <= {*frozen}:
        warning.warn(
            "local_training: params= selects arrays that the step does not train, such "
            f"as frozen weights: {listed}. The algorithm exchanges them in vain, and "
            "each worker stores its own copy. Unless later steps train them, leave "
            f"them out of params=.{_cure_for_nnx(ordinary)}"
        )


def outer_step_refusal(ordinary: Ordinary, arrays: Sequence[int]) -> ValueError:
    """Describe selected arrays that are no weights, and would get an outer step."""
    names = ordinary.form.names()
    return ValueError(
        "local_training: params= selects arrays that no gradient trains, such as "
        f"statistics: {trees.listed([names[k] for k in arrays])}. This algorithm would "
        "not just average them, as local_sgd does, but move them like weights, which "
        "makes them wrong. Leave them out of params=; step.average still takes the "
        f"workers' mean.{_cure_for_nnx(ordinary)}"
    )


def _listed(ordinary: Ordinary, params: Sequence[int], frozen: Collection[int]) -> str:
    leaves = [
        unused_arrays.Leaf(f"state{name}", t.size * t.dtype.itemsize)
        for name, t in zip(ordinary.form.names(), ordinary.types, strict=True)
    ]
    unused = [leaves[k] for k in params if k in frozen]
    trained = [leaves[k] for k in params if k not in frozen]
    return unused_arrays.describe(unused, trained, "on each worker")


def _cure_for_nnx(ordinary: Ordinary) -> str:
    return "" if ordinary.view.graph is None else _FOR_NNX
