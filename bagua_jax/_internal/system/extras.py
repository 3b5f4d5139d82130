"""Optional dependencies (extras). The core needs only jax, optax and numpy."""

import importlib.metadata
import re
import traceback
from collections.abc import Mapping

__all__ = ["EXTRAS", "install", "missing", "without_nnx"]

EXTRAS: Mapping[str, tuple[str, ...]] = {
    # The first extra that has a module is suggested, so smaller ones come first.
    "flax": ("flax",),
    "pandas": ("pandas",),
    "experiments": (
        "docstring_parser",
        "flax",
        "jupytext",
        "matplotlib",
        "pandas",
        "platformdirs",
        "rich",
        "scipy",
        "sklearn",
        "tensorstore",
        "tyro",
        "yaml",
    ),
    "notebooks": ("ipywidgets", "jupyterlab"),
    "proofs": ("clarabel", "cvxpy", "threadpoolctl"),
    "testing": ("chex", "pytest"),
    "async": ("zmq",),
    "s3": ("boto3", "botocore"),
    "gcs": ("google",),
    "mpi": ("mpi4py",),
    "text": ("tokenizers",),
}
"""The import names of the modules that each extra installs."""


def install(extra: str) -> str:
    """Return the instruction that installs an extra.

    The name bagua-jax is not ours on PyPI, so the command never asks pip for it. It
    lists the requirements of the extra, or installs from a clone if they are unknown.

    Example:
        >>> install("async")  # doctest: +ELLIPSIS
        'Install the extra bagua-jax[async]: pip install "...'
    """
    try:
        declared = importlib.metadata.requires("bagua-jax") or []
    except importlib.metadata.PackageNotFoundError:
        declared = []
    found = (re.fullmatch(rf"(.+?) *; *extra == .{extra}.", each) for each in declared)
    needed = [match[1] for match in found if match]
    words = " ".join(f'"{each}"' for each in needed)
    words = words or f'".[{extra}]" in a clone of bagua_jax'
    return f"Install the extra bagua-jax[{extra}]: pip install {words}"


def missing(error: ImportError, who: str) -> str:
    """Explain an import that failed.

    Args:
        error: the exception of the import.
        who: the feature that needs the module; it is the subject of the message.

    Returns:
        A message that names the extra; empty if no extra installs the module.

    Example:
        >>> missing(ModuleNotFoundError(name="zmq"), "PairGossip")[:63]
        'PairGossip needs zmq, which is not installed. Install the extra'
        >>> missing(ModuleNotFoundError(name="antigravity2"), "PairGossip")
        ''
    """
    module = (error.name or "").partition(".")[0]
    for extra, modules in EXTRAS.items():
        if module in modules:
            return f"{who} needs {module}, which is not installed. {install(extra)}"
    return ""


def without_nnx(error: BaseException | None) -> str:
    """Name the cure if an error, or a cause of it, is a failed import of NNX.

    NNX imports private names of jax, so a new jax may need a new flax.
    """
    while error is not None:
        frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
        if any(
            frame.f_code.co_name == "<module>"
            and frame.f_globals.get("__name__") == "flax.nnx"
            for frame in frames
        ):
            version = importlib.metadata.version("jax")
            return (
                f"flax.nnx cannot be imported with jax {version}. Upgrade flax: "
                "pip install --upgrade flax"
            )
        error = error.__context__
    return ""
