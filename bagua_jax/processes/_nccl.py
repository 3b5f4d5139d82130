"""Keep NCCL, which connects GPUs, off public addresses.

NCCL opens ports without authentication, even for the GPUs of one process. By default it
prefers any interface to the loopback. This module follows ``ncclFindInterfaces`` of
NCCL 2.32, and has never run with NCCL itself.
"""

import contextlib
import ipaddress
import os
import re
from collections.abc import Iterable
from pathlib import Path

from bagua_jax._internal.system import machine
from bagua_jax.processes import addresses

INTERFACES = "NCCL_SOCKET_IFNAME"
_DEFAULTS = "ib", "^docker,lo,virbr", "docker", "lo"  # the first that matches counts
_IPV6_TABLE = Path("/proc/net/if_inet6")
_SYSTEM_FILE = "/etc/nccl.conf"


def stay_on_this_host() -> None:
    """Let NCCL listen only on the loopback, unless the user has named interfaces."""
    if os.environ.get(INTERFACES) == "":  # for NCCL it is then unset
        del os.environ[INTERFACES]
    machine.set_for_this_host(INTERFACES, "lo")


def keep_private(address: str, *, is_one_host: bool) -> None:
    """Check the interfaces that NCCL would take, and choose one if any is public.

    A private choice of NCCL is kept, because it may include faster cards.

    Args:
        address: a private address of this host, at which other processes reach it.
        is_one_host: whether all processes are on this host.

    Raises:
        ValueError: if the user has named a public interface, or no other one is left.
    """
    if is_one_host:
        stay_on_this_host()
    own = _addresses()
    given = _setting(INTERFACES)
    choices = (_matching(pattern, own) for pattern in ([given] if given else _DEFAULTS))
    taken = next(filter(None, choices), [])
    public = [f"{x} ({own[x]})" for x in taken if not addresses.is_private(own[x])]
    if not public:
        return
    usable = [name for name in own if name != "lo" and own[name] == address]
    if usable and not given:
        os.environ.pop(INTERFACES, None)
        machine.set_for_this_host(INTERFACES, f"={usable[0]}")
        return
    cause = f"with {INTERFACES}={given}, " if given else ""
    raise ValueError(
        f"{cause}NCCL would listen on {', '.join(public)}, a public address, where "
        f"anyone could join the collectives. Set {INTERFACES} to an interface with a "
        "private address; on one host, lo will do. If a firewall closes this network "
        f"to others, set {addresses.CLOSED}=closed."
    )


def _matching(pattern: str, names: Iterable[str]) -> list[str]:
    """Select names by a list of prefixes; ``^`` negates it, and ``=`` makes it exact.

    >>> _matching("^=eth1,lo", ["lo", "eth1", "eth10"]), _matching("ib", ["lo", "ib0"])
    (['eth10'], ['ib0'])
    """
    is_negated = pattern.startswith("^")
    pattern = pattern.removeprefix("^")
    is_exact = pattern.startswith("=")
    entries = pattern.removeprefix("=").split(",")
    listed = tuple(entry.partition(":")[0] for entry in entries if entry)
    return [
        name
        for name in names
        if (name in listed if is_exact else name.startswith(listed)) != is_negated
    ]


def _addresses() -> dict[str, str]:
    """Return the address that NCCL takes on each interface; it prefers IPv4."""
    ipv6: dict[str, str] = {}
    with contextlib.suppress(OSError):
        for line in _IPV6_TABLE.read_text("utf-8").splitlines():
            digits, *_, name = line.split()
            address = ipaddress.IPv6Address(int(digits, 16))
            if address.is_global or name not in ipv6:
                ipv6[name] = str(address)
    family = _setting("NCCL_SOCKET_FAMILY")
    if family == "AF_INET6":
        return ipv6
    return ({} if family == "AF_INET" else ipv6) | addresses.interfaces()


def _setting(name: str) -> str:
    """Read a setting of NCCL from the environment, or else from its files."""
    if name in os.environ:
        return os.environ[name]
    of_user = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    for file in (of_user, _SYSTEM_FILE):
        with contextlib.suppress(OSError):
            text = Path(file).read_text("utf-8", errors="replace")
            if found := re.search(rf"^{name}=(.*)$", text, re.MULTILINE):
                return found[1]
    return ""
