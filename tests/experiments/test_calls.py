"""Every reader of calls passes an argument on as it is written, also ``name``."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import aggregators, compressors, experiments, topologies
from bagua_jax.algorithms import REGISTRY, gradient_allreduce
from bagua_jax.entries import algorithm
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments import tasks
from bagua_jax.experiments._setup import catalog, overrides
from bagua_jax.experiments._store import stored_configs

pytestmark = pytest.mark.quick

GOT: list[object] = []


def task(name: str = "", size: int = 0):
    GOT.append(name)
    return tasks.quadratic()


def codec(name: str = "", size: int = 0):
    GOT.append(name)
    return compressors.topk(0.5)


def graph(n, name: str = ""):
    GOT.append(name)
    return topologies.ring(n)


def aggregator(name: str = ""):
    GOT.append(name)
    return aggregators.trimmed_mean(0)


def schedule(peak: float = 0.1, name: str = ""):
    GOT.append(name)
    return lambda count: peak + jnp.zeros(())


def optimizer(learning_rate, name: str = ""):
    GOT.append(name)
    return optax.sgd(learning_rate)


def split(data, workers, seed, name: str = ""):
    GOT.append(name)
    return np.array_split(np.arange(len(data.labels)), workers)


def slowdown(workers, seed, name: str = ""):
    GOT.append(name)
    return np.ones(workers)


@algorithm("gradient")
def method(*, axis_name, name: str = "plain", label: str = "other"):
    GOT.append(name)
    return gradient_allreduce(axis_name=axis_name)


del REGISTRY[f"{__name__}:method"]  # other tests go through all algorithms


def calling(function, value: str) -> str:
    return f"{__name__}:{function.__name__}(name={value})"


def entry(name: str, **arguments) -> dict:
    return {"algorithms": [{"name": name, **arguments}]}


READERS = {  # each value of `name` is also a function that the reader knows
    "task": ("digits", {"task": calling(task, "digits")}),
    "compressor": ("sign", entry("ef21", compressor=calling(codec, "sign"))),
    "topology": ("star", entry("decentralized", topology=calling(graph, "star"))),
    "aggregator": (
        "mean",
        entry("diloco", local_steps=1, aggregator=calling(aggregator, "mean")),
    ),
    "schedule": ("wsd", {"optimizer": {"learning_rate": calling(schedule, "wsd")}}),
    "optimizer": ("adam", {"optimizer": calling(optimizer, "adam")}),
    "outer optimizer": (
        "adam",
        entry("diloco", local_steps=1, outer_optimizer=calling(optimizer, "adam")),
    ),
    "sharding": ("iid", {"sharding": calling(split, "iid")}),
    "slowdown": ("x", {"step_seconds": 1, "slowdown": calling(slowdown, "x")}),
    "algorithm": ("bytegrad", {"algorithms": [calling(method, "bytegrad")]}),
    "its default": ("plain", {"algorithms": [f"{__name__}:method"]}),
}
BASE = {"experiment": "e", "task": "quadratic", "algorithms": ["gradient_allreduce"]}
BASE |= {"workers": 2, "steps": 2, "batch_size": 4}


@pytest.mark.parametrize("reader", READERS)
def test_an_argument_called_name_is_stored_and_read_back(reader, tmp_path):
    (run,) = catalog.resolve(configs.parse_experiment(BASE | READERS[reader][1]))
    (tmp_path / "run.yaml").write_text(configs.dump(run))
    stored = stored_configs.read(tmp_path / "run.yaml")
    assert stored.identity == run.identity and stored.label == run.label
    assert __name__ in str(run.identity)


@pytest.mark.release
@pytest.mark.parametrize("sweep", [None, {"seed": [0, 1]}], ids=["run", "sweep"])
@pytest.mark.parametrize("reader", READERS)
def test_an_argument_called_name_reaches_its_function(reader, sweep, lab):
    value, fields = READERS[reader]
    GOT.clear()
    runs = experiments.run(BASE | fields, output=lab.root, sweep=sweep)
    assert {*GOT} == {value} and "eval/excess_loss" in runs[0].summary


@pytest.mark.release
def test_flags_grids_and_tables_tell_the_two_names_apart(lab):
    fields = BASE | {"task": f"{__name__}:task", "output": str(lab.root)}
    runs = experiments.run(fields, sweep={"task.name": ["a", "b"]})
    assert [run.run.task for run in runs] == [calling(task, x) for x in "ab"]
    frame = experiments.frame(runs)
    assert {*frame["task.argument_name"]} == {"a", "b"}
    config = configs.parse_experiment(BASE | READERS["compressor"][1])
    config = overrides.expand(config, {"algorithms.ef21.compressor.size": 2})
    written = config.algorithms[0].arguments["compressor"]
    assert written == f"{__name__}:codec(name=sign, size=2)"


@pytest.mark.parametrize("word", ["On", "no", "True", "1.10", "1e3", "7"])
def test_a_parameter_for_text_gets_the_word_as_it_is_written(word):
    GOT.clear()
    tasks.load(calling(task, word))
    config = configs.parse_experiment(
        BASE | entry("ef21", compressor=calling(codec, word))
    )
    config = overrides.expand(config, {"algorithms.ef21.compressor.size": 2})
    catalog.compressor(config.algorithms[0].arguments["compressor"])
    assert [word, word] == GOT


def test_other_parameters_still_get_truth_values():
    assert catalog.compressor("randk(0.5, scaled=no)").facts.unbiased is False


def test_two_words_for_one_truth_value_are_two_runs():
    on, yes = (
        catalog.resolve(configs.parse_experiment(BASE | {"task": f"table(label={x})"}))
        for x in ("On", "Yes")
    )
    assert not stored_configs.are_same(*on, *yes)
