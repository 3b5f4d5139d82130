"""Four learners of unequal speed on 100 Mbit/s, one of which is killed every minute.

Islands, DiLoCo in lockstep and data parallelism train the same character-level model
for the same time. Goodput (the share of possible steps that reach the model) is
measured, and predicted by `virtual`.

Steps, messages, deaths and recovery are real. Two durations are emulated, because all
learners share the cores of one host: the speed of a machine, by a sleep before each
step, and a restart, by spare processes that begin a fixed time after a death.
"""

import argparse
import contextlib
import functools
import itertools
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import bagua_jax
from bagua_jax import algorithms, virtual
from bagua_jax.asynchrony import Island, open_store, read_records
from bagua_jax.compressors import blockwise
from benchmarks.network import lab, machine, process
from benchmarks.network.island_costs import hub

ROOT = Path(__file__).parents[2]
SLEEP_S = np.array([0.08, 0.09, 0.10, 0.16])
N, H = len(SLEEP_S), 25
ISLANDS = {
    "islands, quorum 3": {"quorum": 3, "grace_s": 0.25, "first_quorum": 3},
    "islands, quorum 2": {"quorum": 2, "grace_s": 0.4},
}
RESTART_S = 10.0
BATCH, CONTEXT, WIDTH = 64, 12, 384
SHAPES = (128, 24), (24 * CONTEXT, WIDTH), (WIDTH, WIDTH), (WIDTH, 128)
INNER, CODEC = optax.adam(2e-3), blockwise(4, keep_zero=False)
# The number of steps between two models that survive a learner's death.
SAFE_EVERY = dict.fromkeys(ISLANDS, H) | {"diloco": H, "data parallel": 5}


def first_params() -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    table, *kernels = (rng.standard_normal(shape, np.float32) for shape in SHAPES)
    return [table, *(x / len(x) ** 0.5 for x in kernels)]


def draw(text: np.ndarray, seed, count: int = BATCH) -> np.ndarray:
    starts = np.random.default_rng(seed).integers(len(text) - CONTEXT, size=(count, 1))
    return text[starts + np.arange(CONTEXT + 1)].astype(np.int32)


def loss(params, batch):
    table, first, second, last = params
    x = jax.nn.relu(table[batch[:, :-1]].reshape(len(batch), -1) @ first)
    logits = (x + jax.nn.relu(x @ second)) @ last
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, -1]).mean()


@jax.jit
def local_step(params, state, batch):
    updates, state = INNER.update(jax.grad(loss)(params, batch), state)
    return optax.apply_updates(params, updates), state


# --- in the learners' processes ---


def save(path: Path, arrays) -> None:
    with open(part := path.with_name(f"part.{process.worker()}"), "wb") as file:
        np.savez(file, *arrays)
    part.replace(path)


def load(path: Path) -> list[np.ndarray]:
    with np.load(path) as file:
        return list(file.values())


def ready(folder: Path, life: int) -> None:
    """Signal that this process has compiled its step, and wait until it is needed.

    ``life`` is 0 for the first processes, and k for the spares of the k-th death.
    """
    (folder / f"ready.{life}.{process.worker()}").touch()
    while not (folder / f"start.{life}").exists():
        time.sleep(0.05)


def on_island(folder: Path, life: int, method: str, store: str) -> None:
    cache = folder / f"cache.{life}.{process.worker()}"
    jax.config.update("jax_compilation_cache_dir", str(cache))
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    me, text = process.worker(), np.load(folder / "text.npy")
    options = {"local_steps": H, **ISLANDS[method]}
    options |= {"params": jax.device_put(first_params()), "compressor": CODEC}
    state = INNER.init(options["params"])
    jax.block_until_ready(local_step(options["params"], state, draw(text, 0)))
    if life:
        with Island(folder / f"rehearsal.{life}", **options):  # fills the compile cache
            pass
        ready(folder, life)
    with Island(store, **options) as island:
        params = island.params
        ready(folder, life)
        for step in itertools.count(1):
            time.sleep(SLEEP_S[me])
            params, state = local_step(params, state, draw(text, (life, me, step)))
            params = jax.block_until_ready(island.step(params))
            if step % H == 0:
                save(folder / f"model.{island.version}", params)


