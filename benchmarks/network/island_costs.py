"""Measure islands: time per version, hub throughput, overlap, and a large model.

Each learner and the hub run in separate processes. `overlap` runs on the lab's network
of 100 Mbit/s, the other parts on loopback. `large` needs 8 GB of memory.
"""

import argparse
import contextlib
import json
import os
import resource
import secrets
import subprocess
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax.asynchrony import Island, open_store
from bagua_jax.compressors import blockwise
from benchmarks.network import lab, machine

RESULTS = Path(__file__).parents[1] / "results" / "island_costs.json"
PATIENT = {"lease_s": 60.0, "last_move": False}


@contextlib.contextmanager
def hub(network: lab.Lab | None = None) -> Iterator[str]:
    """Run a hub on loopback, or on the last host of a lab; yield its address."""
    os.environ["BAGUA_JAX_SECRET"] = secrets.token_hex(32)
    address = f"{network.address(network.n - 1) if network else '127.0.0.1'}:5600"
    with tempfile.TemporaryDirectory() as folder:
        words = [sys.executable, "-m", "bagua_jax.experiments", "hub", folder, address]
        process = _start(words, network, -1)
        try:
            process.stdout.readline()
            yield address
        finally:
            process.kill()
            process.wait()


def _start(words: list[str], network: lab.Lab | None, host: int) -> subprocess.Popen:
    if network is None:
        return subprocess.Popen(words, stdout=subprocess.PIPE)
    return network.start(host % network.n, words, stdout=subprocess.PIPE)


def learners(count: int, work, *arguments, network: lab.Lab | None = None) -> dict:
    """Call ``work(k, *arguments)`` in processes; return the largest of each result."""
    words = [sys.executable, "-m", __spec__.name, "--call"]
    calls = [json.dumps([work.__name__, k, *arguments]) for k in range(count)]
    started = [_start([*words, call], network, k) for k, call in enumerate(calls)]
    found = [json.loads(process.communicate()[0]) for process in started]
    return {name: max(one[name] for one in found) for name in found[0]}


# --- in the learners' processes ---


def exchanging(k: int, store: str) -> dict:
    """Exchange 4 kB after every step, without computing in between."""
    options, ms = PATIENT | {"local_steps": 1, "first_quorum": 2}, []
    with Island(store, jnp.ones(1024), learner=k, **options) as island:
        for _ in range(550):
            begun = time.perf_counter()
            island.step(island.params).block_until_ready()
            ms.append(1e3 * (time.perf_counter() - begun))
    return {"median_ms": np.median(ms[50:]), "mean_ms": np.mean(ms[50:])}


def transferring(k: int, address: str, size: int, turns: int) -> dict:
    """Write ``size`` bytes, then wait for the other learner's bytes and read them."""
    store, data, ends = open_store(address), os.urandom(size), []
    for turn in range(1000, 1001 + turns):  # an island already uses the prefix 0
        store.put(f"{turn}/{k}", data, once=True)
        store.names(str(turn), [str(k)], 60.0)
        assert len(store.get(f"{turn}/{1 - k}")) == len(data)
        ends.append(time.perf_counter())
    return {"seconds": np.median(np.diff(ends))}


def pacing(k: int, store: str, step_s: float, options: dict) -> dict:
    """Sleep instead of computing, and send 8 MB after every 20 steps."""
    params, calls = [jnp.ones(200_000) for _ in range(10)], []
    options = PATIENT | {"local_steps": 20, "first_quorum": 2} | options
    with Island(store, params, learner=k, **options) as island:
        while island.version < 1:  # the first round compiles
            time.sleep(step_s)
            island.step(island.params)
        for _ in range(5 * 20):
            time.sleep(step_s)
            begun = time.perf_counter()
            jax.block_until_ready(island.step(island.params))
            calls.append(time.perf_counter() - begun)
    return {"exposed_s": sum(calls) / 5, "longest_call_ms": 1e3 * max(calls)}


