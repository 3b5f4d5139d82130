"""Topologies from files: matrices, lists of edges, and graph formats."""

from pathlib import Path

import numpy as np

from bagua_jax._internal.text import tabular
from bagua_jax._internal.warning import warn
from bagua_jax.topologies.base import TOLERANCE, Topology
from bagua_jax.topologies.matrix import from_matrix
from bagua_jax.topologies.metropolis import from_edges, from_networkx

__all__ = ["load"]

_NETWORKX_READERS = {  # suffix: function of networkx
    ".graphml": "read_graphml",
    ".gexf": "read_gexf",
    ".gml": "read_gml",
    ".net": "read_pajek",
}
_ENDPOINT_HEADERS = (  # names of an edge's ends, in the header of a list
    ("source", "target"),
    ("from", "to"),
    ("src", "dst"),
    ("node1", "node2"),
    ("u", "v"),
)


def load(path: str | Path) -> Topology:
    r"""Read a topology from a file.

    The following formats are recognized. Tables may come from any spreadsheet, with or
    without the names of the workers:

    - an adjacency matrix of zeros and ones: Metropolis-Hastings weights, as in
      :func:`from_edges`;
    - a mixing matrix, whose rows and columns sum to 1: :func:`from_matrix`;
    - a list of edges, one per line: two workers, and optionally the weight of the edge.
      If a header names ``source``, ``target`` and ``weight``, the columns may be in any
      order;
    - GraphML, GEXF, GML or Pajek, if networkx is installed: :func:`from_networkx`.

    Worker i is the i-th name in sorted order, where 10 comes after 9; in a matrix it is
    the i-th row.

    Args:
        path: path of the file.

    Raises:
        ValueError: if the file has another format (the error names line and value), or
            the graph is directed or not connected.
        ImportError: for a graph file, if networkx is not installed.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "edges.txt"
        >>> _ = path.write_text("0 1\n1 2\n")
        >>> load(path).mixing_matrix()[0].round(3).tolist()
        [0.667, 0.333, 0.0]
    """
    path = Path(path)
    if not path.is_file():
        raise ValueError(f"topologies.load: path must be an existing file; got {path}.")
    if reader := _NETWORKX_READERS.get(path.suffix.lower()):
        try:
            import networkx
        except ImportError:
            raise ImportError(
                f"topologies.load needs networkx to read {path.name}, and it is not "
                "installed: pip install networkx."
            ) from None
        try:
            graph = getattr(networkx, reader)(path)
        except Exception as error:
            raise ValueError(f"{path}: networkx cannot read it: {error}") from None
        return from_networkx(graph)._replace(name=path.stem)
    rows = tabular.read_rows(tabular.read_text(path), path)
    made = (
        _parse_matrix(rows, path)
        if _is_matrix(rows.cells)
        else _parse_edges(rows, path)
    )
    return made._replace(name=path.stem)


def _is_matrix(cells: list[list[str]]) -> bool:
    """Distinguish a matrix from a list of edges, which has a header or few columns."""
    if _header_columns(cells[0]):
        return False
    if len(cells[0]) > 3:
        return True
    if not _is_numeric(cells) and tabular.has_names(cells):
        return True
    if len(cells) != len(cells[0]) or not _is_numeric(cells):
        return False
    values = np.array(cells, float)
    is_adjacency = np.isin(values, (0, 1)).all() and not np.diag(values).any()
    return bool(is_adjacency or np.allclose(values.sum(1), 1))


def _header_columns(row: list[str]) -> list[int]:
    """Find the columns of both ends and of the weight; empty if there is no header."""
    names = [cell.casefold() for cell in row]
    for ends in _ENDPOINT_HEADERS:
        if {*ends} <= {*names}:
            return [names.index(x) for x in (*ends, "weight") if x in names]
    return []


def _is_numeric(cells: list[list[str]]) -> bool:
    try:
        return not np.isnan(np.array(cells, float)).any()
    except ValueError:
        return False


def _parse_matrix(rows: tabular.Rows, path: Path) -> Topology:
    table = tabular.as_matrix(rows, path)
    values, kind = tabular.numbers(table.cells, table.name(path))
    if kind:
        raise ValueError(
            f"{path}: the matrix holds {kind}s, not edges or weights. Use "
            "`bagua_jax.network.load` to read it as a network."
        )
    n = len(values)
    values = np.nan_to_num(values)
    if np.allclose([values.sum(0), values.sum(1)], 1, rtol=0, atol=TOLERANCE * n):
        if not np.isin(values, (0, 1)).all():
            return from_matrix(values, name=str(path))
    if not np.isin(values, (0, 1)).all():
        i, j = np.argwhere(~np.isin(values, (0, 1)))[0].tolist()
        raise ValueError(
            f"{table.name(path)(i, j)}: {table.cells[i][j]!r} is neither 0 nor 1, and "
            "the rows and columns do not all sum to 1, as those of a mixing matrix do."
        )
    values, note = tabular.mirrored(values)
    if note:
        warn(
            f"{path}: {note}; the missing values are taken from the opposite direction."
        )
    if not np.array_equal(values, values.T):
        i, j = np.argwhere(values != values.T)[0]
        raise ValueError(
            f"{path}: the graph must be undirected, and only one of {table.names[i]!r} "
            f"and {table.names[j]!r} has an edge to the other. Directed graphs need "
            "weights: from_matrix(w, stochastic='column')."
        )
    return from_edges(n, np.argwhere(np.triu(values, 1)), name=str(path))


def _parse_edges(rows: tabular.Rows, path: Path) -> Topology:
    cells, lines = rows.cells, rows.lines
    columns = _header_columns(cells[0])
    has_numbers_below = len(cells) > 1 and _is_numeric(cells[1:])
    if columns or (has_numbers_below and not _is_numeric(cells[:1])):
        cells, lines = cells[1:], lines[1:]
    if columns:
        cells = [[row[column] for column in columns] for row in cells]
    if not cells:
        raise ValueError(f"{path}: has no edges.")
    width = len(cells[0])
    for row, line in zip(cells, lines, strict=True):
        if width < 2 or not all(row):
            what = "two ends and a weight" if width == 3 else "two ends"
            raise ValueError(
                f"{path}, line {line}: an edge must have {what}; got {row}."
            )
    names = sorted({end for row in cells for end in row[:2]}, key=tabular.natural)
    number = {name: i for i, name in enumerate(names)}
    edges = np.array([[number[end] for end in row[:2]] for row in cells], float)
    if width == 3:
        weights, _ = tabular.numbers(
            [row[2:] for row in cells],
            lambda i, j: f"{path}, line {lines[i]}: weight",
        )
        edges = np.hstack([edges, weights])
    return from_edges(len(names), edges, name=str(path))
