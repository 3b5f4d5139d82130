"""Invalid configs are refused with the field, the value and the closest valid name."""

import dataclasses
import inspect
import math

import jax
import numpy as np
import optax
import pytest

from bagua_jax import compressors, network, topologies
from bagua_jax.algorithms import choco_sgd
from bagua_jax.experiments import _config as config
from bagua_jax.experiments._config import (
    AlgorithmConfig,
    ConfigError,
    ExperimentConfig,
    OptimizerConfig,
)
from bagua_jax.experiments._setup import catalog

pytestmark = [pytest.mark.quick, pytest.mark.fast]

BASE = ExperimentConfig(
    experiment="e", task="quadratic", algorithms=(AlgorithmConfig("bytegrad"),)
)


SHIPPED = [name for name in config.shipped() if "/" not in name]


def shipped_runs(name):
    loaded = config.load(name)
    if loaded.task.startswith("images"):  # `epochs` needs data, and these do not ship
        loaded = dataclasses.replace(loaded, task="digits")
    return catalog.resolve(loaded)


@pytest.mark.release
@pytest.mark.parametrize("name", SHIPPED)
def test_shipped_configs_resolve_and_have_a_header(name):
    path = config.shipped()[name]
    comments = path.read_text().splitlines()[:4]
    for line, word in zip(
        comments, ("Claim", "Expected", "Cost", "Command"), strict=True
    ):
        assert line.startswith(f"# {word}: ")
    assert comments[3].endswith((f"bagua-jax run {name}", f"bagua-jax sweep {name}"))
    runs = shipped_runs(name)
    assert len(runs) == len(config.load(path).algorithms)


def test_demo_compares_the_six_algorithms_on_eight_workers():
    demo = config.load("demo")
    assert demo.workers == 8
    assert [a.name for a in demo.algorithms] == [
        "gradient_allreduce",
        "bytegrad",
        "qadam",
        "decentralized",
        "low_precision_decentralized",
        "async_model_average",
    ]


# Each row has an invalid line, and the words that its error message must contain.
BAD_FIELDS = [
    ("stepz: 3", ["stepz", "= 3", "did you mean 'steps'"]),
    ("optimizer: {learning_rate: -1}", ["optimizer.learning_rate", "-1", "positive"]),
    ("optimizer: {learning_rate: .nan}", ["optimizer.learning_rate", "nan", "finite"]),
    ("optimizer: 3", ["optimizer", "mapping", "3"]),
    ("where: simulat", ["where", "'simulat'", "'simulate'", "devices"]),
    ("sharding: labels", ["sharding", "'labels'", "'label'"]),
    ("steps: 0", ["steps", "from 1 to 2,147,483,647", "got 0"]),
    ("steps: 2147483648", ["steps", "2,147,483,647", "got 2147483648"]),
    ("steps: ten", ["steps", "whole number", "'ten'"]),
    ("steps: 1.5", ["steps", "whole number", "1.5"]),
    ("steps: true", ["steps", "whole number", "True"]),
    ("steps: null", ["steps", "None"]),
    ("workers: -2", ["workers", "from 1 to", "-2"]),
    ("workers: 9223372036854775808", ["workers", "64 bits", "9223372036854775808"]),
    ("workers: 9223372036854775807", ["workers", "from 1 to", "9223372036854775807"]),
    ("batch_size: 99999999999", ["batch_size", "from 1 to", "99999999999"]),
    ("eval_every: 0", ["eval_every", "from 1 to"]),
    ("checkpoint_every: -1", ["checkpoint_every", "from 1 to"]),
    ("check_replicas_every: 0", ["check_replicas_every", "from 1 to"]),
    ("keep_checkpoints: 0", ["keep_checkpoints", "from 1 to"]),
    ("seed: -1", ["seed", "-1"]),
    ("optimizer: {momentum: .nan}", ["optimizer.momentum", "finite", "nan"]),
    ("optimizer: {momentum: 1.5}", ["optimizer.momentum", "from 0 to 1", "1.5"]),
    ("optimizer: {name: adam, b2: 1}", ["optimizer.b2", "from 0 to 0.99", "1.0"]),
    ("optimizer: {name: adam, eps: -1}", ["optimizer.eps", "from 0", "-1.0"]),
    ("optimizer: {name: adamw, weight_decay: .inf}", ["weight_decay", "finite"]),
    ("optimizer: {learning_rate: 1" + "0" * 400 + "}", ["learning_rate", "finite"]),
    ("optimizer: {learning_rate: 1e39}", ["learning_rate", "positive", "1e+39"]),
    ('output: "a\\tb\\0"', ["not valid YAML", "x00"]),
    ('output: ""', ["output", "path"]),
    ("experiment: " + "e" * 101, ["experiment", "at most 100 bytes", "101"]),
    ("experiment: a/b", ["experiment", "'a/b'", "folder"]),
    ("experiment: ..", ["experiment", "'..'"]),
    ("algorithms: [bytegrad, qadam, 3]", ["algorithms[2]", "3"]),
    ("algorithms: []", ["algorithms", "at least one", "list algorithms"]),
    ("algorithms: {name: bytegrad}", ["algorithms", "list"]),
    ("algorithms: [{label: a}]", ["algorithms[0].name", "required"]),
    ("algorithms: [{name: qadam, label: a b}]", ["label", "'a b'"]),
    ("algorithms: [bytegrad, bytegrad]", ["2 entries", "'bytegrad'", "label"]),
    ("steps: 3\nsteps: 4", ["'steps'", "twice"]),
    ("steps: [", ["not valid YAML", "line"]),
]


