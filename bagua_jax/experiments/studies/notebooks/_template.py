# %% [markdown]
# # A first study, and a template for your own
#
# *Question.* How far from the optimum do sixteen workers converge if they use an
# all-reduce, and how far if each one communicates only with its two neighbours on a
# ring?
#
# *Prediction.* For a quadratic, `theory.predict` and `theory.trajectory` are exact. Try
# other algorithms and options: if one is not covered, an error gives the reason.

# %%
import matplotlib.pyplot as plt
import numpy as np
import optax

from bagua_jax import theory
from bagua_jax.algorithms import decentralized, gradient_allreduce
from bagua_jax.experiments.studies.measure import AXIS, average, simulate
from bagua_jax.theory import problems

n, steps, rate, sigma = 16, 60, 0.2, 1.0
curvatures = [1.0]  # one for each dimension
problem = problems.quadratic(n, curvatures, zeta=1.0, sigma=sigma)
given = {"learning_rate": rate, "start": 3.0}

# %% [markdown]
# **Algorithms.** Each has a function that builds its optimizer, and the options that
# `theory` needs to predict it.


# %%
def exact():
    return optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(rate))


def ring():
    return optax.chain(optax.sgd(rate), decentralized(axis_name=AXIS, topology="ring"))


algorithms = {
    "gradient_allreduce": (exact, {}),
    "decentralized": (ring, {"topology": "ring"}),
}

# %% [markdown]
# **Measurement.** One program simulates 200 independent runs (replicas) of all workers.
# From them we estimate the mean squared distance to the optimum, and its standard
# error. The optimum is at 0. `simulate` returns the models as [replica, step, worker,
# dimension].

# %%
start = np.full((n, len(curvatures)), given["start"])
data = {"curvature": problem.curvature, "target": problem.target, "sigma": sigma}
for name, (make, options) in algorithms.items():
    path = theory.trajectory(name, problem, options, steps=steps, **given)
    x = simulate(make, steps=steps, start=start, replicas=200, **data)
    distance = average((x**2).sum(3).mean(2))  # sum of dimensions, mean of workers
    (line,) = plt.semilogy(path.steps, path.total)
    look = {"fmt": ".", "color": line.get_color(), "label": name}
    plt.errorbar(range(steps + 1), distance.value, 2 * distance.error, **look)
    floor = theory.predict(name, problem, options, **given).floor
    print(f"{name}: predicted {floor:.3g}, measured {distance.value[-1]:.3g}")
    assert abs(distance.value[-1] - path.total[-1]) < 5 * distance.error[-1]
    if not np.isclose(path.total[-1], floor, rtol=0.05, atol=0):
        print(f"  not at the floor yet; predicted for this step: {path.total[-1]:.3g}")

plt.xlabel("steps")
plt.title("squared distance to the optimum: lines predicted, dots measured")
plt.legend()
plt.show()
