"""Test network YAML files: exact round trips, and errors that say how to fix them."""

import subprocess
import sys

import numpy as np
import pytest
import yaml

from bagua_jax import network
from bagua_jax.network import GBIT, Network

pytestmark = [pytest.mark.quick, pytest.mark.fast]

LINK = "{latency_seconds: 5e-3, gbit_per_second: 1}"
MATRIX = (
    "nodes: {}\nlatency_seconds: [[0, 1, 1], [1, 0, 1], [1, 1, 0]]\n"
    "bytes_per_second: [[1, 1, 1], [1, 1, 1], [1, 1, 1]]\n"
)


def uneven() -> Network:
    rng = np.random.default_rng(0)
    latency, bandwidth = rng.uniform(1e-6, 1e-1, (2, 5, 5))
    bandwidth[0, 1] = np.inf
    return Network(latency, bandwidth * 1e9, np.array([0, 0, 1, 2, 2]), 3, "odd", "3 s")


@pytest.mark.parametrize(
    "net",
    [
        uneven(),
        network.preset("10gbit", 4, 2, ports=2),
        network.preset("wan", 3),
        network.preset("100gbit", 1, 8),
        network.preset("geo", 5, 2),
        network.preset("wan", 1),
    ],
    ids=lambda net: f"{net.name}-{net.num_devices}",
)
def test_a_network_is_read_as_it_was_written(net, tmp_path):
    network.save(net, tmp_path / "net.yaml")
    again = network.load(tmp_path / "net.yaml")
    for key in ("latency", "bandwidth", "nodes"):
        np.testing.assert_array_equal(getattr(again, key), getattr(net, key))
    for key in ("ports", "name", "origin"):
        assert getattr(again, key) == getattr(net, key)


def test_a_file_of_intra_and_inter_node_links_loads_for_a_given_worker_count(tmp_path):
    path = tmp_path / "lab.yaml"
    path.write_text(f"between: {LINK}\nper_node: 2")
    net = network.load(path, 6)
    assert (net.name, net.num_nodes, net.ports) == ("lab", 3, 1)
    assert net.latency[0, 2] == 5e-3
    assert net.bandwidth[0, 2] == GBIT * 1448 / 1538
    assert network.load(path, 6, per_node=1, ports=2).num_nodes == 6
    path.write_text("inside: {latency_seconds: 0, bytes_per_second: 7}")
    net = network.load(path, 6)
    assert net.num_nodes == 1 and net.bandwidth[0, 5] == 7


@pytest.mark.parametrize(
    ("text", "workers", "message"),
    [
        ("", 4, "must be a mapping of fields"),
        ("delay: 5e-3", 4, r"fields must be among .*; got \['delay'\]"),
        ("latency: 5 ms", 4, "must have at least one table"),
        ("ports: 2", 4, "must have the link `between` nodes"),
        ("between: {latency_seconds: 1}", 4, "one of bytes_per_second"),
        ("between: {latency: 1, gbit_per_second: 1}", 4, "with a unit, such as 5 ms"),
        ("between: {delay: 1, gbit_per_second: 1}", 4, "must be a mapping of lat"),
        ("name: lab\nports=2", 4, "line 2: not valid YAML.* with a colon and a space"),
        (
            "between: {latency: 5 GB/s, gbit_per_second: 1}",
            4,
            "such as 5 ms; got '5 GB",
        ),
        (f"name: lab\nbetween: {LINK}\nports: 1:30", 4, "line 3: ports .*'1:30'"),
        (
            f"name: lab\nbetween: {LINK.replace(': ', ':')}",
            4,
            "line 2: between must be a",
        ),
        (
            "num_nodes = 4\nports = 1",
            4,
            "line 1: must be a mapping of fields, not text",
        ),
        ("- node1\n- node2", 2, "line 1: must be a mapping of fields, not a list"),
        ("name: lab\n\tports: 2", 4, "line 2: not valid YAML"),
        ("node1 slots=4\nnode2 slots=4", 8, "line 1: this is a list of hosts"),
        (MATRIX.format("[0, 1.5, 1]"), 3, "line 1: nodes must have one whole number"),
        (f"between: {LINK}\nbetween: {LINK}", 4, "occur once; got .'between'"),
        (f"between: {LINK[:-1]}, gbit_per_second: 2}}", 4, "gbit_per_second'"),
        (f"between: {LINK}", None, "pass the number of workers; got None. Write load"),
        (f"between: {LINK}\nper_node: 3", 4, "per_node must divide the 4 workers"),
        (f"between: {LINK}\nports: 1.5", 4, "ports must be an integer"),
        ("between: {latency_seconds: x, gbit_per_second: 1}", 4, "must be a number"),
        ("between: {latency_seconds: -1, gbit_per_second: 1}", 4, "Link: latency"),
        (f"between: {LINK}\nnodes: [0]", 1, "or levels, not both"),
        ("nodes: [0]", 1, "got \"no .'latency_seconds', 'bytes_per_second'"),
        (
            "{nodes: [0], latency_seconds: [[a]], bytes_per_second: 1}",
            1,
            "hold numbers",
        ),
        ("[", 4, "not valid YAML"),
    ],
)
def test_invalid_network_files_are_refused_with_the_file_name(
    text, workers, message, tmp_path
):
    path = tmp_path / "net.yaml"
    path.write_text(text)
    with pytest.raises(ValueError, match=message) as refused:
        network.load(path, workers)
    assert "net.yaml" in str(refused.value)


