"""Private functions that pickled closures of earlier versions call.

They find them through :data:`bagua_jax._internal.renamed.NAMES`.
"""

from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal.mesh_axes import Layout
from bagua_jax.compressors import Compressor
from bagua_jax.training._exchange import door
from bagua_jax.training._exchange.grid import Grid


def stack_states(states: list[Any]) -> Any:
    """Stack the states of an algorithm's shards."""
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *states)


def complain(
    grid: Grid, exchange: Any, layouts: list[Layout], params: Any, i: int, real: Layout
) -> str | None:
    """Explain what the real layout of parameter i costs, if the exchange ignores it."""
    if isinstance(exchange, Compressor):
        return door._of_compressor(layouts, i, real)
    state = door._first_state(grid, exchange, params)
    return door._of_algorithm(grid, state, None, i, real)
