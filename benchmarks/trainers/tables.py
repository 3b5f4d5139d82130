"""The tables, and the limits that their rows must keep."""

import math

TITLES = {
    "exchange": "exchange=: errors are the largest relative difference to the plain "
    "trainer's six losses;\nbytes per worker and temporary memory are those of 8 bits, "
    "or of PowerSGD if the row names it,\nas ratios to the plain step.",
    "local": "local_training with DiLoCo and 2 local steps: errors are the largest "
    "relative difference of\nsix losses; bytes are those to other workers, per device "
    "and step.",
    "one_row": "local_training as before, with one row of the batch for each device.",
}
ROUNDING = 1e-4  # of losses in float32, after six steps of Adam


def ratio(key: str):
    return lambda row: f"{row[key] / row[f'plain_{key}']:.2f}"


def error(key: str):
    return lambda row: (
        "" if row.get(key) is None else f"{row[key]:.0e}" if row[key] else "0"
    )


def feedback(row: dict) -> str:
    if "state_share" in row:
        return f"{row['state_share']:.2f} per device"
    return "yes" if row["keeps_state"] else "no"


def resume(row: dict) -> str:
    return f"off by {row['resume_error']:.0e}" if row["resume_error"] else "same losses"


FIRST = {"trainer": lambda row: row["name"], "edits": lambda row: str(row["edits"])}
COLUMNS = {
    "exchange": FIRST
    | {
        "exact mean, error": error("exact_error"),
        "compressed, error": error("compressed_error"),
        "error feedback": feedback,
        "plain bytes": lambda row: f"{row['plain_bytes']:,.0f}",
        "bytes, ratio": ratio("bytes"),
        "memory, ratio": ratio("memory"),
        "resume": resume,
    },
    "local": FIRST
    | {
        "workers x devices": lambda row: row["workers"],
        "error to reference": error("loop_error"),
        "to trainer's DiLoCo": error("rival_error"),
        "plain bytes": lambda row: f"{row['plain_bytes']:,.0f}",
        "bytes, ratio": ratio("bytes"),
        "outside of exchanges": lambda row: f"{row['bytes_outside_exchanges']:,.0f}",
        "memory, ratio": ratio("memory"),
        "resume": resume,
        "error in background": error("background_error"),
    },
    "one_row": {
        "trainer": FIRST["trainer"],
        "workers x devices": lambda row: row["workers"],
        "rows of a worker": lambda row: str(row["rows"]),
        "error to reference": error("loop_error"),
    },
}


def markdown(table: str, rows: dict[str, list[dict]]) -> str:
    """Return a table with aligned columns, from the rows of each trainer."""
    columns = COLUMNS[table]
    cells = [
        [f(row) for f in columns.values()] for each in rows.values() for row in each
    ]
    widths = [max(map(len, column)) for column in zip(columns, *cells, strict=True)]
    lines = [[*columns], ["-" * width for width in widths], *cells]
    return "\n".join(f"| {' | '.join(map(str.ljust, x, widths))} |" for x in lines)


def faults(row: dict) -> list[str]:
    """List the limits that a row misses; NaN misses all."""
    limits = dict.fromkeys(("exact_error", "loop_error", "rival_error"), ROUNDING)
    limits |= {"background_error": ROUNDING}
    limits |= {"compressed_error": 0.05, "resume_error": 0}
    if "shards" in row:  # PowerSGD learns more slowly at first, but it must learn
        row = row | {"last_loss": row["losses"][-1]}
        limits |= {"compressed_error": math.inf, "last_loss": row["losses"][0] / 2}
        limits |= {"state_share": 1.05 / row["shards"], "lost_feedback": 0}
    if "plain_bytes" in row:
        is_local = "loop_error" in row
        limits |= {"bytes": (0.51 if is_local else 0.3) * row["plain_bytes"]}
        limits |= {"bytes_outside_exchanges": 0.01 * row["plain_bytes"]}
    return [
        f"{row['name']}: {key} must be at most {limit:.6g}; got {row[key]:.6g}."
        for key, limit in limits.items()
        if row.get(key) is not None and not row[key] <= limit
    ] + [f"{row['name']} warned: {text}" for text in row["warnings"]]
