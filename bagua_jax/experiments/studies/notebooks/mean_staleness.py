# %% [markdown]
# # Mean staleness does not decide whether asynchronous training is stable
#
# *Question.* If n workers never wait, gradients are n - 1 updates old on average,
# however long their jobs take. Many systems report this number. Is it enough to choose
# a step size?
#
# *Prediction.* No. Let the time of a job (one gradient) be a plus b times an
# exponential random variable, with a + b = 1. Let $\gamma$ be the step size and h the
# curvature. If a = 0, steps are stable in mean square up to
# $\gamma h \approx \sqrt{2/n}$. If a > 0, the limit falls as 1/n:
# $\gamma h = \tfrac1n\, \omega \sqrt{1 + b^2 \omega^2}$ where $\omega$ solves
# $a \omega + \arctan(b \omega) = \pi/2$. With 16 workers and $\gamma h = 0.2$, training
# converges if job times are exponential. It diverges if they have the same mean but
# half of it is constant, although such times vary *less*.

# %%
import dataclasses

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

from bagua_jax import virtual
from bagua_jax.experiments import studies
from bagua_jax.experiments.studies.measure import average
from bagua_jax.network import ShiftedExponential
from bagua_jax.theory import asynchrony

studies.use_style()
replicas, sizes = studies.choose((300, (16, 64)), (40, (16,)))
kinds = {"all exponential": 0.0, "half constant": 0.5, "nine tenths constant": 0.9}

# %% [markdown]
# **Why the mean is n - 1.** After a worker reads the model and before its gradient is
# applied, other workers' messages arrive. Each other worker always has one message in
# progress, so over a long run each message arrives during exactly one job of every
# other worker. That makes n - 1 messages per job.
#
# **Why the mean does not decide stability.** Let the unit of time be the mean job
# duration, and let f be the density of job durations. The mean model follows past
# gradients, $x' = -n \gamma h \int f(s)\, x(t - s)\, ds$. If f is exponential, the
# integral y follows $y' = x - y$. With $x' = -n \gamma h\, y$ this is a damped
# oscillator, whose energy $x^2 + n \gamma h\, y^2$ shrinks by a factor of e per unit of
# time for any step size.

# %% [markdown]
# The stability limit then comes from randomness. In a unit of time n messages arrive,
# and each moves x along the gradient of a random old model. This adds
# $n (\gamma h)^2 E x_i^2$ to the energy, where $x_i$ is the old model of worker i.
# While x oscillates, $E x_i^2$ is half the energy, so gain and loss are equal at
# $n (\gamma h)^2 = 2$.
#
# If job times have a constant part, all gradients that were started at the same moment
# arrive together, with the sign that x had at that moment. Let $\hat f$ be the Laplace
# transform of f. A root of $\lambda = -n \gamma h \hat f(\lambda)$ then crosses the
# imaginary axis at a step size of order 1/n, without any randomness.


# %%
def schedules(shift, n, jobs, replicas):
    """Draw runs of n workers; each worker starts at a random point of its first job."""
    times = ShiftedExponential(shift, 1 - shift)
    for seed in range(replicas):
        rng = np.random.default_rng(seed)
        drawn = times.sample(rng, (n, 2 * jobs + 20))
        if shift:  # not needed for exponential times, which are memoryless
            drawn[:, 0] *= rng.uniform(0.01, 1, n)
        yield virtual.asynchronous(drawn).first(n * jobs)


# %% [markdown]
# **Measurement.** We run `virtual.simulate` on a model whose elements have different
# curvatures, so that one run tests many step sizes.


# %%
@jax.jit
def train(table, steps):
    """Run SGD with step size 1 on the curvatures `steps`; return the recorded x."""

    def gradient(x, own, worker, count):
        return steps * x, own

    start, server = jnp.ones(len(steps)), optax.sgd(1.0)
    found = virtual.simulate(
        table, gradient, params=start, server=server, evaluate=lambda x: x
    )
    return found.losses


# %%
def energies(shift, n, steps, jobs=12, replicas=replicas):
    """Return x^2 after 0 to `jobs` jobs per worker, [replicas, jobs + 1, steps]."""
    paths = []
    for schedule in schedules(shift, n, jobs, replicas):
        table = virtual.turns(schedule, report=n * np.arange(jobs + 1), most=1)
        table = dataclasses.replace(table, slots=n + 1)  # same shape: compiles once
        paths.append(train(table, jnp.asarray(steps, jnp.float32)))
    return np.stack(paths).astype(np.float64) ** 2


