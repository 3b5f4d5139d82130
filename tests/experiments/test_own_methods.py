"""A user's federated method is run as it is written, or refused with the cure."""

import importlib
import re
import sys
import warnings
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from pages import Page

from bagua_jax import compressors, testing
from bagua_jax.experiments import load

COMMON = {
    "task": "own_federated:task",
    "workers": 5,
    "participation": 2,
    "where": "simulate",
    "sharding": "plain_trainer:unequal",
    "seed": 3,
    "batch_size": 2,
    "rounds": 5,
    "eval_every": 1,
    "optimizer": {"learning_rate": 0.05},
}
EPOCHS = COMMON | {"local_epochs": 2}
MODEL = 32  # bytes
LINKS = {
    "fednova": (MODEL + 8, MODEL + 8),
    "feddyn": (MODEL, MODEL),
    "fedsam": (MODEL, MODEL),
    "mimelite": (2 * MODEL, 2 * MODEL),
    "fedcm": (MODEL, 2 * MODEL),
    "fedpaq": (MODEL / 2 + 20, MODEL / 2 + 20),  # with the seed of rand-k
}


def random_mask(number):
    """Return the entries that rand-k keeps with the shared key of a round."""
    key = jax.random.key(COMMON["seed"])
    for word in int.from_bytes(b"all"), number, 0:
        key = jax.random.fold_in(key, word)
    codec, ones = compressors.randk(0.5), jnp.ones(4)
    return np.asarray(codec.decompress(codec.compress(key, ones, ())[0], ones)) != 0


def in_numpy(plain, name, epochs):
    """Return the server's model after each round, and the share of used samples."""
    parts = plain.unequal(None, 5, 0)
    feed = SimpleNamespace(batch=1, epochs=epochs, split="")

    def gradient(w, rows):
        a, b = plain.DATA["x"][rows], plain.DATA["y"][rows]
        return 2 * a.T @ (a @ w - b) / len(rows)

    x, m, h, h_i = np.ones(4), np.zeros(4), np.zeros(4), np.zeros((5, 4))
    models, share = [], 0
    for number in range(5):
        who, moves, tau = plain.cohort(2, number), [], []
        for i in who:
            y, batches = x, plain.batches(feed, parts[i], i, number, 3)
            for rows in batches:
                g = gradient(y, rows)
                if name == "feddyn":
                    g = g - h_i[i] + 0.5 * (y - x)
                if name == "fedsam":
                    g = gradient(y + 0.1 * g / np.linalg.norm(g), rows)
                y = y - 0.05 * ((g + m) / 2 if name in ("mimelite", "fedcm") else g)
            moves.append(y - x)
            tau.append([len(batches)])
        sizes = np.take(plain.SIZES, who)
        p, moves, tau = sizes / sizes.sum(), np.array(moves), np.array(tau)
        move = p @ moves
        if name == "fednova":
            move = (p @ tau) * (p @ (moves / tau))
        if name == "feddyn":
            h_i[who] -= 0.5 * moves
            h = h - 0.5 * 2 / 5 * move
            move = move - h / 0.5
        if name == "mimelite":
            m = (p @ [gradient(x, parts[i]) for i in who] + m) / 2
        if name == "fedcm":
            m = -p @ (moves / (0.05 * tau))
            move = -0.2 * m
        if name == "fedpaq":
            move = 2 * random_mask(number) * move
        x = x + move
        models.append(x)
        share += sizes.sum() / 30
    return models, share


def run(lab, algorithm, output="runs", **fields):
    """Return the evaluated records of a run."""
    algorithm = {"name": algorithm} if isinstance(algorithm, str) else algorithm
    status, _, complaint = lab.run(
        algorithms=[algorithm | {"label": "it"}], output=output, **fields
    )
    assert status == 0, complaint
    return [x for x in lab.lines("it", output)[1:] if "eval/x0" in x]


def models(lines):
    return [[x[f"eval/x{i}"] for i in range(4)] for x in lines]


