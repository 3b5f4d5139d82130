"""The argument ``client`` of an algorithm's step."""

import contextlib
import dataclasses
import inspect
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import (
    briefings,
    checks,
    remainders,
    replication,
    state_fields,
    structures,
)
from bagua_jax._internal.local_steps import (
    LINK_RECORDS,
    Briefing,
    Place,
    Reader,
    UnequalSteps,
    true_model,
)
from bagua_jax._internal.replication import key_of
from bagua_jax.primitives import AxisName

# These separate the keys of clients from each other's, and from those of the task.
_OWN_STREAM = 0x6F776E
_SHARED_STREAM = 0x616C6C


@dataclasses.dataclass(frozen=True, kw_only=True)
class Rounds:
    """How a transform makes its ``client``; see ``weights.transform``.

    ``sees_updates`` is false if the step gets only the sum of updates and parameters.
    """

    axis_name: AxisName
    bucket_bytes: int
    local_steps: int | UnequalSteps | None
    warmup_steps: int = 0
    counter: str | None
    seed: int | None
    sees_updates: bool = True


class Client:
    """The worker that takes a step, and where it is in its round.

    A step gets it if it has a parameter ``client``; see docs/federated_reference.md.
    Values are numbers or scalar arrays. Outside of a config's run, the workers are all
    clients, and each has size and weight 1. The step gets it inside ``optax.chain`` or
    a wrapper too.

    With ``local_epochs``, a step may communicate or call ``worker_key`` only inside
    :meth:`at_end`. Its argument ``local_steps`` stands for :attr:`steps` in arithmetic;
    using it as a Python number, or comparing a counter with it, is refused. A recorded
    number is averaged over the steps of the round that record it, unless it is a link.

    Attributes:
        count: [] int32, the argument of the optimizer's schedule: the earlier steps, or
            with ``local_epochs`` the earlier rounds.

    Example:
        >>> from bagua_jax.algorithms import weights
        >>> def step(x, state, plan, client):
        ...     return client.at_end(client.mean, x), state
        >>> tx = weights.transform("fedavg", lambda x: (), step, "w", local_steps=1)
        >>> one = lambda x: x + tx.update(0 * x, tx.init(x), x)[0]
        >>> jax.vmap(one, axis_name="w")(jnp.array([1.0, 3.0])).tolist()
        [2.0, 2.0]
    """

    # Values are properties, so that a program holds only those that its step reads.

    def __init__(self, count: jax.Array, rounds: Rounds, briefing: Briefing):
        self.count = count
        self._rounds = rounds
        self._briefing = briefing
        self._trace = briefings.current_trace()  # the one that records can leave
        self._place: Place | None = briefing.place
        if isinstance(rounds.local_steps, UnequalSteps):
            self._place = rounds.local_steps.place

    @property
    def period(self) -> int:
        """How far ``count`` advances in a round; static."""
        steps = self._rounds.local_steps
        return steps if isinstance(steps, int) and not self._place else 1

    @property
    def round(self) -> jax.Array:
        """The number of earlier rounds."""
        return self._after_warmup // self.period

    @property
    def position(self) -> jax.Array:
        """This client's earlier steps in this round."""
        return self._place.position if self._place else self._after_warmup % self.period

    @property
    def steps(self) -> jax.Array | int:
        """All of this client's steps in this round."""
        return self._place.steps if self._place else self.period

    @property
    def is_last(self) -> jax.Array:
        """Whether this step ends the round."""
        if self._place:
            return jnp.asarray(self._place.is_last)
        return (self._after_warmup + 1) % self.period == 0

    @property
    def id(self) -> ArrayLike:
        """This client's number in the population, from 0."""
        facts = self._read("id").facts
        return facts.id if facts else replication.axis_index(self._rounds.axis_name)

    @property
    def size(self) -> ArrayLike:
        """The number of this client's samples."""
        facts = self._read("size").facts
        return facts.size if facts else 1

    @property
    def weight(self) -> ArrayLike:
        """This client's weight; the weights of a cohort have mean 1."""
        facts = self._read("weight").facts
        return 1.0 if facts is None or facts.weight is None else facts.weight

    @property
    def staleness(self) -> ArrayLike:
        """The server's updates since this client got its model; 0 without ``wait``."""
        facts = self._briefing.facts
        return facts.job.staleness if facts and facts.job else 0

    def model(self, params: Any) -> Any:
        """Return the model that a late client really has; see docs/simulated_clock.md.

        Its step gets the server's newest model plus the client's own change, and
        ``gradient_fn`` expects such points. A client on time gets ``params`` back.
        """
        return true_model(params, self._read("model").facts)

    @property
    def cohort(self) -> int:
        """The number of clients in this round; static."""
        return self._briefing.cohort or primitives.axis_size(self._rounds.axis_name)

    @property
    def population(self) -> int:
        """The number of all clients; static."""
        return self._read("population").population or self.cohort

    @property
    def key(self) -> jax.Array:
        """A PRNG key that is new for each client and step."""
        of_client = key_of(self._round_key(_OWN_STREAM), self.id)
        return jax.random.fold_in(of_client, self.position)

    @property
    def shared_key(self) -> jax.Array:
        """A PRNG key that is equal in the cohort, and new in each round."""
        return self._round_key(_SHARED_STREAM)

    def mean(self, tree: Any) -> Any:
        """Average a tree over the cohort, by ``weight``; integers become floats.

        Communication:
            One all-reduce of the tree.
        """
        axis_name = self._rounds.axis_name

        def term(x: ArrayLike) -> jax.Array:
            x = jnp.asarray(x)
            return x if jnp.issubdtype(x.dtype, jnp.inexact) else x.astype(float)

        terms = primitives.worker_local(jax.tree.map(term, tree), axis_name)
        plan = buckets.plan(terms, self._rounds.bucket_bytes, axis_name)
        return primitives.exact_mean(
            terms, plan, axis_name=axis_name, weight=self.weight
        )

    def at_end(self, exchange: Callable[..., Any], *values: Any) -> Any:
        """Return ``exchange(*values)`` in the last step of a round, else the values.

        Args:
            exchange: may communicate. It returns new values with the same shapes: one,
                or a tuple of several. They are cast to the dtypes of the old ones.
            *values: trees of arrays.
        """
        numbers = self._briefing.numbers
        names = [*numbers]
        is_single = len(values) == 1

        @self._in_a_branch()
        def end(carry):
            old, _ = carry
            new = (exchange(*old),) if is_single else tuple(exchange(*old))
            if jax.tree.structure(new) != jax.tree.structure(old):
                found = structures.change(old, new, "values") or (
                    f"{jax.tree.structure(old)} became {jax.tree.structure(new)}"
                )
                raise ValueError(
                    "client.at_end: the function must return its arguments' structure, "
                    f"but {found}."
                )
            new = jax.tree.map(_in_dtype_of, new, old)
            return replication.vary_like((new, [numbers[x] for x in names]), carry)

        carry = values, [numbers[x] for x in names]
        if self._place is None:
            carry = branches.update_every(self.is_last, self.period, end, carry)
        elif self._place.is_last:
            carry = end(carry)
        values, recorded = carry
        numbers.update(zip(names, recorded, strict=True))
        return values[0] if is_single else values

    def record(self, **numbers: ArrayLike) -> None:
        """Record scalars; a run stores their means over the cohort as ``method/NAME``.

        Call it in the step or in the function of :meth:`at_end`, and not inside a loop
        or a branch of ``jax.lax``. Outside of a config's run it does nothing.

        ``uplink_bytes`` and ``downlink_bytes`` state what this worker has sent and got
        in this step. Each replaces the counted link in the run's results; a server adds
        only the model's state, such as BatchNorm's. Several calls add up, and so do the
        steps of a round of ``local_epochs``. A step without a call costs nothing. A
        negative, infinite or NaN value ends the run with an error. The bytes between
        devices, and the times that follow from them, stay those of the program.

        Raises:
            ValueError: if a value is not a scalar, or bytes are recorded in a branch.
        """
        for name, value in numbers.items():
            if jnp.shape(value):
                raise ValueError(
                    f"client.record: {name} must be a scalar, got the shape "
                    f"{jnp.shape(value)}. Record its norm or its mean."
                )
            if self._briefing.facts:
                recorded = self._briefing.numbers
                number = jnp.asarray(value, jnp.result_type(float))
                if name in LINK_RECORDS:
                    self._require_own_trace(name)
                    number = _add_bytes(recorded.get(name, jnp.nan), number)
                recorded[name] = number

    @property
    def _after_warmup(self) -> jax.Array:
        warmup = self._rounds.warmup_steps
        return self.count - warmup if warmup else self.count

    @contextlib.contextmanager
    def _in_a_branch(self) -> Iterator[None]:
        """Undo the records of a branch, which returns them and may be traced again."""
        numbers = self._briefing.numbers
        before = dict(numbers)
        outer = self._trace
        self._trace = briefings.current_trace()
        try:
            yield
        finally:
            numbers.update(dict.fromkeys(numbers, jnp.nan) | before)
            self._trace = outer

    def _require_own_trace(self, name: str) -> None:
        if self._trace != briefings.current_trace():
            raise ValueError(
                f"client.record: {name} cannot leave a branch, a loop, jit or vmap. "
                "Return the bytes from there, or record them afterwards, as in "
                f"client.record({name}=jnp.where(send, size, 0))."
            )

    def _read(self, name: str) -> Briefing:
        self._briefing.reads.add(name)
        return self._briefing

    def _round_key(self, stream: int) -> jax.Array:
        seed = self._rounds.seed
        key = jax.random.key(self._read("seed").seed if seed is None else seed)
        return jax.random.fold_in(jax.random.fold_in(key, stream), self.round)

    def _for_a_trace(self) -> "Client":
        """Return a copy whose records are dropped."""
        return Client(self.count, self._rounds, dataclasses.replace(self._briefing))

    def _steps_taken(self) -> jax.Array:
        """Count the steps with this one, also under ``local_epochs``."""
        if self._place:
            return self.count * self.steps + self.position + 1
        return self.count + 1

    def _next_count(self) -> jax.Array:
        is_inside = self._place and not self._place.is_last
        return self.count if is_inside else branches.increment(self.count)


