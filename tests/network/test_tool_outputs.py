"""Logs of nccl-tests and iperf3, and tables of pairs, give the right links.

The layouts are those of the tools; the numbers follow from the links stated here.
"""

import json

import numpy as np
import pytest

from bagua_jax import network

pytestmark = [pytest.mark.quick, pytest.mark.fast]

RATE, LATENCY = 25e9, 10e-6  # of a node's port, and of a whole collective
SIZES = [2**k for k in range(10, 31, 4)]


def log(name, nodes=2, per_node=8, *, named=True, groups=1, inside=False, sizes=SIZES):
    """Write a test whose time is LATENCY plus that of the bytes that leave a node."""
    n, m = nodes * per_node // groups, per_node // groups
    ring = (n - 1) / n
    operation, root, bus, leaves, check = {
        "all_reduce": ("sum", -1, 2 * ring, 2 * ring * groups, "0"),
        "reduce_scatter": ("sum", -1, ring, ring * groups, "0"),
        "all_gather": ("none", -1, ring, ring * groups, "0"),
        "alltoall": ("none", -1, ring, per_node * (n - m) / n, "N/A"),
        "sendrecv": ("sum", -1, 1, groups, "N/A"),
        "broadcast": ("none", 0, 1, groups, "0"),
    }[name]
    lines = [f"# Collective test starting: {name}_perf"] * named
    for i in range(nodes * per_node):
        group = i // per_node if inside else i % groups
        lines.append(
            f"#  Rank {i:2} Group {group:2} Pid 7 on host{i // per_node} device "
            f"{i % per_node} [0x07] NVIDIA H100"
        )
    lines.append(
        "#  size  count  type  redop  root" + 2 * "  time  algbw  busbw #wrong"
    )
    for size in sizes:
        seconds = LATENCY + size * (2 * ring if inside else leaves) / RATE
        rate = size / seconds / 1e9
        times = f"{1e6 * seconds:.3f}  {rate:.2f}  {rate * bus:.2f}"
        lines.append(
            f"  {size} {size // 4} float {operation} {root} {times} 0 {times} {check}"
        )
    lines += [f"# Collective test concluded: {name}_perf"] * named
    return "\n".join([*lines, ""])


@pytest.fixture
def load(tmp_path):
    def from_text(text, *args, name="log.txt", **options):
        (tmp_path / name).write_text(text)
        return network.load(tmp_path / name, *args, **options)

    return from_text


@pytest.mark.parametrize("named", [True, False])
@pytest.mark.parametrize("groups", [1, 8])
@pytest.mark.parametrize(
    "name", ["all_reduce", "reduce_scatter", "all_gather", "alltoall", "sendrecv"]
)
def test_every_collective_gives_the_rate_between_nodes(load, name, groups, named):
    net = load(log(name, 3, named=named, groups=groups))
    assert (net.num_nodes, net.num_devices) == (3, 24) and name in net.origin
    assert net.bandwidth[0, 8] == pytest.approx(RATE, rel=1e-3)


@pytest.mark.parametrize("name", ["all_gather", "reduce_scatter", "alltoall"])
def test_rows_of_size_zero_are_not_the_latency(load, name):
    plain = log(name)
    empty = "  0 0 float none -1" + 2 * "  0.70  0.00  0.00  0" + "\n"
    found = load(plain.replace("  1024 256", 3 * empty + "  1024 256"))
    assert np.array_equal(found.latency, load(plain).latency)
    assert found.exchanges == load(plain).exchanges


def test_a_log_from_a_web_page_may_have_no_break_spaces(load):
    plain = log("all_reduce")
    assert load(plain.replace("  ", "\xa0 ")).exchanges == load(plain).exchanges


def test_groups_inside_nodes_do_not_measure_the_network(load):
    with pytest.warns(UserWarning, match="between nodes was not measured"):
        net = load(log("all_reduce", groups=2, inside=True))
    assert (net.num_nodes, net.num_devices) == (1, 8)
    assert net.bandwidth[0, 1] == pytest.approx(RATE, rel=1e-3)