@pytest.mark.parametrize(("text", "words"), BAD_FIELDS, ids=[b[0] for b in BAD_FIELDS])
def test_the_error_for_an_invalid_field_names_the_file_and_the_field(
    tmp_path, text, words
):
    path = tmp_path / "bad.yaml"
    given = text.partition(":")[0]
    rest = {"experiment": "e", "task": "quadratic", "algorithms": "[bytegrad]"}
    rest.pop(given, None)
    path.write_text("".join(f"{k}: {v}\n" for k, v in rest.items()) + text)
    with pytest.raises(ConfigError) as caught:
        config.load(path)
    for word in [str(path), *words]:
        assert word in str(caught.value)


@pytest.mark.parametrize("field", ["experiment", "task", "algorithms"])
def test_the_error_for_a_missing_required_field_names_it(tmp_path, field):
    path = tmp_path / "bad.yaml"
    lines = {"experiment": "e", "task": "quadratic", "algorithms": "[bytegrad]"}
    del lines[field]
    path.write_text("".join(f"{k}: {v}\n" for k, v in lines.items()))
    with pytest.raises(ConfigError, match=f"{field}: is required and missing"):
        config.load(path)


@pytest.mark.parametrize(
    ("content", "word"),
    [(b"", "mapping"), (b"- 1", "mapping"), (b"\xff\xfe\x00", "Save it as UTF-8")],
)
def test_files_that_are_not_configs_are_refused(tmp_path, content, word):
    path = tmp_path / "bad.yaml"
    path.write_bytes(content)
    with pytest.raises(ConfigError, match=word):
        config.load(path)


def test_a_folder_is_refused_and_an_unknown_name_gets_a_suggestion(tmp_path):
    with pytest.raises(ConfigError, match="cannot be read"):
        config.load(tmp_path)
    with pytest.raises(ConfigError, match="'dmo'; did you mean 'demo'"):
        config.load("dmo")


