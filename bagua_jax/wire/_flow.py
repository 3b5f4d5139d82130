"""Trace an algorithm's step, and follow its means and gradients over many steps.

The counts of papers depend on who needs a value. A mean that only the server uses is
not sent back, and a gradient that never reaches the model is not evaluated. A mean
that is only recorded is not sent at all.
"""

import collections
import functools
import zlib
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import _guard
from bagua_jax._internal import jaxprs, link_notes
from bagua_jax._internal.extra_args import accepting, extra_args, starts_from_init
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax._internal.replication import AxisName, worker_local
from bagua_jax._internal.workarounds import fusion

_OWN = frozenset({("own", 0)})  # the mark of values that differ between workers


def noted_step(tx: Any, params: Any, axis_name: AxisName, **further: Any) -> None:
    """Take one step with stand-ins for the gradients, and with notes for the counts.

    ``further`` are keywords of its update.
    """

    def gradient(kind):
        def stand_in(x):
            total = sum(jnp.sum(leaf).real.astype(float) for leaf in jax.tree.leaves(x))
            noted = link_notes.on_value(total, gradient=kind)
            own = jax.tree.map(lambda leaf: leaf + noted.astype(leaf.dtype), x)
            return worker_local(own, axis_name)

        return stand_in

    def carried(age, path, x):
        if not isinstance(x, jax.Array | np.ndarray | np.generic | int | float):
            return x
        place = zlib.crc32(jax.tree_util.keystr(path).encode())
        return link_notes.on_value(jnp.asarray(x), carry=place, of=path[0].key, age=age)

    old = {"model": params, "state": accepting(tx).init(params)}
    old = jax.tree.map_with_path(functools.partial(carried, "old"), old)
    x, extra = old["model"], extra_args(gradient("batch"), gradient("full")) | further
    # Ordered buckets would seem to need each other.
    with fusion.unordered_buckets(), starts_from_init(True), _guard.off():
        updates, state = tx.update(gradient("batch")(x), old["state"], x, **extra)
    new = {"model": optax.apply_updates(x, updates), "state": state}
    jax.tree.map_with_path(functools.partial(carried, "new"), new)


def notes_of(eqn: Any) -> dict[str, str]:
    """Return the notes that an equation puts on a value."""
    return link_notes.read(forms.label(eqn) or "")


class Flow(NamedTuple):
    """Where values go. Equations are named by their ``id``.

    Attributes:
        served: for each ``from_server``, the collectives that its vector is made of.
        needed: collectives whose results enter a later message of a worker.
        used: gradients that reach the model.
        idle: messages that reach neither the model nor the state of a noted step.
        serves_own: whether the vector of a ``from_server`` differs between workers.
    """

    served: dict[int, set[int]]
    needed: set[int]
    used: set[int]
    idle: set[int]
    serves_own: bool


@functools.lru_cache(2)  # each count of a step asks for it
def follow(jaxpr: Any, axis: str, *, one_step: bool = False) -> Flow:
    """Follow the values of a traced step, by default also through its noted state."""
    seen: dict[Any, frozenset] = collections.defaultdict(frozenset)
    served: dict[int, frozenset] = collections.defaultdict(frozenset)

    sent: dict[int, frozenset] = collections.defaultdict(frozenset)

    def join(marks):
        return frozenset().union(*marks)

    def only(kind, marks):
        return frozenset(mark for mark in marks if mark[0] == kind)

    def through(eqn, marks):
        """Return the marks that pass a message, and its own."""
        return only("gradient", marks) | only("message", marks) | {("message", id(eqn))}

    def rule(eqn, inputs):
        marks, notes = join(inputs), notes_of(eqn)
        if eqn.primitive.name == "optimization_barrier":
            return inputs
        if is_collective(eqn, [axis]):
            sent[id(eqn)] |= marks
            is_gossip = eqn.primitive.name == "ppermute" and not link_notes.read(
                str(eqn.source_info.name_stack)
            )
            new = _OWN if is_gossip else {("mean", id(eqn))}
            marks = through(eqn, marks) | new
        elif "server" in notes:
            served[id(eqn)] |= marks
            marks = through(eqn, marks)
        elif "gradient" in notes:
            marks |= _OWN | {("gradient", id(eqn))}
        elif "carry" in notes:
            marks = seen[notes["carry"]] = seen[notes["carry"]] | marks
            seen[notes["of"]] |= marks
        return [marks] * len(eqn.outvars)

    def ids(kind, marks):
        return {place for _, place in only(kind, marks)}

    inputs = [frozenset()] * len(forms.Body.of(jaxpr).jaxpr.invars)
    while True:
        before = dict(seen)
        jaxprs.propagate(jaxpr, inputs, join, rule)
        if one_step or seen == before:
            break
    idle = set()
    if "model" in seen:
        idle = {*sent, *served} - ids("message", seen["model"] | seen["state"])
    sent = {k: marks for k, marks in sent.items() if k not in idle}
    served = {k: marks for k, marks in served.items() if k not in idle}
    return Flow(
        served={server: ids("mean", marks) for server, marks in served.items()},
        needed=ids("mean", join(sent.values())),
        used=ids("gradient", seen["model"]),
        idle=idle,
        serves_own=join(served.values()) >= _OWN,
    )
