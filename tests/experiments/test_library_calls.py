"""The library's compressors and topologies are the same as objects and as texts."""

import numpy as np
import pytest

from bagua_jax import __version__, compressors, experiments, topologies
from bagua_jax.experiments._cli.python_calls import library_calls
from bagua_jax.experiments.config.messages import ConfigError

SMALL = {"task": "quadratic", "workers": 4, "steps": 2}


def train(name, reuse=False, **arguments):
    methods = [{"name": name, **arguments}]
    return experiments.run(SMALL, algorithms=methods, reuse=reuse)


@pytest.fixture(autouse=True)
def in_a_folder(lab, monkeypatch):
    monkeypatch.chdir(lab.root)


def test_every_object_of_the_library_has_its_text():
    codecs = [make() for k, make in compressors.REGISTRY.items() if k != "cast"]
    codecs += [compressors.cast("bfloat16"), compressors.topk(np.float64(1 / 3))]
    codecs += [compressors.hadamard(compressors.qsgd(4))]
    assert [*map(library_calls.of, codecs)] == [x.facts.name for x in codecs]
    graphs = [make(16) for make in topologies.REGISTRY.values()]
    assert [*map(library_calls.of, graphs)] == [*topologies.REGISTRY]
    assert library_calls.of(topologies.torus(16, (2, 8))) == "torus(shape=[2, 8])"
    graph = topologies.erdos_renyi(8, 0.5, np.int64(3))
    assert library_calls.of(graph) == "erdos_renyi(p=0.5, seed=3)"


def test_a_borrowed_name_is_not_believed():
    codec = compressors.topk(0.5)._replace(facts=compressors.topk(0.25).facts)
    assert library_calls.of(codec) is None
    assert library_calls.of(topologies.star(4)._replace(name="ring")) is None


def test_an_object_has_the_run_of_its_text_unless_its_size_is_wrong():
    runs = train("decentralized", topology="ring")
    assert train("decentralized", topology=topologies.ring(4)) == runs
    with pytest.raises(ConfigError, match="8"):
        train("decentralized", topology=topologies.ring(8))


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*cannot be compared")
def test_a_run_under_the_name_of_an_object_is_still_reused(monkeypatch):
    with monkeypatch.context() as version_0_10:
        version_0_10.setattr(library_calls, "of", lambda thing: None)
        runs = train("ef21", compressor=compressors.topk(0.5))
    assert "__objects__:topk_0_5" in runs[0].settings.values()
    assert train("ef21", compressor=compressors.topk(0.5), reuse=True) == runs


@pytest.mark.release
def test_an_experiment_of_0_10_keeps_its_folders(monkeypatch):
    with monkeypatch.context() as version_0_10:
        version_0_10.setattr(library_calls, "of", lambda thing: None)
        (old,) = train("decentralized", topology=topologies.ring(4))
    path = old.folder / "config.yaml"
    path.write_text(path.read_text().replace(__version__, "0.10.0"))
    methods = [{"name": "decentralized", "topology": topologies.ring(4)}]
    for overwrite in True, False:
        (new,) = experiments.run(SMALL, algorithms=methods, overwrite=overwrite)
        assert new.folder == old.folder
