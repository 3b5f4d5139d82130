"""The interface of topologies: mixing steps, and properties of their weights."""

import inspect
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, wraps
from typing import Any, NamedTuple

import numpy as np

__all__ = ["MixingStep", "Send", "Topology"]

# Limit on the messages per period. Building this many takes 1 s and 200 MB.
MAX_MESSAGES = 2**20
TOLERANCE = 1e-12  # for sums of weights in float64, and for exact averaging


class Send(NamedTuple):
    """One message per sending worker, along a static permutation.

    Attributes:
        pairs: (source, destination) pairs; each worker is at most once a source and
            once a destination. On an irregular graph some workers are missing.
        weights: ``weights[i]``, the weight that worker i gives to the message it
            receives; 0 if it receives none.
    """

    pairs: tuple[tuple[int, int], ...]
    weights: tuple[float, ...]


class MixingStep(NamedTuple):
    """One step in which each worker takes a weighted sum of its own and other vectors.

    Attributes:
        self_weights: ``self_weights[i]`` is the weight of worker i's own vector.
        sends: the permutations, one for each round of messages. If every worker takes
            part in every round, each worker sends ``len(sends)`` messages.
    """

    self_weights: tuple[float, ...]
    sends: tuple[Send, ...]

    @property
    def is_mean(self) -> bool:
        """Whether this step is the exact mean over all workers, like an all-reduce."""
        n = len(self.self_weights)
        weights = [self.self_weights, *(send.weights for send in self.sends)]
        if n == 1:
            return True
        if any(ws.count(1 / n) != n for ws in weights):
            return False
        return len(set().union(*(send.pairs for send in self.sends))) == n * (n - 1)


