"""Raise if processes pass different arrays where a step takes them for the same one.

Checksums meet in the coordinator's store. A collective could deadlock, and would make a
late process fail.
"""

import json
import time
import zlib
from collections.abc import Callable, Mapping
from typing import Any

import jax
from jax.sharding import Mesh

from bagua_jax.primitives._agreement import checksum
from bagua_jax.processes import coordinator
from bagua_jax.training._local.arrays import placing, trees

WEIGHTS = (
    "The workers' models would never meet. Use one seed in all processes, or pass "
    "jax.experimental.multihost_utils.broadcast_one_to_all(state)."
)
BATCHES = (
    "It counts as the global batch, so each process would train on only a part of its "
    "rows. Pass jax.make_array_from_process_local_data(sharding, rows)."
)
_PATIENCE_S = 10.0  # a process that comes later is the only one that raises


class EqualArrays:
    """The arrays that the next step compares between the processes of a mesh."""

    def __init__(self, mesh: Any):
        devices = mesh.devices.flat if isinstance(mesh, Mesh) else ()
        self._processes = sorted({device.process_index for device in devices})
        self._noted: dict[str, int | None] = {}  # checksums, by name
        self._advice: dict[str, Callable[[], str]] = {}
        self._theirs: dict[str, dict[str, int | None]] = {}  # by process

    def note(self, arrays: Mapping[str, Any], advice: Callable[[], str]) -> None:
        """Take the checksums of those arrays that this process holds whole.

        Args:
            arrays: by name.
            advice: called if one differs; it returns "" if that is allowed.
        """
        if len(self._processes) < 2:
            return
        for name, x in arrays.items():
            if isinstance(x, jax.Array) and x.is_fully_replicated:
                x = x.addressable_data(0)
            is_whole = getattr(x, "is_fully_addressable", True)
            self._noted[name] = None
            self._advice[name] = advice
            if is_whole and not trees.is_key(trees.type_of(x)):
                with placing.context(None):
                    self._noted[name] = int(checksum(x))

    def compare(self) -> None:
        """Raise as long as a noted array differs in another process."""
        if not self._noted:
            return
        self._theirs |= self._share(self._noted)
        for process, theirs in self._theirs.items():
            for name, own in self._noted.items():
                differs = len({own, theirs.get(name)} - {None}) == 2
                if differs and (advice := self._advice[name]()):
                    raise ValueError(
                        f"local_training: {name} must be equal in all processes, "
                        f"but differs between processes {jax.process_index()} and "
                        f"{process}. {advice}"
                    )
        self._noted, self._advice, self._theirs = {}, {}, {}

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
