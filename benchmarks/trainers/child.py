"""Measure one table of one driver: `python -m benchmarks.trainers.child DRIVER ...`."""

import importlib
import json
import os
import sys
import tempfile
from importlib import metadata
from pathlib import Path

# Switches that keep the trainers away from clouds, hubs and trackers.
OFFLINE = {
    "DECOUPLE_GCLOUD": "TRUE",
    "HF_HUB_OFFLINE": "1",
    "JAX_PLATFORMS": "cpu",
    "NO_GCE_CHECK": "true",
    "WANDB_MODE": "disabled",
}
SETTINGS = {
    "JAX_NUM_CPU_DEVICES": "4",
    "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0.05",
    "KERAS_BACKEND": "jax",
    "NPROC": "16",  # with fewer threads, two steps that overlap can deadlock
    "XLA_FLAGS": "--xla_backend_optimization_level=0",  # only compiles faster
}
PACKAGES = {"levanter": "marin-levanter", "tunix": "google-tunix"}
PACKAGES |= {"nnx": "flax", "linen": "flax"}


def refuse_network(event: str, args: tuple) -> None:
    """Stop Python's look-ups and connections before they start."""
    is_remote = event == "socket.connect" and not isinstance(args[1], str | bytes)
    if is_remote or event in ("socket.getaddrinfo", "socket.gethostbyname"):
        print(f"trainers: refused {event}{args}", file=sys.stderr)
        raise PermissionError(f"make trainers uses no network; got {event}{args}.")


def main(name: str, table: str, output: str, *numbers: str) -> None:
    """Append a line of JSON to ``output`` for each case, or for those with a number."""
    sys.addaudithook(refuse_network)
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(OFFLINE | SETTINGS, MARIN_PREFIX=folder, KERAS_HOME=folder)
        os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", f"{folder}/compiled")
        measure = importlib.import_module("benchmarks.trainers.measure")
        kind, row_of = measure.TABLES[table]
        if table == "one_row":  # before the driver, which reads it when it is imported
            measure.cases.ROWS = measure.cases.DEVICES
        driver = importlib.import_module(f"benchmarks.trainers.in_{name}")
        versions = {k: metadata.version(k) for k in (PACKAGES.get(name, name), "jax")}
        for k, case in enumerate(getattr(driver, kind)):
            if not numbers or str(k) in numbers:
                row = row_of(case, Path(folder, str(k)))
                with open(output, "a") as file:
                    print(json.dumps(row | {"versions": versions}), file=file)


if __name__ == "__main__":
    main(*sys.argv[1:])
