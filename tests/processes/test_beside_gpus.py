"""Joined processes with GPUs: their addresses, their compiler and their rounds.

All addresses but the loopback are mocks, and a stand-in plays the GPUs.
"""

import itertools
import json
import os
import socket
import subprocess
import sys
from unittest import mock

import jax
import jax.numpy as jnp
import newcomer
import pytest

import bagua_jax
from bagua_jax import wire
from bagua_jax._internal.patches import gloo_address
from bagua_jax._internal.system import machine
from bagua_jax.elastic import _worker
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._step import devices as run_devices
from bagua_jax.processes import (
    _listening,
    _nccl,
    addresses,
    coordinator,
    devices,
    facts,
)

NCCL = "NCCL_SOCKET_IFNAME"
PUBLIC, PRIVATE = "8.8.8.8", "10.0.0.2"
CARDS = {
    "private": {"eth0": PRIVATE},
    "public": {"eth0": PUBLIC},
    "both": {"eth0": PUBLIC, "eth1": PRIVATE, "eth10": "8.8.4.4"},
    "infiniband": {"eth0": PUBLIC, "eth1": PRIVATE, "ib0": "10.1.0.2"},
}
NAMES = {"private": PRIVATE, "public": PUBLIC, "debian": "127.0.1.1", "unknown": None}


@pytest.fixture
def host(monkeypatch, tmp_path):
    """Return a function that mocks a host, and returns the addresses given to gloo."""
    clean = {k: v for k, v in os.environ.items() if "_SOCKET_" not in k}
    clean |= {"NCCL_CONF_FILE": str(tmp_path / "nccl.conf"), addresses.CLOSED: ""}
    monkeypatch.setattr(_nccl, "_SYSTEM_FILE", tmp_path / "none")
    monkeypatch.setattr(_nccl, "_IPV6_TABLE", tmp_path / "if_inet6")
    monkeypatch.setattr(machine, "_set_for_this_host", {})

    def make(cards, name="private", *, hosts=2, gpus=True, **variables):
        own = {"lo": "127.0.0.1", **CARDS[cards]}
        route = "127.0.0.1" if hosts == 1 else own.get("eth1", own["eth0"])
        given = []

        def resolve(asked):
            if found := NAMES[name] if asked == socket.gethostname() else asked:
                return found
            raise socket.gaierror("no such name")

        def gather(subject, text):
            return [text, "another" if subject == "hosts" and hosts > 1 else text]

        monkeypatch.setattr(os, "environ", clean | variables)
        monkeypatch.setattr(addresses, "interfaces", lambda: own)
        monkeypatch.setattr(addresses, "resolve", resolve)
        monkeypatch.setattr(addresses, "route_to", lambda address: route)
        is_here = {*own.values(), "127.0.1.1"}.__contains__
        monkeypatch.setattr(addresses, "_is_this_host", is_here)
        monkeypatch.setattr(coordinator, "address", lambda: f"{route}:9000")
        monkeypatch.setattr(facts, "gather", gather)
        monkeypatch.setattr(gloo_address, "listen_on", given.append)
        monkeypatch.setattr(devices, "are_cpus", lambda: not gpus)
        monkeypatch.setattr(run_devices, "are_cpus", lambda: not gpus)
        monkeypatch.setattr(devices, "may_use_gpus", lambda: gpus)
        return given

    return make


def taken_by_nccl(cards: str) -> list[str]:
    """Return the addresses that NCCL takes, for the values that the library sets."""
    own = {"lo": "127.0.0.1", **CARDS[cards]}
    if name := os.environ.get(NCCL):
        return [own[name.removeprefix("=")]]
    return [own["ib0"]] if "ib0" in own else [*CARDS[cards].values()]


def join_elastic_world() -> str:
    entry = mock.Mock(address=coordinator.address(), rank=1, peers=[1], env={})
    entry.members = [{}, {}]
    with (
        mock.patch.object(jax.config, "update"),
        mock.patch.object(jax.distributed, "initialize", side_effect=InterruptedError),
        pytest.raises((InterruptedError, ValueError)) as raised,
    ):
        _worker._join_world(entry, None)
    return str(raised.value)


