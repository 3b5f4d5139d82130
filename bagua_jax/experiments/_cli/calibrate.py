"""``bagua-jax calibrate``: measure the network, and save it as a file."""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._config import require_ranges
from bagua_jax.experiments._jobs import supervise
from bagua_jax.experiments._store.folders import require_writable

if TYPE_CHECKING:
    from rich.console import Console


_SIZES = tuple(1024 * 4**k for k in range(8))  # bytes, up to 16 MiB
_QUICK = tuple(1024 * 16**k for k in range(4))  # up to 4 MiB


@dataclass(frozen=True)
class CalibrateCommand:
    """Measure the network between workers, and save it as a file.

    Other commands accept the file with `--network FILE`. Start this command in several
    processes to measure the network between them: `bagua-jax launch -n 4 -- calibrate`,
    or with mpiexec or srun. In one process it measures the links between the devices.
    It times all-reduce, all-gather, all-to-all and permute with 1 KB to 16 MB, and
    compressors. That takes one or two minutes; do not run other programs meanwhile.

    Attributes:
        output: File to write; an existing one is replaced.
        workers: Number of workers. The default is one per process, or one per device if
            there is only one process.
        quick: Use fewer sizes and repetitions, so that it takes only seconds.
    """

    output: Path = Path("network.yaml")
    workers: int = 0
    quick: bool = False

    def __post_init__(self):
        require_ranges(self, {"workers": (0, 4_096)}, "--")


def main(command: CalibrateCommand) -> int:
    """Measure the network, print the tables, and write the file."""
    require_writable(command.output.absolute().parent)
    nodes = _join_and_count_nodes(command)

    from bagua_jax import Workers, network, processes
    from bagua_jax._internal.system.machine import processor
    from bagua_jax.experiments._advice import calibrated
    from bagua_jax.network import measuring

    workers = Workers.devices(command.workers or None)
    n = workers.num_workers
    per_node = n // nodes
    repeats = 3 if command.quick else 7
    codecs = [make() for make in calibrated.CODECS]
    console = base.console(quiet=not processes.is_first())
    with _show_progress(console) as say:
        seconds = measuring.time_codecs(
            workers,
            codecs,
            repeats=repeats,
            say=lambda what, share: say(what, 0.1 * share),
        )
        timings = []
        if n > 1:
            sizes = _QUICK if command.quick else _SIZES
            timings = measuring.time_exchanges(
                workers,
                sizes,
                per_node=per_node,
                repeats=repeats,
                say=lambda what, share: say(what, 0.1 + 0.9 * share),
            )
    console.print(calibrated.codecs(seconds))
    if n == 1:
        console.print(
            "One worker has no links, so no file was written. To measure links between "
            "processes, run `bagua-jax launch -n 4 -- calibrate`; between devices of "
            "one process, `bagua-jax calibrate --workers 4`.",
        )
        return 0
    found = network.fit_network(
        timings,
        nodes,
        per_node,
        name=command.output.stem,
        origin=f"measured {time.strftime('%Y-%m-%d')} between {n} workers, "
        f"{processor()}",
        codecs=seconds,
    )
    console.print(calibrated.exchanges(found, timings))
    console.print(calibrated.CAPTION, style="dim")
    console.print(str(found))
    if processes.is_first():
        network.save(found, command.output)
    console.print(f"written: {command.output}", soft_wrap=True)
    return 0


def _join_and_count_nodes(command: CalibrateCommand) -> int:
    """Join the other processes, if there are any, and return the number of nodes.

    Nodes are hosts; on a single host each process counts as a node.
    """
    from bagua_jax.experiments._step import devices
    from bagua_jax.processes import _listening

    place = devices.find_process()
    if place is not None:
        workers = command.workers or place.count
        devices.join_processes(workers, {"quick": command.quick})
        return place.hosts if place.hosts > 1 else place.count
    _listening.choose_alone()
    if command.workers:
        devices.request_host_devices(command.workers)
    return 1


@contextlib.contextmanager
def _show_progress(console: "Console") -> Iterator[Callable[[str, float], None]]:
    """Show progress: a live bar on a terminal, otherwise a line every 10 %."""
    from bagua_jax.experiments._train import progress

    shown = -1.0
    with progress.of_parts(console) as show:

        def say(what: str, share: float) -> None:
            nonlocal shown
            supervise.beat("measuring", "calibrate", 0)
            if console.is_terminal or not shown <= share < shown + 0.1:
                shown = share
                show(what, share)

        yield say
