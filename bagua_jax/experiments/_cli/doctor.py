"""``bagua-jax doctor``: check whether processes on this and other hosts can connect."""

from dataclasses import dataclass

from bagua_jax._internal.system import windows
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._cli.shared.terminal import interruptible
from bagua_jax.experiments._config import require_ranges
from bagua_jax.experiments.config.messages import ConfigError


@dataclass(frozen=True)
class DoctorCommand:
    """Find out why processes on two hosts cannot connect.

    Run `bagua-jax doctor --listen` on the first host, and `bagua-jax doctor --connect
    ADDRESS` with an address of the first host on the second. Both then name the
    address, port, interface, firewall or clock that causes the problem, or print the
    commands that start a run. Without a flag, show the addresses, environment variables
    and devices that a run on this host would use.
    """

    listen: bool = False
    """Wait for the other host to connect."""
    connect: str = ""
    """Address of the listening host, such as 10.0.0.1 or 10.0.0.1:29500."""
    port: int = 29500
    """TCP port of the listening host."""
    wait: float = 600.0
    """Seconds to wait for the other host."""

    def __post_init__(self):
        require_ranges(self, {"port": (1, 65_535), "wait": (0, 10**6)}, "doctor: ")
        if self.listen and self.connect:
            raise ConfigError(
                "doctor: use --listen on one host and --connect on the other, not both."
            )


def main(command: DoctorCommand) -> int:
    """Check this host, or the connection to another; return 1 if something is wrong."""
    from bagua_jax.experiments._jobs import connectivity

    interruptible()
    if command.listen or command.connect:
        windows.refuse("doctor: training on several hosts", ConfigError)
    if command.listen:
        findings = connectivity.listen(command.port, command.wait)
    elif command.connect:
        findings = connectivity.connect(command.connect, command.port, command.wait)
    else:
        findings = connectivity.check_host()
    wrong = False
    for kind, text in findings:
        wrong |= kind == "WRONG"
        if kind != "next" or not wrong:
            print(f"{kind:>5}  {text}", flush=True)
    return base.FAILED if wrong else 0
