"""Addresses of hosts: which are private, where to listen, why a connection fails."""

import errno
import ipaddress
import os
import re
import socket
import struct
import sys

__all__ = [
    "CLOSED",
    "INTERFACE",
    "explain",
    "interfaces",
    "is_loopback",
    "is_private",
    "join",
    "listening",
    "loopback",
    "resolve",
    "route_to",
    "split",
    "towards",
]

CLOSED = "BAGUA_JAX_NETWORK"
"""Set this variable to ``closed`` to allow public addresses behind a firewall."""
INTERFACE = "GLOO_SOCKET_IFNAME"
"""Variable that names the network interface to listen on, as in PyTorch."""


def split(address: str) -> tuple[str, int]:
    """Parse ``host:port``.

    Raises:
        ValueError: if the form is different, or the port is not in 1 to 65535.

    Example:
        >>> split("127.0.0.1:9000"), split("[::1]:9000")
        (('127.0.0.1', 9000), ('::1', 9000))
    """
    host, _, port = address.rpartition(":")
    if not host or not re.fullmatch(r"\d{1,5}", port) or not 0 < int(port) < 2**16:
        raise ValueError(
            f"an address must be host:port, with a port from 1 to 65535; got "
            f"{address!r}."
        )
    return host.strip("[]"), int(port)


def join(host: str, port: int | str) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_private(address: str) -> bool:
    """Return whether an IP address cannot be reached from the internet.

    Loopback, private and link-local addresses are private, and so is 100.64.0.0/10,
    which providers and VPNs use. With ``BAGUA_JAX_NETWORK=closed`` every address counts
    as private.

    Example:
        >>> is_private("10.0.0.5"), is_private("100.64.0.7"), is_private("8.8.8.8")
        (True, True, False)
    """
    if os.environ.get(CLOSED) == "closed":
        return True
    return not ipaddress.ip_address(address.partition("%")[0]).is_global


def is_loopback(address: str) -> bool:
    """Return whether an IP address can only be reached from its own host."""
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback


def resolve(host: str) -> str:
    """Return the first IP address of a host.

    Raises:
        OSError: if the host name does not resolve.
    """
    try:
        return str(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][4][0])
    except UnicodeError as error:  # a name with an empty or overlong part
        raise OSError(str(error)) from None


def loopback(address: str) -> str:
    """Return the IP address of ``host:port`` if it is a loopback address, or "".

    Example:
        >>> loopback("127.0.0.1:9000"), loopback("10.0.0.1:9000")
        ('127.0.0.1', '')
    """
    try:
        found = resolve(split(address)[0])
    except (OSError, ValueError):  # connecting later raises a clear error
        return ""
    return found if is_loopback(found) else ""


def interfaces() -> dict[str, str]:
    """Return the IPv4 address of each network interface of this host.

    Returns:
        Addresses by interface; empty if the operating system is not Linux.
    """
    found = {}
    if sys.platform.startswith("linux"):
        try:
            import fcntl
        except ImportError:
            return found
        get_address = 0x8915  # SIOCGIFADDR
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            for _, name in socket.if_nameindex():
                request = struct.pack("256s", name.encode())
                try:
                    answer = fcntl.ioctl(probe.fileno(), get_address, request)
                except OSError:  # no IPv4 address
                    continue
                found[name] = socket.inet_ntoa(answer[20:24])
    return found


def listening(hosts: int = 1, coordinator: str = "") -> str:
    """Return the address on which this process listens.

    It is the address of the interface in ``GLOO_SOCKET_IFNAME``. Without that, it is
    the coordinator's address if that is a loopback address, because all processes are
    then on this host; otherwise it is the address to which the host's name resolves.

    Args:
        hosts: number of hosts with processes.
        coordinator: ``host:port`` of the coordinator, if known.

    Returns:
        A loopback or private address of this host.

    Raises:
        ValueError: if the host's name resolves to no address, to another host's, to a
            public one, or to a loopback address although there are several hosts.
    """
    name, own = socket.gethostname(), interfaces()
    usable = [f"{k} ({v})" for k, v in own.items() if k != "lo" and is_private(v)]
    hint = (
        f"Set {INTERFACE} to the interface of the cluster's "
        f"network{', such as ' + ' or '.join(usable) if usable else ''}, or map "
        f"{name!r} to this host's own private address in /etc/hosts."
    )
    if chosen := os.environ.get(INTERFACE, "").partition(",")[0]:
        if chosen not in own:
            raise ValueError(
                f"processes.start: {INTERFACE} must name one interface of this host "
                f"with an IPv4 address ({', '.join(own)}); got {chosen!r}."
            )
        address, subject = own[chosen], f"interface {chosen} has the address"
    elif coordinator and (local := loopback(coordinator)):
        return local
    else:
        subject = f"this host's name {name!r} resolves to"
        try:
            address = resolve(name)
        except OSError as error:
            raise ValueError(
                f"processes.start: {subject} no address, so processes cannot listen "
                f"there: {error}. {hint}"
            ) from None
    if not _is_this_host(address):
        raise ValueError(
            f"processes.start: {subject} {address}, which is not an address of this "
            f"host: collectives would hang. {hint}"
        )
    if not is_private(address):
        raise ValueError(
            f"processes.start: {subject} {address}, a public address, where anyone "
            f"could join the collectives. {hint} If a firewall closes this network to "
            f"others, set {CLOSED}=closed."
        )
    if is_loopback(address) and hosts > 1:
        raise ValueError(
            f"processes.start: {subject} {address}, and there are {hosts} hosts: the "
            f"others cannot reach it. {hint}"
        )
    return address


def _is_this_host(host: str) -> bool:
    """Return whether this host can listen on a name or an IP address."""
    try:
        address = resolve(host)
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


def towards(address: str) -> str:
    """Return this host's address on the route to ``ip:port``; nothing is sent.

    ``GLOO_SOCKET_IFNAME`` takes precedence, as in :func:`listening`.

    Example:
        >>> towards("127.0.0.1:9000")
        '127.0.0.1'
    """
    own = route_to(address)
    return own if is_private(own) and not os.environ.get(INTERFACE) else listening()


def route_to(address: str) -> str:
    """Return the address from which this host reaches ``host:port``, even if public.

    Raises:
        OSError: if the name does not resolve, or there is no route.
    """
    host, port = split(address)
    host = resolve(host)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, port))  # this sends nothing
        return probe.getsockname()[0]


def explain(error: OSError, host: str, port: int) -> str:
    """Explain why a connection to ``host:port`` failed, and what to check.

    Example:
        >>> explain(ConnectionRefusedError(errno.ECONNREFUSED, "refused"), "b", 9000)
        'host b answers, but nothing listens on port 9000 there: the other process has \
not started, has ended, or listens on another address'
    """
    if isinstance(error, socket.gaierror):
        return (
            f"the name {host!r} resolves to no address here: check its spelling, DNS "
            "and /etc/hosts, or use an IP address"
        )
    if error.errno == errno.ECONNREFUSED:
        return (
            f"host {host} answers, but nothing listens on port {port} there: the other "
            "process has not started, has ended, or listens on another address"
        )
    if isinstance(error, TimeoutError) or error.errno == errno.ETIMEDOUT:
        return (
            f"host {host} does not answer on port {port}: a firewall or a cloud's "
            "security group drops the connection, or the host is off or in another "
            "network"
        )
    if error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH):
        return (
            f"there is no route to host {host}: the host is off, in another network, "
            "or a firewall rejects the connection"
        )
    return f"the connection to host {host}, port {port}, failed: {error}"