# Each row has an algorithm entry, and the words that its error message must contain.
BAD_ALGORITHMS = [
    ({"name": "3"}, ["unknown algorithm", "'3'"]),
    ({"name": "bytgrad"}, ["'bytgrad'", "'bytegrad'"]),
    ({"name": "bytegrad", "bucket_byte": 3}, ["bucket_byte", "3", "'bucket_bytes'"]),
    ({"name": "bytegrad", 1: 2}, ["algorithms.bytegrad.1", "= 2", "bucket_bytes"]),
    ({"name": "bytegrad", "axis_name": "x"}, ["axis_name", "'x'", "bucket_bytes"]),
    ({"name": "bytegrad", "bucket_bytes": 0}, ["bytegrad", "bucket_bytes", "0"]),
    ({"name": "bytegrad", "bucket_bytes": 2**63}, ["bucket_bytes", "64 bits"]),
    ({"name": "qadam", "learning_rate": math.nan}, ["qadam.learning_rate", "finite"]),
    ({"name": "qadam", "learning_rate": 0.1, "eps": math.inf}, ["eps", "finite"]),
    (
        {"name": "async_model_average", "local_steps": 2**40},
        ["async_model_average", "int"],
    ),
    ({"name": "delayed_gradients", "staleness": ["a"]}, ["delayed_gradients", "a"]),
    ({"name": "bytegrad", "bucket_bytes": "9"}, ["bucket_bytes", "whole number"]),
    ({"name": "bytegrad", "error_feedback": "workr"}, ["'workr'", "'worker'"]),
    ({"name": "qadam"}, ["algorithms.qadam.learning_rate", "missing"]),
    ({"name": "qadam", "learning_rate": "fast"}, ["learning_rate", "'fast'"]),
    (
        {"name": "qadam", "learning_rate": 0.1, "warmup_steps": 1},
        ["qadam", "warmup_steps", "1"],
    ),
    (
        {"name": "qadam", "learning_rate": 0.1, "optimizer": {"name": "sgd"}},
        ["algorithms.qadam.optimizer", "itself"],
    ),
    (
        {"name": "qadam", "learning_rate": 0.1, "compressor": "minmax"},
        ["compressor", "'minmax'", "'minmax_uint8'"],
    ),
    (
        {"name": "qadam", "learning_rate": 0.1, "compressor": {"name": "cast"}},
        ["compressor", "dtype"],
    ),
    (
        {
            "name": "qadam",
            "learning_rate": 0.1,
            "compressor": {"name": "cast", "dtype": "int8"},
        },
        ["compressor", "cast", "int8"],
    ),
    (
        {
            "name": "qadam",
            "learning_rate": 0.1,
            "compressor": {"name": "cast", "type": "int8"},
        },
        ["compressor.type", "dtype"],
    ),
    ({"name": "qadam", "learning_rate": 0.1, "compressor": 3}, ["compressor", "3"]),
    ({"name": "ef21"}, ["ef21.compressor", "missing"]),
    ({"name": "ef21", "compressor": "topk(2)"}, ["compressor", "topk", "ratio", "2"]),
    ({"name": "ef21", "compressor": "topk(a)"}, ["compressor.ratio", "'a'"]),
    ({"name": "ef21", "compressor": "topk(1, 2)"}, ["topk takes 1 parameter", "1, 2"]),
    ({"name": "ef21", "compressor": "topk(rato=0.1)"}, ["rato = 0.1", "'ratio'"]),
    ({"name": "ef21", "compressor": "topk("}, ["compressor", "'topk('"]),
    ({"name": "ef21", "compressor": {"name": "topk", 0: 0.1}}, ["names", "0: 0.1"]),
    ({"name": "ef21", "compressor": "topk(.nan)"}, ["compressor.ratio", "finite"]),
    (
        {"name": "ef21", "compressor": "hadamard(sgn)"},
        ["compressor.inner", "'sgn'", "'sign'"],
    ),
    ({"name": "decentralized", "topology": "ring(2)"}, ["topology", "self_weight"]),
    (
        {"name": "decentralized", "topology": {"name": "torus", "shap": [2, 4]}},
        ["topology.shap", "'shape'"],
    ),
    ({"name": "decentralized", "topology": "rng"}, ["topology", "'rng'", "'ring'"]),
    (
        {"name": "low_precision_decentralized", "topology": "shift_one"},
        ["low_precision_decentralized", "shift_one"],
    ),
    ({"name": "async_model_average"}, ["local_steps", "missing"]),
    (
        {"name": "async_model_average", "local_steps": 2, "staleness": 3},
        ["async_model_average", "staleness", "3"],
    ),
    ({"name": "bytegrad", "optimizer": {"name": "sgdd"}}, ["optimizer.name", "'sgd'"]),
    (
        {"name": "bytegrad", "optimizer": {"name": "sgd", "lr": 0.1}},
        ["optimizer.lr = 0.1", "did you mean 'learning_rate'?"],
    ),
    (
        {"name": "bytegrad", "optimizer": {"name": "adamw", "lr": 0.1}},
        ["optimizer.lr = 0.1", "did you mean 'learning_rate'?"],
    ),
    (
        {"name": "bytegrad", "optimizer": {"momentun": 0.9}},
        ["optimizer.momentun", "0.9", "'momentum'"],
    ),
    (
        {"name": "bytegrad", "optimizer": {"name": "adam", "momentum": 0.9}},
        ["optimizer.momentum", "0.9", "adam", "b1"],
    ),
]


