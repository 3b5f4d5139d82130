"""Every number that ``compare`` prints, writes, draws and returns is an oracle's."""

import functools
import itertools
import random

import pytest
import yaml
from compare_oracle import numbers, reading
from matplotlib.figure import Figure

from bagua_jax import experiments

SWEEPS = yaml.safe_load("""
work:
  steps: 40
  workers: 2
  eval_every: 4
  algorithms: [gradient_allreduce, {name: local_sgd, local_steps: 2}]
  sweep: {optimizer.learning_rate: [0.3, 1], batch_size: [16, 48]}
ratio:
  steps: 150
  eval_every: 5
  algorithms:
    - gradient_allreduce
    - {name: ef_sgd, compressor: topk(0.1)}
    - {name: ef21, compressor: topk(0.1)}
  sweep:
    optimizer.learning_rate: [0.1, 0.3, 1, 30, 1000]
    algorithms.ef_sgd.compressor.ratio: [0.001, 0.01, 0.1]
    algorithms.ef21.compressor.ratio: [0.001, 0.01, 0.1]
fed:
  workers: 20
  participation: 5
  local_epochs: 1
  rounds: 30
  batch_size: 20
  eval_every: 2
  algorithms: [fedavg, scaffold]
  sweep:
    optimizer.learning_rate: [0.1, 0.5]
    participation: [2, 10]
    sharding: [iid, shards(2)]
local:
  steps: 160
  eval_every: 8
  batch_size: 4
  eval_workers: false
  algorithms:
    - gradient_allreduce
    - {name: local_sgd, local_steps: 2}
    - {name: decentralized, topology: ring}
  sweep:
    optimizer.learning_rate: [0.1, 0.4]
    workers: [4, 8, 16]
    algorithms.local_sgd.local_steps: [2, 8]
""")
WORDS = {  # two fields, a filter with one value, one with two, and two labels
    "ratio": "ratio learning_rate ratio=0.01 ratio=0.1,0.01 ef21,ef_sgd",
    "fed": "participation sharding sharding=iid participation=10,2 scaffold,fedavg",
    "local": "workers local_steps workers=8 workers=16,8 decentralized,local_sgd",
}
TARGETS = {"accuracy": 0.9, "accuracy:sd": 0.93, "loss": 0.4, "error": 0.08}
TARGETS |= {"best_accuracy": 0.95}
WAN = {"network": "wan"}
BOTH = {"network": "wan,slow.yaml"}


