"""Check whether processes can connect to each other, on one host or between two."""

import contextlib
import json
import os
import re
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from bagua_jax import processes
from bagua_jax._internal.system import accelerators, windows
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.processes import addresses, devices, launchers

_TIMEOUT = 10.0
"""Seconds without a message after which the connection counts as broken."""
_BULK_BYTES = 2**22
"""Bytes sent in each direction to measure the bandwidth."""
_CLOCK_TOLERANCE = 2.0
"""Seconds by which two clocks may differ."""
_VARIABLE_PREFIXES = (
    *("SLURM_", "MPI_LOCAL", "OMPI_COMM_WORLD_", "PALS_", "TORCHELASTIC_", "JAX_"),
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_", "KUBERNETES_"),
    *("CUDA_VISIBLE", "NCCL_", "GLOO_", "BAGUA_JAX_", "XLA_FLAGS", "NPROC"),
    *("http_proxy", "https_proxy", "grpc_proxy", "no_proxy"),
)
_HARMLESS = re.compile(
    r"""SLURM_(JOB_ID|PROCID|LOCALID|NODEID|NTASKS(_PER_NODE)?|CPUS_PER_TASK)
    | SLURM_(JOB|STEP)_(NODELIST|NUM_NODES|NUM_TASKS|TASKS_PER_NODE|GPUS|PARTITION)
    | SLURM_GPUS(_ON_NODE|_PER_NODE|_PER_TASK)? | SLURM_RESTART_COUNT
    | MPI_LOCAL(NRANKS|RANKID) | OMPI_COMM_WORLD_(LOCAL_)?(RANK|SIZE)
    | PALS_(LOCAL_)?RANKID | (LOCAL_)?(RANK|WORLD_SIZE) | MASTER_(ADDR|PORT)
    | TORCHELASTIC_USE_AGENT_STORE | KUBERNETES_SERVICE_(HOST|PORT)
    | JAX_(PLATFORMS|LOCAL_DEVICE_IDS|NUM_CPU_DEVICES|ENABLE_X64)
    | JAX_(NUM_PROCESSES|PROCESS_ID)
    | JAX_COORDINATOR_(ADDRESS|BIND_ADDRESS|PORT) | (GLOO|NCCL)_SOCKET_IFNAME
    | NCCL_(DEBUG|ALGO|PROTO|NET|IB_HCA|(IB|P2P|SHM)_DISABLE)
    | BAGUA_JAX_(CACHE|COPIES|NETWORK|PROCESS)
    | CUDA_VISIBLE_DEVICES | XLA_FLAGS | NPROC | no_proxy""",
    re.VERBOSE,
)
"""The only variables whose values are shown: people paste the output into reports."""


class Finding(NamedTuple):
    """Result of one check.

    Attributes:
        kind: ``ok``, ``note``, ``WRONG``, ``next`` for the next command to run, or
            empty for a plain fact.
        text: one line.
    """

    kind: str
    text: str


# --- this host ---


def check_host() -> Iterator[Finding]:
    """Show the addresses, variables and devices that a run on this host would use."""
    for name, value in processes.environment().items():
        yield Finding("", f"{name}: {value}")
    yield Finding("", f"Python: {sys.version.split()[0]}")
    for name, address in addresses.interfaces().items():
        private = "private" if addresses.is_private(address) else "PUBLIC"
        kind = "this host only" if addresses.is_loopback(address) else private
        yield Finding("", f"interface {name}: {address} ({kind})")
    gpus = devices.visible_gpus()
    seen = "no sign of GPUs" if gpus is None else f"{gpus} GPUs"
    where = "CPUs" if devices.are_cpus() else "GPUs or TPUs"
    if stale := accelerators.stale_plugins():
        yield Finding("", f"devices: {seen}")
        for fault in stale:
            yield Finding("note" if devices.are_cpus() else "WRONG", fault)
    else:
        yield Finding("", f"devices: {seen}; JAX will compute on {where}")
    found = [k for k in sorted(os.environ) if k.startswith(_VARIABLE_PREFIXES)]
    for name in found:
        value = f"={os.environ[name]:.200}" if _HARMLESS.fullmatch(name) else " is set"
        yield Finding("", f"variable {name}{value}")
    try:
        place = launchers.find(ask=False)
    except ValueError as error:
        yield Finding("WRONG", str(error))
    else:
        if place is None:
            text = "no launcher set any variables: a run is one process"
            if "KUBERNETES_SERVICE_HOST" in os.environ:
                text = "a Kubernetes pod: `where: processes` finds the other pods"
        else:
            index, count, launcher, hosts = place.process
            text = (
                f"process {index} of {count} on {hosts} host{'s' * (hosts > 1)}, "
                f"according to {launcher}; the coordinator is {place.coordinator}"
            )
        yield Finding("", text)
    if sys.platform == "win32":
        yield Finding("note", f"training in several processes {windows.NO_PROCESSES}")
        return
    for hosts, who in ((1, "this host"), (2, "several hosts")):
        try:
            address = addresses.listening(hosts)
        except ValueError as error:
            # A run on this host alone does not need an address for other hosts.
            kind = "WRONG" if hosts == 1 else "note"
            yield Finding(kind, f"a run on {who} would stop with: {error}")
        else:
            yield Finding("ok", f"processes on {who} listen on {address}")


