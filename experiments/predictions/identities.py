"""Identities that hold at every step up to float32 rounding."""

import functools
import itertools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import aggregators, algorithms, compressors, theory, topologies
from bagua_jax.experiments.studies.measure import AXIS, simulate, with_sgd
from experiments.predictions.rows import add, exact, identity, row

__all__: list[str] = []

GAMMA = 0.2
N, STEPS = 8, 60
PROBLEM = theory.quadratic(N, np.linspace(0.2, 1, 12), zeta=3.0, sigma=0.3, seed=9)
IDENTITY = compressors.identity()
TOP = compressors.topk(0.25)
LAZY = topologies.ring(N, self_weight=0.5)
BOTH_WAYS = {"plan": "scatter_reduce", "error_feedback": "both"}
ROUNDING = 3e-6
"""Rounding error of models of order 1 after 60 steps; each step rounds by 6e-8."""
ADDED_UP = 4 * 6e-8 * STEPS
"""Rounding error of D2's mean and Scaffnew's corrections. Each step rounds four times.
These errors add up instead of decaying, because the recursions have a root at 1."""


def chain(name, **options):
    return with_sgd(name, GAMMA, **options)


PARALLEL = chain("gradient_allreduce")
HEAVY_BALL = optax.sgd(0.7, momentum=0.5)
"""With this outer optimizer, DiLoCo equals default NoLoCo on a complete graph."""


@functools.cache
def run(make, observe=None, sigma=PROBLEM.sigma):
    """Train on a heterogeneous problem with the same noise in every call."""
    return jax.tree.map(
        lambda a: np.asarray(a[0], np.float64),
        simulate(
            make,
            steps=STEPS,
            start=np.ones((N, PROBLEM.d)),
            curvature=PROBLEM.curvature,
            target=PROBLEM.target,
            sigma=sigma,
            observe=observe,
            seed=3,
        ),
    )


# --- special cases that equal another algorithm ---------------------------------------

BEFORE = chain("decentralized")
AFTER = chain("decentralized", combine="after")
OUTER_SGD = {"local_steps": 4, "outer_optimizer": optax.sgd(1.0)}
OUTER_HEAVY_BALL = {"local_steps": 4, "outer_optimizer": HEAVY_BALL}
WIDE_CLIP = aggregators.centered_clip(1e3, rounds=1)
ALL_AT_ONCE = {"local_steps": 4, "fragments": 1, "staleness": 0, "mixing": 0.0}
SAME = {
    "diana, identity = parallel SGD": chain("diana", compressor=IDENTITY),
    "ef21, identity = parallel SGD": chain("ef21", compressor=IDENTITY),
    "marina, p = 1 = parallel SGD": chain(
        "marina", compressor=compressors.randk(0.25), probability=1.0
    ),
    "compressed mean, identity = parallel SGD": chain(
        "compressed_mean", compressor=IDENTITY, **BOTH_WAYS
    ),
    "delay 0 = parallel SGD": chain("delayed_gradients", staleness=0),
    "local SGD, H = 1 = parallel SGD": chain("local_sgd", local_steps=1),
    "SlowMo, H = 1, beta = 0 = parallel SGD": chain(
        "slowmo", local_steps=1, learning_rate=GAMMA, outer_momentum=0.0
    ),
    "DiLoCo, H = 1, beta = 0, eta = 1 = parallel SGD": chain(
        "diloco", local_steps=1, outer_learning_rate=1.0, outer_momentum=0.0
    ),
    "D-PSGD after, complete graph = parallel SGD": chain(
        "decentralized", combine="after", topology="complete"
    ),
    "D2, complete graph = parallel SGD": chain("d2", topology="complete"),
    "DCD, identity = D-PSGD before": chain(
        "low_precision_decentralized", compressor=IDENTITY
    ),
    "ECD, identity = D-PSGD before": chain("ecd_psgd", compressor=IDENTITY),
    "CHOCO, identity, gamma_c = 1 = D-PSGD after": chain(
        "choco_sgd", compressor=IDENTITY, consensus_step_size=1.0
    ),
    "DeepSqueeze, identity, eta = 1 = D-PSGD after": chain(
        "deep_squeeze", compressor=IDENTITY, consensus_step_size=1.0
    ),
    "push-sum, doubly stochastic = D-PSGD after": chain(
        "stochastic_gradient_push", topology="ring"
    ),
    "EF21-SGDM, beta = 0 = EF21": chain("ef21_sgdm", compressor=TOP, momentum=0.0),
    "Scaffnew, H = 1 = parallel SGD": chain("scaffnew", local_steps=1),
    "SPARTA, all parameters = parallel SGD": chain("sparta", ratio=1.0),
    "DiLoCo, lazy start to the end = parallel SGD": chain(
        "diloco", local_steps=4, warmup_steps=STEPS
    ),
    "DiLoCo, plain SGD outside = local SGD": chain("diloco", **OUTER_SGD),
    "Streaming DiLoCo, one fragment at once = DiLoCo": chain(
        "streaming_diloco", **ALL_AT_ONCE
    ),
    "NoLoCo, complete graph = DiLoCo with heavy ball": chain(
        "noloco", local_steps=4, topology="complete"
    ),
    "trimmed mean of all = parallel SGD": chain(
        "compressed_mean", compressor=IDENTITY, aggregator=aggregators.trimmed_mean(0)
    ),
    "clipping to a wide radius = parallel SGD": chain(
        "compressed_mean", compressor=IDENTITY, aggregator=WIDE_CLIP
    ),
}
"""Factories by row name; the text after the last "=" names the reference in ``AS``."""

