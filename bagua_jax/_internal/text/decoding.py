"""Turn the bytes of a user's file into text."""

from pathlib import Path


def text_of(raw: bytes, path: str | Path, *, is_table: bool = True) -> str:
    r"""Decode UTF-8, with or without its byte order mark; all lines end with ``\n``.

    Raises:
        ValueError: if the bytes are anything else. It says how to save the file;
            for a table, also in a spreadsheet.

    Example:
        >>> text_of(b"\xef\xbb\xbfcaf\xc3\xa9\r\n", "a")
        'café\n'
    """
    try:
        text = raw.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise _not_text(error.object, error.start, path, is_table) from None
    if "\0" in text:  # as in UTF-16 without a mark
        raise _not_text(raw, raw.index(0), path, is_table)
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _not_text(
    raw: bytes, position: int, path: str | Path, is_table: bool
) -> ValueError:
    line = raw.count(b"\n", 0, position) + 1
    spreadsheet = ', or in a spreadsheet as "CSV UTF-8"' if is_table else ""
    return ValueError(
        f"{path}: is not a text file in UTF-8; line {line:,} has the byte "
        f"0x{raw[position]:02x}. Save it as UTF-8{spreadsheet}."
    )
