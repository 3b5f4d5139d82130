"""The search of ``bagua-jax tune``.

Settings that only change the speed of a step (buckets, plans, hierarchy) are chosen one
after the other, by predicted or measured step time. Settings that also change the
training result (algorithms, compressors, periods) are compared in short training
trials, most of which end early.
"""

import dataclasses
import inspect
import math
import statistics
import time
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax import Workers, network, topologies
from bagua_jax._internal.jaxprs import seeded
from bagua_jax._storage import accepting_zeros
from bagua_jax.averaging import Plan
from bagua_jax.compressors import Compressor
from bagua_jax.experiments._advice import baseline
from bagua_jax.experiments._config import ExperimentConfig, Run
from bagua_jax.experiments._costs import executed, links, peer_traffic, totals
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._reports.quality import direction
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.time_and_bytes import hosts
from bagua_jax.experiments._reports.time_and_bytes.clock import Clock
from bagua_jax.experiments._reports.time_and_bytes.costs import earliest, reached
from bagua_jax.experiments._setup import catalog, sweep
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.experiments._setup.data.feed import feed
from bagua_jax.experiments._step import background, counting
from bagua_jax.experiments._step.counting import wire_facts
from bagua_jax.experiments._step.gradients import gradient
from bagua_jax.experiments._step.program import build
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.experiments.tasks import Data, Task
from bagua_jax.network import Network
from bagua_jax.theory import scaling

_MIN_SPEEDUP = 0.01  # smallest relative speedup for which a setting is changed
_FINALISTS = 3
_MIN_TRIAL_STEPS = 5


class Priced(NamedTuple):
    """Time and traffic of a run.

    Attributes:
        ends: [steps + 1] time at the end of each step in seconds.
        sent: bytes that a worker sends per step after the warm-up.
        between: those that a node sends to other nodes, if nodes have several workers.
    """

    ends: np.ndarray
    sent: float
    between: float | None = None

    @property
    def slow_bytes(self) -> float:
        """Bytes per step on the slow links: between nodes, if there are any."""
        return self.sent if self.between is None else self.between

    @property
    def step(self) -> float:
        """Mean seconds of a step."""
        return float(self.ends[-1]) / (len(self.ends) - 1)


Price = Callable[[Run], Priced]


class Candidate(NamedTuple):
    """One algorithm with settings.

    Attributes:
        run: the run.
        config: an experiment with only this algorithm.
        chosen: values of the settings that the search may change, by config path.
        priced: its time and traffic.
    """

    run: Run
    config: ExperimentConfig
    chosen: dict[str, Any]
    priced: Priced

    @classmethod
    def of(cls, config: ExperimentConfig, chosen: dict[str, Any], price: Price):
        """Apply the chosen settings, and compute time and traffic.

        Raises:
            ConfigError: if the algorithm rejects the settings, or devices would.
        """
        config = sweep.expand(config, chosen)
        (run,) = catalog.resolve(config)
        # A simulation ignores the background, so ask what devices refuse with it.
        background.applies_to(dataclasses.replace(run, where="devices"))
        return cls(run, config, chosen, price(run))

    def seconds(self, step: int) -> float:
        """Return the time at the end of the first exchange at or after this step."""
        ends, exchanges = self.priced.ends, _exchanges(self.run)
        return float(ends[exchanges[exchanges >= step].min(initial=len(ends) - 1)])


def _exchanges(run: Run) -> np.ndarray:
    """Return 0, and the numbers of the steps that may end with an exchange."""
    known: dict[str, np.ndarray] = caches.command().exchanging_steps
    if run.key not in known:
        task, steps = inputs.task_of(run), np.arange(1, run.steps + 1)
        params = jax.eval_shape(task.init, jax.random.key(0))
        with accepting_zeros():
            found = links.timetable(RunParts(run, task, params))
        if found:
            sends = np.array([kind.links.uplink != 0 for kind in found.kinds])
            steps = steps[sends[found.table.order[: run.steps]]]
        known[run.key] = np.r_[0, steps]
    return known[run.key]


# --- time and traffic ---


Count = Callable[[Run], dict[str, Any]]