def forms(sweep):
    """Yield the manual's forms, then calls with every sensible pair of values."""
    a, b, one, two, labels = WORDS[sweep].split()
    labels = f"algorithm={labels}"
    panels = [a, f"{a},{b}", f"rounds/{a}", f"{a}/{b}", "steps/algorithm", "algorithm"]
    panels += ["bytes_per_step"]
    paces = ["time:algorithm", f"throughput:{a}"]
    metrics = [*TARGETS, "consensus"]
    for panel in *panels, "uplink_per_step":
        yield {"panel": panel}
    for panel in *paces, f"efficiency:{a}":
        yield {"panel": panel} | WAN
    for metric in *metrics[1:], "perplexity", "training_loss", "bytes_per_worker":
        yield {"panel": a, "metric": metric}
    for word in a, "algorithm":
        yield {"panel": word, "until": 0.9, "against": "rounds"}
        yield {"by": [word], "until": 0.9, "against": "rounds"}
    for span in "end", "epoch", "round", "step":
        yield {"until": span, "against": "uplink"}
    yield {"panel": f"speedup:{a}", "until": 0.9}
    yield {"panel": a, "by": [b]}
    yield {"panel": "steps", "by": [a]}
    yield {"by": [a]}
    yield {"by": [one, labels]}
    yield {"panel": "bytes", "best": True}
    yield {"panel": "predicted/network"} | BOTH
    yield {"until": "epoch", "against": "predicted", "by": ["network"]} | BOTH

    def is_sensible(panel, by, until, against, metric, network, best):
        faults = (
            (against == "predicted" or panel in paces) and not network,
            "speedup" in panel and not until,
            panel in paces and (against or until),
            until and metric == "consensus",
            until == "epoch" and not against,
            panel.partition("/")[0] in numbers.COSTS and against,
            by == (one,) and (one.partition("=")[0] in panel or "per_step" in panel),
        )
        return not any(faults)

    speedups = [f"speedup:{x}" for x in (a, b, "algorithm")]
    values = {
        "panel": ["", "uplink", b, *speedups, *panels, *paces],
        "by": [
            (),
            (a,),
            (b,),
            ("algorithm",),
            ("algorithm", b),
            (one,),
            (two,),
            (labels,),
        ],
        "until": [None, "target", "end", "epoch"],
        "against": [None, "rounds", "bytes", "uplink", "predicted"],
        "metric": metrics,
        "network": [None, "wan", "wan,slow.yaml"],
        "best": [None, True],
    }
    calls = [x for x in itertools.product(*values.values()) if is_sensible(*x)]
    random.Random(0).shuffle(calls)
    seen = set()
    for least, call in itertools.product((21, 15, 10, 7, 5, 4, 3, 2, 1), calls):
        pairs = {*itertools.combinations(enumerate(call), 2)}
        if len(pairs - seen) >= least:
            seen |= pairs
            flags = {name: x for name, x in zip(values, call, strict=True) if x}
            if flags.get("until") == "target":
                flags["until"] = TARGETS[flags["metric"]]
            yield flags


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    @functools.cache
    def train(name):
        output = tmp_path_factory.mktemp("runs")
        config = SWEEPS[name] | {"experiment": name, "task": "digits"}
        config["sweep"] = config["sweep"] | {"seed": "0..2"}
        runs = experiments.run(config, output=str(output), figures=False)
        return runs, numbers.read(output / name)

    return train


@pytest.fixture
def check(trained, tmp_path, monkeypatch, capsys, devices):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "400")
    monkeypatch.setattr(Figure, "savefig", lambda *_, **__: None)
    (tmp_path / "slow.yaml").write_text(numbers.SLOW)

    def call(sweep, flags):
        runs, evaluations = trained(sweep)
        csv, markdown, latex = files = [
            tmp_path / f"t.{x}" for x in ("csv", "md", "tex")
        ]
        compute = numbers.COMPUTE if "network" in flags else None
        capsys.readouterr()
        result = experiments.compare(runs, table=files, compute=compute, **flags)
        reader = reading.Reader(evaluations, flags)
        reader.csv(csv)
        reader.markdown(markdown.read_text("utf-8"), capsys.readouterr().out)
        reader.latex(latex.read_text("utf-8"))
        reader.frame(result.table)
        for panel in result.figure.axes:
            reader.panel(panel)
        kinds = {"csv", "md", "tex", "frame"}
        if flags.get("metric") != "consensus":
            kinds.add("drawn")
        assert reader.checked.keys() >= kinds

    return call


FEW = {
    "work": [
        {"panel": "speedup:batch_size", "until": 0.8} | WAN,
        {"panel": "throughput:learning_rate", "best": True} | WAN,
        {"panel": "predicted/network", "best": True, "until": 0.8} | BOTH,
        {"panel": "time:algorithm", "by": ["batch_size=48"]} | WAN,
        {"panel": "batch_size,learning_rate", "metric": "loss"},
        {
            "by": ["algorithm"],
            "until": 0.85,
            "against": "bytes",
            "metric": "accuracy:sd",
        },
    ]
}


@pytest.mark.release_except("work")
@pytest.mark.parametrize("sweep", SWEEPS)
def test_compare_agrees_with_the_oracle(check, sweep):
    faults = []
    for flags in FEW.get(sweep) or forms(sweep):
        try:
            check(sweep, flags)
        except AssertionError as error:
            faults.append(f"{flags}: {error}")
    assert not faults, "\n".join(faults)