def _add_bytes(total: ArrayLike, size: jax.Array) -> jax.Array:
    """Add to a total that is NaN at first. A negative or NaN size adds infinity."""
    before = jnp.where(jnp.asarray(total) >= 0, total, 0)
    return before + jnp.where(size >= 0, size, jnp.inf)


def _in_dtype_of(new: Any, old: Any) -> Any:
    dtype = jax.typeof(old).dtype
    if jnp.issubdtype(dtype, jnp.floating) and jax.typeof(new).dtype != dtype:
        return jnp.asarray(new, dtype)
    return new


class CountedState(NamedTuple):
    """The state of a step that asks for ``client``, and names no counter of its own."""

    count: jax.Array  # [] int32, ``Client.count``; equal on all workers
    inner: Any  # what the step sees


def supplying(
    tx: optax.GradientTransformationExtraArgs, caller: str, rounds: Rounds
) -> optax.GradientTransformationExtraArgs:
    """Count the steps of a transform, and pass ``client`` to its ``update``.

    Raises:
        ValueError: if the steps of a round are missing or not positive.
    """
    if rounds.local_steps is None:
        raise ValueError(
            f"{caller}: its step asks for client, which needs the steps of a round. "
            "Pass local_steps=local_steps to its builder, or local_steps=1 if it "
            "communicates in every step."
        )
    checks.require_options(caller, local_steps=rounds.local_steps)
    counter = rounds.counter

    def init(params):
        state = tx.init(params)
        return state if counter else CountedState(jnp.zeros([], jnp.int32), state)

    def update(updates, state, params=None, *, briefing=None, **extra_args):
        if counter:
            count = state_fields.required(state, counter, "counter", caller)
            inner = state
        else:
            count, inner = state
        with briefings.taken(briefing, caller) as briefing:
            client = Client(count, rounds, briefing)
            extra_args["client"] = client
            moves, inner = tx.update(updates, inner, params, **extra_args)
        briefing.readers.append(
            Reader(state, rounds.sees_updates, (updates, params), moves)
        )
        count = client._next_count()
        if counter:
            return moves, state_fields.changed(inner, counter, lambda _: count)
        return moves, CountedState(count, inner)

    return optax.GradientTransformationExtraArgs(init, update)


def on_own_state(change: Callable[[Any], Any], state: Any) -> Any:
    """Apply a function to the part of a transform's state that its step sees."""
    if isinstance(state, CountedState):
        return state._replace(inner=on_own_state(change, state.inner))
    if (remainder := remainders.of(state)) is None:
        return change(state)
    return remainders.replaced(change(remainders.replaced(state, None)), remainder)


def is_asked_by(step: Callable[..., Any], positional: int) -> bool:
    """Return whether a step has a parameter ``client`` after its positional ones."""
    return "client" in [*inspect.signature(step).parameters][positional:]
