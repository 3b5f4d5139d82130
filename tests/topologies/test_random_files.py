"""Every file format gives back random graphs of 2 to 12 workers."""

import networkx
import numpy as np
import pytest

from bagua_jax import topologies

pytestmark = pytest.mark.quick


def graphs():
    """Yield adjacency matrices of connected graphs, from trees to complete graphs."""
    rng = np.random.default_rng(0)
    for n in range(2, 13):
        for density in (0, 0.4, 1):
            lower = np.tril(rng.random((n, n)) < density, -1)
            lower[np.arange(1, n), rng.integers(np.arange(1, n))] = True
            yield (lower | lower.T).astype(int)


def metropolis(adjacency):
    degrees = adjacency.sum(1)
    weights = adjacency / (1 + np.maximum.outer(degrees, degrees))
    return weights + np.diag(1 - weights.sum(1))


def edges(adjacency):
    return np.argwhere(np.triu(adjacency)).tolist()


def weighted_edges(adjacency):
    return [[i, j, metropolis(adjacency)[i, j]] for i, j in edges(adjacency)]


def with_names(matrix):
    rows = [[f"host{i}", *row] for i, row in enumerate(matrix)]
    return [["name", *(row[0] for row in rows)], *rows]


TABLES = {
    "adjacency": lambda a: a,
    "named adjacency": with_names,
    "mixing": metropolis,
    "named mixing": lambda a: with_names(metropolis(a)),
    "edges": edges,
    "edges with a header": lambda a: [["Source", "Target"], *edges(a)],
    "named edges": lambda a: [[f"host{i}", f"host{j}"] for i, j in edges(a)],
    "weighted edges": weighted_edges,
}


def assert_loads_as(path, adjacency):
    found = topologies.load(path).mixing_matrix()
    np.testing.assert_allclose(found, metropolis(adjacency), atol=1e-12)


@pytest.mark.release
@pytest.mark.parametrize("separator", ",;\t ")
@pytest.mark.parametrize("kind", TABLES)
def test_a_table_gives_its_graph(kind, separator, tmp_path):
    path = tmp_path / "graph.txt"
    for adjacency in graphs():
        rows = TABLES[kind](adjacency)
        path.write_text("\n".join(separator.join(map(str, row)) for row in rows))
        assert_loads_as(path, adjacency)


@pytest.mark.parametrize("kind", ["graphml", "gexf", "gml", "pajek"])
def test_a_file_of_networkx_gives_its_graph(kind, tmp_path):
    path = tmp_path / f"graph.{'net' if kind == 'pajek' else kind}"
    for adjacency in graphs():
        getattr(networkx, f"write_{kind}")(networkx.Graph(edges(adjacency)), path)
        assert_loads_as(path, adjacency)
