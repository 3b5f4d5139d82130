"""Test loading networks and topologies from tables in many real-world formats."""

import json

import networkx as nx
import numpy as np
import pytest

from bagua_jax import network, topologies
from bagua_jax._internal.text import tabular
from bagua_jax.network import Network

pytestmark = [pytest.mark.quick, pytest.mark.fast]

CLEAN = """Latency (ms),Zürich,München,São Paulo
Zürich,,4.5,98.25
München,4.5,,101.75
São Paulo,98.25,101.75,
"""
MS = np.array([[0, 4.5, 98.25], [4.5, 0, 101.75], [98.25, 101.75, 0]])


def rows(text):
    return [line.split(",") for line in text.splitlines()]


def join(cells, separator=","):
    return "\n".join(separator.join(row) for row in cells) + "\n"


def excel(text):
    """Convert to the German spreadsheet format: semicolons and decimal commas."""
    return text.replace(",", ";").replace(".", ",")


def markdown(text, line):
    header, *rest = rows(text)
    table = [header, [":---:"] * len(header), *rest]
    return "".join(line.format(" | ".join(row)) + "\n" for row in table)


VARIANTS = {
    "as it is": CLEAN,
    "semicolons, decimal commas": excel(CLEAN),
    "a line for Excel": "sep=;\n" + excel(CLEAN),
    "tabs": CLEAN.replace(",", "\t"),
    "quotes": join([[f'"{cell}"' for cell in row] for row in rows(CLEAN)]),
    "Windows": CLEAN.replace("\n", "\r\n"),
    "UTF-8 with a mark": CLEAN.encode("utf-8-sig"),
    "an old Mac": CLEAN.replace("\n", "\r"),
    "accents in parts": CLEAN.replace("ü", "u\u0308", 1),
    "a title": "Between our sites\n\n" + CLEAN,
    "empty rows and columns": "".join(f"{x},,\n,,,,\n" for x in CLEAN.splitlines()),
    "a source": CLEAN + "\nSource: our own pings in March,,,\n",
    "comments": "# measured at night\n" + CLEAN,
    "columns in another order": join([[r[0], r[2], r[3], r[1]] for r in rows(CLEAN)]),
    "units in cells": join(
        [[c + " ms" if c[:1].isdigit() else c for c in r] for r in rows(CLEAN)]
    ).replace("(ms)", ""),
    "other units": CLEAN.replace("98.25", "0.09825 s").replace("4.5", "4500 us"),
    "a row of units": CLEAN.replace(" (ms)", "").replace("\n", "\n,ms,ms,ms\n", 1),
    "Markdown": markdown(CLEAN, "| {} |"),
    "Markdown without outer bars": markdown(CLEAN, "{}"),
    "Markdown in bold, below a heading": "# Sites\n\n"
    + markdown(CLEAN.replace("4.5", "**4.5**"), "|{}|"),
    "dashes": CLEAN.replace(",,", ",-,"),
}


def load(tmp_path, content, name="lab.csv", **options):
    path = tmp_path / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return network.load(path, **({"bandwidth": "1 Gbit/s"} | options))


@pytest.mark.parametrize("name", VARIANTS)
def test_format_variants_of_a_latency_table_load_as_the_same_network(name, tmp_path):
    net = load(tmp_path, VARIANTS[name])
    np.testing.assert_allclose(net.latency, MS / 1e3, rtol=1e-15)
    assert net.nodes.tolist() == [0, 1, 2]
    assert net.bandwidth[0, 1] == network.GBIT * 1448 / 1538


@pytest.mark.parametrize("name", [x for x in VARIANTS if "Markdown" in x])
def test_a_table_in_markdown_is_known_by_its_content(name, tmp_path):
    net = load(tmp_path, VARIANTS[name], "lab.md")
    np.testing.assert_allclose(net.latency, MS / 1e3, rtol=1e-15)


HALVES = {
    "lower": ",a,b,c\na,,,\nb,3 ms,,\nc,4 ms,5 ms,\n",
    "upper": ",a,b,c\na,,3 ms,4 ms\nb,,,5 ms\nc,,,\n",
    "lower, without empty row and column": ",a,b\nb,3 ms,\nc,4 ms,5 ms\n",
    "upper, without them": ",b,c\na,3 ms,4 ms\nb,,5 ms\n",
    "zeros": ",a,b,c\na,0,0,0\nb,3 ms,0,0\nc,4 ms,5 ms,0\n",
}