@pytest.mark.parametrize("named", [True, False])
def test_each_test_of_a_log_keeps_its_own_times(load, named):
    names = "alltoall", "broadcast", "all_reduce"
    with pytest.warns(UserWarning, match="broadcast_perf is not supported.* left out"):
        net = load("".join(log(name, named=named) for name in names))
    for predict, leaves in ((network.all_reduce, 2 * 15 / 16), (network.all_to_all, 4)):
        expected = LATENCY + 2**22 * leaves / RATE
        assert predict(net, 2**22).seconds == pytest.approx(expected, rel=1e-3)


def test_of_tests_on_different_ranks_the_largest_is_used(load):
    with pytest.warns(UserWarning, match="1 of its 2 tests are left out"):
        assert load(log("all_reduce", 1) + log("all_reduce", 4)).num_nodes == 4


@pytest.mark.parametrize(
    "line",
    [
        "[1,0]<stdout>:{}",
        " 0: {}",
        "12: {}",
        "2025-03-01T12:00:01.5Z {}",
        "[2025-03-01 12:00:01] host0: {}",
        "{}  2025-03-01 12:00:01",
        "{}\nhost0:71:71 [0] NCCL INFO Channel 00 : 0 1 via P2P",
    ],
)
def test_tags_and_timestamps_change_nothing(load, line):
    plain = log("all_reduce")
    tagged = load("\n".join(map(line.format, plain.splitlines())))
    assert tagged.exchanges == load(plain).exchanges
    assert tagged.bandwidth[0, 8] == pytest.approx(RATE, rel=1e-3)


@pytest.mark.parametrize(
    "tag", ["[1,0]<stdout>:", "Sat Mar  1 12:00:01 2025[1,12]<stdout>:", "[0] "]
)
def test_tags_inside_of_rows_change_nothing(load, tag):
    plain = log("all_reduce")
    tagged = plain.replace(" -1 ", f" -1{tag} ").replace(" 0 ", f" 0{tag} ")
    tagged = "\n".join(
        tag + (old if old.startswith("#") else new)
        for old, new in zip(plain.splitlines(), tagged.splitlines(), strict=True)
    )
    assert load(tagged).exchanges == load(plain).exchanges


def test_a_column_of_cpu_time_is_not_read_as_the_time_of_the_gpus(load):
    rows = [line.split() for line in log("all_reduce").splitlines()]
    for row in rows:
        row[5:6] = ["3.1"] if row[0].isdecimal() else row[5:6]
    text = "\n".join(map(" ".join, rows)).replace(" time ", " cputime ")
    with pytest.warns(UserWarning, match="the CPU's times"):
        assert load(text).bandwidth[0, 8] == pytest.approx(RATE, rel=0.01)


def test_a_log_of_few_sizes_says_what_it_did_not_measure(load):
    with pytest.warns(UserWarning, match="the latency was not measured"):
        load(log("all_reduce", sizes=SIZES[-2:]))
    with pytest.raises(ValueError, match="the bandwidth was not measured"):
        load(log("all_reduce", sizes=SIZES[:3]))


def test_a_test_that_may_be_one_of_two_collectives_is_refused(load):
    unchecked = log("alltoall", named=False).replace(" 0 ", " N/A ")
    unchecked = unchecked.replace("Rank  N/A", "Rank 0").replace(
        "Group  N/A", "Group 0"
    )
    with pytest.raises(ValueError, match="may be all_gather_perf or alltoall_perf"):
        load(unchecked)


TOTAL = "[{}]   0.00-10.00  sec  1.09 GBytes   {}/sec  {}\n"


@pytest.mark.parametrize(
    ("rows", "rate"),
    [
        ([("  5", "950 Mbits", "3 sender"), ("  5", "940 Mbits", "receiver")], 117.5e6),
        ([("  5", "1 Gbits", "receiver"), ("SUM", "8 Gbits", "receiver")], 1e9),
        ([("  5", "100 MBytes", "receiver")], 100 * 2**20),
        ([("  5", "800 Mbits", "0.02 ms  200/1000 (20%)  receiver")], 100e6),
    ],
)
def test_iperf3_as_text_gives_the_received_rate(load, rows, rate):
    text = "".join(TOTAL.format(*row) for row in rows)
    net = load(text, 2, latency="2 ms")
    assert (net.latency[0, 1], net.bandwidth[0, 1]) == (2e-3, rate)
    with pytest.raises(ValueError, match="states no latency"):
        load(text, 2)


