"""Predict what ``background=True`` costs a node's host: copies, CPU time and memory.

The constants are assumptions: the background has not been run on an accelerator.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from bagua_jax.entries import Late
from bagua_jax.experiments._setup import catalog, round_length

COPY_BYTES = 4  # per parameter, round and direction
COPY_RATE = 25e9  # bytes/s of a node: pinned memory over 16 lanes of PCIe 4
CPU_SECONDS = 20e-9  # per parameter and round; streaming_diloco with 4 bits, AMD EPYC
CORES = 4  # that are free for each GPU
STATE_BYTES = 20  # per parameter, at most
MEMORY = 128e9  # bytes that the host has for each GPU

ASSUMPTIONS = (
    f"In each round the background copies {COPY_BYTES} bytes per parameter to the host "
    f"and back at {COPY_RATE / 1e9:g} GB/s, while the GPUs wait. The host computes "
    f"{CPU_SECONDS * 1e9:g} ns per parameter on {CORES} cores per GPU, and holds "
    f"{STATE_BYTES} bytes per parameter in its {MEMORY / 1e9:g} GB per GPU."
)


class Host(NamedTuple):
    """The host of a node.

    Attributes:
        parameters: of all models that the node's workers hold.
        gpus: of the node.

    Example:
        >>> Host(7e9, gpus=8).memory / 1e9, Host(70e9, gpus=8).has_room
        (140.0, False)
    """

    parameters: float
    gpus: int

    @property
    def memory(self) -> float:
        """Bytes of the algorithm's state."""
        return STATE_BYTES * self.parameters

    @property
    def has_room(self) -> bool:
        """Whether the state fits into the host's memory."""
        return self.memory <= MEMORY * self.gpus

    def waiting(
        self, exchange: float, step: float, period: float, late: Late | None
    ) -> float:
        """Predict the seconds that the background adds to a step.

        Copies are charged in full. The host's work lengthens the exchange, and later
        steps hide both.

        Args:
            exchange: mean seconds of communication per step.
            step: seconds of a step alone.
            period: steps in which the whole model is exchanged once.
            late: how long an exchange may take; ``None`` if the step waits for it.
        """
        copies = 2 * COPY_BYTES * self.parameters / COPY_RATE / period
        exchange += CPU_SECONDS * self.parameters / (CORES * self.gpus) / period
        return copies + (late.exposed(exchange, step + copies) if late else exchange)


def period(algorithm: str, arguments: Mapping[str, Any]) -> float:
    """Return the number of steps in which the host gets the whole model once."""
    defaults = {k: x.default for k, x in catalog.parameters(algorithm).items()}
    steps = round_length.mean_steps(
        catalog.entry(algorithm), defaults | dict(arguments)
    )
    return float(steps or 1)
