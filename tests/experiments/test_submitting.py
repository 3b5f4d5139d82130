"""Test what a sweep hands to SLURM, and its report; tests/cluster has a real SLURM."""

import re
import shlex
from pathlib import Path

import pytest

from bagua_jax.experiments._cli.sweeps import sbatch
from bagua_jax.experiments._reports import sweep as tables

pytestmark = pytest.mark.quick


@pytest.fixture
def sweep(lab, monkeypatch):
    """Return a function that runs a sweep with flags, on a host without sbatch."""
    monkeypatch.chdir(lab.root)
    monkeypatch.setenv("PATH", str(lab.root))
    monkeypatch.setattr(tables, "_draw_figure", lambda *args: None)
    config = lab.config(where="simulate", sweep={"seed": "0..2"})
    return lambda flags: lab.main("sweep", config, *shlex.split(flags))


def script() -> str:
    return Path("runs/small/sweep.sbatch").read_text()


def printed_command(out: str) -> list[str]:
    return shlex.split(re.findall(r"`bagua-jax ([^`]+)`", out)[-1])


def test_the_report_changes_no_run_and_says_how_to_submit_the_rest(lab, sweep):
    flags = "--grid seed=0 batch_size=8,16,1000000 --better higher"
    _, out, _ = sweep(f"{flags} --launcher slurm -n 1500 --sbatch time=9 exclusive")
    assert "--array=0-2\n#SBATCH --time=9\n#SBATCH --exclusive\n" in script()
    assert sweep("--grid seed=0 batch_size=8,1000000 --part 0/1")[0] == 1

    def files():
        return {x: x.stat().st_mtime_ns for x in Path("runs").glob("*/*-s0/**/*")}

    for log in Path("runs").glob("*/*/log.txt"):
        log.unlink()  # the report does not depend on it
    before = files()
    status, out, _ = lab.main(*printed_command(out))
    assert status == 1 and files() == before
    assert "1 finished, 1 unfinished, 1 failed" in out and "higher is better" in out
    assert "failed: batch_size" in out and "0 of 12 steps are saved" in out
    assert lab.main(*printed_command(out))[0] == 0 and files() == before
    assert re.search(r"--array=(0-1|1-2|0,2)\n#SBATCH --time=9\n", script())


def command(folder, name, line):
    (folder / name).write_text(f"#!/bin/sh\n{line}\n")
    (folder / name).chmod(0o755)


@pytest.mark.parametrize(
    ("config", "size"),
    [
        ("MaxArraySize            = 100", 100),
        ("MaxArraySize = 4001\nSchedulerParameters = defer,max_array_tasks=50", 50),
        ("MaxArraySize = 4001", 500),
    ],
)
def test_an_array_keeps_both_limits_of_its_cluster(tmp_path, monkeypatch, config, size):
    command(tmp_path, "scontrol", f"echo '{config}'")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert sbatch.array_size(500) == size


def test_signal_and_requeue_are_flags_which_no_variable_overrides(
    tmp_path, monkeypatch
):
    command(tmp_path, "sbatch", 'echo "$@"')
    monkeypatch.setenv("PATH", str(tmp_path))
    flags = sbatch.submit(Path("job"), ["signal=B:USR1@600"]).split()
    assert {"--requeue", "--open-mode=append"} < set(flags)
    assert flags.index("--signal=B:USR1@120") < flags.index("--signal=B:USR1@600")


def test_each_run_in_several_processes_gets_a_job_with_its_own_config(lab, sweep):
    flags = "--where processes --algorithms bytegrad,gradient_allreduce"
    flags += " --grid seed=3 workers=2,4"
    assert sweep(f"{flags} --launcher slurm -n 3 --sbatch nodes=2")[::2] == (0, "")
    assert "--array=0-3%3\n" in script() and " srun " in script()
    configs = Path("runs/small/submitted").glob("*-?.yaml")
    listed = {lab.main("run", str(path), "--check")[1] for path in configs}
    assert [text.count("-s3: to run") for text in listed] == [1] * 4


@pytest.mark.release_except(
    "--sbatch time=5-2-needs --launcher slurm",
    "*-2-in one line",
    "--launcher slurm --sbatch array=0-9-2--n sets",
    "--launcher slurm --output 'a\\nb'-2-line break",
    "--launcher slurm --partition gpu-2---sbatch partition=",
    "*-where processes",
    "*-2-two sweeps",
    "--where processes-2---launcher slurm",
    "--report-only --overwrite-2-changes no run",
)
@pytest.mark.parametrize(
    ("flags", "status", "words"),
    [
        ("--sbatch time=5", 2, "needs --launcher slurm"),
        ("--launcher slurm --sbatch 'comment=a\nrm x'", 2, "in one line"),
        ("--launcher slurm --sbatch p=gpu", 2, "long options"),
        ("--launcher slurm --sbatch array=0-9", 2, "-n sets"),
        ("--launcher slurm --output 'a\nb'", 2, "line break"),
        ("--launcher slurm --partition gpu", 2, "--sbatch partition="),
        ("--launcher slurm --sbatch nodes=2", 0, "add --where processes"),
        ("--launcher slurm --grid where=devices,processes", 2, "two sweeps"),
        ("--where processes", 2, "--launcher slurm"),
        ("--report-only --overwrite", 2, "changes no run"),
    ],
)
def test_mistakes_are_named(sweep, flags, status, words):
    found, _, err = sweep(flags)
    assert found == status and words in err


def test_tasks_that_do_not_join_name_the_flag(lab, monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    status, _, err = lab.run(where="simulate", steps=1)
    assert status == 0 and "add --where processes" in err


def test_the_manuals_job_is_that_of_a_sweep():
    docs = Path(__file__).parents[2] / "docs"
    job = (docs / "recipes/job.sh").read_text("utf-8")
    assert sbatch.ATTEMPTS in job
    assert all(f"#SBATCH --{option}\n" in job for option in sbatch.DEFAULTS)
    train = job[job.index("train() {") :].partition("\n\n")[0]
    assert train in (docs / "slurm.md").read_text("utf-8")
