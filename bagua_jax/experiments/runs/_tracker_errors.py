"""Tell an error that a user raises to stop a run from a tracker's failed request."""

import dis
import http.client
import inspect
from collections.abc import Iterator
from types import TracebackType

from bagua_jax._internal.system import own_code

_OF_REQUESTS = OSError, http.client.HTTPException


def is_deliberate(error: BaseException, package: str) -> bool:
    """Return whether the user's own ``raise`` or ``assert`` is meant to end the run.

    Args:
        error: what a tracker has raised.
        package: that of a custom tracker; it is the user's own even if it is installed.
    """
    if any(isinstance(x, _OF_REQUESTS) for x in _chain(error)):
        return False
    place = _origin(error.__cause__ or error)
    if place is None:
        return False
    frame = place.tb_frame
    module = frame.f_globals.get("__name__", "")
    is_in_package = module.partition(".")[0] == package
    return (
        (is_in_package or own_code.is_own_file(frame.f_code.co_filename))
        and dis.opname[frame.f_code.co_code[place.tb_lasti]] == "RAISE_VARARGS"
        and not any(map(_is_failed_response, frame.f_locals.values()))
    )


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error, and those that were being handled when it was raised."""
    while error is not None:
        yield error
        error = error.__context__


def _origin(error: BaseException) -> TracebackType | None:
    place = error.__traceback__
    while place and place.tb_next:
        place = place.tb_next
    return place


def _is_failed_response(value: object) -> bool:
    """Recognize it as requests, httpx, urllib3 and http.client return it."""
    codes = (inspect.getattr_static(value, x, 0) for x in ("status_code", "status"))
    return any(isinstance(code, int) and 400 <= code < 600 for code in codes)
