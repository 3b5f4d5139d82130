"""Handle terminals without Unicode, and Ctrl-C during imports.

This is the first import of the command line, and imports only modules that Python has
already loaded.
"""

import codecs
import os
import signal

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from typing import TextIO


# --- characters ---

_ASCII_SUBSTITUTES = str.maketrans("ωδρτγ²·×–—−…•→←‘’“”", "wdrtg2*x---.*><''\"\"") | {
    ord("≤"): "<=",
    ord("≥"): ">=",
    ord("±"): "+-",
}


def _replace_with_ascii(error: UnicodeError) -> tuple[str, int]:
    """Replace an unencodable character with a similar one, or with an escape code."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    text = error.object[error.start : error.end].translate(_ASCII_SUBSTITUTES)
    return text.encode("ascii", "backslashreplace").decode(), error.end


codecs.register_error("bagua_jax.plain", _replace_with_ascii)


def degrade(*streams: "TextIO") -> None:
    """Replace characters that a stream cannot encode, instead of raising an error.

    Args:
        streams: text streams, such as ``sys.stdout``. Streams that cannot be configured
            are skipped.
    """
    for stream in streams:
        configure = getattr(stream, "reconfigure", None)
        if configure is not None:
            configure(errors="bagua_jax.plain")


# --- Ctrl-C ---


def stop_at_once() -> None:
    """Make Ctrl-C end this process at once, without a traceback.

    During imports a KeyboardInterrupt can turn into other errors, and there is nothing
    to clean up. If the parent process ignores Ctrl-C, this process does, too.
    """
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _exit_on_interrupt)


def interruptible() -> None:
    """Make Ctrl-C raise KeyboardInterrupt, so that a command can clean up."""
    if signal.getsignal(signal.SIGINT) is _exit_on_interrupt:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def _exit_on_interrupt(number: int, frame: object) -> None:
    os.write(2, _INTERRUPTED_MESSAGE)
    os._exit(128 + number)


_INTERRUPTED_MESSAGE = b"bagua-jax: interrupted.\n"
