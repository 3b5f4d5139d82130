"""Test that the code and the commands of the pages on custom methods work."""

import json
import re
import shlex
import subprocess
import sys

import jax
import numpy as np
import pytest
from pages import Page
from sklearn.datasets import dump_svmlight_file

from bagua_jax import testing
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments import cli, frame, load, tasks
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments.tasks.data import shard

PAGE = Page("docs/own_algorithm.md")
PAGES = PAGE, Page("docs/writing_algorithms.md")
FILES = {k: x for page in PAGES for k, x in page.files().items() if k.endswith(".py")}
BLOCKS = [block for page in PAGES for block in page.of("python")]
TEST = "\n\n".join(block.text for block in BLOCKS if block.name not in FILES)
COMMANDS = [x for page in PAGES for y in page.of("bash") for x in y.text.splitlines()]


@pytest.fixture
def folder(tmp_path, monkeypatch, devices):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "mine.yaml").write_text(PAGE.code("mine.yaml"))
    (tmp_path / "own_parts.py").write_text(
        "from bagua_jax import compressors, topologies\n"
        "def coarse(share: float = 0.5):\n    return compressors.topk(share)\n"
        "def pull(n: int, own: float = 0.5):\n"
        "    return topologies.ring(n, self_weight=own)\n"
        "def task():\n    return 3\n"
        "import optax\n"
        "def half(learning_rate, momentum=0.0):\n"
        "    return optax.sgd(learning_rate / 2, momentum)\n"
        "def three_of(learning_rate):\n    return 3\n"
        "three = 3\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    forget_the_modules()  # the guides of releases have modules of the same names
    yield tmp_path
    forget_the_modules()


def forget_the_modules():
    for name in (*(file.removesuffix(".py") for file in FILES), "own_parts"):
        sys.modules.pop(name, None)
        REGISTRY.pop(f"{name}:{name}", None)


def bagua_jax(command: str) -> int:
    return cli.main(shlex.split(command.removeprefix("bagua-jax ")))


@pytest.mark.release
def test_the_commands_of_the_guide_run_its_custom_algorithm(folder, capsys):
    for command in COMMANDS:
        assert bagua_jax(command) == 0, command
    shown = capsys.readouterr().out
    assert "ef21_bc" in shown
    results = json.loads((folder / "runs" / "mine" / "results.json").read_text())
    assert "ef21_bc" in json.dumps(results)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "module"),
    [("own_compressor", "my_codecs"), ("own_outer_optimizer", "my_outer")],
)
def test_a_command_finds_the_first_program_of_its_page(folder, name, module):
    page = Page(f"docs/{name}.md")
    for file, text in (page.files() | {f"{module}.py": page.code("program")}).items():
        (folder / file).write_text(text)
    (command,) = page.of("bash")
    assert bagua_jax(f"{command.text} --no-figures") == 0
    assert len(load(next((folder / "runs").glob("*/")))) == 2


@pytest.mark.release
@pytest.mark.parametrize("name", re.findall(r"def test_(\w+)", TEST))
def test_the_algorithms_of_the_guide_pass_their_checks(folder, devices, name):
    sys.path.append(str(folder))
    names = {}
    code = re.sub("jax.config.*", "", TEST)
    exec(code.replace("topk(0.5)})", "topk(0.5)}, workers=[8])"), names)
    names[f"test_{name}"]()


def least_squares(folder, n):
    """Write a file; return its flags, 1/L, and functions for gradients and the gap."""
    rng = np.random.default_rng(0)
    a, b = rng.normal(size=(96, 64)), rng.normal(size=96)
    dump_svmlight_file(a, b, str(folder / "file"), zero_based=False)
    best, own = np.linalg.lstsq(a, b)[0], shard(b, n, "iid", 0)
    flags = f"--task libsvm(path=file,l2=0,loss=squares) --workers {n} --steps 30"
    flags += " --eval-every 1 --no-figures"
    rate = 96 / np.linalg.norm(a, 2) ** 2

    def gradients(x, rows=own):
        return np.einsum("nm,nmd->nd", a[rows] @ x - b[rows], a[rows]) / rows.shape[1]

    return flags, rate, gradients, lambda x: np.mean((a @ (x - best)) ** 2) / 2