@pytest.mark.release
@pytest.mark.parametrize("epochs", [2, None])
@pytest.mark.parametrize("name", LINKS)
def test_a_published_method_equals_numpy(lab, plain, name, epochs):
    algorithm = {"name": f"own_methods:{name}"}
    if name == "fedpaq":
        algorithm["compressor"] = "randk(0.5, mask=shared)"
    if not epochs:
        algorithm["period" if name == "fedpaq" else "local_steps"] = 3
    lines = run(
        lab,
        algorithm,
        **COMMON,
        local_epochs=epochs,
        weighting="size",
        compute="float64",
    )
    with jax.enable_x64():
        due, share = in_numpy(plain, name, epochs)
    np.testing.assert_allclose(models(lines), due, rtol=1e-11)
    summary = lab.summary("it")
    links = [summary[f"{x}link_bytes_per_worker"] for x in ("up", "down")]
    np.testing.assert_allclose(
        links, np.multiply(LINKS[name], 2 / 5 / (1 if epochs else 3))
    )
    assert summary["rounds"] == pytest.approx(5)
    if epochs:
        passes = {"fedsam": 4, "mimelite": 3}.get(name, 2)
        assert summary["epochs"] == pytest.approx(passes * share)


@pytest.mark.release
@pytest.mark.parametrize(
    "fields",
    [EPOCHS, COMMON, COMMON | {"participation": None, "where": "devices"}],
    ids=["epochs", "steps", "no server"],
)
def test_client_holds_what_it_says(lab, plain, fields):
    has_epochs = "local_epochs" in fields
    lines = run(
        lab,
        {"name": "own_methods:probe", "local_steps": 1 if has_epochs else 3},
        **fields,
    )
    for number, line in enumerate(lines):
        who = plain.cohort(fields["participation"], number)
        sizes = np.take(plain.SIZES, who)
        due = {"steps": 3, "position": 2, "is_last": 1, "count": 3 * number + 2}
        if has_epochs:  # means over the steps of a round
            steps = 2 * np.ceil(sizes / 2)
            due = {
                "steps": steps,
                "position": (steps - 1) / 2,
                "is_last": 1 / steps,
                "count": number,
            }
        due |= {"round": number, "id": who, "size": sizes, "weight": 1}
        due |= {"cohort": len(who), "population": 5, "shared_spread": 0}
        for name, values in due.items():
            assert line[f"method/{name}"] == pytest.approx(np.mean(values), abs=1e-6)
        assert line["method/own_spread"] > 1e-3
    records = lab.lines("it")[1:]
    assert len({x["method/noise"] for x in records}) == len(records)
    assert sum("method/own_spread" in x for x in records) == 5


@pytest.mark.release
def test_runs_of_one_program_have_their_own_clients(lab, plain):
    probe = {"name": "own_methods:probe", "local_steps": 2}
    fields = COMMON | {"sharding": "shards(4)", "weighting": "size"}
    path = lab.config(output=str(lab.root / "sweep"), algorithms=[probe], **fields)
    status, out, _ = lab.main("sweep", path, "--grid", "seed=0,3")
    assert status == 0 and "programs" not in lab.sweep_logs()
    last = {x.run.seed: x.metrics[-1] for x in load(lab.root / "sweep")}
    assert last[3] == pytest.approx(run(lab, probe, **fields)[-1], abs=1e-5)
    assert last[0]["method/noise"] != last[3]["method/noise"]


@pytest.mark.release
def test_compare_plots_a_recorded_number(lab, plain):
    assert lab.run(**EPOCHS, algorithms=["local_sgd", "own_methods:fednova"])[0] == 0
    figure = lab.root / "tau.png"
    table = lab.root / "tau.csv"
    status, out, _ = lab.main(
        "compare",
        str(lab.root / "runs"),
        "--metric",
        "tau",
        "--panel",
        "rounds",
        "--figure",
        str(figure),
        "--table",
        str(table),
    )
    assert status == 0 and figure.exists() and "local_sgd did not record" in out
    header, row = table.read_text("utf-8-sig").splitlines()
    assert header == "run,seeds,diverged,final tau,standard error of final tau"
    assert float(row.split(",")[3]) == pytest.approx(
        lab.summary("fednova")["method/tau"]
    )
    assert f"{lab.summary('fednova')['method/tau']:.4g}" in out
    assert "is better" not in out and "first reaches" not in out
    flags = "--metric", "tau", "--panel", "rounds", "--better", "lower"
    assert "first reaches" in lab.main("compare", str(lab.root / "runs"), *flags)[1]


