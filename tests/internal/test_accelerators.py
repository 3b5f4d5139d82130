"""Each process gets its own devices, or a stated share. All devices here are mocks."""

import json
import os
import sys
import time

import pytest
from jax._src import hardware_utils
from jaxlib import xla_client

from bagua_jax._internal.system import accelerators
from bagua_jax.elastic._hosts import Host
from bagua_jax.experiments import cli
from bagua_jax.experiments._jobs import supervise
from bagua_jax.experiments._step import devices as run_devices
from bagua_jax.processes import devices

pytestmark = pytest.mark.quick

VISIBLE, IDS = "CUDA_VISIBLE_DEVICES", "JAX_LOCAL_DEVICE_IDS"
FRACTION = "XLA_PYTHON_CLIENT_MEM_FRACTION"


@pytest.fixture
def host(monkeypatch, tmp_path):
    """Return a function that gives this host mock GPUs, TPU chips and variables."""
    for name in [*os.environ]:
        if "VISIBLE" in name or name.startswith(("XLA_PY", "XLA_CL", "SLURM_", IDS)):
            monkeypatch.delenv(name)
    monkeypatch.delenv("JAX_PLATFORMS", raising=False)
    monkeypatch.setenv("NPROC", os.environ.get("NPROC", "2"))  # `async` sets it
    monkeypatch.chdir(tmp_path)

    def give(gpus=0, chips=0, chip="0x0063", **variables):
        for module in (accelerators, devices):
            monkeypatch.setattr(module, "visible_gpus", lambda: gpus)
        monkeypatch.setattr(accelerators, "has_gpu_plugin", lambda: True)
        monkeypatch.setattr(accelerators, "find_spec", lambda name: True)
        monkeypatch.setattr(accelerators, "_PCI", tmp_path / "pci")
        for k, model in enumerate(["0x0042"] + [chip] * chips):  # a network card
            (tmp_path / "pci" / f"{k}.0").mkdir(parents=True)
            (tmp_path / "pci" / f"{k}.0" / "vendor").write_text("0x1ae0\n")
            (tmp_path / "pci" / f"{k}.0" / "device").write_text(f"{model}\n")
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    return give


def separate(count, each=1):
    said = []
    return accelerators.for_separate_programs(count, each, said.append), said


def test_separate_processes_get_gpus_from_the_users_list(host):
    host(gpus=4, **{VISIBLE: "GPU-ab, 7,2,5"})
    assert separate(3) == ([{VISIBLE: x} for x in ("GPU-ab", "7", "2")], [])
    assert separate(2, each=2)[0] == [{VISIBLE: "GPU-ab,7"}, {VISIBLE: "2,5"}]


HIP, ROCR = "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"
MIG = "MIG-a,MIG-b,MIG-c"


@pytest.mark.parametrize(
    ("nvidia", "variables", "narrowed", "ids"),
    [
        (None, {VISIBLE: "0,1,2,3", HIP: "3,1,2"}, HIP, "3,1,2"),
        (None, {VISIBLE: "0,1,2", HIP: "", ROCR: "4,5,6"}, VISIBLE, "0,1,2"),
        (None, {ROCR: "4,5,6"}, ROCR, "4,5,6"),
        (3, {VISIBLE: "4,5,6", HIP: "0"}, VISIBLE, "4,5,6"),
        (3, {ROCR: "4,5,6"}, VISIBLE, "0,1,2"),  # a scheduler set it for no reason
        (1, {VISIBLE: MIG}, VISIBLE, MIG),  # old drivers count one instance
        (1, {"NVIDIA_VISIBLE_DEVICES": MIG}, VISIBLE, MIG),
    ],
)
def test_the_list_that_the_driver_reads_is_divided(
    host, monkeypatch, nvidia, variables, narrowed, ids
):
    monkeypatch.setattr(accelerators, "_nvidia_gpus", lambda: nvidia)
    for name, value in (variables | {"JAX_PLATFORMS": "gpu"}).items():
        monkeypatch.setenv(name, value)
    assert separate(3) == ([{narrowed: x} for x in ids.split(",")], [])
    assert [x[FRACTION] for x in separate(6)[0]] == ["0.3750"] * 6


