"""Record the names of the folders of the shipped configs, and of every algorithm."""

import ast
import json
import sys
from pathlib import Path

FILE = "folders.json"


def runs_of(source: str) -> list:
    """Return the runs of a shipped config, or of an algorithm written as a dict."""
    from bagua_jax.experiments import _config as config
    from bagua_jax.experiments._setup import catalog

    if not source.startswith("{"):
        return list(catalog.resolve(config.load(source)))
    fields = {"experiment": "names", "task": "quadratic"}
    fields["algorithms"] = [ast.literal_eval(source)]
    return list(catalog.resolve(config.parse_experiment(fields)))


def record(file: Path) -> None:
    """Write the names that the imported version gives."""
    import states

    from bagua_jax.experiments import _config as config

    algorithms = [{"name": x.algorithm} | states.options_of(x) for x in states.rows()]
    names = {}
    for source in (*config.shipped(), *map(repr, algorithms)):
        try:
            names[source] = " ".join(run.folder.name for run in runs_of(source))
        except config.ConfigError as error:  # such as for data that is not shipped
            print(f"{FILE} leaves out {source}: {error}")
    file.write_text(json.dumps(names, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    record(Path(sys.argv[1]))