def counted(task: Task, scale: float = 1.0) -> Count:
    """Return a function that counts the traffic of a run in its compiled update.

    The update is compiled for the task's parameters and one host device per worker.
    Runs with equal updates share one compilation. Messages are multiplied by ``scale``.
    """
    params = jax.eval_shape(task.init, jax.random.key(0))
    parameters = scale * sum(x.size for x in jax.tree.leaves(params))
    known: dict[str, tuple[str | None, dict[str, Any]]] = {}

    def count(run: Run) -> dict[str, Any]:
        name, options = run.algorithm.name, run.algorithm.arguments
        key = repr((name, options, run.shape, run.on_nan))
        parts = RunParts(run, task, params)
        if key not in known:
            with accepting_zeros():  # the candidates get `owners` in the end
                text = counting.host_text(parts)
            known[key] = text, wire_facts(text, options, params) or {}
        text, sent = known[key]
        with accepting_zeros():
            summary = executed.before_training(sent, text, parts)
        return peer_traffic.flat(peer_traffic.scaled(summary, scale, parameters))

    return count


def predicted(
    clock: Clock, count: Count, work: Callable[[Run], float] | None = None
) -> Price:
    """Return a function that predicts step times on the clock's network.

    ``work`` gives a run's compute time as a multiple of the clock's.
    """

    def price(run: Run) -> Priced:
        summary = peer_traffic.summary_of(count(run))
        sent = peer_traffic.of(summary, run)
        scaled = clock.scaled(work(run)) if work else clock
        ends = scaled.seconds(summary, run)
        if sent is None or ends is None:
            raise ConfigError(
                f"the time of {run.label} cannot be predicted, because it has no "
                "counted messages between peers. Let at least two workers take part."
            )
        there = clock.network_for(run, sent)
        size, between = run.workers // there.num_nodes, None
        if 1 < size < run.workers:
            between = size * sent.steady.bytes_between(there.nodes)
        return Priced(ends, _bytes(summary), between)

    return price


def _bytes(summary: dict[str, Any]) -> float:
    sent = totals.in_program(summary)
    return sent.steady if sent else math.nan


def usual(
    clock: Clock, parameters: int, work: Callable[[Run], float] | None = None
) -> Price:
    """Return a function that predicts a run with the usual bfloat16 all-reduce."""

    def count(run: Run) -> dict[str, Any]:
        sent = baseline.count(parameters, clock.network_for(run))
        return peer_traffic.flat(peer_traffic.in_each_step(sent))

    return predicted(clock, count, work)


def measured(task: Task, data: Data, count: Count) -> Price:
    """Return a function that measures step times on this machine's devices."""
    known: dict[str, float] = {}

    def price(run: Run) -> Priced:
        if run.key not in known:
            known[run.key] = _measure_step_seconds(run, task, data)
        ends = np.arange(run.steps + 1) * known[run.key]
        return Priced(ends, _bytes(peer_traffic.summary_of(count(run))))

    return price


def _measure_step_seconds(run: Run, task: Task, data: Data, repeats: int = 7) -> float:
    shards = feed(run, data)
    workers = Workers.devices(run.shape)
    batch = workers.stack(shards.batch(0, workers.own))
    program = build(RunParts(run, task), workers, shards.batch(0, workers.own))
    state, seconds, steps = program.state, [], 1
    while len(seconds) < repeats:
        begin = time.perf_counter()
        for _ in range(steps):
            state, report = program.step(state, batch)
            jax.block_until_ready((state, report))
        each = (time.perf_counter() - begin) / steps
        seconds.append(each)
        steps = min(100, max(1, round(0.1 / each)))
    return statistics.median(seconds[1:])


def time_gradient(run: Run, task: Task, data: Data, repeats: int = 20) -> float:
    """Measure the time of one worker's gradient on this machine, in seconds."""
    shards = feed(run, data)
    batch = jax.tree.map(lambda x: x[0], shards.batch(0))
    grad_fn = jax.jit(gradient(run, task, jax.value_and_grad))
    params, seconds = seeded.call(task.init, jax.random.key(run.seed)), []
    for _ in range(1 + repeats):
        begin = time.perf_counter()
        jax.block_until_ready(grad_fn(params, batch))
        seconds.append(time.perf_counter() - begin)
    return statistics.median(seconds[1:])


# --- settings to search ---


def against_background(
    config: ExperimentConfig, task: Task, parameters: float = 0
) -> str:
    """Say why one algorithm's config cannot run with ``background``; empty if it can.

    ``parameters`` is the size of the model that the task stands for.
    """
    asked = dataclasses.replace(config, background=True, where="devices")
    try:
        applies = background.applies_to(*catalog.resolve(asked))
    except ConfigError as error:
        return str(error).removesuffix(" Remove one.")
    leaves = jax.tree.leaves(jax.eval_shape(task.init, jax.random.key(0)))
    if applies and any(x.dtype.itemsize < 4 for x in leaves):
        return "background: the task's parameters must be float32."
    if applies and not (host := hosts.Host(parameters, gpus=1)).has_room:
        return (
            f"background: a worker needs up to {host.memory / 1e9:,.0f} GB of the "
            f"host's memory, and {hosts.MEMORY / 1e9:g} GB are assumed."
        )
    return ""