def iperf(settings, total):
    end = {"streams": [{}], "sum": {"bits_per_second": 1.05e6, **total}}
    return json.dumps({"start": {"test_start": settings}, "end": end})


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (TOTAL.format(5, "1.05 Mbits", "0.0 ms  0/906 (0%)  receiver"), "without -u"),
        (iperf({"protocol": "UDP"}, {"lost_percent": 0}), "1.05 Mbit/s.* not fill"),
        (iperf({"target_bitrate": 1e6}, {}), "-b limited it"),
        (TOTAL.format(5, "940 Mbits", ""), "no line that ends with `receiver`"),
        ("iperf3: error - unable to connect to server", "unable to connect"),
        ("# nThread 1 nGpus 8\nTest NCCL failure", "without the header of its table"),
        ("D\\D 0 1\n0 1 2\n1 2 1\nD\\D 0 1\n0 1 2\n1 2 1\n", "several matrices"),
        ("from,to,x,y\nA,B,1,2\n", "no column of latencies or bandwidths"),
        ("from,to,bandwidth\nA,B,1\n", "'bandwidth' has no unit"),
        ("from,to,ms\nA,B,1\nB,A,x\n", "line 3: column 'ms'"),
        ("from,to,ms\nA,B,1\nB,A,1\nB,C,1\nC,B,1\n", "from 'A' to 'C': is empty"),
    ],
)
def test_an_output_that_determines_no_link_is_refused(load, text, cause):
    with pytest.raises(ValueError, match=cause):
        load(text, 3, bandwidth="1 GB/s")


@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("src,dst,min_rtt,avg_rtt,Gbit/s", "{a},{b},1 ms,{rtt} ms,{gbits}"),
        ("to;from;max (ms);Latency (ms);Bandwidth", "{b};{a};99;{ms},0;{gbits} Gbps"),
        (
            "id\tSourceRegion\tTargetRegion\tlatency_ms\trate_gbps",
            "1\t{a}\t{b}\t{ms}\t{gbits}",
        ),
        ("", "{a} {b} {ms}ms {gbits}Gbit/s"),
    ],
)
def test_a_row_for_each_pair_gives_both_matrices(load, header, row):
    ms = np.array([[0, 4, 9], [5, 0, 7], [8, 6, 0]])
    rows = [
        row.format(a="ABC"[i], b="ABC"[j], ms=x, rtt=2 * x, gbits=8 * x)
        for (i, j), x in np.ndenumerate(ms)
        if i != j
    ]
    net = load("\n".join([header, *rows]), name="pairs.csv")
    np.testing.assert_allclose(net.latency, ms * 1e-3)
    np.testing.assert_allclose(net.bandwidth[ms > 0], ms[ms > 0] * 1e9)


def test_only_the_chosen_places_of_a_table_need_values(load, tmp_path):
    (tmp_path / "gaps.csv").write_text("ms,A,B,C\nA,,85,\nB,87,,164\nC,,160,\n")
    text = "latency: gaps.csv\nbandwidth: 1 Gbit/s\nnodes: [{}]\n"
    assert load(text.format("C, B")).latency[0, 1] == 0.16
    with pytest.raises(ValueError, match="line 2: row 'A', column 'C': is empty"):
        load(text.format("A, C"))


@pytest.mark.parametrize(
    "title", ["Bandwidth Matrix (GB/s)", "P2P writes, all in GB/s"]
)
def test_a_title_above_a_table_with_blanks_gives_the_unit(load, title):
    net = load(f"{title}\n D\\D 0 1\n 0 1500 275\n 1 270 1500\n", latency="2 us")
    assert (net.bandwidth[0, 1], net.bandwidth[1, 0]) == (275e9, 270e9)
