"""Test `what-if`'s costs in loss: predict each paper from the others, and draw them.

    python -m benchmarks.published_losses

It prints the table of experiments/findings/published_losses.md, and writes its figure.
"""

from pathlib import Path

import numpy as np

from bagua_jax.experiments import studies
from bagua_jax.experiments._advice import losses
from bagua_jax.experiments._reports.drawing.figures import drawing

FIGURE = Path(__file__).parents[1] / "experiments" / "figures" / "published_losses.png"
# From experiments/findings/side_by_side.md: 30,720 parameters, 8 workers, 30 steps.
OURS = {"diloco": 1.1, "streaming_diloco": 4.1}
ROWS = [row for row in losses.published() if row.method in losses.LOCAL_STEPS]


def table() -> str:
    """Return the errors of each paper's rows, in points of percent, as Markdown."""
    lines = [
        "| paper left out | runs | mean error | mean absolute error | largest "
        "| inside the range | mean absolute error of our study alone |",
        "|---|--:|--:|--:|--:|--:|--:|",
    ]
    for paper in dict.fromkeys(row.paper for row in ROWS):
        own = [row for row in ROWS if row.paper == paper]
        others = [row for row in ROWS if row.paper != paper]
        found = [
            losses.estimate(x.method, x.parameters, x.workers, x.local_steps, others)
            for x in own
        ]
        likely, low, high = np.array([cost[:3] for cost in found]).T
        true = np.array([row.cost for row in own])
        errors, ours = likely - true, [OURS[row.method] for row in own] - true
        cells = (
            f"{paper} ({own[0].address})",
            len(own),
            f"{errors.mean():+.1f}",
            f"{np.abs(errors).mean():.1f}",
            f"{errors[np.abs(errors).argmax()]:+.1f}",
            np.sum((low <= true) & (true <= high)),
            f"{np.abs(ours).mean():.1f}",
        )
        lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines)


def draw(path: Path) -> None:
    """Plot the runs with 30 local steps against size and workers, and the estimates."""
    rows = [row for row in ROWS if row.local_steps == 30]
    colors = {n: f"C{k}" for k, n in enumerate(sorted({row.workers for row in rows}))}
    marks = dict(zip(dict.fromkeys(row.paper for row in rows), "osD", strict=True))
    titles = "DiLoCo", "Streaming DiLoCo with 4 bits"
    with drawing() as plt:
        figure, panels = plt.subplots(1, 2, figsize=(10, 4.4), sharex=True, sharey=True)
        for panel, method, title in zip(panels, OURS, titles, strict=True):
            own = [row for row in rows if row.method == method]
            for row in own:
                look = {"color": colors[row.workers], "markersize": 5}
                look |= {"markerfacecolor": "white"} if row.is_from_plot else {}
                panel.semilogx(row.parameters, row.cost, marks[row.paper], **look)
            for n in sorted({row.workers for row in own}):
                known = [row.parameters for row in own if row.workers == n]
                sizes = np.geomspace(min(known), max(known), 80)
                costs = [losses.estimate(method, size, n, 30)[:3] for size in sizes]
                likely, low, high = np.array(costs).T
                panel.plot(sizes, likely, color=colors[n], linewidth=1)
                panel.fill_between(sizes, low, high, color=colors[n], alpha=0.15, lw=0)
                at = {"xy": (sizes[0] / 1.4, likely[0]), "ha": "right", "va": "center"}
                panel.annotate(f"{n:g} workers", color=colors[n], **at)
            panel.plot(30_720, OURS[method], "*", color=colors[8], markersize=11)
            text = "our study: 8 workers, the first\nquarter in lockstep"
            panel.annotate(text, (2e4, OURS[method] + 0.3), fontsize=8)
            panel.set(title=title, xlabel="parameters")
        panels[0].set_ylabel("% of loss above data-parallel AdamW")
        for paper, mark in marks.items():
            panels[0].plot([], [], mark, color="gray", label=paper)
        panels[0].plot([], [], "D", color="gray", mfc="white", label="read from a plot")
        panels[0].plot([], [], color="gray", linewidth=1, label="estimate of what-if")
        figure.legend(loc="outside lower center", ncols=5)
        figure.suptitle(
            "With 30 local steps, the cost grows with workers and falls with size"
        )
        studies.write(figure, path)


if __name__ == "__main__":
    print(table())
    draw(FIGURE)
    print(f"\nwritten: {FIGURE}")