def how(
    config: ExperimentConfig,
    task: Task,
    per_node: int,
    there: Network | None = None,
    *,
    on_cpus: bool = False,
    is_predicted: bool = True,
    parameters: float = 0,
) -> dict[str, list[Any]]:
    """List settings that change how an algorithm communicates, but not what it learns.

    Args:
        config: an experiment of one algorithm; settings that it specifies are skipped.
        task: determines the size of the parameters.
        per_node: workers per node; if the config has fewer, this hierarchy is tried.
        there: the network; if its links differ, a better placement of a ring is tried.
        on_cpus: whether workers are CPUs, where exchanges may overlap with compute.
        is_predicted: whether times are predicted; one process cannot measure overlap.
        parameters: of the model that the task stands for.

    Returns:
        The values to try, by config path.
    """
    (algorithm,) = config.algorithms
    known, prefix = catalog.parameters(algorithm.name), f"algorithms.{algorithm.label}"
    options: dict[str, list[Any]] = {}
    leaves = jax.tree.leaves(jax.eval_shape(task.init, jax.random.key(0)))
    size = sum(x.size * x.dtype.itemsize for x in leaves)
    if there is not None and not config.placement and per_node == 1:
        seconds = there.seconds(size)[~np.eye(there.num_devices, dtype=bool)]
        if seconds.size and seconds.max() > (1 + _MIN_SPEEDUP) * seconds.min():
            best = network.embed(there, topologies.ring(config.workers), size)
            options["placement"] = ["", ",".join(map(str, best.device_of))]
    if is_predicted and on_cpus and not config.overlap:
        options["overlap"] = [False, True]
    overlaps = catalog.entry(algorithm.name)._declared.overlaps
    is_open = is_predicted and overlaps and not config.background
    if is_open and not against_background(config, task, parameters):
        options["background"] = [False, True]
    if per_node > config.per_node:  # the config may be written for smaller nodes
        options["per_node"] = [config.per_node, per_node]
    if "plan" in known:
        options[f"{prefix}.plan"] = list(typing.get_args(Plan))
    if "bucket_bytes" in known:
        # The largest size that is tried fits all parameters into one bucket.
        most = math.ceil(math.log(size / 2**20, 4))
        options[f"{prefix}.bucket_bytes"] = [2**20 * 4**k for k in range(most + 1)]
    given = {f"{prefix}.{name}" for name in algorithm.arguments}
    return {path: v for path, v in options.items() if v and path not in given}


_LEARNING_GRID: Mapping[str, Sequence[Any]] = {
    "local_steps": (4, 16),
    "compressor": (
        "minmax_uint8",
        "blockwise(4)",
        "sign(l1)",
        "topk(0.01)",
    ),
    "ratio": (0.001, 0.01, 0.1),
    "rank": (1, 4),
    "staleness": (0, 1),
}


def what(config: ExperimentConfig) -> dict[str, list[Any]]:
    """List settings of an algorithm that change what it learns.

    Returns:
        The values to try, by config path, with the algorithm's default first. Settings
        that ``config`` specifies are skipped.
    """
    (algorithm,) = config.algorithms
    known, prefix = catalog.parameters(algorithm.name), f"algorithms.{algorithm.label}"
    options = {}
    for name in (_LEARNING_GRID.keys() & known.keys()) - algorithm.arguments.keys():
        own = known[name].default
        own = own.facts.name if isinstance(own, Compressor) else own
        values = [] if own is inspect.Parameter.empty else [own]
        options[f"{prefix}.{name}"] = [*dict.fromkeys([*values, *_LEARNING_GRID[name]])]
    return dict(sorted(options.items()))


# --- the search ---


