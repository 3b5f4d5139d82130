"""No flag is accepted and silently ignored."""

import pytest

from bagua_jax.elastic import _supervisor
from bagua_jax.experiments import cli
from bagua_jax.experiments._cli import asynchronous
from bagua_jax.experiments._cli.lifecycle import unused_flags

JOIN = "launch --elastic 2:4 -n 2 --join 127.0.0.1:9"
LINES = {  # a command line: the flags in it that have no effect
    "launch -n 2 --silent-after 5 --backoff=3 -- run demo": "--silent-after --backoff",
    "launch -n 2 --restarts 1 --backoff 3 -- run demo": "",
    "launch --elastic 2:4 -n 2 --backoff 3 -- python x.py --leave-within": "-n",
    "launch --elastic 2:4 -n 4 --give-up-after 2 -- python x.py -n 2": "",
    f"{JOIN} --restarts 2 --stuck_after 9 -- python x.py": "--stuck_after",
    "async demo --exchange islands --track wandb": "--track",
    "async demo --worker 0 --replay --restarts 2 --timeout 90": "--replay --restarts",
    "async demo --timeout 9 --restarts 0 --backoff 2": "--backoff --timeout",
    "sweep demo --grid seed=0,1 -n 4 --draws 3": "-n --draws",
    "sweep demo --grid clip_before=log(1,9) --launcher slurm -n 4 --draws 3": "",
    "wire demo --workers 4 --eval-every 5 --output x": "--eval-every --output",
    "plan demo --cluster 1x8:h100 --ports 2": "--ports",
    "tune demo --seeds 2 --measure --gradient-seconds 1": "--seeds --gradient-seconds",
    "tune demo --measure --compute 1": "--compute",
    "compare runs --compute 1": "--compute",
    "compare runs --compute 1 --network wan": "",
    "compare runs --compute 1 --panel bandwidth/workers": "",
    "compare runs --network wan --panel time:workers --against bytes": "--against",
    "compare runs --network wan --panel time:workers --until epoch": "--until",
    "compare runs --panel speedup:workers --until 1 --against bytes": "",
    "what-if --parameters 1e6 --overlap transfer": "--overlap",
    "what-if --synchronous 0": "--synchronous",
    "doctor --port 9": "--port",
    "notebooks --no-open": "--no-open",
    "run demo --steps 5": "",
}


@pytest.mark.parametrize("line", LINES)
def test_flags_without_an_effect_are_named(line):
    found = unused_flags.describe(line.split(), cli.parse(line.split()))
    assert [sentence.split()[0] for sentence in found] == LINES[line].split()


@pytest.mark.parametrize(
    "line",
    [
        "async demo --exchange islands --interval 1",
        "plan demo --cluster 1x8:h100 --workers 4",
        "run demo --algorithms qadam(learning_rate=1) --optimizer.learning-rate 2",
        "run demo --algorithms bytegrad(batch_size=4) --batch-size 8",
    ],
)
def test_a_flag_whose_value_the_results_would_lack_is_refused(line, capsys):
    assert cli.main(line.split()) == 2
    assert f"bagua-jax: {line.split()[-2]} has no effect" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "expected"), [("", (5, 1)), ("--give-up-after 1 --backoff 7", (1, 7))]
)
def test_an_elastic_launcher_warns_and_passes_its_policy_on(
    flags, expected, monkeypatch, tmp_path, capsys
):
    def supervise(words, membership, *args, **options):
        attempts = membership._attempts
        return int((attempts.give_up_after, attempts.backoff_s) != expected)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    monkeypatch.setattr(_supervisor, "supervise", supervise)
    assert cli.main(f"launch --elastic 2:4 -n 2 {flags} -- python x.py".split()) == 0
    assert "warning: -n has no effect" in capsys.readouterr().err


@pytest.mark.parametrize(
    "flags",
    [
        "--seconds 0",
        "--exchange pairs --compressor topk(0.1) --pace 0 0.5 --timeout 0 --interval 2",
        "--exchange islands --quorum 1 --grace 2 --store x --staleness-bound 1",
    ],
)
def test_workers_of_async_get_the_flags_of_their_supervisor(flags):
    command = cli.parse(["async", "demo", *flags.split()])
    assert cli.parse(["async", "demo", *asynchronous._worker_flags(command)]) == command
