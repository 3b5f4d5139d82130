"""Runs whose workers share devices, and models that know nothing of ``shard_map``."""

import shutil

import jax
import numpy as np
import pytest
from flax import linen as nn

from bagua_jax import planning
from bagua_jax.experiments._step import devices
from bagua_jax.experiments.tasks import from_model

RING = {"workers": 8, "algorithms": [{"name": "decentralized", "topology": "ring"}]}


@pytest.fixture
def gpus(monkeypatch):
    """Return a function that makes some of the host devices the default backend."""
    host = jax.devices()

    def give(count):
        found = lambda backend=None: host if backend else host[:count]  # noqa: E731
        monkeypatch.setattr(jax, "devices", found)
        monkeypatch.setattr(jax, "device_count", lambda: count)
        monkeypatch.setattr(devices, "are_cpus", lambda: False)

    return give


def losses(lab, output):
    return [x["train/loss"] for x in lab.lines("decentralized", output)[1:]]


@pytest.mark.release
def test_a_run_keeps_its_losses_and_bytes_and_continues_on_other_devices(lab, gpus):
    assert lab.run(output="own", **RING)[0] == 0
    gpus(4)
    status, _, err = lab.run(**RING)
    assert status == 0 and "8 workers share 4 x cpu, 2 on each" in err
    folder = lab.folder("decentralized")
    (folder / "summary.json").unlink()
    (last,) = (folder / "checkpoints").glob("*12*")
    shutil.rmtree(last) if last.is_dir() else last.unlink()
    gpus(2)
    status, out, err = lab.run(**RING)
    assert status == 0 and "continues after step 8" in out + err
    np.testing.assert_allclose(losses(lab, "runs"), losses(lab, "own"), rtol=1e-5)
    own, shared = (lab.summary("decentralized", x)["wire"] for x in ("own", "runs"))
    assert shared["collectives"] == own["collectives"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"workers": 8}, "8 workers cannot be divided equally among 3 devices"),
        ({"per_node": 3}, "per_node: a device must hold whole nodes"),
        ({"overlap": True}, "overlap: needs a device for each worker"),
        ({"placement": "5,4,3,2,1,0"}, "placement: needs a device for each worker"),
        ({"background": True, "algorithms": ["eager_diloco"]}, "background: needs a"),
    ],
)
def test_what_cannot_share_devices_is_refused(lab, gpus, changes, message):
    gpus(3)
    status, _, err = lab.run(**{"workers": 6} | changes)
    assert status == 2 and message in err


def test_a_simulation_names_the_setting_that_uses_idle_gpus(lab, gpus):
    assert "idle" not in lab.run(where="simulate")[2]
    gpus(2)
    said = lab.run(where="simulate")[2]
    assert "leaves 1 of 2 devices (cpu) idle" in said and "--where devices" in said


def test_a_plan_puts_several_workers_on_each_device(lab, monkeypatch):
    texts = []

    def stop(lowered, *args, **options):
        texts.append(lowered.as_text())
        raise planning.MissingCompiler("not compiled")

    monkeypatch.setattr(planning, "plan_lowered", stop)
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    config = lab.config(output=str(lab.root), **RING)
    for flags in ([], ["--hierarchy"]):
        lab.main("plan", config, "--cluster", "2x2:h100", "--per-device", "3", *flags)
        text = texts.pop()
        assert "num_partitions = 4" in text and "%arg0: tensor<12x" in text


class Recurrent(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.Dense(2)(nn.RNN(nn.OptimizedLSTMCell(4))(x)[:, -1])


def lstm():
    x = np.random.default_rng(0).normal(size=(200, 3, 2))
    return from_model(Recurrent(), x, (x[:, -1, 0] > 0).astype(int))


@pytest.mark.release
def test_an_lstm_trains_alike_in_every_place(lab, gpus):
    config = RING | {"task": f"{__name__}:lstm", "steps": 3, "batch_size": 4}
    for output, where, count in (
        ("simulated", "simulate", 8),
        ("own", "devices", 8),
        ("shared", "devices", 2),
    ):
        gpus(count)
        assert lab.run(output=output, where=where, accumulate=2, **config)[0] == 0
    for output in ("own", "shared"):
        found, right = losses(lab, output), losses(lab, "simulated")
        np.testing.assert_allclose(found, right, rtol=1e-5)
