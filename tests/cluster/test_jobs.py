"""Submit the manual's script and sweeps to a real SLURM: `make test-cluster`."""

import re
import shlex
import sys

import pytest

from bagua_jax.experiments.runs._files import checkpoint

SWEEP = "bagua-jax sweep my_experiment.yaml --launcher slurm"
MPIRUN = "mpirun --allow-run-as-root --bind-to none"
RUN = "bagua-jax run my_experiment.yaml --where processes --workers 4"


def result(login, output: str) -> tuple:
    """Return the bytes of the metrics and of the last state of the only run."""
    (summary,) = login.home.glob(f"{output}/*/*/summary.json")
    _, arrays = checkpoint.newest(summary.with_name("checkpoints"))
    metrics = summary.with_name("metrics.jsonl").read_bytes()
    return metrics, {name: x.tobytes() for name, x in arrays.items()}


def steps(login, words: str) -> list[str]:
    return re.findall(rf"{words} after step (\d+)", login.log())


def test_the_manuals_job_outlives_a_warning_a_preemption_and_a_node(login):
    """It ends like an undisturbed run, which Open MPI starts on the same nodes."""
    login.sh("touch slow")
    job = login.submit("--partition=low --ntasks-per-node=1")
    login.wait_for_steps(0)
    login.sh(f"scancel --batch --signal=USR1 {job}")
    login.wait_for_steps(1)
    login.sh("sbatch --partition=high --nodes=2 --exclusive --wrap true")
    login.wait_for_steps(2)
    login.lose("node2")
    login.sh("rm slow")
    assert re.fullmatch("COMPLETED [3-9] 0", login.ending(job))
    first, second, *_ = steps(login, "stopped")
    assert steps(login, "continues")[:2] == [first, second]
    calm = login.sh(f"sbatch --parsable -N2 --wrap '{MPIRUN} {RUN} --output calm'")
    assert login.ending(calm) == "COMPLETED 0 0"
    assert result(login, "runs") == result(login, "calm")


def test_a_sweep_on_two_nodes_is_cancelled_for_good_and_submitted_again(login):
    def printed(said: str) -> str:
        return re.findall(r"`(bagua-jax [^`]+)`", said)[-1]

    login.sh("touch slow")
    said = login.sh(f"{SWEEP} --grid seed=3 --where processes --sbatch nodes=2")
    job = re.search(r"batch job (\d+)", said)[1]
    login.wait_for_steps(0)
    login.sh(f"scancel {job}")
    assert login.ending(job).startswith("CANCELLED 0")
    report = login.sh(printed(said), status=1)
    assert f"unfinished, {login.steps()} of 400 steps are saved" in report
    job = re.search(r"batch job (\d+)", login.sh(f"rm slow; {printed(report)}"))[1]
    assert login.ending(job) == "COMPLETED 0 0"
    assert [*login.home.glob("runs/*/*/checkpoints/400/default/1-of-2.npz")]
    assert "1 finished, 0 unfinished, 0 failed" in login.sh(printed(said))


def test_a_users_text_reaches_slurm_as_text(login):
    text = "a 'b\" #c $(touch hit) `touch hit` %j"
    flags = ["--output", text, "--sbatch", f"comment={text}\\", "cpus-per-task=3"]
    said = login.sh(f"{SWEEP} --grid seed=0 {shlex.join(flags)} hold")
    held = re.search(r"batch job (\d+)", said)[1]
    job = login.sh("sbatch --parsable */*/sweep.sbatch")  # without flags
    assert login.sh("squeue -h -o '%c %k'").splitlines() == [f"3 {text}\\"] * 2
    login.sh(f"scancel {held}; scontrol release {job}")
    assert login.ending(job) == "COMPLETED 0 0"
    assert "step 200/400" in login.log() and not [*login.home.rglob("hit")]
    assert [*(login.home / text).glob("*/*/summary.json")]


def test_the_manuals_own_loop_saves_and_continues(login):
    program = login.block("signal.signal").replace("range(first, 100)", "paced(first)")
    paced = "def paced(first):\n    print('begins at', first, flush=True)\n"
    paced += "    return range(first, first + 1 if first else 10**9)\n"
    (login.home / "train.py").write_text(paced + program)
    login.install(f"exec {shlex.quote(sys.executable)} train.py")
    job = login.submit("--ntasks-per-node=1")
    login.until(lambda: login.log().count("begins at 0") == 2)
    login.sh(f"scancel --signal=TERM {job}")
    assert login.ending(job) == "COMPLETED 1 0"
    assert len(re.findall("begins at [1-9]", login.log())) == 2


# --- the manual's script, with a few lines of the shell as its program ---


@pytest.mark.parametrize(
    ("status", "attempts"), [(0, 1), (2, 1), (3, 3)], ids=["done", "flag", "crash"]
)
def test_a_job_without_progress_ends_with_its_programs_status(login, status, attempts):
    login.install(
        f"echo task $SLURM_PROCID says why; sleep 0.$SLURM_PROCID; exit {status}"
    )
    state = "FAILED" if status else "COMPLETED"
    assert login.ending(login.submit()) == f"{state} 0 {status}"
    assert login.log().count("task 3 says why") == attempts


# Only the job with the name `stuck` saves nothing. After a requeue each one finishes.
UNTIL_A_SIGNAL = """
[ -n "$SLURM_RESTART_COUNT" ] && exit
[ $SLURM_JOB_NAME = stuck ] || touch "$BAGUA_JAX_PROGRESS"
[ $SLURM_JOB_NAME = late ] && trap '' USR1
echo has begun
exec sleep 600
"""


def test_a_time_limit_requeues_only_the_jobs_with_progress(login):
    login.install(UNTIL_A_SIGNAL)
    small = "--nodes=1 --ntasks-per-node=1 --gpus-per-node=1 --job-name"
    array = login.submit(f"{small} early --array=0-1")
    late, stuck = (login.submit(f"{small} {name}") for name in ("late", "stuck"))
    login.until(lambda: login.log().count("has begun") == 4)
    login.sh(f"scontrol update JobId={array}_1 EndTime=now+110")
    login.sh(f"scontrol update JobId={late},{stuck} EndTime=now+3")
    assert login.ending(f"{array}_1") == login.ending(late) == "COMPLETED 1 0"
    assert f"job {array}_1 (RUNNING" in login.log()
    assert login.ending(stuck).startswith("TIMEOUT 0")
    login.sh(f"scancel {array}_0")
    assert login.ending(f"{array}_0").startswith("CANCELLED 0")
