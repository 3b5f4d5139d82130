"""The settings that all runs share. The docstring is also the help of their flags."""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Literal

from tyro.constructors import PrimitiveConstructorSpec

from bagua_jax.experiments._config import participation as _participation
from bagua_jax.experiments._config import paths
from bagua_jax.experiments._config import sharding as _sharding
from bagua_jax.experiments._config.fields import (
    COUNT,
    MAX_COUNT,
    MAX_FLOAT,
    POSITIVE,
    Default,
    ranges,
    require_file_name,
    require_path,
    require_ranges,
    setting,
)
from bagua_jax.experiments._config.strict_yaml import split_call, with_arguments
from bagua_jax.experiments._config.types import check_value, type_hints
from bagua_jax.experiments.config.messages import (
    ConfigError,
    quote,
)

_MAX_CLIENTS = 100_000
_MAX_WORKERS = 4_096  # in one round: n fully connected workers send n^2 messages

_later = functools.partial(setting, optional=True, kw_only=True)
_PARTS = PrimitiveConstructorSpec(
    nargs=1,
    metavar="PART,PART,...",
    instance_from_str=lambda words: None if words[0] == "None" else words[0],
    is_instance=lambda value: isinstance(value, str | None),
    str_from_instance=lambda value: [str(value)],
)


