"""The keyword arguments that an algorithm's ``update`` gets wherever we run it."""

import functools
import inspect
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

import jax
import optax

from bagua_jax._internal import briefings

GradientFn = Callable[[Any], Any]
"""``params -> gradient`` of one worker, a tree like ``params``."""

NAMES = ("gradient_fn", "full_gradient_fn")

starts_from_init = jax.make_user_context(False)
"""True while we trace an ``update`` whose first call gets the weights of ``init``.

An algorithm then leaves out its search for weights that were loaded in between, which
is not linear and is no part of the method's traffic. These loops keep the states of all
workers, so an ``init`` leaves out the stamp for a restart from one device. JAX's caches
see this context.
"""


def extra_args(
    gradient_fn: GradientFn, full_gradient_fn: GradientFn | None = None
) -> dict[str, Any]:
    """Return the keywords for ``tx.update(grads, state, params, **keywords)``.

    Args:
        gradient_fn: This worker's gradient at any parameters, with the batch and the
            noise of ``grads``.
        full_gradient_fn: Its gradient on all of its data, without noise. By default
            ``gradient_fn``, which is right where there is no noise.
    """
    return dict(zip(NAMES, (gradient_fn, full_gradient_fn or gradient_fn), strict=True))


def wrapped(
    extra: Mapping[str, Any], wrap: Callable[[GradientFn], GradientFn]
) -> dict[str, Any]:
    """Return ``extra`` with ``wrap`` around each gradient function that it holds.

    This is for a wrapper that changes the gradients, or the form of the parameters.
    """
    return {
        name: wrap(value) if name in NAMES and value is not None else value
        for name, value in extra.items()
    }


def given_to(
    step: Callable[..., Any], extra: Mapping[str, Any], caller: str
) -> Callable[..., Any]:
    """Bind the gradient functions and the client, if a step has parameters for them.

    Raises:
        ValueError: if it requires one that ``extra`` lacks.
    """
    parameters = inspect.signature(step).parameters
    takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    given = {}
    if "client" in extra and (takes_all or "client" in parameters):
        given["client"] = extra["client"]
    for name in NAMES:
        if extra.get(name) is not None and (takes_all or name in parameters):
            given[name] = extra[name]
        elif name in parameters and parameters[name].default is inspect.Parameter.empty:
            raise ValueError(
                f"{caller}: needs {name}, which returns this worker's gradient at "
                f"other parameters. Call tx.update(grads, state, params, {name}=...) "
                "in a step of one worker; exchange= and local_training cannot pass it."
            )
    return functools.partial(step, **given)


def accepting(
    tx: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
    """Let a transform ignore the keywords that its ``update`` does not name.

    It is for loops of ours, whose first update gets the weights of ``init``.
    """
    inner = optax.with_extra_args_support(tx)

    @functools.wraps(tx.init)
    def init(*args, **kwargs):
        with _from_init():
            return tx.init(*args, **kwargs)

    def update(updates, state, params=None, **extra):
        with _from_init(), briefings.offered(extra.get("briefing")):
            return with_known_keywords(inner.update, (updates, state, params), extra)

    return optax.GradientTransformationExtraArgs(init, update)


def ignoring_others(
    tx: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
    """Let an optimizer ignore unknown keywords, although it says that it takes any.

    ``optax.contrib.sam`` is one.
    """
    inner = optax.with_extra_args_support(tx)

    def update(updates, state, params=None, **extra):
        return with_known_keywords(inner.update, (updates, state, params), extra)

    return optax.GradientTransformationExtraArgs(tx.init, update)


def _from_init() -> AbstractContextManager:
    # cloudpickle copies the globals that a closure names, and cannot copy a context.
    return starts_from_init(True)


def with_known_keywords(
    update: Callable[..., Any], args: tuple[Any, ...], extra: Mapping[str, Any]
) -> Any:
    """Call an ``update`` with those of the keywords that it accepts."""
    try:
        return update(*args, **extra)
    except TypeError as error:  # a chain hides the signatures of its members
        refused = "unexpected keyword argument {!r}".format
        fewer = {k: v for k, v in extra.items() if refused(k) not in str(error)}
        if len(fewer) == len(extra):
            raise
    return with_known_keywords(update, args, fewer)


def on_parts(
    tx: optax.GradientTransformation, extra: Mapping[str, Any], caller: str
) -> Callable[..., Any]:
    """Return ``tx.update`` for a wrapper that calls it on parts of the model.

    A part has no gradient of its own, so the transform gets no extra arguments. The
    result raises ``ValueError`` if the transform calls a gradient function.
    """

    def asked(params):
        raise ValueError(
            f"{caller}: its transform asks for a second gradient and can get none, "
            f"because it sees only a part of the model. Use it without {caller}, or "
            "pass no gradient_fn."
        )

    probes = {name: asked for name in NAMES if extra.get(name) is not None}
    if not probes:
        return tx.update
    return functools.partial(optax.with_extra_args_support(tx).update, **probes)
