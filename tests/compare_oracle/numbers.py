"""The numbers of ``compare``, from the manual's rules and the raw files alone.

This imports nothing of the package. It assumes runs without a warm-up, with equal
seeds, whose evaluations fall on the ends of rounds. It trusts the summaries' bytes.
"""

import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import yaml

ABSENT = "-"
PROBLEM = ["network", "sharding", "participation", "workers", "local_epochs"]
SUBJECTS = ["ratio", "local_steps", "batch_size"]
FIELDS = [*PROBLEM, "learning_rate", *SUBJECTS]
COSTS = ["steps", "rounds", "epochs", "bytes", "uplink", "downlink", "predicted"]
PACES = ["time", "throughput", "efficiency"]
COMPUTE = 0.05
SLOW = "between: {latency: 1 ms, bandwidth: 1 Mbit/s}"

_SETTING = ["algorithm", *FIELDS, "bytes_per_step", "uplink_per_step"]
_LINKS = {ABSENT: (np.nan, np.nan), "wan": (0.03, 1e9), "slow.yaml": (0.001, 1e6)}
_NO_GOALS = "consensus", "bytes_per_worker"


def read(folder: Path) -> pd.DataFrame:
    """Return a row for each evaluation of each run on each network."""
    paths = sorted(folder.glob("*/summary.json"))
    rows = pd.DataFrame(row for path in paths for row in _of_run(path.parent))
    rows = rows.rename(columns=lambda name: name.removeprefix("eval/"))
    return rows.assign(
        error=1 - rows.accuracy,
        best_accuracy=rows.groupby("run").accuracy.cummax(),
        perplexity=np.exp(rows.loss.where(rows.loss < 300)),
    )


def _of_run(folder):
    summary = json.loads((folder / "summary.json").read_bytes())
    config = yaml.safe_load((folder / "config.yaml").read_bytes())
    config |= {"learning_rate": 0.1} | config.get("optimizer", {})
    config |= config["algorithms"][0]
    if ratio := re.search(r"0\.\d+", config.get("compressor") or ""):
        config["ratio"] = float(ratio[0])
    n = config.get("participation") or config["workers"]
    sent = summary["wire"]["bytes_per_worker"]
    hops_of = {"all-reduce": 2 * n - 2, "all-gather": n - 1, "collective-permute": 1}
    hops = sum(x["weight"] * hops_of[x["kind"]] for x in summary["wire"]["collectives"])
    per_step = {"steps": 1, "bytes": sent}
    per_step |= {x: summary[x] / summary["steps"] for x in ("rounds", "epochs")}
    per_step |= {
        x: 8 * summary[f"{x}_bytes_per_worker"] for x in ("uplink", "downlink")
    }
    facts = {field: config.get(field) or ABSENT for field in FIELDS} | {
        "algorithm": config["label"],
        "seed": config["seed"],
        "diverged": summary["diverged"],
        "training_loss": summary["train/loss_last_10"],
        "consensus": summary["consensus/distance_sq"],
        "bytes_per_worker": sent,
        "bytes_per_step": sent,
        "uplink_per_step": per_step["uplink"],
        "work": config.get("local_epochs") or config["batch_size"],
        "samples": np.nan if config.get("local_epochs") else n * config["batch_size"],
    }
    records = map(json.loads, (folder / "metrics.jsonl").read_bytes().splitlines())
    for record in (x for x in records if "eval/loss" in x):
        spent = {cost: record["step"] * x for cost, x in per_step.items()}
        for network, (latency, bandwidth) in _LINKS.items():
            transfer = 8 * sent * config["workers"] / n / (bandwidth * 1448 / 1538)
            there = {"run": folder.name + network, "network": network}
            yield record | facts | spent | there | {"wait": hops * latency + transfer}


def _filters(by):
    words = (word.partition("=") for word in by)
    return {field: values.split(",") for field, _, values in words if values}


def kept(evaluations, by=(), network=ABSENT, **_):
    """Keep the chosen runs, and time them: the least work takes ``COMPUTE``."""
    rows = evaluations[evaluations.network.isin(network.split(","))]
    for field, values in _filters(by).items():
        is_unused = (rows[field] == 1) & (field == "local_steps")
        rows = rows[rows[field].astype(str).isin([*values, ABSENT]) | is_unused]
    compute = COMPUTE * rows.work / rows.work.min()
    time = compute + rows.wait
    return rows.assign(
        time=time,
        predicted=time * rows.steps,
        efficiency=compute / time,
        throughput=rows.samples / time,
    )


