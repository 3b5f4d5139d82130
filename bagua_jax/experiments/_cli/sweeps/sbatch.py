"""Write a SLURM job array whose jobs requeue themselves, and submit it."""

import itertools
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from bagua_jax._internal.system import machine, redaction
from bagua_jax.experiments._cli.shared.base import warn
from bagua_jax.experiments.config.messages import ConfigError, RunError, quote

USUAL = "account cpus-per-task gpus gres mem nodes partition qos time".split()
"""Options of sbatch that users may try as flags of a sweep."""
DEFAULTS = ("requeue", "open-mode=append", "signal=B:USR1@120")
"""Options of every job; the user's come later, and so replace them."""

# docs/slurm.md has the same text, with its own command in the function `train`.
ATTEMPTS = """\
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
export BAGUA_JAX_PROGRESS="$folder/.progress-$job"  # every checkpoint creates this file
export BAGUA_JAX_JOURNAL="$folder/.attempts-$job"   # tells which run was killed
[ "$SLURM_CPUS_PER_TASK" ] && export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
[ "$SLURM_RESTART_COUNT" ] || rm -f "$BAGUA_JAX_JOURNAL"
assumed=RUNNING answer=

tell() { echo "job $job $2"; echo "$1 job $job $2" >> "$BAGUA_JAX_JOURNAL"; }
look() {                                            # a busy controller is asked again
    for _ in {1..20}; do state=$(squeue -h -j $job -o '%T %r') && break; sleep 3; done
    state=${state:-$assumed}
    : < "$folder"                                   # refreshes the cache of NFS
    [ -e "$BAGUA_JAX_PROGRESS" ] && progress=yes || progress=no
}
requeue() {
    trap '' TERM
    for _ in {1..100}; do
        [[ $answer = ok || $answer = *disabled* ]] && break
        answer=$(scontrol requeue $job 2>&1) && answer=ok || sleep 3
    done
    if [ "$answer" = ok ]; then tell stopped "went back into the queue"
    else tell stopped "cannot requeue itself ($answer)"; fi
}
on_term() {                                         # this shell dies with a hung run
    assumed=ENDING; look
    case "$progress $state" in
        yes*TimeLimit) requeue ;;
        no*TimeLimit) tell failed "has no new checkpoint at its time limit" ;;
    esac
}
trap 'kill -USR1 $! 2> /dev/null' USR1              # the run saves its step, and ends
trap 'kill -USR1 $! 2> /dev/null; on_term' TERM

for attempt in 1 2 3; do
    rm -f "$BAGUA_JAX_PROGRESS"
    train
    while kill -0 $! 2> /dev/null; do sleep 1; done # a signal in wait loses the status
    wait $!; status=$?
    [ $status = 0 ] && rm -f "$BAGUA_JAX_JOURNAL" && break
    [[ $status -le 2 && $assumed = RUNNING ]] &&
        tell failed "has status $status" && break
    look
    echo "ended $status $state" >> "$BAGUA_JAX_JOURNAL"
    echo "job $job ($state): attempt $attempt has status $status; new steps: $progress"
    case "$progress $state" in
        yes*RUNNING* | yes*TimeLimit) requeue; break ;;
        no*RUNNING*) [ $attempt = 3 ] && tell failed "gives up with status $status" ;;
        *) break ;;                                 # cancelled, preempted, out of time
    esac
done
rm -f "$BAGUA_JAX_PROGRESS"
exit $status
"""

_SRUN = "srun --export=ALL --kill-on-bad-exit=0 --wait=60 "
_USUAL_ARRAY_SIZE = 1001  # the default of MaxArraySize
_ARRAY_LIMITS = re.compile(r"\b(?:MaxArraySize|max_array_tasks)\s*=\s*([1-9]\d*)")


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


def without_secrets(options: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Take credentials out of ``export``; sbatch reads them from its environment.

    >>> without_secrets(["time=5", "export=ALL,MODE=a,HF_TOKEN=b"])
    (['time=5', 'export=ALL,MODE=a,HF_TOKEN'], {'HF_TOKEN': 'b'})
    """
    secrets = {}

    def take_out(entry: re.Match[str]) -> str:
        if redaction.hide(entry[0]) == entry[0]:
            return entry[0]
        secrets[entry[1]] = entry[2]
        return entry[1]

    entries = re.compile(r"(?<=[=,])(\w+)=([^,]*)")
    kept = [entries.sub(take_out, x) if x.startswith("export=") else x for x in options]
    return kept, secrets


def array_size(wanted: int) -> int:
    """Return how many of the wanted jobs fit into one array on this cluster."""
    if wanted <= 1 or shutil.which("scontrol") is None:
        return wanted
    done = subprocess.run(
        ["scontrol", "show", "config"], capture_output=True, text=True
    )
    limits = [int(x) for x in _ARRAY_LIMITS.findall(done.stdout)]
    return min(wanted, *(limits or [_USUAL_ARRAY_SIZE]))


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
    command: str, options: Sequence[str], folder: Path, runs: Path, *, is_joined: bool
) -> str:
    """Return the text of a job.

    Args:
        command: a line of the shell, with its words quoted.
        options: options of sbatch, without dashes.
        folder: of the experiment; it gets the logs.
        runs: a file with the journal's first line for each job of the array.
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
    options, _ = without_secrets(options)
    first_line = f'sed -n "$((SLURM_ARRAY_TASK_ID + 1))p" {shlex.quote(str(runs))}'
    lines = [
        "#!/bin/bash",
        *map(_directive, (f"job-name={folder.name}", log, *DEFAULTS, *options)),
        f"cd {shlex.quote(os.getcwd())} || exit",
        f"folder={shlex.quote(place)}",
        "train() {",
        f'    {first_line} >> "$BAGUA_JAX_JOURNAL"',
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
    options, secrets = without_secrets(options)
    if secrets:
        warn(
            f"--sbatch: the value of {', '.join(secrets)} is not stored. Export it in "
            "your shell before you submit this sweep's script, or the rest of its runs."
        )
    # Variables such as SBATCH_SIGNAL take precedence over a script, not over flags.
    words = ["sbatch", *(f"--{option}" for option in (*DEFAULTS, *options)), str(job)]
    if shutil.which("sbatch") is None:
        line = shlex.join(words)
        return f"written: {job}. This host has no sbatch: run `{line}` on the cluster."
    variables = machine.variables_for_other_hosts() | secrets
    done = subprocess.run(words, capture_output=True, text=True, env=variables)
    if done.returncode:
        raise RunError(f"sbatch rejected {job}: {done.stderr.strip()}")
    return f"{(done.stderr + done.stdout).strip()}."
