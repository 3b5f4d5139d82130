"""Test `bagua-jax doctor` on one host and between two network namespaces."""

import socket
import subprocess
import sys
import threading

import pytest

from bagua_jax.experiments._jobs import connectivity

pytestmark = pytest.mark.quick

KINDS = ["ok"] * 7 + ["next"] * 2
LAUNCHERS = ("SLURM_", "OMPI_", "RANK", "WORLD_SIZE", "MASTER_", "GLOO_", "BAGUA_JAX_")


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch):
    for name in list(connectivity.os.environ):
        if name.startswith(LAUNCHERS):
            monkeypatch.delenv(name)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def test_doctor_reports_the_setup_of_a_single_host(lab, monkeypatch):
    status, out, _ = lab.main("doctor")
    assert status == 0
    assert "JAX will compute on CPUs" in out and "version of jax: " in out
    assert "a run is one process" in out and "ok  processes on this host listen" in out
    variables = {"RANK": "1", "WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2"}
    variables |= {"MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "29500"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    status, out, _ = lab.main("doctor")
    assert "process 1 of 4 on 2 hosts, according to torchrun" in out
    assert (
        "the coordinator is 10.0.0.1:29500" in out
        and "variable MASTER_PORT=29500" in out
    )
    monkeypatch.setenv("RANK", "four")
    status, out, _ = lab.main("doctor")
    assert status == 1 and "WRONG  processes.find: RANK must be a number" in out


def test_wrong_flags_are_refused(lab):
    for words, why in (
        (["--listen", "--connect", "127.0.0.1"], "use --listen on one host"),
        (["--port", "0"], "port: must be"),
        (["--connect", "127.0.0.1:x", "--wait", "0"], "must be host:port"),
        (["--connect", "a..b", "--wait", "0"], "--connect: not a host name"),
    ):
        status, out, err = lab.main("doctor", *words)
        assert status == 2 and why in err, (out, err)


def test_two_processes_connect_despite_an_unrelated_connection():
    port, found = free_port(), {}

    def listen():
        found["listens"] = list(connectivity.listen(port, 600.0))

    thread = threading.Thread(target=listen)
    thread.start()
    while True:  # retry until the thread is listening
        try:
            stranger = socket.create_connection(("127.0.0.1", port))
            break
        except ConnectionRefusedError:
            pass
    with stranger:
        stranger.sendall(b"GET / HTTP/1.1\r\n\r\n")
        first, *connects = connectivity.connect(f"127.0.0.1:{port}", 1, 600.0)
    thread.join()
    assert first.text.startswith(f"127.0.0.1:{port} answers")
    assert [each.kind for each in connects] == KINDS[1:]
    assert found["listens"][-len(connects) :] == connects  # both report the same
    assert "RANK=1 WORLD_SIZE=2 MASTER_ADDR=127.0.0.1" in connects[-1].text


def test_a_missing_host_is_reported():
    port = free_port()
    (finding,) = connectivity.connect("127.0.0.1", port, 0.0)
    assert finding.kind == "WRONG" and f"nothing listens on port {port}" in finding.text
    assert "this host's own address" in finding.text or sys.platform != "linux"
    *_, last = connectivity.listen(port, 0.01)
    assert last.kind == "WRONG" and "no host connected to port" in last.text
    with socket.create_server(("", port)):
        (taken,) = connectivity.listen(port, 0.01)
    assert "cannot listen on port" in taken.text


def check_pair(first: dict, second: dict) -> list[list[connectivity.Finding]]:
    """Check the connection between two hosts with these facts."""
    common = {"address": "127.0.0.1", "fault": "", "facts": {}, "variables": []}
    first = common | {"host": "a", "there": "10.0.0.1:9"} | first
    second = common | {"host": "b", "there": "10.0.0.1:9"} | second
    found: list = [[], []]
    with socket.create_server(("127.0.0.1", 0)) as server:
        ends = [socket.create_connection(server.getsockname()), server.accept()[0]]
    peers = [connectivity._Peer(one) for one in ends]
    for peer in peers:
        peer.is_same_host = False

    def connect():
        found[1] += connectivity._check_pair(
            peers[0], second, None, "a", connected=True
        )

    thread = threading.Thread(target=connect)
    thread.start()
    other = peers[1].receive()
    found[0] += connectivity._check_pair(peers[1], first, other, "b", connected=False)
    thread.join()
    for one in ends:
        one.close()
    return found


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        (
            {"facts": {"jax": "0.10"}},
            {"facts": {"jax": "0.12"}},
            "jax is 0.12 in b and",
        ),
        ({}, {"address": "", "fault": "b's name is wrong"}, "b: b's name is wrong"),
        ({"address": "127.0.0.2"}, {}, "cannot connect b to a at 127.0.0.2: "),
    ],
)
def test_both_hosts_report_the_same_problem(monkeypatch, first, second, words):
    """The address 127.0.0.2 counts as public here, so no host connects to it."""
    monkeypatch.setattr(
        connectivity.addresses, "is_private", lambda at: at != "127.0.0.2"
    )
    for findings in check_pair(first, second):
        (wrong,) = [text for kind, text in findings if kind == "WRONG"]
        assert words in wrong


