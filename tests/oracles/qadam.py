"""QAdam in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, added_up, mean_over_workers
from oracles.bytegrad import compressed_mean, sends_by_array, zero_errors
from oracles.codec import f32

CASES = (
    Contract(
        {"learning_rate": 0.05, "warmup_steps": 20},
        floor=0.2,
        sends=sends_by_array,
        plain={"compressor": compressors.identity()},
    ),
    Contract(
        {
            "learning_rate": 0.05,
            "warmup_steps": 20,
            "weight_decay": 1e-4,
            "error_feedback": "both",
        },
        floor=0.2,
        sends=traffic.scatter_reduce(compressors.blockwise(8, 128)),
        plain={"compressor": compressors.identity()},
    ),
)


def oracle(
    lr,
    buckets,
    warmup_steps,
    b1=0.9,
    b2=0.999,
    eps=1e-8,
    weight_decay=0.0,
    error_feedback="none",
    compressed=True,
    bound=np.inf,
):
    """Run Adam, then freeze the variance and send only the compressed momentum m.

    With W = `warmup_steps`, the parameters p, the gradients g_i and t = 1, 2, ...:

    t <= W: g = mean g_i;  m = b1 m + (1 - b1) g;  v = b2 v + (1 - b2) g^2
    t >  W: m = C_LP_S mean of (b1 m + (1 - b1) g_i)
    always: p -= lr (m / (1 - b1^t) / (sqrt(v_hat) + eps) + weight_decay p),
            v_hat = v / (1 - b2^min(t, W))

    The C_LP_S mean has BAGUA's codec, `minmax_uint8`; `compressed=False` is exact.
    Where the quotient exceeds `bound`, v_hat becomes m_hat^2; BAGUA has no bound.
    """

    def init(x0):
        zeros = np.zeros_like(x0)
        errors = zero_errors(error_feedback, x0)
        return {"x": x0, "m": zeros, "v": zeros, **errors}

    def step(state, grads, t, rounding):
        t = t + 1
        m, v = state["m"], state["v"]
        errors = {k: state[k] for k in ("worker_error", "owner_error") if k in state}
        if t <= warmup_steps:
            g = mean_over_workers(grads)
            m = f32(b1) * m + f32(1 - b1) * g
            v = f32(b2) * v + f32(1 - b2) * g * g
        else:
            dormant = (v == 0) & (bound < np.inf)
            m = f32(b1) * m * ~dormant + f32(1 - b1) * grads
            if compressed:
                m, errors = compressed_mean(m, errors, buckets, rounding)
            else:
                m = mean_over_workers(m)
            m, wakes = added_up(dormant, state["m"], m, eps)
            m_hat, correction = m / f32(1 - b1**t), f32(1 - b2**warmup_steps)
            v = np.where(wakes, correction * m**2 / 4, v)
            quotient = np.abs(m_hat) / (np.sqrt(v / correction) + f32(eps))
            v = np.where((v > 0) & (quotient > bound), correction * m_hat**2, v)
        v_hat = v / f32(1 - b2 ** min(t, warmup_steps))
        direction = (v > 0) * m / f32(1 - b1**t) / (np.sqrt(v_hat) + f32(eps))
        p = state["x"]
        p = p - f32(lr) * (direction + f32(weight_decay) * p)
        return {"x": p, "m": m, "v": v, **errors}

    return Oracle(init, step)
