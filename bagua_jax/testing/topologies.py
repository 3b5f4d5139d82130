"""Checks that every topology must pass."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import primitives
from bagua_jax.testing.base import run_all
from bagua_jax.topologies import Topology
from bagua_jax.training.workers import Workers

__all__ = ["check_topology"]


def weights_are_stochastic(topology: Topology) -> None:
    """No weight is negative, and rows or columns sum to 1."""
    assert topology.row_stochastic or topology.column_stochastic, [
        topology.mixing_matrix(t).round(4).tolist() for t in range(topology.period)
    ]


def everybody_is_reached(topology: Topology) -> None:
    """The graph of all steps in a period is connected."""
    assert topology.connected


def pairs_are_permutations(topology: Topology) -> None:
    """Within one ``Send``, no worker sends or receives twice, and all indices exist."""
    for t, step in enumerate(topology.steps):
        for send in step.sends:
            for side in zip(*send.pairs, strict=True):
                assert len(set(side)) == len(side), f"step {t}: {send.pairs}"
                assert set(side) <= set(range(topology.n)), f"step {t}: {send.pairs}"


def mixing_is_the_matrix(topology: Topology) -> None:
    """``primitives.d_fp_s`` multiplies by the mixing matrix, at every step."""
    n = topology.n
    x = jax.random.normal(jax.random.key(0), (n, 5))

    def mix(x, t):
        return primitives.d_fp_s(x, topology, axis_name="workers", step=t)

    places = [Workers.simulate(n)]
    if n <= len(jax.devices()):
        places.append(Workers.devices(n))
    from jax.sharding import PartitionSpec as P

    for place in places:
        mixed = place.spmd(mix, in_specs=(place.spec, P()))
        for t in range(topology.period):
            expected = topology.mixing_matrix(t) @ np.asarray(x)
            found = jax.block_until_ready(mixed(x, jnp.int32(t)))
            np.testing.assert_allclose(found, expected, atol=1e-5)


def contraction_is_that_of_the_product(topology: Topology) -> None:
    """The stated contraction is the spectral radius over one period."""
    product = np.eye(topology.n)
    for t in range(topology.period):
        product = topology.mixing_matrix(t) @ product
    values = np.sort(np.abs(np.linalg.eigvals(product)))[::-1]
    second = values[1] if topology.n > 1 else 0.0
    expected = second ** (1 / topology.period)
    # A contraction of 0 is compared with the eigenvalue itself, because taking the root
    # greatly amplifies rounding errors near zero.
    assert abs(topology.contraction - expected) < 1e-6 or (
        topology.contraction == 0 and second < 1e-6
    ), f"stated {topology.contraction:.6g}, found {expected:.6g}"


CHECKS: dict[Callable[[Topology], None], str] = {
    weights_are_stochastic: "Divide each row, or each column, by its sum.",
    everybody_is_reached: "Add edges, or steps to the period.",
    pairs_are_permutations: "Split the edges into messages in which each worker sends "
    "and receives once.",
    mixing_is_the_matrix: "weights[i] is the factor of the message that worker i gets.",
    contraction_is_that_of_the_product: "Do not override the computed contraction.",
}


def check_topology(topology: Topology) -> None:
    """Check that a topology has the properties that algorithms rely on.

    Args:
        topology: a topology of any number of workers.

    Raises:
        AssertionError: with every failed check, the reason, and the fix.

    Example:
        >>> from bagua_jax import topologies
        >>> check_topology(topologies.ring(5))
    """
    run_all(
        topology.name,
        (
            (check.__name__, lambda check=check: check(topology), cure)
            for check, cure in CHECKS.items()
        ),
    )
