"""Find the random draws of a program, and run it with other keys.

A change that maps equal keys to equal keys keeps an algorithm's meaning: workers that
share a mask still share it, and a receiver still draws what the sender drew.
"""

import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any

import jax

from bagua_jax._internal.jaxprs import flow, forms, running

KEPT = "kept_draws"
"""Draws inside ``jax.named_scope(KEPT)`` keep their keys."""

_SEED = "random_seed"
_ENTERED = (forms.Call, forms.Scan, forms.While, forms.Cond)


def with_keys(
    body: forms.Body,
    args: Sequence[Any],
    change: Callable[[jax.Array], jax.Array],
    seeds: bool = False,
) -> list[Any]:
    """Run a program in which every draw uses ``change(key)``, for one key at a time.

    With ``seeds``, every key that the program makes from a seed is changed as well.
    """

    def changed(keys):
        return jax.vmap(change)(keys.ravel()).reshape(keys.shape)

    def is_changed(eqn):
        return forms.is_generator(eqn) or (seeds and eqn.primitive.name == _SEED)

    def enter(body, args):
        return with_keys(body, args, change, seeds)

    def equation(eqn, inputs):
        form = forms.nested(eqn)
        if is_kept(eqn):
            return running.apply(eqn, *inputs)
        if forms.is_draw(eqn):
            return running.apply(eqn, changed(inputs[0]), *inputs[1:])
        if seeds and eqn.primitive.name == _SEED:
            return [*map(changed, running.apply(eqn, *inputs))]
        if isinstance(form, _ENTERED) and any(map(is_changed, forms.equations_in(eqn))):
            return running.rebuild(form, enter, inputs)
        return running.apply(eqn, *inputs)

    return running.evaluate(*body, args, equation)


def from_shared_bits(
    jaxpr: Any, inputs: Sequence[bool], seeds: bool = False
) -> list[bool]:
    """Return for each output whether it is computed from the raw bits of a shared key.

    Such a computation is a generator of the user's own, with no draw to reseed. A key
    is shared unless it depends on a marked input, or with ``seeds`` on a seed in the
    program. Bits that become a key again do not count.
    """
    own, shared = 1, 2

    def join(marks):
        return functools.reduce(operator.or_, marks, 0)

    def run(body, marks, is_entered=True):
        def equation(eqn, marks):
            name, form, mark = eqn.primitive.name, forms.nested(eqn), join(marks)
            if is_kept(eqn):
                pass
            elif isinstance(form, forms.Known):
                is_in = is_entered and isinstance(form, _ENTERED)
                return flow.settle(form, marks, join, lambda b, m: run(b, m, is_in))[1]
            elif name == _SEED and seeds and is_entered:
                mark = own
            elif name in (_SEED, "random_wrap"):
                mark &= own
            elif name in ("random_unwrap", "threefry2x32") and not mark & own:
                mark = shared
            return [mark] * len(eqn.outvars)

        consts = [0] * len(body.jaxpr.constvars)
        return running.evaluate(body.jaxpr, consts, marks, equation, lambda _: 0)

    marks = run(forms.Body.of(jaxpr), [own * x for x in inputs])
    return [bool(mark & shared) for mark in marks]


def all_depend_on(jaxpr: Any, inputs: Sequence[bool]) -> bool:
    """Return whether the key of every draw depends on one of the marked inputs."""
    free: list[Any] = []

    def run(body, marks):
        consts = [False] * len(body.jaxpr.constvars)
        return running.evaluate(body.jaxpr, consts, marks, equation, lambda _: False)

    def equation(eqn, marks):
        if not is_kept(eqn):
            if isinstance(form := forms.nested(eqn), forms.Known):
                return flow.settle(form, marks, any, run)[1]
            if forms.is_draw(eqn) and not marks[0]:
                free.append(eqn)
        return [any(marks)] * len(eqn.outvars)

    run(forms.Body.of(jaxpr), inputs)
    return not free


def out_of_reach(jaxpr: Any) -> list[str]:
    """Name the operations that draw, and whose keys :func:`with_keys` cannot change."""
    found = []
    for eqn in (e for e in jaxpr.eqns if not is_kept(e)):
        if isinstance(forms.nested(eqn), _ENTERED):
            found += [name for j in forms.called(eqn) for name in out_of_reach(j)]
        elif _draws_inside(eqn) or (forms.is_generator(eqn) and not forms.is_draw(eqn)):
            found.append(eqn.primitive.name)
        elif eqn.primitive.name == "io_callback" and eqn.outvars:  # it may draw
            found.append(eqn.primitive.name)
    return found


def _draws_inside(eqn: Any) -> bool:
    return any(map(forms.is_generator, forms.equations_in(eqn)))


def kept(eqn: Any) -> Any:
    """Return an equation as if it had been traced inside ``jax.named_scope(KEPT)``."""
    source = eqn.source_info
    scopes = source.name_stack.extend(KEPT)
    return eqn.replace(source_info=source.replace(name_stack=scopes))


def is_kept(eqn: Any) -> bool:
    """Return whether an equation is inside ``jax.named_scope(KEPT)``."""
    return KEPT in str(eqn.source_info.name_stack)
