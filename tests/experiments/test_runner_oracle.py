"""Every pair of the runner's options equals a plain trainer, or is refused."""

import itertools
import random
import shutil
from types import SimpleNamespace

import jax
import numpy as np
import pytest

from bagua_jax.experiments import load
from bagua_jax.experiments._step import stepping
from bagua_jax.experiments._step.federated import roles

pytestmark = pytest.mark.filterwarnings(
    "ignore:it. the .* unknown|bytes are not",  # FedNova's lax.cond
    "ignore:.*slowmo computes some values in float32",
)

OPTIONS = {
    "algorithm": (
        *("FedAvg", "FedAvgM top-k", "FedAdam", "FedProx"),
        *("SCAFFOLD", "own FedNova", "FedSGD"),
    ),
    "sampling": (None, 2, "cyclic(3)"),
    "split": ("iid", "plain_trainer:unequal"),
    "epochs": (None, 2),
    "weighting": (None, "equal"),
    "client_optimizer": (None, "keep"),
    "optimizer": ("sgd", "momentum", "adam"),
    "schedule": (False, True),
    "state": (False, True),
    "dropout": (False, True),
    "weights": (False, True),
    "batch": (1, 2, "full"),  # the number of accumulated batches
    "clip": (None, 1.5),
    "resuming": (None, "killed", "resume_from"),
    "is_large": (False, True),  # data and the clients' state stay on the host
}


def refusal(c):
    if c["epochs"] and c["algorithm"] == "FedSGD":
        return "does not exchange models"
    is_padded = c["batch"] == "full" and c["split"] != "iid"
    return "sample by sample" if is_padded and c["state"] else ""


def pairs(c):
    return {*itertools.combinations(c.items(), 2)}


def covering(seed, options=OPTIONS):
    """Choose configs until each pair is in one that runs; add one for each refusal."""
    rng = random.Random(seed)
    drawn = [{k: rng.choice(x) for k, x in options.items()} for _ in range(600)]
    valid = [(c, pairs(c)) for c in drawn if not refusal(c)]
    left, chosen = set().union(*(own for _, own in valid)), []
    while left:
        best, own = max(valid, key=lambda x: len(x[1] & left))
        chosen.append(best)
        left -= own
    return chosen + [*{refusal(c): c for c in drawn if refusal(c)}.values()]


CONFIGS = covering(seed=0)
# Each client keeps its head, or with "alone" (local_only) its whole model.
OWN_MODELS = [
    c | {"personal": c["algorithm"] != "alone"}
    for c in covering(
        0,
        OPTIONS
        | {"algorithm": (*OPTIONS["algorithm"][:-1], "alone")}
        | {"weighting": (None, "equal", "size"), "where": ("simulate", "devices")}
        | {"client_optimizer": (None, "keep", "reset")},
    )
]
# Weights by size need three options at once, so pairs would hardly test them.
DEFAULT = {name: values[0] for name, values in OPTIONS.items()} | {
    "sampling": 2,
    "split": "plain_trainer:unequal",
    "epochs": 2,
    "state": True,
    "dropout": True,
}


def test_the_configs_have_every_pair():
    two = itertools.combinations(OPTIONS.values(), 2)
    assert len(set().union(*map(pairs, CONFIGS))) == sum(
        len(a) * len(b) for a, b in two
    )


def written(c, plain):
    rate = (
        f"optax:exponential_decay({plain.RATE}, 1, 0.75)" if c.schedule else plain.RATE
    )
    algorithm = {
        "FedAvg": {"name": "local_sgd"},
        "FedAvgM top-k": {
            "name": "diloco",
            "compressor": "topk(0.25)",
            "plan": "all_gather",
            "outer_optimizer": "sgd(1.0, momentum=0.5)",
        },
        "FedAdam": {"name": "diloco", "outer_optimizer": "adam(0.1, eps=0.01)"},
        "FedProx": {
            "name": "slowmo",
            "learning_rate": rate,
            "outer_momentum": 0,
            "proximal": plain.PROXIMAL,
        },
        "SCAFFOLD": {"name": "scaffold"},
        "own FedNova": {"name": "own_federated:fednova"},
        "FedSGD": {"name": "gradient_allreduce"},
        "alone": {"name": "local_only"},
    }[c.algorithm] | {"label": "it"}
    if c.personal:
        algorithm["personal"] = "head"
    task = "in_halves" if c.personal else "task"
    if not c.epochs and c.algorithm != "FedSGD":
        algorithm["local_steps"] = plain.LOCAL_STEPS
    length = plain.ROUNDS * algorithm.get("local_steps", 1)
    optimizer = (
        {"momentum": 0.9} if c.optimizer == "momentum" else {"name": c.optimizer}
    )
    return {
        "task": f"own_federated:{task}({c.state}, {c.weights}, {c.dropout})",
        "workers": plain.N,
        "where": c.where,
        "seed": plain.SEED,
        "compute": "float64",
        "participation": c.sampling,
        "sharding": c.split,
        "local_epochs": c.epochs,
        "weighting": c.weighting,
        "client_optimizer": c.client_optimizer,
        "batch_size": "full" if c.batch == "full" else 2,
        "accumulate": 1 if c.batch == "full" else c.batch,
        "clip_before": c.clip,
        "optimizer": optimizer | {"learning_rate": rate},
        "algorithms": [algorithm],
        "eval_every": 1,
        "checkpoint_every": length - 2,  # inside a round, if that has several steps
        "rounds" if c.epochs else "steps": length,
    }


