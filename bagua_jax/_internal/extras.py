"""Optional dependencies (extras). The core needs only jax, optax and numpy."""

from collections.abc import Mapping

__all__ = ["EXTRAS", "missing"]

EXTRAS: Mapping[str, tuple[str, ...]] = {
    # Listed first, so that a missing platformdirs suggests this smaller extra.
    "plan": ("platformdirs",),
    "experiments": (
        "docstring_parser",
        "matplotlib",
        "platformdirs",
        "rich",
        "scipy",
        "tensorstore",
        "tyro",
        "yaml",
    ),
    "flax": ("flax",),
    "pandas": ("pandas",),
    "notebooks": ("ipywidgets", "jupyterlab", "jupytext"),
    "testing": ("chex", "pytest"),
    "async": ("zmq",),
    "s3": ("boto3", "botocore"),
    "gcs": ("google",),
    "mpi": ("mpi4py",),
    "text": ("tokenizers",),
}
"""The import names of the modules that each extra installs."""


def missing(error: ImportError, who: str) -> str:
    """Explain an import that failed.

    Args:
        error: the exception of the import.
        who: the feature that needs the module; it is the subject of the message.

    Returns:
        A message that names the extra; empty if no extra installs the module.

    Example:
        >>> missing(ModuleNotFoundError(name="zmq"), "PairGossip")
        "PairGossip needs zmq, which is not installed: pip install 'bagua-jax[async]'."
        >>> missing(ModuleNotFoundError(name="antigravity2"), "PairGossip")
        ''
    """
    module = (error.name or "").partition(".")[0]
    for extra, modules in EXTRAS.items():
        if module in modules:
            return (
                f"{who} needs {module}, which is not installed: "
                f"pip install 'bagua-jax[{extra}]'."
            )
    return ""