@pytest.mark.release
@pytest.mark.parametrize(("where", "n"), [("simulate", 16), ("devices", 3)])
def test_ef21_bc_has_the_curve_and_the_bits_of_numpy(folder, devices, where, n):
    flags, rate, gradients, gap = least_squares(folder, n)
    assert bagua_jax(f"run mine.yaml --algorithms ef21_bc --where {where} {flags}") == 0
    (run,) = load(folder / "runs" / "mine")

    def top(z, k):
        return z * (abs(z) >= np.sort(abs(z))[..., [-k]])

    x, g, g_i, gaps = np.zeros(64), np.zeros(64), np.zeros((n, 64)), []
    for _ in range(31):
        gaps.append(gap(x))
        g_i += (up := top(gradients(x) - g_i, 4))
        g += (down := top(g_i.mean(0) - g, 12))
        x -= rate * g
    assert [r["eval/gap"] for r in run.metrics] == pytest.approx(gaps, rel=1e-10)
    for link, sent in (("uplink", up[0]), ("downlink", down)):
        bits = (64 + 8) * np.count_nonzero(sent)  # a value and its index
        assert 8 * run.summary[f"{link}_bytes_per_worker"] == bits
    assert run.summary["formulas"] == {"1/L": pytest.approx(rate)}
    assert run.summary["rounds"] == 30


@pytest.mark.release_except("simulate-8")
@pytest.mark.parametrize(("where", "n"), [("simulate", 8), ("devices", 3)])
def test_lag_has_the_curve_and_the_uplink_of_numpy(folder, where, n):
    flags, rate, gradients, gap = least_squares(folder, n)
    assert bagua_jax(f"run mine.yaml --algorithms lag:lag --where {where} {flags}") == 0
    x = np.zeros(64)
    old = np.zeros((n, 64))
    norms, gaps, uploads = [], [gap(x)], [0]
    for _ in range(30):
        send = ((gradients(x) - old) ** 2).sum(1) > 0.1 * sum(norms[-10:])
        old[send] = gradients(x)[send]
        norms.append(old.mean(0) @ old.mean(0))
        x -= rate * old.mean(0)
        gaps.append(gap(x))
        uploads.append(send.sum())
    assert n < sum(uploads) < 25 * n
    table = frame(load(folder / "runs" / "mine"))
    np.testing.assert_allclose(table["eval/gap"], gaps, rtol=1e-10)
    np.testing.assert_allclose(table.uplink_bytes, np.cumsum(uploads) * x.nbytes / n)
    np.testing.assert_allclose(table.downlink_bytes, table.step * x.nbytes)


def test_sarah_has_the_curve_and_the_epochs_of_numpy(folder):
    flags, rate, gradients, gap = least_squares(folder, 4)
    assert (
        bagua_jax(f"run mine.yaml --algorithms sarah:sarah --batch-size 8 {flags}") == 0
    )
    (run,) = load(folder / "runs" / "mine")
    batches = tasks.Shards.deal(tasks.Data((), np.zeros(96), ()), 4, "iid", 8, 0)
    x = last = v = np.zeros(64)
    gaps, evaluated = [gap(x)], 0
    for t in range(30):
        rows = batches.indices(t)
        v = v + gradients(x, rows) - gradients(last, rows) if t % 10 else gradients(x)
        evaluated += 8 + (8 if t % 10 else 24)
        x, last = x - rate * v.mean(0), x
        gaps.append(gap(x))
    assert [r["eval/gap"] for r in run.metrics] == pytest.approx(gaps, rel=1e-10)
    assert run.summary["epochs"] == pytest.approx(evaluated / 24)


@pytest.mark.release
def test_motef_from_a_config_equals_its_paper(folder):
    """Run Algorithm 1 of Islamov et al., from H = X and M = V = G = 0."""
    n, steps, eta, gamma, lam = 5, 30, 0.05, 0.3, 0.4
    own = f"motef:motef({eta=}, compressor=topk(0.25), {gamma=}, {lam=})"
    (folder / "paper.yaml").write_text(
        f"experiment: paper\ntask: quadratic\nworkers: {n}\nsteps: {steps}\n"
        "batch_size: full\ncompute: float64\nsharding: label\n"
        f"algorithms:\n- {own.replace('eta', 'learning_rate')}\n"
    )
    assert bagua_jax("run paper.yaml") == 0
    with jax.enable_x64():
        train = tasks.load("quadratic").data(0, n).train
    a, b = (train[k].reshape(n, 64, -1).mean(1) for k in ("curvature", "target"))

    def top_8(z):
        return z * (np.abs(z) >= np.sort(np.abs(z))[:, -8:-7])

    eye = np.eye(n)
    w = (eye + np.roll(eye, 1, 0) + np.roll(eye, -1, 0)) / 3
    x = h = m = v = g = np.zeros((n, 32))
    for _ in range(steps + 1):  # the first step leaves x where it is
        x = x + gamma * (w - eye) @ h - eta * v
        h = h + top_8(x - h)
        m, old_m = (1 - lam) * m + lam * a * (x - b), m
        v = v + gamma * (w - eye) @ g + m - old_m
        g = g + top_8(v - g)
    (found,) = load(folder / "runs" / "paper")
    state = checkpoint.newest(found.folder / "checkpoints")[1]
    np.testing.assert_allclose(state[".params"], x, rtol=0, atol=1e-10)


