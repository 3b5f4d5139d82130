"""Local SGD in NumPy, and the configurations that tests run."""

from bagua_jax import traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, mean_over_workers

CASES = (
    Contract(
        {"local_steps": 4, "warmup_steps": 3},
        floor=2.0,
        sends=traffic.allreduce(1 / 4),
    ),
)
RUNS = {
    "": Run({"local_steps": 4}, lambda p: oracle(p.sgd, 4)),
    "after a warm-up": Run(
        {"local_steps": 3, "warmup_steps": 10}, lambda p: oracle(p.sgd, 3, 10)
    ),
}


def oracle(sgd, local_steps, warmup_steps=0):
    """Average the parameters after each warm-up step, then every `local_steps`."""

    def init(x0):
        return {"x": x0, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        update, inner = sgd.update(state, grads)
        x = state["x"] + update
        if t < warmup_steps or (t - warmup_steps) % local_steps == local_steps - 1:
            x = mean_over_workers(x)
        return {"x": x, **inner}

    return Oracle(init, step)
