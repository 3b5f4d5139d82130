# %% [markdown]
# # Gossip over links of different speed
#
# *Question.* Twenty workers in five regions gossip on a ring. Links between regions are
# up to a thousand times slower than links inside a region. Which workers should be
# neighbours, and how much should each link send?
#
# *Prediction.* A step takes as long as its slowest link, even though workers wait only
# for their two neighbours. `network.embed` places the ring so that this link is as fast
# as possible. `network.by_speed` lets faster links send more, as long as they stay
# faster than the slowest. Steps then take no longer than with one compression ratio for
# all links, and the workers' models are closer to each other.

# %%
import functools

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

from bagua_jax import network, topologies
from bagua_jax.algorithms import choco_sgd
from bagua_jax.compressors import identity, topk
from bagua_jax.diagnostics import averaged_params
from bagua_jax.experiments import studies

studies.use_style()

# %%
n, steps = 20, studies.choose(600, 150)
size, ratio = 25_000_000, 50  # parameters; compression ratio of the slowest link
net, ring = network.preset("geo", num_nodes=n), topologies.ring(n)
sparse = 4 * size / ratio  # bytes of a sparse message: values and indices
shuffled = tuple(np.random.default_rng(0).permutation(n).tolist())
placed = network.embed(net, ring, sparse).device_of

kinds = network.by_speed(net, ring, size, ratio, placement=placed)
for_each = np.full((n, n), sparse)
for topology, share in kinds:
    links = (topology.mixing_matrix() > 0) & ~np.eye(n, dtype=bool)
    for_each[links] = 8 * share * size if share < 1 else 4 * size

# %% [markdown]
# **Step times.** A worker starts a step when both neighbours' messages from the
# previous step have arrived. After a few steps, the slowest link determines the speed
# of all workers.


# %%
def seconds_a_step(order, sent, rounds=400):
    """Return the long-run time per step if workers wait only for their neighbours."""
    link = net.latency[order][:, order] + sent / net.bandwidth[order][:, order]
    heard = np.where(ring.mixing_matrix() > 0, link, -np.inf)
    time = np.zeros((rounds + 1, n))
    for t in range(rounds):
        time[t + 1] = (time[t] + heard).max(1)
    return (time[-1] - time[rounds // 2]).mean() / (rounds - rounds // 2)


cases = {
    "in any order, one ratio": (shuffled, sparse),
    "placed, one ratio": (placed, sparse),
    "placed, a ratio for each link": (placed, for_each),
}
pace = {name: seconds_a_step(np.array(o), sent) for name, (o, sent) in cases.items()}

# %% [markdown]
# **Training.** We run CHOCO-SGD on quadratics with different optima, with 2,000
# parameters that represent 25 million. We measure the distance of a worker's model from
# the global optimum. If links send different fractions of the elements, we chain one
# gossip transform for each fraction.


# %%
def gossips(links):
    """Return a gossip transform for each (topology, fraction of elements to send)."""
    return [
        choco_sgd(
            topk(share) if share < 1 else identity(),
            topology=topology,
            axis_name="workers",
            consensus_step_size=share**0.5,
        )
        for topology, share in links
    ]


# %%
def worker(target, links):
    """Train a worker; return its own and the mean model's squared error per step."""
    mean = functools.partial(averaged_params, axis_name="workers")
    best, tx = mean(target), optax.chain(optax.sgd(0.05), *links)

    def step(carry, _):
        x, state = carry
        updates, state = tx.update(x - target, state, x)
        x = x + updates
        apart = x - best, mean(x) - best
        return (x, state), [jnp.mean(a**2) for a in apart]

    x = jnp.zeros_like(target)
    return jax.lax.scan(step, (x, tx.init(x)), length=steps)[1]


# %%
targets = 3 + jax.random.normal(jax.random.key(0), (n, 2_000))


def distances(links):
    """Train all workers, and average their squared errors."""
    run = jax.vmap(lambda t: worker(t, gossips(links)), axis_name="workers")
    return [np.asarray(distance).mean(0) for distance in jax.jit(run)(targets)]


alike, _ = distances([(ring, 1 / (2 * ratio))])
unlike, of_mean = distances(kinds)

# %%
figure, axes = plt.subplots()
count = np.arange(1, steps + 1)
for name, seconds in pace.items():
    axes.loglog(count * seconds, unlike if "each" in name else alike, label=name)
axes.set(xlabel="virtual seconds", ylabel="squared distance to the optimum")
axes.legend()
studies.show(figure, "unlike_links")

# %% [markdown]
# **Results.** A good placement of the ring makes every step faster; sending more over
# fast links improves agreement in the same number of steps.
#
# **Limits of this result.** Both help only if links differ in speed. The comparison
# only includes time on links; inside a region, dense messages may cost more at the
# ports of the machines. Each consensus step size is the square root of the fraction
# that is sent, whether all links have the same compression ratio or not.

# %%
Row = studies.Row
slowest = {
    order: net.seconds(sparse)[order, np.roll(order, 1)].max()
    for order in (shuffled, placed)
}
rows = [
    Row(f"{name}: seconds a step", slowest[order], pace[name], 0, 0.02 * slowest[order])
    for name, (order, _) in cases.items()
]
wanted = float((targets.mean(0) ** 2).mean()) * 0.95**40
what = "a ratio for each link: distance of the mean model after 20 steps"
rows.append(Row(what, wanted, float(of_mean[19]), 0, 0.01 * wanted))
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
assert pace["placed, one ratio"] < 0.6 * pace["in any order, one ratio"]
assert unlike[-1] < 0.8 * alike[-1]
