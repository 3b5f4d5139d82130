"""``bagua-jax export``: write the outer model of islands to a file."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import tyro

from bagua_jax._internal.system import durable
from bagua_jax.experiments._commands import base
from bagua_jax.experiments.config.messages import ConfigError


@dataclass(frozen=True)
class ExportCommand:
    """Write the model that islands share to a NumPy file. The store is only read.

    The run may be finished, interrupted or active. The file has one array for each
    leaf of the parameters, in float32 or wider, named by its path.
    `bagua_jax.saving.from_arrays(numpy.load(FILE), like)` makes a tree of it.
    """

    store: Annotated[
        tyro.conf.Positional[str], tyro.conf.arg(metavar="FOLDER|HOST:PORT")
    ]
    """The islands' shared folder, the hub that serves it, or the URL of a bucket."""
    file: Annotated[tyro.conf.Positional[Path], tyro.conf.arg(metavar="FILE.npz")] = (
        Path("model.npz")
    )
    """File to write."""
    version: int | None = None
    """An older version of the model; `bagua-jax watch` lists the saved ones."""
    overwrite: bool = False
    """Replace the file if it exists."""


def main(command: ExportCommand) -> int:
    """Read the model, and write the file."""
    import numpy as np

    from bagua_jax.asynchrony._islands.stored import read_stored

    path = command.file
    if path.suffix.lower() != ".npz" or path.is_dir():
        raise ConfigError(f"{path}: name a file that ends in .npz, such as model.npz.")
    if path.exists() and not command.overwrite:
        raise ConfigError(f"{path}: exists. Name another file, or pass --overwrite.")
    try:
        found = read_stored(command.store, None, command.version, None, "export")
    except (ValueError, ImportError, FileNotFoundError) as error:
        raise ConfigError(str(error)) from None
    durable.make_folders(path.parent)
    with durable.replacing(path) as file:
        np.savez(file, **found.arrays)  # pyright: ignore[reportArgumentType]
    count = sum(x.size for x in found.arrays.values())
    base.console().print(
        f"version {found.version}, {count:,} numbers in {len(found.arrays)} "
        f"{'array' if len(found.arrays) == 1 else 'arrays'}: {path}",
        soft_wrap=True,
        markup=False,
    )
    return 0