def in_lockstep(folder: Path, life: int, method: str) -> None:
    process.connect_jax(port=life + 100 * list(SAFE_EVERY).index(method))
    me, text = process.worker(), np.load(folder / "text.npy")
    workers = bagua_jax.Workers.devices()
    axis = workers.axis_name
    if method == "diloco":
        options = {"axis_name": axis, "local_steps": H, "plan": "all_gather"}
        tx = optax.chain(INNER, algorithms.diloco(CODEC, **options))
    else:
        tx = optax.chain(algorithms.gradient_allreduce(axis_name=axis), INNER)

    def train(carry, batch):
        params, state = carry
        grads = jax.grad(loss)(bagua_jax.worker_local(params, axis), batch)
        updates, state = tx.update(grads, state, params)
        return (optax.apply_updates(params, updates), state), ()

    def batch(step: int):
        own = draw(text, (0, me, step))
        return process.global_array(own, workers.spec, workers.mesh)

    # Random keys need not be saved, because this compressor draws no random numbers.
    def is_saved(x) -> bool:
        return not jnp.issubdtype(x.dtype, jax.dtypes.prng_key)

    first = first_params()
    loop = workers.loop(
        lambda p: (p, tx.init(p)), train, init_args=(first,), inputs=(batch(0),)
    )
    jax.block_until_ready(loop.step(loop.init(first), batch(0)))
    ready(folder, life)
    carry, saved = loop.init(first), last_checkpoint(folder)
    if saved:
        arrays = iter(load(folder / f"state.{me}.{saved}"))
        place = jax.make_array_from_process_local_data
        carry = jax.tree.map(
            lambda x: place(x.sharding, next(arrays)) if is_saved(x) else x, carry
        )
    for step in itertools.count(saved + 1):
        time.sleep(SLEEP_S[me])
        carry, _ = jax.block_until_ready(loop.step(carry, batch(step)))
        if step % SAFE_EVERY[method] == 0:
            leaves = filter(is_saved, jax.tree.leaves(carry))
            own = [np.asarray(x.addressable_data(0)) for x in leaves]
            save(folder / f"state.{me}.{step}", own)
            old = folder / f"state.{me}.{step - 2 * SAFE_EVERY[method]}"
            old.unlink(missing_ok=True)
            if me == 0:
                save(folder / f"model.{step}", map(np.reshape, own, SHAPES))


def last_checkpoint(folder: Path) -> int:
    steps = [int(path.suffix[1:]) for path in folder.glob("state.*")]
    return max((step for step in steps if steps.count(step) == N), default=0)


# --- the experiment ---


def deaths(seconds: float) -> list[tuple[int, int]]:
    """Return the time of each death, and the learner that is killed."""
    return [(at, (k + 1) % N) for k, at in enumerate(range(30, int(seconds), 60))]


