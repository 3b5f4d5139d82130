"""Change lines of a function at run time, so that no trainer's code is copied."""

import contextlib
import inspect
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from unittest import mock


class Edit(NamedTuple):
    """One changed place in a function or method."""

    owner: Any  # the module or class that has the function
    function: str
    old: str
    new: str
    counts: bool = True  # False if only the measurement needs it


@contextlib.contextmanager
def edited(edits: Sequence[Edit], names: Mapping[str, Any]) -> Iterator[None]:
    """Replace functions by their edited versions, whose modules also get ``names``.

    Raises:
        ValueError: if the old text of an edit is not in its function exactly once, or
            if the function's module already has one of the names.
    """
    sources: dict[tuple[Any, str], str] = {}
    for owner, name, old, new, _ in edits:
        source = sources.get((owner, name)) or inspect.getsource(getattr(owner, name))
        if source.count(old) != 1:
            raise ValueError(
                f"edited: {owner.__name__}.{name} must contain {old!r} once; found it "
                f"{source.count(old)} times. Install the pinned version of the trainer."
            )
        sources[owner, name] = source.replace(old, new)
    with contextlib.ExitStack() as stack:
        for module in {inspect.getmodule(owner) for owner, _ in sources}:
            if taken := sorted(names.keys() & vars(module).keys()):
                raise ValueError(f"edited: {module.__name__} already has {taken}.")
            stack.enter_context(mock.patch.multiple(module, create=True, **names))
        for (owner, name), source in sources.items():
            original, defined = getattr(owner, name), {}
            blank = "\n" * (
                inspect.getsourcelines(original)[1] - 1
            )  # keeps line numbers
            file = inspect.getsourcefile(original)
            code = compile(blank + textwrap.dedent(source), file, "exec")
            exec(code, vars(inspect.getmodule(owner)), defined)
            stack.enter_context(mock.patch.object(owner, name, defined[name]))
        yield
