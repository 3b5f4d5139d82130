"""The bagua_jax worker of `versus_ddp`: it trains when it receives a command."""

import time
from typing import Any, NamedTuple

import numpy as np

from benchmarks.network import problem, process

LOCAL_STEPS = 8


class Case(NamedTuple):
    """A benchmark case: an algorithm, its options, and how its step is compiled."""

    algorithm: str
    options: dict[str, Any] = {}
    bucket_bytes: int | None = None  # None: the algorithm's default
    split: bool = True  # split by experimental.programs; False: one program
    half: bool = False  # whether gradients are cast to float16 for the exchange
    steps_a_call: int = 1  # steps per call of the compiled function
    period: int = LOCAL_STEPS  # steps after which the communication repeats
    flat: bool = False  # whether the state is kept in buckets (`flattened`)
    unshaped: dict[str, Any] = {}  # fields to override on the unshaped network


MIB = 2**20
# The largest message that an all-to-all sends to one worker at once. Three large
# messages would overflow the switch's queue, whose 40 ms hold 500 KB at 100 Mbit/s.
MESSAGE_BYTES = {"100mbit": 2**16}
# Several buckets keep a slow network busy. On a fast network they cost more time than
# they save.
ONE_BUCKET = {"bucket_bytes": 16 * MIB}
RING = {"plan": "ring", "error_feedback": "none"}
OF_RINGS = Case(
    "compressed_mean", bucket_bytes=4 * MIB, steps_a_call=8, unshaped=ONE_BUCKET
)
HALF, WHOLE = {"compressor": "cast(float16)"}, {"compressor": "identity"}
# `owners` is the number of workers. With it, each worker stores the residual of only
# the part of the mean that it computes.
SIGN = {"compressor": "sign", "memory": {"owners": 4}}
CASES = {
    "gradient_allreduce": Case(
        "gradient_allreduce",
        bucket_bytes=4 * MIB,
        steps_a_call=8,
        unshaped=ONE_BUCKET | {"split": False},
    ),
    "ring_allreduce": OF_RINGS._replace(options=WHOLE | RING),
    "f16": OF_RINGS._replace(options=HALF | RING),
    "f16_allreduce": Case("gradient_allreduce", bucket_bytes=2 * MIB, half=True),
    "bytegrad": Case(
        "bytegrad",
        {"block": None},
        bucket_bytes=4 * MIB,
        steps_a_call=8,
        unshaped=ONE_BUCKET,
    ),
    "qadam": Case(
        "qadam",
        {"compressor": "minmax_uint8", "warmup_steps": 6, "revise_variance": False},
        bucket_bytes=4 * MIB,
        steps_a_call=8,
        unshaped=ONE_BUCKET | {"flat": True, "split": False},
    ),
    "decentralized": Case("decentralized", {"topology": "one_peer_exponential"}),
    "low_precision_decentralized": Case(
        "low_precision_decentralized",
        bucket_bytes=4 * MIB,
        steps_a_call=8,
        flat=True,
        unshaped=ONE_BUCKET | {"split": False},
    ),
    "local_sgd": Case("local_sgd", {"local_steps": LOCAL_STEPS}),
    "powersgd1": Case("powersgd", {"rank": 1}),
    "powersgd2": Case("powersgd", {"rank": 2}),
    "powersgd4": Case("powersgd", {"rank": 4}),
    "sign": Case("compressed_mean", SIGN, bucket_bytes=16 * MIB, flat=True),
    "topk": Case(
        "compressed_mean", {"compressor": "topk(0.001)"}, bucket_bytes=16 * MIB
    ),
    # Not split, because only every tenth step has an exchange to overlap.
    "streaming_diloco": Case(
        "streaming_diloco",
        {
            "compressor": "blockwise(4, keep_zero=False)",
            "local_steps": 40,
            "fragments": 4,
        },
        split=False,
        period=40,
    ),
}
# QAdam's losses come from a separate case with a longer full-precision warm-up. That
# warm-up would take too long in a measurement of step times.
LOSSES, LONG_WARM_UP = {"qadam": "qadam, long warm-up"}, 50
CASES[LOSSES["qadam"]] = CASES["qadam"]._replace(
    options=CASES["qadam"].options | {"warmup_steps": LONG_WARM_UP}
)
CASES |= {
    f"{name}, one program": CASES[name]._replace(split=False)
    for name in ("gradient_allreduce", "ring_allreduce", "f16", "bytegrad", "powersgd1")
}


def loss_fn(params, images, labels):
    """Mean cross entropy of the perceptron."""
    import jax
    import optax

    x = images
    for k, (weight, bias) in enumerate(params):
        # Written this way, a layer's three matrix products (one forward, two backward)
        # are fastest on XLA:CPU. The barrier keeps XLA from fusing the transpose into
        # the product.
        x = jax.lax.optimization_barrier(weight @ x.T).T + bias
        x = jax.nn.relu(x) if k < len(params) - 1 else x
    losses = optax.softmax_cross_entropy_with_integer_labels(x, labels)
    return losses.mean()


