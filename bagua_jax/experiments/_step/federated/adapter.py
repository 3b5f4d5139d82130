"""Run an algorithm without ``client`` under ``local_epochs``.

Its ``local_steps`` stands for each client's own number. Its counter rests within a
round, and its sums over the cohort are weighted. What these rules would get wrong is
refused, by a trace and by a trial on a small vector.
"""

import dataclasses
import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import (
    ClosedJaxpr,  # pyright: ignore[reportPrivateImportUsage]
    JaxprEqn,
)
from jax.flatten_util import ravel_pytree

from bagua_jax._internal import debugging, jaxprs
from bagua_jax._internal.extra_args import accepting
from bagua_jax._internal.jaxprs import kinds
from bagua_jax._internal.jaxprs.weighting import with_weights
from bagua_jax._internal.local_steps import (
    ClientFacts,
    NoNumberError,
    Place,
    UnequalSteps,
)
from bagua_jax.experiments._setup import catalog, personal
from bagua_jax.experiments._step.federated.method import (
    STAND_INS,
    Call,
    GradientFns,
    Method,
    Result,
)
from bagua_jax.experiments._step.federated.parts import Mask, Tree, is_key, row
from bagua_jax.experiments._step.federated.roles import Leaf, Role, Roles, split
from bagua_jax.experiments._step.needs import AXIS
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import Task
from bagua_jax.primitives.collectives import all_gather

_CURE = "Let its step ask for client; see docs/federated_reference.md."
_LENGTH = 64  # of the trial's vector
_ROUND = 5  # of the trial; not 0, so that a counter that restarts shows


def _forward(op: Callable[[Any, Any], Any]) -> Any:
    return lambda self, x: op(self.place.steps, x)


def _reflected(op: Callable[[Any, Any], Any]) -> Any:
    return lambda self, x: op(x, self.place.steps)


@dataclasses.dataclass(frozen=True, eq=False)
class LocalSteps(UnequalSteps):
    """Stands for ``local_steps``; in arithmetic it is the client's number of steps.

    The algorithm's counter is ``round``. Yet ``count % local_steps`` is the position in
    the round, and ``count // local_steps`` its number.

    Example:
        >>> h = LocalSteps(Place(position=3, steps=4, is_last=True), round=7)
        >>> 2 / h, (7 + 1) % h, 7 // h
        (0.5, 0, 7)
    """

    round: jax.Array

    __add__ = __radd__ = _forward(operator.add)
    __mul__ = __rmul__ = _forward(operator.mul)
    __sub__ = _forward(operator.sub)
    __rsub__ = _reflected(operator.sub)
    __truediv__ = _forward(operator.truediv)
    __rtruediv__ = _reflected(operator.truediv)
    __floordiv__ = _forward(operator.floordiv)
    __pow__ = _forward(operator.pow)
    __rpow__ = _reflected(operator.pow)

    def __neg__(self) -> Any:
        return -self.place.steps

    def __rmod__(self, count: jax.Array) -> Any:
        return (count - self.round + self.place.position) % self.place.steps

    def __rfloordiv__(self, count: jax.Array) -> Any:
        since = count - self.round + self.place.position
        return self.round + since // self.place.steps


def with_client(roles: Roles, task: Task) -> Method:
    """Return the method of an algorithm whose step asks for ``client``."""
    try:
        return Method(roles, task)
    except ConfigError as error:
        if not isinstance(error.__cause__, NoNumberError):
            raise
    return _Computing(roles, task)


class _Computing(Method):
    """A method with ``client`` that computes with its argument ``local_steps``.

    Functions around the built-in algorithms did so before these asked for ``client``.
    """

    def __init__(self, roles: Roles, task: Task):
        _, self._leaves = split(roles.run, task, roles.tree)
        super().__init__(roles, task)

    def _local_steps(self, place: Place, call: Call) -> UnequalSteps:
        return LocalSteps(place, call.round)

    def _check(self, local: ClosedJaxpr, last: ClosedJaxpr) -> None:
        super()._check(local, last)
        state = jax.tree.map(
            lambda leaf, changes: _COUNT if leaf.is_counter and not changes else _OTHER,
            self._leaves,
            self.changes,
        )
        marks = jax.tree.map(lambda _: _OTHER, self._example)
        marks = marks._replace(state=state, steps=_STEPS, round=_ROUNDS)
        try:
            for jaxpr in local, last:
                jaxprs.propagate(jaxpr, jax.tree.leaves(marks), _join, _units)
        except ValueError as error:
            raise self._refusal(error) from error


