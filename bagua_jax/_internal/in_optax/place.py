"""Refuse an algorithm in the wrong place of a chain, or inside the wrong wrapper."""

import inspect
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import extra_args, replication, unused_arrays, warning
from bagua_jax._internal.in_optax import effects, purity, taking_back
from bagua_jax._internal.in_optax.effects import Stretch
from bagua_jax._internal.jaxprs import scattered
from bagua_jax._internal.patches.optax_frames import (
    Chain,
    Part,
    callers,
    parts_of_chain,
)

_CONDITIONS = ("optax:conditionally_transform", "optax:conditionally_mask")
# Wrappers that use the gradient next to the transform inside of them.
_READ_GRADIENTS = {
    "optax:mechanize": "mechanize",
    "optax:sam": "sam",
    "optax:scale_by_galore": "galore",
}
# Wrappers that do not apply the updates of the transform inside as they are.
_CHANGE_UPDATES = {
    "optax:mechanize": "mechanize",
    "optax:schedule_free": "schedule_free",
    "optax:scale_by_galore": "galore",
}
# In this mode SAM applies the inner updates as they are. Each worker ascends along its
# own gradient, as in the paper's m-sharpness.
_OPAQUE_SAM = "opaque_update_fn"


class Algorithm(NamedTuple):
    """An algorithm, as the registry knows it."""

    name: str
    placement: str
    axis_name: Any
    takes_updates: bool  # of the gradient side, but also defined after an optimizer
    is_exact: bool = False  # whether it is the exact mean

    @property
    def has_own_params(self) -> bool:
        """Whether each worker has its own parameters."""
        return self.placement in ("weight", "local optimizer")


def check(algorithm: Algorithm, updates: Any) -> None:
    """Examine the chains and wrappers that have called an algorithm's ``update``.

    Raises:
        ValueError: if they make it train wrongly.

    Warns:
        UserWarning: if it sends gradients that they discard.
    """
    if fault := _first(_faults(algorithm, updates)):
        raise ValueError(f"{algorithm.name}: {fault}")
    if doubt := _first(_doubts(algorithm, updates)):
        warning.warn(f"{algorithm.name}: {doubt}")


def has_momentum(updates: Any) -> bool:
    """Return whether another transform of the running chains has a momentum."""

    def findings() -> Iterator[bool]:
        if _is_judged():
            yield any(map(effects.has_momentum, itertools.chain(*_neighbours(updates))))

    return bool(_first(findings()))


def require_none_undone(caller: str, updates: Any, cure: str) -> None:
    """Serve an optimizer that computes the next model from its own state.

    Raises:
        ValueError: if a later transform of its chain changes the model.
    """

    def findings() -> Iterator[bool]:
        if _is_judged():
            _, after = _neighbours(updates)
            yield any(effects.decays(x) or effects.distorts(x) for x in after)
            yield any(_placement(x) == "weight" for c in _chains() for x in c.after)

    if _first(filter(None, findings())):
        raise ValueError(
            f"{caller}: it computes the model from its own state, so its next step "
            "undoes a later transform of its chain, such as weight decay or a "
            f"schedule. {cure}"
        )