class Topology(NamedTuple):
    """The communication graph and its weights, for each step of a period.

    Rows of the mixing matrix W belong to receivers, columns to senders. Workers with
    equal values stay equal if rows sum to 1; the sum over workers is preserved if
    columns sum to 1. Plain mixing needs both (``doubly_stochastic``); push-sum only
    needs columns that sum to 1.

    Attributes:
        name: as in ``topologies.REGISTRY``.
        n: number of workers.
        steps: the mixing steps of one period, used in turn.
        arguments: the (name, value) pairs that its function got after ``n``, with which
            a config can name it. ``==`` ignores them.
    """

    name: str
    n: int
    steps: tuple[MixingStep, ...]
    arguments: tuple[tuple[str, Any], ...] = ()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Topology) and self[:3] == other[:3]

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self[:3])

    @property
    def period(self) -> int:
        """Number of steps after which the graph repeats."""
        return len(self.steps)

    def mixing_matrix(self, step: int = 0) -> np.ndarray:
        """Return one step's W, [n, n] float64; W_ij is i's weight for j's message."""
        mixing = self.steps[step % self.period]
        w = np.diag(np.asarray(mixing.self_weights))
        for send in mixing.sends:
            sources, destinations = _endpoints(send)
            w[destinations, sources] += np.asarray(send.weights)[destinations]
        return w

    def eigenvalues(self, step: int = 0) -> np.ndarray:
        """Eigenvalues of one step's W, [n] complex128, by decreasing modulus.

        Those of equal modulus are sorted by real part, then by imaginary part.
        """
        w = self.mixing_matrix(step)
        symmetric = np.allclose(w, w.T, rtol=0, atol=TOLERANCE)
        found = np.linalg.eigvalsh(w) if symmetric else np.linalg.eigvals(w)
        found = found.astype(np.complex128)
        rounded = found.round(10)  # so that rounding errors do not break ties
        order = np.lexsort((-rounded.imag, -rounded.real, -np.abs(rounded).round(10)))
        return found[order]

    @property
    def contraction(self) -> float:
        """Factor per step by which the distance to consensus shrinks in the long run.

        It is the spectral radius of P - J, to the power 1/period. P is the product of
        one period's matrices, and every entry of J is 1/n. For one symmetric W this is
        the second largest absolute eigenvalue.
        """
        return _contraction(self)

    @property
    def spectral_gap(self) -> float:
        """1 - contraction; for one symmetric W, ``1 - max(|lambda_2|, |lambda_n|)``."""
        return 1.0 - self.contraction

    def steps_to(self, eps: float) -> float:
        """Return how many steps reduce any distance to the mean to eps times its value.

        The result is the smallest k with ``||W_{k-1} ... W_1 W_0 - J||_2 <= eps``,
        where W_t is the matrix of step t and every entry of J is 1/n. For graphs that
        average exactly, eps = 0 returns the number of steps to the exact mean.

        Args:
            eps: in [0, 1).

        Returns:
            An int; ``math.inf`` if no number of steps is enough.

        Raises:
            ValueError: if eps is outside [0, 1), or the topology is not doubly
                stochastic: workers then do not converge to their mean.

        Example:
            >>> from bagua_jax import topologies
            >>> topologies.ring(8).steps_to(1e-3)
            32
            >>> topologies.hypercube(8).steps_to(0), topologies.complete(8).steps_to(0)
            (inf, 1)
        """
        if not 0 <= eps < 1:
            raise ValueError(
                f"steps_to: eps must be in [0, 1), got {eps!r}. It is the ratio of "
                "the last distance to the first, such as 1e-3."
            )
        if not self.doubly_stochastic:
            raise ValueError(
                f"steps_to: {self.name!r} is not doubly stochastic, so mixing alone "
                "does not converge to the mean. With push-sum, `contraction` gives "
                "the factor by which the error shrinks per step."
            )
        return _steps_to(self, eps)

    @property
    def row_stochastic(self) -> bool:
        """Whether no weight is negative and every row sums to 1, at every step."""
        return _is_stochastic(self, axis=1)

    @property
    def column_stochastic(self) -> bool:
        """Whether no weight is negative and every column sums to 1, at every step."""
        return _is_stochastic(self, axis=0)

    @property
    def doubly_stochastic(self) -> bool:
        """Whether rows and columns sum to 1, within 1e-12, at every step."""
        return self.row_stochastic and self.column_stochastic

    @property
    def symmetric(self) -> bool:
        """Whether W equals its transpose, within 1e-12, at every step."""
        return all(_is_symmetric(self.n, mixing) for mixing in self.steps)

    @property
    def connected(self) -> bool:
        """Whether the vector of every worker reaches all others in repeated steps."""
        linked = np.zeros((self.n, self.n), bool)
        for mixing in self.steps:
            receivers, senders, weights = _to_coo(self.n, mixing)
            linked[receivers, senders] |= weights != 0
        return all(reached(side).all() for side in (linked, linked.T))

    @property
    def messages(self) -> float:
        """Average number of messages that a worker sends to others per step."""
        pairs = [p for step in self.steps for send in step.sends for p in send.pairs]
        return sum(a != b for a, b in pairs) / (self.n * self.period)

    @property
    def max_degree(self) -> int:
        """Largest in- or out-degree of a worker in one step."""
        degrees = [0]
        for step in range(self.period):
            linked = self.mixing_matrix(step) != 0
            np.fill_diagonal(linked, False)
            degrees += [int(linked.sum(0).max()), int(linked.sum(1).max())]
        return max(degrees)


def keeps_arguments[**P](factory: Callable[P, Topology]) -> Callable[P, Topology]:
    """Store the arguments of each call, except ``n``, in its result."""
    signature = inspect.signature(factory)

    @wraps(factory)
    def make(*args: P.args, **kwargs: P.kwargs) -> Topology:
        graph = factory(*args, **kwargs)
        _, *given = signature.bind(*args, **kwargs).arguments.items()
        return graph._replace(arguments=tuple(given))

    return make


def _deviation_matrices(topology: Topology) -> list[np.ndarray]:
    """Return each step's W - J, which multiplies the distances to the mean.

    Every entry of J is 1/n. Because W J = J W = J, the product of these matrices equals
    (product of the W) - J. Computed in this way, it stays precise even if it is very
    small.
    """
    matrices = map(topology.mixing_matrix, range(topology.period))
    deviations = [w - 1 / topology.n for w in matrices]
    return [d if np.linalg.norm(d) > TOLERANCE else 0 * d for d in deviations]


@lru_cache(maxsize=256)
def _contraction(topology: Topology) -> float:
    product, log_scale = np.eye(topology.n) - 1 / topology.n, 0.0
    for factor in _deviation_matrices(topology):
        product = _denoised_matmul(factor, product)
        if not product.any():
            return 0.0
        scale = np.linalg.norm(product)  # rescale, or long periods would underflow
        product, log_scale = product / scale, log_scale + math.log(scale)
    power = product
    for _ in range(len(power).bit_length()):
        # Detect a spectral radius of 0 by squaring. If all eigenvalues are zero, the
        # powers become zero, whereas eigvals would return rounding noise.
        power = _denoised_matmul(power, power)
        if not power.any():
            return 0.0
        power = power / np.linalg.norm(power)
    radius = float(np.max(np.abs(np.linalg.eigvals(product))))
    return math.exp((math.log(radius) + log_scale) / topology.period)


