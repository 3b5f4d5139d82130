# %% [markdown]
# # The bias of D-PSGD, and four algorithms without it
#
# *Question.* Workers have different data. D-PSGD (Lian et al., 2017) mixes models with
# neighbours instead of averaging gradients. To which point does it converge with a
# constant step size, and which later algorithms converge to the optimum?
#
# *Prediction.* Worker i minimizes $f_i = \tfrac h2\|x - b_i\|^2$ with step size
# $\gamma$. Let $b_\lambda$ be the component of the $b_i$ along the eigenvector of the
# mixing matrix W with eigenvalue $\lambda$. In this direction D-PSGD converges to a
# point $\gamma h b_\lambda/(1 - \lambda + \gamma h)$ away from the optimum. If it mixes
# after the step, the numerator and $\gamma h$ are multiplied by $\lambda$. This error
# grows with the heterogeneity $\zeta$, and more steps do not remove it. Exact diffusion
# (Yuan et al., 2019), D2 (Tang et al., 2018), gradient tracking (Di Lorenzo and
# Scutari, 2016) and RelaySGD (Vogels et al., 2021) have no bias. They differ in how
# much noise remains: see the right panel at $\zeta = 0$.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax
from sklearn.datasets import load_diabetes

from bagua_jax import algorithms, theory, topologies
from bagua_jax.experiments import studies
from bagua_jax.experiments.studies.measure import AXIS, average, simulate, with_sgd

studies.use_style()
n, steps, replicas = studies.choose((16, 500, 24), (8, 160, 8))
gamma, d = 0.2, 8
zetas = np.array(studies.choose((0.0, 1.0, 2.0, 4.0), (0.0, 4.0)))

# %% [markdown]
# **Algorithms.** All use a ring with weights 1/3, with two exceptions: D2 needs
# eigenvalues above -1/3, so its matrix has 1/2 on the diagonal, and RelaySGD needs a
# tree.

# %%
lazy = topologies.ring(n, self_weight=0.5)
cases = {  # name: (algorithm, options)
    "D-PSGD, mixing first": ("decentralized", {}),
    "D-PSGD, adapting first": ("decentralized", {"combine": "after"}),
    "exact diffusion": ("exact_diffusion", {}),
    "D2": ("d2", {"topology": lazy}),
    "gradient tracking": ("gradient_tracking", {}),
    "RelaySGD": ("relay_sgd", {"topology": topologies.binary_tree(n)}),
}
problems = [theory.quadratic(n, [1.0] * d, zeta=z, sigma=1.0, seed=1) for z in zetas]
exact = problems[-1]._replace(sigma=0.0)

# %% [markdown]
# **Prediction** by `theory.trajectory` and `theory.predict`. RelaySGD has no closed
# form, so its matrices are read off its code.


# %%
def predict(name):
    """Return the steady-state error for each zeta, and the path without noise."""
    algorithm, options = cases[name]
    given = {"learning_rate": gamma}
    floors = [theory.predict(algorithm, p, options, **given).floor for p in problems]
    path = theory.trajectory(algorithm, exact, options, steps=steps, start=1.0, **given)
    return np.array(floors), path.total


# %% [markdown]
# **Measurement.** Each algorithm is one compiled program. Replica 0 has exact
# gradients; the others have noise of variance 1 and different heterogeneities.


# %%
def factory(name):
    """Combine an algorithm with SGD, in the order that the algorithm needs."""
    algorithm, options = cases[name]
    entry = algorithms.REGISTRY[algorithm]
    if entry.is_optimizer:
        return lambda: entry.factory(gamma, axis_name=AXIS, **options)
    transform = entry.factory(axis_name=AXIS, **options)
    return lambda: optax.chain(optax.sgd(gamma), transform)