def test_load_refuses_a_wrong_or_missing_worker_count_and_an_unknown_preset(tmp_path):
    network.save(uneven(), tmp_path / "odd.yaml")
    with pytest.raises(ValueError, match="must be the number of devices, 5; got 4"):
        network.load(tmp_path / "odd.yaml", 4)
    with pytest.raises(ValueError, match="per_node must be the number of devices"):
        network.load(tmp_path / "odd.yaml", per_node=5)
    with pytest.raises(ValueError, match="'10gbit' is a preset and needs a number"):
        network.load("10gbit")
    with pytest.raises(ValueError, match="must be one of 10gbit, .* file that exists"):
        network.load("10gbt", 4)


@pytest.mark.parametrize("order", [1, -1])
def test_a_value_given_twice_is_refused_in_any_order(order, tmp_path):
    twice = ", ".join(["latency: 5 ms", "latency_seconds: 1"][::order])
    (tmp_path / "a.yaml").write_text(f"between: {{{twice}, gbit_per_second: 1}}")
    with pytest.raises(ValueError, match="must have each value once"):
        network.load(tmp_path / "a.yaml", 4)


@pytest.mark.parametrize("gpu", network.NVLINKS)
def test_devices_of_a_site_in_a_table_are_linked_by_their_gpus_nvlink(gpu, tmp_path):
    (path := tmp_path / "a.csv").write_text("ms,A,B\nA,0,10\nB,10,0\n")
    net = network.load(path, per_node=2, bandwidth="1 Gbit/s", gpu=gpu)
    assert net.bandwidth[0, 1] == net.bandwidth[2, 3] == network.NVLINKS[gpu].rate
    assert net.bandwidth[0, 2] <= GBIT


