"""A task, and the oracle of runs with a clock: event loops in NumPy.

The loops share no code with the package. Their clients really copy the server's model,
train on it, and send a message. All samples of a client are equal, so the order of
batches does not matter. At equal times, messages arrive in the order of clients, and
jobs start after each of them.
"""

import collections
import dataclasses
import heapq
import itertools
import math

import jax.numpy as jnp
import numpy as np

from bagua_jax.experiments.tasks import Data, Task

D, CUT, BATCH, RATE = 4200, 4100, 2, 0.1
_RNG = np.random.default_rng(5)
A = _RNG.uniform(0.5, 1.5, (12, D))
B = _RNG.normal(size=(12, D))
START = _RNG.normal(size=D)
SIZES = np.array([2, 6, 4, 8, 2, 4, 10, 6, 2, 4, 8, 6])
SLOW = np.sqrt([1, 2, 3, 5, 47, 7, 11, 1.3, 17, 1.9, 23, 2.9])


def task(state: str = "", dtype: str = "float"):
    """Client i minimizes sum(log cosh(a_i x - b_i)).

    A `state` is a running mean of x[0], which the loss has "written" or also "read".
    """

    def data(seed, workers):
        owner = np.repeat(np.arange(workers), SIZES[:workers])
        return Data((A[owner], B[owner]), labels=owner, test=(A, B))

    def init(key):
        x = jnp.asarray(START, float if dtype == "float" else dtype)
        return [x[:CUT], x[CUT:]]

    def loss(params, batch):
        x = jnp.concatenate(params)[None]
        return jnp.log(jnp.cosh(batch[0] * x - batch[1])).sum(1).mean()

    def with_state(params, batch, **given):
        scale = 1 + given["state"] ** 2 if state == "read" else 1
        return scale * loss(params, batch), running_mean(given["state"], params[0])

    def evaluate(params, test, state=None):
        return {"loss": loss(params, test)}

    made = Task("log cosh", init, loss, data, evaluate)
    if not state:
        return made
    return made._replace(loss=with_state, init_state=lambda key: jnp.zeros(()))


def running_mean(mean, x):
    return 0.9 * mean + 0.1 * x[0]


def split(data, workers, seed):
    return [np.flatnonzero(data.labels == i) for i in range(workers)]


def slow(workers, seed):
    return SLOW[:workers].tolist()


def gradient(i, x):
    return A[i] * np.tanh(A[i] * x - B[i])


def one_epoch(i):
    return SIZES[i] // BATCH


# --- jobs: (client, model) -> the models of its steps, and its batches ---


def sgd(steps, decay=0.0, proximal=0.0, clip=math.inf, ahead=0.0, batches=1):
    """With `ahead`, a step uses a second gradient from further down the slope."""

    def job(i, x):
        path = [x]
        for _ in range(steps(i) if callable(steps) else steps):
            y = path[-1]
            g = gradient(i, y - ahead * gradient(i, y))
            g = g * min(1, clip / np.linalg.norm(g))
            path.append(y - RATE * (g + decay * y + proximal * (y - x)))
        return path, batches * (len(path) - 1)

    return job


def adamw(steps, decay, keeps):
    moments = {}

    def job(i, x):
        path = [x]
        m, v, t = moments[i] if keeps and i in moments else (0, 0, 0)
        for _ in range(steps(i) if callable(steps) else steps):
            g = gradient(i, path[-1])
            m, v, t = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g**2, t + 1
            step = m / (1 - 0.9**t) / (np.sqrt(v / (1 - 0.999**t)) + 0.1)
            path.append(path[-1] - RATE * (step + decay * path[-1]))
        moments[i] = m, v, t
        return path, len(path) - 1

    return job


# --- servers: (model, messages) -> model ---

Message = collections.namedtuple("Message", "client path staleness")