# %%
def measure(name):
    """Return the path without noise, and estimates of the steady-state errors."""
    targets = np.repeat([p.target for p in problems], replicas, axis=0)
    x = simulate(
        factory(name),
        steps=steps,
        start=np.ones((n, d)),
        replicas=len(targets) + 1,
        target=np.concatenate([exact.target[None], targets]),
        seed=2,
        sigma=np.arange(len(targets) + 1) > 0,
    )
    error = (x.astype(np.float64) ** 2).sum(-1).mean(-1)
    rest = error[1:, steps // 2 :].mean(1).reshape(len(zetas), replicas)
    return error[0], average(rest.T)


# %%
predicted = {name: predict(name) for name in cases}
measured = {name: measure(name) for name in cases}

# %%
figure, (left, right) = plt.subplots(1, 2)
seen = np.arange(0, min(steps, 150) + 1, 6)
for name in cases:
    floors, path = predicted[name]
    found, (mean, error) = measured[name]
    (line,) = right.plot(zetas**2, floors, label=name)
    right.errorbar(zetas**2, mean, error, fmt="o", color=line.get_color())
    left.semilogy(path[: seen[-1] + 1], color=line.get_color(), label=name)
    left.semilogy(seen, found[seen], "o", color=line.get_color())

# %%
left.set(xlabel="steps", ylabel="mean squared distance to the optimum", ylim=(1e-9, 30))
left.set_title(
    f"exact gradients, $\\zeta$ = {zetas[-1]:g}: lines predicted, dots measured"
)
right.set(xlabel=r"$\zeta^2$, heterogeneity", ylabel="the same, at rest with noise")
right.set_title("at rest, ± 1 s.e.")
for axes in (left, right):
    studies.label_ends(axes, width=0.45)
studies.show(figure, "heterogeneity")

# %% [markdown]
# **Real data and minibatches.** Local steps have a bias too, and SCAFFOLD (Karimireddy
# et al., 2020) removes it. Does that help if batches are small? We sort the patients of
# the diabetes table (Efron et al., 2004) by their label, and split them among the
# workers. The model is ridge regression, and a round has four local steps.

# %%
workers, width = studies.choose((8, 10), (2, 3))
batch_sizes = studies.choose((1, 2, 8, 32), (2,))
features, labels = ((a - a.mean(0)) / a.std(0) for a in load_diabetes(return_X_y=True))
order = np.argsort(labels, kind="stable")[:440].reshape(workers, -1)
data = features[order, :width], labels[order]
names = studies.choose({"FedAvg": "local_sgd"}, {}) | {"SCAFFOLD": "scaffold"}
methods = {label: with_sgd(name, local_steps=4) for label, name in names.items()}


def ridge(x, batch):
    """Return the loss on a batch of rows."""
    return jnp.mean((batch[0] @ x - batch[1]) ** 2) / 2 + 0.1 * x @ x


# %%
def measure_floor(make, problem):
    """Estimate the squared distance after a round, once the start is forgotten."""
    x = simulate(make, problem=problem, steps=2000, replicas=32, knobs=(0.03,))
    return average(((x[:, 800::4] - problem.optimum) ** 2).sum(3).mean((1, 2)))


# %% [markdown]
# **Measuring the stability limit.** Just above the limit, the mean square grows through
# rare sequences of rows, which a plain simulation misses. So we train a population of
# runs, and after each step copy the runs in proportion to their squared size. With
# labels of 0 the step is linear, so each copy can be scaled to size 1. The learning
# rate falls while the population grows, and rises while it shrinks.


# %%
def resample(runs, key):
    """Return copies of the runs with size 1, and the mean squared size before."""
    floats = [a for a in jax.tree.leaves(runs) if a.ndim == 3]
    sizes = sum((a**2).sum((1, 2)) for a in floats)
    kept = jax.random.choice(key, len(sizes), sizes.shape, p=sizes / sizes.sum())
    scale = sizes[kept, None, None] ** -0.5
    copies = jax.tree.map(lambda a: scale * a[kept] if a.ndim == 3 else a, runs)
    return copies, sizes.mean()


# %%
def advance(tx, runs, key, batch_size):
    """Take one step in all runs [run, worker, ...]."""

    def worker(x, state, drawn):
        batch = jnp.asarray(data[0])[jax.lax.axis_index(AXIS), drawn], 0.0
        updates, state = tx.update(jax.grad(ridge)(x, batch), state, x)
        return x + updates, state

    shape = (len(runs[0]), workers, batch_size)
    drawn = jax.random.randint(key, shape, 0, order.shape[1])
    return jax.vmap(jax.vmap(worker, axis_name=AXIS))(*runs, drawn)


# %%
def measure_limit(make, batch_size):
    """Return the learning rate at which the mean square neither grows nor shrinks."""

    def step(carry, keys):
        runs, learning_rate = carry
        runs = advance(make(learning_rate), runs, keys[0], batch_size)
        runs, growth = resample(runs, keys[1])
        return (runs, learning_rate * growth**-0.01), learning_rate

    x = jnp.ones((4096 // batch_size, workers, width))
    runs = x, jax.vmap(jax.vmap(make(1.0).init))(x)
    keys = jax.random.split(jax.random.key(0), (600, 2))
    return float(jax.lax.scan(step, (runs, 1.0), keys)[1][300:].mean())


# %%
on_data = {label: ([], []) for label in methods}  # rows of floors, and of limits
for batch_size in batch_sizes:
    problem = theory.from_loss(ridge, np.zeros(width), data, batch_size)
    for label, make in methods.items():
        prediction = theory.predict(make, problem, learning_rate=0.03)
        floor = prediction.floor, *measure_floor(make, problem)
        limit = prediction.largest_learning_rate, measure_limit(make, batch_size)
        case = f"{label}, batch size {batch_size}"
        floors, limits = on_data[label]
        floors.append(studies.Row(f"{case}: floor", *floor))
        limits.append(studies.Row(f"{case}: limit", *limit, rounding=0.05 * limit[0]))

# %%
figure, (left, right) = plt.subplots(1, 2)
left.set(yscale="log", ylabel="mean squared distance to the optimum")
left.set_title("floor at learning rate 0.03: lines predicted, dots measured")
right.set(ylabel="largest learning rate", title="stability limit in mean square")
for k, axes in enumerate((left, right)):
    for label, results in on_data.items():
        _, exact_values, values, errors, _ = zip(*results[k], strict=True)
        (line,) = axes.semilogx(batch_sizes, exact_values, label=label)
        axes.errorbar(batch_sizes, values, errors, fmt="o", color=line.get_color())
    axes.set(xlabel="batch size", xticks=batch_sizes, xticklabels=batch_sizes)
    axes.set_xticks([], minor=True)
    axes.legend()
studies.show(figure, "minibatches")

# %% [markdown]
# **The claim.** The steady-state errors are as predicted. The error of D-PSGD grows
# linearly in $\zeta^2$; those of the other algorithms do not depend on it, and without
# noise they reach the optimum. On the table, larger batches lower SCAFFOLD's floor,
# while FedAvg's nears its bias. Small batches lower the stability limit of both.

# %%
rows = [
    studies.Row(
        f"{name}, n = {n}: error at rest, zeta^2 = {zetas[k] ** 2:g}",
        predicted[name][0][k],
        measured[name][1].value[k],
        measured[name][1].error[k],
    )
    for name in cases
    for k in (0, len(zetas) - 1)
]
rows += [row for floors, limits in on_data.values() for row in floors + limits]
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
for name, (floors, path) in predicted.items():
    found = measured[name][0]
    assert np.allclose(found, path, rtol=1e-3, atol=1e-9), name  # float32 rounding
    if name.startswith("D-PSGD"):
        assert np.isclose(found[-1], path[-1], rtol=1e-3) and found[-1] > 0.01
        assert floors[-1] > 2 * floors[0]
    else:
        assert found[-1] < 1e-4 * found[0] and np.isclose(
            floors[-1], floors[0], rtol=1e-9
        ), name
