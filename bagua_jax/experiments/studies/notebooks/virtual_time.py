# %% [markdown]
# # Synchronization schemes with one slow worker
#
# *Question.* Sixteen workers share a server, and one of them is three times slower.
# Which synchronization scheme makes the most progress in two seconds, and whose data
# does it use?
#
# *Prediction.* If all workers wait for each other, the slow one determines the speed.
# Bounded staleness does not change that: it compensates for random delays, but not
# permanent ones. If no worker waits, messages are n - 1 = 15 updates old on average,
# and the slow worker contributes less often, which causes a bias if its data are
# different. With backup workers it almost never contributes. With partial participation
# all workers contribute equally.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

from bagua_jax import compressors, virtual
from bagua_jax.experiments import studies
from bagua_jax.network import Link, Network, ShiftedExponential

studies.use_style()
n, dim, jobs, rate = 16, 1000, 400, 8.0
end = studies.choose(2.0, 1.0)
rng = np.random.default_rng(3)
features = rng.standard_normal((n, 16, 8, dim)) / dim**0.5
labels = np.sign(features @ rng.standard_normal(dim))
data = jnp.asarray(features, jnp.float32), jnp.asarray(labels, jnp.float32)

# %% [markdown]
# Computing a gradient takes 10 ms plus an exponential random time with mean 5 ms. Links
# have a latency of 1 ms and a bandwidth of 10 MB/s, and the server's port receives one
# message of 4 kB at a time.

# %%
link = Link(latency=1e-3, bandwidth=1e7)
net = Network.from_levels(n + 1, 1, inside=link, between=link)
compute = ShiftedExponential(0.010, 0.005).sample(rng, (n, jobs))
compute[0] *= 3
trip = virtual.round_trips(net, compute, up=4 * dim, down=4 * dim)
codec = compressors.minmax_uint8()
small = codec.facts.payload_bytes(jax.ShapeDtypeStruct((dim,), jnp.float32))
short = virtual.round_trips(net, compute, up=small, down=4 * dim)
half = virtual.cyclic(n, jobs, n // 2)

# %%
schemes = {  # schedule, messages per update
    "everybody waits (BSP)": (virtual.quorum(trip, n), n),
    "bounded staleness, 2": (virtual.bounded_clocks(trip, 2), n),
    "half take part, in turn": (virtual.participation(trip, half), n // 2),
    "first 12, others anew": (virtual.quorum(trip, 12, late="drop"), 12),
    "first 12, others go on": (virtual.quorum(trip, 12), 12),
    "nobody waits (ASP)": (virtual.asynchronous(trip), 1),
    "nobody waits, 8 bits": (virtual.asynchronous(short), 1),
}


# %%
def loss(x, rows, sign):
    """Return the loss of a logistic regression."""
    scores = jnp.matmul(rows, x, precision="highest")  # a GPU would round the inputs
    return jnp.log1p(jnp.exp(-sign * scores)).mean()


def gradient(x, own, worker, count):
    """Compute one gradient; the batch is the same under every scheme."""
    rows, sign = data[0][worker, count % 16], data[1][worker, count % 16]
    return jax.grad(loss)(x, rows, sign), own


def evaluate(x):
    """Return the loss on all samples."""
    return loss(x, data[0].reshape(-1, dim), data[1].reshape(-1))


# %%
run = jax.jit(virtual.simulate, static_argnames=("local", "server", "evaluate"))


def train(schedule, messages, is_compressed):
    """Train on a schedule, weighting all messages equally; return the results."""
    table = virtual.turns(schedule, report=schedule.updates_by(at))
    server = optax.sgd(rate * messages / n)
    send, own = gradient, None
    if is_compressed:
        send, own = virtual.compressed(gradient, codec), (None, jnp.zeros((n, dim)))

    start = jnp.zeros(dim)
    return run(table, send, params=start, server=server, own=own, evaluate=evaluate)


# %%
at = np.linspace(0, end, 41)
curves, shares, late = {}, {}, {}
for name, (schedule, messages) in schemes.items():
    schedule = schedule.first(int(schedule.updates_by(end)))
    curves[name] = train(schedule, messages, "bits" in name).losses
    shares[name] = schedule.shares(n) * n
    late[name] = schedule.staleness[schedule.worker >= 0].mean()

# %%
figure, (left, right) = plt.subplots(1, 2)
for name, curve in curves.items():
    left.plot(at, curve, label=name)
left.set(xlabel="virtual seconds", ylabel="loss", xlim=(0, end))
left.set_xticks(np.linspace(0, end, 5))
studies.label_ends(left, width=0.75)
for place, share in enumerate(shares.values()):
    right.barh(place, share[0], color="0.6")
    right.text(share[0] + 0.02, place, f"{share[0]:.2f}", va="center", fontsize=9)
right.set_yticks(range(len(shares)), list(shares))
right.invert_yaxis()
right.set(xlabel="how often the slow worker is heard (1: as often as the mean)")
right.grid(visible=False, axis="y")
studies.show(figure, "virtual_time")

# %%
Row = studies.Row
slow, fast = (x.mean() + 2 * (1e-3 + 4e-4) for x in (compute[0], compute[1:]))
heard = n * (1 / slow) / (1 / slow + (n - 1) / fast)
share = {name.split(",")[0]: own[0] for name, own in shares.items()}
rows = [
    Row("everybody waits: slow worker's share x n", 1, share["everybody waits (BSP)"]),
    Row("half take part: its share x n", 1, share["half take part"], 0, 0.1),
    Row("nobody waits: its share x n", heard, share["nobody waits (ASP)"], 0, 0.05),
    Row("nobody waits: mean staleness", n - 1, late["nobody waits (ASP)"], 0, 0.5),
    Row("bounded: mean staleness, at most", 2, late["bounded staleness, 2"], 0, 2),
]
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
final = {name: curve[-1] for name, curve in curves.items()}
assert final["nobody waits (ASP)"] < final["everybody waits (BSP)"]
assert shares["first 12, others anew"][0] < 0.3
assert final["nobody waits, 8 bits"] < final["nobody waits (ASP)"] + 0.01