@pytest.mark.parametrize("name", HALVES)
def test_a_triangular_table_is_mirrored(name, tmp_path):
    net = load(tmp_path, HALVES[name])
    assert "er half is filled; mirrored" in str(net)
    found = net.latency
    assert sorted(found[np.triu_indices(3, 1)].tolist()) == [0.003, 0.004, 0.005]
    np.testing.assert_array_equal(found, found.T)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (
            CLEAN.replace("98.25", "n/a", 1),
            ["line 2", "'Zürich'", "'São Paulo'", "'n/a'"],
        ),
        (CLEAN.replace("4.5", "3 Gbit/s", 1), ["line 2", "98.25"]),
        (
            CLEAN.replace("4.5", "4.5 parsecs", 1),
            ["'München'", "'4.5 parsecs'", "unit"],
        ),
        (CLEAN.replace("\nMün", "\nMun"), ["same names", "'Munchen'"]),
        (CLEAN.replace("São Paulo,", "Zürich,", 1), ["'Zürich' occurs twice"]),
        (CLEAN.replace("4.5", "", 2), ["is empty, and so is the opposite"]),
        (excel(CLEAN).replace("4,5", "4.5", 1), ["decimal", "'4.5'"]),
        ("a;b\n0;1,234\n1,234;0\n", ["'1,234'", "write it without one"]),
        ("a,b\n0,0.25\n0.25,0\n", ["no unit"]),
        ("0,1,1\n1,0,1\n1,1,0\n", ["adjacency matrix", "topologies.load"]),
        ("1,2,3\n4,5,6\n", ["2 rows and 3 columns"]),
        ("", ["must have a table"]),
        (b"PK\x03\x04\0\0", ["CSV UTF-8"]),
    ],
)
def test_the_error_for_an_invalid_table_names_the_file_and_the_cause(
    text, words, tmp_path
):
    with pytest.raises(ValueError, match=r"lab\.csv") as refused:
        load(tmp_path, text)
    for word in words:
        assert word in str(refused.value)
    assert len(str(refused.value)) < 600


def test_a_table_without_a_unit_a_bandwidth_or_a_latency_is_refused(tmp_path):
    for text in "a,b\n0,940\n940,0\n", "from,to,speed\na,b,940\nb,c,9\na,c,94\n":
        with pytest.raises(ValueError, match="no unit"):
            load(tmp_path, text)
    rows = "latency: 5 ms\nbandwidth: [[0, 940{0}], [940{0}, 0]]\n".format
    with pytest.raises(ValueError, match="line 2: bandwidth has no unit"):
        load(tmp_path, rows(""), "lab.yaml", bandwidth=None)
    net = load(tmp_path, rows(" MB/s"), "lab.yaml", bandwidth=None)
    assert net.bandwidth[0, 1] == 940e6
    with pytest.raises(ValueError, match="states no bandwidth. Write `bandwidth: "):
        load(tmp_path, CLEAN, bandwidth=None)
    rates = "Gbit/s,a,b\na,,8\nb,8,\n"
    with pytest.raises(ValueError, match="states no latency. Write `latency: "):
        load(tmp_path, rates, bandwidth=None)
    net = load(tmp_path, rates, bandwidth=None, latency="5 ms")
    assert net.latency[0, 1] == 0.005 and net.bandwidth[0, 1] == 1e9


def test_round_trips_are_halved(tmp_path):
    assert "lab.csv (read as one way)" in str(load(tmp_path, CLEAN))
    for text, options in ((CLEAN, {"round_trip": True}), ("Ping times\n" + CLEAN, {})):
        found = load(tmp_path, text, **options).latency
        np.testing.assert_allclose(found, MS / 2e3, rtol=1e-15)