# %%
def limit(shift, n, predicted, groups=6):
    """Measure the step size at which typical runs neither shrink nor grow."""
    steps, jobs = predicted * np.linspace(0.7, 1.5, 9), 24
    path = energies(shift, n, steps, jobs, replicas=groups * 10)
    late = path[:, 1 + jobs // 3 :].reshape(len(path), 2, -1, len(steps)).mean(2)
    growth = np.log(late[:, 1] / late[:, 0]).reshape(groups, 10, -1).mean(1)
    return average([np.interp(0, own, steps) for own in growth])


# %%
paths = {
    name: energies(shift, n=16, steps=[0.2], jobs=60, replicas=40)[..., 0]
    for name, shift in kinds.items()
}
n = np.geomspace(4, 1024, 25)
limits = {
    "all exponential": [asynchrony.Arrivals(k, 0.0).largest_step() for k in n],
    "half constant": asynchrony.largest_step_in_mean(n, 0.5, 0.5),
    "nine tenths constant": asynchrony.largest_step_in_mean(n, 0.9, 0.1),
}
measured = {
    (name, k): limit(shift, k, float(np.interp(k, n, limits[name])))
    for name, shift in kinds.items()
    for k in sizes
}

# %%
figure, (left, right) = plt.subplots(1, 2)
for name, path in paths.items():
    (line,) = left.semilogy(np.median(path, 0), label=name)
    right.loglog(n, limits[name], color=line.get_color(), label=name)
    found = [measured[name, k].value for k in sizes]
    right.plot(sizes, found, "o", color=line.get_color())
left.set(xlim=(0, 60), ylim=(1e-12, 1e12), xlabel="mean durations of a job")
left.set(ylabel="median of $x^2$", title=r"16 workers, $\gamma h = 0.2$, staleness 15")
right.axhline(0.2, color="0.7", lw=1)
right.set(xlabel="workers n", ylabel=r"largest $\gamma h$", title="limits of stability")
studies.label_ends(left, width=0.45)
studies.label_ends(right, width=0.45)
studies.show(figure, "mean_staleness")

# %% [markdown]
# **Limits of this result.** Exponential times are the most irregular of the three
# distributions, and the most stable, because irregular arrivals break the feedback
# loop. Real times have a constant part, so the step size must fall as 1/n. If curvature
# limits the step size, n workers make no more progress per second than one. For
# exponential times the line in the figure is the stability limit of $E x^2$, which rare
# runs dominate; a typical run (dots) diverges at a step size about a quarter larger.
# The limits with a constant part are those of the mean model for large n, and are
# accurate to a few per cent at n = 16. Workers that start together with nearly equal
# times stay synchronous; this analysis does not cover them.


# %%
def row(what, predicted, samples, rounding):
    """Compare a prediction with the mean of independent runs."""
    value, error = average(np.array(samples))
    return studies.Row(what, predicted, float(value), float(error), rounding)


rows = []
for name, shift in kinds.items():
    runs = schedules(shift, 16, 60, 40)
    late = [s.staleness[320:].mean() for s in runs]
    rows.append(row(f"{name}: mean staleness", 15, late, 0.05))

# %%
exact = asynchrony.Arrivals(16, 0.2).energies(48)
found = energies(0.0, 16, [0.2], jobs=3)[..., 0]
for jobs in (1, 2, 3):
    what = f"all exponential, 0.2: mean of $x^2$ after {16 * jobs} messages"
    rows.append(row(what, exact[16 * jobs], found[:, jobs], 1e-4))
for (name, k), (value, error) in measured.items():
    if kinds[name]:
        what, wanted = f"{name}, n = {k}: largest step", np.interp(k, n, limits[name])
        rows.append(studies.Row(what, wanted, value, error, 0.05 * wanted))
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
converges, half, most = (path[:, -1] for path in paths.values())
assert np.median(converges) < 1e-6 and np.median(half) > 1e6 < np.median(most)
assert np.isclose(limits["all exponential"][-1], np.sqrt(2 / 1024), rtol=0.02)