AS = {
    "parallel SGD": PARALLEL,
    "D-PSGD before": BEFORE,
    "D-PSGD after": AFTER,
    "EF21": chain("ef21", compressor=TOP),
    "local SGD": chain("local_sgd", local_steps=4),
    "DiLoCo": chain("diloco", local_steps=4),
    "DiLoCo with heavy ball": chain("diloco", **OUTER_HEAVY_BALL),
}
QUICK = (
    "compressed mean",
    "local SGD, H = 1",
    "D2",
    "DCD",
    "CHOCO",
    "Scaffnew",
    "Streaming",
    "NoLoCo",
)
"""Prefixes of the names of the rows that a default test run checks."""


def add_reduction(name, one, other, quick):
    def measure(effort):
        return exact(np.abs(run(one) - run(other)).max())

    claim = "largest difference of any model in 60 steps, noisy and heterogeneous"
    rounding = ADDED_UP if name.startswith(("D2", "Scaffnew")) else ROUNDING
    add(name, "C.3", claim, identity(rounding), lambda: 0.0, measure, quick)


for _name, _make in SAME.items():
    _other = AS[_name.rpartition(" = ")[2]]
    add_reduction(_name, _make, _other, _name.startswith(QUICK))


# --- only the mean gradient moves the mean --------------------------------------------

SIGN = compressors.sign("l1")
MOVERS = {
    "D-PSGD before": (BEFORE, True),
    "D-PSGD after": (AFTER, False),
    "exact diffusion": (chain("exact_diffusion"), False),
    "D2": (chain("d2", topology=LAZY), False),
    "CHOCO with signs": (
        chain("choco_sgd", compressor=SIGN, consensus_step_size=0.3),
        True,
    ),
    "delayed CHOCO with signs": (
        chain("delayed_choco", compressor=SIGN, consensus_step_size=0.2),
        False,
    ),
    "DeepSqueeze with top-k": (
        chain("deep_squeeze", compressor=TOP, consensus_step_size=0.3),
        False,
    ),
    "Moniqua with 4 bits": (chain("moniqua", theta=4.0, bits=4), False),
    "gradient tracking": (
        lambda: algorithms.gradient_tracking(GAMMA, axis_name=AXIS),
        True,
    ),
    "Scaffnew with H = 4": (chain("scaffnew", local_steps=4), False),
    "SPARTA with a quarter": (chain("sparta", ratio=0.25), False),
    "SPARTA with late means": (chain("sparta", ratio=0.25, staleness=2), False),
}


def add_mover(name, make, quick):
    def measure(effort):
        x = run(make, sigma=0.0)
        moved = np.diff(x, axis=0).mean(1)
        gradient = np.stack([PROBLEM.gradient(now) for now in x[:-1]]).mean(1)
        return exact(np.abs(moved + GAMMA * gradient).max())

    add(
        f"the mean moves by the mean gradient: {name}",
        "C.3",
        "largest difference of the mean's move from -gamma mean grad f_i(x_i)",
        identity(ROUNDING),
        lambda: 0.0,
        measure,
        quick,
    )


for _name, (_make, _quick) in MOVERS.items():
    add_mover(_name, _make, _quick)