def test_workers_are_assigned_to_the_sites_of_a_table(tmp_path):
    (tmp_path / "ms.csv").write_text(CLEAN)
    rates = "MB/s,München,Zürich,São Paulo\nMünchen,,9,7\nZürich,9,,8\nSão Paulo,7,8,\n"
    (tmp_path / "rates.csv").write_text(rates)
    fields = "latency: ms.csv\nbandwidth: rates.csv\n"
    net = load(tmp_path, fields, "lab.yaml", bandwidth=None)
    np.testing.assert_array_equal(net.bandwidth[0, 1:], [9e6, 8e6])
    near = load(tmp_path, fields, "lab.yaml", bandwidth=None, per_node=2, workers=6)
    assert near.nodes.tolist() == [0, 0, 1, 1, 2, 2]
    assert near.latency[0, 1] < 1e-5 and near.latency[1, 4] == 0.09825
    fields += "nodes: [São Paulo, Zürich, São Paulo]\n"
    some = load(tmp_path, fields, "lab.yaml", bandwidth=None)
    assert some.nodes.tolist() == [1, 0, 1] and some.latency[0, 1] == 0.09825
    with pytest.raises(
        ValueError, match=r"workers must be 3; got 8\. To choose the places"
    ):
        load(tmp_path, CLEAN, workers=8)


# --- output of measurement tools ---


def test_iperf3_output_loads_as_a_network_and_a_failed_run_is_refused(tmp_path):
    end = {
        "streams": [{"sender": {"min_rtt": 250, "mean_rtt": 900}}],
        "sum_received": {"bits_per_second": 8e9},
    }
    text = json.dumps({"start": {}, "intervals": [], "end": end})
    net = load(tmp_path, text, "iperf.json", workers=4, bandwidth=None)
    assert (net.latency[0, 1], net.bandwidth[0, 1], net.num_nodes) == (125e-6, 1e9, 4)
    broken = json.dumps({"start": {}, "intervals": [], "end": {}, "error": "no route"})
    with pytest.raises(ValueError, match="iperf3 ended with an error: no route"):
        load(tmp_path, broken, "iperf.json", workers=4)


