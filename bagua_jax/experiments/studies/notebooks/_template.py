# %% [markdown]
# # A first study, and a template for your own
#
# *Question.* How far from the optimum do sixteen workers converge if they use an
# all-reduce, and how far if each one communicates only with its two neighbours on a
# ring? How does an algorithm of your own compare?
#
# *Prediction.* For a quadratic, `theory.predict` and `theory.trajectory` are exact.
# They read the code of any linear algorithm, and refuse others with the reason.

# %%
import jax
import matplotlib.pyplot as plt
import numpy as np
import optax

from bagua_jax import theory
from bagua_jax.experiments.studies.measure import AXIS, average
from bagua_jax.theory import problems

n, steps, rate, sigma = 16, 60, 0.2, 1.0
curvatures = [1.0]  # one for each dimension
problem = problems.quadratic(n, curvatures, zeta=1.0, sigma=sigma)
given = {"learning_rate": rate, "start": 3.0}

# %% [markdown]
# **Algorithms.** Each is a name of the library, or a function of the learning rate that
# returns the whole update. Replace `halfway` by your own.


# %%
def halfway(learning_rate):
    """Take a step of SGD, and move half of the way to the mean model."""
    pull = optax.stateless(lambda step, x: step + (jax.lax.pmean(x, AXIS) - x) / 2)
    return optax.chain(optax.sgd(learning_rate), pull)


algorithms = ["gradient_allreduce", "decentralized", halfway]

# %% [markdown]
# **Your own loss and data** can replace the quadratic. Here each worker has 35 rows of
# a real table, and draws two of them in each step. There is one feature for each
# curvature. Any loss can be simulated. If its gradient is linear, the prediction is
# exact, too.


# %%
def squares(x, batch):
    """Return the loss of least squares on a batch of rows."""
    features, labels = batch
    return ((features @ x - labels) ** 2).mean() / 2


table = theory.breast_cancer()
order = np.arange(len(table.labels) // n * n).reshape(n, -1)  # [worker, sample]
shards = table.features[order, : len(curvatures)], table.labels[order]
on_table = theory.from_loss(squares, np.zeros(len(curvatures)), shards, batch_size=2)
run = {"steps": steps, "learning_rate": rate}
path = theory.trajectory(algorithms[-1], on_table, **run)
x = theory.simulate(algorithms[-1], on_table, replicas=200, **run)
value, error = average(((x[:, path.steps[-1]] - on_table.optimum) ** 2).sum(2).mean(1))
print(f"table: predicted {path.total[-1]:.3g}, measured {value:.3g} ± {error:.2g}")

# %% [markdown]
# **Measurement on the quadratic.** One program simulates 200 independent runs
# (replicas) of all workers. From them we estimate the mean squared distance to the
# optimum, and its standard error. `theory.simulate` returns the models as
# [replica, step, worker, dimension].

# %%
for algorithm in algorithms:
    name = getattr(algorithm, "__name__", algorithm)
    path = theory.trajectory(algorithm, problem, steps=steps, **given)
    x = theory.simulate(algorithm, problem, steps=steps, replicas=200, **given)
    distance = average(((x - problem.optimum) ** 2).sum(3).mean(2))
    (line,) = plt.semilogy(path.steps, path.total)
    look = {"fmt": ".", "color": line.get_color(), "label": name}
    plt.errorbar(range(steps + 1), distance.value, 2 * distance.error, **look)
    floor = theory.predict(algorithm, problem, **given).floor
    print(f"{name}: predicted {floor:.3g}, measured {distance.value[-1]:.3g}")
    t, due = path.steps[-1], path.total[-1]  # the end of the last whole period
    if not np.isclose(due, floor, rtol=0.05, atol=1e-9):
        print(f"  not at the floor yet; predicted for this step: {due:.3g}")
    if not np.isclose(distance.value[t], due, 1e-3, 5 * distance.error[t] + 1e-9):
        print(f"  step {t} is more than 5 standard errors from {due:.3g}")

plt.xlabel("steps")
plt.title("squared distance to the optimum: lines predicted, dots measured")
plt.legend()
plt.show()

# %% [markdown]
# **Beyond quadratics.** `theory.worst_case` proves a rate for all smooth, strongly
# convex losses, with exact gradients. It needs the extra `proofs`. `halfway` stays at
# the optimum only if the workers share it, so that is assumed here.

# %%
losses = {"smoothness": 1.0, "strong_convexity": 0.1, "shared_optimum": True}
try:
    print(theory.worst_case(algorithms[-1], workers=4, learning_rate=rate, **losses))
except (ImportError, ValueError) as reason:  # no extra, or a method that is not covered
    print(reason)
