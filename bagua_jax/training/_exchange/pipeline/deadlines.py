"""Tie the messages of a program without loops to its products, and to each other.

XLA merges collectives that are independent, and all then wait for the last one's input.
It also runs one collective at a time. So the messages get the order in which they are
needed:

- A send begins after the fetches of the next layer, and ends before the product that
  completes the next send. Its sum inside the worker ends before the next layer's work.
- A layer's fetches begin during the layer before: after its fetches, and after the
  first of its activations that meets a weight.

Between two hops of a message, XLA runs any product that is ready, and may have none
left for the next hop. So in an iteration of a loop, each hop gets its share of the
layer's products: its codes are decoded only after them. That needs tokens of products,
which cost no message only if a worker is one device.
"""

import bisect
import collections
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import jax

from bagua_jax._internal import jaxprs, replication
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.workarounds import ties
from bagua_jax.training._exchange.grid import for_this_mesh, in_mesh_of
from bagua_jax.training._exchange.pipeline.messages import (
    BEGIN,
    END,
    FETCH,
    GATES,
    SEND,
    has_message,
    is_work,
    kind_of,
    past_barriers,
    probe_p,
    variables,
)

_MATRICES = 4  # this many fetched weights count as a layer
_PRODUCTS = 10  # in a shorter iteration, a tie holds back most of the work

_Tie = tuple[int, int, int]
"""The place of an equation, that of one that it waits for, and the token's output."""


def tied(
    function: Callable[..., Any], sent_later: Callable[[Any], list] | None = None
) -> Callable[..., Any]:
    """Return a copy of a function of arrays, with its messages tied.

    Args:
        function: the function.
        sent_later: if it is an iteration of a loop, chooses the results that the next
            one will send.
    """

    def run(*args):
        closed, shapes = jax.make_jaxpr(function, return_shape=True)(*args)
        eqns = past_barriers(closed.jaxpr).eqns
        place = {v: k for k, eqn in enumerate(eqns) for v in eqn.outvars}
        work, waits = _last_work(eqns), collections.defaultdict(list)
        structure = jax.tree.structure(shapes)
        gates = list(_gates(eqns)) if sent_later else []
        chosen: Iterable[_Tie] = gates
        if sent_later is None:
            chosen = _ties(eqns, work, [])
        elif not gates and sum(map(is_work, eqns)) >= _PRODUCTS:
            waiting = variables(sent_later(structure.unflatten(closed.jaxpr.outvars)))
            end = max((work.get(v, -1) for v in waiting), default=-1)
            chosen = _ties(eqns, work, [end]) if end >= 0 else ()
        for k, *token in chosen:
            waits[k].append(token)
        order, results, replaced = _in_time(eqns, place, waits), {}, {}
        places = iter(order)

        def token_of(k, output):
            if eqns[k].primitive is not probe_p:
                return results[k][output]
            with eqns[k].ctx.manager:
                return eqns[k].params["token_of"](results[k][output])

        def equation(eqn, xs):
            k = next(places)
            xs = [replaced.get(id(v), x) for v, x in zip(eqn.invars, xs, strict=True)]
            for i, token in enumerate(itertools.starmap(token_of, waits.get(k, ()))):
                if kind := kind_of(eqn):
                    size = len(xs) - GATES[kind]
                    if gates:
                        with eqn.ctx.manager:
                            xs[size + i] = for_this_mesh(token, xs[0])
                    else:
                        xs[:size] = [_after(token, x) for x in xs[:size]]
                    continue
                # XLA fuses a tie into its operand's producer, so take the newer one.
                # Its later uses wait, too, so that the next layers cannot run ahead.
                var = max(variables(eqn.invars[:2]), key=lambda v: work.get(v, -1))
                at = [v is var for v in eqn.invars].index(True)
                replaced[id(var)] = xs[at] = _after(token, xs[at])
            results[k] = jaxprs.apply(eqn, *xs)
            return results[k]

        moved = closed.jaxpr.replace(eqns=[eqns[k] for k in order])
        outs = jaxprs.evaluate(moved, closed.consts, jax.tree.leaves(args), equation)
        return structure.unflatten(outs)

    return run


def _last_work(eqns: Sequence[Any]) -> dict[Any, int]:
    """Return the place of the last work that each variable depends on, or -1."""
    work: dict[Any, int] = {}
    for k, eqn in enumerate(eqns):
        ready = max((work.get(v, -1) for v in variables(eqn.invars)), default=-1)
        work.update(dict.fromkeys(eqn.outvars, k if is_work(eqn) else ready))
    return work


def _gates(eqns: Sequence[Any]) -> Iterator[_Tie]:
    """Divide the products among the messages' gates, and leave a share over."""
    probes = [
        k
        for k, eqn in enumerate(eqns)
        if eqn.primitive is probe_p and eqn.params["is_result"]
    ]
    gates = [k for k, e in enumerate(eqns) for _ in range(GATES.get(kind_of(e), 0))]
    for share, k in enumerate(gates if probes else (), 1):
        yield k, probes[math.ceil(share * len(probes) / (len(gates) + 1)) - 1], 0


