"""Average trees over workers, with any compressor, plan and error feedback.

:func:`averaging` makes an :class:`Averaging`. Inside a compiled step its ``average``
does the whole exchange. Programs that exchange messages by other means run the same
exchange in three parts, none of which communicates: ``offer`` makes the message of a
worker, ``mean`` averages the messages that arrived, and :func:`merge` steps the outer
model on that mean.

Example:
    The outer model is 0, and two workers have trained their own models to 4 and 2. Each
    offers its difference from the outer model, and both merge both offers::

        model - own model  ->  offer  ->  (any network)  ->  mean  ->  merge

    >>> from bagua_jax.compressors import minmax_uint8
    >>> exchange = averaging("mine", minmax_uint8(), "workers", plan="all_gather")
    >>> optimizer = optax.sgd(0.5)
    >>> model, key = jnp.zeros(3), jax.random.key(0)
    >>> outer_state, messages = optimizer.init(model), []
    >>> for worker, own_model in enumerate((jnp.full(3, 4.0), jnp.full(3, 2.0))):
    ...     errors, codec = exchange.init(model)  # each worker keeps its own
    ...     message, errors, codec = exchange.offer(
    ...         model - own_model, errors, codec, key, exchanges=0, worker=worker)
    ...     messages.append(message)
    >>> mean = exchange.mean(messages, like=model)
    >>> model, outer_state = merge(model, outer_state, mean, optimizer)
    >>> model.tolist()
    [1.5, 1.5, 1.5]
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Generator, Sequence
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax

from bagua_jax import buckets, primitives
from bagua_jax._internal import checks, precision, replication
from bagua_jax._internal.robustness import tolerates_nobody
from bagua_jax._internal.warning import warn
from bagua_jax._internal.workarounds.contexts import TraceContext
from bagua_jax._internal.worker_weights import is_one
from bagua_jax._storage import Storage
from bagua_jax.aggregators import Aggregator, Rows, median
from bagua_jax.compressors import Compressor, compatibility, identity
from bagua_jax.compressors._form import Form
from bagua_jax.compressors.base import form_of
from bagua_jax.compressors.cast import MAX_READ_DIRECTLY
from bagua_jax.compressors.compatibility import Plan, is_stateful
from bagua_jax.error_feedback import ErrorFeedback, Memory, OwnParts
from bagua_jax.primitives import AxisName, Errors, _by_array, _casts, _gathered, _owned
from bagua_jax.primitives._encoding import encoded_with_error
from bagua_jax.primitives._excess import warn_of_excess
from bagua_jax.primitives._own_blocks import static

__all__ = [
    "Averaging",
    "Plan",
    "average_batched",
    "averaging",
    "mean_together",
    "merge",
]

# `mean` waits for each addition to finish only if the sum has more bytes than this. For
# smaller sums, waiting takes longer than adding.
_WAIT_BYTES = 1 << 20


class Averaging(NamedTuple):
    """How trees are averaged over workers.

    In all functions, ``errors`` is the worker's residual (its unsent compression
    errors), and ``codec`` is the state of a stateful compressor for each bucket.
    ``key`` is a PRNG key that is equal on all workers and new for every exchange, and
    ``exchanges`` is the number of earlier exchanges.

    Attributes:
        init: tree -> (errors, codec), worker-local.
        average: (tree, errors, codec, key, exchanges) -> (mean, errors, codec). Runs
            where the workers' axis is mapped, and communicates. The mean is typed as
            equal on all workers. The keyword ``weight`` is this worker's in the mean.
        offer: (tree, errors, codec, key, exchanges, worker) -> (message, errors,
            codec). Adds the residual to the tree of worker number ``worker``, and
            compresses it. The message is a pytree of arrays in their wire dtypes. May
            be jitted.
        mean: ``(messages, weights=None, *, like) -> mean``. Decodes the messages of the
            workers that took part, and averages them, weighted by one number each.
            ``like`` is a tree with the structure and shapes of the offered ones. Call
            it outside of ``jit``: it compiles once for any number of messages.
    """

    init: Callable[[Any], tuple[Any, tuple[Any, ...]]]
    average: Callable[..., tuple[Any, Any, tuple[Any, ...]]]
    offer: Callable[..., tuple[Any, Any, tuple[Any, ...]]] | None = None
    mean: Callable[..., Any] | None = None


def merge(
    model: Any, outer_state: Any, mean: Any, optimizer: optax.GradientTransformation
) -> tuple[Any, Any]:
    r"""Step the outer model: :math:`\theta \leftarrow \theta + \mathrm{outer}(D)`.

    Args:
        model: theta, equal on all workers; float32 or wider.
        outer_state: the outer optimizer's state.
        mean: D, the mean over workers of ``model`` minus their own model.
        optimizer: the outer optimizer.

    Returns:
        The next outer model and optimizer state. Nothing is communicated: workers that
        merge the same mean stay equal.
    """
    step, outer_state = optimizer.update(mean, outer_state, model)
    return optax.tree.add(model, step), outer_state


def averaging(
    caller: str,
    compressor: Compressor | None,
    axis_name: AxisName,
    *,
    plan: Plan | None = None,
    error_feedback: ErrorFeedback | Literal["auto"] = "auto",
    memory: Memory | None = None,
    aggregator: Aggregator | None = None,
    unsafe: bool = False,
    published: str = "",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    own_blocks: bool | None = None,
) -> Averaging:
    """Check the options that ``compressed_mean`` documents, and build an ``Averaging``.

    Args:
        caller: the algorithm, named in errors.
        compressor: ``None`` for an exact mean, one all-reduce per bucket.
        axis_name: as in ``compressed_mean``. Not read by ``offer`` and ``mean``.
        plan: as in ``compressed_mean``; ``offer`` needs ``"all_gather"``.
        error_feedback: as in ``compressed_mean``.
        memory: as in ``compressed_mean``.
        aggregator: as in ``compressed_mean``.
        unsafe: as in ``compressed_mean``.
        published: the name of the compressor that the method's own paper uses, which is
            accepted without a check.
        bucket_bytes: as in ``compressed_mean``.
        own_blocks: whether each array gets its own blocks, if the compressor has
            ``facts.block``. By default it does if there is no error feedback. Workers
            that exchange offers must agree on it, because it changes the messages.

    Raises:
        ValueError: for arguments that ``compressed_mean`` rejects.
    """
    choices = (*get_args(ErrorFeedback), "auto")
    checks.require_choice(caller, "error_feedback", error_feedback, choices)
    if plan is not None:
        checks.require_choice(caller, "plan", plan, get_args(Plan))
    checks.require_at_least(caller, "bucket_bytes", bucket_bytes, 1, "It is in bytes.")
    if compressor is None and aggregator is None:
        exact = _Exchange(caller, identity(), axis_name, "all_gather", bucket_bytes)
        return Averaging(exact.init, exact.average_exactly, exact.offer, exact.mean)
    compressor = identity() if compressor is None else compressor
    # Check only the type of the compressor here; its facts are checked below.
    compatibility.require_compressor(
        caller, compressor, compatibility.FRESH, stateful=True, unsafe=True
    )
    if plan is None and aggregator is not None:
        plan = "all_gather"
    is_open = plan is None
    plan, error_feedback, check_length = compatibility.require_averaging(
        caller,
        compressor,
        plan,
        error_feedback,
        axis_name=axis_name,
        unsafe=unsafe,
        published=published,
    )
    if is_open and plan == "scatter_reduce":
        if compressor.add is not None:
            _warn_of_two_selections(caller, compressor, error_feedback)
        elif label := _for_a_server.value:
            warn(
                f"algorithms.{label}: no plan was given, so {caller} compresses twice: "
                "the uploads, and again the server's mean. To compress only the "
                "uploads, as fedavg does, write `plan: all_gather`. To keep this "
                "method, write `plan: scatter_reduce`."
            )
    if aggregator is not None:
        _require_gathered(caller, aggregator, plan, compressor)
    exchange = _Exchange(
        caller,
        compressor,
        axis_name,
        plan,
        bucket_bytes,
        error_feedback,
        Memory() if memory is None else memory,
        aggregator,
        check_length,
        error_feedback == "none" if own_blocks is None else own_blocks,
    )
    return Averaging(exchange.init, exchange.average, exchange.offer, exchange.mean)


@dataclasses.dataclass(frozen=True)
class _Exchange:
    """The checked choices of :func:`averaging`, and the functions that use them."""

    caller: str
    compressor: Compressor
    axis_name: AxisName
    plan: Plan
    bucket_bytes: int
    error_feedback: ErrorFeedback = "none"
    memory: Memory = Memory()
    aggregator: Aggregator | None = None
    check_length: Callable[[int], None] = lambda d: None  # checks a vector length
    own_blocks: bool = False

    @functools.cached_property
    def is_stateful(self) -> bool:
        return is_stateful(self.compressor)

    @property
    def _number_of_owners(self) -> int:
        """The n of ``Memory(owners=n)``, which stores :class:`OwnParts`; else 0."""
        return 0 if isinstance(self.memory.owners, Sequence) else self.memory.owners

    def init(self, tree):
        owners = self.memory.owners
        shape = owners if isinstance(owners, tuple) else ()
        storage = Storage(self.caller, self.axis_name, self.bucket_bytes, shape)
        errors = storage.errors(tree, self.error_feedback)
        codec = ()
        if errors.owner is not None and (n := self._number_of_owners):
            parts = self._init_buckets(tree, lambda _, x: x[: -(-x.size // n)])
            errors = errors._replace(owner=OwnParts(parts))  # pyright: ignore
        if self.is_stateful:
            codec = self._init_buckets(tree, lambda own, x: own.init(x))
        return primitives.worker_local(
            (self.memory.store(errors), codec), self.axis_name
        )

    def _compressors(
        self, layout: buckets.Layout, axis_name: AxisName
    ) -> list[Compressor]:
        """Return the compressor of each bucket; equal buckets share one."""
        compressor = self.compressor
        if (for_leaves := compressor.facts.for_leaves) is not None:
            make = functools.cache(lambda x: static(for_leaves(compressor, x)))
            shapes = (tuple(layout.leaves[i].shape for i in b) for b in layout.buckets)
            return list(map(make, shapes))
        if not self.own_blocks or self.is_stateful:
            return [static(compressor)] * len(layout.buckets)
        in_parts = self.plan in ("scatter_reduce", "ring")
        extras = primitives.own_blocks(
            compressor, layout, axis_name=axis_name, in_parts=in_parts
        )
        return [codec for (codec,) in extras]

    def _init_buckets(self, tree, init):
        """Call ``init`` with the compressor and a zero vector of each bucket.

        Each result is typed as varying over the same mesh axes as the bucket's leaves.
        """
        layout = buckets.plan(tree, self.bucket_bytes, self.axis_name)
        leaves, states = jax.tree.leaves(tree), []
        compressors = self._compressors(layout, ())  # only stateless ones need an axis
        rows = zip(layout.sizes, layout.buckets, compressors, strict=True)
        for size, (first, *_), compressor in rows:
            vector = jnp.zeros((size,), precision.wide_dtype(leaves[first]))
            axes = tuple(sorted(primitives.varying_axes(leaves[first])))
            state = init(compressor, vector)
            states.append(primitives.worker_local(state, axes))
        return tuple(states)

    def _each_bucket(self, act, layout, tree, old, codec, key, axis_name, **options):
        """Apply ``act`` to each bucket with its recalled errors, codec state and key.

        Its first argument is the bucket's exchange. Returns the output of ``act`` for
        each bucket, the errors after it, and the codec states.
        """
        codecs = codec if self.is_stateful else ((),) * len(layout.buckets)
        if len(codecs) != len(layout.buckets):
            raise ValueError(
                f"{self.caller}: the state holds a codec for each of {len(codecs)} "
                f"buckets, but the gradients fill {len(layout.buckets)}, because they "
                "vary over different axes than the parameters that `init` saw. Call "
                "`init` and `update` inside the same shard_map."
            )
        in_parts = isinstance(old.owner, OwnParts)
        parts = old.owner.buckets if in_parts else (None,) * len(codecs)

        def on_bucket(x, worker, owner, part, codec, compressor, key):
            own = dataclasses.replace(self, compressor=compressor)
            return act(own, x, worker, part if in_parts else owner, codec, key)

        trees = tree, old.worker, None if in_parts else old.owner
        extras = [
            *zip(parts, codecs, self._compressors(layout, axis_name), strict=True)
        ]
        results = _owned.collect(
            layout,
            on_bucket,
            *trees,
            padding=self.compressor.facts.padding,
            keys=key,
            extras=extras,
            batched=True,
            **options,
        )
        sent, worker, owner, codecs = zip(*results, strict=True)
        owner = OwnParts(owner) if in_parts else _owned.unpack(layout, owner, old.owner)
        unsent = Errors(_owned.unpack(layout, worker, old.worker), owner)  # pyright: ignore
        return sent, unsent, codecs if self.is_stateful else ()

    # --- inside a compiled step, where the axis is mapped ---

    def average_exactly(self, tree, errors, codec, key, exchanges, weight=1.0):
        layout = buckets.plan(tree, self.bucket_bytes, self.axis_name)
        mean = primitives.exact_mean(
            tree, layout, axis_name=self.axis_name, weight=weight
        )
        return mean, errors, codec

    def average(self, tree, errors, codec, key, exchanges, weight=1.0):
        if self.aggregator is not None and not is_one(weight):
            raise ValueError(
                f"{self.caller}: {self.aggregator.name} takes no weights. Leave them "
                "out; in a config, write weighting: equal."
            )
        axis_name = self.axis_name
        layout = buckets.plan(tree, self.bucket_bytes, axis_name)
        is_bulky = warn_of_excess(
            self.caller, self.compressor, layout, axis_name, self.plan
        )
        old = self.memory.recall(errors)
        if self._casts_first(tree, old):
            mean, unsent = self._average_casts(weight, layout, tree, old, key, is_bulky)
        elif self._is_by_array(layout):
            self.check_length(-(-max(layout.sizes) // primitives.axis_size(axis_name)))
            where = axis_name, key, weight, is_bulky
            mean, unsent = _by_array.mean(tree, layout, self.compressor, *where), old
        else:
            average = functools.partial(_Exchange._average_bucket, weight=weight)
            means, unsent, codec = self._each_bucket(
                average, layout, tree, old, codec, key, axis_name, is_bulky=is_bulky
            )
            mean = layout.unpack(means)
        errors = self.memory.keep(old, unsent, exchanges, key, self.axis_name)
        return mean, errors, codec

    def _is_by_array(self, layout: buckets.Layout) -> bool:
        """Return whether each array is cut into its own parts, as in ``bytegrad``."""
        has_no_errors = self.plan == "scatter_reduce" and self.error_feedback == "none"
        is_wanted = self.own_blocks and has_no_errors
        return is_wanted and _by_array.is_needed(layout, self.compressor)

    def _casts_first(self, tree, old) -> bool:
        """Return whether each leaf can be compressed before the buckets are joined."""
        if self.aggregator is not None or isinstance(old.worker, _owned.Owned):
            return False
        return _casts.can_come_first(self.compressor, self.plan, self.axis_name, tree)

    def _average_casts(self, weight, layout, tree, old, key, is_bulky):
        """Return the mean of a tree, and the unsent errors; see ``_casts``."""
        leaves = list(map(jnp.asarray, jax.tree.leaves(tree)))
        errors = layout._checked_leaves(old.worker) or [None] * len(leaves)
        sent = [
            encoded_with_error(self.compressor, None, x, e)
            for x, e in zip(leaves, errors, strict=True)
        ]
        bits = layout.structure.unflatten(payload for payload, _, _ in sent)

        def average(_, bits, worker, owner, codec, key):
            if owner is not None and self._number_of_owners:
                self.memory.require_owners(self.caller, self.axis_name)
            where = {"plan": self.plan, "axis_name": self.axis_name, "weight": weight}
            mean, owner = _casts.exchange(bits, self.compressor, owner, **where)
            return mean, worker, owner, codec

        n = primitives.axis_size(self.axis_name)
        is_stored = self.plan != "all_gather" or n > MAX_READ_DIRECTLY
        options = {"is_bulky": is_bulky, "_waits": is_stored}
        means, unsent, _ = self._each_bucket(
            average,
            layout,
            bits,
            old._replace(worker=None),
            (),
            key,
            self.axis_name,
            **options,
        )
        if old.worker is not None:
            worker = layout.structure.unflatten(error for _, error, _ in sent)
            unsent = unsent._replace(worker=worker)
        read = functools.partial(_casts.read, self.compressor)
        return jax.tree.map(read, layout.unpack(means), tree), unsent

    def _average_bucket(self, x, worker, owner, codec, key, *, weight):
        where = {"axis_name": self.axis_name, "key": key, "weight": weight}
        if self.plan in ("scatter_reduce", "ring"):
            self.check_length(primitives.part_length(x, self.axis_name))
        if self.plan == "scatter_reduce":
            if owner is not None and self._number_of_owners:
                self.memory.require_owners(self.caller, self.axis_name)
            errors = Errors(worker, owner)
            mean, errors = primitives.c_lp_s(x, self.compressor, errors, **where)
            return mean, *errors, codec
        if self.plan == "ring":
            mean, worker = primitives.ring_mean(x, self.compressor, worker, **where)
            return mean, worker, None, codec
        self.check_length(primitives.shard_length(x, self.axis_name))
        if self.aggregator is not None:
            return *self._aggregate(self.aggregator, x, worker, key), None, codec
        is_sum = self.plan == "linear_sum"
        average = primitives.linear_mean if is_sum else primitives.gather_mean
        mean, worker, codec = average(x, self.compressor, worker, state=codec, **where)
        return mean, worker, None, primitives.worker_local(codec, self.axis_name)

    def _aggregate(self, aggregator, x, error, key):
        """Gather the messages of all workers, and combine them by the aggregator."""
        if x.size == 0:
            return primitives.c_fp_s(x, axis_name=self.axis_name), error
        peers = primitives.peer_axis(self.axis_name)
        padding = self.compressor.facts.padding
        shard = primitives.node_shard(x, self.axis_name, self.caller, padding)
        own = None if error is None else shard.take(error)
        own_key = primitives.worker_key(key, peers)
        payload, own, _ = encoded_with_error(self.compressor, own_key, shard.value, own)
        like = jax.ShapeDtypeStruct(shard.value.shape, precision.wide_dtype(x))
        messages = _gathered.gather(payload, self.compressor, like, peers)

        def of_sender(read):
            return lambda packed, k: read(messages.unpack_one(packed, k), like)

        form = form_of(self.compressor)
        decode = of_sender(form.decompress)
        entries = None if form.entries is None else of_sender(form.entries)
        rows = Rows(len(messages.packed), like, messages.packed, decode, entries)
        combined = shard.gather(_combined(self.caller, aggregator, rows))
        combined = combined.astype(x.dtype)
        return combined, None if error is None else shard.put(own, error)

    # --- in programs that exchange messages by other means ---

    def offer(self, tree, errors, codec, key, exchanges, worker):
        if self.plan != "all_gather":
            raise ValueError(
                f"{self.caller}: plan={self.plan!r} needs one compiled program for all "
                "workers. Workers that are separate programs exchange whole "
                "messages: use plan='all_gather'."
            )

        def compress(own, x, error, owner, codec, key):
            if x.size == 0:
                return (), error, owner, codec
            self.check_length(x.size)
            # Derive the same key as in a compiled step.
            own_key = replication.key_of(key, worker)
            payload, error, codec = encoded_with_error(
                own.compressor, own_key, x, error, codec
            )
            return payload, error, owner, codec

        layout = buckets.plan(tree, self.bucket_bytes)
        old = self.memory.recall(errors)
        message, unsent, codec = self._each_bucket(
            compress, layout, tree, old, codec, key, ()
        )
        own_key = replication.key_of(key, worker)
        return message, self.memory.keep(old, unsent, exchanges, own_key, None), codec

    def mean(self, messages, weights=None, *, like):
        if any(isinstance(x, jax.ShapeDtypeStruct) for x in jax.tree.leaves(like)):
            like = jax.tree.map(jnp.zeros_like, like)
        total = self._zeros(like)
        forms = self._forms(like)
        if self.aggregator is not None:
            if weights is not None:
                raise ValueError(
                    f"{self.caller}: {self.aggregator.name} takes no weights. Leave "
                    "them out, or average without an aggregator."
                )
            return self._divide(self._combine(forms, total, messages), 1.0, like)
        weights = [1.0] * len(messages) if weights is None else weights
        for message, weight in zip(messages, weights, strict=True):
            total = self._add(forms, total, message, weight)
            if sum(x.nbytes for x in total) > _WAIT_BYTES:
                # Wait for the addition, or messages would pile up in memory.
                jax.block_until_ready(total)
        return self._divide(total, sum(weights), like)

    def _forms(self, like) -> tuple[Form, ...]:
        """Return the form of each bucket's payloads; equal layouts get the same."""
        layout = buckets.plan(like, self.bucket_bytes)
        if layout not in self._known_forms:
            compressors = self._compressors(layout, ())
            self._known_forms[layout] = tuple(map(form_of, compressors))
        return self._known_forms[layout]

    @functools.cached_property
    def _known_forms(self) -> dict[buckets.Layout, tuple[Form, ...]]:
        return {}

    @functools.cached_property
    def _zeros(self):
        """Make a zero vector for each bucket of a tree, on the devices of the tree."""

        def zeros(like):
            return [*buckets.plan(like, self.bucket_bytes).pack(precision.zeros(like))]

        return jax.jit(zeros, keep_unused=True)

    @functools.cached_property
    def _divide(self):
        """Divide the sums of the buckets, and split them into the leaves of a tree."""

        def divide(total, weight, like):
            layout = buckets.plan(like, self.bucket_bytes)
            return layout.unpack([x / weight for x in total])

        return jax.jit(divide)

    @functools.cached_property
    def _add(self):
        """Add a weighted message to a sum; compiled once for any number of messages."""

        def add(forms, totals, message, weight):
            return [
                form.add(total, payload, weight) if total.size else total
                for form, total, payload in zip(forms, totals, message, strict=True)
            ]

        return jax.jit(add, static_argnums=0, donate_argnums=1)

    @functools.cached_property
    def _combine(self):
        """Combine messages by the aggregator; compiled for each number of messages."""
        assert self.aggregator is not None
        aggregator = self.aggregator

        def combine_bucket(form, like, *payloads):
            # A trimmed mean of too few would remove none, and the run must go on.
            count = len(payloads)
            is_too_few = count > 2 and tolerates_nobody(aggregator.breakdown, count)
            rows = [form.decompress(x, like) if like.size else like for x in payloads]
            return (median() if is_too_few else aggregator).combine(jnp.stack(rows))

        def combine_all(forms, like, messages):
            return [
                combine_bucket(*x) for x in zip(forms, like, *messages, strict=True)
            ]

        return jax.jit(combine_all, static_argnums=0)