class Adapter(Method):
    """A :class:`Method` whose step does not ask for ``client``."""

    def __init__(self, roles: Roles, task: Task):
        _, self._leaves = split(roles.run, task, roles.tree)
        self._read = {
            path
            for path, leaf in jax.tree.leaves_with_path(self._leaves)
            if leaf.path not in roles.unread
        }
        super().__init__(roles, task)

    def alone(self, call: Call, fns: GradientFns) -> Result:
        """Take a step on an axis of one, for an exchange in an untaken branch."""
        step = functools.partial(self._apply, call, fns, is_last=False)
        return row(jax.vmap(step, axis_name=AXIS, axis_size=1)(), 0)

    def together(self, call: Call, fns: GradientFns) -> Result:
        """Take the last step with one key, which clients have split unequally often."""

        def shared(leaf: Leaf, x: jax.Array) -> jax.Array:
            if leaf.role is not Role.SERVER or not is_key(x):
                return x
            first = all_gather(jax.random.key_data(x), AXIS)[0]
            return jax.random.wrap_key_data(first, impl=jax.random.key_impl(x))

        state = jax.tree.map(shared, self._leaves, call.state)
        return self._apply(call._replace(state=state), fns, is_last=True)

    def _local_steps(self, place: Place, call: Call) -> UnequalSteps:
        place = Place(jnp.int32(place.position), jnp.int32(place.steps), place.is_last)
        return LocalSteps(place, jnp.int32(call.round))

    def _apply(self, call: Call, fns: GradientFns, *, is_last: bool) -> Result:
        weight = call.facts.weight
        step = functools.partial(super()._apply, call, fns, is_last=is_last)
        if weight is None or not is_last:
            return step()
        weights = all_gather(jnp.asarray(weight), AXIS)
        return with_weights(step, weights, AXIS, self._essential)

    def _essential(self, result: Result) -> Result:
        state = jax.tree.leaves_with_path(result.state)
        return result._replace(state=[x for path, x in state if path in self._read])

    def _refusal(self, error: Exception) -> ConfigError:
        return ConfigError(f"{str(super()._refusal(error)).rstrip('.')}. {_CURE}")

    def _check(self, local: ClosedJaxpr, last: ClosedJaxpr) -> None:
        try:
            with debugging.unchecked(), jax.disable_jit(False):
                counting = self._try_out(self._model_for_trial())
            rests = jax.tree.map_with_path(
                lambda path, leaf: leaf.is_counter and path in counting, self._leaves
            )
            self._follow_counter(last, rests)
            # With lax.cond, a local step also holds the draws of the exchange.
            is_alone = not jaxprs.exchanges(local.jaxpr, [AXIS])
            if "noise" in self._follow_counter(local, rests) and is_alone:
                raise ValueError("its local steps would all draw the same noise.")
        except Exception as error:
            raise self._refusal(error) from error
        self.changes = jax.tree.map(lambda a, b: a and not b, self.changes, rests)

    def _model_for_trial(self) -> Tree:
        """Return a short vector, or the task's model if the algorithm needs that."""
        tx = accepting(catalog.relaxation(self._run, AXIS))

        def step(x):
            return tx.update(x, tx.init(x), x, **STAND_INS)

        try:
            jax.make_jaxpr(step, axis_env=[(AXIS, 3)])(jnp.zeros(_LENGTH))
        except Exception:
            params = personal.exchanged(self._run, self._example.params)
            return jax.tree.map(lambda x: jnp.zeros(x.shape), params)
        return jnp.zeros(_LENGTH)

    def _try_out(self, model: Tree) -> set[jax.tree_util.KeyPath]:
        """Take steps of three clients; return the integers that count every step."""
        run = self._run
        flat, unravel = ravel_pytree(model)
        x, a, b, c = jnp.asarray(np.random.default_rng(0).normal(size=(4, flat.size)))
        x = unravel(x)

        def is_integer(x: jax.Array) -> bool:
            return not x.ndim and jnp.issubdtype(x.dtype, jnp.integer)

        def step(is_last: bool, moves: jax.Array) -> tuple[Tree, Mask]:
            def of_client(move, steps, weight):
                state = catalog.relaxation(run, AXIS).init(x)
                state = jax.tree.map(jnp.asarray, state)
                state = jax.tree.map(
                    lambda x: x + _ROUND if is_integer(x) else x, state
                )
                facts = ClientFacts(0, 1, None, {})
                if run._is_by_size:
                    facts = facts._replace(size=jnp.int32(weight), weight=weight)
                position = (steps - 1) * is_last
                move = unravel(move)
                call = Call(move, state, x, facts, jnp.int32(_ROUND), position, steps)
                new = self._apply(call, STAND_INS, is_last=is_last)
                has_grown = jax.tree.map(
                    lambda old, new: is_integer(old) and new == old + 1,
                    state,
                    new.state,
                )
                return ravel_pytree(new.params)[0], has_grown

            steps = 2 + jnp.arange(3) * is_last
            weights = jnp.array([1.0, 2.0, 0.0])
            return jax.vmap(of_client, axis_name=AXIS)(moves, steps, weights)

        @jax.jit
        def trial():
            moves = jnp.array([[a, a, b], [a, a, 9 * c], [a, b, c], [a, b, 9 * c]])
            firsts = lax.map(functools.partial(step, False), moves[:2])
            return firsts, lax.map(functools.partial(step, True), moves[2:])

        (firsts, grows_first), (lasts, grows_last) = jax.device_get(trial())
        is_local = _is_close(firsts[0, 0], firsts[1, 0])
        does_count = any(map(np.all, jax.tree.leaves(grows_last)))
        if not (is_local and does_count and _is_close(lasts[0], lasts[0, 0])):
            raise ValueError(
                "it must count its steps, communicate only in the last of its "
                "local_steps, and leave all models equal there."
            )
        if not _is_close(firsts[0, 0], firsts[0, 1]):
            raise ValueError(
                "its local steps read the worker's index, as worker_key does, and "
                "would draw the same noise on all clients."
            )
        if run._is_by_size and not _is_close(*lasts):
            raise ValueError(
                "it combines the clients otherwise than by a mean, so their sizes "
                "cannot weight it. It would run with weighting: equal."
            )
        grows = jax.tree.map(np.logical_and, grows_first, grows_last)
        return {path for path, x in jax.tree.leaves_with_path(grows) if x.all()}

    def _follow_counter(self, jaxpr: ClosedJaxpr, rests: Mask) -> frozenset[str]:
        """Refuse a counter that is measured in ``local_steps``; return output marks."""
        marks = jax.tree.map(lambda _: _OTHER, self._example)._replace(
            state=jax.tree.map(lambda does: _COUNT if does else _OTHER, rests),
            steps=_STEPS,
        )
        return _join(jaxprs.propagate(jaxpr, jax.tree.leaves(marks), _join, _units))


