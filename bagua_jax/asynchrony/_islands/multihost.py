"""An island of several processes: the first talks to the store, and all merge.

A JAX program over several processes must be started by all of them in the same order,
so no background thread may start one. The threads of the first process only transfer
data. They hand each computation on the outer state to the training thread, which
announces it to the other processes the next time it waits for an exchange.
"""

import concurrent.futures
import contextlib
import math
import queue
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from bagua_jax import processes
from bagua_jax.asynchrony._islands.arithmetic import Arithmetic, is_linear
from bagua_jax.asynchrony.outer import Outer, digest_of
from bagua_jax.asynchrony.stores import Unreachable

# While the first process waits, it broadcasts at this interval, so that the other
# processes do not time out.
_HEARTBEAT_S = 1.0
_ERRORS = Unreachable, FloatingPointError, ValueError, RuntimeError


class Alone:
    """An island of one process. Its background threads run their own computations.

    Attributes:
        talks: whether this process uses the store.
    """

    talks = True

    def __init__(self, threads: int):
        self._pool = concurrent.futures.ThreadPoolExecutor(threads, "island")

    def share(self, steps: Arithmetic, part: Any) -> Any:
        """Return a version of ``steps`` whose methods a background thread may call."""
        return steps

    def gather(self, tree: Any) -> Any:
        """Return arrays that a background thread may copy to the host."""
        return tree

    def begin(self, work: Callable[[], Any]) -> Future:
        """Start background work on the store. Its result must be JSON-serializable."""
        return self._pool.submit(work) if self.talks else Future()

    def wait(self, work: Future, limit_s: float = math.inf, after: Any = ()) -> bool:
        """Wait for work, and return whether it has ended.

        Args:
            work: a result of :meth:`begin`.
            limit_s: the longest wait, in seconds.
            after: arrays that the user's program is computing. A :class:`Team` waits
                for them before it starts a collective.
        """
        timeout = None if math.isinf(limit_s) else limit_s
        return bool(concurrent.futures.wait([work], timeout).done)

    def run(self, work: Callable[[], Any], after: Any = ()) -> Any:
        """Do work on the store, and return its result in every process."""
        return work()

    def largest(self, number: int, is_waiting: bool) -> int:
        """Return the largest of the processes' numbers.

        A :class:`Team` communicates only if ``is_waiting``, which means that its
        processes have just waited for one another anyway. Otherwise it returns 0.
        """
        return number

    def close(self) -> None:
        """Wait for the threads."""
        self._pool.shutdown(cancel_futures=True)


class Team(Alone):
    """An island of all processes of this program. All must make the same calls."""

    def __init__(self, threads: int):
        super().__init__(threads + 1)  # one extra thread for `run`
        self.talks = processes.is_first()
        self._shared: list[_SharedSteps] = []
        # A None in this queue only wakes the thread in `wait`.
        self._requests = queue.SimpleQueue[Any]()
        self._closed = Future[None]()

    def share(self, steps: Arithmetic, part: Any) -> Any:
        """See :class:`Alone`."""
        p = len(self._shared)

        def ask(verb: str, *arguments: Any, data: Any = None) -> Any:
            answer = Future[Any]()
            self._requests.put(([p, verb, arguments], data, answer))
            either = answer, self._closed
            concurrent.futures.wait(either, return_when="FIRST_COMPLETED")
            if not answer.done():
                raise Unreachable("this learner has left")
            return answer.result()

        self._shared.append(_SharedSteps(steps, part, ask))
        return self._shared[p]

    def gather(self, tree: Any) -> Any:
        """See :class:`Alone`."""
        return processes.fetch(jax.block_until_ready(tree))

    def begin(self, work: Callable[[], Any]) -> Future:
        """See :class:`Alone`."""
        begun = super().begin(work)
        begun.add_done_callback(lambda _: self.talks and self._requests.put(None))
        return begun

    def wait(self, work: Future, limit_s: float = math.inf, after: Any = ()) -> bool:
        """Do the computations that threads ask for, until the work has ended."""
        for leaf in jax.tree.leaves(after):
            if isinstance(leaf, jax.Array) and not leaf.is_deleted():
                leaf.block_until_ready()
        until = time.monotonic() + limit_s
        while True:
            news, data, answer = (
                self._next_announcement(work, until) if self.talks else [None] * 3
            )
            match processes.from_first(lambda news=news: news):
                case ["late"]:
                    return False
                case ["ended", result]:
                    if not work.done():
                        work.set_result(result)
                    return True
                case ["failed", kind, text]:
                    if not work.done():
                        work.set_exception(_ERRORS[kind](text))
                    return True
                case [int(p), verb, arguments]:
                    result = getattr(self._shared[p], f"all_{verb}")(data, *arguments)
                    if answer is not None:
                        answer.set_result(result)

    def _next_announcement(
        self, work: Future, until: float
    ) -> tuple[Any, Any, Future | None]:
        """Wait for the next message that the first process broadcasts to the others.

        If the message is a background thread's request for a computation, also return
        its input data and the future for its result. Otherwise both are ``None``.
        """
        heartbeat_at = min(time.monotonic() + _HEARTBEAT_S, until)
        with contextlib.suppress(queue.Empty):
            while not work.done():
                left_s = max(heartbeat_at - time.monotonic(), 0)
                if request := self._requests.get(timeout=left_s):
                    return request
        if not work.done():
            news = ["late" if heartbeat_at == until else "waiting"]
        elif (error := work.exception()) is None:
            news = ["ended", work.result()]
        else:
            kinds = (k for k, kind in enumerate(_ERRORS) if isinstance(error, kind))
            news = ["failed", next(kinds, -1), str(error)]
        return news, None, None

    def run(self, work: Callable[[], Any], after: Any = ()) -> Any:
        """See :class:`Alone`."""
        self.wait(begun := self.begin(work), after=after)
        return begun.result()

    def largest(self, number: int, is_waiting: bool) -> int:
        """See :class:`Alone`."""
        if not is_waiting:
            return 0
        return int(multihost_utils.process_allgather(np.int32(number)).max())

    def close(self) -> None:
        """See :class:`Alone`."""
        self._closed.set_result(None)
        super().close()


