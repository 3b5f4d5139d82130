"""Errors are told apart by their type and the state of connections, not by words."""

import socket
import sys
from unittest import mock

import jax
import pytest
from jax.errors import JaxRuntimeError

from bagua_jax import elastic
from bagua_jax.elastic import _errors, _membership, _supervisor

pytestmark = pytest.mark.quick

GLOO = "UNKNOWN: Gloo all-reduce failed: Connection closed by peer"


@pytest.mark.parametrize(
    "error",
    [
        KeyError("connection_id"),
        ConnectionError("the data set is unavailable"),
        TimeoutError("deadline of the socket"),
        RuntimeError(GLOO),
        ValueError("nccl is not a valid name"),
        JaxRuntimeError("RESOURCE_EXHAUSTED: out of memory in a buffer of NCCL"),
    ],
)
def test_an_error_of_the_program_is_never_blamed_on_the_network(error):
    assert not _errors.is_from_network(error, None)


@pytest.mark.parametrize("kind", [JaxRuntimeError, ValueError])
def test_an_error_of_xla_is_found_behind_one_of_the_program(kind):
    error = KeyError("step")
    error.__cause__, cause = (kind(GLOO),) * 2
    cause.__context__ = error  # a cycle
    assert _errors.is_from_network(error, None)


@pytest.mark.parametrize(
    ("text", "is_network"),
    [
        ("INTERNAL: NCCL operation ncclGroupEnd() failed: remote process exited", True),
        ("INTERNAL: closed by peer. Last NCCL error (maybe unrelated): remote", True),
        ("FAILED_PRECONDITION: NcclCommunicator aborted", True),
        ("FAILED_PRECONDITION: Incarnation id 7 is stale", True),
        ("DEADLINE_EXCEEDED: Barrier timed out", True),
        (GLOO, True),
        ("INTERNAL: CUDA error: CUDA_ERROR_ILLEGAL_ADDRESS", False),
        ("INTERNAL: Autotuning failed for HLO: %fusion", False),
        ("UNKNOWN: CUDNN_STATUS_EXECUTION_FAILED", False),
        ("INTERNAL: CpuCallback error calling callback: Traceback\n  NCCL", False),
    ],
)
def test_on_gpus_only_errors_of_collectives_are_the_networks(text, is_network):
    error = JaxRuntimeError(text)
    assert _errors.is_from_network(error, None, uses_nccl=True) == is_network


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_failed_callback_is_the_programs_error_while_all_connections_hold():
    def fail(x):
        raise OSError("UNAVAILABLE: gloo lost its connection")

    with pytest.raises((JaxRuntimeError, ValueError)) as raised:
        jax.jit(lambda x: jax.pure_callback(fail, x, x))(1.0).block_until_ready()
    before = _errors.connections()
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as ours:
            peers = {(ours.fileno(), server.getsockname())}
            assert peers <= _errors.connections() - before
            assert not _errors.is_from_network(raised.value, peers)
            server.accept()[0].close()
            assert ours.recv(1) == b""
            assert _errors.is_from_network(raised.value, peers)


@pytest.mark.parametrize("seconds", [0, -1, float("nan")])
def test_announced_work_needs_a_positive_time(seconds):
    with pytest.raises(ValueError, match="must be positive"):
        elastic.run(lambda world: world.busy(seconds).__enter__())


@pytest.mark.parametrize("has_gpus", [False, True])
def test_the_supervisor_notices_silence_before_jax_does(tmp_path, has_gpus):
    limits = _membership.Limits()
    host = mock.Mock(seats=["0"] * has_gpus)
    membership = mock.Mock(limits=limits)
    supervisor = _supervisor._Supervisor(
        host, membership, tmp_path, print, None, "127.0.0.1"
    )
    with mock.patch.object(_supervisor, "_jax") as runtime:
        supervisor.start_world(_membership.World(1, (), None, 1))
    given = runtime.get_distributed_runtime_service.call_args.kwargs
    assert given["heartbeat_timeout"] > limits.silence + limits.leave