@row("C.3", identity(ROUNDING), lambda: 0.0, quick=False)
def noloco_mean(effort):
    """NoLoCo's mean model equals that of DiLoCo with heavy ball, for any pairs."""
    one = chain("noloco", local_steps=4)
    other = chain("diloco", local_steps=4, outer_optimizer=HEAVY_BALL)
    return exact(np.abs((run(one) - run(other)).mean(1)).max())


def local_adam():
    return algorithms.des_loc(0.05, axis_name=AXIS, local_steps=4)


def adam():
    tx = algorithms.gradient_allreduce(axis_name=AXIS)
    return optax.chain(tx, optax.adam(0.05))


def lion_by_votes():
    return algorithms.distributed_lion(0.01, axis_name=AXIS)


def lion():
    tx = algorithms.gradient_allreduce(axis_name=AXIS)
    return optax.chain(tx, optax.lion(0.01, weight_decay=0.0))


def add_agreement(name, one, other):
    def trained(make):
        x = simulate(
            make, steps=STEPS, start=np.ones((N, 8)), target=PROBLEM.target[0, :8]
        )
        return x[0].astype(np.float64)

    add(
        f"where workers agree, {name}",
        "C.3",
        "largest difference of any model in 60 steps, one target for all",
        identity(ROUNDING),
        lambda: 0.0,
        lambda effort: exact(np.abs(trained(one) - trained(other)).max()),
        False,
    )


add_agreement("Local Adam = Adam", local_adam, adam)
add_agreement("a vote of Lions = Lion", lion_by_votes, lion)


# --- error feedback loses nothing -----------------------------------------------------


def model_and_error(params, state):
    error = optax.tree.get(state, "error")
    return params, [e for e in error if e is not None]


def virtual_iterate(make, owner):
    """Measure how far x - gamma (mean(e) + E) is from taking exact gradient steps.

    x is the model, gamma the learning rate, and e the residual of a worker. With
    ``owner``, E is the residual from compressing the mean again; otherwise it is 0.
    """
    x, errors = run(make, model_and_error, 0.0)
    virtual = x[:, 0] - GAMMA * errors[0].mean(1)
    if owner:  # each worker stores one shard of E and zeros elsewhere, so sum them
        virtual = virtual - GAMMA * errors[1].sum(1)
    gradient = np.stack([PROBLEM.gradient(now) for now in x[:-1]]).mean(1)
    return exact(np.abs(np.diff(virtual, axis=0) + GAMMA * gradient).max())


@row("C.3", identity(ROUNDING), lambda: 0.0)
def error_feedback_virtual_iterate(effort):
    """With top-k and worker residuals e, x - gamma mean(e) takes exact SGD steps."""
    make = chain("compressed_mean", compressor=TOP, plan="all_gather")
    return virtual_iterate(make, owner=False)


@row("C.3", identity(ROUNDING), lambda: 0.0)
def double_squeeze_virtual_iterate(effort):
    """With top-k both ways, x - gamma (mean(e) + E) takes exact gradient steps.

    e is the residual of a worker, and E the residual from compressing the mean.
    """
    make = chain("compressed_mean", compressor=TOP, **BOTH_WAYS)
    return virtual_iterate(make, owner=True)


def model_and_correction(params, state):
    return params, state.correction


@row("C.3", identity(ROUNDING), lambda: 0.0)
def gradient_tracking_mean(effort):
    """The corrections have mean 0, so the mean tracker is the mean gradient."""
    make = MOVERS["gradient tracking"][0]
    return exact(np.abs(run(make, model_and_correction)[1].mean(1)).max())


def replicas(params, state):
    return jnp.stack(optax.tree.get(state, "replicas"))


@row("C.3", identity(0.0), lambda: 0.0)
def replicas_are_bit_identical(effort):
    """DCD with 8 bits: neighbours' replicas equal the worker's own bit for bit."""
    make = chain("low_precision_decentralized")
    held = run(make, replicas)  # [steps, workers, 3, d]; a worker's own copy is first
    own = held[:, :, 0]
    sends = topologies.ring(N).steps[0].sends
    off = 0.0
    for k, send in enumerate(sends, start=1):
        for source, destination in send.pairs:
            off = max(off, np.abs(held[:, destination, k] - own[:, source]).max())
    return exact(off)


