"""What every registered algorithm does to fit among the transforms of optax.

:mod:`.place` refuses a wrong place in a chain, :mod:`.effects` finds out what the
other transforms do, :mod:`.probing` runs them for it, and :mod:`.purity` tells which of
them may be traced. :mod:`.templates` serves ``optax.tree.map_params``.
:mod:`.own_momentum` refuses a second momentum. :mod:`.per_worker` types an optimizer
before an exchange of models, and :mod:`.taking_back` finds out whether it undoes that
exchange.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import facts, mesh_axes
from bagua_jax._internal.in_optax import own_momentum, place, templates
from bagua_jax._internal.in_optax.own_momentum import Momentum
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.old_versions import layouts
from bagua_jax._internal.patches import flax_keys

_SCOPE = "algorithm."  # of an update's operations; profiles show it

PLACEMENTS: dict[str, str] = {}
"""The placement of each algorithm, by the name scope of its ``update``."""


def fitted(
    factory: Callable[..., Any],
    placement: str,
    takes_updates: bool,
    momentum_argument: str | None,
    guard: Callable[..., Any],
) -> Callable[..., Any]:
    """Wrap the factory of an algorithm, whose transforms then check their place.

    ``guard`` takes an ``update``, the placement and the axis, and wraps the ``update``.
    """
    PLACEMENTS[_SCOPE + factory.__name__] = placement

    @functools.wraps(factory)
    def make(*args, **kwargs):
        tx = factory(*args, **kwargs)
        if not isinstance(tx, optax.GradientTransformation):
            return tx
        axis_name = kwargs.get("axis_name", ())
        known = facts.of(tx)
        is_exact = known.share == 1 and not known.shared_range
        algorithm = place.Algorithm(
            factory.__name__, placement, axis_name, takes_updates, is_exact
        )
        momentum = None
        if momentum_argument:
            momentum = Momentum.of_call(factory, momentum_argument, args, kwargs)
        update = tx.update
        if not known.is_guarded:
            update = guard(update, placement, axis_name)
            known = known._replace(is_guarded=placement != "weight")
        new = tx._replace(
            init=functools.partial(_fitted_init, tx.init, algorithm),
            update=functools.partial(
                _fitted_update, update, algorithm, momentum, known
            ),
        )
        functools.update_wrapper(new.init, tx.init)
        functools.update_wrapper(new.update, tx.update)
        getattr(new, "__dict__", {}).update(getattr(tx, "__dict__", {}))
        return new

    return make


def is_fitted(update: Any) -> bool:
    """Return whether a function is the ``update`` of a registered algorithm."""
    return isinstance(update, functools.partial) and update.func is _fitted_update


def has_algorithm(jaxpr: Any) -> bool:
    """Return whether a jaxpr has an operation of a registered algorithm's update."""
    scopes = (str(eqn.source_info.name_stack) for eqn in forms.all_equations(jaxpr))
    return any(_SCOPE in scope for scope in scopes)


def _fitted_init(init: Any, algorithm: place.Algorithm, /, *args, **kwargs) -> Any:
    flax_keys.register()
    state = init(*args, **kwargs)
    if args and templates.is_placeholder(args[0]):
        return templates.for_map_params(state, args[0], algorithm.name)
    return state


def _fitted_update(
    update: Any,
    algorithm: place.Algorithm,
    momentum: Momentum | None,
    _: facts.Facts,
    /,
    *args,
    **kwargs,
) -> Any:
    flax_keys.register()
    given = [*args, *(kwargs[k] for k in ("updates", "state") if k in kwargs)]
    if len(given) >= 2:
        updates, state = given[:2]
        layouts.refuse_old(state, algorithm.name)
        if all(getattr(x, "size", 1) == 0 for x in jax.tree.leaves(updates)):
            return _nothing(updates, algorithm), state
        place.check(algorithm, updates)
        if momentum:
            own_momentum.check_chain(algorithm.name, momentum, updates)
    with jax.named_scope(_SCOPE + algorithm.name):
        return mesh_axes.on_any_mesh(update)(*args, **kwargs)


def _nothing(updates: Any, algorithm: place.Algorithm) -> Any:
    """Return the result for a tree without elements, such as an empty group."""
    if algorithm.has_own_params:
        return updates
    return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), updates)  # invariant
