"""Tell a folder from a bucket's address, and find the folder of the caches."""

import contextlib
import os
import re
import sys
from pathlib import Path

from bagua_jax._internal.system import redaction
from bagua_jax._internal.warning import warn

# ``Path`` turns two slashes into one. A single letter is a drive of Windows.
_ADDRESS = re.compile(r"([A-Za-z][A-Za-z0-9+]+:)[/\\]+(.*)")
PYTHON = "python{}.{}".format(*sys.version_info)
"""Names a folder of JAX's cache: Pythons compress differently, under the same keys."""
OWN_PROGRAMS = "BAGUA_JAX_OWN_PROGRAMS"
"""The variable that tells a child process which folder of JAX's cache is ours."""


def require_local(
    path: str | os.PathLike[str], name: str, error: type[Exception] = ValueError
) -> None:
    """Refuse an address such as ``gs://bucket``, which would become a local folder.

    If an earlier version has made that folder, it stays in use, with a warning.

    Args:
        path: as the user gave it, and not yet absolute.
        name: the argument or function, which begins the message.
        error: the type of the exception.
    """
    if not (found := _ADDRESS.fullmatch(os.fspath(path))):
        return
    scheme, rest = found.groups()
    address = redaction.hide(f"{scheme}//{rest}")
    if not os.path.isdir(scheme):
        raise error(
            f"{name}: must be a path in the file system; got the address {address}. "
            "Mount the bucket or a volume and give its path, or use a local folder and "
            "copy it."
        )
    warn(f"{name}: {address} is in the local folder ./{scheme}, and not in a bucket.")


def cache() -> Path | None:
    """Return the folder for compiled programs; warn if there is none.

    Raises:
        ModuleNotFoundError: if neither ``BAGUA_JAX_CACHE`` nor platformdirs is there.
    """
    try:
        folder = Path(os.environ.get("BAGUA_JAX_CACHE") or _usual_cache())
        require_local(folder, "the cache")
    except (ValueError, RuntimeError) as error:  # the second if there is no home
        warn(
            f"compiled programs are not cached: {str(error).rstrip('.')}. To cache "
            "them, set BAGUA_JAX_CACHE to a folder."
        )
        return None
    return folder


def programs() -> Path | None:
    """Return this Python's folder for JAX's compilation cache; warn if there is none.

    Jobs may copy the folder ``programs`` of a ``BAGUA_JAX_CACHE``, so the Python that
    creates this folder uses it directly.
    """
    if not (home := cache()):
        return None
    folder = home / "programs"
    if os.environ.get("BAGUA_JAX_CACHE"):
        owner = folder / f"of_{PYTHON}"
        with contextlib.suppress(OSError):  # it exists, or cannot be written
            folder.mkdir(parents=True)
            owner.touch()
        if os.path.exists(owner):
            return folder
    return folder / PYTHON


def _usual_cache() -> Path:
    import platformdirs

    # Without a home, older versions of platformdirs return a path with "~".
    return Path(platformdirs.user_cache_dir("bagua-jax")).expanduser()