def _settings(evaluations, metric, until, cost, error):
    """Return a row for each setting, the best first. A missing seed leaves no mean."""
    ranking = "accuracy" if metric in _NO_GOALS else metric
    sign = -1 if "accuracy" in ranking else 1
    runs = evaluations.drop_duplicates("run", keep="last").set_index("run")
    runs = runs.assign(final=runs[metric], order=sign * runs[ranking]).sort_values(
        "seed"
    )
    runs["whole_time"] = runs.predicted
    if has_target := isinstance(until, float):
        hits = evaluations[sign * (evaluations[metric] - until) <= 1e-7 * until]
        runs[COSTS] = hits.drop_duplicates("run").set_index("run")[COSTS]
    elif until in ("epoch", "round", "step"):
        runs[COSTS] = runs[COSTS].div(runs[until + "s"], axis=0)
    values = (
        runs[["final", "order", "whole_time", *COSTS, *PACES]]
        .astype(float)
        .mask(runs.diverged)
    )
    seeds = values.groupby([runs[x] for x in _SETTING], sort=False)
    is_whole = seeds.count().eq(seeds.size(), axis=0)
    errors = seeds.agg(error).where(is_whole).add_suffix("_error")
    rows = seeds.mean().where(is_whole).join(errors)
    rows = rows.assign(by_seed=seeds[cost].agg(list), reached=seeds["steps"].count())
    # An exact tie goes to the first row of the table.
    rows = rows.reset_index().sort_values(
        ["batch_size", "learning_rate", "ratio", "local_steps"],
        key=lambda x: pd.to_numeric(x, errors="coerce"),
    )
    return rows.sort_values(
        [cost, "order"] if has_target else ["order"],
        kind="stable",
        key=lambda column: column.map(lambda x: float(f"{x:.6g}")),
    )


def _gains(rows, is_baseline, same, error):
    """Return each row's gain over its cheapest baseline, and its paired error."""
    gains = np.full((2, len(rows)), np.nan)
    bases = rows[is_baseline].to_dict("records")
    for k, row in enumerate(rows.to_dict("records")):
        fitting = (x["by_seed"] for x in bases if all(x[f] == row[f] for f in same))
        fitting = [x for x in fitting if np.isfinite(x).all()]
        own = np.array(row["by_seed"])
        if fitting and own.mean() > 0:
            base = np.array(min(fitting, key=np.mean))
            gain = base.mean() / own.mean()
            gains[:, k] = gain, pd.Series(base - gain * own).agg(error) / own.mean()
    return gains


def points(
    evaluations,
    panel="",
    by=(),
    until=None,
    against="",
    metric="accuracy",
    network="",
    best=False,
):
    """Return the rows that these flags show of :func:`kept`; ``value`` is drawn."""
    result, axis, second = re.fullmatch(r"(?:(\w+):)?(\w*)[,/]?(\w*)", panel).groups("")
    only = _filters(by)
    by = [word.partition("=")[0] for word in by]
    by = [x for x in by if x not in only or (only[x][1:] and x != "algorithm")]
    has_curves = axis in ("", *COSTS)
    usual = "predicted" if network and (axis or by) else "steps"
    cost = axis if axis in COSTS else against or usual
    error = "std" if ":sd" in metric else "sem"
    metric = metric.removesuffix(":sd")
    rows = _settings(evaluations, metric, until, cost, error)

    lines = [] if by or best or "," in panel else SUBJECTS
    keys = {"algorithm", *PROBLEM, *by, *lines, axis, second} - {"", *COSTS}
    if by or best or second or not has_curves:
        rows = rows.drop_duplicates([*keys])
    shown = cost if until or (against and not has_curves) else "final"
    shown = result.replace("speedup", "gain") or shown
    if shown == "final" and metric not in (*_NO_GOALS, "training_loss"):
        chosen = evaluations.merge(rows[["algorithm", *FIELDS]])
        curves = chosen[~chosen.diverged].groupby("run")[metric]
        target = curves.max().min() if "accuracy" in metric else curves.min().max()
        rows = _settings(chosen, metric, float(target), cost, error)

    x = axis if not has_curves else "" if "algorithm" in by else next(iter(by), second)
    labels = only.get("algorithm", [])[:1] or ["gradient_allreduce", "fedavg"]
    is_baseline = rows.algorithm.isin(labels)
    rows["row_gain"], rows["row_gain_error"] = _gains(rows, is_baseline, PROBLEM, error)
    same = {*PROBLEM}
    if x == "workers":
        is_baseline = rows.workers == rows.workers.min()
        same = keys - {x}
    elif x in FIELDS and rows[is_baseline][x].nunique() > 1:
        same.add(x)
    rows["gain"], rows["gain_error"] = _gains(rows, is_baseline, same, error)
    return rows.assign(value=rows[shown], value_error=rows[shown + "_error"])
