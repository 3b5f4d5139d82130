"""Read the names that XLA prints in its programs and dumps."""


def unquote(text: str) -> str:
    r"""Remove the quotes, and undo the escapes of C in which XLA prints UTF-8 bytes.

    >>> print(unquote(r'"caf\303\251[\'w\']"'))
    café['w']
    """
    escaped = text.strip()[1:-1].encode()
    return escaped.decode("unicode_escape").encode("latin-1").decode(errors="replace")
