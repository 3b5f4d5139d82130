# %% [markdown]
# # Error feedback reduces noise, not the number of steps
#
# *Question.* A worker sends only part of its gradient. It can scale this part, so that
# it is right on average, or add the unsent rest to the next gradient (error feedback).
# Which is better?
#
# *Prediction.* One worker minimizes $\tfrac h2 x^2$ with step size $\gamma$, and keeps
# each element with probability q. Unbiased compression sends x/q: $E x^2$ changes by
# the factor $(1-\gamma h)^2 + (\gamma h)^2\omega$ per step, $\omega = 1/q - 1$. The
# best factor is $1 - q$, and steps are stable for $\gamma h < 2q$. Noise of variance
# $\sigma^2$ gives the steady-state error $\gamma\sigma^2/(h(2q - \gamma h))$. Error
# feedback (Seide et al., 2014; Stich et al., 2018) converges more slowly, with the best
# factor $\sqrt{1 - q}$, and is stable only for $\gamma h < 2q/(2 - q)$. But its
# steady-state error is $\gamma\sigma^2/(h(2 - \gamma h(2-q)/q))$. For small steps this
# is 1/q times smaller, and as small as that of SGD without compression. Biased
# compressors need error feedback. Without it, top-1 diverges on the example of
# Beznosikov et al. (*On biased compression*, 2020): the distance to the optimum grows
# by the factor $1 + \tfrac{11}{6}\gamma$ per step.

# %%
import functools

import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

from bagua_jax import algorithms, compressors, theory
from bagua_jax.experiments import studies
from bagua_jax.experiments.studies.measure import (
    AXIS,
    average,
    mean_square_rate,
    simulate,
)
from bagua_jax.experiments.studies.predictions.channels import bernoulli
from bagua_jax.theory import modes, moments, problems
from bagua_jax.theory.compression import Message

# %%
studies.use_style()
q, d = 0.25, 32
unbiased, contractive = bernoulli(q), bernoulli(q, scaled=False)
sent = {False: Message(1.0, 1 / q - 1), True: Message(q, q * (1 - q))}

# %% [markdown]
# **Prediction** from the second moments of the two linear random recursions.


# %%
def model(step, feedback):
    """Second moments of one worker's compressed gradients, at curvature 1."""
    system = modes.compressed_mean(
        1, 1.0, step, error_feedback=feedback, message=sent[feedback]
    )
    return moments.ModeMoments(system)


def floor(step, feedback):
    """Return the steady-state variance for noise of variance 1; nan if unstable."""
    found = model(step, feedback)
    return found.steady(np.zeros(1), 1.0).total if found.stable else np.nan


# %%
kinds = {"unbiased": False, "error feedback": True}
edge = {"unbiased": 2 * q, "error feedback": 2 * q / (2 - q)}
best = {"unbiased": 1 - q, "error feedback": np.sqrt(1 - q)}
grid = np.linspace(0.005, 0.6, studies.choose(120, 18))
predicted = {k: np.array([model(g, f).rate for g in grid]) for k, f in kinds.items()}
floors = {k: np.array([floor(g, f) for g in grid]) for k, f in kinds.items()}

# %% [markdown]
# **Measurement** of `compressed_mean`. Long runs give the steady-state error.
# `measure.mean_square_rate` measures the growth factors of the second moments. It uses
# population Monte Carlo, because a plain mean of squares misses the rare events that
# dominate the second moments.


# %%
@functools.cache
def make(feedback):
    """Return the transform as a function of the learning rate."""
    tx = algorithms.compressed_mean(
        contractive if feedback else unbiased,
        axis_name=AXIS,
        plan="all_gather",
        error_feedback="worker" if feedback else "none",
    )
    return lambda step: optax.chain(tx, optax.sgd(step))


coarse = np.linspace(0.05, 0.55, studies.choose(11, 3))
effort = {"steps": 120, "burn": 60} | studies.choose({}, {"replicas": 32})
rates = {
    k: mean_square_rate(make(f), n=1, knobs=(coarse,), d=d, **effort)
    for k, f in kinds.items()
}

