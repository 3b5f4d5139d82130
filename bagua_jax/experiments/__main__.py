"""Entry point of ``bagua-jax`` and ``python -m bagua_jax.experiments``.

If the extra ``experiments`` is not installed, the command says how to install it.
"""

import atexit
import gc
import sys

import bagua_jax
from bagua_jax._internal.system import extras, machine
from bagua_jax.experiments._cli.lifecycle import fast_exit
from bagua_jax.experiments._cli.shared import terminal

__all__ = ["main"]


def main() -> int:
    """Run the command line, or explain how to install what it needs.

    Returns:
        Exit status, as in :func:`bagua_jax.experiments.cli.main`.
    """
    if sys.argv[1:] == ["--version"]:
        print(f"bagua-jax {bagua_jax.__version__}")
        return 0
    machine.keep_freed_memory()  # not in cli.main, which a notebook may call
    # Run the garbage collector less often, because imports and tracing create many
    # long-lived objects.
    gc.set_threshold(50_000)
    atexit.register(fast_exit.skip_collection)  # it runs after all that are added later
    terminal.stop_at_once()
    terminal.degrade(sys.stdout, sys.stderr)
    try:
        from bagua_jax.experiments import cli
    except ModuleNotFoundError as error:
        message = extras.missing(error, "the command line")
        if not message:
            raise
        print(f"bagua-jax: {message}", file=sys.stderr)
        return 2
    status = cli.main()
    terminal.stop_at_once()
    return status


if __name__ == "__main__":
    sys.exit(main())