@pytest.mark.release
@pytest.mark.usefixtures("plain", "devices")
def test_a_step_gets_its_client_outside_of_the_runner():
    fednova = importlib.import_module("own_methods").fednova
    testing.check_algorithm(
        fednova, "weight", {"local_steps": 2}, floor=0.3, workers=[2]
    )


@pytest.mark.release
def test_a_method_with_client_may_compute_with_local_steps(lab, plain):
    lines = run(lab, {"name": "own_methods:fednova", "by_argument": True}, **EPOCHS)
    due, _ = in_numpy(plain, "fednova", 2)
    np.testing.assert_allclose(models(lines), due, atol=1e-5)


@pytest.mark.release
def test_statistics_that_never_reach_the_model_are_not_checked(lab, plain):
    noting = {"name": "own_federated:noting"}
    due, _ = in_numpy(plain, "fedavg", 2)
    np.testing.assert_allclose(models(run(lab, noting, **EPOCHS)), due, atol=1e-5)
    fixed = run(lab, noting | {"local_steps": 3}, "fixed", **COMMON)
    fedavg = run(lab, {"name": "local_sgd", "local_steps": 3}, "fedavg", **COMMON)
    np.testing.assert_allclose(models(fixed), models(fedavg), atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize(
    ("participation", "steps", "eval_every", "warned"),
    [(1.0, 16, 4, 1), (2, 16, 4, 1), (1.0, 20, 10, 0), (None, 16, 4, 0)],
)
def test_steps_that_a_result_lacks_are_named(
    lab, plain, participation, steps, eval_every, warned
):
    warnings.simplefilter("default", UserWarning)
    fields = COMMON | {"participation": participation, "rounds": None}
    fields |= {"steps": steps, "eval_every": eval_every}
    status, _, complaint = lab.run(**fields, algorithms=["local_sgd(local_steps=10)"])
    assert status == 0 and complaint.count("inside a round") == warned
    assert ("the last 6 only cost time. Add 4" in complaint) == bool(warned)


@pytest.mark.release
def test_a_mean_of_integers_is_weighted_without_client(lab, plain):
    lines = run(lab, "own_federated:spelled", **EPOCHS)
    np.testing.assert_allclose(
        models(lines), in_numpy(plain, "fednova", 2)[0], atol=1e-5
    )


@pytest.mark.release_except("own_federated:spelled(way=own_noise)-the same noise")
@pytest.mark.parametrize(
    ("algorithm", "words"),
    [
        ("own_methods:probe(fault=unweighted)", "never reads client.weight"),
        ("own_methods:probe(fault=early)", "into client.at_end"),
        ("own_methods:probe(fault=index)", "client.id or client.key"),
        ("own_methods:probe(fault=local_steps)", "Use client.steps"),
        ("own_methods:probe(fault=warmup)", "client.round"),
        ("own_methods:probe(fault=remainder)", "not its counter"),
        ("own_federated:noting(used=sent)", "a sum of integers"),
        ("own_federated:spelled(way=warmup)", "client.round"),
        ("own_federated:spelled(way=decay)", "client.round"),
        ("own_federated:spelled(way=noise)", "the same noise"),
        ("own_federated:spelled(way=own_noise)", "the same noise"),
        ("own_federated:spelled(way=floor)", "a sum of integers"),
    ],
)
def test_check_refuses_what_would_be_wrong(lab, plain, algorithm, words):
    status, _, complaint = lab.run("--check", **EPOCHS, algorithms=[algorithm])
    assert status == 2 and words in complaint and "client" in complaint


@pytest.mark.release_except("*-fields2-.inner")
@pytest.mark.parametrize(
    ("algorithm", "fields", "leaf"),
    [
        ("own_methods:probe(fault=split)", EPOCHS, ".inner"),
        ("own_methods:probe(fault=apart, local_steps=2)", COMMON, ".params"),
        ("own_methods:probe(fault=unmarked, local_steps=2)", COMMON, ".inner"),
        ("own_federated:spelled(way=restart)", EPOCHS, ".taken"),
        ("own_federated:noting(used=norms)", EPOCHS, "['norms']"),
        ("own_federated:undeclared", EPOCHS, ".params"),
    ],
)
def test_a_round_must_leave_the_servers_state_equal(
    lab, plain, algorithm, fields, leaf
):
    status, _, complaint = lab.run(**fields, algorithms=[algorithm])
    assert status == 1 and f"{leaf} different on its clients" in complaint
    assert not [*lab.root.rglob("summary.json")]


@pytest.mark.release
@pytest.mark.parametrize("epochs", [1, None])
def test_a_diverged_cohort_is_not_called_unequal(lab, epochs):
    diloco = {"name": "diloco", "local_steps": 1 if epochs else 4, "may_diverge": True}
    fields = {
        "task": "digits",
        "sharding": "iid",
        "batch_size": 64,
        "optimizer": "sgd(1e20)",
    }
    status, _, complaint = lab.run(
        **COMMON | fields, local_epochs=epochs, algorithms=[diloco]
    )
    assert status == 0 and lab.summary("diloco")["diverged"], complaint


@pytest.mark.release
def test_all_clients_have_a_server_if_the_method_can_be_sampled(lab, plain):
    everyone = COMMON | {"participation": 1.0}
    due = models(run(lab, "gradient_allreduce", **everyone))
    lines = run(lab, "own_federated:saga", "saga", **everyone)
    np.testing.assert_allclose(models(lines), due, atol=1e-6)
    assert lab.run("--check", **everyone, algorithms=["decentralized"])[0] == 0
    status, _, complaint = lab.run(
        **COMMON | {"participation": None}, algorithms=["own_federated:saga"]
    )
    assert status == 2 and "Write participation: 1.0" in complaint


@pytest.mark.release
def test_rounds_have_the_declared_length(lab, plain):
    proxskip = {"name": "scaffnew", "local_steps": 1, "probability": 0.25}
    lines = run(lab, proxskip, **COMMON | {"participation": None})
    assert [x["step"] for x in lines] == [4, 8, 12, 16, 20]
    (stored,) = load(lab.root / "runs")
    keys = (jax.random.fold_in(jax.random.key(stored.run.seed), k) for k in range(20))
    drawn = sum(jax.random.bernoulli(key, np.float32(0.25)) for key in keys)
    assert (stored.run.steps, stored.summary["rounds"]) == (20, drawn)


@pytest.mark.release
def test_epochs_name_the_cost_of_second_gradients(lab, plain):
    warnings.simplefilter("default", UserWarning)
    fields = COMMON | {"rounds": None, "epochs": 2}
    status, _, complaint = lab.run(
        **fields, algorithms=[{"name": "own_methods:fedsam", "local_steps": 1}]
    )
    assert status == 0 and "cost 4 epochs, not 2" in complaint
    assert lab.summary("fedsam")["epochs"] == pytest.approx(4)


@pytest.mark.release
def test_the_page_shows_the_table_of_its_method(lab, plain, monkeypatch):
    page = Page("docs/federated_reference.md")
    (lab.root / "fednova.py").write_text(page.code("fednova.py"))
    monkeypatch.syspath_prepend(lab.root)
    monkeypatch.chdir(lab.root)
    train, *figures = (x.split()[1:] for x in page.code("run-fednova").splitlines())
    status, out, _ = lab.main(*train)
    assert [lab.main(*words)[0] for words in figures] == [0, 0]
    del sys.modules["fednova"]
    row = re.search(r"^fednova  .*", page.text, re.M)[0]
    assert status == 0 and " ".join(row.split()) in " ".join(out.split())


@pytest.mark.release_except("x")
@pytest.mark.parametrize("field", ["x", "before", "average", "c"])
def test_check_lists_the_fields_that_travel(lab, plain, field):
    algorithms = [f"own_methods:reading(field={field})"]
    status, out, complaint = lab.run("--check", **EPOCHS, algorithms=algorithms)
    assert status == 0, complaint
    line = re.search(
        r"uplink: 32 B = 16 \(own_methods.py:(\d+)\) . 16 \(field c_i", out
    )
    source = Path(__file__).with_name("own_methods.py").read_text("utf-8").splitlines()
    assert "x, noted = client.mean" in source[int(line[1]) - 1]
    more = f"32 B = 16 (the model) + 16 (field {field})"
    assert f"downlink: {'16 B (the model)' if field == 'x' else more}\n" in out


@pytest.mark.release
def test_the_summary_and_the_report_have_the_fields_that_travel(lab, plain):
    run(
        lab,
        {"name": "own_methods:reading", "field": "before", "local_steps": 3},
        **COMMON,
    )
    summary = lab.summary("it")
    for link in "uplink", "downlink":
        assert summary[f"{link}_bytes_per_worker"] == pytest.approx(32 * 2 / 5 / 3)
    assert summary["rounds"] == pytest.approx(5)
    page = (lab.folder("it").parent / "report.html").read_text("utf-8")
    assert "32 B = 16 (the model) + 16 (field before)" in page


@pytest.mark.release
def test_a_new_rate_converts_the_fields_of_a_dict_in_a_chain(lab, plain):
    name = importlib.import_module("own_methods").wrapped(
        "own_methods:reading", "chained"
    )
    algorithm = {"name": name, "field": "x", "local_steps": 1}
    fields = COMMON | {"participation": "cyclic(2)", "rounds": 1}
    run(lab, algorithm, "first", **fields)
    fields |= {"optimizer": "sgd(0.005)", "resume_from": str(lab.folder("it", "first"))}
    run(lab, algorithm, "second", **fields)
    path = ".opt_state[1][1].inner['c_i']"
    old, new = (
        np.frombuffer(lab.state("it", x)[path][2], "f") for x in ("first", "second")
    )
    assert old[:8].all()  # the first two clients, which then are absent
    np.testing.assert_allclose(new[:8], old[:8] / 10, 1e-6)


def test_second_gradients_are_clipped_in_local_epochs(lab, plain):
    lines = run(lab, "own_methods:fedsam", **EPOCHS | {"rounds": 1}, clip_before=1e-4)
    np.testing.assert_allclose(models(lines), 1, atol=1e-3)


@pytest.mark.filterwarnings("ignore::UserWarning")  # its lax.cond has no shares
def test_a_method_without_client_resumes_its_local_epochs(lab, plain):
    fields = EPOCHS | {"rounds": 1}
    run(lab, "own_federated:fednova", "first", **fields)
    first = str(lab.folder("it", "first"))
    lines = run(lab, "own_federated:fednova", **fields, resume_from=first)
    due = in_numpy(plain, "fednova", 2)[0][1]
    np.testing.assert_allclose(models(lines)[-1], due, atol=1e-5)


@pytest.mark.release
def test_a_figure_counts_rounds_if_the_config_does(lab, plain, monkeypatch):
    drawn = []
    target = "bagua_jax.experiments._reports.report.draw_all"
    monkeypatch.setattr(target, lambda first, others: drawn.append(first))
    lab.draws = True
    run(lab, {"name": "local_sgd", "local_steps": 3}, **COMMON)
    (figure,) = drawn
    (curve,) = figure.curves
    assert figure.axis == "rounds"
    np.testing.assert_allclose(curve[3][0], range(6))