def descend(
    start: Candidate,
    config: ExperimentConfig,
    opened: Mapping[str, Sequence[Any]],
    price: Price,
    seen: Callable[[Candidate], None] = lambda candidate: None,
    fits: Callable[[Candidate], bool] = lambda candidate: True,
) -> Candidate:
    """Change one setting at a time as long as steps get faster by at least 1 %.

    Args:
        start: the candidate with the config's settings.
        config: an experiment of one algorithm.
        opened: values to try, by path, from :func:`how`.
        price: returns time and traffic of a run.
        seen: called with each candidate that was tried.
        fits: whether a candidate fits into memory, which matters more than its speed.
    """
    best, improves = start, True
    has_room = fits(start)
    moves = [{path: value} for path, values in opened.items() for value in values]
    if "overlap" in opened:  # smaller buckets may only be faster with overlap
        moves += [move | {"overlap": True} for move in moves]
    while improves:
        improves = False
        for move in moves:
            chosen = best.chosen | move
            if chosen == best.chosen:
                continue
            try:
                own = Candidate.of(config, chosen, price)
            except ConfigError:
                continue  # the algorithm rejects this combination
            seen(own)
            is_faster = own.priced.step < (1 - _MIN_SPEEDUP) * best.priced.step
            if has_room and not is_faster:
                continue
            if (own_fits := fits(own)) or (is_faster and not has_room):
                best, improves = own, True
                has_room = own_fits
    return best


class Scored(NamedTuple):
    """The result of a candidate's training trials.

    Attributes:
        candidate: the candidate.
        trials: its last trials, one for each seed.
        steps: [seeds] steps until the target; infinite if a trial does not reach it.
        seconds: [seeds] seconds until the target; infinite in the same case.
    """

    candidate: Candidate
    trials: list[Finished]
    steps: np.ndarray
    seconds: np.ndarray

    @property
    def mean(self) -> float:
        """Mean seconds to the target; infinite if a seed does not reach it."""
        return float(self.seconds.mean())

    @property
    def error(self) -> float:
        """Standard error of the mean; NaN for one seed."""
        if len(self.seconds) < 2 or not math.isfinite(self.mean):
            return math.nan
        return float(self.seconds.std(ddof=1)) / math.sqrt(len(self.seconds))

    def estimates(self) -> tuple[Estimate, Estimate]:
        """Return the steps and the seconds to a reached target, with their ranges."""
        pairs = zip(self.trials, self.steps.tolist(), strict=True)
        firsts = [earliest(trial, metric_of(trial), step) for trial, step in pairs]
        least = statistics.fmean(self.candidate.seconds(int(step)) for step in firsts)
        steps = float(self.steps.mean())
        return (
            Estimate(steps, math.nan, statistics.fmean(firsts), steps),
            Estimate(self.mean, self.error, least, self.mean),
        )


Train = Callable[[Run], Finished]


def race(
    candidates: Sequence[Candidate], target: float, seeds: int, train: Train
) -> list[Scored]:
    """Find the candidate that reaches a target first, by successive halving.

    In each round all candidates train for the same predicted time. The best third
    continues, and the next round is three times as long. The last three candidates
    train for all steps of the config, with all seeds.

    Args:
        candidates: at least one candidate.
        target: value of the task's first metric.
        seeds: number of seeds in the last round.
        train: trains a run.

    Returns:
        All candidates, the fastest first.
    """
    left, eliminated = list(candidates), []
    for share in _round_shares(len(left)):
        budget = share * statistics.median(float(own.priced.ends[-1]) for own in left)
        tried = []
        for own in left:
            fit = int(np.searchsorted(own.priced.ends, budget, "right")) - 1
            tried.append(_score_trials(own, _run_trials(own, fit, 1, train), target))
        tried.sort(key=lambda own: _ranking_key(own, budget))
        kept = max(_FINALISTS, math.ceil(len(left) / 3))
        eliminated[:0] = tried[kept:]
        left = [own.candidate for own in tried[:kept]]
    steps = max(own.run.steps for own in left)
    last = [
        _score_trials(own, _run_trials(own, steps, seeds, train), target)
        for own in left
    ]
    return [*sorted(last, key=_ranking_key), *eliminated]


def _round_shares(candidates: int) -> list[float]:
    """Return the length of each round before the last, as a share of a whole run."""
    rounds = math.ceil(math.log(max(1.0, candidates / _FINALISTS), 3) - 1e-9)
    return [3.0**-k for k in range(rounds, 0, -1)]


def effort(candidates: int, seeds: int) -> tuple[int, float]:
    """Return the number of trials of a :func:`race`, and about how many runs they are.

    >>> effort(9, seeds=2)
    (15, 9.0)
    """
    trials, runs = 0, 0.0
    for share in _round_shares(candidates):
        trials, runs = trials + candidates, runs + share * candidates
        candidates = max(_FINALISTS, math.ceil(candidates / 3))
    return trials + seeds * candidates, runs + seeds * candidates