@pytest.mark.parametrize(
    ("entry", "words"), BAD_ALGORITHMS, ids=[str(b[0]) for b in BAD_ALGORITHMS]
)
def test_bad_algorithms_are_named(entry, words):
    with pytest.raises(ConfigError) as caught:
        algorithms = config.parse_algorithms([entry])
        resolved = catalog.resolve(dataclasses.replace(BASE, algorithms=algorithms))
        assert resolved == ()
    for word in words:
        assert word in str(caught.value)


@pytest.mark.parametrize("name", compressors.REGISTRY)
def test_the_printed_name_of_a_compressor_can_be_parsed(name):
    text = "cast(bfloat16)" if name == "cast" else name
    facts = catalog.compressor(text).facts
    assert catalog.compressor(facts.name).facts.name == facts.name


def test_all_notations_of_a_compressor_or_a_topology_agree():
    ways = ["topk(0.5)", "topk(ratio=0.5)", {"name": "topk", "ratio": 0.5}]
    assert {catalog.compressor(way).facts.name for way in ways} == {"topk(0.5)"}
    nested = {"name": "hadamard", "inner": {"name": "topk", "ratio": 0.5}}
    written = "hadamard(topk(0.5))"
    names = {catalog.compressor(way).facts.name for way in (nested, written)}
    assert len(names) == 1
    torus = {"name": "torus", "shape": [2, 4]}
    matrices = [
        catalog.topology(way, 8).mixing_matrix(0) for way in (torus, "torus([2, 4])")
    ]
    assert (matrices[0] == matrices[1]).all()


def test_per_link_compressors_give_one_gossip_per_kind_of_link():
    fields = "topology: ring, consensus_step_size: 0.1"
    said = f"[{{name: choco_sgd, compressor: 'by_speed(50, geo)', {fields}}}]"
    own = config.parse_algorithms(said)
    order = [3, 0, 1, 2, 7, 4, 5, 6]
    placed = dataclasses.replace(BASE, placement=",".join(map(str, order)))
    (run,) = catalog.resolve(dataclasses.replace(placed, algorithms=own))
    assert run.algorithm.arguments["compressor"] == "by_speed(50, geo)"
    geo, ring, d = network.preset("geo", 8), topologies.ring(8), 6_000
    kinds = network.by_speed(geo, ring, d, 50, placement=order)
    assert len(kinds) > 1 and kinds[0].share < 1
    by_hand = optax.chain(
        *(
            choco_sgd(
                compressors.topk(share) if share < 1 else compressors.identity(),
                topology=links,
                axis_name="workers",
                consensus_step_size=min(1, 0.1 * (share / kinds[0].share) ** 0.5),
            )
            for links, share in kinds
        ),
    )
    x = jax.random.normal(jax.random.key(0), (8, d))

    def update(tx):
        step = lambda x: tx.update(x, tx.init(x), x)[0]  # noqa: E731
        return jax.jit(jax.vmap(step, axis_name="workers"))(x)

    found = update(catalog.relaxation(run, "workers"))
    np.testing.assert_allclose(found, update(by_hand), rtol=1e-6)