@lru_cache(maxsize=256)
def _steps_to(topology: Topology, eps: float) -> float:
    """Find the number of steps by binary search over powers of one period's matrix.

    This works because the distance to the mean never grows from step to step.
    """
    n, period = topology.n, topology.period
    if n == 1:
        return 0
    if topology.contraction > (1 - TOLERANCE if eps else 0):
        return math.inf
    factors = _deviation_matrices(topology)
    remaining = np.eye(n) - 1 / n
    power = remaining
    for factor in factors:
        power = _denoised_matmul(factor, power)
    # The 1st, 2nd, 4th, ... power of one period's matrix, while the norm is above eps.
    powers = []
    while _spectral_norm(power) > eps:
        powers.append(power)
        power = _denoised_matmul(power, power)
    steps = 0
    for i, power in reversed(list(enumerate(powers))):
        further = _denoised_matmul(power, remaining)
        if _spectral_norm(further) > eps:
            remaining, steps = further, steps + 2**i * period
    for factor in factors:
        remaining, steps = _denoised_matmul(factor, remaining), steps + 1
        if _spectral_norm(remaining) <= eps:
            break
    return steps


def _spectral_norm(a: np.ndarray) -> float:
    return float(np.linalg.norm(a, 2))


def _denoised_matmul(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Return a @ b, or zeros if the product is only rounding error."""
    product = a @ b
    largest = np.linalg.norm(a) * np.linalg.norm(b)
    noise = np.linalg.norm(product) <= TOLERANCE * largest
    return np.zeros_like(product) if noise else product


def _endpoints(send: Send) -> np.ndarray:
    """Return the sources and destinations of a send: [2, pairs]."""
    return np.array(send.pairs, int).reshape(-1, 2).T


def _to_coo(n: int, mixing: MixingStep) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return i, j and W_ij of a step in sparse (COO) form."""
    ends = np.concatenate(
        [np.tile(np.arange(n), (2, 1)), *map(_endpoints, mixing.sends)], axis=1
    )
    weights = [np.asarray(send.weights)[_endpoints(send)[1]] for send in mixing.sends]
    pairs, place = np.unique(ends[1] * n + ends[0], return_inverse=True)
    found = np.bincount(place, np.concatenate([mixing.self_weights, *weights]))
    return pairs // n, pairs % n, found


def _is_stochastic(topology: Topology, axis: int) -> bool:
    def sums_to_one(mixing: MixingStep) -> bool:
        *ends, weights = _to_coo(topology.n, mixing)
        found = np.bincount(ends[1 - axis], weights, topology.n)
        return weights.min() >= 0 and bool(np.abs(found - 1).max() <= TOLERANCE)

    return all(map(sums_to_one, topology.steps))


def _is_symmetric(n: int, mixing: MixingStep) -> bool:
    i, j, weights = _to_coo(n, mixing)
    forward, backward = i * n + j, j * n + i
    order = np.argsort(backward)
    if np.array_equal(forward, backward[order]):
        return bool(np.allclose(weights, weights[order], rtol=0, atol=TOLERANCE))
    # Compare the dense matrices, because a link of weight 0 may be listed in one
    # direction only.
    w = Topology("", n, (mixing,)).mixing_matrix()
    return bool(np.allclose(w, w.T, rtol=0, atol=TOLERANCE))


def reached(linked: np.ndarray) -> np.ndarray:
    """Return which workers can be reached from worker 0 over links [n, n]: [n] bool."""
    known = np.zeros(len(linked), bool)
    known[0], frontier = True, np.array([0])
    while frontier.size:
        fresh = linked[frontier].any(0) & ~known
        known |= fresh
        frontier = np.flatnonzero(fresh)
    return known


def circulant(n: int, self_weight: float, shifts: Sequence[tuple[int, float]]):
    """Build the step in which i receives from i - shift, for each (shift, weight)."""
    workers = tuple(range(n))

    def rotated(shift: int) -> tuple[int, ...]:
        return workers[shift % n :] + workers[: shift % n]

    return MixingStep(
        self_weights=(self_weight,) * n,
        sends=tuple(
            Send(tuple(zip(workers, rotated(shift), strict=True)), (weight,) * n)
            for shift, weight in shifts
        ),
    )


def mixing_step(w: np.ndarray, name: str = "from_matrix") -> MixingStep:
    """Split a matrix into the fewest possible sends: see :func:`weighted_step`.

    Args:
        w: [n, n], the matrix of one step.
        name: name of the topology, for the error.
    """
    entries = np.argwhere(w != 0)
    require_few(name, len(entries) - int(np.count_nonzero(np.diag(w))))
    return weighted_step(len(w), {(i, j): float(w[i, j]) for i, j in entries.tolist()})


def weighted_step(n: int, weights: Mapping[tuple[int, int], float]) -> MixingStep:
    """Split the messages of a step into the fewest possible sends.

    Any partial permutation can be one send, because weights belong to receivers. The
    messages are edges of a bipartite graph of sources and destinations, and sends are
    its colour classes. By Kőnig's theorem their least number is the largest degree: 2
    for a path, n-1 for a star.

    Args:
        n: number of workers.
        weights: W_ij of a step by (i, j); missing ones are 0.

    Returns:
        The step, whose number of sends is the largest in- or out-degree.
    """
    links = [(j, i) for (i, j), x in sorted(weights.items()) if i != j and x != 0]
    sends = []
    for pairs in _colour_edges(links):
        receive_weights = [0.0] * n
        for source, destination in pairs:
            receive_weights[destination] = weights[destination, source]
        sends.append(Send(tuple(pairs), tuple(receive_weights)))
    return MixingStep(tuple(weights.get((i, i), 0.0) for i in range(n)), tuple(sends))


def _colour_edges(links: Iterable[tuple[int, int]]) -> list[list[tuple[int, int]]]:
    """Colour the edges of a bipartite graph of (source, destination) links.

    A link takes a colour that is free at both ends. If there is none, let a be free at
    its source and b at its destination. Swapping both colours on the path that starts
    at the destination with a, b, a, ... makes colour a free at both ends.
    """
    outgoing = defaultdict(dict)  # outgoing[source][colour] = destination
    incoming = defaultdict(dict)  # incoming[destination][colour] = source
    # For each source and each destination, all colours below this one are in use.
    low_out, low_in = defaultdict(int), defaultdict(int)

    def set_colour(link, colour):
        source, destination = link
        outgoing[source][colour] = destination
        incoming[destination][colour] = source

    def first_free_colour(coloured, lowest, node):
        while lowest[node] in coloured[node]:
            lowest[node] += 1
        return lowest[node]

    for source, destination in links:
        a = first_free_colour(outgoing, low_out, source)
        b = first_free_colour(incoming, low_in, destination)
        path, end = [], destination
        for colour, links_at in itertools.cycle(((a, incoming), (b, outgoing))):
            other = links_at[end].get(colour)
            if other is None:
                break
            link = (other, end) if links_at is incoming else (end, other)
            path.append((link, colour))
            end = other
        for (i, j), colour in path:
            del outgoing[i][colour], incoming[j][colour]
            low_out[i], low_in[j] = min(low_out[i], colour), min(low_in[j], colour)
        for link, colour in path:
            set_colour(link, a + b - colour)
        set_colour((source, destination), a)

    classes = defaultdict(list)
    for source, coloured in outgoing.items():
        for colour, destination in coloured.items():
            classes[colour].append((source, destination))
    return [sorted(classes[colour]) for colour in sorted(classes)]


def require_workers(name: str, n: int) -> None:
    """Raise if the number of workers is not a positive integer.

    Raises:
        ValueError: if ``n`` is not a positive integer.
    """
    if not isinstance(n, int | np.integer) or isinstance(n, bool) or n < 1:
        raise ValueError(
            f"{name}: n must be a positive integer, got {n!r}. "
            "It is the number of workers on the axis."
        )


def require_few(name: str, messages: int) -> None:
    """Raise if a period has too many messages to list them.

    Raises:
        ValueError: the message names the topology and its number of messages.
    """
    if messages > MAX_MESSAGES:
        raise ValueError(
            f"{name}: a period must have at most {MAX_MESSAGES:,} messages, because "
            f"each is stored separately, but this one has {messages:,}. Use fewer "
            "workers, fewer neighbours, such as those of 'one_peer_exponential', or an "
            "all-reduce for the exact mean."
        )