# For each nccl-tests benchmark: the name of the collective, the ratio of bus bandwidth
# to size / time for n ranks, and the number of parts that the printed size consists of.
KINDS = {
    "all_reduce": ("all-reduce", lambda n: 2 * (n - 1) / n, 1),
    "all_gather": ("all-gather", lambda n: (n - 1) / n, 4),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("named", [True, False])
def test_nccl_tests_output_gives_the_latency_and_bandwidth_of_the_network(
    kind, named, tmp_path
):
    """Loading a network's predicted times in nccl-tests format recovers the network."""
    name, ratio, parts = KINDS[kind]
    link = network.Link(5e-6, 100e9)
    truth = Network.from_levels(1, 4, inside=link, between=link)
    lines = [f"# Collective test starting: {kind}_perf"] * named
    lines += [
        f"#  Rank  {i} Group  0 Pid  1 on node1 device  {i} [0x07] H100"
        for i in range(4)
    ]
    half = "    time   algbw   busbw #wrong"
    lines += ["#       size         count      type   redop    root " + 2 * half]
    lines += ["#        (B)    (elements)                               (us)  (GB/s)"]
    sizes = [2**k for k in range(10, 31, 4)]
    for size in sizes:
        predict = {"all-reduce": network.all_reduce, "all-gather": network.all_gather}
        seconds = predict[name](truth, size / parts).seconds
        rate = size / seconds / 1e9
        times = f" {seconds * 1e6:.4f} {rate:.2f} {rate * ratio(4):.2f}  0"
        lines.append(f"  {size}  {size // 4}  float  sum  -1 {2 * times}")
    text = "\n".join([*lines, "# Avg bus bandwidth    : 70.742", ""])
    net = load(tmp_path, text, "nccl.txt", bandwidth=None)
    assert (net.num_devices, net.num_nodes) == (4, 1)
    assert net.latency[0, 1] == pytest.approx(5e-6, rel=0.01)
    assert net.bandwidth[0, 1] == pytest.approx(100e9, rel=0.01)
    (tmp_path / "lab.yaml").write_text(
        "inside: nccl.txt\nbetween: {latency: 1 ms, bandwidth: 8 GB/s}\nper_node: 4\n"
    )
    both = network.load(tmp_path / "lab.yaml", 8)
    assert (both.num_nodes, both.bandwidth[0, 7]) == (2, 8e9)
    assert both.latency[0, 1] == net.latency[0, 1]


# --- topologies ---

RING = nx.cycle_graph(12)
EDGES = "".join(f"{a},{b}\n" for a, b in RING.edges)
TABLE = "\n".join(",".join(map(str, row)) for row in nx.to_numpy_array(RING, dtype=int))
GRAPHS = {
    "edges": EDGES,
    "with blanks": EDGES.replace(",", " "),
    "a header, weights of 1": "source,target,weight\n" + EDGES.replace("\n", ",1\n"),
    "other columns": "id,to,from\n" + "".join(f"e,{x}\n" for x in EDGES.split()),
    "an adjacency matrix": TABLE,
    "half of it": "\n".join(
        ",".join(map(str, row)) for row in np.tril(nx.to_numpy_array(RING, dtype=int))
    ),
    "with names": ",".join(["", *(f"n{i}" for i in range(12))])
    + "".join(f"\nn{i},{row}" for i, row in enumerate(TABLE.splitlines())),
    "a mixing matrix": "\n".join(
        " ".join(map(repr, row)) for row in topologies.ring(12).mixing_matrix().tolist()
    ),
}


@pytest.mark.parametrize("name", GRAPHS)
@pytest.mark.filterwarnings("ignore:.*half is filled")
def test_a_ring_loaded_from_csv_has_the_ring_mixing_matrix(name, tmp_path):
    (tmp_path / "graph.csv").write_text(GRAPHS[name])
    found = topologies.load(tmp_path / "graph.csv")
    right = topologies.ring(12).mixing_matrix()
    np.testing.assert_allclose(found.mixing_matrix(), right, atol=1e-15)


def test_a_ring_loaded_from_graphml_matches_from_networkx(tmp_path):
    nx.write_graphml(RING, tmp_path / "ring.graphml")
    right = topologies.from_networkx(RING).mixing_matrix()
    graph = nx.read_graphml(tmp_path / "ring.graphml")
    for found in (topologies.load(tmp_path / "ring.graphml"), graph):
        made = topologies.from_networkx(found) if found is graph else found
        np.testing.assert_array_equal(made.mixing_matrix(), right)


def test_from_edges_accepts_float_arrays_and_refuses_malformed_edges():
    edges = np.array([[0.0, 1.0], [1.0, 2.0]])
    right = topologies.from_edges(3, [(0, 1), (1, 2)])
    assert topologies.from_edges(3, edges) == right
    weighted = topologies.from_edges(3, np.array([[0, 1, 0.25], [1, 2, 0.5]]))
    w = [[0.75, 0.25, 0], [0.25, 0.25, 0.5], [0, 0.5, 0.5]]
    np.testing.assert_allclose(weighted.mixing_matrix(), w)
    for wrong, words in (
        ([("0", "1"), ("1", "2")], r"first is \('0', '1'\)\. For text use .*int\(a\)"),
        ([(0, 1), (1, 2, 0.5)], "pairs of worker numbers"),
        ([(0, 0.5), (1, 2)], r"must join workers 0\.\.2, got \(0\.0, 0\.5\)"),
        ([(0, 1, 0.75), (1, 2, 0.5)], "those of worker 1 sum to 1.25"),
        ([(0, 1, 0.2), (1, 0, 0.5), (1, 2, 0.1)], "must have one weight"),
    ):
        with pytest.raises(ValueError, match=f"from_edges: .*{words}"):
            topologies.from_edges(3, wrong)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("0,1,0\n0,0,1\n1,0,0\n", "must be undirected, and only one of '0' and '1'"),
        (CLEAN.replace(" (ms)", "").replace("4.5", "4.5 ms"), "98.25"),
        ("source,target\na,b\nb,\n", "line 3: an edge must have two ends"),
        ("source,target\n", "has no edges"),
        ("0,1,0.5\n1,2,x\n", "line 2: weight: 'x' is not a number"),
        ("0,2,1,1\n2,0,1,1\n1,1,0,1\n1,1,1,0\n", "'2' is neither 0 nor 1"),
    ],
)
def test_invalid_topology_files_are_refused(text, words, tmp_path):
    (tmp_path / "graph.csv").write_text(text)
    with pytest.raises(ValueError, match=r"graph\.csv") as refused:
        topologies.load(tmp_path / "graph.csv")
    assert words in str(refused.value)


def test_tables_beyond_the_size_limits_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(tabular, "MAX_SIDE", 2)
    with pytest.raises(ValueError, match="at most 2 rows; got 3"):
        load(tmp_path, CLEAN)
    monkeypatch.setattr(tabular, "MAX_BYTES", 10)
    with pytest.raises(ValueError, match="more than 10 bytes"):
        load(tmp_path, CLEAN)
