"""Wait until all processes of a program are present, and name the missing ones.

jaxlib aborts a process if another one never joins. So the processes first meet here, at
the coordinator's address: each connects to process 0 and sends its number, and process
0 answers when all are present.
"""

import contextlib
import errno
import json
import selectors
import socket
import time
from collections.abc import Iterable
from typing import Any

from bagua_jax._internal.warning import warn
from bagua_jax.processes import addresses

__all__ = ["Missing", "call", "listen", "meet"]

_FIRST_WARNING_S = 5.0
"""Seconds until the first warning about missing processes; doubles after each one."""
_MAX_MESSAGE_BYTES = 1024
"""Maximum bytes of a message; longer ones come from other programs."""


class Missing(ConnectionError):
    """Some processes did not join in time; the message names them."""


def listen(address: str) -> socket.socket:
    """Listen on the coordinator's address, with clear errors.

    gRPC itself crashes if the address is not this host's, and shares a port with
    another coordinator of the same user, which would mix up their processes.

    Args:
        address: ``host:port``.

    Raises:
        ConnectionError: if the port is in use.
        ValueError: if the address is not one of this host's.
    """
    host, port = addresses.split(address)
    server = None
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        server = socket.socket(found[0], socket.SOCK_STREAM)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(found[4])
        server.listen(1024)
        return server
    except (OSError, UnicodeError) as error:
        if server is not None:
            server.close()
        why = getattr(error, "strerror", None) or str(error)
        message = (
            f"processes.initialize: the coordinator cannot listen on {address}: {why}. "
            "Choose another"
        )
        if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
            raise ConnectionError(f"{message} port, or start again.") from None
        raise ValueError(
            f"{message} address of this host, in the call or in "
            "JAX_COORDINATOR_ADDRESS; with `bagua-jax launch` leave it out. If others "
            "reach this host by an address that it does not have itself (NAT), set "
            "JAX_COORDINATOR_BIND_ADDRESS to its own address."
        ) from None


def call(server: socket.socket, count: int, seconds: float, where: str) -> None:
    """In process 0, wait until all other processes have connected.

    Args:
        server: a listening socket; it is closed afterwards.
        count: number of processes, including this one.
        seconds: timeout.
        where: the address to which the others connect, for messages.

    Raises:
        Missing: if some processes are missing; the connected processes raise it too.
    """
    start, next_warning = time.monotonic(), _FIRST_WARNING_S
    present: dict[int, tuple[socket.socket, str]] = {}  # connection and host, by number
    with selectors.DefaultSelector() as selector, contextlib.ExitStack() as stack:
        stack.enter_context(server)
        selector.register(server, selectors.EVENT_READ)
        while missing := [k for k in range(1, count) if k not in present]:
            waited = time.monotonic() - start
            if waited >= min(next_warning, seconds):
                hosts = {socket.gethostname(), *(host for _, host in present.values())}
                text = _describe_missing(missing, count, where, sorted(hosts))
                if addresses.is_loopback(own := server.getsockname()[0]):
                    text += (
                        f" Only this host can reach {own}; for other hosts, give the "
                        "coordinator an address of their network."
                    )
                if waited >= seconds:
                    text += f" Process 0 waited for {seconds:g} s."
                    _send(present.values(), {"missing": text})
                    raise Missing(f"processes.initialize: {text}")
                warn(f"{text} Process 0 waits for up to {seconds:g} s.")
                next_warning *= 2
            timeout = max(min(next_warning, seconds) - waited, 0)
            for key, _ in selector.select(timeout):
                peer: Any = key.fileobj
                if peer is server:
                    with contextlib.suppress(OSError):
                        peer = stack.enter_context(server.accept()[0])
                        peer.settimeout(0.5)
                        selector.register(peer, selectors.EVENT_READ)
                    continue
                message = _receive(peer)
                hosts_by_number = {k: host for k, (_, host) in present.items()}
                problem = _find_problem(message, count, hosts_by_number)
                if message and not problem:
                    present[message["process"]] = peer, str(message.get("host"))[:64]
                    continue
                # The peer has exited and may connect again, or is another program.
                present = {k: v for k, v in present.items() if v[0] is not peer}
                if problem:
                    warn(problem)
                    _send([(peer, "")], {"wrong": problem})
                selector.unregister(peer)
                peer.close()
        server.close()  # JAX's coordinator needs this port next
        _send(present.values(), {"all": count})
        deadline = time.monotonic() + 1.0
        # Let the peers close first, because the side that closes first keeps its port
        # blocked.
        for peer, _ in present.values():
            peer.settimeout(max(deadline - time.monotonic(), 0.001))
            with contextlib.suppress(OSError):
                peer.recv(1)