@pytest.mark.quick
@pytest.mark.parametrize("join", [_listening.choose_together, join_elastic_world])
def test_no_joined_process_listens_on_a_public_address(host, join):
    for cards, name, hosts, gpus in itertools.product(CARDS, NAMES, (1, 2), (0, 1)):
        case = cards, name, hosts, gpus
        gloo = host(cards, name, hosts=hosts, gpus=gpus)
        if refusal := join():
            assert hosts > 1 and (cards == "public" or not gpus), case
            assert "_SOCKET_IFNAME" in refusal, case
            continue
        used = gloo + (taken_by_nccl(cards) if gpus else [])
        assert len(gloo) == 1 and all(map(addresses.is_private, used)), case
        if hosts == 1:
            assert {*used} == {"127.0.0.1"}, case
        elif cards != "public":
            assert not any(map(addresses.is_loopback, used)), case
        keeps_default = not gpus or (hosts > 1 and cards in ("private", "infiniband"))
        assert (NCCL in os.environ) != keeps_default, case
        assert NCCL not in machine.variables_for_other_hosts(), case


@pytest.mark.quick
@pytest.mark.parametrize("source", ["variable", "file"])
@pytest.mark.parametrize(
    ("value", "is_refused"),
    [("=eth1", False), ("^eth", False), ("eth1", True), ("^lo,docker", True)],
)
def test_the_users_interfaces_of_nccl_are_kept_or_refused(
    host, tmp_path, source, value, is_refused
):
    variables = {NCCL: value} if source == "variable" else {}
    if source == "file":
        (tmp_path / "nccl.conf").write_text(f"#{NCCL}=lo\n{NCCL}={value}\n")
    host("both", **variables)
    assert ("a public address" in _listening.choose_together()) == is_refused
    assert os.environ.get(NCCL) == variables.get(NCCL)
    host("both", **variables, BAGUA_JAX_NETWORK="closed")
    assert not _listening.choose_together()


@pytest.mark.quick
def test_an_interface_with_only_a_public_ipv6_address_is_avoided(host, tmp_path):
    (tmp_path / "if_inet6").write_text(f"2600{'0' * 27}1 03 40 00 80  wan0\n")
    host("private")
    assert not _listening.choose_together() and os.environ[NCCL] == "=eth0"


@pytest.mark.quick
@pytest.mark.parametrize("gpus", [False, True])
@pytest.mark.parametrize("name", ["demo", "niid_bench"])
def test_a_run_on_gpus_keeps_nccl_at_home_and_limits_no_compiler(host, gpus, name):
    host("public", gpus=gpus)
    del os.environ["NPROC"]
    config = configs.load(name)
    object.__setattr__(config, "where", "devices")
    with mock.patch.object(jax.config, "update"):
        run_devices.prepare_host_devices(config)
    assert os.environ.get(NCCL) == ("lo" if gpus else None)
    assert ("NPROC" in os.environ) != gpus


@pytest.mark.quick
def test_a_step_that_is_only_read_is_compiled_without_the_others(monkeypatch):
    import equinox
    from flax import nnx

    options = []
    plain = jax.stages.Lowered.compile

    def noting(self, compiler_options=None):
        options.append(compiler_options)
        return plain(self, compiler_options)

    monkeypatch.setattr(jax.stages.Lowered, "compile", noting)
    monkeypatch.setattr(jax.distributed, "is_initialized", lambda: True)
    mesh = jax.make_mesh((4,), ("data",))
    x = jax.device_put(jnp.ones((8, 100)), jax.NamedSharding(mesh, jax.P("data")))

    def total(x):
        return x.sum(0)

    steps = [jit(total).lower(x) for jit in (jax.jit, nnx.jit, equinox.filter_jit)]
    for step in *steps, jax.jit(total).trace(x):
        assert bagua_jax.audit(step, step).new_bytes == 600
    wire.assert_bytes(jax.jit(total), 600, args=(x,))
    assert options == [{"xla_gpu_shard_autotuning": False}] * 9


# --- in two real processes ---