def test_jaxlib_reads_the_share_that_a_process_gets(host, monkeypatch):
    host(gpus=1)
    for name, value in separate(3)[0][0].items():
        monkeypatch.setenv(name, value)
    assert xla_client.generate_pjrt_gpu_plugin_options()["memory_fraction"] == 0.25


def test_more_processes_than_gpus_get_a_stated_share(host):
    host(gpus=2)
    found, (said,) = separate(5)
    assert found == [{VISIBLE: x, FRACTION: "0.2500"} for x in "01010"]
    assert "3 processes share a GPU" in said and "25.0%" in said
    with pytest.raises(ValueError, match="Start at most 16"):
        separate(17)
    with pytest.raises(ValueError, match="needs 4 GPUs, and this host offers 2"):
        separate(2, each=4)


@pytest.mark.parametrize("variable", [FRACTION, "XLA_CLIENT_MEM_FRACTION"])
def test_the_users_share_is_kept_if_it_fits(host, variable):
    host(gpus=1, **{variable: ".08"})
    assert separate(12)[0] == [{VISIBLE: "0"}] * 12
    with pytest.raises(ValueError, match=f"{variable} gives each 8%"):
        separate(13)


def test_processes_of_one_program_never_share_a_gpu(host):
    host(gpus=8, **{IDS: "4,5,6,7"})
    assert accelerators.for_one_program(2, 2) == [{IDS: "4,5"}, {IDS: "6,7"}]
    with pytest.raises(ValueError, match=r"6 GPUs.* offers 4.*JAX_PLATFORMS=cpu"):
        accelerators.for_one_program(3, 2)


@pytest.mark.parametrize("found", [{"gpus": 1}, {"chips": 4}])
def test_a_run_on_cpus_is_not_limited_by_the_hosts_devices(host, found):
    host(**found, JAX_PLATFORMS="cpu")
    assert separate(20) == ([{}] * 20, [])
    assert accelerators.for_one_program(20, 1) == [{}] * 20


def test_another_launchers_process_does_not_take_the_gpu_of_the_first(host):
    host(gpus=2)
    assert [devices.own_gpus(1, local) for local in (0, 1)] == [[0], [1]]
    with pytest.raises(ValueError, match="need 3 GPUs, and there are 2"):
        devices.own_gpus(1, 2)


def test_tpu_chips_are_divided_and_never_shared(host):
    host(chips=4)
    alone = separate(3)[0]
    assert [x["TPU_VISIBLE_CHIPS"] for x in alone] == ["0", "1", "2"]
    assert {x["TPU_PROCESS_BOUNDS"] for x in alone} == {"1,1,1"}
    assert len({x["TPU_PROCESS_PORT"] for x in alone}) == 3
    joined = accelerators.for_one_program(2, 2)
    assert [x["TPU_VISIBLE_CHIPS"] for x in joined] == ["0,1", "2,3"]
    for k, own in enumerate(joined):
        address = own["TPU_PROCESS_ADDRESSES"].split(",")[k]
        assert address.endswith(f":{own['TPU_PROCESS_PORT']}")
    assert accelerators.for_one_program(1, 4) == [{}]
    with pytest.raises(ValueError, match="at most 4 processes"):
        separate(5)
    with pytest.raises(ValueError, match="4 workers in 1 or 2 or 4 processes"):
        accelerators.for_one_program(3, 1)


def test_a_chip_of_tpu7x_is_two_devices(host):
    host(chips=4, chip="0x0076")

    def chips(found):
        return [x["TPU_VISIBLE_CHIPS"] for x in found]

    assert chips(accelerators.for_one_program(4, 2)) == [*"0123"]
    assert chips(accelerators.for_one_program(4, 1)) == [*"0123"]
    assert chips(accelerators.for_one_program(2, 4)) == ["0,1", "2,3"]
    assert chips(separate(3, each=2)[0]) == [*"012"]
    with pytest.raises(ValueError, match="8 workers in 1 or 2 or 4 processes"):
        accelerators.for_one_program(8, 1)
    with pytest.raises(ValueError, match="with one or two devices each"):
        separate(2, each=4)