class _SharedSteps:
    """The :class:`Arithmetic` methods that a ``Chain`` calls, run by all processes.

    A ``Chain`` only computes with its newest outer state. Every process keeps that
    state in ``self.outer``, so the methods ignore their ``outer`` argument.
    """

    def __init__(self, steps: Arithmetic, part: Any, ask: Callable[..., Any]):
        self._steps, self._ask = steps, ask
        self.message, self.is_linear = steps.message, is_linear(steps)
        self.outer = jax.block_until_ready(steps.start(part))

    # --- in a background thread of the first process ---

    def start(self, part: Any) -> Outer:
        return self.outer

    def merge(
        self, outer: Outer, messages: Iterable, weights: Sequence[float], exact: int = 0
    ) -> Outer:
        return self._ask("merge", weights, exact, data=list(messages))

    def place(self, like: Outer, arrays: Iterable[np.ndarray]) -> Outer:
        return self._ask("place", data=list(arrays))

    def arrays(self, outer: Outer) -> list[np.ndarray]:
        return self._ask("arrays")

    def digest(self, outer: Outer) -> str:
        return digest_of(self.arrays(outer))

    # --- in the training thread of every process; only the first has `data` ---

    def all_merge(self, data: Any, weights: Sequence[float], exact: int) -> Outer:
        likes = [self.message] * (len(weights) - exact) + [self.outer.model] * exact
        messages = (list(_broadcast(data and data[k], x)) for k, x in enumerate(likes))
        more = {"exact": exact} if self.is_linear else {}
        self.outer = self._steps.merge(self.outer, messages, weights, **more)
        return self.outer

    def all_place(self, data: Any) -> Outer:
        self.outer = self._steps.place(self.outer, _broadcast(data, self.outer))
        return self.outer

    def all_arrays(self, data: None) -> list[np.ndarray]:
        arrays = map(processes.fetch, jax.tree.leaves(self.outer))
        return [x for x in arrays if processes.is_first()]


def _broadcast(arrays: Sequence[np.ndarray] | None, like: Any) -> Iterable[np.ndarray]:
    """Broadcast arrays from the first process, bit for bit.

    They are sent as bytes, because a broadcast is a sum, which would turn -0.0 into
    0.0.
    """
    for k, leaf in enumerate(jax.tree.leaves(like)):
        x = np.zeros(leaf.shape, leaf.dtype) if arrays is None else arrays[k]
        data = multihost_utils.broadcast_one_to_all(x.reshape(-1).view(np.uint8))
        yield np.asarray(data, np.uint8).view(leaf.dtype).reshape(leaf.shape)


def team_of(leaves: Sequence[Any], threads: int) -> Alone:
    """Return an ``Alone`` or a ``Team`` for the processes that hold the parameters.

    Raises:
        ValueError: if the parameters are on several processes, but not on all.
    """
    shared = [x for x in leaves if not getattr(x, "is_fully_addressable", True)]
    if not shared:
        return Alone(threads)
    holders = sorted({d.process_index for x in shared for d in x.sharding.device_set})
    if len(holders) != processes.count():
        raise ValueError(
            f"Island: params must be on one process or on all {processes.count()}, got "
            f"processes {holders}. Start each island as a separate program."
        )
    return Team(threads)