class Lockstep:
    """The trainer of one case: parameters, optimizer and step."""

    steps_at_once = 1

    def __init__(self, case: Case, images: problem.Images) -> None:
        import jax
        import jax.numpy as jnp
        import optax

        from bagua_jax import (
            Workers,
            algorithms,
            flattened,
            primitives,
            value_and_grad,
            worker_local,
        )
        from bagua_jax.experimental import programs
        from bagua_jax.experiments._setup import catalog

        def cast(dtype):
            convert = lambda g, _: jnp.asarray(g, dtype)  # noqa: E731
            return optax.stateless_with_tree_map(convert)

        self._jax, self._images, self._count = jax, images, 0
        self._workers = workers = Workers.devices()
        if process.network() == "unshaped":
            case = case._replace(**case.unshaped)
        options = dict(case.options)
        if case.bucket_bytes is not None:
            options["bucket_bytes"] = case.bucket_bytes
        if "compressor" in options:
            options["compressor"] = catalog.compressor(options["compressor"])
        if "memory" in options:
            options["memory"] = algorithms.Memory(**options["memory"])
        entry = algorithms.REGISTRY[case.algorithm]
        if entry.is_optimizer:
            tx = entry.factory(problem.ADAM_RATE, axis_name="workers", **options)
        else:
            both = [
                entry.factory(axis_name="workers", **options),
                optax.sgd(problem.RATE),
            ]
            if case.half:
                both[0] = optax.chain(cast("float16"), both[0], cast("float32"))
            tx = optax.chain(*(both[::-1] if entry.own_params else both))

        if case.flat:
            size = {k: options[k] for k in ("bucket_bytes",) if k in options}
            tx = flattened(tx, "workers", **size)

        def init(params):
            if entry.own_params:
                params = worker_local(params, "workers")
            return params, tx.init(params)

        def train_step(state, images, labels):
            params, inner = state
            take = value_and_grad(loss_fn, "workers")
            loss, grads = take(params, images, labels)
            updates, inner = tx.update(grads, inner, params)
            return (optax.apply_updates(params, updates), inner), loss

        def train_steps(state, images, labels):
            scanned = lambda state, batch: train_step(state, *batch)  # noqa: E731
            return jax.lax.scan(scanned, state, (images, labels))

        self._steps_a_call = case.steps_a_call
        step = train_step if case.steps_a_call == 1 else train_steps
        first = jax.tree.map(jnp.asarray, problem.first_weights())
        specs = (workers.specs(init, first), workers.spec, workers.spec)
        if case.split:
            most = MESSAGE_BYTES.get(process.network())
            self._step = programs.split(
                workers, step, specs, message_bytes=most, donate_argnums=0
            )
        else:
            self._step = workers.spmd(step, in_specs=specs, donate_argnums=0)
        self._state = workers.spmd(init)(first)
        self._loss = jax.jit(loss_fn)

        def average(state):
            mean = lambda x: primitives.c_fp_s(x, axis_name="workers")  # noqa: E731
            return jax.tree.map(mean, worker_local(state[0], "workers"))

        self._average = workers.spmd(average, in_specs=(specs[0],))

    def steps(self, count: int) -> list[float]:
        """Train; return the seconds of each step. Drawing batches is not timed."""
        seconds: list[float] = []
        while len(seconds) < count:
            turns = min(count - len(seconds), self._steps_a_call)
            numbers = range(self._count, self._count + turns)
            drawn = [self._images.batch(process.worker(), k) for k in numbers]
            local = drawn[0]
            if self._steps_a_call > 1:
                local = [np.stack(arrays) for arrays in zip(*drawn, strict=True)]
            batch = [
                process.global_array(x, self._workers.spec, self._workers.mesh)
                for x in local
            ]
            start = time.perf_counter()
            self._state, _ = self._step(self._state, *batch)
            seconds += [(time.perf_counter() - start) / turns] * turns
            self._count += turns
        return seconds

    def held_out_loss(self) -> float:
        """Return the loss of the mean model on the held-out images."""
        mean = self._jax.tree.map(
            lambda x: x.addressable_data(0), self._average(self._state)
        )
        return float(self._loss(mean, *self._images.held_out))


def trainer(case: Case, images: problem.Images) -> Lockstep:
    """Make the trainer of a case."""
    return Lockstep(case, images)


def connect() -> None:
    """Join the other workers."""
    import jax

    # Run programs in the calling thread. A split step waits for each program anyway,
    # and asynchronous dispatch costs 5 % of a step on the unshaped network with two
    # cores.
    jax.config.update("jax_cpu_enable_async_dispatch", False)
    process.connect_jax(threads=1)
