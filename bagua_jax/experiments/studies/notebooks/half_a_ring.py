# %% [markdown]
# # BAGUA's rotating pairs mix no better than a ring of half the size
#
# *Question.* `shift_one` is BAGUA's decentralized algorithm with one peer per step.
# Every worker averages with a partner from the other half, and the partner changes at
# every step. How fast do workers agree?
#
# *Prediction.* After the first step the distance to the mean shrinks by $\cos(2\pi/n)$
# per step in the worst case. This is exactly the speed of a *directed* ring of n/2
# workers that average with their predecessor. Two steps, with two messages, equal one
# step of the undirected ring of n/2 workers with weights 1/4, 1/2, 1/4. The one-peer
# exponential graph (Ying et al., *Exponential graph is provably efficient*, 2021) sends
# the same amount, and reaches the exact mean after $\log_2 n$ steps if n is a power of
# two.

# %%
import matplotlib.pyplot as plt
import numpy as np

from bagua_jax import topologies
from bagua_jax.algorithms import decentralized
from bagua_jax.experiments import studies
from bagua_jax.experiments.studies.measure import AXIS, average, simulate
from bagua_jax.theory import mixing

studies.use_style()
sizes = studies.choose((4, 8, 16, 32, 64), (4, 8))
n, steps = studies.choose((32, 160), (8, 16))

# %% [markdown]
# **Why.** Let h = n/2. At step s worker r < h meets worker $h + ((s + r) \bmod h)$, and
# both take the mean. After step 0 the pair (r, h + r) has one value, $c_r$. At step 1
# worker r, with $c_r$, meets the worker h + r + 1, with $c_{r+1}$. Both then have
# $c'_r = (c_r + c_{r+1})/2$, and again one worker of each half has each value. Later
# steps only renumber the second half, so $c' = \tfrac12 (I + S) c$ at every step, with
# the cyclic shift S of h numbers. $\tfrac12 (I + S)$ is normal with eigenvalues
# $\tfrac12 (1 + e^{2\pi i k/h})$ of modulus $\cos(\pi k/h)$; the largest one below 1 is
# $\cos(\pi/h) = \cos(2\pi/n)$. The squared moduli are
# $\cos^2(\pi k/h) = \tfrac12 + \tfrac12 \cos(2\pi k/h)$, the eigenvalues of the ring
# with weights 1/4, 1/2, 1/4. For independent models of variance 1, the fraction of the
# energy (the squared distance to the mean) that is left after t steps is therefore
# $\tfrac1{n-1} \sum_{k=1}^{h-1} \cos^{2(t-1)}(\pi k/h)$. The one-peer exponential graph
# multiplies $\tfrac12 (I + S^{2^j})$ for j = 0, 1, ..., $\log_2 n - 1$, whose product
# is $\tfrac1n \sum_i S^i$, the exact mean.


