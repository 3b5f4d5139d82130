"""Trace a message as one equation, and tell messages from a layer's work."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.workarounds import ties
from bagua_jax.training._exchange import discarded

SEND, FETCH = "send_gradients", "fetch_weights"
"""The kinds of messages. They are also the names of their calls in the program."""

GATES: dict[str | None, int] = {SEND: 2, FETCH: 1}
"""The last inputs of a message: for each compressed hop, a token that its result waits
for. They are constants until a tie replaces them."""

BEGIN, END = -2, -1
"""The places of a message's two tokens among the outputs of its equation."""

arrived_p = discarded.marker("arrived")  # keeps tokens from being removed as dead code
probe_p = discarded.marker("probe")


def probe(
    x: jax.Array, token_of: Callable[[jax.Array], jax.Array], is_result: bool
) -> jax.Array:
    """Mark an operand or a result of a product, for messages to wait for its token."""
    return probe_p.bind(x, token_of=token_of, is_result=is_result)[0]


def with_tokens(communicate: Callable[[list, list], list]) -> Callable[..., tuple]:
    """Let a function also return a token of its arrays, and one of its results.

    The second one reads all gates, so that none is removed as dead code.
    """

    def run(arrays, gates):
        results = communicate(arrays, gates)
        return results, ties.token_of(arrays), ties.token_of((results, gates))

    return run


def message(
    kind: str, communicate: discarded.Communicate, arrays: Sequence[Any]
) -> list[jax.Array]:
    """Trace a message as one equation, which may be moved, and loses its unused arrays.

    Args:
        kind: ``SEND`` or ``FETCH``.
        communicate: takes the places of some arrays, these arrays, and the gates. It
            returns the arrays that arrive, and the tokens of :func:`with_tokens`.
        arrays: the arrays to send.
    """

    def call(arrays, gates):
        return discarded.without_unused(communicate, range(len(arrays)), arrays, gates)

    call.__name__ = kind
    results, *tokens = jax.jit(call)(list(arrays), [np.float32(0)] * GATES[kind])
    return arrived_p.bind(*tokens, *results, dropped=len(tokens))


def kind_of(eqn: Any) -> str | None:
    """Return the kind of a message; ``None`` for other equations."""
    name = eqn.params.get("name")
    return name if isinstance(name, str) and name in (SEND, FETCH) else None


def has_message(eqn: Any) -> bool:
    """Return whether an equation is or holds a message."""
    return bool(kind_of(eqn)) or any(map(kind_of, forms.equations_in(eqn)))


def is_work(eqn: Any) -> bool:
    """Return whether an equation is or holds a product, a kernel or an effect."""
    if kind_of(eqn):
        return False
    return any(
        e.primitive.name in kinds.CONTRACTIONS
        or isinstance(forms.nested(e), forms.Kernel)
        or forms.has_effects(e)
        for e in (eqn, *forms.equations_in(eqn))
    )


def variables(atoms: Iterable[Any]) -> list[Any]:
    """Leave out the literals."""
    return [atom for atom in atoms if not isinstance(atom, Literal)]


def past_barriers(jaxpr: Any) -> Any:
    """Let fetches read their weights from in front of barriers.

    The barrier of ``jax.checkpoint`` would make them wait for the layer before. It is
    there to keep XLA from reusing the first gather, which a tie or a loop does, too.
    """
    wanted, earlier = set(), {}
    for eqn in reversed(jaxpr.eqns):
        if eqn.primitive.name == "optimization_barrier":
            own = {
                b: a
                for a, b in zip(eqn.invars, eqn.outvars, strict=True)
                if b in wanted
            }
            earlier = {
                b: own.get(a, a) if variables([a]) else a for b, a in earlier.items()
            } | own
            wanted.update(variables(own.values()))
        elif kind_of(eqn) == FETCH or (
            wanted.intersection(eqn.outvars) and not is_work(eqn)
        ):
            wanted.update(variables(eqn.invars))
    read = lambda atom: earlier.get(atom, atom) if variables([atom]) else atom  # noqa: E731
    eqns = [eqn.replace(invars=list(map(read, eqn.invars))) for eqn in jaxpr.eqns]
    return jaxpr.replace(eqns=eqns)
