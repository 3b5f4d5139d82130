# %% [markdown]
# # How fast do workers agree?
#
# *Question.* D-PSGD replaces the all-reduce by $x_i \leftarrow \sum_j W_{ij} x_j$. How
# many messages must a worker send until all models are nearly equal, and which graph is
# best if every graph costs the same per step?
#
# *Prediction.* For independent random initial models, the disagreement after k steps is
# exactly $E\|X_k - \bar X\|^2 / E\|X_0 - \bar X\|^2 = \|W_k \cdots W_1 - J\|_F^2 /
# (n-1)$. Here X holds the models of the n workers, $\bar X$ is their mean, $W_k$ is the
# mixing matrix of step k, and $J = 11^\top/n$.
# In the long run the disagreement shrinks by the factor $\|W - J\|_2$ per
# step (Xiao and Boyd, *Fast linear iterations for distributed averaging*, 2004). Two of
# the graphs need only one message per step. One is BAGUA's rotating pairs
# (`shift_one`), whose speed the study `half_a_ring` derives. The other, the one-peer
# exponential graph, reaches the exact mean after $\log_2 n$ steps (Ying et al.,
# *Exponential graph is provably efficient*, 2021).

# %%
import matplotlib.pyplot as plt
import numpy as np

from bagua_jax import topologies
from bagua_jax.algorithms import decentralized
from bagua_jax.experiments import studies
from bagua_jax.experiments.studies.measure import AXIS, average, simulate

studies.use_style()
n, steps, shown = studies.choose((32, 450, 60), (8, 24, 24))
names = ["ring", "shift_one", "torus", "static_exponential", "one_peer_exponential"]
exact = round(np.log2(n))
graphs = {name: topologies.REGISTRY[name](n) for name in names}

# %% [markdown]
# **Prediction.** Multiply the matrices of the topologies that the algorithm uses.


# %%
def disagreement(graph, steps):
    """Return the expected squared distance to the mean per step, relative to step 0."""
    product, path = np.eye(graph.n), []
    for step in range(steps + 1):
        path.append(((product - 1 / graph.n) ** 2).sum() / (graph.n - 1))
        product = graph.mixing_matrix(step) @ product
    return np.array(path)


predicted = {name: disagreement(graph, steps) for name, graph in graphs.items()}

# %% [markdown]
# **Measurement.** We run `decentralized` with zero gradients and random initial models,
# in 32 independent replicas of n workers with 32 parameters each.


# %%
def measure(graph, steps, replicas=32, d=32, seed=0):
    """Run gossip alone; return the relative disagreement, [replicas, steps + 1]."""
    start = np.random.default_rng(seed).standard_normal((replicas, graph.n, d))
    x = simulate(
        lambda: decentralized(axis_name=AXIS, topology=graph),
        steps=steps,
        start=start,
        curvature=0.0,
        replicas=replicas,
    ).astype(np.float64)
    apart = x - x.mean(2, keepdims=True)
    return (apart**2).sum((2, 3)) / (d * (graph.n - 1))


measured = {name: average(measure(graph, steps)) for name, graph in graphs.items()}

# %% [markdown]
# **Traffic.** The cost of communication depends on the number of messages, not of
# steps; each step sends `Topology.messages` messages. For each n we count the messages
# until the root mean square disagreement is a thousandth of its initial value.


# %%
def messages_to(path, graph, eps=1e-3):
    """Count a worker's messages until the disagreement is eps^2; nan if never."""
    reached = np.flatnonzero(np.asarray(path) <= eps**2)
    return graph.messages * reached[0] if len(reached) else np.nan


sizes = studies.choose((4, 8, 16, 32, 64), (4, 8))
cost = {name: [] for name in names}
for size in sizes:
    for name in names:
        graph = topologies.REGISTRY[name](size)
        cost[name].append(messages_to(disagreement(graph, size**2), graph))
found = {k: messages_to(measured[k].value, graphs[k]) for k in names}

# %%
figure, (left, right) = plt.subplots(1, 2)
for name in names:
    path = np.maximum(predicted[name][: shown + 1], 1e-16)
    label = name.replace("_", " ")
    own = "_" if name == "one_peer_exponential" else ""  # left.text labels this line
    (line,) = left.semilogy(np.sqrt(path), label=own + label)
    color = line.get_color()
    mean, error = measured[name]
    seen = np.flatnonzero(mean[: shown + 1] > 1e-11)[:: max(1, shown // 20)]
    bar = error[seen] / (2 * np.sqrt(mean[seen]))
    left.errorbar(seen, np.sqrt(mean[seen]), bar, fmt="o", color=color)
    right.loglog(sizes, cost[name], color=color, label=label, marker=".")
    right.plot(n, found[name], "o", color=color, markersize=8, fillstyle="none")

# %%
left.set(xlabel="steps", ylabel="disagreement, of that at the start", ylim=(1e-5, 1.5))
left.set_title(f"n = {n}: lines predicted, dots measured ± 1 s.e.")
left.text(exact + 0.5, 1.5e-5, "one peer\nexponential", color=color, fontsize=9)
right.set(xlabel="workers n", ylabel="messages of a worker until 1/1000")
right.set_title("circles: measured")
right.set_xticks(sizes, [str(size) for size in sizes], minor=False)
right.minorticks_off()
for axes in (left, right):
    studies.label_ends(axes, width=0.42)
studies.show(figure, "consensus")

# %% [markdown]
# **The claim.** Every measured curve equals the predicted one. BAGUA's rotation is as
# slow as a directed ring of half the size, although its graph changes at every step.
# The one-peer exponential graph also sends one message per step, and reaches the exact
# mean after $\log_2 n$ steps.

# %%
rows = [
    studies.Row(
        f"{name}, n = {n}: energy left after {k} steps",
        predicted[name][k],
        measured[name].value[k],
        measured[name].error[k],
        1e-12,
    )
    for name in names
    for k in (exact, 2 * exact)
]
late = measured["shift_one"].value
factor = (late[-1] / late[steps // 2]) ** (0.5 / (steps - steps // 2))
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
shift_one, half = graphs["shift_one"], topologies.directed_ring(n // 2)
assert np.isclose(shift_one.contraction, np.cos(2 * np.pi / n), rtol=0, atol=1e-12)
assert np.isclose(shift_one.contraction, half.contraction, rtol=0, atol=1e-12)
assert abs(factor - shift_one.contraction) < 0.01
assert measured["one_peer_exponential"].value[exact] < 1e-12
assert found["one_peer_exponential"] == exact
