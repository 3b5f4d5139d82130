"""The facts of a run: the settings that all its learners must share.

The blob ``facts`` is a JSON object with the protocol, the text of each setting, and a
schema.
"""

import ast
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import compressors, processes
from bagua_jax._internal.jaxprs import digests
from bagua_jax._internal.old_versions import islands as old_stores
from bagua_jax.asynchrony._islands.model import (
    Array,
    divide,
    first_difference,
    marked,
    statistics_in,
)
from bagua_jax.asynchrony._islands.records import Damaged, seal, unseal
from bagua_jax.asynchrony._messages import read_facts, write_facts
from bagua_jax.asynchrony.stores import Store, patiently
from bagua_jax.compressors import Compressor
from bagua_jax.compressors.text import from_text

_log = logging.getLogger("bagua_jax.asynchrony.islands")
_PROTOCOL = 2
_PROTOCOL_KEY, _SCHEMA_KEY = "the protocol of islands", "#schema"
_LIBRARY = "version of bagua-jax"
_PROBE_STEPS = 4096  # outer steps over which two optimizers are compared


class Settings(NamedTuple):
    """The settings of a learner that must be those of the run.

    Attributes:
        arrays: the leaves of the model.
        stated: values that are compared by their text, by name.
        optimizer: the outer optimizer.
        is_default_optimizer: whether the stated rate and momentum define it.
        compressor: the compressor of moves.
        is_default_exchange: whether the stated values define how moves are merged.
        states_statistics: whether the user has selected the statistics. Otherwise a
            learner takes those of the run.
        possible_variance: the path of an array for which a new run needs that.
        own_blocks: whether a new run gives each array its own blocks.
    """

    arrays: Sequence[Array]
    stated: Mapping[str, Any]
    optimizer: optax.GradientTransformation
    is_default_optimizer: bool
    compressor: Compressor | None
    is_default_exchange: bool
    states_statistics: bool
    possible_variance: str | None
    own_blocks: bool


class Facts(NamedTuple):
    """The facts that a store holds.

    Attributes:
        data: the blob.
        stated: the text of each setting.
        schema: ``arrays``; ``optimizer``, the result of a probe, or ``None`` for the
            default; ``is_plain``, whether a reader can merge moves by the stated
            settings, or ``None`` if it must find out; and ``own_blocks``, as
            ``averaging`` takes it.
    """

    data: bytes
    stated: dict[str, str]
    schema: dict[str, Any]

    @property
    def arrays(self) -> list[Array]:
        """The leaves of the model; empty if the store does not describe them."""
        return [Array(*row) for row in self.schema["arrays"]]

    def value(self, name: str) -> Any:
        """Return a setting; raise ``ValueError`` if it is not a recorded literal."""
        try:
            return ast.literal_eval(old_stores.todays_text(self.stated[name]))
        except (KeyError, SyntaxError) as error:
            raise ValueError(f"{name} is not recorded") from error


def read(
    store: Store, caller: str, own_arrays: Sequence[Array] | None = None
) -> Facts | None:
    """Read the facts of a run; ``None`` if the store has none.

    ``own_arrays`` are the caller's. They name the arrays of a store that has no names.

    Raises:
        ValueError: if they are damaged, or of a later protocol.
    """
    if (data := store.get("facts")) is None:
        return None
    try:
        stated = unseal("facts", data)
    except Damaged as error:
        raise Damaged(
            f"{caller}: in this store, {error}. Restore that file from a copy. Or "
            "delete it, and start a learner with the run's settings and version of "
            "bagua-jax."
        ) from None
    protocol = stated.pop(_PROTOCOL_KEY, "1")
    if int(protocol.split()[0]) > _PROTOCOL:
        raise ValueError(
            f"{caller}: the run has protocol {protocol}, and this version knows up to "
            f"{_PROTOCOL}. Install the version of bagua_jax that started the run."
        )
    schema = old_stores.todays_schema(stated.pop(_SCHEMA_KEY, None), stated, own_arrays)
    return Facts(data, stated, schema)


def agree(store: Store, own: Settings) -> Facts:
    """Return the run's facts, and store this learner's if it has none.

    Raises:
        ValueError: if this learner's settings differ from the run's, or if it starts a
            run and must say which arrays are statistics.
        Unreachable: if the store gives no answer to the first request.
    """
    found, never = read(store, "Island", own.arrays), threading.Event()
    if found is None and own.possible_variance is not None:
        raise ValueError(
            f"Island: params{own.possible_variance} may be a running variance, which "
            "the outer optimizer would make negative. Select all running statistics, "
            "as in statistics=lambda params: params[1]. If every array is trained, "
            "pass statistics=lambda params: ()."
        )
    while found is None:
        data = _encode(own)
        patiently(lambda data=data: store.put("facts", data, once=True), never)
        found = patiently(lambda: read(store, "Island", own.arrays), never)
    own = _with_statistics_of(found, own)
    mine, earlier = _texts(own), _texts(own, old_stores.earlier_text)
    theirs = {
        name: mine[name] if earlier.get(name) == text else old_stores.todays_text(text)
        for name, text in found.stated.items()
    }
    versions = theirs.pop(_LIBRARY, None), mine.pop(_LIBRARY)
    differs = first_difference(own.arrays, "this learner", found.arrays)
    differs = differs or processes.differences(mine, "this learner", theirs, "the run")
    differs = differs or _compare_optimizers(own, found)
    if differs:
        raise ValueError(f"Island: {differs}. Use the same values, or another store.")
    if versions[0] != versions[1]:
        _log.warning(
            "the run began with bagua-jax %s, and this is %s. All learners that train "
            "at the same time should have the same version.",
            *versions,
        )
    return found