@pytest.mark.parametrize(
    ("model", "chips", "each", "layout"),
    [
        (0x63, 4, 2, ("2,1,1", "1,2,1")),  # v5e
        (0x62, 2, 1, ("1,2,1", "1,1,1")),  # v5p
        (0x63, 8, 4, ("2,1,1", "2,2,1")),
        (0x6F, 8, 1, ("2,4,1", "1,1,1")),  # v6e
        (0x6F, 8, 4, ("1,2,1", "2,2,1")),
        (0x83, 4, 1, ("4,1,1", "1,1,1")),  # 8i
    ],
)
def test_the_grid_of_processes_fits_the_tpu_model(model, chips, each, layout):
    assert accelerators._tpu_layouts(model, chips)[each] == layout


def test_all_tpus_that_jax_knows_are_recognized():
    known = {int(model, 16) for model in hardware_utils._TPU_PCI_DEVICE_IDS}
    assert known <= accelerators._TPU_MODELS


class Started(BaseException):
    """Holds the programs that a command was about to start."""


@pytest.mark.release
@pytest.mark.parametrize(
    ("words", "variable"),
    [
        ("launch -n 4 -- run four.yaml", IDS),
        ("launch -n 4 -- run four.yaml --workers 32", IDS),
        ("async four.yaml --exchange rounds", IDS),
        ("async four.yaml --exchange islands", VISIBLE),
        ("sweep four.yaml --grid seed=0..3 --launcher processes -n 4", VISIBLE),
    ],
)
def test_commands_give_each_process_a_gpu(host, monkeypatch, tmp_path, words, variable):
    def start(teams, *args, **options):
        raise Started([program.env for team in teams for program in team(0)])

    host(gpus=4)
    config = {"experiment": "four", "task": "quadratic", "workers": 4}
    config["algorithms"] = [{"name": "diloco", "local_steps": 4}]
    (tmp_path / "four.yaml").write_text(json.dumps(config))
    on_cpus = []
    monkeypatch.setattr(supervise, "supervise", start)
    monkeypatch.setattr(run_devices, "stay_on_cpus", lambda: on_cpus.append(True))
    with pytest.raises(Started) as started:
        cli.main(words.split())
    assert [env[variable] for env in started.value.args[0]] == [*"0123"]
    assert on_cpus or words.startswith("launch")  # which does not import jax


@pytest.mark.release
@pytest.mark.parametrize(
    ("found", "words", "message"),
    [
        ({"gpus": 1}, "-n 4 -- run demo --workers 4", "this host offers 1"),
        ({"gpus": 4}, "-n 2 -- run demo --workers 6", "a multiple of 4 workers"),
        ({"gpus": 2}, "-n 2 -- calibrate --workers 4", "need 4 GPUs"),
        ({"gpus": 2}, "--elastic 2:4 -- python x.py", "this host offers 2"),
        ({"gpus": 4}, "--elastic 2:4 -- run demo --workers 4", "must be fixed"),
        ({"chips": 4}, "--elastic 2:4 -- python x.py", "one process per host"),
    ],
)
def test_launch_refuses_too_many_processes(host, capsys, found, words, message):
    host(**found)
    assert cli.main(["launch", *words.split()]) == 2
    assert message in capsys.readouterr().err and not os.path.exists("runs")


ECHO = """
import os, socket
line = socket.socket(fileno=int(os.environ["BAGUA_JAX_ELASTIC"].split()[0]))
while data := line.recv(4096):
    line.sendall(data)
"""


def test_survivors_keep_their_gpus_and_a_spare_takes_that_of_the_dead(tmp_path):
    seats = [{IDS: x} for x in "012"]
    host = Host([sys.executable, "-c", ECHO], tmp_path, os.environ, seats)

    def world(*names):
        members, told = [{"worker": name} for name in names], {}
        for name in names:
            host.obey({"worker": name, "tell": {"world": 1, "members": members}})
        for _ in range(6000):
            told |= {
                x["worker"]: x["said"]["env"] for x in host.events() if "said" in x
            }
            if len(told) == len(names):
                return [told[name][IDS] for name in names]
            time.sleep(0.01)

    try:
        for name in range(4):
            host.obey({"worker": name, "start": True})
        assert world(0, 1, 2) == [*"012"]
        assert world(1, 2) == [*"12"]
        assert world(1, 2, 3) == [*"120"]
    finally:
        host.close()
