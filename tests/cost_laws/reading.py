"""Train a kind of run, and read its costs only as a user can."""

import contextlib
import csv
import functools
import hashlib
import html
import io
import json
import math
import re
import warnings
from pathlib import Path

import numpy as np

from bagua_jax import experiments
from cost_laws.kinds import BASE, STEPS, N

COSTS = "steps", "epochs", "samples", "rounds", "bytes", "uplink", "downlink"
"""Links are in bytes here."""
AXES = *COSTS, "uplink+downlink", "seconds", "predicted"
HEADERS = {
    "measured s": "seconds",
    "simulated s": "predicted",
    "predicted s": "predicted",
    "bytes between nodes": "bytes",
}
COLUMNS = {
    "steps": "step",
    "epochs": "epochs_so_far",
    "samples": "samples",
    "rounds": "rounds_so_far",
    "bytes": "bytes",
    "uplink": "uplink_bytes",
    "downlink": "downlink_bytes",
    "seconds": "seconds_so_far",
    "predicted": "clock/seconds",
}


def network(kbit):
    """Write a network of stated links, for which networks.md has exact formulas."""
    path = Path(f"{kbit}kbit.yaml").resolve()
    path.write_text(f"between: {{latency: 0.001 us, bandwidth: {kbit} kbit/s}}")
    return str(path)


def quietly(function, *args, **options):
    """Return a result, and all that was printed or warned."""
    text = io.StringIO()
    with contextlib.redirect_stdout(text), contextlib.redirect_stderr(text):
        with warnings.catch_warnings(record=True, action="always") as caught:
            result = function(*args, **options)
    return result, text.getvalue() + "\n".join(str(x.message) for x in caught)


def config_of(kind):
    config = BASE | {"workers": N, "eval_every": 1, "eval_workers": False} | kind
    if not config.keys() & {"rounds", "seconds"}:
        config.setdefault("steps", STEPS)
    entry = config.pop("algorithm") | {"label": "method"}
    words = re.sub(r" at 0x\w+", "", repr((sorted(config.items()), entry)))
    name = "e" + hashlib.sha256(words.encode()).hexdigest()[:12]
    return config | {"experiment": name, "algorithms": [entry]}


class Seen:
    """A finished run, and what its outputs say of its costs."""

    def __init__(self, config):
        (self.run,), self.printed = quietly(experiments.run, config, figures=False)
        self.summary = self.run.summary
        self.config = config
        loaded, _ = quietly(experiments.load, self.run.folder)
        self.frame = experiments.frame(loaded)
        self.so_far = {
            cost: self.frame[column].to_numpy(float)
            for cost, column in COLUMNS.items()
            if column in self.frame
        }
        self.so_far["uplink+downlink"] = self.so_far["uplink"] + self.so_far["downlink"]
        self.total = {cost: float(x[-1]) for cost, x in self.so_far.items()}
        self.has_clock = "step_seconds" in config
        has_buffer = isinstance(config["algorithms"][0].get("wait"), dict)
        is_federated = config.keys() & {"participation", "local_epochs"}
        self.has_server = has_buffer or bool(is_federated)

    def compare(self, **options):
        return quietly(experiments.compare, [self.run], **options)

    def sheet(self, against=AXES, **options):
        """Return the totals in the CSV of compare, and its printed text."""
        options |= {"table": "costs.csv", "panel": "bytes"}
        _, text = self.compare(against=[*against], until="end", **options)
        (row,) = rows_of("costs.csv")
        return totals_of(row), text

    @functools.cached_property
    def whole(self):
        return self.sheet()

    def predicted(self, network, compute=None):
        options = {"until": "end", "network": network, "compute": compute}
        result, _ = self.compare(against="predicted", **options)
        return float(result.table["cost"].iloc[0])

    @functools.cached_property
    def page(self):
        """Return the data of the page's curves, and the numbers of its table."""
        text = (self.run.folder.parent / "report.html").read_text("utf-8")
        script = re.search('<script id="data".*?>(.*?)</script>', text, re.S)[1]
        table = re.search('<table aria-labelledby="results">.*?</table>', text, re.S)[0]
        names = map(html.unescape, re.findall("<button>(.*?)</button>", table)[1:])
        cells = re.findall('<td(?: data-value="(.*?)")?>', table)
        (data,) = json.loads(script)
        return data, {k: float(x) for k, x in zip(names, cells, strict=True) if x}


def rows_of(path):
    with open(path, encoding="utf-8-sig") as file:
        return [*csv.DictReader(file)]


def bits(axis):
    return 8 if "link" in axis else 1


def totals_of(row):
    """Read the costs in a row of a CSV file; empty cells are left out."""
    names = {key: key.removeprefix("total ") for key in row if key.startswith("total ")}
    axes = {
        k: HEADERS.get(name, name.removesuffix(" bits")) for k, name in names.items()
    }
    return {axis: float(row[k]) / bits(axis) for k, axis in axes.items() if row[k]}


def amounts(text):
    """Read the printed numbers of a line, such as 1.54 kB."""
    found = re.findall(
        r"(?<![\w.])(\d[\d,.]*(?:e[+-]\d+)?)(?: ([kMG]?)(?:B|bit))?", text
    )
    return [
        float(x.replace(",", "")) * 1000 ** " kMG".index(k or " ") for x, k in found
    ]


def on_page(facts, steps):
    """Add up a cost as the script of the page does."""
    if not facts:
        return math.nan * steps
    if "corners" in facts:
        return np.interp(steps, *facts["corners"])
    early = np.minimum(steps, facts["warmup_steps"])
    return early * facts["warmup"] + (steps - early) * facts["steady"]
