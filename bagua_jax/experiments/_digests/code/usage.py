"""Find the definitions that a run can use, so that edits of the others do not count.

In doubt a definition is used: that may repeat a run, but never keeps an outdated one.
"""

import functools
from collections.abc import Iterable, Iterator, Mapping

from bagua_jax.experiments._digests.code.source import Source, Statement

_MAX_DOTS = 32  # `from a import a` in the package a would spell names out for ever


def used_names(
    sources: Mapping[str, Source], roots: Iterable[str]
) -> dict[str, set[str]]:
    """Return the modules that are imported, each with the names that are used of it.

    Args:
        sources: the user's modules, by name.
        roots: the full names that a config has, such as ``package.module.task``.
    """
    return _used_names(tuple(sources.items()), tuple(roots))


@functools.lru_cache(128)  # a sweep asks for each of its runs
def _used_names(
    modules: tuple[tuple[str, Source], ...], roots: tuple[str, ...]
) -> dict[str, set[str]]:
    sources = dict(modules)
    used: dict[str, set[str]] = {}
    pending = [*roots]
    seen = set()
    while pending:
        full_name = pending.pop()
        if full_name in seen or full_name.count(".") > _MAX_DOTS:
            continue
        seen.add(full_name)
        for module, source in sources.items():
            if full_name.startswith(f"{module}."):
                name = full_name.removeprefix(f"{module}.")
                first = name.partition(".")[0]
                if module not in used:
                    pending += [f"{x}." for x in imported_by(source, sources)]
                used.setdefault(module, set()).add(first)
                statements = [x for x in source.statements if x.defines == first]
                if any(statement.is_reflective for statement in statements):
                    pending += sources
                pending += _needed_by(name, module, source, statements)
            elif f"{module}.".startswith(f"{full_name}."):  # the module is passed on
                names = {"", *source.aliases, *(x.defines for x in source.statements)}
                pending += [f"{module}.{name}" for name in names]
    return used


def imported_by(source: Source, modules: Iterable[str]) -> list[str]:
    """Select the modules that the import statements at the top of a file name."""
    return [
        module
        for module in modules
        if any(f"{name}.".startswith(f"{module}.") for name in source.imports)
    ]


def _needed_by(
    name: str, module: str, source: Source, statements: Iterable[Statement]
) -> Iterator[str]:
    """Yield the full names that a name needs; the empty name stands for an import."""
    yield f"{module}."
    if name.startswith("__dict__"):
        yield module
    yield from source.meanings(name)
    yield from source.meanings(f"*.{name}")
    for statement in statements:
        yield from (f"{module}.{read}" for read in statement.reads)
        yield from (f"{imported}." for imported in statement.imports)