def _with_statistics_of(run: Facts, own: Settings) -> Settings:
    """Give a learner the run's statistics, which are fixed when the run starts."""
    arrays = marked(own.arrays, statistics_in(run.arrays))
    if arrays == own.arrays or first_difference(arrays, "", run.arrays):
        return own
    if own.states_statistics:
        differs = first_difference(own.arrays, "this learner", run.arrays)
        raise ValueError(
            f"Island: {differs}, and a run keeps its statistics. Leave out statistics= "
            "to continue it as it is, or start another store from read_model(store, "
            "params)."
        )
    if trained := {*statistics_in(own.arrays)} - {*statistics_in(arrays)}:
        _log.warning(
            "the run began with params%s in its outer optimizer, and continues so. To "
            "average it as a statistic, start another store from read_model(store, "
            "params).",
            arrays[min(trained)].path,
        )
    return own._replace(arrays=arrays)


def model_text(arrays: Sequence[Array]) -> str:
    """Return the fact ``"the model"``, as a store holds it."""
    text = repr(", ".join(x.kind for x in arrays))
    return read_facts(write_facts({"": text}))[""]


def compressor_of(name: str | None) -> Compressor | None:
    """Return the built-in compressor with a name, or raise ``ValueError``."""
    return None if name is None else from_text(name, compressors.REGISTRY, "Island")


def default_optimizer(rate: Any, momentum: Any) -> optax.GradientTransformation:
    """Return the outer optimizer of DiLoCo."""
    return optax.sgd(rate, momentum, nesterov=True)


def _first_fragment(own: Settings) -> list[Array]:
    return [own.arrays[k] for k in divide(own.arrays, own.stated["fragments"])[0]]


def _texts(own: Settings, spell: Callable[[str], str] = str) -> dict[str, str]:
    part = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in _first_fragment(own)]
    state = jax.eval_shape(own.optimizer.init, part)
    stated = {
        "the outer state": f"{len(jax.tree.leaves(state))} arrays",
        _LIBRARY: processes.environment()[_LIBRARY],
        **own.stated,
    }
    texts = {name: spell(repr(x)) for name, x in stated.items()}
    texts = read_facts(write_facts(texts))
    return {"the model": model_text(own.arrays)} | texts


def _encode(own: Settings) -> bytes:
    is_default = own.is_default_optimizer
    schema = {
        "arrays": own.arrays,
        "own_blocks": own.own_blocks,
        "optimizer": None if is_default else _probe(own.optimizer, own),
        "is_plain": is_default
        and own.is_default_exchange
        and _is_defined_by_its_name(own.compressor),
    }
    protocol = f"{_PROTOCOL} (upgrade bagua-jax to join this run)"
    return seal({_PROTOCOL_KEY: protocol, **_texts(own), _SCHEMA_KEY: schema})


def _is_defined_by_its_name(compressor: Compressor | None) -> bool:
    """Whether the built-in compressor of the same name is the same program."""
    if compressor is None:
        return True

    def program(codec: Any) -> str:
        def round_trip(x):
            payload, _ = codec.compress(jax.random.key(0), x, ())
            return codec.decompress(payload, x)

        vector = jax.ShapeDtypeStruct((1 << 14,), jnp.float32)
        return digests.of(jax.make_jaxpr(round_trip)(vector)).exact

    try:
        return program(compressor_of(compressor.facts.name)) == program(compressor)
    except (ValueError, TypeError):
        return False


def _compare_optimizers(own: Settings, run: Facts) -> str:
    """Describe how the outer optimizer differs from the run's; empty if it does not."""
    theirs = run.schema["optimizer"]
    if theirs == [] or (theirs is None and own.is_default_optimizer):
        return ""
    if theirs is None:
        options = (own.stated[x] for x in ("outer_learning_rate", "outer_momentum"))
        theirs = _probe(default_optimizer(*options), own)
    for k, (a, b) in enumerate(zip(_probe(own.optimizer, own), theirs, strict=False)):
        if not np.isclose(a, b, rtol=1e-3, atol=0, equal_nan=True):
            return (
                f"outer_optimizer differs: on test moves its step {2**k} ends a path "
                f"of length {a:.4g} in this learner and {b:.4g} in the run"
            )
    return ""


def _probe(optimizer: optax.GradientTransformation, own: Settings) -> list[float]:
    """Return the length of an optimizer's path after 1, 2, 4, ... steps on test moves.

    Unlike a digest of its program, this stays the same when JAX or optax is upgraded.
    The arrays are tiny copies of the first fragment's. The result is empty for an
    optimizer that works only with the real shapes.
    """
    shapes = [[min(n, 2) for n in x.shape] for x in _first_fragment(own)]
    model = [np.ones(shape, np.float32) for shape in shapes]

    def step(carry, scale):
        model, state = carry
        moves = [
            scale * (1 + jnp.arange(x.size, dtype=x.dtype).reshape(x.shape) ** 2)
            for x in model
        ]
        updates, state = optimizer.update(moves, state, model)
        length = sum(jnp.abs(x).sum() for x in jax.tree.leaves(updates))
        return (optax.apply_updates(model, updates), state), length

    def path(model, scales):
        return jax.lax.scan(step, (model, optimizer.init(model)), scales)[1]

    # Scales of both signs and many magnitudes reveal momentum and clipping.
    scales = np.resize(np.array([1, 0.01, -0.3, 30, -3, 0.1, -10], "f4"), _PROBE_STEPS)
    try:
        with jax.default_matmul_precision("highest"):
            lengths = np.asarray(jax.jit(path)(model, scales), np.float64).cumsum()
    except (TypeError, ValueError):
        return []
    return [float(lengths[2**k - 1]) for k in range(_PROBE_STEPS.bit_length())]