def mean_together(arrays: Sequence[jax.Array], axis_name: AxisName) -> list[jax.Array]:
    """Average arrays of any shapes over the workers, without compression.

    Arrays that vary over the same mesh axes are sent together in one message.
    """
    wide = precision.wide(list(arrays))
    plan = buckets.plan(wide, math.inf, axis_name)
    vectors = [primitives.c_fp_s(v, axis_name=axis_name) for v in plan.pack(wide)]
    return plan.unpack(vectors)


def average_batched(
    steps: Sequence[Generator[jax.Array, jax.Array, Any]], axis_name: AxisName
) -> list[Any]:
    """Run generators that yield arrays and receive their means over the workers.

    Each generator handles one leaf. The first arrays that they yield are sent in one
    message, then the second ones, and so on.

    Args:
        steps: one generator for each leaf.
        axis_name: the workers' axis.

    Returns:
        The return value of each generator.

    Example:
        >>> def spread(x):
        ...     mean = yield x
        ...     variance = yield (x - mean) ** 2
        ...     return variance
        >>> both = lambda x: average_batched([spread(x), spread(2 * x)], "workers")
        >>> found = jax.vmap(both, axis_name="workers")(jnp.array([1.0, 3.0]))
        >>> [variance.tolist() for variance in found]
        [[1.0, 1.0], [4.0, 4.0]]
    """
    results: list[Any] = [None] * len(steps)
    means: dict[int, jax.Array | None] = dict.fromkeys(range(len(steps)))
    while means:
        yielded = {}
        for i, mean in means.items():
            try:
                yielded[i] = steps[i].send(mean)  # type: ignore[arg-type]  # first None
            except StopIteration as end:
                results[i] = end.value
        shared = mean_together(list(yielded.values()), axis_name)
        means = dict(zip(yielded, shared, strict=True))
    return results