def _ranking_key(scored: Scored, budget: float = math.inf) -> tuple[float, float]:
    """Return a key that sorts candidates by their time to the target.

    Candidates that do not reach the target within ``budget`` seconds come last, sorted
    by their best metric within that time.
    """
    if scored.mean <= budget and math.isfinite(scored.mean):
        return scored.mean, 0.0
    trial, time_at = scored.trials[0], scored.candidate.seconds
    metric = metric_of(trial)
    evals = [r for r in trial.metrics if metric in r and time_at(r["step"]) <= budget]
    return math.inf, -max(
        (_as_score(trial, r[metric]) for r in evals), default=-math.inf
    )


def _run_trials(own: Candidate, steps: int, seeds: int, train: Train) -> list[Finished]:
    """Train a candidate once per seed, with about 40 evaluations in each run."""
    steps = min(own.run.steps, max(_MIN_TRIAL_STEPS, steps))
    (algorithm,) = own.config.algorithms
    algorithm = dataclasses.replace(algorithm, may_diverge=True)
    changes: dict[str, Any] = {"steps": steps, "eval_every": max(1, steps // 40)}
    changes |= {"epochs": None, "tokens": None, "rounds": None}
    changes["where"] = "simulate"
    seed = own.run.seed
    return [
        train(
            catalog.written_out(
                algorithm, dataclasses.replace(own.config, seed=seed + k, **changes)
            )
        )
        for k in range(seeds)
    ]


def metric_of(trial: Finished) -> str:
    """Return the name of the task's first metric."""
    return next(key for key in trial.summary if key.startswith("eval/"))


def _as_score(trial: Finished, value: float) -> float:
    """Return the value with the sign that makes larger values better."""
    return direction.sign(metric_of(trial)) * value


def _score_trials(own: Candidate, trials: list[Finished], target: float) -> Scored:
    """Return when each trial reaches the target, in steps and in seconds."""
    found = [reached([trial], metric_of(trial), target)[1][0] for trial in trials]
    steps = np.nan_to_num(np.array(found), nan=math.inf)
    seconds = [own.seconds(int(s)) if math.isfinite(s) else math.inf for s in steps]
    return Scored(own, trials, steps, np.array(seconds))


# --- choosing the number of workers ---


class Workforce(NamedTuple):
    """The number of workers that reaches the target first.

    Attributes:
        best: the number of workers.
        low: the smallest number of workers that is best for a single seed.
        high: the largest number of workers that is best for a single seed.
        seconds: predicted time to the target by number of workers.
    """

    best: int
    low: int
    high: int
    seconds: dict[int, float]


def _with_workers(config: ExperimentConfig, n: int) -> ExperimentConfig:
    """Change the number of workers; if it differs, reset the placement."""
    if n == config.workers:
        return config
    return dataclasses.replace(config, workers=n, placement="")


def workforce(
    own: Scored, sizes: Sequence[int], target: float, train: Train, price: Price
) -> Workforce | None:
    r"""Choose the number of workers with the smallest predicted time to the target.

    The number of steps is :math:`s (1 + B / n)` for n workers. The constants s and B
    are fitted to trials with the smallest, the largest and the config's number of
    workers. ``price`` gives the time per step.

    Returns:
        ``None`` if too few trials reach the target.
    """
    seeds, at = len(own.trials), {own.candidate.run.workers: own.steps}
    for n in (min(sizes), max(sizes)):
        if n not in at:
            config = _with_workers(own.candidate.config, n)
            (run,) = catalog.resolve(config)
            other = own.candidate._replace(run=run, config=config)
            trials = _run_trials(other, run.steps, seeds, train)
            at[n] = _score_trials(own.candidate, trials, target).steps
    got = {n: steps for n, steps in at.items() if np.isfinite(steps).all()}
    if len(got) < 2:
        return None
    inverse, steps = np.array([1 / n for n in got]), np.array([*got.values()])
    step_seconds = {}
    for n in sizes:
        config = _with_workers(own.candidate.config, n)
        step_seconds[n] = price(catalog.resolve(config)[0]).step

    def choose(needed: np.ndarray) -> list[scaling.Choice]:
        slope, least = np.polyfit(inverse, needed, 1)
        return scaling.how_many_workers(
            lambda n: max(1.0, least + slope / n), step_seconds.__getitem__, sizes
        )

    found = choose(steps.mean(1))
    by_seed = [choose(own)[0].workers for own in steps.T]
    seconds = {choice.workers: choice.seconds for choice in sorted(found)}
    return Workforce(found[0].workers, min(by_seed), max(by_seed), seconds)
