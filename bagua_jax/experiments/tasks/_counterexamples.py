"""Small problems on which plain sign compression, top-1 or averaging fails."""

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import precision
from bagua_jax._internal.workarounds.products import in_full_precision
from bagua_jax.experiments.tasks import _generated
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data, generator

__all__ = ["hostile_workers", "sign_counterexamples", "top1_counterexample"]


def hostile_workers() -> Task:
    r"""Estimate a mean while a quarter of the workers send wrong gradients.

    A sample is a point :math:`b \sim N(c, I)` in 32 dimensions, around a random center
    c. For parameters x, the loss of a batch is the mean of :math:`\tfrac12 |x - b|^2`.
    The last quarter of the workers, rounded down, send -10 times their gradient, so the
    mean of all gradients points away from the optimum. Each worker has 64 samples. The
    optimum is the mean of the honest workers' samples; ``evaluate`` reports the
    distance to it and the excess loss. Use ``sharding: label``, which keeps each
    worker's samples together, and a batch of 64 for exact gradients. The attack is from
    Karimireddy et al., `Learning from History for Byzantine Robust Optimization`, 2021.
    It takes up to 20,000 workers.
    """
    dim, samples = 32, 64

    def init(key):
        del key
        return jnp.zeros(dim)

    def loss(x, batch):
        x, batch = precision.wide_floats((x, batch))
        half = 0.5 * jnp.sum((x[None] - batch["point"]) ** 2, axis=-1)
        # Scale the gradient by the factor. The stop_gradient term restores the value of
        # the loss.
        sent = batch["factor"] * half
        return jnp.mean(sent + jax.lax.stop_gradient(half - sent))

    def data(seed, workers):
        _generated.require_room("hostile_workers", workers)
        rng = generator(seed, "hostile_workers")
        groups = np.repeat(np.arange(workers), samples)
        point = rng.normal(size=dim) + rng.normal(size=(workers * samples, dim))
        is_honest = groups < workers - workers // 4
        train = {"point": point, "factor": np.where(is_honest, 1, -10)}
        train = {name: x.astype(np.float32) for name, x in train.items()}
        return Data(train, groups, point[is_honest].mean(0).astype(np.float32))

    def evaluate(x, optimum):
        squared = jnp.sum((x - optimum) ** 2)
        return {"distance_to_optimum": jnp.sqrt(squared), "excess_loss": squared / 2}

    return Task("a mean among hostile workers", init, loss, data, evaluate)


def sign_counterexamples() -> Task:
    r"""Three problems that the sign of the gradient cannot solve.

    - ``linear_loss``: the mean loss is x/4. Its stochastic gradient is 4 in one of four
      steps and -1 in the other three. Sign descent ignores the magnitudes and moves x
      up by half the step size per step.
    - ``kink_loss``: :math:`\tfrac12 |x_1 + x_2| + |x_1 - x_2|` from (1, 1). The second
      term decides the signs, so :math:`x_1 + x_2` stays 2 and the loss at least 1. The
      slope at a kink is +1.
    - ``least_squares_loss``: mean of :math:`\langle a, x \rangle^2` over
      :math:`a = \pm(1, -1) + \tfrac12 (1, 1)`, one of the two per step, from (1, 1).
      All signs are those of (1, -1), so :math:`x_1 + x_2` again stays 2 and the loss at
      least 1.

    Each problem is one leaf of the parameters, and the training loss is the sum of the
    three. Every worker has the same four samples: use a batch of 1, so that an epoch
    has four steps. After Karimireddy et al., `Error Feedback Fixes SignSGD`, 2019.
    """
    rows = np.array([[1.5, -0.5], [-0.5, 1.5]], np.float32)

    def init(key):
        del key
        return {
            "linear": jnp.zeros(()),
            "kink": jnp.ones(2),
            "least_squares": jnp.ones(2),
        }

    def magnitude(z):  # jnp.abs has slope 0 at 0
        return jnp.where(z >= 0, z, -z)

    def kink(x):
        return 0.5 * magnitude(x[0] + x[1]) + magnitude(x[0] - x[1])

    @in_full_precision
    def loss(params, batch):
        params, batch = precision.wide_floats((params, batch))
        squares = (batch["row"] @ params["least_squares"]) ** 2
        slope = jnp.mean(batch["slope"])
        return slope * params["linear"] + kink(params["kink"]) + jnp.mean(squares)

    def data(seed, workers):
        del seed
        slope = np.tile(np.array([4, -1, -1, -1], np.float32), workers)
        train = {"slope": slope, "row": np.tile(rows, (2 * workers, 1))}
        return Data(train, np.repeat(np.arange(workers), 4), {"row": rows})

    @in_full_precision
    def evaluate(params, test):
        return {
            "least_squares_loss": jnp.mean(
                (test["row"] @ params["least_squares"]) ** 2
            ),
            "kink_loss": kink(params["kink"]),
            "linear_loss": params["linear"] / 4,
        }

    return Task("three counterexamples to signs", init, loss, data, evaluate)


def top1_counterexample() -> Task:
    r"""Three workers whose largest gradient entries point in the wrong direction.

    Worker i has :math:`f_i(x) = \langle a_i, x \rangle^2 + \tfrac14 |x|^2` with a =
    (-3, 2, 2), (2, -3, 2), (2, 2, -3), and x starts at (1, 1, 1). If all entries of x
    are equal and positive, the entry of each gradient with the largest magnitude is
    negative. So top-1 without correction moves x away from the optimum, which is 0.
    With step size gamma, x grows by a factor of :math:`1 + \tfrac{11}{6} \gamma` per
    step. Use three workers, ``sharding: label`` and a batch of 1. After Beznosikov et
    al., `On Biased Compression for Distributed Learning`, 2020.
    """
    rows = np.array([[-3, 2, 2], [2, -3, 2], [2, 2, -3]], np.float32)

    def init(key):
        del key
        return jnp.ones(3)

    @in_full_precision
    def loss(x, batch):
        x, batch = precision.wide_floats((x, batch))
        return jnp.mean((batch["row"] @ x) ** 2) + 0.25 * jnp.sum(x**2)

    def data(seed, workers):
        del seed, workers
        return Data({"row": rows}, np.arange(3), {"row": rows})

    def evaluate(x, test):
        return {
            "distance_to_optimum": jnp.sqrt(jnp.sum(x**2)),
            "excess_loss": loss(x, test),
        }

    return Task("Beznosikov's counterexample", init, loss, data, evaluate)
