"""Submit the manual's script and sweeps to a real SLURM: `make test-cluster`."""

import re
import shlex
import sys

import pytest
from pages import Page

from bagua_jax.experiments._store import checkpoint

SWEEP = "bagua-jax sweep my_experiment.yaml --launcher slurm"
MPIRUN = "mpirun --allow-run-as-root --bind-to none"
RUN = "bagua-jax run my_experiment.yaml --where processes --workers 4"


def result(login, output: str) -> dict:
    """Return the bytes of the metrics and of the last state of each finished run."""
    runs = {}
    for summary in login.home.glob(f"{output}/*/*/summary.json"):
        _, arrays = checkpoint.newest(summary.with_name("checkpoints"))
        metrics = summary.with_name("metrics.jsonl").read_bytes()
        runs[summary.parent.name] = metrics, {k: x.tobytes() for k, x in arrays.items()}
    assert runs
    return runs


def printed(said: str) -> str:
    return re.findall(r"`(bagua-jax [^`]+)`", said)[-1]


def steps(login, words: str) -> list[str]:
    return re.findall(rf"{words} after step (\d+)", login.log())


@pytest.mark.release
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


@pytest.mark.release
def test_a_sweep_on_two_nodes_is_cancelled_for_good_and_submitted_again(login):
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


@pytest.mark.release
def test_a_sweep_outlives_an_edit_a_hung_step_and_a_killed_run(login):
    sweep = "bagua-jax sweep my_experiment.yaml --steps 40 --checkpoint-every 2 --grid"
    login.sh(f"{sweep} batch_size=4,16 --output calm --part 0/1; touch slow kill-8")
    said = login.sh(f"{sweep} batch_size=4,8,16 --launcher slurm -n 1 --sbatch hold")
    job = re.search(r"batch job (\d+)", said)[1]
    login.sh(f"echo FACTOR = 2 > scale.py; scontrol release {job}")
    login.until(lambda: login.steps() > 2)
    login.sh("touch hang")
    login.until((login.home / "hangs").exists)
    login.sh(
        f"rm slow; echo '(' >> paced.py; scontrol update JobId={job} EndTime=now+3"
    )
    assert re.fullmatch("FAILED [12] 1", login.ending(job))
    assert "DUE TO TIME LIMIT" in login.log() and steps(login, "continues")
    assert result(login, "runs") == result(login, "calm")
    print(report := login.sh(printed(said), status=1))
    assert "8, seed 0: failed: the process was killed twice" in report
    assert "2 finished, 0 unfinished, 1 failed" in report


@pytest.mark.release
def test_a_run_on_two_nodes_that_is_killed_twice_is_reported(login):
    login.sh("touch kill-8")
    said = login.sh(f"{SWEEP} --grid seed=0 --where processes --sbatch nodes=2")
    assert login.ending(re.search(r"batch job (\d+)", said)[1]) == "FAILED 0 1"
    assert "failed: the process was killed twice" in login.sh(printed(said), status=1)


def test_a_job_on_two_nodes_saves_at_a_warning_and_finishes_what_was_submitted(login):
    login.sh("touch slow")
    said = login.sh(f"{SWEEP} --grid seed=0 --where processes --sbatch nodes=2 gpus=2")
    job = re.search(r"batch job (\d+)", said)[1]
    login.wait_for_steps(0)
    login.sh(f"rm scale.py; scancel --batch --signal=USR1 {job}")
    login.until(lambda: steps(login, "stopped"))
    login.sh("rm slow")
    assert login.ending(job) == "COMPLETED 1 0"
    assert steps(login, "continues") == steps(login, "stopped")
    assert "in 2 processes" in login.log() and "computes on CPUs" in login.log()
    assert "changed" not in login.log()


@pytest.mark.release
def test_a_users_text_reaches_slurm_as_text(login):
    text = "a 'b\" #c $(touch hit) `touch hit` %j"
    flags = ["--output", text, "--sbatch", f"comment={text}\\", "cpus-per-task=3"]
    said = login.sh(f"{SWEEP} --grid seed=0 {shlex.join(flags)} hold")
    held = re.search(r"batch job (\d+)", said)[1]
    job = login.sh("sbatch --parsable */*/sweep.sbatch")  # without flags
    assert login.sh("squeue -h -o '%c %k'").splitlines() == [f"3 {text}\\"] * 2
    login.sh(f"scancel {held}; scontrol release {job}")
    assert login.ending(job) == "COMPLETED 0 0"
    assert "step 400/400" in login.log() and not [*login.home.rglob("hit")]
    assert [*(login.home / text).glob("*/*/summary.json")]


