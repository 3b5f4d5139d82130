"""PowerSGD finds the matrix of a leaf in every layout, as algorithm and compressor."""

import math
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import Workers, algorithms, compressors, wire
from bagua_jax.compressors import numerics
from bagua_jax.experiments import cli

RANK = 2
KERNELS = {  # each shape has its rows and columns
    (64, 4, 16): (64, 64),  # flax's queries
    (4, 16, 64): (64, 64),  # and the attention's output
    (3, 3, 16, 32): (144, 32),  # flax's convolution
    (32, 16, 3, 3): (32, 144),  # Equinox's
    (40, 1, 1, 120): (40, 120),
    (48, 100): (48, 100),
}
EXACT = [(), (70,), (70, 1, 1), (5, 3)]
METHODS = {
    "algorithm": lambda **_: algorithms.powersgd(axis_name="workers", rank=RANK),
    "compressor": lambda **options: algorithms.ef_sgd(
        compressors.powersgd(RANK), axis_name="workers", **options
    ),
}


def test_no_other_cut_has_smaller_factors():
    assert {shape: numerics.squarest(shape) for shape in KERNELS} == KERNELS
    for shape in np.random.default_rng(0).integers(1, 40, (50, 5)).tolist():
        rows, columns = numerics.squarest(shape)
        assert rows * columns == math.prod(shape)
        cuts = [math.prod(shape[:k]) + math.prod(shape[k:]) for k in range(1, 5)]
        assert rows + columns == min(cuts)


@pytest.mark.release
@pytest.mark.parametrize("method", METHODS)
def test_the_bytes_are_those_of_the_squarest_matrices(method):
    tx, workers = METHODS[method](), Workers.devices(2)
    step = workers.spmd(lambda g: tx.update(g, tx.init(g))[0], workers.spec)
    grads = [jax.ShapeDtypeStruct((2, *s), jnp.float32) for s in (*KERNELS, *EXACT)]
    numbers = RANK * sum(map(sum, KERNELS.values())) + sum(map(math.prod, EXACT))
    assert wire.count(step.lower(grads).compile()).bytes_per_worker == 4 * numbers


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 2, 3, 8])
@pytest.mark.parametrize("method", METHODS)
def test_kernels_of_low_rank_are_averaged_exactly(method, n):
    normal = np.random.default_rng(n).standard_normal
    grads = [normal((n, *shape)) for shape in EXACT]
    for shape, (rows, columns) in KERNELS.items():
        matrices = normal((rows, RANK)) @ normal((n, RANK, columns))
        grads.append(matrices.reshape(n, *shape))
    tx = METHODS[method](bucket_bytes=40_000)
    step = jax.vmap(lambda g: tx.update(g, tx.init(g))[0], axis_name="workers")
    for found, x in zip(jax.jit(step)([*map(np.float32, grads)]), grads, strict=True):
        np.testing.assert_allclose(found[0], x.mean(axis=0), atol=2e-3)


def test_a_silent_trace_does_not_use_up_a_warning():
    tx = algorithms.powersgd(axis_name="workers")
    with warnings.catch_warnings(action="ignore"):
        tx.init(jnp.zeros(100))
    with pytest.warns(UserWarning, match="nothing is compressed"):
        tx.init(jnp.zeros(100))


@pytest.mark.release
@pytest.mark.filterwarnings("default::UserWarning")
def test_a_run_shows_the_warning_of_an_algorithm(tmp_path, capsys):
    (config := tmp_path / "a.yaml").write_text(
        "{experiment: a, task: digits, workers: 2, steps: 2, "
        "algorithms: [powersgd(rank=500)]}"
    )
    assert not cli.main(["run", str(config), "--no-figures", "--output", str(tmp_path)])
    assert capsys.readouterr().err.count("powersgd: nothing is compressed") == 1