@pytest.mark.release
def test_custom_compressors_and_topologies_can_be_given_by_import_path(folder):
    algorithms = (
        "[{name: ef21, compressor: own_parts:coarse(0.3)},"
        " {name: decentralized, topology: own_parts:pull(own=0.4)}]"
    )
    assert bagua_jax(f"run quadratic --steps 5 --algorithms '{algorithms}'") == 0


@pytest.mark.release
def test_a_custom_optimizer_can_be_given_by_import_path(folder):
    def metrics(label, **optimizer):
        flags = [f"--optimizer.{k.replace('_', '-')} {v}" for k, v in optimizer.items()]
        command = f"run quadratic --steps 5 --experiment {label} --algorithms bytegrad "
        assert bagua_jax(command + " ".join(flags)) == 0
        (found,) = (folder / "runs" / label).glob("bytegrad-*/summary.json")
        return json.loads(found.read_text())["eval/distance_to_optimum"]

    half = metrics("half", name="own_parts:half", learning_rate=0.2, momentum=0.5)
    assert half == metrics("sgd", name="sgd", learning_rate=0.1, momentum=0.5)
    assert half != metrics("lion", name="optax:lion", learning_rate=0.1, b1=0.5)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--optimizer.name own_parts:hal", "unknown name in own_parts 'hal'; did you"),
        (
            "--optimizer.name own_parts:half --optimizer.b1 0.5",
            "unknown parameter of",
        ),
        ("--optimizer.name own_parts:three", "must be a function of the learning rate"),
        (
            "--optimizer.name own_parts:three_of",
            "must return an optax transform; got",
        ),
        ("--optimizer.name own_parts:task", "optimizer: TypeError: task() takes 0"),
        ("--optimizer.name os:system", "is in Python's standard library"),
        ("--optimizer.name lions", "unknown optimizer"),
    ],
)
def test_an_invalid_custom_optimizer_is_refused_with_an_explanation(
    folder, capsys, flags, message
):
    assert bagua_jax(f"run quadratic --algorithms bytegrad {flags}") == 2
    assert message in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    ("algorithms", "message"),
    [
        ("own_parts:coarse", "must be a function below @algorithm.*got a function"),
        ("own_parts:three", "must be a function below @algorithm.*got a int"),
        (
            "sarah:sarrah",
            "unknown name in sarah 'sarrah'; did you mean 'sarah'",
        ),
        (
            "sarrah:sarah",
            "'sarrah:sarah' cannot be imported: ModuleNotFound",
        ),
        (
            "'{name: sarah:sarah, perio: 3}'",
            "unknown argument.*did you mean 'peri",
        ),
        (
            "'{name: sarah:sarah, period: x}'",
            "period: must be a whole number",
        ),
        (
            "'{name: ef21, compressor: own_parts:corse}'",
            "unknown name in own_parts 'corse'",
        ),
        (
            "'{name: ef21, compressor: own_parts:three}'",
            "must be a function that returns a C",
        ),
        (
            "'{name: ef21, compressor: own_parts:task}'",
            "must return a Compressor, got int",
        ),
        (
            "'{name: ef21, compressor: own_parts:coarse(2)}'",
            "ratio must be in",
        ),
        (
            "'{name: decentralized, topology: own_parts:task}'",
            r"topology: .*task\(\) takes 0",
        ),
    ],
)
def test_an_invalid_algorithm_import_path_is_refused_with_an_explanation(
    folder, capsys, algorithms, message
):
    assert bagua_jax(f"run quadratic --algorithms {algorithms}") == 2
    assert re.search(message, " ".join(capsys.readouterr().err.split()))


@pytest.mark.release
def test_the_test_file_of_the_guide_passes_under_pytest(folder):
    """Run the page's test file in a new process, with only the first two checks."""
    quick = TEST.replace("topk(0.5)})", "topk(0.5)}, workers=[2])")
    quick = re.sub(r"workers=\[\d]", "workers=[2], skip=SLOW", quick)
    slow = [c.__name__ for c in list(testing.CHECKS)[2:]]
    (folder / "test_mine.py").write_text(f"SLOW = {slow}\n{quick}")
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "test_mine.py"],
        capture_output=True,
        text=True,
        timeout=1200,
    )
    assert ran.returncode == 0, ran.stdout
