"""Decode a text file whose encoding is not stated."""

import codecs
import re
from pathlib import Path

from bagua_jax._internal.warning import warn

_STRAY = re.compile("[\udc80-\udcff]+")  # bytes that "surrogateescape" has kept
_CONTINUATIONS = bytes(range(0x80, 0xC0))


def text_of(raw: bytes, path: str | Path) -> str:
    r"""Decode UTF-8, UTF-16 with a byte order mark, or Windows-1252.

    A letter of UTF-8 that the start or the end of the file cuts is left out.

    Raises:
        ValueError: if the bytes are not text.

    Warns:
        UserWarning: if a few bytes inside of UTF-8 are not valid.

    Example:
        >>> text_of("ένα δύο".encode()[1:-1], "a"), text_of(b"caf\xe9", "b")
        ('να δύ', 'café')
    """
    if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        text = raw.decode("utf-16", errors="replace")
    else:
        try:
            text = raw.decode("utf-8-sig")
        except UnicodeDecodeError:
            text = _damaged_utf8(raw, path) or raw.decode("cp1252", errors="replace")
    if "\0" in text:
        cure = "Save it as CSV." if raw.startswith(b"PK") else "Save it as UTF-8."
        raise ValueError(f"{path}: is not a text file. {cure}")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _damaged_utf8(raw: bytes, path: str | Path) -> str | None:
    """Decode UTF-8 if it has more valid letters beyond ASCII than invalid bytes."""
    raw = raw.lstrip(_CONTINUATIONS)
    text = codecs.getincrementaldecoder("utf-8-sig")("surrogateescape").decode(raw)
    valid = text.encode(errors="ignore").decode()
    strays = len(text) - len(valid)
    letters = len(valid) - len(valid.encode("ascii", "ignore"))
    if letters <= strays and not raw.startswith(codecs.BOM_UTF8):
        return None
    if first := _STRAY.search(text):
        line = text.count("\n", 0, first.start()) + 1
        warn(
            f"{path}: is UTF-8, except for {strays:,} of its bytes, first in line "
            f"{line:,}. Those are read as Windows-1252."
        )
    return _STRAY.sub(
        lambda x: x[0].encode(errors="surrogateescape").decode("cp1252", "replace"),
        text,
    )
