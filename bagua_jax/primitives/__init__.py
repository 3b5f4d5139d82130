"""BAGUA's communication primitives over flat vectors.

This is the only package that calls ``jax.lax`` collectives. Every primitive runs inside
``jax.shard_map`` or under ``jax.vmap(..., axis_name=...)`` and takes ``axis_name``:

- a name: one flat axis of workers, without nodes;
- a pair ``("node", "local")``: a hierarchy without leaders. The vector is averaged in
  full precision inside the node by a reduce-scatter, each device exchanges its shard
  with its peers on the other nodes, and the node gathers the shards. "Worker" below
  then means a node.

The package also exports the functions of :mod:`bagua_jax._internal.replication`, about
axes and types.
"""

from bagua_jax._internal import replication
from bagua_jax._internal.patches import loaded_programs as _loaded_programs
from bagua_jax._internal.replication import *  # noqa: F403
from bagua_jax.primitives import (
    collectives,
    gossip,
    means,
    payloads,
    scatter_reduce,
    shards,
)
from bagua_jax.primitives._mixing import conserving
from bagua_jax.primitives._own_blocks import own_blocks
from bagua_jax.primitives._pull import pull
from bagua_jax.primitives._server import from_server
from bagua_jax.primitives.collectives import *  # noqa: F403
from bagua_jax.primitives.gossip import *  # noqa: F403
from bagua_jax.primitives.means import *  # noqa: F403
from bagua_jax.primitives.payloads import *  # noqa: F403
from bagua_jax.primitives.scatter_reduce import *  # noqa: F403
from bagua_jax.primitives.shards import *  # noqa: F403

__all__ = ["conserving", "from_server", "own_blocks", "pull"]
__all__ += replication.__all__
__all__ += collectives.__all__
__all__ += shards.__all__
__all__ += payloads.__all__
__all__ += means.__all__
__all__ += scatter_reduce.__all__
__all__ += gossip.__all__
__dir__ = __all__.copy  # tab completion shows public names only

_loaded_programs.guard_cache()  # before any program with our collectives is compiled
