"""State of which a device stores only the piece that it uses.

In a hierarchy each device of a node handles one *shard* of a bucket. In ScatterReduce
it also owns one *part* of that shard. By default such state is a whole tree that is
zero elsewhere; :class:`Owned` leaves out the zeros. The functions take either form.
"""

from bagua_jax.primitives._owned.form import Cut, Owned, buckets_of, joined, names_of
from bagua_jax.primitives._owned.on_devices import (
    collect,
    in_form_of,
    map_buckets,
    unpack,
)
from bagua_jax.primitives._owned.on_hosts import (
    for_workers,
    mean,
    node_rows,
    total,
    types_on,
)

__all__ = [
    "Cut",
    "Owned",
    "buckets_of",
    "collect",
    "for_workers",
    "in_form_of",
    "joined",
    "map_buckets",
    "mean",
    "names_of",
    "node_rows",
    "total",
    "types_on",
    "unpack",
]
