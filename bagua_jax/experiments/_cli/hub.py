"""``bagua-jax hub`` and ``bagua-jax watch``: serve and watch the store of islands."""

import collections
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import tyro

from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._config import require_ranges
from bagua_jax.experiments.config.messages import ConfigError

# Minimum seconds between two reports of refused connections. The limit is needed
# because a refused learner retries ten times per second.
_REPORT_EVERY_S = 60.0


@dataclass(frozen=True)
class HubCommand:
    """Serve a folder to islands on other hosts, until Ctrl-C.

    The environment variable BAGUA_JAX_SECRET must have the same value as for the
    learners (the workers of `async --exchange islands`). Learners on this host may use
    the folder directly. A hub may be stopped and restarted at any time.
    """

    folder: tyro.conf.Positional[Path]
    """Folder to serve; it is created if it is missing."""
    address: Annotated[tyro.conf.Positional[str], tyro.conf.arg(metavar="HOST:PORT")]
    """Loopback or private address of this host on which to listen."""


@dataclass(frozen=True)
class WatchCommand:
    """Show which islands train, wait or are silent, by reading only their store."""

    store: Annotated[
        tyro.conf.Positional[str], tyro.conf.arg(metavar="FOLDER|HOST:PORT")
    ]
    """The islands' shared folder, the hub that serves it, or s3://BUCKET/PREFIX."""
    seconds: float = 3.0
    """Seconds to watch the islands; it should exceed the time of one step."""

    def __post_init__(self):
        require_ranges(self, {"seconds": (0, 10**6)}, "--")


def main(command: HubCommand) -> int:
    """Run a hub."""
    try:
        from bagua_jax.asynchrony.hub import Hub, secret_of_environment

        hub = Hub(command.folder, command.address, secret_of_environment())
    except (ValueError, ImportError) as error:
        hint = " It is read from BAGUA_JAX_SECRET." if "secret" in str(error) else ""
        raise ConfigError(f"{error}{hint}") from None
    with hub:
        console = base.console()
        console.print(
            f"{command.folder} is served at {command.address}", soft_wrap=True
        )
        try:
            reported = collections.Counter[str]()
            while True:
                closed = collections.Counter(dict(hub.strangers))
                new, reported = closed - reported, closed
                if new:
                    console.print(_describe_refused(new), soft_wrap=True)
                time.sleep(_REPORT_EVERY_S if new else 1.0)
        except KeyboardInterrupt:
            console.print("the hub is closed. Its folder contains the whole run.")
    return 0


def _describe_refused(counts: dict[str, int]) -> str:
    reasons = "; ".join(f"{count} x {reason}" for reason, count in counts.items())
    return (
        f"refused attempts to connect: {reasons}. Learners need the hub's value of "
        "BAGUA_JAX_SECRET."
    )


def watch(command: WatchCommand) -> int:
    """Print a table of learners."""
    from bagua_jax.asynchrony import read_status
    from bagua_jax.asynchrony._islands.stored import open_run
    from bagua_jax.experiments._reports.terminal import Table

    try:
        store, _ = open_run(command.store, None, "watch")
        found = read_status(store, command.seconds)
    except (ValueError, ImportError, FileNotFoundError) as error:
        raise ConfigError(str(error)) from None
    headers = ["learner", "state", "moves", "largest delay", "steps", "steps/s"]
    headers += ["waited", "unsent steps", "residual", "norm", "loss", "refused"]
    rows = []
    for one in found.learners:
        moves = f"{one.moves} of {found.recent}", f"{one.latest} versions"
        reported = [
            str(one.steps),
            f"{one.steps_per_s:.3g}",
            f"{one.waited_s:.3g} s",
            str(one.unsent_steps),
            f"{one.residual:.3g}",
        ]
        if one.state == "left":  # a learner deletes these numbers when it leaves
            reported = ["-"] * len(reported)
        health = ["-" if x is None else f"{x:.3g}" for x in (one.norm, one.loss)]
        health.append(str(one.refused))
        rows.append([str(one.learner), one.state, *moves, *reported, *health])
    title = (
        f"version {found.version}, {found.age_s:.0f} s old; a new version every "
        f"{found.every_s:.3g} s"
    )
    console = base.console()
    console.print(Table(headers, rows, title=title))
    console.print(
        f"moves, largest delay, refused: in the last {found.recent} versions. "
        "residual: norm of the compression error that is not sent yet. "
        "norm: of the newest move. "
        f"Saved versions: {', '.join(map(str, found.saved)) or 'none'}.",
        style="dim",
    )
    return 0
