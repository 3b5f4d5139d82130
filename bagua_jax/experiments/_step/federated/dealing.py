"""Deal the clients of a cohort to devices, and bring their results together.

Results are stacked in the order of the cohort. A large leaf is divided among the
devices along an axis of the model, so that a sum over the clients stays on one device,
and has the same order for any number of devices.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax.experiments._step.federated.parts import Tree, size_of

_MIN_DIVIDED_BYTES = 2**22  # each device has the whole of a smaller stack

Device = Any  # jaxlib's has no usable type


def deal(steps: np.ndarray, count: int) -> list[list[int]]:
    """Give each client, longest first, to the device with the fewest steps so far.

    Example:
        >>> deal(np.array([2, 9, 3, 5]), 2)
        [[1], [3, 2, 0]]
    """
    hands: list[list[int]] = [[] for _ in range(count)]
    loads = np.zeros(count, int)
    for slot in np.argsort(-steps, kind="stable").tolist():
        device = int(loads.argmin())
        hands[device].append(slot)
        loads[device] += steps[slot]
    return hands


def spec_of(stack: jax.ShapeDtypeStruct, count: int) -> P:
    """Return how a leaf [m, ...] is divided among some devices."""
    axes = [i for i, length in enumerate(stack.shape) if i and length % count == 0]
    if not axes or size_of(stack) < _MIN_DIVIDED_BYTES:
        return P()
    return P(*[None] * axes[0], "devices")


class Dealer:
    """The devices of a cohort, in all processes.

    Args:
        devices: at most as many as a cohort has clients.
        cohort: m.
        divides: whether stacks may be divided.

    Attributes:
        local: the devices of this process.
        whole: the sharding of an array of which each device has a copy.
    """

    def __init__(self, devices: Sequence[Device], cohort: int, *, divides: bool):
        self._devices = devices
        self._cohort = cohort
        self._divides = divides
        self._mesh = Mesh(np.array(devices), ("devices",))
        self.local = [x for x in devices if x.process_index == jax.process_index()]
        self.whole = NamedSharding(self._mesh, P())
        self._stack: Tree = None  # every round overwrites it
        self._shapes: list[tuple[int, ...]] = []  # of its rows; samples differ by seed
        self._put: Callable[..., Tree] | None = None

    def copies(self, tree: Tree) -> dict[Device, Tree]:
        """Copy a tree to each device of this process."""
        return {device: jax.device_put(tree, device) for device in self.local}

    def joined(self, trees: Iterable[Tree], *, are_rows: bool = False) -> Tree:
        """View a tree from each local device as one: copies, or rows [1, ...]."""
        sharding = NamedSharding(self._mesh, P("devices")) if are_rows else self.whole

        def join(*arrays: jax.Array) -> jax.Array:
            shape = arrays[0].shape
            shape = (len(self._devices), *shape[1:]) if are_rows else shape
            return jax.make_array_from_single_device_arrays(shape, sharding, [*arrays])

        return jax.tree.map(join, *trees)

    def collect(self, train: Callable[[Device, int], Tree], steps: np.ndarray) -> Tree:
        """Call ``train(device, slot)`` for each client, and stack the results [1, ...].

        The stack is valid until the next call.

        Communication:
            An all-to-all of the results. Every process must call this.
        """
        hands = dict(zip(self._devices, deal(steps, len(self._devices)), strict=True))
        if len(hands) > 1:  # stacking waits for all devices, so they first finish
            train = self._in_advance(train, hands)
        newest = {}
        for turn in range(max(map(len, hands.values()))):
            for device in self.local:
                if turn < len(hands[device]):
                    newest[device] = train(device, hands[device][turn])
            # A device that has no more clients sends its last one again.
            slots = np.array([hand[: turn + 1][-1] for hand in hands.values()])
            rows = self.joined(newest.values(), are_rows=True)
            shapes = [x.shape for x in jax.tree.leaves(rows)]
            if self._put is None or shapes != self._shapes:
                self._shapes = shapes
                self._stack, self._put = self._new_stack(rows)
            self._stack = jax.block_until_ready(self._put(self._stack, rows, slots))
        return self._stack

    def _in_advance(
        self, train: Callable[[Device, int], Tree], hands: Mapping[Device, list[int]]
    ) -> Callable[[Device, int], Tree]:
        results = {}

        def work(device: Device) -> None:
            for slot in hands[device]:
                results[slot] = jax.block_until_ready(train(device, slot))

        with ThreadPoolExecutor(len(self.local)) as threads:
            list(threads.map(work, self.local))
        return lambda device, slot: results.pop(slot)

    def _new_stack(self, rows: Tree) -> tuple[Tree, Callable[..., Tree]]:
        """Return an empty stack, and the function that writes rows into it."""
        shapes = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((self._cohort, *x.shape[1:]), x.dtype), rows
        )

        def sharding(stack: jax.ShapeDtypeStruct) -> NamedSharding:
            spec = spec_of(stack, len(self._devices)) if self._divides else P()
            return NamedSharding(self._mesh, spec)

        shardings = jax.tree.map(sharding, shapes)

        def new_stack() -> Tree:
            return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)

        def put(stack: Tree, rows: Tree, slots: jax.Array) -> Tree:
            rows = lax.with_sharding_constraint(rows, shardings)
            return jax.tree.map(lambda x, new: x.at[slots].set(new), stack, rows)

        return (
            jax.jit(new_stack, out_shardings=shardings)(),
            jax.jit(put, out_shardings=shardings, donate_argnums=0),
        )