def measure(method: str, network: lab.Lab, text: np.ndarray, seconds: float) -> dict:
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        store = stack.enter_context(hub(network)) if method in ISLANDS else ""
        chunks = text[: len(text) // 20_000 * 20_000].reshape(-1, 20_000)
        np.save(folder / "text.npy", chunks[:, 1000:].ravel())
        held_out, running = draw(chunks[:, :1000].ravel(), 0, 4096), {}

        def kill(learners) -> None:
            struck = [running.pop(name) for name in learners]
            for one in struck:
                one.kill()
            for one in struck:
                one.wait()

        def start(learners, life: int) -> None:
            call = json.dumps([method, str(folder), life, store])
            words = [sys.executable, "-m", __spec__.name, "--call", call]
            for k in learners:
                command = ["env", f"WORKERS={N}", "NPROC=1", *words]
                running[k, life] = network.start(k, command, stdout=subprocess.DEVNULL)
            wait(lambda: all((folder / f"ready.{life}.{k}").exists() for k in learners))

        def wait(is_over) -> None:
            while not is_over():
                if any(one.poll() is not None for one in running.values()):
                    raise lab.LabError(f"{method}: a learner ended by itself.")
                time.sleep(0.02)

        plan = [(at, [k] if store else range(N)) for at, k in deaths(seconds)]
        for life, (_, learners) in enumerate([(0, range(N)), *plan]):
            start(learners, life)
        (folder / "start.0").touch()
        begun = time.time()
        for life, (at, learners) in enumerate(plan, 1):
            wait(lambda at=at: time.time() > begun + at)
            kill([(k, born) for k, born in running if k in learners and born < life])
            print(f"{method}: a death at {at} of {seconds:g} s", flush=True)
            wait(lambda at=at: time.time() > begun + min(at + RESTART_S, seconds))
            (folder / f"start.{life}").touch()
        wait(lambda: time.time() > begun + seconds)
        kill(list(running))
        steps = N * last_checkpoint(folder)
        if store:
            words = [sys.executable, "-m", __spec__.name, "--call", json.dumps([store])]
            reader = network.start(N, words, stdout=subprocess.PIPE)
            steps = int(reader.communicate()[0])
        evaluate = functools.partial(jax.jit(loss), batch=held_out)
        curve = sorted(
            (round(x.stat().st_mtime - begun, 2), round(float(evaluate(load(x))), 4))
            for x in folder.glob("model.*")
        )
    return {"useful_steps": steps, "load": round(os.getloadavg()[0], 1), "curve": curve}


def compute_s(text: np.ndarray) -> float:
    """Return the seconds of one local step, without communication."""
    params, batch, took = jax.device_put(first_params()), draw(text, 0), []
    state = INNER.init(params)
    for _ in range(20):
        time.sleep(0.05)
        begun = time.perf_counter()
        jax.block_until_ready(local_step(params, state, batch))
        took.append(time.perf_counter() - begun)
    return float(np.median(took))


def predict(method: str, found: dict, restart_s: float | None) -> int:
    """Predict the useful steps; without deaths if ``restart_s`` is ``None``.

    A job of `virtual.quorum` consists of the steps between two models that survive a
    death. If a learner dies during a job, that job starts again after the restart.
    """
    size, every = sum(map(np.prod, SHAPES)), SAFE_EVERY[method]
    move = CODEC.facts.payload_bytes(jnp.zeros(size))
    sent = {
        "diloco": (N - 1) * move,
        "data parallel": every * 2 * (N - 1) / N * 4 * size,
    }.get(method, N * move)  # an island sends one update and reads all others
    job_s = every * (SLEEP_S + found["compute_s"]) + 8e-6 * sent / found["link_mbit"]
    jobs = np.tile(job_s[:, None], int(found["seconds"] / job_s.min()) + 2)
    options = ISLANDS.get(method, {})
    rule = options.get("quorum", N), options.get("grace_s", 0.0)
    for at, victim in deaths(found["seconds"]) if restart_s is not None else ():
        schedule = virtual.quorum(jobs, *rule)
        for k in [victim] if method in ISLANDS else range(N):
            merged = schedule.time[(schedule.worker == k).any(1) & (schedule.time < at)]
            jobs[k, len(merged)] = at - merged.max(initial=0) + restart_s + job_s[k]
    schedule = virtual.quorum(jobs, *rule)
    return every * schedule.first(int(schedule.updates_by(found["seconds"]))).messages


def show(found: dict, figure: Path) -> None:
    from bagua_jax.experiments._reports.drawing.figures import drawing

    possible = (found["seconds"] / (SLEEP_S + found["compute_s"])).sum()
    print(
        "| method | goodput, measured | predicted | predicted without deaths "
        "| last loss |\n|---|--:|--:|--:|--:|"
    )
    with drawing() as plt:
        _, (left, right) = plt.subplots(1, 2, figsize=(9, 3.4), width_ratios=(5, 3))
        for k, method in enumerate(x for x in SAFE_EVERY if x in found["methods"]):
            run, tick = found["methods"][method], method.replace(" ", "\n", 1)
            predicted = (predict(method, found, x) for x in (RESTART_S, None))
            shares = 100 * np.array([run["useful_steps"], *predicted]) / possible
            cells = [method, *(f"{x:.0f}%" for x in shares)]
            print("|", " | ".join(cells), f"| {run['curve'][-1][1]:.2f} |")
            left.plot(*zip(*run["curve"], strict=True), ".-", ms=3, label=method)
            right.bar(tick, shares[0], 0.6, color=f"C{k}")
            mark = right.plot(tick, shares[1], "k_", markersize=38)
        for at, _ in deaths(found["seconds"]):
            left.axvline(at, color="gray", linestyle=":", linewidth=1)
        left.set(xlabel="seconds (dotted: a learner is killed)", xlim=0)
        left.set(ylabel="held-out loss, nats per character")
        right.set(ylabel="goodput, %", ylim=(0, 100))
        left.legend()
        right.legend(mark, ["predicted"], markerscale=0.3)
        plt.savefig(figure, bbox_inches="tight")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add, results = parser.add_argument, ROOT / "benchmarks" / "results"
    add(
        "--methods", nargs="*", choices=SAFE_EVERY, help="if empty, show stored results"
    )
    add("--seconds", type=float, default=120.0, help="training time per method")
    add("--out", type=Path, default=results / "island_deaths.json")
    add("--figure", type=Path, default=ROOT / "experiments" / "figures" / "islands.png")
    add("--call", type=json.loads, help=argparse.SUPPRESS)
    given = parser.parse_args()
    match given.call:
        case [store]:
            records = read_records(open_store(store))
            return print(sum(move.size for one in records for move in one.moves))
        case [method, folder, life, store] if store:
            return on_island(Path(folder), life, method, store)
        case [method, folder, life, _]:
            return in_lockstep(Path(folder), life, method)
    found = json.loads(given.out.read_text()) if given.out.exists() else {}
    if methods := SAFE_EVERY if given.methods is None else given.methods:
        from bagua_jax.experiments.tasks.text import chapters

        lab.enter()
        os.environ["NPROC"] = "1"  # as in the learners
        text = np.frombuffer(" ".join(x.text for x in chapters()).encode(), np.uint8)
        setting = {"machine": machine.describe(), "seconds": given.seconds}
        with lab.Lab(N + 1, lab.NETWORKS["100mbit"]) as network:
            if not setting.items() <= found.items():
                found = setting | {"compute_s": compute_s(text), "methods": {}}
                found["link_mbit"] = network.verify()["throughput_mbit"]
            for method in methods:
                found["methods"][method] = measure(method, network, text, given.seconds)
                given.out.write_text(json.dumps(found) + "\n")
    show(found, given.figure)


if __name__ == "__main__":
    main()