@pytest.mark.release_except("FedAvg0", "FedProx0", "FedSGD1", "FedAvg4", "FedSGD4")
@pytest.mark.parametrize("options", CONFIGS, ids=lambda c: c["algorithm"])
def test_a_config_equals_the_plain_trainer(lab, plain, monkeypatch, options):
    compare(lab, plain, monkeypatch, options)


@pytest.mark.release_except("SCAFFOLD0", "alone0")
@pytest.mark.parametrize("options", OWN_MODELS, ids=lambda c: c["algorithm"])
def test_own_models_equal_those_of_the_plain_trainer(lab, plain, monkeypatch, options):
    compare(lab, plain, monkeypatch, options)


@pytest.mark.release_except("FedAvgM top-k", "FedAdam", "SCAFFOLD")
@pytest.mark.parametrize("name", OPTIONS["algorithm"][:-1])
def test_the_federated_default_equals_the_plain_trainer(lab, plain, monkeypatch, name):
    compare(lab, plain, monkeypatch, DEFAULT | {"algorithm": name})


@pytest.mark.release_except("FedAvg-2")
@pytest.mark.parametrize(
    ("name", "sampling"),
    [
        ("FedAvg", 2),
        ("FedAvgM top-k", 2),
        ("FedProx", 5),
        ("SCAFFOLD", 2),
        ("SCAFFOLD", None),
    ],
)
def test_fixed_steps_with_weights_equal_the_plain_trainer(
    lab, plain, monkeypatch, name, sampling
):
    changes = {"epochs": None, "weighting": "size", "resuming": "killed"}
    compare(
        lab,
        plain,
        monkeypatch,
        DEFAULT | changes | {"algorithm": name, "sampling": sampling},
    )


@pytest.mark.release_except("FedAvg-2-killed-False")
@pytest.mark.parametrize(
    ("name", "sampling", "resuming", "is_large"),
    [
        ("FedAvg", 2, "killed", False),
        ("FedAdam", "cyclic(3)", "resume_from", False),
        ("SCAFFOLD", 2, "killed", True),
        ("own FedNova", 2, "resume_from", True),
        ("FedAvgM top-k", None, "killed", False),
    ],
)
def test_fixed_steps_with_resets_equal_the_plain_trainer(
    lab, plain, monkeypatch, name, sampling, resuming, is_large
):
    changes = {"epochs": None, "client_optimizer": "reset", "optimizer": "adam"}
    changes |= {"schedule": True, "resuming": resuming, "is_large": is_large}
    changes |= {"algorithm": name, "sampling": sampling}
    compare(lab, plain, monkeypatch, DEFAULT | changes)


def compare(lab, plain, monkeypatch, options):
    c = SimpleNamespace(**{"personal": False, "where": "simulate"} | options)
    config, unit = written(c, plain), "rounds" if c.epochs else "steps"
    if c.is_large:
        monkeypatch.setattr(roles, "_MAX_TABLE_BYTES", 0)
        monkeypatch.setattr(stepping, "_MAX_DATA_BYTES", 0)
    if words := refusal(options):
        status, _, complaint = lab.run(**config)
        assert status == 2 and words in complaint and not (lab.root / "runs").exists()
        return

    def run(output="runs", **changes):
        status, _, complaint = lab.run(output=output, **config | changes)
        assert status == 0, complaint
        return lab.lines("it", output)[1:]

    if c.resuming == "resume_from":
        lines = run(**{unit: config[unit] - 2})
        lines += run("rest", resume_from=str(lab.folder("it")), **{unit: 2})
    else:
        lines = run()
    if c.resuming == "killed":
        state = lab.state("it")
        for summary in lab.folder("it").rglob("summary.json"):
            summary.unlink()
        shutil.rmtree(lab.folder("it") / "checkpoints" / str(config[unit]))
        assert (run(), lab.state("it")) == (lines, state)
        assert "continues after" in (lab.folder("it") / "log.txt").read_text()
    steps = len(lines) // plain.ROUNDS
    found = [[x[f"eval/x{i}"] for i in range(8)] for x in lines[steps - 1 :: steps]]
    with jax.enable_x64():
        due = plain.train(c)
    np.testing.assert_allclose(found, due.models, rtol=1e-9, atol=1e-12)
    np.testing.assert_allclose([x["train/loss"] for x in lines], due.losses, rtol=1e-9)
    outputs = ["runs", "rest"] if c.resuming == "resume_from" else ["runs"]
    summaries = [lab.summary("it", output) for output in outputs]
    summary = summaries[-1]
    if plain.kept(c).any():
        (done,) = load(lab.folder("it", outputs[-1]))
        for client, own in enumerate(due.own):
            model = [done.model(part, client=client) for part in ("params", "state")]
            found = np.concatenate(jax.tree.leaves(model))
            np.testing.assert_allclose(found, own[: len(found)], rtol=1e-9, atol=1e-12)
        spread = due.own[:, : plain.DIM].var(0).sum()
        assert summary["consensus/distance_sq"] == pytest.approx(spread)
    last = due.losses[-min(10, summary["steps"]) :]
    assert summary["train/loss_last_10"] == pytest.approx(np.mean(last))
    assert sum(x["epochs"] for x in summaries) == pytest.approx(due.epochs)
    sent = [summary[f"{x}link_bytes_per_worker"] for x in ("up", "down")]
    if c.algorithm == "own FedNova":  # nothing says how often its lax.cond exchanges
        assert sent == [None, None]
    else:
        exchanges = plain.ROUNDS * (c.algorithm != "alone")
        assert sum(x["rounds"] for x in summaries) == pytest.approx(exchanges)
        np.testing.assert_allclose(sent, plain.links(c) / steps)
