"""The numbers of ``compare``, from the manual's rules and the raw files alone.

This imports nothing of the package. It assumes runs without a warm-up, with equal
seeds, whose evaluations fall on the ends of rounds. It trusts the summaries' bytes.
"""

import base64
import json
import re
import zlib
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

_LEAST = [f"{cost}_low" for cost in COSTS]
_SETTING = ["algorithm", *FIELDS, "bytes_per_step", "uplink_per_step"]
_LINKS = {ABSENT: (np.nan, np.nan), "wan": (0.03, 1e9), "slow.yaml": (0.001, 1e6)}
_NO_GOALS = "consensus", "bytes_per_worker"


def read(folder: Path) -> pd.DataFrame:
    """Return a row for each evaluation of each run on each network."""
    paths = sorted(folder.glob("*/summary.json"))
    rows = pd.DataFrame(row for path in paths for row in _of_run(path.parent))
    rows = rows.rename(columns=lambda name: name.removeprefix("eval/"))
    before = rows.groupby("run").step.shift()
    return rows.assign(
        earliest=(before + 1).fillna(0),  # the first step that may have had its values
        epochs_low=rows.groupby("run").next_epochs.shift().fillna(0),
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
    samples = np.ones(summary["steps"])
    if packed := summary.get("samples_by_step"):  # sampled clients differ in size
        samples = np.frombuffer(zlib.decompress(base64.b64decode(packed)), "<f8")
    epochs = summary["epochs"] * np.r_[0, samples.cumsum(), np.nan] / samples.sum()
    records = map(json.loads, (folder / "metrics.jsonl").read_bytes().splitlines())
    for record in (x for x in records if "eval/loss" in x):
        spent = {cost: record["step"] * x for cost, x in per_step.items()}
        spent["epochs"], spent["next_epochs"] = epochs[record["step"] :][:2]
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
    # A prediction charges a round's messages in its last step.
    period = pd.to_numeric(rows.local_steps, errors="coerce").fillna(1)
    sending = rows.wait * (rows.earliest - rows.earliest % period)
    return rows.assign(
        predicted_low=compute * rows.earliest + sending,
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
    share = 1.0
    if has_target := isinstance(until, float):
        hits = evaluations[sign * (evaluations[metric] - until) <= 1e-7 * until]
        hits = hits.drop_duplicates("run").set_index("run")
        runs[COSTS] = hits[COSTS]
        share = (hits.earliest / hits.step).fillna(1)
    elif until in ("epoch", "round", "step"):
        runs[COSTS] = runs[COSTS].div(runs[until + "s"], axis=0)
    runs[_LEAST] = runs[COSTS].mul(share, axis=0).reindex(runs.index).to_numpy()
    if has_target:
        runs[["predicted_low", "epochs_low"]] = hits[["predicted_low", "epochs_low"]]
    values = (
        runs[["final", "order", "whole_time", *COSTS, *_LEAST, *PACES]]
        .astype(float)
        .mask(runs.diverged)
    )
    seeds = values.groupby([runs[x] for x in _SETTING], sort=False)
    is_whole = seeds.count().eq(seeds.size(), axis=0)
    errors = seeds.agg(error).where(is_whole).add_suffix("_error")
    rows = seeds.mean().where(is_whole).join(errors)
    rows = rows.assign(by_seed=seeds[cost].agg(list), reached=seeds["steps"].count())
    rows = rows.assign(cost_low=rows[f"{cost}_low"], cost_high=rows[cost])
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
    """Return each row's gain over its cheapest baseline, its error and its range."""
    gains = np.full((4, len(rows)), np.nan)
    records = rows.to_dict("records")
    bases = [row for row, is_one in zip(records, is_baseline, strict=True) if is_one]
    for k, row in enumerate(records):
        fitting = (x for x in bases if all(x[f] == row[f] for f in same))
        fitting = [x for x in fitting if np.isfinite(x["by_seed"]).all()]
        own = np.array(row["by_seed"])
        if fitting and own.mean() > 0:
            cheapest = min(fitting, key=lambda x: x["cost_high"])
            base = np.array(cheapest["by_seed"])
            gain = base.mean() / own.mean()
            gains[:2, k] = gain, pd.Series(base - gain * own).agg(error) / own.mean()
            least = min(x["cost_low"] for x in fitting) / own.mean()
            ends = least, base.mean() / row["cost_low"]
            gains[2:, k] = (1, 1) if cheapest is row else ends
    return gains.T


def _of(name):
    return [name, f"{name}_error", f"{name}_low", f"{name}_high"]


def ends(row, column):
    """Return the range that the evaluations allow for a number of a row."""
    return tuple(row.get(f"{column}_{end}", row[column]) for end in ("low", "high"))


def is_range(row, column):
    """Return whether a number may be wrong by over a tenth, or a gain be a loss."""
    low, high = ends(row, column)
    is_far = any(
        abs(row[column] - end) > (0.1 + 1e-9) * abs(end) for end in (low, high)
    )
    is_gain = "gain" in (row["shown"] if column == "value" else column)
    return is_far or (is_gain and low < 1 - 1e-9 and 1 + 1e-9 < high)


def overlap(first, second, name):
    """Return whether either of two rows may have the smaller ``cost`` or ``value``."""
    return all(
        a[f"{name}_low"] < b[f"{name}_high"] * (1 - 1e-6)
        for a, b in ((first, second), (second, first))
    )


def shown_error(row, column):
    """Return an error, unless it is small against the range; then NaN."""
    low, high = ends(row, column)
    error = row.get(f"{column}_error", np.nan)
    is_seen = error >= (high - low) / 4 * (1 - 1e-9) and error > 1e-7 * abs(row[column])
    return error if is_seen else np.nan


def rounding_level(steps, gaps, precision="float32"):
    """Return the size of the rounding errors in which a gap ends, or else 0."""
    last = abs(gaps[-1])
    near = min(step for step, x in zip(steps, gaps, strict=True) if abs(x) <= 10 * last)
    steps_per_e = near / np.log(np.sqrt(gaps[0] / last))
    level = gaps[0] * ((100 + steps_per_e) * np.finfo(precision).eps / 2) ** 2
    return level if last <= level else 0


def exchanges(folder: Path) -> np.ndarray:
    """Return after which steps all models are equal, if each step was evaluated."""
    lines = (folder / "metrics.jsonl").read_bytes().splitlines()
    records = [x for x in map(json.loads, lines) if x.get("step")]
    return np.array([x["consensus/distance_sq"] < 1e-12 for x in records])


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
        sign = 1 if "accuracy" in metric else -1
        finite = chosen[~chosen.diverged]
        curves = (sign * finite[metric]).groupby(finite.run)
        bests, starts = curves.max(), curves.first()
        has_learned = bests - starts > (bests.max() - starts) / 20
        target = sign * bests[has_learned].min()
        rows = _settings(chosen, metric, float(target), cost, error)

    x = axis if not has_curves else "" if "algorithm" in by else next(iter(by), second)
    labels = only.get("algorithm", [])[:1] or ["gradient_allreduce", "fedavg"]
    is_baseline = rows.algorithm.isin(labels)
    rows[_of("row_gain")] = _gains(rows, is_baseline, PROBLEM, error)
    same = {*PROBLEM}
    if x == "workers":
        is_baseline = rows.workers == rows.workers.min()
        same = keys - {x}
    elif x in FIELDS and rows[is_baseline][x].nunique() > 1:
        same.add(x)
    rows[_of("gain")] = _gains(rows, is_baseline, same, error)
    drawn = (rows.get(name, rows[shown]) for name in _of(shown))
    return rows.assign(shown=shown, **dict(zip(_of("value"), drawn, strict=True)))