# %%
small = np.array(studies.choose((0.02, 0.05, 0.1, 0.15, 0.2), (0.1,)))
replicas, steps = studies.choose((32, 1500), (32, 300))
left_over = {}
for name, feedback in kinds.items():
    x = simulate(
        make(feedback),
        steps=steps,
        start=np.zeros((1, d)),
        sigma=1.0,
        knobs=(np.repeat(small, replicas),),
        replicas=len(small) * replicas,
        seed=3,
    )[:, steps // 3 :, 0].astype(np.float64)
    left_over[name] = average((x**2).mean((1, 2)).reshape(-1, replicas).T)

# %%
figure, (left, right) = plt.subplots(1, 2)
near = grid <= 0.28
for name in kinds:
    (line,) = left.plot(grid, predicted[name], label=name)
    look = {"fmt": "o", "color": line.get_color()}
    left.errorbar(coarse, rates[name].value, rates[name].error, **look)
    right.loglog(grid[near], floors[name][near], label=name)
    right.errorbar(small, left_over[name].value, left_over[name].error, **look)
    left.plot(
        edge[name], 1, "s", color=line.get_color(), fillstyle="none", markersize=8
    )
right.plot(grid[near], grid[near] / (2 - grid[near]), "k:", label="SGD, uncompressed")

# %%
left.set(xlabel=r"$\gamma h$", ylabel="factor of $E x^2$ a step", ylim=(0.7, 1.3))
left.set_title(f"no noise, q = {q:g}: feedback is slower; squares: closed form")
right.set(xlabel=r"$\gamma h$", ylabel=r"$E x^2$ that noise leaves", ylim=(2e-3, 4))
right.set_title("noise: at small steps feedback costs nothing")
for axes in (left, right):
    studies.label_ends(axes, width=0.4)
studies.show(figure, "error_feedback")

# %% [markdown]
# **A biased compressor.** Three workers have
# $f_i = \langle a_i, x\rangle^2 + \tfrac14\|x\|^2$, start at (1, 1, 1), and compress
# with top-1. `compressed_mean` rejects this compressor without error feedback unless
# `unsafe=True`.

# %%
a = np.array([[-3, 2, 2], [2, -3, 2], [2, 2, -3]], np.float32)


def beznosikov(x, a, target, noise):
    """Gradient of <a, x>^2 + |x|^2/4 at one worker."""
    del target, noise
    return 2 * jnp.dot(a, x) * a + x / 2


def top1(feedback):
    """Send the largest of three elements, with or without error feedback."""
    memory = {} if feedback else {"error_feedback": "none", "unsafe": True}
    tx = algorithms.compressed_mean(
        compressors.topk(1 / 3), axis_name=AXIS, plan="all_gather", **memory
    )
    return lambda: optax.chain(tx, optax.sgd(0.01))


# %%
given = {"steps": 600, "start": np.ones((3, 3)), "curvature": a}
given["gradient"] = beznosikov
without = simulate(top1(False), **given)[0, :, 0].astype(np.float64)
with_memory = simulate(top1(True), **given)[0, :, 0].astype(np.float64)
growth = float((without[100, 0] / without[0, 0]) ** 0.01)
last = float(np.linalg.norm(with_memory[-1]))

# %% [markdown]
# **Worst cases.** EF21 and DIANA compress the difference from a learned gradient. Their
# theorems hold for all smooth, strongly convex losses and all compressors of a class.
# `theory.worst_case` proves such rates from the code; it needs the extra `proofs`. Here
# two workers have L = 1 and $\mu$ = 0.1, and send a quarter of the elements. The
# theorems' constants are those of `theory.rates`, which marks them as unconfirmed.

# %%
n, mu, bounds = 2, 0.1, theory.rates
classes = {"ef21": {"delta": q}, "diana": {"omega": 1 / q - 1}}
codecs = {"ef21": compressors.topk(q), "diana": compressors.randk(q, mask="private")}
tried = np.array(studies.choose(np.arange(1, 17) * 0.03, [0.09]))
ends = (
    bounds.ef21_learning_rate(q, 1, 1, mu),
    bounds.diana_learning_rate(1, 1 / q - 1, n),
)
theorems = {
    "ef21": [(g, bounds.ef21_rate(g, mu).value) for g in (0, ends[0].value)],
    "diana": [(g, bounds.diana_rate(g, mu, q).value) for g in (0, ends[1].value)],
}

# %%
losses = {"workers": n, "smoothness": 1, "strong_convexity": mu, "learning_rate": tried}
try:
    proved = {k: theory.worst_case(k, **losses, **c).rate for k, c in classes.items()}
except ImportError as missing:
    print(missing)
    proved = dict.fromkeys(classes, np.inf * tried)


# %%
def log_cosh(x, h, target, noise):
    """Gradient of a loss whose curvature moves between mu and h."""
    return mu * (x - target) + (h - mu) * jnp.tanh(x - target)


targets = np.outer([1, -1], np.linspace(2, 0, d))  # by symmetry, the optimum is 0
given = {"start": np.full((n, d), 3.0), "target": targets, "gradient": log_cosh}
given |= {"curvature": np.linspace(mu, 1, d), "knobs": (tried,), "replicas": len(tried)}
measured = {}
for name, codec in codecs.items():
    tx = getattr(algorithms, name)(codec, axis_name=AXIS)
    x = simulate(lambda g, tx=tx: optax.chain(tx, optax.sgd(g)), steps=200, **given)
    squares = (x[:, [100, 200], 0].astype(np.float64) ** 2).sum(2)
    measured[name] = (squares[:, 1] / squares[:, 0]) ** 0.01

# %%
figure, panels = plt.subplots(1, 2, sharey=True)
titles = r"EF21, $\delta$ = 1/4; run: top-k", r"DIANA, $\omega$ = 3; run: rand-k"
for axes, name, title in zip(panels, classes, titles, strict=True):
    axes.plot(*zip(*theorems[name], strict=True), "--", label="the paper's theorem")
    axes.plot(tried, proved[name], label="proved from the code")
    axes.plot(tried, measured[name], "o", label="measured on one problem")
    axes.set(xlabel="learning rate", title=title)
panels[0].set_ylabel("factor of the squared distance per step")
panels[0].legend()
studies.show(figure, "worst_case")

# %% [markdown]
# **Many workers.** Independent errors average out, so more workers allow a larger
# learning rate. DIANA treats its workers alike, so a proof for 1,000 takes seconds.
# For each number, we raise the theorem's learning rate while the proved rate improves.

# %%
counts = studies.choose([1, 4, 16, 64, 256, 1024], [64])
hard = {"smoothness": 1, "strong_convexity": 0.01, "omega": 9, "params": np.zeros(d)}
safe = [bounds.diana_learning_rate(1, 9, k).value for k in counts]
promised = np.array([bounds.diana_rate(g, 0.01, 1 / 10).value for g in safe])


def best_proved(workers, step):
    """Return DIANA's best proved rate, by a bisection of the learning rate."""
    fastest = np.inf
    for factor in 3 ** (0.5 ** np.array(studies.choose(range(7), [2]))):
        larger = factor * step
        rate = theory.worst_case(
            "diana", workers=workers, learning_rate=larger, **hard
        ).rate
        if rate < fastest:
            fastest, step = rate, larger
    return fastest


# %%
try:
    fastest = np.array(list(map(best_proved, counts, safe)))
except ImportError:
    fastest = np.nan * promised
figure, axes = plt.subplots()
axes.loglog(counts, 1 - promised, "--", label="the paper's theorem")
axes.loglog(counts, 1 - fastest, "o-", label="best rate proved from the code")
axes.axhline(1 - (99 / 101) ** 2, color="gray", ls=":", label="without compression")
axes.set(xlabel="workers", ylabel="1 - rate (higher is faster)")
axes.set_title(r"DIANA, $\omega$ = 9, L / $\mu$ = 100")
axes.legend()
studies.show(figure, "worst_case_workers")

# %% [markdown]
# **Try it.** How much can a worker leave out, with and without error feedback?


# %%
def paths(ratio, error_feedback):
    """Draw the expected squared distance to the optimum, from theory alone."""
    problem = problems.quadratic(8, np.ones(16), zeta=1.0, sigma=0.1)
    codec = compressors.randk(ratio, scaled=error_feedback == "none")
    options = {"compressor": codec, "error_feedback": error_feedback}
    path = theory.trajectory(
        "compressed_mean", problem, options, learning_rate=0.1, steps=80, start=3.0
    )
    plt.figure(figsize=(6, 3))
    plt.semilogy([t for t, _ in path], [energy.total for _, energy in path])
    plt.gca().set(xlabel="steps", ylabel="squared distance to the optimum")


studies.explore(paths, ratio=(0.125, 0.25, 0.5, 1.0), error_feedback=("none", "worker"))

# %% [markdown]
# **The claim.** The growth factors and steady-state errors are as predicted. Top-1
# diverges without error feedback, and converges with it. No run of EF21 or DIANA is
# slower than its proved rate, and for each number of workers DIANA's best proved rate
# is faster than its theorem.

# %%
Row = studies.Row
rows = [
    Row(
        f"{k}: factor at gamma h = {coarse[i]:.2f}",
        model(coarse[i], f).rate,
        rates[k].value[i],
        rates[k].error[i],
        1e-5,
    )
    for k, f in kinds.items()
    for i in range(0, len(coarse), studies.choose(5, 1))
]

# %%
rows += [
    Row(
        f"{k}: noise floor at gamma h = {small[i]:g}",
        floor(small[i], f),
        left_over[k].value[i],
        left_over[k].error[i],
    )
    for k, f in kinds.items()
    for i in {0, len(small) - 1}
]
rows.append(Row("top-1 without feedback: factor", 1 + 0.11 / 6, growth, 0, 1e-5))
rows.append(Row("top-1 with feedback: distance after 600 steps", 0.0, last, 0, 1e-2))
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
for name, feedback in kinds.items():  # the recursions must match the closed forms
    tuned = {"unbiased": q, "error feedback": (1 - np.sqrt(1 - q)) ** 2 / q}[name]
    assert np.isclose(model(tuned, feedback).rate, best[name], atol=1e-6)
    assert model(0.999 * edge[name], feedback).stable
    assert not model(1.001 * edge[name], feedback).stable
assert all((measured[k] <= proved[k] + 1e-3).all() for k in classes)
assert not (fastest >= promised).any()
assert best["unbiased"] < best["error feedback"]
assert np.allclose(floor(1e-3, True) / 5e-4, 1, atol=0.01)
assert np.allclose(floor(1e-3, False) * q / 5e-4, 1, atol=0.01)
