"""How asynchronous workers communicate, and which runs they can train."""

import math
from typing import Any, Literal, NamedTuple

from bagua_jax.algorithms import REGISTRY
from bagua_jax.algorithms.sparse_loco import sparse_exchange
from bagua_jax.compressors.compatibility import choose_plan
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import catalog, personal, tolerance
from bagua_jax.experiments.config.messages import (
    ConfigError,
)
from bagua_jax.processes._sockets import require_zmq


class Setting(NamedTuple):
    """How the workers of a run communicate.

    Attributes:
        exchange: ``"rounds"`` (all workers exchange together), ``"islands"`` (workers
            exchange through shared storage) or ``"pairs"`` (two workers average their
            models). Only rounds and islands use the config's algorithm.
        addresses: ``host:port`` of every worker. With rounds, the first is the
            coordinator's.
        compressor: compressor for pairs, as written in a config; empty for full
            precision.
        interval_s: seconds to wait between exchanges.
        timeout_s: how long to wait for an answer.
        pace_s: minimum seconds per step for each worker; empty for no minimum.
        most_s: seconds after which a worker stops, however many steps it has taken.
        staleness: maximum number of steps between sending the parameters and applying
            the result of the exchange. At this bound the worker waits.
        store: storage that islands share; empty for the run's folder.
        quorum: number of workers whose parameter changes islands wait for; ``None`` to
            wait for all workers.
        grace_s: seconds that islands wait for more workers after the quorum is reached.
    """

    exchange: Literal["rounds", "pairs", "islands"]
    addresses: tuple[str, ...]
    compressor: str = ""
    interval_s: float = 0.0
    timeout_s: float = 5.0
    pace_s: tuple[float, ...] = ()
    most_s: float = math.inf
    staleness: int | None = None
    store: str = ""
    quorum: int | None = None
    grace_s: float = 0.0


def require_suitable(run: Run, setting: Setting) -> None:
    """Reject a run that cannot be trained asynchronously.

    Raises:
        ConfigError: if the algorithm does not exchange models, or the setting does not
            fit the workers.
    """
    if run.start_from:
        raise ConfigError("start_from: works only with `bagua-jax run` and `sweep`.")
    if run.resume_from:
        raise ConfigError(
            "resume_from: works only with `bagua-jax run`; a worker of `async` resumes "
            "from its own checkpoint."
        )
    if run.compute == "float64":
        raise ConfigError("compute: workers of `async` need float32 or bfloat16.")
    if run.per_node > 1:
        raise ConfigError(
            "per_node: works only with `bagua-jax run`, because workers of `async` are "
            f"not grouped into nodes; got {run.per_node}."
        )
    if run._resets_optimizer:
        raise ConfigError(
            "client_optimizer: reset works only with `bagua-jax run` and `sweep`. "
            "Workers of `async` keep their optimizers, so remove the field."
        )
    personal.require_one_model(run, "async")
    algorithm = run.algorithm
    placement = catalog.entry(algorithm.name).placement
    if setting.exchange == "rounds" and placement != "weight":
        names = [k for k, entry in REGISTRY.items() if entry.placement == "weight"]
        names = [k for k in names if not personal.leaves_whole_models(k)]
        raise ConfigError(
            f"algorithms.{algorithm.label}: rounds exchange models, and "
            f"{algorithm.name} exchanges the gradients of each step, so all workers "
            "would have to wait for them. These algorithms exchange models: "
            f"{', '.join(names)}."
        )
    if run.clip_after is not None:
        raise ConfigError(
            "clip_after: asynchronous workers exchange models, not gradients. "
            "Use clip_before."
        )
    if run.on_nan == "skip":
        raise ConfigError(
            "on_nan: skip is for steps that all workers take together. For "
            "asynchronous workers use stop, or drop with --exchange pairs."
        )
    if setting.exchange == "islands":
        island_options(run)
        tolerance.check_quorum(run, setting.quorum or run.workers)
        if setting.staleness is not None:
            raise ConfigError(
                "--staleness-bound: on islands the algorithm sets the staleness. Use "
                "the staleness argument of streaming_diloco."
            )
    elif setting.store or setting.quorum or setting.grace_s:
        raise ConfigError(
            "--store, --quorum, --grace: work only with --exchange islands."
        )
    if run.on_nan == "drop" and setting.exchange == "rounds":
        raise ConfigError(
            "on_nan: drop needs --exchange pairs or islands, because rounds end when a "
            "worker leaves."
        )
    if setting.exchange != "pairs" and setting.compressor:
        raise ConfigError(
            "--compressor: is for pairs; otherwise set it in the algorithm, as in "
            "{name: diloco, local_steps: 1, outer_learning_rate: 1.0, "
            "outer_momentum: 0.0, compressor: minmax_uint8}."
        )
    if setting.compressor:
        catalog.compressor(setting.compressor, "--compressor")
    if setting.exchange == "pairs":
        try:
            require_zmq()
        except ImportError as error:
            raise ConfigError(f"--exchange: {error}") from None
    for name, found in (("addresses", setting.addresses), ("pace", setting.pace_s)):
        if found and len(found) != run.workers:
            raise ConfigError(
                f"--{name}: needs one value for each of the {run.workers} workers; got "
                f"{len(found)}."
            )


def island_options(run: Run) -> dict[str, Any]:
    """Return the arguments of ``Island`` that match the config's algorithm.

    Islands run their own asynchronous rule, and never the algorithm's code. So a name
    only selects their settings, and a user's algorithm is refused.

    Raises:
        ConfigError: if islands do not support the algorithm or its arguments.
    """
    name, where = run.algorithm.name, f"algorithms.{run.algorithm.label}"
    known = "diloco", "streaming_diloco", "local_sgd", "sparse_loco"
    if name not in known:
        raise ConfigError(
            f"{where}: islands share an outer model, and have no rule for {name}. Use "
            f"one of {', '.join(known)}."
        )
    defaults = {k: p.default for k, p in catalog.parameters(name).items()}
    given = catalog.relaxation(run, "learners", factory=lambda **options: options)
    options = defaults | given
    for unfit in ("warmup_steps", "layers"):
        if options.pop(unfit, None):
            raise ConfigError(f"{where}.{unfit}: islands do not support this option.")
    if name == "local_sgd":
        options |= {"outer_learning_rate": 1.0, "outer_momentum": 0.0}
    if name == "sparse_loco":
        parts = ("compressor", "axis_name", "decay", "bucket_bytes", "sparse_vectors")
        own = {part: options.pop(part) for part in (*parts, "memory")}
        exchange = sparse_exchange(**own)
        options |= {"exchange": exchange, "weighted": False, "outer_momentum": 0.0}
    codec, plan = options.get("compressor"), options.pop("plan", None)
    if codec is not None and (plan or choose_plan(codec)) != "all_gather":
        raise ConfigError(
            f"{where}.plan: islands send whole messages to one another, so they need "
            f"plan: all_gather. Without it, {codec.facts.name} is averaged in separate "
            "parts."
        )
    options.pop("axis_name", None)
    return options


def pair_compressor(setting: Setting) -> Any:
    """Build the compressor of pairs; ``None`` for full precision."""
    return catalog.compressor(setting.compressor) if setting.compressor else None