# --- two hosts ---


def listen(port: int, wait: float) -> Iterator[Finding]:
    """Wait for the other host on all private addresses, then check the connection.

    Args:
        port: TCP port to listen on.
        wait: seconds to wait.
    """
    usable = [a for a in addresses.interfaces().values() if addresses.is_private(a)]
    usable = [a for a in usable if not addresses.is_loopback(a)] or usable
    mine = _describe_host()  # slow, so do it before connecting
    try:
        server = socket.create_server(("", port))
    except OSError as error:
        reason = f"cannot listen on port {port}: {error.strerror}."
        yield Finding("WRONG", f"{reason} Choose another --port.")
        return
    with server:
        yield Finding("", f"listening on port {port}. Run this on the other host:")
        for address in usable:
            yield Finding("", f"  bagua-jax doctor --connect {address}:{port}")
        until = time.monotonic() + wait
        while (left := until - time.monotonic()) > 0:
            server.settimeout(left)
            try:
                sock, (who, *_) = server.accept()
            except TimeoutError:
                break
            with sock:
                if not addresses.is_private(sock.getsockname()[0]):
                    public = f"refused {who}, which connected through a public address."
                    yield Finding(
                        "note", f"{public} Set {addresses.CLOSED}=closed to allow it."
                    )
                    continue
                with contextlib.closing(_Peer(sock)) as peer:
                    try:
                        other = peer.receive()
                        if other.get("doctor") != 1:
                            continue
                    except _PeerError:  # a port scanner or a browser
                        continue
                    yield from _check_pair(peer, mine, other, f"{who}", connected=False)
                return
    yield Finding(
        "WRONG",
        f"no host connected to port {port} in {wait:g} s. If the other host reports no "
        "answer, a firewall blocks the port: open it, or choose another --port.",
    )


def connect(address: str, port: int, wait: float) -> Iterator[Finding]:
    """Connect to the listening host, then check the connection.

    Args:
        address: address of the listening host, with or without a port.
        port: used if the address has none.
        wait: seconds for which failed attempts are repeated.

    Raises:
        ConfigError: if the address is not valid.
    """
    if ":" in address.replace("::", ""):
        try:
            address, port = addresses.split(address)
        except ValueError as error:
            raise ConfigError(f"--connect: {error}") from None
    mine = _describe_host()  # slow, so do it before connecting
    until, reported = time.monotonic() + wait, ""
    while True:
        try:
            sock = socket.create_connection((address, port), min(_TIMEOUT, wait + 0.1))
            break
        except UnicodeError as error:
            raise ConfigError(f"--connect: not a host name: {error}") from None
        except OSError as error:
            reason = addresses.explain(error, address, port)
        with contextlib.suppress(OSError):
            own = {v: k for k, v in addresses.interfaces().items()}
            found = addresses.resolve(address)
            if found in own:
                reason += f". {found} is this host's own address ({own[found]})"
        if time.monotonic() >= until:
            yield Finding("WRONG", reason)
            return
        if reason != reported:
            yield Finding("note", f"{reason}. Retrying for {wait:g} s ...")
            reported = reason
        time.sleep(0.5)
    with sock, contextlib.closing(_Peer(sock)) as peer:
        own, there = sock.getsockname()[0], addresses.join(address, port)
        yield Finding("ok", f"{there} answers; it sees this host as {own}")
        yield from _check_pair(
            peer, mine | {"there": there}, None, there, connected=True
        )