JOIN = """
import json, os, sys, time
import jax, jax.numpy as jnp
from bagua_jax import Workers, processes
from bagua_jax.algorithms import async_model_average
from bagua_jax.asynchrony import Replica, Rounds

index = processes.start(2).index
found = {"cache": jax.config.jax_enable_compilation_cache}
found["nccl"] = os.environ["NCCL_SOCKET_IFNAME"]
if sys.argv[1:] == ["rounds"]:
    workers, replica = Workers.devices(), Replica(jnp.zeros(3))
    import chip_model
    tx = async_model_average(axis_name="workers", local_steps=1)
    local_step = jax.jit(lambda x: (x + 1 + index, None))
    jax.block_until_ready(local_step(replica.params))
    chip_model.programs.clear()
    with Rounds(replica, tx, workers):
        for _ in range(20):
            replica.step(local_step)
    found["model"] = replica.params.tolist()
    found["platform"] = replica.params.device.platform
    found["programs"] = chip_model.programs
print("found", json.dumps(found))
"""


def join_two(*words: str, caches=("", "")) -> list[dict]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    env = newcomer.environment(chip="gpu") | {"JAX_PLATFORMS": "standin"}
    env |= {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    env.pop(NCCL, None)
    started = []
    for rank, cache in enumerate(caches):
        own = {"JAX_COMPILATION_CACHE_DIR": str(cache)} if cache else {}
        own["RANK"] = str(rank)
        command = [sys.executable, "-c", JOIN, *words]
        started.append(subprocess.Popen(command, env=env | own, stdout=-1, text=True))
    try:
        said = [process.communicate(timeout=600)[0] for process in started]
    finally:
        for process in started:
            process.kill()
            process.wait()
    return [json.loads(x.partition("found ")[2].splitlines()[0]) for x in said]


@pytest.mark.release_except("own")
@pytest.mark.parametrize(
    ("folders", "is_kept"),
    [
        pytest.param("aa", True, id="shared"),
        pytest.param("ab", False, id="own"),
        pytest.param("a-", False, id="first"),
    ],
)
def test_a_cache_is_used_only_if_all_processes_share_it(tmp_path, folders, is_kept):
    caches = [tmp_path / name if name != "-" else "" for name in folders]
    for cache, found in zip(caches, join_two(caches=caches), strict=True):
        assert found["nccl"] == "lo" and (not cache or found["cache"] == is_kept)
    assert not [*tmp_path.glob("*/.shared-*")]


@pytest.mark.release
def test_rounds_leave_the_gpus_to_the_local_steps():
    for found in join_two("rounds"):
        assert found["model"] == pytest.approx([30] * 3, rel=1e-5)
        assert found["platform"] == "gpu"
        assert not [x for x in found["programs"] if "step" in x or "init" in x]


ELASTIC = """
import os, signal, sys
import jax, jax.numpy as jnp
from pathlib import Path
from bagua_jax import Workers, elastic
from bagua_jax._internal.patches import shared_programs

shared_programs.share(Path("programs"))  # the stand-in's gloo needs its marks
if sys.argv[1] == "own":  # as on hosts without a shared file system
    jax.config.update("jax_compilation_cache_dir", f"cache-{os.getpid()}")

def train(world):
    print(world.count, "workers, cache", jax.config.jax_enable_compilation_cache)
    workers = Workers.devices(world.count)
    step = lambda x, one: x + jax.lax.pmean(one, "workers")
    ones = workers.stack(jnp.ones(1))
    loop = workers.loop(lambda: jnp.zeros(()), step, inputs=(ones,))
    state = world.begin(loop)
    for k in world.steps(20):
        state = jax.block_until_ready(loop.step(state, ones))
        world.keep(state)
        if k == 10 and world.rank == 1 and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
    print("ends at", float(state.addressable_data(0)), os.environ["NCCL_SOCKET_IFNAME"])

elastic.run(train)
"""


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("cache", ["shared", "own"])
def test_each_world_of_an_elastic_run_checks_its_cache(tmp_path, cache):
    env = newcomer.environment(chip="gpu") | {"JAX_PLATFORMS": "standin"}
    line = "launch --elastic 2:2 --restarts 2 --silent-after 600 --"
    words = [sys.executable, "-m", "bagua_jax.experiments", *line.split()]
    words += [sys.executable, "-c", ELASTIC, cache]
    done = subprocess.run(
        words, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.count(f"2 workers, cache {cache == 'shared'}") == 2, done.stdout
    assert "ends at 20.0 lo" in done.stdout
