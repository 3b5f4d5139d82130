"""Call a loss as ``jax.value_and_grad`` and ``nnx.value_and_grad`` do."""

import itertools
import sys
from collections.abc import Callable
from typing import Any

import jax

from bagua_jax.training._exchange import trees

Take = Callable[[Callable[[Any, Any], tuple[Any, Any]], Any, Any], tuple[Any, ...]]
"""``take(loss_fn, params, others) -> ((loss, aux), grads, ...)``.

It differentiates a pure ``loss_fn(params, others) -> (loss, aux)`` by its first
argument.
"""


def like_value_and_grad(
    take: Take,
    fun: Callable[..., Any],
    argnums: Any,
    has_aux: bool,
    allow_int: bool = False,
) -> Callable[..., tuple[Any, ...]]:
    """Return the function of ``fun``'s arguments that differentiates it with ``take``.

    Changes that ``fun`` makes to objects of ``flax.nnx`` are kept.
    """

    def with_aux(*args, **kwargs):
        out = fun(*args, **kwargs)
        return out if has_aux else (out, None)

    def with_integers(loss_fn, params, others):
        value, grads, *state = take(loss_fn, params, others)
        return value, trees.with_integer_gradients(params, grads), *state

    def wrapped(*args, **kwargs):
        has_objects = any(map(is_nnx, jax.tree.leaves((args, kwargs), is_leaf=is_nnx)))
        run = _with_objects if has_objects else _with_trees
        chosen = with_integers if allow_int else take
        (loss, aux), *results = run(chosen, with_aux, args, kwargs, argnums)
        return ((loss, aux) if has_aux else loss), *results

    return wrapped


def _with_trees(take, fun, args, kwargs, argnums) -> tuple[Any, ...]:
    argnums = getattr(argnums, "argnum", argnums)
    is_one = isinstance(argnums, int)
    chosen = [range(len(args))[k] for k in ([argnums] if is_one else argnums)]

    def loss_fn(params, others):
        new = dict(zip(chosen, [params] if is_one else params, strict=True))
        return fun(*(new.get(k, x) for k, x in enumerate(others[0])), **others[1])

    params = args[argnums] if is_one else tuple(args[k] for k in chosen)
    rest = [None if k in chosen else x for k, x in enumerate(args)]
    return take(loss_fn, params, (rest, kwargs))


def _with_objects(take, fun, args, kwargs, argnums) -> tuple[Any, ...]:
    from flax import nnx

    number, wanted = argnums, nnx.Param
    if isinstance(argnums, nnx.DiffState):
        number, wanted = argnums.argnum, argnums.filter
    if not isinstance(number, int):
        raise ValueError(
            "value_and_grad: argnums must be one number or one nnx.DiffState if an "
            f"argument is a flax.nnx object, got {argnums}. Combine the modules into "
            "one."
        )
    model, is_wanted = args[number], nnx.filterlib.to_predicate(wanted)
    objects = filter(is_nnx, jax.tree.leaves((args, kwargs), is_leaf=is_nnx))
    at = next((k for k, x in enumerate(objects) if x is model), None)
    if at is None:  # the parameters are a tree; the objects are nnx.Rngs, for example
        args = (*args[:number], None, *args[number + 1 :])
    kinds = (lambda path, x: path[0] == at and is_wanted(path[1:], x), ...)
    objects, (own, rest), others, merged = split_nnx_objects(args, kwargs, *kinds)

    def loss_fn(params, others):
        state = own if at is None else nnx.State({at: params})
        copies, args, kwargs = merged((state, rest), others)
        if at is None:
            args = (*args[:number], params, *args[number + 1 :])
        loss, aux = fun(*args, **kwargs)
        return loss, (aux, nnx.split(copies, *kinds)[2])

    params = model if at is None else own.get(at, nnx.State({}))
    (loss, (aux, changed)), *results = take(loss_fn, params, others)
    nnx.update(objects, changed)
    return (loss, aux), *results


def is_nnx(x: Any) -> bool:
    """Return whether x is a ``flax.nnx`` object that is updated in place."""
    return isinstance(x, getattr(sys.modules.get("flax.nnx"), "Pytree", ()))


def split_nnx_objects(args: tuple, kwargs: dict[str, Any], *kinds: Any) -> tuple:
    """Split the ``flax.nnx`` objects in the arguments of a call from their state.

    Args:
        args: positional arguments.
        kwargs: keyword arguments.
        *kinds: filters of ``flax.nnx``; the last one must be the catch-all ``...``.

    Returns:
        The objects; a state for each filter; all other leaves; and a function of such
        states and leaves that returns copies of the objects, and the arguments with
        these copies.
    """
    from flax import nnx

    leaves, structure = jax.tree.flatten((args, kwargs), is_leaf=is_nnx)
    is_object = list(map(is_nnx, leaves))
    objects = tuple(itertools.compress(leaves, is_object))
    others = [x for x, found in zip(leaves, is_object, strict=True) if not found]
    graph, *states = nnx.split(objects, *kinds)

    def merged(states, others):
        copies = nnx.merge(graph, *states, copy=True)
        new, rest = iter(copies), iter(others)
        call = structure.unflatten(
            [next(new if found else rest) for found in is_object]
        )
        return copies, *call

    return objects, states, others, merged
