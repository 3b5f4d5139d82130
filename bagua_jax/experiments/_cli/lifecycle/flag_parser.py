"""Parse flags with tyro: repeated lists add up, and unknown flags get a hint."""

import contextlib
import dataclasses
import difflib
import functools
import io
import itertools
import sys
import typing
from collections.abc import Iterator
from typing import Any

import tyro

from bagua_jax.experiments._cli.lifecycle import help_text
from bagua_jax.experiments._cli.sweeps import sbatch
from bagua_jax.experiments._config import ExperimentConfig, OptimizerConfig
from bagua_jax.experiments._setup import full_paths
from bagua_jax.experiments.config.messages import ConfigError, shorten

_DESCRIPTION = "Communication relaxations for data-parallel training in JAX."
_WITH_COMMAS = {"algorithms", "track", "numbers"}
_WITH_COMMAS_IN = {"plan": {"network"}}


def parse(subcommands: Any, argv: list[str], config: ExperimentConfig | None) -> Any:
    """Return the flags of a subcommand.

    Args:
        subcommands: the union of their dataclasses.
        argv: the name of a subcommand, and its arguments.
        config: the config that the subcommand takes, if any.

    Raises:
        ConfigError: if a value is not valid, or an unknown flag has a hint.
        SystemExit: if tyro has shown help, or its own message.
    """
    read = functools.partial(
        tyro.cli, subcommands, args=argv, prog="bagua-jax", description=_DESCRIPTION
    )
    with _tidy_output():
        command, unknown = read(return_unknown_args=True)
    if not unknown:
        return command
    for word in unknown:
        flag = word.partition("=")[0]
        if config and flag.startswith("--") and (hint := _hint(flag, argv[0], config)):
            raise ConfigError(f"{word}: there is no such flag{hint}")
    with _tidy_output():
        return read()  # tyro refuses the words, and names similar flags


@contextlib.contextmanager
def _tidy_output() -> Iterator[None]:
    """Lay out tyro's help and shorten its errors; raise ours in place of them."""
    errors = io.StringIO()
    shown = io.StringIO()
    try:
        with contextlib.redirect_stderr(errors), contextlib.redirect_stdout(shown):
            yield
    except SystemExit as stop:
        print(help_text.tidy(shown.getvalue()), end="", flush=True)
        cause: BaseException | None = stop
        while cause := cause.__context__:
            if isinstance(cause, ConfigError):
                raise cause from None
        if errors.getvalue():
            print(shorten(errors.getvalue().rstrip()), file=sys.stderr)
        raise


# --- repeated flags ---


def join_lists(argv: list[str], flags: type) -> list[str]:
    """Write each list flag once, after the other arguments, with all its values.

    This is a pass of its own, because tyro would append them to the flag's default,
    such as the algorithms of the config.

    Args:
        argv: the name of a subcommand, and its arguments.
        flags: the dataclass of the subcommand. Its tuples are lists of words.

    Example:
        >>> from bagua_jax.experiments._cli.sweep import SweepCommand
        >>> words = "sweep x --grid a=1 --algorithms p --grid=b=2 --algorithms q,r"
        >>> " ".join(join_lists(words.split(), SweepCommand))
        'sweep x --algorithms=p,q,r --grid a=1 b=2'
    """
    with_commas = _WITH_COMMAS | _WITH_COMMAS_IN.get(argv[0], set())
    fields = []
    for name in sorted(with_commas | _tuples(flags)):
        occurrence = str if name in with_commas else tuple[str, ...]
        fields.append((name, tuple[occurrence, ...], ()))
    end = argv.index("--") if "--" in argv else len(argv)
    with _tidy_output():
        lists, words = tyro.cli(
            dataclasses.make_dataclass("Lists", fields),
            args=argv[:end],
            prog=f"bagua-jax {argv[0]}",
            config=[tyro.conf.UseAppendAction],
            return_unknown_args=True,
            add_help=False,
        )
    for name, values in vars(lists).items():
        flag = f"--{name.replace('_', '-')}"
        if values and name in with_commas:
            words.append(f"{flag}={','.join(filter(None, values))}")
        elif values:
            words += [flag, *itertools.chain(*values)]
    return words + argv[end:]


def _tuples(flags: type) -> set[str]:
    """Name the fields of any length in a dataclass, and in those that it holds."""
    found = set()
    for name, hint in typing.get_type_hints(flags).items():
        if isinstance(hint, type) and dataclasses.is_dataclass(hint):
            found |= _tuples(hint)
        elif ... in typing.get_args(hint):
            found.add(name)
    return found


# --- unknown flags ---


def _hint(flag: str, command: str, config: ExperimentConfig) -> str:
    """Continue the sentence that refuses a flag; empty if nothing is known of it."""
    name = flag.removeprefix("--")
    if name in sbatch.USUAL and command == "sweep":
        return f"; did you mean --sbatch {name}=...?"
    paths = [] if name in sbatch.USUAL else full_paths.of(config, name)
    if paths and not paths[0].startswith("optimizer."):
        has_grid = command in ("sweep", "tune")
        grid = "--grid" if has_grid else "`bagua-jax sweep` with --grid"
        return (
            f". Write it in the algorithm's entry of the config, or use {grid} "
            f"{paths[0]}=VALUES."
        )
    similar = _similar_flag(flag)
    return f"; did you mean {similar}?" if similar not in ("", flag) else ""


def _similar_flag(flag: str) -> str:
    """Return the flag of the config that is most like an unknown one, if any.

    >>> _similar_flag("--lr"), _similar_flag("--xyzzy")
    ('--optimizer.learning-rate', '')
    """
    flags = {}
    for cls, prefix in ((ExperimentConfig, ""), (OptimizerConfig, "optimizer.")):
        for each in dataclasses.fields(cls):
            initials = "".join(part[0] for part in each.name.split("_"))
            name = f"--{prefix}{each.name.replace('_', '-')}"
            flags |= {initials: name, each.name: name}
    flags["optimizer"] = flags["o"] = "--optimizer.name"
    last = flag.removeprefix("--").rpartition(".")[2].replace("-", "_")
    near = difflib.get_close_matches(last, flags, n=1, cutoff=0.7)
    return flags[near[0]] if near else ""
