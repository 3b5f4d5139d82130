"""Lower a ``shard_map`` on its own mesh, even if ``jax.set_mesh`` has set another one.

A ``shard_map`` inside another one has an abstract mesh, and JAX makes such a one for
each ``axis_index`` next to an unmapped axis. Before jax 0.12.2, it lowers them on the
mesh that is set. So with joined or split axes it fails, or takes other groups of
devices; see ``tests/test_jax_faults.py``. The user lowers the step after our calls have
returned, so the correction stays for the whole process. It changes only what would be
wrong.
"""

import functools
import sys

_CHOICE = "_get_spmdaxis_ctx_mesh"


@functools.cache
def lower_on_own_mesh() -> None:
    """Correct JAX's choice of the mesh; jax 0.12.2 has no such choice to correct."""
    module = sys.modules.get("jax._src.shard_map")
    choose = getattr(module, _CHOICE, None)
    if choose is None:
        return

    def with_same_axes(mesh):
        chosen = choose(mesh)
        return chosen if chosen.shape_tuple == mesh.shape_tuple else mesh

    setattr(module, _CHOICE, with_same_axes)
