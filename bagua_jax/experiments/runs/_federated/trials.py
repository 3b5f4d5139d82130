"""Try a custom algorithm on a small vector against the rules of a server."""

import contextlib
import dataclasses
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.local_steps import LocalSteps
from bagua_jax.experiments.config import Run, catalog, names
from bagua_jax.experiments.config._participation import field_of
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs._federated import roles
from bagua_jax.experiments.runs._federated.unequal_steps import AXIS, update
from bagua_jax.experiments.runs._training.step import functions
from bagua_jax.experiments.tasks import Task

_LENGTH = 64
_UNUSED: Any = None
_LINEAR = Task(
    "",
    lambda key: jnp.ones(_LENGTH),
    lambda x, rows: jnp.mean(rows @ x),
    _UNUSED,
    _UNUSED,
)


def unequal_models(run: Run) -> str:
    """Say so if a round leaves the models of a cohort different."""
    name = run.algorithm.name
    if not (names.is_own(name) and catalog.entry(name).own_params):
        return ""
    # An algorithm that cannot take this vector may still take the task's model.
    with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):
        if not _is_close(*_after_two_rounds(run)):
            return (
                f"{field_of(run)}: a round of {name} leaves the clients' models "
                "different, so the server has none. Call the steps of a round "
                "local_steps, and name each field that all clients share in "
                "Sampling(server=...)."
            )
    return ""


def _after_two_rounds(run: Run) -> jax.Array:
    """Return the models of two clients; with sampling, one is new in round two."""
    run = dataclasses.replace(run, steps=2**30)
    own = roles.find(run, _LINEAR)
    new = own.having(roles.Role.CLIENT) if run.is_sampled else []
    init, step = functions(run, _LINEAR, AXIS)

    def client(rows, is_new):
        first = init(jnp.ones(_LENGTH))

        def one_round(state, _):
            state = jax.lax.fori_loop(
                0, catalog._period(run), lambda _, x: step(x, rows)[0], state
            )
            leaves, initial = jax.tree.leaves(state), jax.tree.leaves(first)
            for i in new:
                leaves[i] = jnp.where(is_new, initial[i], leaves[i])
            return own.structure.unflatten(leaves), None

        return jax.lax.scan(one_round, first, length=2)[0].params

    rows = np.random.default_rng(0).normal(size=(2, run.accumulate, _LENGTH))
    return jax.jit(jax.vmap(client, axis_name=AXIS))(rows, np.array([False, True]))


def _is_close(a: Any, b: Any) -> bool:
    return np.allclose(a, b, rtol=1e-5, atol=1e-5, equal_nan=True)


def require_fit(run: Run) -> set[str]:
    """Refuse a custom algorithm that cannot take ``local_epochs``.

    Returns:
        The paths of the integers in the train state that do not count on from round to
        round, such as the steps since the last exchange.

    Raises:
        ConfigError: with the rule and the cure.
    """
    if not names.is_own(run.algorithm.name):
        return set()
    run = dataclasses.replace(run, steps=2**30)  # any warm-up of a schedule fits
    name, rng = run.algorithm.name, np.random.default_rng(0)
    x, *moves = jnp.asarray(rng.normal(size=(5, _LENGTH)))
    moves, others = jnp.stack(moves[:3]), jnp.stack([*moves[:2], 9 * moves[3]])
    weights = None if run.weighting == "equal" else jnp.array([1.0, 2.0, 0.0])

    def step(is_last, moves):
        def one(move, steps):
            state = catalog.relaxation(run, AXIS).init(x)
            where = LocalSteps(0, steps - 2 + is_last, steps, is_last)
            shares = weights if is_last else None
            return *update(run, None, where, (move, state, x), shares), state

        return jax.vmap(one, axis_name=AXIS)(moves, 2 + jnp.arange(len(moves)))

    @jax.jit
    def probe():
        ends = jax.lax.map(lambda own: step(True, own), jnp.stack([moves, others]))
        return step(False, moves)[0], step(False, moves[:1])[0], ends

    try:
        among, alone, (ends, new, old) = probe()
    except Exception as error:
        raise names.refusal(f"local_epochs: {name} cannot take them", error) from None
    counts = {
        f".opt_state[1]{jax.tree_util.keystr(path)}": (b - a == 1).all()
        for (path, a), b in zip(
            jax.tree.leaves_with_path(old), jax.tree.leaves(new), strict=True
        )
        if a.ndim == 2 and jnp.issubdtype(a.dtype, jnp.integer)
    }
    is_local = _is_close(among[0], alone[0]) and _is_close(ends[0], ends[0][0])
    if not is_local or not any(counts.values()):
        raise ConfigError(
            f"local_epochs: {name} must count its steps, communicate only in the last "
            "of its local_steps, and leave all models equal there. Write the exchange "
            "with weights.every_h_steps, or use local_steps instead."
        )
    if weights is not None and not _is_close(*ends):
        raise ConfigError(
            f"local_epochs: {name} combines the clients otherwise than by pmean or "
            "a mean of bagua_jax.primitives, so their sizes cannot weight it. Write "
            "weighting: equal."
        )
    return {path for path, does_count in counts.items() if not does_count}
