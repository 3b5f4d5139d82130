"""Let a flag that takes a list be repeated: its values add up."""

import dataclasses
import typing

_WITH_COMMAS = {"algorithms", "track", "numbers"}
_WITH_COMMAS_IN = {"plan": {"network"}}


def _tuples(flags: type) -> set[str]:
    """Name the fields of any length in a dataclass, and in those that it holds."""
    found = set()
    for name, hint in typing.get_type_hints(flags).items():
        if isinstance(hint, type) and dataclasses.is_dataclass(hint):
            found |= _tuples(hint)
        elif ... in typing.get_args(hint):
            found.add(name)
    return found


def joined(argv: list[str], flags: type) -> list[str]:
    """Move all values of each list flag to its first occurrence.

    Args:
        argv: the name of a subcommand, and its arguments.
        flags: the dataclass of the subcommand. Its tuples are lists of words.

    Example:
        >>> from bagua_jax.experiments._cli.sweep import SweepCommand
        >>> words = "sweep x --grid a=1 --algorithms p --grid=b=2 --algorithms q,r"
        >>> " ".join(joined(words.split(), SweepCommand))
        'sweep x --grid a=1 b=2 --algorithms p,q,r'
    """
    with_commas = _WITH_COMMAS | _WITH_COMMAS_IN.get(argv[0], set())
    lists = with_commas | _tuples(flags)
    groups: list[list[str]] = [[]]  # a flag with the words that follow it
    for word in argv:
        is_flag = word.startswith("-") and not word[1:2].isdecimal()
        groups += [[]] * is_flag
        groups[-1].append(word)
    first: dict[str, list[str]] = {}
    for group in groups[1:]:
        flag, equals, value = group[0].partition("=")
        name = flag.removeprefix("--").replace("-", "_")
        values = [value] * bool(equals) + group[1:]
        if name not in lists or not values:
            continue
        group[:] = [flag, *values]
        earlier = first.setdefault(name, group)
        if earlier is group:
            continue
        if name in with_commas:
            earlier[1] = ",".join(filter(None, (earlier[1], values.pop(0))))
        earlier += values
        group.clear()
    return [word for group in groups for word in group]