def test_a_clock_offset_between_hosts_is_reported():
    class Peer:
        send = staticmethod(lambda **message: None)
        receive = staticmethod(lambda: {"now": 0, "trip": 0.01, "ahead": -90.0})

    _, wrong = connectivity._compare_clocks(Peer, "a", "b", connected=False)
    assert (
        wrong.kind == "WRONG"
        and "the clock of a is 90 s ahead of the clock of b" in wrong.text
    )


JOIN = "from bagua_jax import processes as p; p.start(2); print(p.count(), p.hosts())"
NAMESPACES = """
set -e
ip link set lo up
unshare -n sleep 600 & other=$!
trap "kill $other" EXIT
own=$(readlink /proc/self/ns/net)
while [ "$(readlink /proc/$other/ns/net)" = "$own" ]; do sleep 0.1; done
ip link add a0 type veth peer name b0
ip link set b0 netns $other
ip addr add 10.9.0.1/24 dev a0; ip link set a0 up
there="nsenter -t $other -n env GLOO_SOCKET_IFNAME=b0"
$there ip addr add 10.9.0.2/24 dev b0
$there ip link set b0 up
$there ip link set lo up
export GLOO_SOCKET_IFNAME=a0
set +e
"$1" -m bagua_jax.experiments doctor --listen > /dev/null & first=$!
$there "$1" -m bagua_jax.experiments doctor --connect 10.9.0.1; echo "status $?"
wait $first; echo "status $?"
export WORLD_SIZE=2 MASTER_ADDR=10.9.0.1 MASTER_PORT=29500
RANK=0 "$1" -c "$2" > /dev/null & first=$!
RANK=1 $there "$1" -c "$2"
wait $first
"""


def may_make_namespaces() -> bool:
    try:
        tried = ["unshare", "-rn", "ip", "link", "add", "a0", "type", "veth"]
        return subprocess.run(tried, capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


@pytest.mark.release
@pytest.mark.skipif(not may_make_namespaces(), reason="needs network namespaces")
def test_two_hosts_connect_through_the_interfaces_that_doctor_approves():
    """Two hosts connect through the interfaces that GLOO_SOCKET_IFNAME names.

    The host name alone would not work: it resolves to one address, which the other
    namespace cannot reach.
    """
    words = ["unshare", "-rn", "bash", "-c", NAMESPACES, "bash", sys.executable, JOIN]
    ran = subprocess.run(words, capture_output=True, text=True)
    assert ran.stdout.count("status 0\n") == 2, ran
    assert "collectives can connect" in ran.stdout and "at 10.9.0.2\n" in ran.stdout
    assert "GLOO_SOCKET_IFNAME=b0 bagua-jax run" in ran.stdout
    assert "2 ['" in ran.stdout, ran  # Gloo may print on the same line first