HEAD = "experiment: x\ntask: a\nalgorithms: [bytegrad]\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("compressed_mean, compressor: 'by_speed(9, geo)'", "has no topology"),
        ("choco_sgd, compressor: 'by_speed(9, gio)'", "did you mean 'geo'"),
        ("choco_sgd, compressor: 'by_speed(0.5, geo)'", r"ratio must be in \[1"),
    ],
)
def test_invalid_per_link_compressors_are_refused(text, message):
    more = ", consensus_step_size: 0.1" if "choco" in text else ""
    own = config.parse_algorithms(f"[{{name: {text}{more}}}]")
    with pytest.raises(ConfigError, match=message):
        catalog.resolve(dataclasses.replace(BASE, algorithms=own))


UNBIASED = ("diana", "ecd_psgd", "marina")  # algorithms that refuse other compressors


@pytest.mark.release
@pytest.mark.parametrize("name", catalog.ALGORITHMS)
def test_every_algorithm_can_be_configured(tmp_path, name):
    needed = {
        "compressor": "natural" if name in UNBIASED else "topk(0.6)",
        "consensus_step_size": 0.1,
        "fragments": 1,
        "learning_rate": 0.1,
        "local_steps": 2,
        "outer_learning_rate": 0.1,
        "periods": {2: 4, 8: None},
        "probability": 0.2,
        "proximal": 0.1,
        "theta": 1.0,
        "topology": "ring(self_weight=0.5)",
    }
    accepted = inspect.signature(catalog.ALGORITHMS[name].factory).parameters
    required = {
        key: needed[key]
        for key, parameter in accepted.items()
        if parameter.default is parameter.empty
        and key not in ("axis_name", "optimizer")
    }
    algorithms = config.parse_algorithms([{"name": name} | required])
    (run,) = catalog.resolve(dataclasses.replace(BASE, algorithms=algorithms))
    path = tmp_path / "config.yaml"
    path.write_text(config.dump(run))
    assert catalog.resolve(config.load(path)) == (run,)
    supplied = {"axis_name", "schedule", "optimizer"}
    assert set(run.algorithm.arguments) == {*accepted} - supplied


def test_a_topology_that_does_not_fit_the_workers_is_refused():
    odd = config.parse_algorithms("[{name: decentralized, topology: shift_one}]")
    with pytest.raises(ConfigError, match="topology"):
        catalog.resolve(dataclasses.replace(BASE, workers=7, algorithms=odd))
    assert catalog.resolve(dataclasses.replace(BASE, workers=6, algorithms=odd))


def test_scientific_notation_is_a_number(tmp_path):
    path = tmp_path / "c.yaml"
    path.write_text(
        "experiment: e\ntask: digits\nalgorithms: [bytegrad]\n"
        "optimizer: {learning_rate: 1e-3}\n"
    )
    assert config.load(path).optimizer.learning_rate == 1e-3


@pytest.mark.release
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.release)
        if name in ("frontier", "loss_table", "loss_table_gpu")
        else name
        for name in SHIPPED
    ],
)
def test_a_resolved_config_round_trips_through_yaml(tmp_path, name):
    for run in shipped_runs(name):
        path = tmp_path / "config.yaml"
        path.write_text(config.dump(run))
        (again,) = catalog.resolve(config.load(path))
        assert again == run
        assert again.folder.name == run.folder.name


def test_a_resolved_config_includes_default_arguments():
    (run,) = catalog.resolve(BASE)
    assert run.algorithm.arguments == {
        "bucket_bytes": 10 * 2**20,
        "block": 128,
        "memory": None,
        "error_feedback": "none",
    }
    qadam = config.parse_algorithms("[{name: qadam, learning_rate: 1}]")
    (run,) = catalog.resolve(dataclasses.replace(BASE, algorithms=qadam, seed=7))
    assert run.algorithm.arguments["compressor"].startswith("blockwise(bits=8")
    assert run.algorithm.arguments["seed"] == 7
    assert run.algorithm.arguments["learning_rate"] == 1.0


