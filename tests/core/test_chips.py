"""``check_devices``, theory and the manual on models of sound and broken chips."""

import re
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import jax
import numpy as np
import pytest
import table
from newcomer import environment
from pages import Page
from two_processes import run_two

from bagua_jax import Workers, diagnostics
from bagua_jax.diagnostics import _devices, _programs
from bagua_jax.experiments import cli
from bagua_jax.testing import algorithms as checks

ROOT = Path(__file__).parents[2]
CELL = "import bagua_jax\nbagua_jax.diagnostics.check_devices()\n"
ONLY = """
from bagua_jax.diagnostics import _devices
_devices.CHECKS = {{name: _devices.CHECKS[name] for name in {names!r}}}
"""


def on_chips(code, chip, count, *, status=0, cwd=None):
    fast = {"XLA_FLAGS": "--xla_backend_optimization_level=0", "NPROC": "16"}
    ran = subprocess.run(
        [sys.executable, "-c", code],
        env=environment(count, chip) | fast,
        cwd=cwd,
        capture_output=True,
        text=True,
    )
    assert ran.returncode == status, ran.stdout + ran.stderr[-3000:]
    return ran.stdout + ran.stderr


def verdicts(said):
    return dict(re.findall(r"^(.+?)  .*  (ok|WRONG|FAILED)", said, re.MULTILINE))


@pytest.mark.release
@pytest.mark.parametrize(
    ("chip", "count"), [("tpu", 3), ("tpu", 8), ("gpu", 1), ("gpu", 2)]
)
def test_sound_chips_pass(chip, count):
    said = on_chips(CELL, chip, count)
    assert verdicts(said) == dict.fromkeys(_programs.CHECKS, "ok")
    assert f"jax {jax.__version__}" in said and f"devices: {count} x T" in said
    assert "only the CPU" not in said and "Warning" not in said
    assert ("no link is checked" in said) == (count == 1)


BREAK = """
import jax, chip_model
from chip_model import hlo, mlir
jax.devices()
chip_model.override(jax.lax.{}_p, lambda plain, ctx, *xs, **params: {})
"""
FAULTS = {  # a primitive, its wrong result, and the checks that must notice it
    "reversed": (
        "ppermute",
        "plain(ctx, *xs, **params | {'perm': [p[::-1] for p in params['perm']]})",
        ["d_fp_s", "d_lp_s, minmax_uint8"],
    ),
    "unsent": (
        "all_to_all",
        "xs",
        ["c_lp_s, 8 bits", "a chain with bytegrad", "exchange=", "exchange= with FSDP"],
    ),
    "tf32": (
        "dot_general",
        "plain(ctx, *(hlo.reduce_precision(x, 8, 10) for x in xs), **params)",
        ["powersgd", "local_training"],
    ),
    "truncated": ("round", "[hlo.floor(*xs)]", ["4 bits", "d_lp_s, minmax_uint8"]),
}


@pytest.mark.release
@pytest.mark.parametrize("fault", FAULTS)
def test_broken_chips_fail(fault):
    primitive, result, wrong = FAULTS[fault]
    code = BREAK.format(primitive, result) + ONLY.format(names=[*wrong, "c_fp_s"])
    said = on_chips(code + CELL, "gpu", 3, status=1)
    assert verdicts(said) == dict.fromkeys(wrong, "WRONG") | {"c_fp_s": "ok"}
    assert f"these checks failed: {'; '.join(wrong)}." in said


@pytest.mark.quick
def test_one_element_one_bit_of_a_replica_and_a_crash_are_noticed(monkeypatch, capsys):
    ones = np.ones(5000, np.float32)

    def with_last(value, on):
        def program(workers):
            changed = np.append(ones[1:], np.float32(value))
            copies = [
                jax.device_put(changed if device.id in on else ones, device)
                for device in jax.devices()
            ]
            everywhere = jax.NamedSharding(workers.mesh, jax.P())
            x = jax.make_array_from_single_device_arrays(ones.shape, everywhere, copies)
            return [x], lambda found: [(ones, ones), (found, ones)]

        return _programs.Check(program)

    chosen = {
        "crash": _programs.Check(lambda workers: 1 / 0),
        "element": with_last(1.001, range(8)),
        "NaN": with_last(np.nan, range(8)),
        "bit": with_last(1 + 2**-23, [5]),
        "rounding": with_last(1 + 2**-23, range(8)),
        "c_fp_s": _programs.CHECKS["c_fp_s"],
    }
    monkeypatch.setattr(_devices, "CHECKS", chosen)
    users_mesh = jax.set_mesh(jax.make_mesh((2,), ("data",)))
    failed = r"failed: crash; element; NaN; bit\."
    with users_mesh, pytest.raises(RuntimeError, match=failed) as raised:
        diagnostics.check_devices()
    assert isinstance(raised.value.__cause__, ZeroDivisionError)
    said = capsys.readouterr().out
    assert said.count("the replicas differ") == 1 and "2 of 6 checks passed" in said


