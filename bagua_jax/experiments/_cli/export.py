"""``bagua-jax export``: write the model of a run, or of islands, to a file."""

import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import tyro

from bagua_jax._internal.system import durable
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._config import names
from bagua_jax.experiments._store.folders import SUMMARY, holding
from bagua_jax.experiments.config.messages import ConfigError, RunError

if TYPE_CHECKING:
    from bagua_jax.experiments._store.checkpoint import Arrays


@dataclass(frozen=True)
class ExportCommand:
    """Write the model of a finished run, or that of islands, to a NumPy file.

    Of a run, it is the model that its table has scored. Islands may be finished,
    interrupted or active. The file has one array for each leaf of the parameters, in
    float32 or wider, named by its path. `bagua_jax.saving.from_arrays(arrays, like)`
    makes a tree of these. The names of a run's batch statistics begin with `state`, and
    those of the inputs' scaling and a table's classes with `table`.
    """

    store: Annotated[
        tyro.conf.Positional[str], tyro.conf.arg(metavar="RUN|FOLDER|HOST:PORT")
    ]
    """A run's folder; or the islands' shared folder, their hub, or a bucket's URL."""
    file: Annotated[tyro.conf.Positional[Path], tyro.conf.arg(metavar="FILE.npz")] = (
        Path("model.npz")
    )
    """File to write."""
    client: str | None = None
    """The client whose model is written, if each has its own, as with `personal`."""
    version: int | None = None
    """An older version of the islands' model; `bagua-jax watch` lists them."""
    overwrite: bool = False
    """Replace the file if it exists."""


def main(command: ExportCommand) -> int:
    """Read the model, and write the file."""
    import numpy as np

    path = command.file
    if path.suffix.lower() != ".npz" or path.is_dir():
        raise ConfigError(f"{path}: name a file that ends in .npz, such as model.npz.")
    if path.exists() and not command.overwrite:
        raise ConfigError(f"{path}: exists. Name another file, or pass --overwrite.")
    is_run = os.path.isfile(os.path.join(command.store, "environment.json"))
    with names._without_imports():
        title, arrays = _of_run(command) if is_run else _of_islands(command)
    durable.make_folders(path.parent)
    with durable.replacing(path) as file:
        np.savez(file, **arrays)  # pyright: ignore[reportArgumentType]
    count = sum(x.size for x in arrays.values() if x.dtype.kind != "U")
    base.console().print(
        f"{title}, {count:,} numbers in {len(arrays)} "
        f"{'array' if len(arrays) == 1 else 'arrays'}: {path}",
        soft_wrap=True,
    )
    return 0


def _of_run(command: ExportCommand) -> "tuple[str, Arrays]":
    import jax.numpy as jnp

    from bagua_jax.experiments.runs import finished

    if command.version is not None:
        raise ConfigError("--version: is for islands; a run gives its last model.")
    run = finished.read(Path(command.store))
    title = run.label
    trained = run._trained
    if command.client is not None:
        ids = {str(name): name for name in trained.clients()}
        trained = replace(trained, client=ids.get(command.client, command.client))
        title += f" of client {command.client}"
    params, state = trained.arrays()
    arrays = params | {f"state{path}": x for path, x in state.items()}
    for path, x in arrays.items():
        if jnp.issubdtype(x.dtype, jnp.floating) and x.itemsize < 4:
            arrays[path] = x.astype("float32")
    try:
        arrays |= {f"table[{k!r}]": x for k, x in (run._trained.table() or {}).items()}
    except (ConfigError, RunError) as error:
        base.complain(f"warning: the file lacks the table's scaling: {error}", 0)
    return f"{title} after {run.run._unit} {run.summary['steps']:,}", arrays


def _of_islands(command: ExportCommand) -> "tuple[str, Arrays]":
    from bagua_jax.asynchrony._islands.stored import read_stored

    if command.client is not None:
        raise ConfigError("--client: is for a run; islands have one model.")
    try:
        stored = read_stored(command.store, None, command.version, None, "export")
    except (ValueError, ImportError, FileNotFoundError) as error:
        if os.path.isdir(command.store) and (
            runs := holding(Path(command.store), SUMMARY)
        ):
            raise ConfigError(
                f"{command.store}: name the folder of one run, such as {runs[0]}."
            ) from None
        raise ConfigError(str(error)) from None
    return f"version {stored.version}", stored.arrays
