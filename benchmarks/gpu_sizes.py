"""The stored rows and the tables of ``python -m benchmarks.gpu_traffic --real``."""

import itertools
import json
import re
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path

from bagua_jax._internal.text.columns import columns

RESULT = Path(__file__).parent / "results" / "gpu_sizes.json"
PLAIN = "pmean"
ROWS = (
    PLAIN,
    "gradient_allreduce",
    "bytegrad(block=None)",
    "bytegrad",
    "qadam(learning_rate=0.001, compressor=minmax_uint8)",
    "decentralized",
    "low_precision_decentralized",
    "async_model_average",
    "compressed_mean(compressor=blockwise(8, keep_zero=false))",
    "compressed_mean(compressor=topk(0.01))",
    "compressed_mean(compressor=topk(0.01), plan=scatter_reduce)",
    "powersgd",
    "one_bit_adam",
    "diloco",
    "demo",
    "choco_sgd",
)
MODELS = {"gpt2": "GPT-2", "llama8b": "Llama-8B"}
WORKERS = (8, 64, 512)
COLUMNS = {
    "compile_s": "compile seconds",
    "kernels": "kernels",
    "bytes": "traffic",
    "temporary": "temporary memory",
}

Results = dict[tuple[str, str, int], dict[str, float]]  # by row, model and workers


def stored() -> Results:
    """Read the rows that were measured so far."""
    rows = json.loads(RESULT.read_text("utf-8")) if RESULT.exists() else []
    return {(row, model, workers): size for row, model, workers, size in rows}


def store(results: Results, page: Path) -> None:
    """Write the rows that the page shows, and its tables."""
    cases = itertools.product(ROWS, MODELS, WORKERS)
    lines = [json.dumps([*case, results[case]]) for case in cases if case in results]
    RESULT.write_text("[\n" + ",\n".join(lines) + "\n]\n", "utf-8")
    page.write_text(with_tables(page.read_text("utf-8"), results), "utf-8")


def cells(
    results: Results, rows: Sequence[str], model: str, workers: Sequence[int]
) -> list[list[str]]:
    """Make a model's table; a cell has a number for each number of workers."""

    def cell(row, key):
        sizes = [results.get((row, model, n)) for n in workers]
        if key == "compile_s" and any(sizes):  # too noisy to compare between workers
            return f"{statistics.median(x[key] for x in sizes if x):.0f}"
        digits = int(key == "temporary")
        return " / ".join(f"{x[key]:,.{digits}f}" if x else "-" for x in sizes)

    title = f"{MODELS.get(model, model)}, {' / '.join(map(str, workers))} workers"
    body = [[row, *(cell(row, key) for key in COLUMNS)] for row in rows]
    return [[title, *COLUMNS.values()], *body]


def with_tables(page: str, results: Results) -> str:
    """Replace the table of each model in the text of the page."""
    for model, name in MODELS.items():
        head, *body = cells(results, ROWS, model, WORKERS)
        body = [[f"`{row}`", *rest] for row, *rest in body]
        rows = [head, ["---", *["---:"] * len(COLUMNS)], *body]
        table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
        page = re.sub(rf"\| {name}, .*\n(\|.*\n)*", table, page)
    return page


def run(
    measure: Callable[[str, str, int], dict[str, float]],
    named: Sequence[str],
    model: str | None,
    workers: int | None,
    page: Path,
) -> None:
    """Measure the named rows, or those that are not stored yet; print their tables."""
    rows = [*dict.fromkeys([PLAIN, *(named or ROWS)])]
    models = [model] if model else [*MODELS]
    counts = [workers] if workers else WORKERS
    results = stored()
    cases = itertools.product(rows, models, counts)
    cases = [case for case in cases if case[0] in named or case not in results]
    for number, case in enumerate(cases, 1):
        print(f"{number}/{len(cases)}", *case, "...", end=" ", flush=True)
        try:
            results[case] = measure(*case)
            print(f"{results[case]['compile_s']} s", flush=True)
        except TimeoutError as error:
            results.pop(case, None)
            print(f"{error}; raise --limit", flush=True)
        store(results, page)
    for name in models:
        print(f"\n{columns(cells(results, rows, name, counts), '<>>>>')}")
    print("Traffic and memory are bytes per parameter; compiled for H100s, not run.")
