"""Read the name and the options of an algorithm for a prediction."""

import difflib
import inspect
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
import optax

from bagua_jax import compressors
from bagua_jax._internal import baselines
from bagua_jax.compressors.text import from_text
from bagua_jax.theory import _by_name
from bagua_jax.theory._derived import Make, NoPredictionError

_ROUNDING = "its codec rounds, so its error depends on the vector and is not linear"
_ADAPTIVE = "it divides its step by a running second moment, which is not linear"
NOT_LINEAR = {
    "bytegrad": _ROUNDING,
    "fedadam": _ADAPTIVE,
    "fedyogi": _ADAPTIVE,
    "qadam": _ADAPTIVE,
    "one_bit_adam": _ADAPTIVE + "; modes.frozen_adam models it after the freeze",
    "one_bit_lamb": _ADAPTIVE,
    "zero_one_adam": _ADAPTIVE,
    "signum": "a vote of signs is not linear in the gradients",
    "distributed_lion": "a vote of signs is not linear in the gradients",
    "dion": "orthonormal factors are not linear in the gradients",
    "des_loc": _ADAPTIVE,
    "orth_dion": "orthonormal factors are not linear in the gradients",
    "edit": "its weights depend on the norms of the updates",
    "sparse_loco": "the choice of the largest elements is not linear",
    "demo": "the sign of its messages is not linear in the gradients",
    "powersgd": "its projection depends on the matrix; see "
    "compression.subspace_contraction for a fixed one",
    "dgc": "the choice of the largest elements is not linear",
    "moniqua": _ROUNDING,
    "adasum": "its weights depend on the angles between gradients",
}
"""Algorithms that no options make linear, with the reason."""


def read(
    name: str, given: Mapping[str, Any], pairs: list[tuple[float, float]], caller: str
) -> dict[str, Any]:
    """Return the options of a registered algorithm, with their current names.

    Args:
        name: the algorithm.
        given: its options.
        pairs: the learning rates and momenta of SGD.
        caller: ``predict``, which needs a linear algorithm, or ``simulate``.

    Raises:
        NoPredictionError: if the name or an option is wrong, or would be ignored.
    """
    lead = f"{caller}: {name!r} cannot run"
    if caller == "predict":
        lead = f"{caller}: {name!r} has no prediction"
        if name in NOT_LINEAR and _by_name.is_built_in(name):
            raise NoPredictionError(NOT_LINEAR[name])
    if not _by_name.is_known(name):
        if known := baselines.find(str(name)):
            is_linear = known.algorithm not in NOT_LINEAR
            call = known.call(caller if is_linear else "simulate")
            raise ValueError(f"{caller}: {known.advice(call)}")
        near = difflib.get_close_matches(str(name), _by_name.REGISTRY, 1, 0.7)
        cure = f" (did you mean {near[0]!r}?)" if near else ""
        raise ValueError(
            f"{lead}: there is no algorithm of this "
            f"name{cure}. For your own, pass a function make(learning_rate) that "
            "returns its optax transform."
        )
    options = dict(given)
    axes = options.pop("axis_name", None)
    if isinstance(axes, tuple | list) and len(axes) > 1:
        raise _wrong(lead, f"axis_name={axes!r} is a hierarchy. Pass one name, or none")
    entry = _by_name.entry_of(name)
    parameters = dict(inspect.signature(entry.factory).parameters)
    if entry._takes_optimizer:
        del parameters["optimizer"]
        if "optimizer" in options:
            raise _wrong(
                lead,
                "its optimizer is SGD with learning_rate and momentum. For another "
                "one, pass a function make(learning_rate) instead of the name",
            )
    if "seed" not in parameters:
        options.pop("seed", None)
    _require_known(lead, options, parameters)
    if isinstance(text := options.get("compressor"), str):
        options["compressor"] = from_text(text, compressors.REGISTRY, caller)
    for rate, momentum in pairs:
        if entry.is_optimizer and momentum:
            raise _wrong(
                lead,
                "it is an optimizer, so there is no SGD that could have momentum. Set "
                "momentum to 0, and pass the algorithm's own in the dict of options",
            )
        if entry.is_optimizer and options.get("learning_rate", rate) != rate:
            raise _wrong(lead, "it has two learning rates. Leave it out of the options")
        if name == "acco" and not _is_sgd(options.get("inner_optimizer"), rate):
            raise _wrong(
                lead,
                f"its inner optimizer is not SGD with learning_rate={rate:g}. Pass "
                f"inner_optimizer=optax.sgd({rate:g}); for another one, pass a "
                "function make(learning_rate) instead of the name",
            )
    return options


def make(name: str, options: Mapping[str, Any], momentum: float) -> Make:
    """Return the function of a learning rate that makes the whole update."""
    options = dict(options)
    if _by_name.entry_of(name).is_optimizer:
        options.pop("learning_rate", None)

    def with_sgd(rate):
        inner = {"inner_optimizer": optax.sgd(rate)} if name == "acco" else {}
        return _by_name.with_sgd(name, options | inner, rate, momentum or None)

    return with_sgd


def _wrong(lead: str, why: str) -> ValueError:
    return ValueError(f"{lead}: {why}.")


def _require_known(
    lead: str, options: Mapping[str, Any], parameters: Mapping[str, inspect.Parameter]
) -> None:
    if any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
        return
    known = [key for key in parameters if key != "axis_name"]
    for key in (key for key in options if key not in known):
        near = difflib.get_close_matches(key, known, n=1)
        cure = f"did you mean {near[0]!r}?" if near else f"it has {known or 'none'}"
        raise _wrong(lead, f"its options are wrong: {key!r} is unknown ({cure})")
    for key in known:
        is_missing = parameters[key].default is inspect.Parameter.empty
        if is_missing and key not in (*options, "learning_rate"):
            raise _wrong(lead, f"its options are wrong: {key!r} is missing")


def _is_sgd(optimizer: Any, learning_rate: float) -> bool:
    """Return whether an optimizer has no state, and multiplies by -learning_rate."""
    if optimizer is None:
        return False
    gradient = np.array([1e-12, -1.0, 1e12], np.float32)
    params = gradient[::-1] + 2
    state = optimizer.init(params)
    if jax.tree.leaves(state):
        return False
    updates, _ = optimizer.update(gradient, state, params)
    return np.allclose(updates, -learning_rate * gradient, rtol=1e-6, atol=0)
