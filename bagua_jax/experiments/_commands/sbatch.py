"""Write a SLURM job array whose jobs requeue themselves, and submit it."""

import itertools
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from bagua_jax.experiments.config.messages import ConfigError, RunError, quote

USUAL = "account cpus-per-task gpus gres mem nodes partition qos time".split()
"""Options of sbatch that users may try as flags of a sweep."""
DEFAULTS = ("requeue", "open-mode=append", "signal=B:USR1@120")
"""Options of every job; the user's come later, and so replace them."""

# docs/slurm.md has the same text, with its own command in the function `train`.
ATTEMPTS = """\
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
export ${SLURM_CPUS_PER_TASK:+SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK} \\
    BAGUA_JAX_PROGRESS="$folder/.progress-$job"  # every checkpoint creates this file
trap 'kill -USR1 $! 2> /dev/null' USR1 TERM      # the run saves its step, and ends
for attempt in 1 2 3; do
    rm -f "$BAGUA_JAX_PROGRESS"
    train
    while wait $!; status=$?; kill -0 $! 2> /dev/null; do :; done
    rm "$BAGUA_JAX_PROGRESS" 2> /dev/null && progress=yes || progress=no
    [ $status -le 2 ] && break                   # finished, or a lasting error
    state=$(squeue -h -j $job -o '%T %r')
    echo "job $job ($state): attempt $attempt has status $status; new steps: $progress"
    case "$progress $state" in
        yes*RUNNING* | yes*TimeLimit) scontrol requeue $job; break ;;
        no*RUNNING*) ;;
        *) break ;;                              # cancelled, preempted, or out of time
    esac
done
exit $status
"""

_SRUN = "srun --export=ALL --kill-on-bad-exit=0 --wait=60 "


def require_options(options: Sequence[str]) -> None:
    """Check the words of ``--sbatch``; only SLURM knows which names exist.

    Raises:
        ConfigError: if a word is no option, or would replace the array or its script.
    """
    for option in options:
        name = option.partition("=")[0]
        if not re.fullmatch(r"[a-z][a-z0-9-]+", name) or not option.isprintable():
            raise ConfigError(
                "--sbatch: write long options of sbatch in one line, without dashes, "
                f"such as partition=gpu time=4:00:00 exclusive; got {quote(option)}."
            )
        if "array".startswith(name) or "wrap".startswith(name):
            raise ConfigError(
                f"--sbatch: the sweep writes its own array and script; got "
                f"{quote(option)}. Leave it out; -n sets the number of jobs."
            )


def of_several_tasks(options: Sequence[str]) -> list[str]:
    """Return the options that ask for more than one process.

    >>> of_several_tasks(["nodes=1", "ntasks-per-node=4", "cpus-per-task=8"])
    ['ntasks-per-node=4']
    """
    return [x for x in options if re.match(r"(nodes|ntasks[a-z-]*)=(?!1$)", x)]


def array(numbers: Sequence[int]) -> str:
    """Write ascending numbers as ranges.

    >>> array([0, 1, 2, 5, 7, 8])
    '0-2,5,7-8'
    """
    ranges = []
    for _, pairs in itertools.groupby(enumerate(numbers), lambda x: x[1] - x[0]):
        first, *others = (number for _, number in pairs)
        ranges.append(f"{first}-{others[-1]}" if others else str(first))
    return ",".join(ranges)


def script(
    command: str, options: Sequence[str], folder: Path, *, is_joined: bool
) -> str:
    """Return the text of a job.

    Args:
        command: a line of the shell, with its words quoted.
        options: options of sbatch, without dashes.
        folder: of the experiment; it gets the logs.
        is_joined: whether all tasks of the job run the command, or only one.

    Raises:
        ConfigError: if SLURM cannot write logs to a folder with that name.
    """
    place = str(folder.absolute())
    if re.search(r"[\n\r\\]", place):
        raise ConfigError(
            "output: SLURM cannot write logs to a path with a backslash or a line "
            f"break; got {quote(place)}. Choose another folder with --output."
        )
    log = f"output={place.replace('%', '%%')}/job-%A-%a.log"
    lines = [
        "#!/bin/bash",
        *map(_directive, (f"job-name={folder.name}", log, *DEFAULTS, *options)),
        f"cd {shlex.quote(os.getcwd())} || exit",
        f"folder={shlex.quote(place)}",
        "train() {",
        f"    {_SRUN * is_joined}{command} &",
        "}",
        ATTEMPTS,
    ]
    return "\n".join(lines)


def _directive(option: str) -> str:
    """Quote an option for sbatch, which reads backslashes inside all quotes."""
    name, equals, value = option.partition("=")
    if re.search(r"""[\s"'\\#]""", value):
        value = '"' + re.sub(r'["\\]', r"\\\g<0>", value) + '"'
    return f"#SBATCH --{name}{equals}{value}"


def submit(job: Path, options: Sequence[str]) -> str:
    """Submit a script if this host has SLURM; return a sentence on what happened.

    Raises:
        RunError: if SLURM refuses the job.
    """
    if shutil.which("sbatch") is None:
        line = shlex.join(["sbatch", str(job)])
        return f"written: {job}. This host has no sbatch: run `{line}` on the cluster."
    # Variables such as SBATCH_PARTITION take precedence over a script, not over flags.
    words = ["sbatch", *(f"--{option}" for option in options), str(job)]
    done = subprocess.run(words, capture_output=True, text=True)
    if done.returncode:
        raise RunError(f"sbatch rejected {job}: {done.stderr.strip()}")
    return f"{(done.stderr + done.stdout).strip()}."