_COUNT = frozenset({"count"})  # the resting counter, plus a constant
_STEPS = frozenset({"steps"})  # a multiple of local_steps, plus a constant
_NOISE = frozenset({"noise"})  # drawn with a key that was made from the counter
_ROUNDS = frozenset({"rounds"})  # what `%` and `//` of LocalSteps take off the counter
_OTHER = frozenset({"other"})


def _join(marks: Sequence[frozenset[str]]) -> frozenset[str]:
    return frozenset().union(*marks)


def _units(eqn: JaxprEqn, marks: list[frozenset[str]]) -> list[frozenset[str]]:
    if kinds.is_copy(eqn):
        return marks
    name = eqn.primitive.name
    is_ratio = name in kinds.COMPARISONS | {"div", "rem", "sub", "min"}
    if is_ratio and {*marks} == {_COUNT, _STEPS}:
        raise ValueError(
            "it compares its counter with local_steps, but with local_epochs the "
            "counter advances once in a round. client.round is the round's number."
        )
    if name == "sub" and marks[1] == _ROUNDS and not marks[0] >= _COUNT:
        raise ValueError(
            "it applies % or // with local_steps to a number that is not its counter. "
            "Use client.steps."
        )
    mark = _join(marks[1:] if name == "select_n" else marks)
    keeps_unit = name in ("add", "sub", "select_n")
    if name in ("random_fold_in", "random_seed") and _COUNT in marks:
        mark = _NOISE
    elif mark and not keeps_unit and (name, mark) != ("mul", _STEPS):
        mark |= _OTHER
    return [mark] * len(eqn.outvars)


def _is_close(a: np.ndarray, b: np.ndarray) -> bool:
    return np.allclose(a, b, rtol=1e-5, atol=1e-5, equal_nan=True)