def moves(eta=1.0, power=0.0, momentum=0.0, nesterov=False, by_size=False, top=0):
    """Apply the mean move; `top` is top-k with error feedback; eta may vary."""
    velocity = np.zeros(D)
    errors = np.zeros((12, D))
    count = itertools.count()

    def sent(i, path, staleness):
        move = path[-1] - path[0]
        if top:
            whole = move + errors[i]
            move = whole * (abs(whole) >= np.sort(abs(whole))[-top])
            errors[i] = whole - move
        return (1 + staleness) ** -power * move

    def update(x, messages):
        sizes = [SIZES[m.client] if by_size else 1 for m in messages]
        mean = np.average([sent(*m) for m in messages], 0, sizes)
        velocity[:] = momentum * velocity + mean
        rate = eta(next(count)) if callable(eta) else eta
        return x + rate * (mean + momentum * velocity if nesterov else velocity)

    return update


def mixes(alpha, power):
    """FedAsync's server."""

    def update(x, messages):
        (message,) = messages
        share = alpha * (1 + message.staleness) ** -power
        return (1 - share) * x + share * message.path[-1]

    return update


@dataclasses.dataclass
class Result:
    model: np.ndarray
    statistic: float = 0.0
    times: list = dataclasses.field(default_factory=list)
    staleness: list = dataclasses.field(default_factory=list)  # of each used job
    heard: set = dataclasses.field(default_factory=set)
    started: list = dataclasses.field(default_factory=list)  # before each update


def with_a_server(
    job,
    server,
    *,
    n,
    running,
    seconds,
    first,
    travel=0.0,
    max_staleness=math.inf,
    max_lead=math.inf,
):
    result = Result(START)
    heap, inbox = [], []
    done = [0] * n
    turn = itertools.cycle(range(n))
    now = started = 0

    def may_start(i):
        is_busy = any(e[1] == i for e in heap) or any(m.client == i for m in inbox)
        return not is_busy and done[i] - min(done) <= max_lead

    def statistic_after(message):
        *_, last = itertools.accumulate(
            message.path[:-1], running_mean, initial=result.statistic
        )
        return last

    while True:
        while len(heap) < running and any(map(may_start, range(n))):
            if inbox and max_staleness == 0:
                break
            i = next(filter(may_start, turn))
            path, batches = job(i, result.model)
            end = round(now + round(float(travel + batches * SLOW[i]), 9), 9)
            heapq.heappush(heap, (end, i, path, len(result.times)))
            started += 1
        now, i, path, version = heapq.heappop(heap)
        if now > seconds:
            return result
        done[i] += 1
        inbox.append(Message(i, path, len(result.times) - version))
        if len(inbox) == first:
            result.model = server(result.model, inbox)
            result.statistic = np.mean([*map(statistic_after, inbox)])
            result.times.append(now)
            result.staleness += [m.staleness for m in inbox]
            result.heard |= {m.client for m in inbox}
            result.started.append(started)
            inbox = []
            heap = sorted(e for e in heap if len(result.times) - e[3] <= max_staleness)


def without_a_server(*, n, seconds, every, delay, mixing, rate, momentum):
    """A timer takes snapshots while workers train, and adds corrections later.

    A step's end takes effect at the next whole second, the fastest worker's pace.
    """
    x = np.tile(START, (n, 1))
    velocity = np.zeros((n, D))
    statistics = np.zeros(n)
    staleness, snapshots = [], 0
    end, apply, snapshot, begin = range(4)
    heap = [(0, begin, i, 1, None) for i in range(n)] + [(every, snapshot, 0, 0, None)]
    while heap[0][:2] < (seconds, begin):
        now, kind, i, k, held = heapq.heappop(heap)
        if kind == begin:
            velocity[i] = momentum * velocity[i] + gradient(i, x[i])
            statistics[i] = running_mean(statistics[i], x[i])
            held = -rate(now) * velocity[i], snapshots
            heapq.heappush(heap, (math.ceil(k * SLOW[i]), end, i, k, held))
        elif kind == end:
            x[i] += held[0]
            staleness.append(snapshots - held[1])
            heapq.heappush(heap, (now, begin, i, k + 1, None))
        elif kind == snapshot:
            snapshots += 1
            heapq.heappush(heap, (now + delay, apply, 0, 0, mixing @ x - x))
            heapq.heappush(heap, (now + every, snapshot, 0, 0, None))
        else:
            x += held
    return Result(x.mean(0), statistics.mean(), staleness=staleness)
