"""Check that all processes of a program run the same code with the same settings."""

import functools
import hashlib
import json
import os
import socket
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Any

from bagua_jax.processes import coordinator

__all__ = ["code_identity", "compare", "differences", "environment", "gather"]

_TIMEOUT_MS = 60_000  # how long to wait for the slowest process
_MAX_DIFFERENCES = 5  # a message lists at most this many differences


@functools.cache
def code_identity() -> str:
    """Return a hash over the names and contents of this package's source files.

    Returns:
        16 hexadecimal digits, which do not depend on where the package is installed.
    """
    root, digest = Path(__file__).parents[1], hashlib.sha256()
    paths = [
        Path(folder, name)
        for folder, _, names in os.walk(root)
        for name in names
        if name.endswith(".py")
    ]
    for path in sorted(paths, key=lambda path: path.relative_to(root).as_posix()):
        text = path.read_bytes()
        digest.update(f"{path.relative_to(root).as_posix()} {len(text)} ".encode())
        digest.update(text)
    return digest.hexdigest()[:16]


def environment() -> dict[str, Any]:
    """Return the facts that must be equal in all processes of any program."""
    versions = {}
    for package in ("jax", "jaxlib", "bagua-jax"):
        try:
            versions[f"version of {package}"] = metadata.version(package)
        except metadata.PackageNotFoundError:  # used from a checkout
            versions[f"version of {package}"] = None
    return versions | {"hash of bagua_jax's source": code_identity()}


def differences(
    own: Mapping[str, str], here: str, theirs: Mapping[str, str], there: str
) -> str:
    """Describe how the facts ``own`` and ``theirs`` differ; empty if they are equal.

    ``here`` and ``there`` name the two processes in the description.

    Example:
        >>> differences({"jax": "0.10"}, "worker 1", {"jax": "0.12"}, "worker 0")
        'jax is 0.10 in worker 1 and 0.12 in worker 0'
    """
    absent = "nothing"
    names = [
        k for k in {**theirs, **own} if theirs.get(k, absent) != own.get(k, absent)
    ]
    fields = [
        f"{k} is {own.get(k, absent):.200} in {here} and {theirs.get(k, absent):.200} "
        f"in {there}"
        for k in names[:_MAX_DIFFERENCES]
    ]
    more = len(names) - _MAX_DIFFERENCES
    return "; ".join(fields + [f"and {more} more"] * (more > 0))


def compare(facts: Mapping[str, Any]) -> str:
    """Compare the facts of all processes with those of the first.

    Returns:
        A description of the first process that differs, equal in all processes; empty
        if all are equal.
    """
    store, me = coordinator.store()
    own = {name: repr(value) for name, value in facts.items()}
    if me == 0:
        store.key_value_set("bagua_jax/facts", json.dumps(own))
    first = json.loads(store.blocking_key_value_get("bagua_jax/facts", _TIMEOUT_MS))
    found = differences(own, f"process {me}", first, "process 0")
    verdict = (
        f"process {me} on host {socket.gethostname()} differs from process 0: {found}. "
        "Start all with the same code, versions and settings."
    )
    return next(filter(None, gather("verdicts", verdict if found else "")), "")


def gather(subject: str, text: str) -> list[str]:
    """Return the text of each process, without starting a backend.

    Every process must call it, and a subject can be used once per coordinator.
    """
    store, me = coordinator.store()
    store.key_value_set(f"bagua_jax/{subject}/{me:09}", json.dumps(text))
    store.wait_at_barrier(f"bagua_jax/has_{subject}", _TIMEOUT_MS)
    entries = sorted(store.key_value_dir_get(f"bagua_jax/{subject}/"))
    return [json.loads(value) for _, value in entries]