@pytest.mark.release
def test_the_manuals_own_loop_saves_and_continues(login):
    program = Page("docs/slurm.md").code("own-loop")
    program = program.replace("range(first, 100)", "paced(first)")
    paced = "def paced(first):\n    print('begins at', first, flush=True)\n"
    paced += "    return range(first, first + 1 if first else 10**9)\n"
    (login.home / "train.py").write_text(paced + program)
    login.install(f"exec {shlex.quote(sys.executable)} train.py")
    job = login.submit("--ntasks-per-node=1")
    login.until(lambda: login.log().count("begins at 0") == 2)
    login.sh(f"scancel --signal=TERM {job}")
    assert login.ending(job) == "COMPLETED 1 0"
    assert len(re.findall("begins at [1-9]", login.log())) == 2


SCRIPT = """
import jax, numpy as np, yaml
import paced
from bagua_jax import experiments

settings = yaml.safe_load(open("settings.yaml"))
factor, start = (settings[k] or np.random.uniform(1, 2) for k in ("factor", "start"))
plain = paced.task()
task = plain._replace(
    init=lambda key: jax.tree.map(lambda x: x + start, plain.init(key)),
    loss=lambda *args: factor * plain.loss(*args),
)
(run,) = experiments.run("my_experiment.yaml", task=task, figures=False)
print("first loss", run.metrics[1]["train/loss"])
"""


def submit_script(login, factor: str = "1.0", start: str = "1.0") -> str:
    """Submit SCRIPT, which draws a setting that is ``null`` without a seed."""
    (login.home / "train.py").write_text(SCRIPT)
    (login.home / "settings.yaml").write_text(f"factor: {factor}\nstart: {start}")
    login.install(f"exec {shlex.quote(sys.executable)} train.py")
    return login.submit("--nodes=1 --ntasks-per-node=1")


@pytest.mark.release
def test_a_resubmitted_script_with_a_new_setting_trains_again(login):
    for factor in "1.0", "2.0":
        assert login.ending(submit_script(login, factor)) == "COMPLETED 0 0"
    first, second = sorted(map(float, re.findall(r"first loss (\S+)", login.log())))
    assert second == pytest.approx(2 * first)


def requeue_script(login, **settings: str) -> str:
    login.sh("touch slow")
    job = submit_script(login, **settings)
    login.wait_for_steps(0)
    login.sh(f"scancel --batch --signal=USR1 {job}")
    login.until(lambda: steps(login, "stopped"))
    login.sh("rm slow")
    return job


@pytest.mark.release
def test_a_requeued_script_with_unseeded_initial_weights_finishes(login):
    assert login.ending(requeue_script(login, start="null")) == "COMPLETED 1 0"
    assert steps(login, "continues") == steps(login, "stopped")
    assert "constants differed after a restart" in login.log()


@pytest.mark.release
def test_a_requeued_script_with_an_unseeded_draw_in_its_loss_stops(login):
    assert login.ending(requeue_script(login, factor="null")) == "FAILED 1 1"
    assert not steps(login, "continues")
    assert "the task changed since the job began" in login.log()
    assert "give every random draw a seed" in login.log()


# --- the manual's script, with a few lines of the shell as its program ---


@pytest.mark.parametrize(
    ("status", "attempts"), [(0, 1), (2, 1), (3, 3)], ids=["done", "flag", "crash"]
)
@pytest.mark.release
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
[ $SLURM_JOB_NAME = hung ] && trap '' USR1 TERM
echo has begun
exec sleep 600
"""


@pytest.mark.release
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


@pytest.mark.release
def test_a_hung_job_is_requeued_and_one_that_may_not_be_says_so(login):
    login.install(UNTIL_A_SIGNAL)
    small = "--nodes=1 --ntasks-per-node=1 --gpus-per-node=1"
    hung = login.submit(f"{small} --job-name hung")
    barred = login.submit(f"{small} --no-requeue")
    login.until(lambda: login.log().count("has begun") == 2)
    login.sh(f"scontrol update JobId={hung} EndTime=now+3")
    login.sh(f"scancel --batch --signal=USR1 {barred}")
    assert login.ending(barred) == "FAILED 0 138"
    assert f"job {barred} cannot requeue itself" in login.log()
    assert login.ending(hung) == "COMPLETED 1 0"