def shifts(params, state):
    return optax.tree.get(state, "tracker"), optax.tree.get(state, "mean_tracker")


@row("C.3", identity(ROUNDING), lambda: 0.0, quick=False)
def ef21_mean_tracker(effort):
    """The shared mean tracker is the mean of the workers' trackers."""
    make = chain("ef21", compressor=TOP)
    own, mean = run(make, shifts)
    return exact(np.abs(own.mean(1) - mean[:, 0]).max())


# --- PowerSGD -------------------------------------------------------------------------


@jax.jit
def powersgd_step(matrices):
    """Average one matrix per worker with PowerSGD; return results and residuals."""
    tx = algorithms.powersgd(axis_name=AXIS, rank=2, min_compression=1.0)

    def worker(matrix):
        state: Any
        mean, state = tx.update(matrix, tx.init(matrix))
        return mean, state.error

    return jax.vmap(worker, axis_name=AXIS)(matrices)


@functools.cache
def projected():
    matrices = np.random.default_rng(1).standard_normal((4, 20, 12))
    mean, error = powersgd_step(jnp.asarray(matrices, jnp.float32))
    return matrices, np.asarray(mean, np.float64), np.asarray(error, np.float64)


@row("C.3", identity(1e-5), lambda: 1.0)
def powersgd_pythagoras(effort):
    """|M|^2 = |u|^2 + |M - u|^2 for the mean matrix M and its approximation u."""
    matrices, sent, _ = projected()
    m, u = matrices.mean(0), sent[0]
    parts = (u**2).sum() + ((m - u) ** 2).sum()
    return exact(parts / (m**2).sum())


@row("C.3", identity(1e-5), lambda: 0.0)
def powersgd_is_linear(effort):
    """PowerSGD gives the same result on the workers' matrices as on their mean."""
    matrices, sent, _ = projected()
    same = np.broadcast_to(matrices.mean(0), matrices.shape)
    alone, _ = powersgd_step(jnp.asarray(same, jnp.float32))
    return exact(np.abs(np.asarray(alone) - sent).max())


# --- Dion -----------------------------------------------------------------------------


@functools.partial(jax.jit, static_argnums=1)
def dion_steps(gradients, rank_fraction):
    """Return Dion's updates for gradients [steps, workers, rows, columns]."""
    tx = algorithms.dion(
        1.0, axis_name=AXIS, rank_fraction=rank_fraction, weight_decay=0.0
    )

    def worker(own):
        def step(state, gradient):
            update, state = tx.update(gradient, state)
            return state, update

        return jax.lax.scan(step, tx.init(own[0]), own)[1]

    return jax.vmap(worker, in_axes=1, axis_name=AXIS)(gradients)


@row("C.3", identity(2e-5), lambda: 0.0)
def dion_sees_the_mean_gradient(effort):
    """Dion on four matrices takes the same steps as on their mean."""
    gradients = np.random.default_rng(8).standard_normal((6, 4, 20, 12))
    same = np.broadcast_to(gradients.mean(1, keepdims=True), gradients.shape)
    found, alone = (
        np.asarray(dion_steps(jnp.asarray(g, jnp.float32), 0.25), np.float64)
        for g in (gradients, same)
    )
    return exact(np.abs(found - alone).max())


@row("C.3", identity(2e-5), lambda: 0.0, quick=False)
def dion_comes_to_the_orthonormal_factor(effort):
    """Dion's steps along a fixed matrix tend to its orthonormal factor, like Muon."""
    rng = np.random.default_rng(9)
    left, right = (np.linalg.qr(rng.standard_normal((m, 4)))[0] for m in (12, 12))
    matrix = left * [8, 4, 2, 1] @ right.T  # rank 4, a third of the full rank
    gradients = np.broadcast_to(matrix, (40, 2, *matrix.shape))
    found = dion_steps(jnp.asarray(gradients, jnp.float32), 1 / 3)
    return exact(np.abs(np.asarray(found)[0, -1] + left @ right.T).max())


@row("C.3", identity(1e-12), lambda: 28.0)
def pair_gossip_conserves_the_sum(effort):
    """Averaging 1000 random pairs of workers does not change the sum of the models."""
    graph = topologies.random_matching(8, period=1000, seed=4, pairs=1)
    x = np.arange(8.0)
    for t in itertools.islice(itertools.count(), 1000):
        x = graph.mixing_matrix(t) @ x
    return exact(x.sum())