def unchecked(
    tx: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """Let the algorithms in a chain accept any place.

    A config is checked before it trains, and its stored results must open in any case.
    Theory and the tests of contracts may study a chain that trains badly.
    """

    def update(updates, state, params=None, **extra):
        return tx.update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(tx.init, update)


def follows_more_than_sgd(updates: Any) -> bool:
    """Return whether the running chain has made updates with momentum, Adam or such."""
    try:
        return any(map(effects.is_beyond_sgd, _neighbours(updates)[0]))
    except Exception:  # as in `_first`
        return False


def _first(findings: Iterator[Any]) -> Any:
    try:
        return next(findings, None)
    except Exception:  # this optax is built differently; the program may well be valid
        return None


def _is_part() -> bool:
    """Return whether the running algorithm is a part of another one."""
    return [x.name for x in callers()].count("bagua_jax:_fitted_update") > 1


def _is_judged() -> bool:
    is_unchecked = any(x.name == "bagua_jax:unchecked" for x in callers())
    return not (is_unchecked or _is_part())


def _faults(algorithm: Algorithm, updates: Any) -> Iterator[str]:
    if _is_judged():
        before, after = _neighbours(updates)
        yield from _of_shards(algorithm, updates)
        yield from _in_wrappers(algorithm)
        yield from _in_chains(algorithm, before, after)
        yield from _undone(algorithm, before)


def _doubts(algorithm: Algorithm, updates: Any) -> Iterator[str]:
    if not _is_part():
        yield from _in_conditions(algorithm)
        if algorithm.placement == "gradient" and not algorithm.is_exact:
            others = itertools.chain(*_neighbours(updates))
            yield from _frozen(algorithm, updates, [*others])


def _neighbours(updates: Any) -> tuple[list[Stretch], list[Stretch]]:
    """Return the transforms before and after the running one, in all its chains."""
    leaves = {path for path, _ in jax.tree.leaves_with_path(updates)}
    before, after = [], []
    for chain in _chains():
        before.append(_stretch(chain.before, chain, leaves))
        after.append(_stretch(chain.after, chain, leaves))
    return before, after


def _chains() -> list[Chain]:
    return [chain for caller in callers() if (chain := caller.as_chain())]


def _stretch(parts: Sequence[Part], chain: Chain, leaves: Any) -> Stretch:
    """Return the pure ones of some transforms of a running chain."""
    extra = {k: x for k, x in chain.extra_args.items() if purity.is_pure(x)}
    parts = _replaced(parts, lambda x: _as_declared(x, chain.updates))
    pure = [*_pure_parts(parts, chain.extra_args.keys() - extra.keys())]
    return Stretch(pure, chain.updates, chain.params, extra, leaves)


def _replaced(
    parts: Sequence[Part], change: Callable[[Part], list[Part]]
) -> list[Part]:
    """Change each transform, and open only the inner chains in which one changes."""
    changed = []
    for part in parts:
        inner = parts_of_chain(*part)
        new = _replaced(inner, change)
        changed += change(part) if [*map(id, new)] == [*map(id, inner)] else new
    return changed


def _as_declared(part: Part, updates: Any) -> list[Part]:
    """Replace another algorithm, which cannot run alone, by a plain transform.

    An exchange of models works on the new model, so it may follow anything.
    """
    placement = _placement(part)
    if placement is None:
        return [part]
    if placement == "weight":
        return []
    share_of_mean = optax.with_extra_args_support(optax.scale(0.5))
    plain = share_of_mean if placement == "gradient" else optax.adam(0.1)
    return [(plain.update, jax.eval_shape(plain.init, updates))]


def _placement(part: Part) -> str | None:
    """Return the placement of a registered algorithm; None for other transforms."""
    bound = getattr(part[0], "args", ())
    return next((x.placement for x in bound if isinstance(x, Algorithm)), None)


def _pure_parts(parts: Iterable[Part], withheld: set[str]) -> Iterator[Part]:
    """Skip impure transforms. Keep the pure parts of a chain, such as ``adamw``."""
    for update, state in parts:
        if purity.is_pure(update) and not _requires(update, state, withheld):
            yield update, state
        else:
            yield from _pure_parts(parts_of_chain(update, state), withheld)


def _requires(update: Any, state: Any, names: set[str]) -> bool:
    """Return whether a transform needs one of these arguments, as line searches do."""
    if not names:
        return False
    own = inspect.signature(update).parameters.values()
    return any(x.name in names and x.default is x.empty for x in own) or any(
        _requires(*part, names) for part in parts_of_chain(update, state)
    )


def _name(update: Any) -> tuple[str, str]:
    """Return the package and the qualified name of a function."""
    package = str(getattr(update, "__module__", "")).partition(".")[0]
    return package, getattr(update, "__qualname__", "")


def _of_shards(algorithm: Algorithm, updates: Any) -> Iterator[str]:
    """Name a gradient of which each worker has another part."""
    own = set(replication.axis_names(algorithm.axis_name))
    for path, axes in scattered.axes_by_leaf(updates):
        for axis in sorted(axes & own):
            yield (
                f"updates{path} is a shard of a sum over {axis!r}, as if the loss "
                "gathers sharded weights, so the algorithm would mix different shards. "
                "Write the step with jit and shardings, and pass "
                "bagua_jax.value_and_grad(loss_fn, workers, exchange=codec, "
                "shardings=...). Or give the algorithm an axis that shards no weight."
            )


def _in_chains(
    algorithm: Algorithm, before: list[Stretch], after: list[Stretch]
) -> Iterator[str]:
    call = f"{algorithm.name}(...)"
    if algorithm.placement == "gradient":
        if (
            not algorithm.takes_updates
            and any(map(_has_undeclared_optimizer, before))
            and not any(map(effects.descends, after))
            and not _commutes(before)
        ):
            yield (
                "it averages gradients, but its chain has the optimizer before it, "
                "so each worker's optimizer sees only its own gradient. Write "
                f"optax.chain({call}, optimizer). To average updates on purpose, wrap "
                f"the optimizer in bagua_jax.local(optimizer, {algorithm.axis_name!r})."
            )
    elif algorithm.placement == "weight":
        if any(map(effects.distorts, after)):
            yield (
                "it must come last in a chain. Its result is the move to the exchanged "
                "model, and a later transform changes this move, so the workers do not "
                "meet. Put the optimizer, schedules, clipping and optax.ema before it: "
                f"optax.chain(optimizer, ..., {call})."
            )
    elif any(map(_has_optimizer, before)) or any(map(effects.descends, after)):
        yield (
            "it is an optimizer, and its chain has another one. Each reverses the sign "
            f"of the gradient, so the loss rises. Use {call} instead of the other."
        )
    elif algorithm.has_own_params and any(map(effects.distorts, after)):
        yield (
            "it must come last in a chain. Its result includes the move to the other "
            "workers' models, and a later transform changes this move. Pass a schedule "
            "as its learning rate, and put clipping before it."
        )


def _commutes(before: list[Stretch]) -> bool:
    """Return whether the mean of the updates is the update of the mean, as with SGD.

    A second gradient, which the algorithm computes itself, would miss the optimizer.
    """
    offered = (chain.extra_args for chain in _chains())
    has_second = any(name in extra for extra in offered for name in extra_args.NAMES)
    return not has_second and all(map(effects.is_linear, before))


def _undone(algorithm: Algorithm, before: list[Stretch]) -> Iterator[str]:
    """Name an optimizer that takes the move of an exchange of models back."""
    if algorithm.placement != "weight":
        return
    axes = replication.axis_names(algorithm.axis_name)
    undoes = any(taking_back.in_chain(stretch, axes) for stretch in before)
    if undoes and replication.axis_size(algorithm.axis_name) > 1:
        yield (
            "the optimizer before it computes the model from a copy in its own state, "
            "as cocob, madgrad, sam and mechanize do. So it undoes every exchange of "
            "models, wholly or in part. Exchange gradients instead, or exchange the "
            "optimizer's state too, with bagua_jax.local_training. If your step "
            "averages or resets that state itself, call the optimizer's update and "
            f"then that of {algorithm.name}, without a chain."
        )


def _frozen(algorithm: Algorithm, updates: Any, others: list[Stretch]) -> Iterator[str]:
    """Name the gradients that the algorithm sends, although its chain discards them."""
    discarded = set().union(*map(effects.discarded, others))
    if not discarded or replication.axis_size(algorithm.axis_name) == 1:
        return
    used, unused = [], []
    for path, x in jax.tree.leaves_with_path(updates):
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        (unused if path in discarded else used).append(unused_arrays.Leaf.of(name, x))
    if used and (listed := unused_arrays.describe(unused, used)):
        yield (
            f"its chain freezes some parameters, but it still sends them: {listed}. "
            'Label these "off" and the others "on", and begin the chain with '
            f'optax.partition({{"on": {algorithm.name}(...), "off": '
            "gradient_allreduce(...)}, labels). An exact mean that nothing reads is "
            "not sent."
        )


def _has_optimizer(stretch: Stretch) -> bool:
    """Return whether there is an optimizer, perhaps written as moments and a -1.

    A -1 without moments asks for gradient ascent.
    """
    if not effects.descends(stretch):
        return False
    parts = stretch.parts
    others = [x for x in parts if not effects.only_negates(stretch._replace(parts=[x]))]
    with_moments = [x for x in parts if _has_floats(x[1])]
    return effects.descends(stretch._replace(parts=others)) or effects.distorts(
        stretch._replace(parts=with_moments)
    )


def _has_undeclared_optimizer(stretch: Stretch) -> bool:
    """Return whether there is an optimizer outside of ``local``."""
    parts = _replaced(stretch.parts, lambda x: [] if _is_local(x[0]) else [x])
    return _has_optimizer(stretch._replace(parts=parts))


def _has_floats(state: Any) -> bool:
    dtypes = (getattr(x, "dtype", int) for x in jax.tree.leaves(state))
    return any(jnp.issubdtype(dtype, jnp.floating) for dtype in dtypes)


def _is_local(update: Any) -> bool:
    return _name(update) == ("bagua_jax", "local.<locals>.update_fn")


def _in_wrappers(algorithm: Algorithm) -> Iterator[str]:
    call = f"{algorithm.name}(...)"
    wrappers = _CHANGE_UPDATES if algorithm.has_own_params else _READ_GRADIENTS
    for caller in callers():
        name = caller.name
        if name not in wrappers or caller.function == _OPAQUE_SAM:
            continue
        wrapper = f"optax.contrib.{wrappers[name]}"
        inner = f"{wrapper}(optimizer, ...)"
        cure = f"Use {call} without it."
        if algorithm.placement == "gradient":
            cure = f"Write optax.chain({call}, {inner})."
        elif algorithm.placement == "weight" and name != "optax:mechanize":
            cure = f"Write optax.chain({inner}, {call})."
        if algorithm.has_own_params:
            yield f"{wrapper} around it changes the move to the exchanged model. {cure}"
        else:
            yield (
                f"{wrapper} around it also uses each worker's own gradient, so the "
                f"result is not that of the mean gradient. {cure}"
            )


def _in_conditions(algorithm: Algorithm) -> Iterator[str]:
    """Name the cure for an error that JAX raises after the update has returned."""
    names = [x.name for x in callers()]
    axis = algorithm.axis_name
    for at, name in enumerate(names):
        if (
            name in _CONDITIONS
            and not algorithm.has_own_params
            and "bagua_jax:varying" not in names[:at]
            and axis
            and all(map(replication.inside_shard_map, replication.axis_names(axis)))
            and replication.is_typed(axis)
        ):
            yield (
                f"the two branches of {name.replace(':', '.')} need equal types, and "
                "only this one's result is equal on all workers. Wrap the transform "
                f"inside of it in bagua_jax.varying(tx, {axis!r})."
            )
