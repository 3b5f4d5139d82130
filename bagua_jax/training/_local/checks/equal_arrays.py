"""Warn if processes pass different arrays where a step takes them for the same one.

Checksums meet in the coordinator's store. A collective could deadlock, and would make a
late process fail.
"""

import json
import time
import zlib
from collections.abc import Mapping
from typing import Any

import jax
from jax.sharding import Mesh

from bagua_jax._internal import warning
from bagua_jax.primitives._agreement import checksum
from bagua_jax.processes import coordinator
from bagua_jax.training._local.arrays import placing, trees

WEIGHTS = (
    "The workers' models will never meet. Use one seed in all processes, or pass "
    "jax.experimental.multihost_utils.broadcast_one_to_all(state)."
)
BATCHES = (
    "It counts as the global batch, so each process trains on only a part of its rows. "
    "Pass jax.make_array_from_process_local_data(sharding, rows)."
)
_PATIENCE_S = 10.0  # a process that comes later is the only one that warns


class EqualArrays:
    """The arrays that the next step compares between the processes of a mesh."""

    def __init__(self, mesh: Any):
        devices = mesh.devices.flat if isinstance(mesh, Mesh) else ()
        self._processes = sorted({device.process_index for device in devices})
        self._noted: dict[str, dict[str, int]] = {}  # checksums, by advice and name
        self._said: set[str] = set()

    def note(self, advice: str, arrays: Mapping[str, Any]) -> None:
        """Take the checksums of those arrays that this process holds whole."""
        if len(self._processes) < 2:
            return
        sums = self._noted.setdefault(advice, {})
        for name, x in arrays.items():
            if isinstance(x, jax.Array) and x.is_fully_replicated:
                x = x.addressable_data(0)
            is_whole = getattr(x, "is_fully_addressable", True)
            if is_whole and not trees.is_key(trees.type_of(x)):
                with placing.context(None):
                    sums[name] = int(checksum(x))

    def compare(self) -> None:
        """Warn once for each kind of noted array that differs in another process."""
        if not self._noted:
            return
        own = self._noted
        self._noted = {}
        for process, theirs in self._share(own).items():
            for advice in sorted(own.keys() - self._said):
                sums = theirs.get(advice, {})
                names = [k for k, x in own[advice].items() if sums.get(k, x) != x]
                if names:
                    self._said.add(advice)
                    warning.warn(
                        f"local_training: {names[0]} must be equal in all processes, "
                        f"but differs between processes {jax.process_index()} and "
                        f"{process}. {advice}"
                    )

    def _share(self, own: dict) -> dict[str, dict]:
        """Publish the checksums, and return those of the processes that are in time."""
        store, me = coordinator.store()
        if store is None:
            return {}
        root = f"bagua_jax/equal/{zlib.crc32(str(self._processes).encode())}"
        # Counted in the store, which is new in each elastic world.
        turn = len(store.key_value_dir_get(f"{root}/turns/{me}/"))
        store.key_value_set(f"{root}/turns/{me}/{turn}", "taken")
        store.key_value_set(f"{root}/{turn}/{me}", json.dumps(own))
        deadline = time.monotonic() + _PATIENCE_S
        while True:
            found = store.key_value_dir_get(f"{root}/{turn}/")
            if len(found) == len(self._processes) or time.monotonic() > deadline:
                return {k.rpartition("/")[2]: json.loads(x) for k, x in sorted(found)}
            time.sleep(0.01 * len(self._processes))
