# %% [markdown]
# # How many workers?
#
# *Question.* A job can use 1 to 512 workers. More workers average more gradients per
# step, but waiting and communication take longer. With how many workers does the job
# finish first?
#
# *Prediction.* The time to reach a target loss is steps(n) times the seconds per step.
# The number of steps depends on noise and curvature. On a quadratic it follows exactly
# from $E x^2 \leftarrow (1 - \gamma h)^2 E x^2 + \gamma^2 \sigma^2 / n$, for curvature
# h, noise $\sigma$, and the learning rate $\gamma$ that needs the fewest steps. If a
# gradient takes a plus b times an exponential random variable, the slowest of n workers
# takes $a + b H_n$, where $H_n$ is the harmonic number. A ring all-reduce of S bytes
# adds $2(n-1)(\alpha + S/(n \beta))$, for latency $\alpha$ and bandwidth $\beta$. The
# best number of workers minimizes steps times seconds per step, and can be computed
# before any run.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

from bagua_jax import network, virtual
from bagua_jax.experiments import studies
from bagua_jax.experiments.studies.measure import average
from bagua_jax.network import Link, Network, ShiftedExponential
from bagua_jax.theory import scaling

studies.use_style()
sizes = studies.choose([2**k for k in range(1, 10)], [4, 16, 64])
h, target, nbytes = np.geomspace(1.0, 0.02, 20)[None], 0.05, 4e6
compute = ShiftedExponential(shift=0.010, scale=0.010)  # seconds
between = Link(latency=0.5e-3, bandwidth=10 * network.GBIT)

# %% [markdown]
# The problem is a quadratic with 20 curvatures from 1 to 1/50 and noise of standard
# deviation 1 in each element of a gradient. We assume a model of 4 MB, and a network
# with 10 Gbit/s and 0.5 ms.


# %%
def exchange(n):
    """Predict the seconds of an all-reduce of n workers."""
    if n == 1:
        return 0.0
    net = Network.from_levels(n, 1, inside=between, between=between)
    return network.all_reduce(net, nbytes).seconds


problem = scaling.NoisyQuadratic(h[0], start=1.0, sigma=1.0)
best = {n: problem.best_step(target, n) for n in [1, *sizes]}


def predict(extra=exchange):
    """Predict steps and seconds for each number of workers, the best first."""
    return scaling.how_many_workers(
        lambda n: best[n][0], lambda n: compute.synchronous(n) + extra(n), best
    )


# %% [markdown]
# **Measurement.** Workers with simulated clocks (`bagua_jax.virtual`) train 64 models
# with independent noise, several times; their mean loss is recorded at fixed times.


# %%
@jax.jit
def losses(table, rate, key):
    """Train 64 models, and return their mean loss at each report time."""

    def gradient(x, own, worker, count):
        noise = jax.random.fold_in(jax.random.fold_in(key, worker), count)
        return h * x + jax.random.normal(noise, x.shape), own

    def evaluate(x):
        return 0.5 * (h * x**2).sum(1).mean()

    start, server = jnp.ones((64, 20)), optax.sgd(rate)
    return virtual.simulate(
        table, gradient, params=start, server=server, evaluate=evaluate
    ).losses


# %%
def seconds_to_target(n, runs):
    """Measure when the mean loss of several runs of n workers reaches the target."""
    steps, rate = best[n]
    length = int(1.3 * steps) + 6
    at = np.linspace(0, 1.3, 131) * steps * (compute.synchronous(n) + exchange(n))
    found = []
    for seed in range(runs):
        drawn = compute.sample(np.random.default_rng(seed), (n, length)) + exchange(n)
        s = virtual.quorum(drawn, n)
        table = virtual.turns(s, report=s.updates_by(at))
        found.append(losses(table, rate, jax.random.key(seed)))
    parts = np.stack(found).reshape(4, -1, len(at)).mean(1)
    return average(np.array([at[np.argmax(part <= target)] for part in parts]))


# %%
choices = {choice.workers: choice for choice in predict()}
measured = {n: seconds_to_target(n, runs=8) for n in sizes}
few, many = min(best), max(best)
# Fit steps(n) = s (1 + B/n) to the runs with the fewest and the most workers.
least = (many * best[many][0] - few * best[few][0]) / (many - few)
scale = few * (best[few][0] / least - 1)

# %%
figure, (left, right) = plt.subplots(1, 2)
n = np.array(sorted(best))
left.loglog(n, [best[k][0] for k in n], "o", label="exact")
curve = scaling.steps_by_noise_scale(least, scale, n)
left.loglog(n, curve, color="C1", label=f"{least:.1f} (1 + {scale:.0f}/n)")
left.set(xlabel="workers n", ylabel="steps to the loss")
left.legend()
right.loglog(n, [choices[k].seconds for k in n], label="predicted")
right.errorbar(sizes, *zip(*measured.values(), strict=True), fmt="o", color="C0")
slow = {choice.workers: choice.seconds for choice in predict(lambda n: 0.0)}
right.loglog(n, [slow[k] for k in n], color="C1", label="if exchanges took no time")
right.set(xlabel="workers n", ylabel="seconds to the loss")
right.legend()
studies.show(figure, "how_many_workers")

# %% [markdown]
# **Results.** The number of steps falls as 1/n while noise limits the learning rate,
# and stops falling once curvature limits it. Meanwhile the latency of the ring grows
# with n. The minimum is flat: half as many workers are only slightly slower, and cost
# half as much.
#
# Workers that never wait need a server, and all their messages go through its network
# port. 4 MB at 10 Gbit/s take 3.2 ms, so at most 312 gradients arrive per second,
# however many workers there are (the last row of the table). A model of asynchrony
# without this queue would predict seven times as many for 64 workers.
#
# **Limits of this result.** The prediction needs steps(n). If a loss is not quadratic,
# two runs, one with few and one with many workers, determine the approximation steps(n)
# = $s (1 + B/n)$, where s is the number of steps without noise and B is the noise
# scale. Here it matches the exact numbers within 8 %. `scaling.noise_scale` estimates B
# from the gradients of one run.

# %%
Row = studies.Row
rows = []
for k, (value, error) in measured.items():
    wanted = choices[k].seconds
    what = f"{k} workers: seconds to the loss"
    rows.append(Row(what, wanted, float(value), float(error), 0.06 * wanted))
soonest = min((k for k in choices if k in measured), key=lambda k: choices[k].seconds)
found = min(measured, key=lambda k: float(measured[k].value))
rows.append(Row("the best number of workers", soonest, found))

# %%
star = Network.from_levels(65, 1, inside=between, between=between)
drawn = compute.sample(np.random.default_rng(0), (64, 40))
trip = virtual.round_trips(star, drawn, up=nbytes, down=nbytes)
late = virtual.asynchronous(trip)
rate = (late.messages - 400) / (late.time[-1] - late.time[399])
rows.append(Row("64 asynchronous: gradients a second", 312.5, rate, 0, 1.0))
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
assert np.allclose(curve, [best[k][0] for k in n], rtol=0.1)
