"""Run `exchange=` and `local_training` in published trainers, and print tables.

    python -m benchmarks.trainers [TRAINER ...] [--tables exchange local one_row]

The environments take 7 GB. MaxText, levanter, kauldron and tunix need different
versions, so each gets an environment with the pinned packages of `requirements/`; these
leave out the clients of accelerators and clouds that a small run does not import. The
others share that of tunix. Each trainer takes six steps on four CPU devices, with
synthetic data and no network. The exit status is 1 if a run fails or misses a limit.
"""

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.trainers import tables

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
ENVIRONMENTS = {name: name for name in ("maxtext", "levanter", "kauldron")}
ENVIRONMENTS |= dict.fromkeys(("tunix", "keras", "nnx", "linen", "equinox"), "tunix")


def install(name: str, folder: Path) -> Path:
    """Return the Python of an environment; install it if its pins have changed."""
    pins, home = HERE / "requirements" / f"{name}.txt", folder.resolve() / name
    python, stamp = home / "bin" / "python", home / "installed.txt"
    if stamp.exists() and stamp.read_text() == pins.read_text():
        return python
    if sys.version_info[:2] != (3, 12):
        sys.exit(
            "trainers: the packages are pinned for Python 3.12; this is "
            f"{platform.python_version()}. Run python3.12 -m benchmarks.trainers."
        )
    print(f"Installing {name} into {home}. This takes a few minutes.", flush=True)
    subprocess.run([sys.executable, "-m", "venv", "--clear", home], check=True)
    pip = [python, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile"]
    if subprocess.run([*pip, "-r", pins]).returncode:
        sys.exit(f"trainers: pip could not install {pins}; see its message above.")
    stamp.write_text(pins.read_text())
    return python


def measure(python: Path, trainer: str, table: str, log: Path) -> tuple[list, bool]:
    """Run one driver; return its rows, and whether it ran to the end."""
    with tempfile.TemporaryDirectory() as folder, log.open("w") as output:
        rows = Path(folder, "rows.json")
        rows.touch()
        ran = subprocess.run(
            [python, "-m", "benchmarks.trainers.child", trainer, table, rows],
            cwd=folder,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            stdout=output,
            stderr=subprocess.STDOUT,
        )
        return [*map(json.loads, rows.read_text().splitlines())], ran.returncode == 0


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.trainers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("trainers", nargs="*", help=f"some of {', '.join(ENVIRONMENTS)}; default: all")
    add("--tables", nargs="+", choices=[*tables.COLUMNS], default=[*tables.COLUMNS])
    add("--environments", type=Path, default=ROOT / ".venv-trainers", metavar="FOLDER")
    add("--output", type=Path, default=HERE.parent / "results" / "trainers.json")
    options = parser.parse_args()
    names = [name.lower() for name in options.trainers] or [*ENVIRONMENTS]
    if unknown := [name for name in names if name not in ENVIRONMENTS]:
        parser.error(f"trainers must be among {', '.join(ENVIRONMENTS)}; got {unknown}")

    found: dict[str, dict[str, list]] = {table: {} for table in options.tables}
    faults = []
    for name in names:
        python = install(ENVIRONMENTS[name], options.environments)
        for table in options.tables:
            log, begin = options.environments / f"{name}-{table}.log", time.monotonic()
            print(f"{name}, {table} (log: {log}) ...", end=" ", flush=True)
            rows, finished = measure(python, name, table, log)
            print(f"{time.monotonic() - begin:.0f} s" + ", failed" * (not finished))
            found[table][name] = rows
            faults += [fault for row in rows for fault in tables.faults(row)]
            if finished:
                save(options.output, table, name, rows)
            else:
                last = "".join(log.read_text().strip().splitlines()[-1:])
                faults.append(f"{name}, {table}: {last} (see {log})")
    for table, rows in found.items():
        print(f"\n{tables.TITLES[table]}\n\n{tables.markdown(table, rows)}")
    for fault in faults:
        print(f"\nFAILED: {fault}")
    return int(bool(faults))


def save(file: Path, table: str, name: str, rows: list) -> None:
    """Replace one trainer's rows in the results, and keep those of the others."""
    results = json.loads(file.read_text()) if file.exists() else {}
    each = results.get(table, {}) | {name: rows}
    results[table] = {k: each[k] for k in ENVIRONMENTS if k in each}
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    sys.exit(main())