# %%
def energy_left(n, times):
    """Return the energy of independent models after 1, 2, ... steps of shift_one."""
    moduli = np.cos(2 * np.pi * np.arange(1, n // 2) / n)
    return np.array([(moduli ** (2 * t - 2)).sum() / (n - 1) for t in times])


def multiplied(graph, steps):
    """Compute the energy left after each step by multiplying the mixing matrices."""
    product, path = np.eye(graph.n), []
    for step in range(steps + 1):
        path.append(((product - 1 / graph.n) ** 2).sum() / (graph.n - 1))
        product = graph.mixing_matrix(step) @ product
    return np.array(path)


# %% [markdown]
# **Measurement.** We run `decentralized` without gradients, in float32. We start with
# the slowest mode, $c_r = \cos(2\pi r/h)$ on both halves, whose distance to the mean
# shrinks by exactly $\cos(2\pi/n)$ per step.


# %%
def gossip(graph):
    """Make the algorithm; simulate takes a function of no arguments."""
    return lambda: decentralized(axis_name=AXIS, topology=graph)


def distance(x):
    """Return the distance of the models from their mean, [replicas, steps + 1]."""
    x = np.asarray(x, np.float64)
    return np.sqrt(((x - x.mean(2, keepdims=True)) ** 2).sum((2, 3)))


# %%
def slowest_factor(n, steps=24):
    """Measure the factor by which the slowest mode shrinks per step."""
    wave = np.cos(4 * np.pi * np.arange(n) / n)[:, None]
    path = simulate(
        gossip(topologies.shift_one(n)), steps=steps, start=wave, curvature=0.0
    )
    left = distance(path)[0]
    return (left[-1] / left[1]) ** (1 / (steps - 1))


# %%
factors = {k: slowest_factor(k) for k in sizes if k > 4}
other = {  # factors per step of the graphs that shift_one is compared with
    "directed ring of n/2": 1 - mixing.spectrum(topologies.directed_ring(n // 2)).gap,
    "ring of n/2, weights 1/4, 1/2, 1/4": 1
    - mixing.spectrum(topologies.ring(n // 2, self_weight=0.5)).gap,
    "ring of n/2, weights 1/3": 1 - mixing.spectrum(topologies.ring(n // 2)).gap,
    "ring of n, weights 1/3": 1 - mixing.spectrum(topologies.ring(n)).gap,
}

# %% [markdown]
# Next we start from independent random models, in 32 replicas with 32 parameters each.

# %%
graphs = {
    "shift_one": topologies.shift_one(n),
    "ring, weights 1/3": topologies.ring(n),
    "one-peer exponential": topologies.one_peer_exponential(n),
}
start = np.random.default_rng(0).standard_normal((32, n, 32))
paths, predicted = {}, {}
for name, graph in graphs.items():
    ran = simulate(gossip(graph), steps=steps, start=start, curvature=0.0, replicas=32)
    energy = distance(ran) ** 2
    paths[name] = energy / energy[:, :1]
    predicted[name] = multiplied(graph, steps)

# %%
figure, (left, right) = plt.subplots(1, 2)
dots = np.unique(np.geomspace(1, steps, 14).astype(int))
for name, marker in zip(graphs, "os^", strict=True):
    messages = graphs[name].messages * np.arange(steps + 1)
    seen, curve = messages <= steps, np.maximum(predicted[name], 1e-20)
    (line,) = left.semilogy(messages[seen], curve[seen], label=name)
    found = average(paths[name][:, dots]).value
    few = messages[dots] <= steps
    left.plot(messages[dots][few], found[few], marker, color=line.get_color())
left.set(ylim=(1e-5, 1.5), xlim=(0, steps), xlabel="messages a worker has sent")
left.set(ylabel="energy left of the disagreement", title=f"{n} workers")
studies.label_ends(left, gap=14, width=0.5)

# %%
grid = np.arange(8, max(sizes) + 1, 2)


def per_message(n):
    """Return a ring's contraction per message; it sends two per step (weights 1/3)."""
    return np.sqrt(1 - mixing.spectrum(topologies.ring(n)).gap)


slow = {
    "shift_one,\n$\\cos(2\\pi/n)$": np.cos(2 * np.pi / grid),
    "ring of n,\nweights 1/3": np.array([per_message(k) for k in grid]),
    "ring of n/2,\nweights 1/3": np.array([per_message(k // 2) for k in grid]),
}

# %%
for name, factor in slow.items():
    right.loglog(grid, -1 / np.log(factor), label=name)
right.plot(list(factors), -1 / np.log(list(factors.values())), "ko", fillstyle="none")
exact = [k for k in sizes if k > 4]
right.plot(exact, np.log2(exact), "^", color="C3", label="one-peer exponential,\nexact")
right.set_xticks(exact, [str(k) for k in exact])
right.minorticks_off()
right.set(xlabel="workers n", ylabel="messages to shrink by e", ylim=(1, None))
studies.label_ends(right, gap=24, width=0.6)
studies.show(figure, "half_a_ring")

# %% [markdown]
# **Results.** The table gives the factor by which distances shrink per step, and the
# remaining energy. `shift_one` mixes exactly as fast as the directed ring of n/2
# workers with weights 1/2. A ring of n/2 workers with the usual weights 1/3 is slightly
# faster per message, by a factor of 4/3 for large n. A ring of n workers, which sends
# two messages per step, is three times slower. A worker of `shift_one` does meet all
# n/2 workers of the other half, but it always meets those whose values have spread the
# least.
#
# **Limits of this result.** With two or four workers `shift_one` also reaches the exact
# mean. If n is not a power of two, the one-peer exponential graph does not reach the
# exact mean, but converges geometrically (row *n = 24*), many times faster than
# `shift_one`.

# %%
Row = studies.Row
rows = [
    Row(f"shift_one, n = {k}: factor per step", np.cos(2 * np.pi / k), v, 0, 1e-5)
    for k, v in factors.items()
]
same = factors[n]
rows += [
    Row(
        "directed ring of n/2: its factor", other["directed ring of n/2"], same, 0, 1e-5
    ),
    Row(
        "ring of n/2, weights 1/4, 1/2, 1/4: its factor, and two steps",
        other["ring of n/2, weights 1/4, 1/2, 1/4"],
        same**2,
        0,
        1e-5,
    ),
]

# %%
exact_after = round(np.log2(n))
shown = [t for t in (1, exact_after, 2 * exact_after, 40, 160) if t <= steps]
for t in shown:
    value, error = average(paths["shift_one"][:, t])
    name = f"shift_one, n = {n}: energy left after {t} steps"
    rows.append(Row(name, energy_left(n, [t])[0], float(value), float(error)))
value, _ = average(paths["one-peer exponential"][:, exact_after])
name = f"one-peer exponential, n = {n}: energy left after {exact_after} steps"
rows.append(Row(name, 0, float(value), 0, 1e-12))

# %%
odd = topologies.one_peer_exponential(24)
product = np.linalg.multi_dot([odd.mixing_matrix(t) for t in range(odd.period)])
size = np.abs(np.linalg.eigvals(product - 1 / 24)).max() ** (1 / odd.period)
ran = simulate(gossip(odd), steps=30, start=np.eye(24), curvature=0.0)
left_over = distance(ran)[0]
found = (left_over[30] / left_over[20]) ** (1 / 10)
rows.append(Row("one-peer exponential, n = 24: factor per step", size, found, 0, 2e-3))
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
times = np.arange(1, steps + 1)
assert np.allclose(energy_left(n, times), predicted["shift_one"][1:], atol=1e-12)
assert other["ring of n/2, weights 1/3"] ** 0.5 < same < other["ring of n, weights 1/3"]
assert size < np.cos(2 * np.pi / 24) ** 3  # one step beats three steps of shift_one
