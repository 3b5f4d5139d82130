"""Rotate a ``scan``: an iteration fetches for the next one, and sends for the last.

A layer needs its weights before all its work, and has its gradient after all of it, so
neither message can overlap with its own iteration. The first and the last iteration run
outside of the loop, so that no message is added.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms
from bagua_jax.training._exchange.grid import for_this_mesh, in_mesh_of
from bagua_jax.training._exchange.pipeline import deadlines
from bagua_jax.training._exchange.pipeline.messages import (
    FETCH,
    SEND,
    arrived_p,
    has_message,
    is_work,
    kind_of,
    past_barriers,
    variables,
)


class Stages(NamedTuple):
    """The body of a ``scan`` in three parts, which can run in different iterations.

    Attributes:
        fetch: the equations that gather weights, from the scan's inputs and counters.
        layer: the others.
        send: the equations that send gradients, and all that depend on them.
        counters: the places in the carry that ``fetch`` updates for itself.
        late: the places among the body's outputs that ``send`` computes.
        fetched: the variables that ``fetch`` hands to the layer.
        waiting: those that the layer hands to ``send``.
    """

    fetch: list[Any]
    layer: list[Any]
    send: list[Any]
    counters: list[int]
    late: list[int]
    fetched: list[Any]
    waiting: list[Any]

    @classmethod
    def of(cls, form: forms.Scan) -> "Stages":
        """Divide a body; ``fetch`` and ``send`` are empty if nothing can move."""
        jaxpr = past_barriers(form.body.jaxpr)
        consts, carry, xs = form.split(jaxpr.invars)
        given = {*jaxpr.constvars, *consts, *xs}
        fetch, counters, fetched = _fetching(jaxpr, given, carry)
        send, late = _sending(jaxpr, carry)
        moved = {id(eqn) for eqn in send}
        moved |= {id(e) for e in fetch if kind_of(e) or e.primitive is arrived_p}
        layer = [eqn for eqn in jaxpr.eqns if id(eqn) not in moved]
        own = given | {v for eqn in send for v in eqn.outvars}
        own |= {carry[i] for i in late if i < len(carry)}
        reads = variables(v for eqn in send for v in eqn.invars)
        waiting = [v for v in dict.fromkeys(reads) if v not in own]
        return cls(fetch, layer, send, counters, late, fetched, waiting)


def _fetching(jaxpr: Any, given: set, carry: list) -> tuple[list, list[int], list]:
    """Find the gathers that need no layer's result; counters in the carry may help."""
    is_light = lambda e: kind_of(e) == FETCH or not (is_work(e) or has_message(e))  # noqa: E731
    eqns = list(filter(is_light, jaxpr.eqns))
    counters = list(range(len(carry)))
    while True:
        free, early = given | {carry[i] for i in counters}, []
        for eqn in eqns:
            if free.issuperset(variables(eqn.invars)):
                early.append(eqn)
                if eqn.primitive is not arrived_p:
                    free.update(eqn.outvars)
        kept = [i for i in counters if free.issuperset(variables([jaxpr.outvars[i]]))]
        if kept == counters:
            break
        counters = kept
    fetched = [v for eqn in early if eqn.primitive is arrived_p for v in eqn.outvars]
    needed = {*fetched, *variables(jaxpr.outvars[i] for i in counters)}
    fetch = []
    for eqn in reversed(early if fetched else []):
        if needed.intersection(eqn.outvars):
            needed.update(variables(eqn.invars))
            fetch.append(eqn)
    return fetch[::-1], counters if fetched else [], fetched


def _sending(jaxpr: Any, carry: list) -> tuple[list, list[int]]:
    """Find the sends and all that they lead to, unless a layer's work needs them."""
    places: list[int] = []
    while True:
        late, send = {carry[i] for i in places if i < len(carry)}, []
        for eqn in jaxpr.eqns:
            if kind_of(eqn) == SEND or late.intersection(variables(eqn.invars)):
                send.append(eqn)
                late.update(eqn.outvars)
        outs = enumerate(jaxpr.outvars)
        found = [i for i, v in outs if late.intersection(variables([v]))]
        if found == places:
            return ([], []) if any(map(is_work, send)) else (send, places)
        places = found


class _State(NamedTuple):
    """What a rotated loop carries.

    Attributes:
        outs: the carry, and the stacks of results.
        counters: the counters of the next fetch.
        fetched: the weights of the next layer.
        waiting: the values of the last layer that have not been sent.
    """

    outs: list[Any]
    counters: list[Any]
    fetched: list[Any]
    waiting: list[Any]