# The label of a run with a server, while a config checks it. Only a warning reads it.
_for_a_server = TraceContext[str]()


def _warn_of_two_selections(
    caller: str, sparsifier: Compressor, error_feedback: ErrorFeedback
) -> None:
    method = "compressed_sgd" if error_feedback == "none" else "ef_sgd"
    warn(
        f"{caller}: no plan was given, so {sparsifier.facts.name} gets scatter_reduce: "
        "it selects in each of n parts of the vector, and again in their means. Papers "
        f"select once, as {method} does for gradients and fedavg for models. Use that "
        "algorithm, or plan='all_gather'. To keep this method, write "
        "plan='scatter_reduce'."
    )


def _combined(caller: str, aggregator: Aggregator, rows: Rows) -> jax.Array:
    """Call an aggregator, and explain the two usual mistakes of a custom one."""
    try:
        combined = aggregator.combine(rows)
    except (TypeError, AttributeError) as error:
        if not _takes_an_array(aggregator, rows):
            raise
        raise TypeError(
            f"{caller}: the aggregator {aggregator.name} takes an array, and gets "
            "aggregators.Rows. For the array [n, d], begin its combine with "
            "rows = Rows.of(rows).each(lambda row: row)."
        ) from error
    if (shape := jnp.shape(combined)) != rows.like.shape:
        raise ValueError(
            f"{caller}: the aggregator {aggregator.name} must combine {rows.number} "
            f"vectors of the shape {rows.like.shape} into one; it returned the shape "
            f"{shape}. Reduce over the workers, which are the first axis."
        )
    return combined


def _takes_an_array(aggregator: Aggregator, rows: Rows) -> bool:
    stacked = jax.ShapeDtypeStruct((rows.number, *rows.like.shape), rows.like.dtype)
    try:
        jax.eval_shape(aggregator.combine, stacked)
    except Exception:  # it has another fault
        return False
    return True


def _require_gathered(caller, aggregator, plan, compressor) -> None:
    """Raise if an aggregator would not get the whole messages of all workers."""
    if not isinstance(aggregator, Aggregator):
        raise ValueError(
            f"{caller}: aggregator must be an Aggregator, got {aggregator!r}. Call its "
            "factory, as in aggregators.median()."
        )
    if plan != "all_gather":
        raise ValueError(
            f"{caller}: {aggregator.name} needs the whole messages of all workers, and "
            f"got plan={plan!r}. Use plan='all_gather'."
        )
    if is_stateful(compressor):
        raise ValueError(
            f"{caller}: {aggregator.name} needs a stateless compressor, and "
            f"{compressor.facts.name} keeps a state. Use another one."
        )