def training(k: int, store: str, fragments: int) -> dict:
    """Train a residual network of 125 million parameters for three rounds."""
    rng = np.random.default_rng(0)
    shapes = [(52_224, 768), *[(768, 3072), (3072, 768)] * 18]
    params = [jnp.asarray(rng.standard_normal(x, np.float32)) / 100 for x in shapes]
    size, tokens = sum(x.nbytes for x in params), rng.integers(52_224, size=17)

    def loss(params):
        x = params[0][tokens[:-1]]
        for up, down in zip(params[1::2], params[2::2], strict=True):
            x = x + jax.nn.relu(x @ up) @ down
        of = optax.softmax_cross_entropy_with_integer_labels
        return of(x @ params[0].T, tokens[1:]).mean()

    def step(params):
        value, grads = jax.value_and_grad(loss)(params)
        return optax.tree.add_scale(params, -0.1, grads), value

    def peak() -> float:
        return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / size

    step = jax.jit(step, donate_argnums=0)
    params, _ = jax.block_until_ready(step(params))
    found = {"parameters": size // 4, "process_copies_before": peak()}
    options = PATIENT | {"local_steps": 4, "fragments": fragments, "save_every": 2}
    tracemalloc.start()
    begun, calls, losses = time.perf_counter(), [], []
    with Island(
        store, params, compressor=blockwise(4, keep_zero=False), **options
    ) as island:
        params, found["join_s"] = island.params, time.perf_counter() - begun
        for _ in range(3 * 4):
            params, value = jax.block_until_ready(step(params))
            begun = time.perf_counter()
            params = jax.block_until_ready(island.step(params))
            calls.append(time.perf_counter() - begun)
            losses.append(float(value))
    return found | {
        # Time only the second round, which neither compiles nor saves a state.
        "exchange_s": sum(calls[4:8]),
        "host_buffer_copies": tracemalloc.get_traced_memory()[1] / size,
        "process_copies": peak(),
        "first_loss": losses[0],
        "last_loss": losses[-1],
    }


# --- the parts ---


def version() -> dict:
    with tempfile.TemporaryDirectory() as folder, hub() as address:
        found = {}
        for name, at in {"folder": folder, "hub": address}.items():
            alone = learners(2, transferring, at, 4096, 500)["seconds"]
            found[name] = learners(2, exchanging, at) | {"transfer_ms": 1e3 * alone}
        return found


def throughput() -> dict:
    with hub() as address:
        seconds = learners(2, transferring, address, 50_000_000, 8)["seconds"]
        return {"hub": {"MB/s": 200 / seconds}}


def overlap() -> dict:
    with lab.Lab(3, lab.NETWORKS["100mbit"]) as network:

        def measure(step_s: float, **options) -> dict:
            with hub(network) as address:
                return learners(2, pacing, address, step_s, options, network=network)

        whole_s = measure(0.0)["exposed_s"]
        step_s, streaming = whole_s / 0.8 / 20, {"fragments": 5, "staleness": 8}
        found = {
            "5 fragments, 8 steps late": measure(step_s, **streaming),
            "wait_s=0": measure(step_s, staleness=1, wait_s=0.0),
        }
    hidden = {k: x | {"hidden": 1 - x["exposed_s"] / whole_s} for k, x in found.items()}
    return {"at once": {"exposed_s": whole_s, "round_s": 20 * step_s}, **hidden}


def large() -> dict:
    with hub() as address:
        return {"4 bits, 4 fragments": learners(1, training, address, 4)}


PARTS = {part.__name__: part for part in (version, throughput, overlap, large)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--out", type=Path, default=RESULTS)
    parser.add_argument("--call", type=json.loads, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.call:
        name, *arguments = given.call
        return print(json.dumps(globals()[name](*arguments)))
    lab.enter()
    results = json.loads(given.out.read_text()) if given.out.exists() else {}
    for part in given.parts:
        results[part] = PARTS[part]()
        results.setdefault("machines", {})[part] = machine.describe()
        for case, found in results[part].items():
            numbers = ", ".join(f"{name} {value:.4g}" for name, value in found.items())
            print(f"{part:11}{case:27}{numbers}", flush=True)
        given.out.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