def run(
    eqn: Any,
    form: forms.Scan,
    stages: Stages,
    inputs: list[Any],
    equation: Callable[[Any, list[Any]], Sequence[Any]],
) -> list[Any]:
    """Compute a ``scan`` whose fetches run a step early, and its sends a step late.

    Args:
        eqn: the scan's equation.
        form: its form; it has at least two steps.
        stages: its body.
        inputs: its arrays.
        equation: runs an equation of the body.
    """
    jaxpr, length, count = form.body.jaxpr, form.length, form.num_carry
    consts, carry, xs = form.split(inputs)
    of_consts, of_carry, of_xs = form.split(jaxpr.invars)
    fixed = dict(zip(jaxpr.constvars, form.body.consts, strict=True))
    fixed.update(zip(of_consts, consts, strict=True))

    def at_step(operation, stack, k, *args, **options):
        k = length - 1 - k if form.reverse else k
        with in_mesh_of(stack):
            at = for_this_mesh(k, stack), 0
            return operation(stack, *args, *at, allow_negative_indices=False, **options)

    def stage(eqns, k, known, wanted):
        """Evaluate a stage for step k; it reads only the inputs that it needs."""
        reads = {*variables(wanted), *variables(v for e in eqns for v in e.invars)}
        env = fixed | known
        for var, x in zip(of_xs, xs, strict=True):
            if var in reads:
                env[var] = at_step(lax.dynamic_index_in_dim, x, k, keepdims=False)
        part = jaxpr.replace(constvars=[], invars=[*env], eqns=eqns, outvars=wanted)
        return jaxprs.evaluate(part, [], [*env.values()], equation)

    def fetch(state, k):
        known = dict(
            zip((of_carry[i] for i in stages.counters), state.counters, strict=True)
        )
        wanted = [*(jaxpr.outvars[i] for i in stages.counters), *stages.fetched]
        found = stage(stages.fetch, k, known, wanted)
        return state._replace(counters=found[: len(known)], fetched=found[len(known) :])

    def advance(eqns, places, outs, k, known, others=()):
        """Run a stage that computes some of the body's outputs, and store these."""
        known = {of_carry[i]: outs[i] for i in places if i < count} | known
        found = stage(eqns, k, known, [*(jaxpr.outvars[i] for i in places), *others])
        outs = list(outs)
        for i, x in zip(places, found, strict=False):
            write = lax.dynamic_update_index_in_dim
            outs[i] = jnp.asarray(x) if i < count else at_step(write, outs[i], k, x)
        return outs, found[len(places) :]

    def send(state, k):
        known = dict(zip(stages.waiting, state.waiting, strict=True))
        return state._replace(
            outs=advance(stages.send, stages.late, state.outs, k, known)[0]
        )

    early = [i for i in range(len(jaxpr.outvars)) if i not in stages.late]

    def iteration(state, k, is_first=False, is_last=False):
        weights = dict(zip(stages.fetched, state.fetched, strict=True))
        state = fetch(state, k + 1) if stages.fetch and not is_last else state
        state = send(state, k - 1) if stages.send and not is_first else state
        outs, waiting = advance(
            stages.layer, early, state.outs, k, weights, stages.waiting
        )
        return state._replace(outs=outs, waiting=waiting)

    stacks = [_empty(v.aval) for v in eqn.outvars[count:]]
    state = _State([*carry, *stacks], [carry[i] for i in stages.counters], [], [])
    if stages.fetch:
        state = fetch(state, 0)
    if stages.send:
        state = iteration(state, 0, is_first=True)
    steps = range(bool(stages.send), length - bool(stages.fetch))
    if steps:
        step = lambda state, k: (iteration(state, k), None)  # noqa: E731
        # Two messages fill each other's gaps, and the iteration's end serves both best.
        if not (stages.fetch and stages.send):
            step = deadlines.tied(step, lambda results: results[0].waiting)
        ks = jnp.arange(steps.start, steps.stop, dtype=jnp.int32)
        state, _ = lax.scan(step, state, ks, unroll=form.unroll)
    if stages.fetch:
        state = iteration(state, length - 1, is_last=True)
    return (send(state, length - 1) if stages.send else state).outs


def _empty(aval: Any) -> jax.Array:
    with in_mesh_of(aval):
        return forms.empty_stack(aval)