def name_of(**changes) -> str:
    (run,) = catalog.resolve(dataclasses.replace(BASE, **changes))
    return run.folder.name


@pytest.mark.parametrize(
    "change",
    [
        {"task": "digits"},
        {"workers": 4},
        {"where": "devices"},
        {"sharding": "label"},
        {"steps": 7},
        {"batch_size": 7},
        {"eval_every": 7},
        {"optimizer": OptimizerConfig(learning_rate=0.2)},
        {
            "algorithms": config.parse_algorithms(
                [{"name": "bytegrad"} | {"label": "x"}]
            )
        },
        {"seed": 7},
    ],
    ids=str,
)
def test_settings_that_affect_results_change_the_folder(change):
    assert name_of(**change) != name_of()


@pytest.mark.parametrize(
    "change",
    [
        {"experiment": "other"},
        {"output": "elsewhere"},
        {"checkpoint_every": 7},
        {"keep_checkpoints": 7},
    ],
    ids=str,
)
def test_settings_that_do_not_affect_results_keep_the_folder(change):
    assert name_of(**change) == name_of()


def test_the_folder_hash_ignores_the_seed_and_for_qadam_the_optimizer():
    assert name_of(seed=1).removesuffix("-s1") == name_of(seed=2).removesuffix("-s2")
    qadam = config.parse_algorithms("[{name: qadam, learning_rate: 0.1}]")
    other = OptimizerConfig(learning_rate=0.7)
    assert name_of(algorithms=qadam) == name_of(algorithms=qadam, optimizer=other)


def test_algorithms_are_selected_by_label_then_by_name():
    listed = config.parse_algorithms(
        "[{name: bytegrad, label: a}, {name: bytegrad, label: b}, qadam]"
    )
    whole = dataclasses.replace(BASE, algorithms=listed)

    def labels(wanted):
        chosen = config.select(whole, config.parse_algorithms(wanted))
        return [a.label for a in chosen]

    assert labels("b") == ["b"]
    assert labels("bytegrad") == ["a", "b"]
    assert labels("qadam,a") == ["qadam", "a"]
    assert labels("decentralized") == ["decentralized"]
    (own,) = config.select(
        whole, config.parse_algorithms("[{name: bytegrad, error_feedback: owner}]")
    )
    assert own.arguments == {"error_feedback": "owner"}


def test_runs_too_short_for_their_algorithm_cause_a_warning():
    short = dataclasses.replace(BASE, steps=20)
    algorithm = AlgorithmConfig("local_sgd", arguments={"local_steps": 21})
    with pytest.warns(UserWarning, match="local_steps: 4 in the config"):
        catalog.resolve(dataclasses.replace(short, algorithms=(algorithm,)))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "- a\n- b",
            "line 1: a config must be a mapping of fields, and this is a list",
        ),
        ("workers = 4", "line 1: .* and this is text: 'workers = 4'. Write `name: val"),
        ("experiment: x\nworkers=4", "in line 2: .*Write `name: value`, with a colon"),
        (
            HEAD + "workers: 1:30",
            "line 4: workers: must be a whole number, got '1:30'",
        ),
        ("task: a\nalgorithms:\n- x\n- {nme: y}", r"line 4: algorithms\[1\]\.name"),
        (HEAD + "optimizer:\n  momentum: 2", r"line 5: optimizer.momentum: must be"),
        (
            "task: a\ntext: *.txt",
            "in line 2: .* text that begins with \\* needs quotes",
        ),
    ],
)
def test_errors_name_file_and_line(text, message, tmp_path):
    path = tmp_path / "c.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=f"c.yaml.*{message}"):
        config.load(path)


def test_numbers_with_leading_zeros_are_decimal(tmp_path):
    path = tmp_path / "c.yaml"
    path.write_text("experiment: x\ntask: a\nworkers: 010\nalgorithms: [bytegrad]")
    assert config.load(path).workers == 10