class _PeerError(Exception):
    """The other host closed the connection, timed out, or sent something else."""


class _Peer:
    """A connection that carries JSON messages, one per line, and bulk data."""

    def __init__(self, sock: socket.socket):
        sock.settimeout(_TIMEOUT)
        self.is_same_host = sock.getsockname()[0] == sock.getpeername()[0]
        self._reader, self._writer = sock.makefile("rb"), sock.makefile("wb")

    def close(self) -> None:
        """Close the file objects; the socket stays open as long as they do."""
        self._reader.close()
        with contextlib.suppress(OSError):  # the other host is gone, and data is unsent
            self._writer.close()

    def send(self, **message: Any) -> None:
        with self._as_peer_errors():
            self._writer.write(json.dumps(message).encode() + b"\n")
            self._writer.flush()

    def receive(self) -> dict[str, Any]:
        with self._as_peer_errors():
            message = json.loads(self._reader.readline(2**16))
        if not isinstance(message, dict):
            raise _PeerError("another program answered")
        return message

    def send_bytes(self, size: int) -> None:
        with self._as_peer_errors():
            for _ in range(size >> 16):
                self._writer.write(bytes(2**16))
                self._writer.flush()

    def receive_bytes(self, size: int) -> None:
        with self._as_peer_errors():
            while size > 0:
                if not (more := self._reader.read1(min(size, 2**16))):
                    raise _PeerError("connection closed")
                size -= len(more)

    @contextlib.contextmanager
    def _as_peer_errors(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            raise _PeerError(f"no message for {_TIMEOUT:g} s") from None
        except (OSError, ValueError, RecursionError) as error:
            raise _PeerError(str(error) or "connection closed") from None


def _describe_host() -> dict[str, Any]:
    """Collect the facts about this host that the other host compares with its own."""
    mine: dict[str, Any] = {"doctor": 1, "host": socket.gethostname(), "fault": ""}
    mine["facts"] = {k: str(v) for k, v in processes.environment().items()}
    own = (addresses.INTERFACE, addresses.CLOSED)
    mine["variables"] = [f"{k}={os.environ[k]}" for k in own if k in os.environ]
    try:
        mine["address"] = addresses.listening(2)
    except ValueError as error:
        mine["address"], mine["fault"] = "", str(error)
        # Fall back to a local address, which is enough if both ends are on one host.
        with contextlib.suppress(ValueError):
            mine["address"] = addresses.listening()
    return mine


def _check_pair(
    peer: _Peer,
    mine: dict[str, Any],
    other: dict[str, Any] | None,
    where: str,
    *,
    connected: bool,
) -> Iterator[Finding]:
    """Check everything that processes on two hosts need; both hosts report the same.

    Args:
        peer: connection to the other host.
        mine: facts about this host.
        other: facts about the other host, if it has sent them already.
        where: address of the other host, for messages.
        connected: whether this host opened the connection, and so starts each check.
    """
    stage = "exchanging facts"
    try:
        if peer.is_same_host:  # a loopback address is enough
            mine = mine | {"fault": ""}
        peer.send(**mine)
        if other is None:
            other = peer.receive()
        first, second = (other, mine) if connected else (mine, other)
        a, b = str(first["host"])[:64], str(second["host"])[:64]
        if a == b:
            a, b = f"{a} (listening)", f"{b} (connecting)"
        yield from _compare_versions(first, a, second, b)
        stage = "comparing the clocks"
        yield from _compare_clocks(peer, a, b, connected)
        for server, name, client, serves in (
            (first, a, b, not connected),
            (second, b, a, connected),
        ):
            stage = f"connecting {client} to {name}"
            yield from _check_ephemeral_port(peer, server, name, client, serves)
        for name, target, sends in ((b, a, connected), (a, b, not connected)):
            stage = (
                f"sending {_BULK_BYTES >> 20} MiB from {name} to {target}. If small "
                "messages arrive and large ones do not, the MTU is too large for this "
                "path (a VPN?): run `ip link set dev INTERFACE mtu 1400` on both hosts"
            )
            yield _measure_bandwidth(peer, name, target, sends)
        address, port = addresses.split(second["there"])
        for rank, (name, host) in enumerate(((a, first), (b, second))):
            words = [f"RANK={rank}", "WORLD_SIZE=2", f"MASTER_ADDR={address}"]
            words += [f"MASTER_PORT={port}", *host["variables"]]
            words += ["bagua-jax run CONFIG --where processes"]
            yield Finding("next", f"on {name}: {' '.join(words)}")
    except (_PeerError, KeyError, TypeError, ValueError) as error:
        yield Finding(
            "WRONG", f"the connection to {where} failed while {stage}: {error}"
        )


def _compare_versions(
    first: Mapping[str, Any], a: str, second: Mapping[str, Any], b: str
) -> Iterator[Finding]:
    """Compare the source code and the versions of packages."""
    if differs := processes.differences(second["facts"], b, first["facts"], a):
        yield Finding("WRONG", f"{differs}. Install the same versions on both.")
    else:
        yield Finding("ok", f"{a} and {b} have the same source code and versions")


def _compare_clocks(peer: _Peer, a: str, b: str, connected: bool) -> Iterator[Finding]:
    """Measure round-trip time and clock difference, from the best of ten tries."""
    if connected:
        samples = []
        for _ in range(10):
            sent = time.time()
            peer.send(ping=1)
            there = float(peer.receive()["now"])
            back = time.time()
            samples.append((back - sent, (sent + back) / 2 - there))
        trip, ahead = min(samples)
        peer.send(trip=trip, ahead=ahead)
    else:
        for _ in range(10):
            peer.receive()
            peer.send(now=time.time())
        answer = peer.receive()
        trip, ahead = float(answer["trip"]), float(answer["ahead"])
    yield Finding("ok", f"round trip {1e3 * trip:.3g} ms")
    if abs(ahead) > _CLOCK_TOLERANCE + trip:
        late, early = (a, b) if ahead > 0 else (b, a)
        yield Finding(
            "WRONG",
            f"the clock of {early} is {abs(ahead):.0f} s ahead of the clock of {late}. "
            "Certificates may be rejected, and files look too new. Synchronize both "
            "with NTP (`timedatectl set-ntp true`).",
        )


def _check_ephemeral_port(
    peer: _Peer,
    server: Mapping[str, Any],
    name: str,
    client: str,
    serves: bool,
) -> Iterator[Finding]:
    """Test a connection to a port that the OS chooses; collectives use such ports."""
    if server["fault"]:
        yield Finding("WRONG", f"{name}: {server['fault']}")
        return
    if serves:
        with socket.create_server((server["address"], 0)) as listener:
            port = listener.getsockname()[1]
            peer.send(port=port)
            why = str(peer.receive()["why"])[:1000]
    else:
        port, why = int(peer.receive()["port"]), ""
        try:
            if not addresses.is_private(server["address"]):
                raise OSError("the address is public")
            socket.create_connection((server["address"], port), _TIMEOUT / 2).close()
        except OSError as error:
            why = addresses.explain(error, server["address"], port)
        peer.send(why=why)
    path = f"{client} to {name} at {server['address']}"
    if why:
        yield Finding(
            "WRONG",
            f"collectives cannot connect {path}: {why}. They use ports that the "
            "system chooses: open all ports between the hosts, or set "
            f"GLOO_SOCKET_IFNAME on {name} to an interface that {client} can reach.",
        )
    else:
        yield Finding("ok", f"collectives can connect {path}")


def _measure_bandwidth(peer: _Peer, source: str, target: str, sends: bool) -> Finding:
    """Send bulk data in one direction; the receiver measures the time."""
    if sends:
        peer.receive()  # the other host is ready
        peer.send_bytes(_BULK_BYTES)
        seconds = float(peer.receive()["seconds"])
    else:
        peer.send(ready=1)
        start = time.monotonic()
        peer.receive_bytes(_BULK_BYTES)
        seconds = time.monotonic() - start
        peer.send(seconds=seconds)
    rate = 8e-6 * _BULK_BYTES / max(seconds, 1e-9)
    sent = f"{_BULK_BYTES >> 20} MiB from {source} to {target}"
    return Finding("ok", f"{sent}: {rate:,.0f} Mbit/s over one connection")
