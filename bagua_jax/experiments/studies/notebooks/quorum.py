# %% [markdown]
# # Waiting for q of n workers
#
# *Question.* Synchronous workers wait for the slowest of n. With backup workers (Chen
# et al., 2016) an update takes the first q gradients, and the other workers start
# again. How many gradients should an update wait for, and how much faster is training
# then?
#
# *Prediction.* Let the time of a gradient be a plus b times an exponential random
# variable. If noise limits the step size, progress depends on the number of gradients
# per second, $q / (a + b (H_n - H_{n-q}))$, where $H_n$ is the n-th harmonic number.
# Waiting for one more worker is worthwhile if its extra time, $b/(n-q)$, is less than
# the time per gradient so far. For many workers the best fraction f to wait for solves
# $a/b - \ln(1 - f) = f/(1 - f)$, which depends on a/b but not on n. The advantage over
# waiting for all workers grows as $\ln n$, without bound. Workers that never wait
# deliver $n/(a + b)$ gradients per second, which is better by a constant factor.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

from bagua_jax import virtual
from bagua_jax.experiments import studies
from bagua_jax.experiments.studies.measure import average
from bagua_jax.network import ShiftedExponential
from bagua_jax.theory import asynchrony, scaling

studies.use_style()
times = ShiftedExponential(shift=0.010, scale=0.010)  # seconds
jobs, n = studies.choose((2000, 64), (400, 16))
quorums = [n // 4, n // 2, 5 * n // 8, 3 * n // 4, 7 * n // 8, n]

# %% [markdown]
# **Why.** With i workers still running, the next one finishes after b/i seconds on
# average, so the q-th message arrives after $a + b \sum_{i=n-q+1}^{n} 1/i$. Call this
# time T(q). Then q/T(q) grows with the next worker as long as
# $T(q+1) - T(q) = b/(n-q) < T(q)/q$. In the limit $H_n - H_{n-q} \to -\ln(1-f)$, which
# gives the equation for f above. At the best fraction the rate is $n (1-f)/b$,
# proportional to n; waiting for all gives $n/(a + b H_n)$.
#
# The number of gradients per second determines the speed only if noise limits the step
# size. An update with the mean of q gradients has the variance $\sigma^2/q$, so the
# learning rate can be q times as large.


# %%
def schedule(n, q, late="drop", seed=0, jobs=jobs):
    """Draw a schedule in which each update waits for q of n workers."""
    drawn = times.sample(np.random.default_rng(seed), (n, jobs))
    return virtual.quorum(drawn, q, late=late)


def rate(found):
    """Measure messages per second; estimate the error from 20 parts of the run."""
    edges = np.linspace(0.05, 1, 21) * found.time[-1]
    sizes = np.cumsum((found.worker >= 0).sum(1))
    sent = np.concatenate([[0], sizes])[found.updates_by(edges)]
    return average(np.diff(sent) / np.diff(edges))


# %% [markdown]
# **Measurement.** We first measure the gradients per second. Then we measure the time
# until a quadratic with 20 curvatures from 1 to 1/50 and noise of variance 1 per
# element reaches a loss of 0.05, with the best learning rate for each quorum.
# `theory.scaling` predicts steps and time.


# %%
h = np.geomspace(1.0, 0.02, 20)[None]
target, problem = 0.05, scaling.NoisyQuadratic(h[0], 1.0, sigma=1.0)
best = {q: problem.best_step(target, q) for q in quorums}


# %%
@jax.jit
def losses(table, rate, key):
    """Train 64 models with independent noise; return the mean loss at each report."""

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
def seconds_to_target(q, runs):
    """Measure when the mean loss of several runs reaches the target."""
    steps, rate = best[q]
    length = int(1.5 * steps) + 4
    at = np.linspace(0, 1.4, 141) * steps * times.synchronous(n, q)
    found = []
    for seed in range(runs):
        s = schedule(n, q, seed=seed, jobs=length + 1).first(length)
        table = virtual.turns(s, report=s.updates_by(at))
        found.append(losses(table, rate, jax.random.key(seed)))
    parts = np.stack(found).reshape(4, -1, len(at)).mean(1)
    return average([at[np.argmax(part <= target)] for part in parts])


# %%
rates = {q: rate(schedule(n, q)) for q in quorums}
kept = {q: rate(schedule(n, q, late="keep")).value for q in quorums}
waited = {q: seconds_to_target(q, runs=studies.choose(16, 4)) for q in quorums}
every = range(1, n + 1)
predicted = np.array([q / times.synchronous(n, q) for q in every])
seconds = [problem.best_step(target, q)[0] * times.synchronous(n, q) for q in every]
share = asynchrony.best_quorum(times.shift, times.scale)

# %%
figure, (left, right) = plt.subplots(1, 2)
left.plot(every, predicted, label="late ones begin anew")
left.plot(quorums, [rates[q].value for q in quorums], "o", color="C0")
left.plot(quorums, list(kept.values()), "o", fillstyle="none", color="C1")
left.plot([], [], "o", fillstyle="none", color="C1", label="late ones go on")
left.axhline(n / times.asynchronous, color="C2", label="nobody waits")
left.axvline(share * n, color="0.7", lw=1)
left.set(xlabel=f"messages that an update of {n} workers waits for")
left.set(ylabel="gradients a second", ylim=(0, None))
left.legend(loc="lower center")
right.plot(every, seconds)
right.errorbar(quorums, *zip(*waited.values(), strict=True), fmt="o", color="C0")
right.set(xlabel="messages that an update waits for", ylabel="seconds to the loss")
right.set(ylim=(0, 1.3 * max(seconds[quorums[0] - 1 :])))
studies.show(figure, "quorum")

# %% [markdown]
# **Limits of this result.** Late messages need not be lost: if late workers continue
# and contribute to a later update, more gradients arrive per second, some of them
# stale. Backup workers help if the times of all gradients are independent. A worker
# that is always slow is never among the first q, so data that no other worker has are
# never used (`Schedule.shares` shows this). If curvature limits the step size, more
# gradients per update help less, and a smaller quorum is best. Finally, the first q
# gradients are a fair sample only if the time of a gradient does not depend on its
# data. Long texts, for example, take more time.

# %%
Row = studies.Row
rows = []
for q in quorums:
    what = f"waiting for {q} of {n}: gradients a second"
    value, error = rates[q]
    rows.append(
        Row(what, predicted[q - 1], float(value), float(error), 0.01 * float(value))
    )
for q in quorums:
    what = f"waiting for {q} of {n}: seconds to the loss"
    value, error = waited[q]
    wanted = seconds[q - 1]
    rows.append(Row(what, wanted, float(value), float(error), 0.04 * wanted))
found = int(np.argmax(predicted)) + 1
rows.append(Row("share to wait for, many workers", share, found / n, 0, 1.5 / n))
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
assert rates[found if found in rates else quorums[-2]].value > 1.2 * rates[n].value
assert all(kept[q] > rates[q].value for q in quorums[:-1])
