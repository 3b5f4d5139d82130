"""Let a child with an accelerator do what a supervisor must not do on its CPU.

A supervisor leaves all GPUs to its processes. On a CPU, a task may round its data
differently, trace another program, or lack a kernel. So a short-lived child compares
stored runs and evaluates models, while no process trains.
"""

import os
import pickle
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable
from typing import Any

from bagua_jax._internal.system import accelerators, children, machine, redaction
from bagua_jax.experiments._cli.lifecycle import process_state
from bagua_jax.experiments._cli.shared import base, terminal
from bagua_jax.experiments.config.messages import ConfigError, RunError


def run[T](errand: Callable[..., T], command: base.OnConfig, *arguments: Any) -> T:
    """Return ``errand(command, *arguments)``; on a host with only CPUs, call it here.

    Args:
        errand: a function at the top of a module. It may print.
        command: the command of this process.
        *arguments: they and the result must be picklable.

    Raises:
        ConfigError: of the errand; also its ``RunError`` and ``OSError``.
        RunError: if the child crashes.
    """
    if not accelerators.may_be_used():
        return errand(command, *arguments)
    sys.stdout.flush()
    with tempfile.TemporaryFile() as answer:
        status = subprocess.run(
            [sys.executable, "-m", __name__, str(answer.fileno())],
            input=pickle.dumps((sys.argv, errand, command, arguments)),
            env=os.environ | accelerators.for_one_process(),
            pass_fds=(answer.fileno(),),
            start_new_session=True,  # Ctrl-C reaches only the supervisor
        ).returncode
        if status:
            raise RunError(
                "the process that checks and evaluates runs on the accelerator "
                f"{children.describe_exit(status)[0]}. The same command continues."
            )
        answer.seek(0)
        result, error = pickle.load(answer)
    if error:
        raise error
    return result


def _serve() -> int:
    """Do the errand on the standard input, and return the exit status."""
    children.die_with_parent()
    terminal.degrade(sys.stdout, sys.stderr)
    machine.expect_no_accelerator()
    descriptor = int(sys.argv[1])
    sys.argv, errand, command, arguments = pickle.load(sys.stdin.buffer)
    try:
        with (
            process_state.borrowed(_show_warning, sys.argv[1:]),
            base.in_its_precision(command),
        ):
            answer = errand(command, *arguments), None
    except (ConfigError, RunError, OSError) as error:
        answer = None, error
    except Exception:
        sys.stderr.write(redaction.hide(traceback.format_exc()))
        return base.FAILED
    with open(descriptor, "wb") as file:
        pickle.dump(answer, file)
    return 0


def _show_warning(message: Warning | str, *_: object, **__: object) -> None:
    base.warn(str(message))


if __name__ == "__main__":
    sys.exit(_serve())
