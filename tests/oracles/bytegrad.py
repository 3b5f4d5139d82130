"""BAGUA's ByteGrad (`block=None`) in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle
from oracles.scatter_reduce import c_lp_s


def sends_by_array(n, sizes):
    """Count bytes and messages with blocks, which depend on a bucket's arrays."""
    arrays = np.array([602 * 7, 13, 1])  # those of the contracts' model
    if sizes != (arrays.sum(),):  # other tests have one array
        return traffic.scatter_reduce(compressors.blockwise(8, 128))(n, sizes)
    parts = np.ceil(arrays / n)
    coded = parts + 8 * np.ceil(parts / 128)
    is_exact = coded >= 4 * parts
    message = coded[~is_exact].sum() + 4 * np.ceil(arrays[is_exact].sum() / n)
    return 2 * (n - 1) * message, 2


CASES = (
    Contract({}, floor=0.1, sends=sends_by_array, plain=None),
    Contract(
        {"error_feedback": "both"},
        floor=0.1,
        sends=traffic.scatter_reduce(compressors.blockwise(8, 128)),
        plain=None,
    ),
    Contract(
        {"block": None},
        floor=0.1,
        sends=traffic.scatter_reduce(compressors.minmax_uint8()),
        plain=None,
    ),
)


def zero_errors(kind, x0):
    """Return zero error-feedback buffers for the sides that `kind` names."""
    assert kind in ("none", "worker", "owner", "both"), kind
    errors = {}
    if kind in ("worker", "both"):
        errors["worker_error"] = np.zeros_like(x0)
    if kind in ("owner", "both"):
        errors["owner_error"] = np.zeros_like(x0)
    return errors


def compressed_mean(values, state, buckets, rounding):
    """Average each bucket with 8-bit ScatterReduce; return the mean and the errors.

    The error-feedback buffers cover all buckets and have the shape `[n, d]`.
    """
    mean = np.zeros_like(values)
    errors = {
        name: np.zeros_like(values)
        for name in ("worker_error", "owner_error")
        if name in state
    }
    for bucket in buckets:
        old = [
            state[name][:, bucket] if name in state else None
            for name in ("worker_error", "owner_error")
        ]
        average, worker, owner = c_lp_s(values[:, bucket], *old, rounding)
        mean[:, bucket] = average
        if worker is not None:
            errors["worker_error"][:, bucket] = worker
        if owner is not None:
            errors["owner_error"][:, bucket] = owner
    return mean, errors


def oracle(sgd, buckets, error_feedback="none"):
    """SGD on the mean gradient, computed with 8-bit ScatterReduce.

    `buckets` lists the flat positions of each bucket's entries, in bucket order.
    """

    def init(x0):
        return {"x": x0, **sgd.init(x0), **zero_errors(error_feedback, x0)}

    def step(state, grads, t, rounding):
        del t
        mean, errors = compressed_mean(grads, state, buckets, rounding)
        update, inner = sgd.update(state, mean)
        return {"x": state["x"] + update, **inner, **errors}

    return Oracle(init, step)