def _ties(
    eqns: Sequence[Any], work: Mapping[Any, int], ends: Sequence[int]
) -> Iterator[_Tie]:
    """Choose all ties; ``ends`` are the places that complete sends of other programs.

    A *place* is the index of an equation.
    """
    sends, fetches, products, probes, loops = [], [], [], [], []
    for k, eqn in enumerate(eqns):
        if kind_of(eqn) == SEND:
            sends.append((work[eqn.outvars[0]], k))
        elif kind_of(eqn) == FETCH:
            fetches.append(k)
        elif eqn.primitive.name in kinds.CONTRACTIONS and variables(eqn.invars[:2]):
            products.append(k)
        elif eqn.primitive is probe_p and not eqn.params["is_result"]:
            probes.append(k)
        elif has_message(eqn):
            loops.append(k)
    sends.sort()
    # The program is cut into layers: behind the product that completes a send, at
    # loops, and where enough weights have been read.
    ends = sorted({*(ready for ready, _ in sends), *loops, *ends, len(eqns)})
    begins = []  # the products that wait for the sum inside a worker
    for ready, k in sends:
        later = products[bisect.bisect(products, ready) :]
        if len(later) > 1:  # else the optimizer's work hides more of it
            end = ends[bisect.bisect_left(ends, later[1])]
            later = later[: bisect.bisect(later, end)]
            yield later[-1], k, END
        if len(later) > 2 and ready >= 0:
            begins.append(later[1])
            yield later[1], k, BEGIN

    # A token of a large array, such as the logits, would keep it in memory.
    size = lambda k: eqns[k].invars[0].aval.size  # noqa: E731
    probes = [k for k in probes if size(k) <= 4 * min(map(size, probes))]
    layers = _layers(eqns, fetches, ends)
    for (start, before), (end, layer) in itertools.pairwise(layers):
        begin = max((k for k in begins if start <= k < end), default=None)
        probe = [k for k in probes if begin and begin < k < end][:1]
        probe = probe or [k for k in probes if k < start][-1:]
        for k in layer:
            yield from ((k, other, END) for other in (*before, *probe))
    for ready, k in sends:
        for _, layer in [pair for pair in layers if pair[0] > ready >= 0][:1]:
            yield from ((k, other, END) for other in layer)


def _layers(
    eqns: Sequence[Any], fetches: Sequence[int], ends: Sequence[int]
) -> list[tuple[int, list[int]]]:
    """Group the places of fetches by layer; return the first use of each group."""
    use: dict[Any, int] = {}  # the first work that depends on each variable
    first = lambda vs: min((use.get(v, len(eqns)) for v in vs), default=len(eqns))  # noqa: E731
    for k, eqn in reversed(list(enumerate(eqns))):
        own = k if is_work(eqn) else first(eqn.outvars)
        use.update({v: min(own, first([v])) for v in variables(eqn.invars)})
    layers: list[tuple[int, list[int]]] = []
    count, part = 0, None
    for used, k in sorted((first(eqns[k].outvars), k) for k in fetches):
        part, before = bisect.bisect_left(ends, used), part
        size = len(eqns[k].invars) - GATES[FETCH]
        if part != before or count + size > _MATRICES:
            layers.append((used, []))
            count = 0
        layers[-1][1].append(k)
        count += size
    return layers


def _in_time(
    eqns: Sequence[Any], place: Mapping[Any, int], waits: dict[int, list]
) -> list[int]:
    """Order the places so that each equation follows those that it waits for.

    A tie that would close a circle, or let an effect overtake others, is removed from
    ``waits``. That costs only overlap.
    """
    done: dict[int, None] = {}
    tied_to = lambda k: [other for other, _ in waits.get(k, ())]  # noqa: E731
    for k in range(len(eqns)):
        stack = [k]
        while stack:
            reads = [place[v] for v in variables(eqns[stack[-1]].invars) if v in place]
            needed = (at for at in (*reads, *tied_to(stack[-1])) if at not in done)
            if (at := next(needed, None)) is None:
                done[stack.pop()] = None
            elif at in stack or forms.has_effects(eqns[at]):
                while at not in tied_to(stack[-1]):
                    at = stack.pop()
                waits[stack[-1]] = [tie for tie in waits[stack[-1]] if tie[0] != at]
            else:
                stack.append(at)
    return list(done)


def _after(token: jax.Array, x: Any) -> Any:
    """Make an array wait for a token, if that leaves its type as it is."""
    if not replication.varying_axes(token) <= replication.varying_axes(x):
        return x
    with in_mesh_of(x):
        return ties.after(for_this_mesh(token, x), x)