JOIN = """
import sys, jax, numpy as np, bagua_jax
bagua_jax.processes.initialize(
    coordinator_address=sys.argv[1], num_processes=2, process_id=int(sys.argv[2])
)
"""
ONE_BIT_IN_THE_SECOND = """
from bagua_jax.diagnostics import _programs
own = np.float32([1 + jax.process_index() * 2**-23])
_programs.CHECKS["bit"] = _programs.Check(
    lambda workers: ([_programs._placed(workers, own)], lambda x: [(x, own)])
)
"""


@pytest.mark.release
def test_joined_processes_share_one_table_and_one_verdict():
    code = JOIN + ONE_BIT_IN_THE_SECOND + CELL
    first, second = run_two(["-c", code], devices=2, statuses=(1, 1))
    assert verdicts(first) == dict.fromkeys(_programs.CHECKS, "ok") | {"bit": "WRONG"}
    assert "4 x cpu; processes: 2" in first and not verdicts(second)


@pytest.mark.release
def test_a_wrong_chip_fails_its_part_of_the_gpu_benchmark():
    primitive, result, wrong = FAULTS["tf32"]
    code = BREAK.format(primitive, result) + ONLY.format(names=wrong)
    code += """
from benchmarks.gpu import checks
list(checks.devices(size=None))
"""
    said = on_chips(code, "gpu", 2, status=1, cwd=ROOT)
    assert verdicts(said) == dict.fromkeys(wrong, "WRONG")


THEORY = """
import chip_model, jax, numpy as np
from bagua_jax import compressors, theory
assert jax.default_backend() == "tpu"
rows = np.random.default_rng(0).normal(size=(2, 4, 2))
problem = theory.from_loss(lambda w, a: ((a @ w - 1) ** 2).mean(), np.zeros(2), rows)
chip_model.programs.clear()
exact = np.linalg.lstsq(rows.reshape(8, 2), np.ones(8))[0]
np.testing.assert_allclose(problem.optimum, exact, rtol=1e-6)
half = compressors.randk(0.5)
found = theory.predict("diana", problem, learning_rate=0.1, compressor=half)
assert 0.5 < found.rate < 1
assert not chip_model.programs, chip_model.programs
"""


@pytest.mark.release
def test_optima_and_predictions_leave_a_tpu_alone():
    on_chips(THEORY, "tpu", 1)


@pytest.mark.release
def test_the_notebook_tutorial_runs_on_a_tpu(tmp_path):
    cells = [block.text for block in Page("docs/tutorials/notebook.md").of("python")]
    code = f"""
from IPython.core.interactiveshell import InteractiveShell
for cell in {cells!r}:
    InteractiveShell.instance(ipython_dir=".").run_cell(cell, True).raise_error()
"""
    on_chips(code, "tpu", 1, cwd=tmp_path)
    assert any(tmp_path.rglob("summary.json"))


@pytest.mark.release_except("powersgd")
@pytest.mark.parametrize("row", table.ONE_EACH, ids=lambda row: row.algorithm)
def test_every_algorithm_exports_for_tpus(row):
    """An export refuses callbacks, and needs no libtpu."""
    loop = table.training(Workers.devices(8), row, checks.long)
    export = jax.export.export(jax.jit(loop.step), platforms=["tpu"])
    exported = export(jax.eval_shape(loop.init), table.targets(8))
    text = exported.mlir_module()
    assert exported.nr_devices == 8 and "f64>" not in text
    products = re.findall(r"stablehlo\.dot_general.*f32>, .*", text)
    assert [line for line in products if "HIGHEST" not in line] == []


@pytest.mark.parametrize("version", ["0.0.9", "0.0.21.1", "pinned", "0.0.999"])
def test_doctor_notices_a_stale_libtpu(version, tmp_path, monkeypatch, capsys):
    is_stale = version in ("0.0.9", "0.0.21.1")
    if version == "pinned":
        (pin,) = (x for x in metadata.requires("jax") if x.startswith("libtpu"))
        version = pin.split("==")[1].partition("*")[0] + "1"
    folder = tmp_path / f"libtpu-{version}.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text(f"Name: libtpu\nVersion: {version}\n")
    monkeypatch.syspath_prepend(tmp_path)
    cli.main(["doctor"])
    cure = f'pip install "jax[tpu]=={jax.__version__}"'
    assert (cure in capsys.readouterr().out) == is_stale