def test_presets_load_without_pyyaml():
    code = (
        "import sys; sys.modules['yaml'] = None\nfrom bagua_jax import network\n"
        "net = network.load('wan', 3)\n"
        "try: network.save(net, 'never.yaml')\nexcept ImportError as e: print(e)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert "network.save needs yaml" in done.stdout, done.stderr


def test_common_ways_to_write_numbers_and_units_are_accepted(tmp_path):
    path = tmp_path / "lab.yaml"
    path.write_text(
        "num_nodes: 010\nbetween: {latency: 68.2 ms, bandwidth: 1 Gbit/s}\n"
        "factors_by_message_bytes: {all-reduce: {1e3: 1, 1e5: 4}}\n"
        "codec_seconds_per_element: {copy: 1e-10}\n"
    )
    net = network.load(path)
    assert (net.num_devices, net.latency[0, 1]) == (10, 0.0682)
    assert net.bandwidth[0, 1] == GBIT * 1448 / 1538
    assert net.codecs["copy"] == 1e-10 and net.codecs["sign"] == 0
    assert net.factor("all-reduce", 1e4) == pytest.approx(2)
    path.write_text(f"name:\nbetween: {LINK}")
    with pytest.warns(UserWarning, match="line 1: name is empty"):
        assert network.load(path, 2).name == "lab"
    path.write_text("between: {latency_seconds: 30, gbit_per_second: 1}")
    with pytest.warns(UserWarning, match="30 s one way .* If it is 30 ms, write 0.03"):
        assert network.load(path, 2).latency[0, 1] == 30


def matrix_file(path, n, latency):
    """Write a network as a user's script might, with each matrix on one line."""
    rate = [[1e8] * n] * n
    lines = [f"nodes: {[*range(n)]}", f"latency_seconds: {latency}"]
    path.write_text("\n".join([*lines, f"bytes_per_second: {rate}"]))
    return path


def test_a_large_matrix_loads_and_a_bad_entry_gives_a_short_error(tmp_path):
    n = 200
    rows = np.random.default_rng(0).uniform(1e-3, 1e-1, (n, n))
    net = network.load(matrix_file(tmp_path / "net.yaml", n, rows.tolist()))
    np.fill_diagonal(rows, 0)
    np.testing.assert_array_equal(net.latency, rows)
    broken = str(rows.tolist()).replace(str(rows[7, 9]), "n/a")
    path = matrix_file(tmp_path / "net.yaml", n, broken)
    with pytest.raises(ValueError, match="line 2: .*row 7, column 9: 'n/a'") as refused:
        network.load(path)
    assert len(str(refused.value)) < 300


def test_a_triangular_latency_matrix_is_mirrored(tmp_path):
    rows = np.tril(np.full((4, 4), 0.01), -1)
    path = matrix_file(tmp_path / "net.yaml", 4, rows.tolist())
    np.testing.assert_array_equal(network.load(path).latency, rows + rows.T)


def test_the_error_for_a_bad_matrix_names_only_the_bad_entry():
    latency = np.full((60, 60), 0.01)
    latency[3, 5] = np.nan
    with pytest.raises(ValueError, match="nan from device 3 to 5") as refused:
        Network(latency, np.ones((60, 60)), np.arange(60))
    assert len(str(refused.value)) < 200


@pytest.mark.parametrize("flow", [None, False, True])
def test_matrices_load_from_any_yaml_style(flow, tmp_path):
    """All YAML styles load, including the wrapped lines that earlier versions wrote.

    Those versions used PyYAML's style, wrapped at 88 characters.
    """
    net, path = uneven(), tmp_path / "odd.yaml"
    fields = {
        "nodes": net.nodes.tolist(),
        "latency_seconds": net.latency.tolist(),
        "bytes_per_second": net.bandwidth.tolist(),
    }
    path.write_text(yaml.safe_dump(fields, default_flow_style=flow, width=88))
    np.testing.assert_array_equal(network.load(path).latency, net.latency)
    np.testing.assert_array_equal(network.load(path).bandwidth, net.bandwidth)


@pytest.mark.parametrize(("cell", "clean"), [("1.250", "1250"), ("1.25", "1,25")])
def test_decimal_commas_of_one_column_settle_the_points_of_another(
    tmp_path, cell, clean
):
    def saved(text):
        (path := tmp_path / "n.csv").write_text(
            f"from;to;rtt (ms);Mbit/s\nA;B;31,5;940\nB;A;44,2;{text}\n"
        )
        network.save(network.load(path), tmp_path / f"{text}.yaml")
        return (tmp_path / f"{text}.yaml").read_text()

    assert saved(cell) == saved(clean)


def test_a_list_in_a_table_of_links_is_no_decimal_comma(tmp_path):
    (path := tmp_path / "links.csv").write_text(
        'from,to,latency (ms),Mbit/s,gpus\na,b,12.345,100,"0,1"\nb,a,1.250,100,"2,3"\n'
    )
    np.testing.assert_allclose(
        network.load(path).latency, [[0, 12.345e-3], [1.25e-3, 0]]
    )