def meet(address: str, index: int, count: int, seconds: float) -> None:
    """Connect to process 0, and wait until all processes are present.

    Args:
        address: ``host:port`` of process 0.
        index: number of this process, from 1.
        count: number of processes.
        seconds: timeout.

    Raises:
        Missing: if process 0 cannot be reached, or other processes are missing.
        ValueError: if another process has the same number, or if process 0 expects a
            different number of processes.
    """
    host, port = addresses.split(address)
    start, next_warning = time.monotonic(), _FIRST_WARNING_S
    hello = {"process": index, "count": count, "host": socket.gethostname()}
    while True:
        remaining = start + seconds - time.monotonic()
        try:
            with socket.create_connection(
                (host, port), min(max(remaining, 0.1), 5.0)
            ) as server:
                server.sendall(json.dumps(hello).encode() + b"\n")
                server.settimeout(max(remaining, 0) + 5.0)  # process 0 times out first
                answer = _receive(server)
            if "all" in answer:
                # Give process 0 time to start the coordinator. If gRPC's first
                # connection is refused, it waits a second before it tries again.
                time.sleep(0.1)
                return
            if "missing" in answer:
                raise Missing(f"processes.initialize: {answer['missing']}")
            if "wrong" in answer:
                raise ValueError(f"processes.initialize: {answer['wrong']}")
            reason = (
                "the connection was closed, by another program on that port or because "
                "process 0 exited"
            )
        except Missing:
            raise
        except UnicodeError as error:  # a name with an empty or too long part
            reason = f"{host!r} is not a valid host name: {error}"
        except OSError as error:
            reason = addresses.explain(error, host, port)
        waited = time.monotonic() - start
        text = (
            f"process {index} of {count} cannot reach process 0 at {address}: {reason}"
        )
        if waited >= seconds:
            raise Missing(
                f"processes.initialize: {text}. It tried for {seconds:g} s. Run "
                "`bagua-jax doctor` on both hosts to find the cause."
            )
        if waited >= next_warning:
            warn(f"{text}. It tries for up to {seconds:g} s.")
            next_warning *= 2
        time.sleep(min(0.25, max(seconds - waited, 0)))


def _receive(peer: socket.socket) -> dict[str, Any]:
    """Read one message; empty if the peer has exited, or is another program."""
    try:
        with peer.makefile("rb") as file:
            message = json.loads(file.readline(_MAX_MESSAGE_BYTES))
    except (OSError, ValueError, RecursionError):
        return {}
    return message if isinstance(message, dict) else {}


def _send(peers: Iterable[tuple[socket.socket, str]], message: dict[str, Any]) -> None:
    text = json.dumps(message).encode() + b"\n"
    for peer, _ in peers:
        with contextlib.suppress(OSError):
            peer.sendall(text)


def _describe_missing(
    missing: list[int], count: int, where: str, hosts: list[str]
) -> str:
    """Name up to ten missing processes, and the hosts of those that are present."""
    names = ", ".join(map(str, missing[:10]))
    names += f" and {len(missing) - 10} more" * (len(missing) > 10)
    if len(missing) > 1:
        subject = f"processes {names} of {count} have"
    else:
        subject = f"process {names} of {count} has"
    present = ", ".join(hosts[:5]) + " and others" * (len(hosts) > 5)
    return f"{subject} not connected to {where}. The others are on {present}."


def _find_problem(message: dict[str, Any], count: int, hosts: dict[int, str]) -> str:
    """Return the reason to refuse a process, or an empty string."""
    if not message:
        return ""
    index, host = message.get("process"), str(message.get("host"))[:64]
    if message.get("count") != count:
        return (
            f"process {index!s:.9} on host {host} expects {message.get('count')!s:.9} "
            f"processes, and process 0 expects {count}. Start all with the same number."
        )
    if not isinstance(index, int) or not 0 < index < count:
        return f"process {index!s:.9} on host {host} must have a number below {count}."
    if index in hosts:
        return (
            f"two processes have the number {index}, on hosts {hosts[index]} and "
            f"{host}. Give each process a different number."
        )
    return ""