@dataclass(frozen=True)
class Conditions:
    """The settings that all runs of an experiment share.

    Attributes:
        experiment: Name of the experiment and of its folder.
        task: Task to train: a name from `bagua-jax list tasks`, a CSV file, or a custom
            package.module:name. A flag such as `--task.path FOLDER` sets one of its
            arguments.
        text: Text for the language tasks: a file, a folder with .txt files, or a
            pattern such as books/*.txt.
        tokenizer: Tokenizer for your text: a tokenizer.json, or a name at Hugging Face
            such as openai-community/gpt2. By default the tokens are bytes.
        workers: Number of workers; in federated learning, of clients.
        participation: The cohort of a round, at most 4,096: a number such as 4, or a
            share such as 0.25, drawn at random; or `cyclic(4)`, in turn. By default all
            workers.
        per_node: Workers per node. In each exchange, the workers of a node average in
            full precision, and the algorithm communicates between nodes. In local
            steps each worker trains alone. For nodes that average their gradients in
            every step, make each node one worker with a larger `batch_size`.
        where: How the workers run: `simulate` all on one device, or on several devices,
            either in this process (`devices`) or in several (`processes`, started
            by `bagua-jax launch`, mpiexec or srun). With fewer GPUs than workers, each
            GPU has several. Without a GPU, devices are CPU threads.
        placement: Device of each worker, such as 0,3,1,2, for devices whose links
            differ. `bagua-jax tune` finds a good order. By default worker i is on
            device i.
        overlap: Overlap communication with compute by splitting a step into several
            programs. This is for CPUs with one worker per process; see docs/overlap.md.
        background: Run the exchanges of weight-side algorithms on the host, while the
            workers train. Algorithms with a `staleness` then hide a slow link; see
            docs/overlap.md. Simulated workers have no link, and ignore it.
        heartbeat_seconds: With `where: processes`, a process that is silent for this
            long ends the run. A link may be down for about a third of it. By default
            10, and 300 with `background`.
        sharding: How the samples are partitioned. Into equal parts: `iid` at random,
            `label` sorted by label, `dirichlet_fair(0.3)` with random shares of each
            label (in `dirichlet(0.3)` the last workers get the leftovers), or
            `balanced` so that workers have equally long samples in each step. Into
            clients of any size: `natural`, `dirichlet_classes(0.5)`, `shards(2)`, or a
            custom package.module:function. See docs/federated_reference.md.
        steps: Number of optimizer steps.
        epochs: Passes over the training data, instead of `steps`.
        tokens: Tokens on which all workers together train, such as 2e9, instead of
            `steps`. The task must be a language task.
        rounds: Number of rounds, instead of `steps`. A round is a worker's steps up to
            an exchange. `eval_every` and `checkpoint_every` then count rounds.
        seconds: Simulated seconds, instead of `steps`. `eval_every` and
            `checkpoint_every` then count them; by default there are 50 evaluations.
        step_seconds: Gives the workers simulated clocks. A batch takes A seconds, or
            with A+B an exponential time with the mean B more. See docs/asynchrony.md.
        slowdown: Each worker's lasting factor on `step_seconds`: `lognormal(1)`,
            `stragglers(2, 10)` for two that take ten times as long, or a custom
            package.module:function of (workers, seed).
        link: Each worker's own link on that clock, such as 10mbit. By default messages
            take no time.
        local_epochs: Passes of a client over its own samples in each round, instead of
            the algorithm's `local_steps`. Schedules and records then count rounds.
        weighting: Weight of a client in the server's mean. By default `size` with
            `local_epochs`, and otherwise `equal`.
        client_optimizer: Whether a worker's optimizer starts anew in each round, of
            `local_epochs` or of the algorithm's `local_steps`. Its schedule goes on.
            The default is `reset` with `local_epochs`, and otherwise `keep`.
        personal: Parameters that stay with their client, by parts of their paths, such
            as `head` or `head,BatchNorm`. The clients' own models are then scored. See
            docs/federated.md.
        batch_size: Samples per worker and batch; `full` takes all that a worker has.
        global_batch_size: Samples of all workers in one step, instead of `batch_size`.
            It must be a multiple of `accumulate` times the workers of a round.
        accumulate: Number of batches whose gradients a worker averages for one step.
        compute: Data type of loss and gradient. With `bfloat16` the parameters stay
            float32. `float64` also holds for parameters, states and messages; a part
            that stays narrower is named in a warning.
        clip_before: Clip the gradient of each worker to this norm before it is sent.
        clip_after: Clip the averaged gradient to this norm before the optimizer.
        seed: Seed of the data split, the shards, the data order and the parameters.
        eval_every: Steps between evaluations. The last step is always evaluated. Unless
            you set it, a short run gets evaluations in between, at least ten in all.
            If they take long, it gets none, and only the last one tests each worker.
        eval_workers: Whether to test each worker's own model too, if models differ.
            This costs a pass over the test data for each worker.
        checkpoint_every: Steps between checkpoints. Unless you set it, some are left
            out, so that saving takes at most a tenth of the time, and a simulation
            saves at most every 5 seconds.
        check_replicas_every: Steps between checks that the replicated state is still
            equal on all workers. A difference stops the run.
        on_nan: Action if the loss or gradient of a worker is not finite: `stop` the
            run, `skip` the step on all workers (which costs a small all-reduce per
            step), or `drop` the worker (only with `async --exchange pairs` or
            `islands`).
        keep_checkpoints: Number of checkpoints to keep.
        track: Also send metrics to tensorboard, wandb or mlflow (several with commas),
            or to a custom package.module:function.
        output: Folder for all experiments.
        resume_from: Folder of an earlier run, with any number of workers, which this
            run continues for `steps` more steps, with its schedule and next batch.
        start_from: Folder of an earlier run, with any algorithm, whose parameters this
            run starts from. If the optimizer is the same, its moments are copied too.
    """

    experiment: str = setting(identifies=False)
    task: str = setting(identifies=True)
    text: str = _later("", identifies=False)  # this and the next become part of `task`
    tokenizer: str = _later("", identifies=False)
    workers: int = setting(8, (1, _MAX_CLIENTS), identifies=True, per_entry=True)
    participation: int | float | str | None = _later(None, identifies="if set")
    per_node: int = setting(1, (1, _MAX_WORKERS), identifies="if set")
    where: Literal["simulate", "devices", "processes"] = setting(
        "simulate", identifies=True, tuned=True
    )
    placement: str = setting("", identifies=False, optional=True)
    overlap: bool = setting(False, identifies="if set", tuned=True, optional=True)
    background: bool = _later(False, identifies="if set", tuned=True)
    heartbeat_seconds: int | None = _later(None, (1, 86_400), identifies=False)
    sharding: str = setting("iid", identifies=True)
    steps: int = setting(Default(200), COUNT, identifies=True)
    epochs: float | None = _later(None, POSITIVE, identifies="if set")
    tokens: float | None = _later(None, POSITIVE, identifies="if set")
    rounds: int | None = _later(None, COUNT, identifies="if set")
    seconds: float | None = _later(None, POSITIVE, identifies="if set")
    step_seconds: float | str | None = _later(None, identifies="if set")
    slowdown: str = _later("", identifies="if set")
    link: str = _later("", identifies="if set")
    local_epochs: int | None = _later(None, (1, 100_000), identifies="if set")
    weighting: Literal["size", "equal"] | None = _later(None, identifies="if set")
    client_optimizer: Literal["reset", "keep"] | None = _later(
        None, identifies="if set"
    )
    personal: Annotated[str | Sequence[str] | None, _PARTS] = _later(
        None, identifies="if set", per_entry=True
    )
    batch_size: int | Literal["full"] = setting(
        Default(32), COUNT, identifies=True, tuned=True, per_entry=True
    )
    global_batch_size: int | None = _later(
        None, COUNT, identifies="if set", tuned=True, per_entry=True
    )
    accumulate: int = setting(1, COUNT, identifies="if set", tuned=True, per_entry=True)
    compute: Literal["float32", "bfloat16", "float64"] = setting(
        "float32", identifies="if set", tuned=True
    )
    clip_before: float | None = setting(
        None, POSITIVE, identifies="if set", tuned=True, per_entry=True
    )
    clip_after: float | None = setting(
        None, POSITIVE, identifies="if set", tuned=True, per_entry=True
    )
    seed: int = setting(0, (0, MAX_COUNT), identifies=True)
    eval_every: int | float = setting(Default(50), COUNT, identifies=True, tuned=True)
    eval_workers: bool = _later(True, identifies="if set", tuned=True)
    checkpoint_every: int = setting(Default(50), COUNT, identifies=False)
    check_replicas_every: int = setting(50, COUNT, identifies=False)
    on_nan: Literal["stop", "skip", "drop"] = setting(
        "stop", identifies="if set", tuned=True
    )
    keep_checkpoints: int = setting(2, COUNT, identifies=False)
    track: str = setting("", identifies=False, optional=True)
    output: str = setting("runs", identifies=False)
    resume_from: str = setting("", identifies="if set", optional=True)
    start_from: str = _later("", identifies="if set")

    def __post_init__(self):
        require_file_name("experiment", self.experiment)
        for name in ("text", "tokenizer"):  # these become arguments of the task
            if value := getattr(self, name):
                require_path(name, value)
                if split_call(self.task) is None:
                    raise ConfigError(
                        f"{name}: is an argument of a language task, such as kjv, but "
                        f"the task is {quote(self.task)}. Remove it, or name that task."
                    )
                task = with_arguments(self.task, {name: value})
                object.__setattr__(self, "task", task)
                object.__setattr__(self, name, "")
        for name in ("where", "compute", "on_nan", "weighting", "client_optimizer"):
            check_value(getattr(self, name), type_hints(Conditions)[name], name)
        _sharding.read(self.sharding)
        self._read_times()
        self._read_personal()
        in_seconds = {"eval_every": (1e-9, MAX_FLOAT)} if self.seconds else {}
        require_ranges(self, ranges(Conditions) | in_seconds)
        if self.batch_size == "full" and self.accumulate > 1:
            raise ConfigError(
                f"accumulate: must be 1 with batch_size: full, got {self.accumulate}. "
                "To divide a full batch, write the size of its parts as batch_size."
            )
        if self.samples != "full" and self.samples > MAX_COUNT:
            raise ConfigError(
                f"accumulate: a step may have at most {MAX_COUNT:,} samples per "
                f"worker, got {self.accumulate:,} batches of {self.batch_size:,}."
            )
        require_path("output", self.output)
        output = paths.output_folder(self.output, self.experiment)
        object.__setattr__(self, "output", output)
        for name in ("resume_from", "start_from"):
            if value := getattr(self, name):
                require_path(name, value)
        if self.resume_from and self.start_from:
            raise ConfigError(
                "start_from: cannot be combined with resume_from. Use resume_from for "
                "the whole state of the same algorithm, or start_from for parameters."
            )
        if self.workers % self.per_node:
            raise ConfigError(
                f"per_node: must divide the {self.workers} workers, got "
                f"{self.per_node}."
            )
        self._check_clients()
        if self.placement and sorted(self.places) != [*range(self.workers)]:
            raise ConfigError(
                f"placement: must name each device from 0 to {self.workers - 1} once, "
                f"with commas, got {quote(self.placement)}."
            )

    def _read_times(self) -> None:
        """Give each time one spelling, so that 50ms and 0.05 have the same folder."""
        if self.seconds is not None:
            vars(self)["seconds"] = check_value(self.seconds, float, "seconds")
        if type(self.eval_every) is bool or not hasattr(self.eval_every, "__index__"):
            kind = float if self.seconds else int
            every = check_value(self.eval_every, kind, "eval_every")
            vars(self)["eval_every"] = every if every % 1 else int(every)
        if self.step_seconds is not None:
            from bagua_jax.experiments._config.durations import duration  # needs NumPy

            batch = duration(str(self.step_seconds), "step_seconds")
            text = f"{batch.shift}+{batch.scale}"
            vars(self)["step_seconds"] = text if batch.scale else batch.shift

    def _read_personal(self) -> None:
        """Give a list of parts one spelling: a text with commas."""
        if (written := self.personal) is None:
            return
        texts = written if isinstance(written, list | tuple) else [written]
        text = ",".join(check_value(x, str, "personal") for x in texts)
        if not (parts := {part.strip() for part in text.split(",")} - {""}):
            raise ConfigError(
                f"personal: {quote(written)} selects nothing. Write a part of a "
                "parameter's path, such as head, or remove the field."
            )
        vars(self)["personal"] = ",".join(sorted(parts))

    def _check_clients(self) -> None:
        if self.taking > _MAX_WORKERS:
            raise ConfigError(
                f"workers: must be from 1 to {_MAX_WORKERS:,} in a round, got "
                f"{self.taking:,}. Sample a cohort, such as participation: 100."
            )
        if self._needs_server and (name := self._of_fixed_workers):
            raise ConfigError(
                f"{_participation.field_of(self)}: cannot be combined with {name}, "
                "which is about fixed workers and their links. Remove one of the two."
            )
        if self.local_epochs and not (self.rounds or self.seconds):
            raise ConfigError(
                "rounds: is required with local_epochs, because clients differ in "
                "their steps. Write rounds: 100, in place of steps or epochs."
            )
        if self.local_epochs and self.sharding == "balanced":
            raise ConfigError(
                "local_epochs: a client needs samples of its own, and sharding: "
                "balanced deals them again in each step. Use sharding: iid."
            )

    @property
    def shape(self) -> int | tuple[int, int]:
        """The number of workers, or (nodes, workers per node)."""
        if self.per_node == 1:
            return self.workers
        return self.peers, self.per_node

    @property
    def places(self) -> list[int]:
        """Device of each worker; empty if worker i is on device i."""
        named = self.placement.split(",") if self.placement else []
        return [int(x) if x.strip().isdecimal() else -1 for x in named]

    @property
    def peers(self) -> int:
        """Number of nodes, which is the number of workers if each is a node."""
        return self.workers // self.per_node

    @property
    def taking(self) -> int:
        """Number of workers that take part in a round."""
        return _participation.read(self.participation, self.workers).taking

    @property
    def is_sampled(self) -> bool:
        """Whether some workers are absent in each round."""
        return self.taking < self.workers

    @property
    def samples(self) -> int | Literal["full"]:
        """Samples per worker and optimizer step."""
        size = self.batch_size
        return size if size == "full" else size * self.accumulate

    # --- what the federated fields mean together ---

    @property
    def _needs_server(self) -> bool:
        """Whether the config is defined only for a server's clients."""
        has_clients = self.is_sampled or self._is_by_rounds or self._is_by_size
        return has_clients or self.personal is not None

    @property
    def _personal_parts(self) -> list[str]:
        """The parts of paths that ``personal`` lists."""
        return str(self.personal).split(",") if self.personal else []

    @property
    def _is_by_rounds(self) -> bool:
        """Whether clients train one after the other, and a round is recorded once."""
        return self.local_epochs is not None

    @property
    def _unit(self) -> str:
        """What records, schedules and checkpoints count."""
        return "round" if self._is_by_rounds else "step"

    @property
    def _is_by_size(self) -> bool:
        """Whether the server weights clients by their samples."""
        return self.weighting == "size" or (self._is_by_rounds and not self.weighting)

    @property
    def _resets_optimizer(self) -> bool:
        """Whether a client's optimizer starts anew in each round."""
        default = "reset" if self._is_by_rounds else "keep"
        return (self.client_optimizer or default) == "reset"

    @property
    def _resets_in_steps(self) -> bool:
        """Whether it does so every ``local_steps``, inside the worker's transform."""
        return self._resets_optimizer and not self._is_by_rounds

    @property
    def _of_fixed_workers(self) -> str:
        """The name of a setting that rules out a server, if one is in effect."""
        names = (
            () if self.where == "simulate" else ("placement", "overlap", "background")
        )
        given = [name for name in names if getattr(self, name)]
        return "per_node" if self.per_node > 1 else "".join(given[:1])
