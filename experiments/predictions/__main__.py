"""``python -m experiments.predictions``: check and write all rows."""

import argparse
import json
import re
import sys
from collections.abc import Sequence
from pathlib import Path

import jax
import numpy as np

from bagua_jax.experiments._reports.quality import digits
from experiments.predictions import ROWS, SIGMAS, Verdict, check

__all__ = ["main", "report"]

_COMMAND = "python -m experiments.predictions"
_COLUMNS = ("row", "claim", "predicted", "measured", "off", "s", "agrees")


def _format_number(x: float) -> str:
    return f"{x:.6g}"


def _with_error(x: float, error: float) -> str:
    return digits.written(x, error) if digits.is_known(x, error) else _format_number(x)


def _verdict_cells(verdict: Verdict) -> list[str]:
    """Return the cells of a verdict; if it has several numbers, use the worst one."""
    seconds = f"{verdict.seconds:.1f}"
    row, mark = verdict.row, "yes" if verdict.agrees else "**no**"
    if row.rule.kind == "sides":
        below, above = verdict.measured
        margin = np.abs(verdict.measured - 1).min()
        error = verdict.error.max()
        sides = f"{_format_number(below)} below, {_format_number(above)} above"
        how = f"{_with_error(margin, error)} from 1"
        return [
            row.name,
            row.claim,
            _format_number(float(verdict.predicted)),
            sides,
            how,
            seconds,
            mark,
        ]
    k = verdict.worst
    predicted = np.broadcast_to(verdict.predicted, verdict.measured.shape).ravel()[k]
    measured, error = verdict.measured.ravel()[k], verdict.error.ravel()[k]
    off = measured - predicted
    sign = "≤ " if row.rule.kind == "at most" else ""
    how = f"{off:+.1e} of {verdict.tolerance.ravel()[k]:.1e}"
    return [
        row.name,
        row.claim,
        sign + _format_number(predicted),
        _with_error(measured, error),
        how,
        seconds,
        mark,
    ]


SECTIONS = {
    "A": "Compressors",
    "B": "Mixing",
    "C.1": "Exact values on quadratics",
    "C.2": "Counterexamples",
    "C.3": "Identities",
    "D": "Virtual time",
}


def report(verdicts: Sequence[Verdict], effort: int) -> str:
    """Return the table as Markdown.

    Args:
        verdicts: results of :func:`check`.
        effort: the value of ``effort`` that was passed to :func:`check`.
    """
    agree = sum(v.agrees for v in verdicts)
    lines = [
        "# Predictions and measurements",
        "",
        f"*Written by `{_COMMAND} --out FILE`.*",
        "",
        f"{agree} of {len(verdicts)} rows agree (effort {effort}; jax "
        f"{jax.__version__}, {jax.default_backend()}; "
        f"{sum(v.seconds for v in verdicts):.0f} s of CPU time).",
        "",
        "`bagua_jax.theory` computes the predictions. The measurements are of this",
        "package's algorithms with simulated workers; ± is the standard error over",
        f"replicas. The tolerance is {SIGMAS:g} standard errors plus float32 rounding.",
        "If a row has several numbers, the one with the largest error is shown. *s* is",
        "CPU time; the first of several rows that share a program shows all of it.",
    ]
    for section, title in SECTIONS.items():
        chosen = [v for v in verdicts if v.row.section == section]
        if not chosen:
            continue
        lines += ["", f"## {section} {title}", ""]
        lines.append("| " + " | ".join(_COLUMNS) + " |")
        lines.append("|---|---|---|---|---|---|---|")
        for verdict in chosen:
            cells = [cell.replace("|", "\\|") for cell in _verdict_cells(verdict)]
            lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines) + "\n"


def _write_summary(
    sections: dict[str, list[list[str]]], effort: int, out: Path
) -> None:
    """Write a short page, and the cells of each section's rows to a JSON file."""
    file, every = out.with_suffix(".json"), sum(sections.values(), [])
    lines = [
        "# Predictions and measurements",
        "",
        f"*Written by `{_COMMAND} --summary --out FILE`.*",
        "",
        "Do the algorithms behave as `bagua_jax.theory` predicts? Each row compares a",
        "prediction with a simulation. They agree if they differ by at most",
        f"{SIGMAS:g} standard errors of independent runs, plus float32 rounding.",
        "",
        f"**{sum(row[-1] == 'yes' for row in every)} of {len(every)} rows agree** "
        f"(`--effort {effort}`; jax {jax.__version__}, {jax.default_backend()}).",
        "",
        "| subject | rows | agree |",
        "|---|---:|---:|",
        *(
            f"| {title} | {len(rows)} | {sum(row[-1] == 'yes' for row in rows)} |"
            for title, rows in sections.items()
        ),
        "",
        f"[{file.name}]({file.name}) has every row. In it, ± is the standard error,",
        "`off` is the error and its tolerance, and `s` is CPU time. A row with several",
        "numbers shows the one with the largest error. To print rows as a table, pass",
        "`--only REGEX` without `--summary`.",
    ]
    out.write_text("\n".join(lines) + "\n", encoding="utf-8")
    named = {
        title: [dict(zip(_COLUMNS, row, strict=True)) for row in rows]
        for title, rows in sections.items()
    }
    file.write_text(json.dumps(named, indent=1, ensure_ascii=False) + "\n", "utf-8")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command; return 1 if a row does not agree."""
    parser = argparse.ArgumentParser(prog=_COMMAND, description=__doc__)
    parser.add_argument("--out", type=Path, help="a Markdown file (default: print)")
    parser.add_argument("--only", default="", help="regular expression of row names")
    parser.add_argument(
        "--quick", action="store_true", help="only rows that tests check by default"
    )
    parser.add_argument(
        "--effort", type=int, default=1, help="multiplies the number of replicas"
    )
    parser.add_argument(
        "--summary",
        action="store_true",
        help="write only counts to --out, and the rows to a JSON file next to it",
    )
    given = parser.parse_args(arguments)
    if given.summary and (not given.out or given.out.suffix == ".json"):
        parser.error("--summary needs a Markdown file, such as --out predictions.md.")
    verdicts = []
    for row in ROWS.values():
        if re.search(given.only, row.name) and (row.quick or not given.quick):
            verdict = check(row, given.effort)
            verdicts.append(verdict)
            name, _, predicted, measured, how, seconds, agrees = _verdict_cells(verdict)
            line = f"{name}: {predicted} | {measured} | {how} | {seconds} s | {agrees}"
            print(line, file=sys.stderr, flush=True)
    if given.out:
        given.out.parent.mkdir(parents=True, exist_ok=True)
    if given.summary:
        sections = {
            title: [_verdict_cells(v) for v in verdicts if v.row.section == section]
            for section, title in SECTIONS.items()
        }
        _write_summary(sections, given.effort, given.out)
    elif given.out:
        given.out.write_text(report(verdicts, given.effort), encoding="utf-8")
    else:
        print(report(verdicts, given.effort))
    return 0 if all(v.agrees for v in verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
