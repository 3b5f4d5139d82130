"""CPU seconds and memory of a federated round, against a program by hand and FedJAX.

FedAdam trains a CNN of 1,206,590 parameters on 10 of 3,400 synthetic clients with the
sizes of federated EMNIST. All programs get the same cohorts and batches, each in its
own process. The first round compiles, and is left out.

With FedJAX (`pip install fedjax`) it also compares the models after five rounds of
FedAvg and of FedAdam, without dropout, whose keys would differ.

`--processes` instead compares `bagua-jax launch` with one process and with two, each
on one core of its own (Linux).

`--late` instead compares FedBuff and FedAsync on a simulated clock with FedAvg without
one, and with FedBuff as an event loop by hand; see late_clients.py.
"""

import argparse
import importlib.util
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import jax
import numpy as np
import optax
from flax import linen as nn
from rich.console import Console

from bagua_jax._internal.system import machine
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import load, tasks
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.data import cohorts
from bagua_jax.experiments._setup.data.feed import feed
from bagua_jax.experiments._train import train
from benchmarks import late_clients

RATE = 0.03
SERVERS = {
    "FedAvg": ("local_sgd", optax.sgd(1.0)),
    "FedAdam": (
        "diloco(outer_optimizer=adam(0.003, b2=0.99, eps=0.0001))",
        optax.adam(0.003, b2=0.99, eps=0.0001),
    ),
}


class CNN(nn.Module):
    """The network of Reddi et al., arXiv 2003.00295, for EMNIST."""

    @nn.compact
    def __call__(self, x, train):
        """Return the logits of 62 classes."""
        x = nn.relu(nn.Conv(32, (3, 3), padding="VALID")(x / 255))
        x = nn.relu(nn.Conv(64, (3, 3), padding="VALID")(x))
        x = nn.Dropout(0.25)(nn.max_pool(x, (2, 2), (2, 2)), not train)
        x = nn.relu(nn.Dense(128)(x.reshape(len(x), -1)))
        return nn.Dense(62)(nn.Dropout(0.5)(x, not train))


def make_task(model, clients):
    rng = np.random.default_rng(0)
    sizes = np.clip(rng.lognormal(5.22, 0.4, clients), 20, 420).astype(int)
    y = rng.integers(62, size=sizes.sum(), dtype=np.int32)
    x = rng.integers(0, 64, (len(y), 28, 28, 1), np.uint8)
    x[np.arange(len(y)), 3 * (y % 8)] = x[np.arange(len(y)), :, 3 * (y // 8)] = 255
    owners = np.repeat(np.arange(clients), sizes)
    return tasks.from_model(model, x, y, test=(x[:20], y[:20]), clients=owners)


def each_round(run, task):
    """Yield the size and the batches of each client of a round."""
    data = feed(run, task.data(run.seed, run.workers))
    for number in range(run.steps):
        who = cohorts.of_round(run, number)
        yield [(data.sizes[i], [*data.local_batches(number, i)]) for i in who]


def ours(run, task, server, report):
    def evaluate(params, test):
        jax.debug.callback(report, params)
        return task.evaluate(params, test)

    data = task.data(run.seed, run.workers)
    train.execute(run, task._replace(evaluate=evaluate), data, Console(quiet=True))


def by_hand(run, task, server, report):
    @jax.jit
    def local(params, batch, seed):
        grads = jax.grad(task.loss)(params, batch, jax.random.key(seed))
        return optax.tree.add_scale(params, -RATE, grads)

    @jax.jit
    def serve(model, delta, state):
        updates, state = server.update(delta, state)
        return optax.apply_updates(model, updates), state

    model, add = jax.jit(task.init)(jax.random.key(0)), jax.jit(optax.tree.add_scale)
    state, rng = server.init(model), np.random.default_rng(0)
    for cohort in each_round(run, task):
        delta, total = model, sum(size for size, _ in cohort)
        for size, batches in cohort:
            params = model
            for batch in batches:
                params = local(params, batch, rng.integers(2**31))
            delta = add(delta, -size / total, params)
        model, state = jax.block_until_ready(serve(model, delta, state))
        report(model)


def with_fedjax(run, task, server, report):
    jax.tree_map = jax.tree.map  # FedJAX 0.0.17 uses this removed name
    import fedjax

    class Client:
        def __init__(self, size, batches):
            self.size, self.shuffle_repeat_batch = size, lambda hparams: batches

        def __len__(self):
            return self.size

    method = fedjax.algorithms.fed_avg.federated_averaging(
        jax.grad(task.loss),
        fedjax.optimizers.sgd(RATE),
        fedjax.optimizers.create_optimizer_from_optax(server),
        None,
    )
    state = method.init(jax.jit(task.init)(jax.random.key(0)))
    for cohort in each_round(run, task):
        own = [(i, Client(*x), jax.random.PRNGKey(i)) for i, x in enumerate(cohort)]
        state, _ = jax.block_until_ready(method.apply(state, own))
        report(state.params)


PROGRAMS = {"by hand": by_hand, "bagua_jax": ours, "FedJAX": with_fedjax}


def fields_of(method, clients, rounds, output):
    fields = dict(experiment="e", task="emnist", output=output, workers=clients)
    fields |= dict(participation=10, sharding="natural", local_epochs=1)
    fields |= dict(rounds=rounds, eval_every=1, batch_size=20)
    return fields | dict(optimizer=f"sgd({RATE})", algorithms=[SERVERS[method][0]])


def execute(program, task, clients, rounds, method, report):
    _, server = SERVERS[method]
    with tempfile.TemporaryDirectory() as output:
        fields = fields_of(method, clients, rounds, output)
        (run,) = catalog.resolve(config.parse_experiment(fields))
        program(run, task, server, report)


def measure(name, clients, rounds):
    """Return the CPU seconds of a round, and the peak memory in GB."""
    machine.keep_freed_memory()  # as the command line does
    task, times = make_task(CNN(), clients), []
    report = lambda params: times.append(time.process_time())  # noqa: E731
    execute(PROGRAMS[name], task, clients, rounds + 1, "FedAdam", report)
    return (times[-1] - times[-1 - rounds]) / rounds, peak_gb()


def peak_gb():
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    unit = 1 if sys.platform == "darwin" else 1024
    return peak * unit / 1e9


def in_a_process(name):
    words = [sys.executable, "-m", "benchmarks.federated", *sys.argv[1:]]
    return json.loads(subprocess.check_output([*words, "--only", name]))


def compare_late_clients(clients, only):
    if only:
        machine.keep_freed_memory()
        seconds = late_clients.seconds_per_update(only, clients)
        return print(json.dumps([seconds, peak_gb()]))
    print(f"{machine.processor()}, jax {jax.__version__}; {clients:,} clients")
    found = {name: in_a_process(name) for name in late_clients.PROGRAMS}
    print("program   CPU ms per client  / loop  / fedavg  peak GB  / fedavg")
    for name, (seconds, peak) in found.items():
        print(
            f"{name:9} {1e3 * seconds:17.2f} {seconds / found['loop'][0]:7.2f} "
            f"{seconds / found['fedavg'][0]:9.2f} {peak:8.2f} "
            f"{peak / found['fedavg'][1]:9.2f}"
        )


def on_one_core(clients: int):
    """Make the task of a launched process, which notes its times at each evaluation."""
    cores = sorted(os.sched_getaffinity(0))
    for thread in os.listdir("/proc/self/task"):
        os.sched_setaffinity(int(thread), [cores[jax.process_index() % len(cores)]])
    task = make_task(CNN(), clients)

    def note():
        with open(f"times-{jax.process_index()}", "a") as file:
            print(time.perf_counter(), time.process_time(), file=file)

    def evaluate(params, test):
        jax.debug.callback(note)
        return task.evaluate(params, test)

    return task._replace(evaluate=evaluate)


def compare_processes(clients, rounds):
    print(f"{machine.processor()}\nprocesses  s per round  CPU s of the busiest  loss")
    seconds = []
    for count in 1, 2:
        with tempfile.TemporaryDirectory() as folder:
            fields = fields_of("FedAdam", clients, rounds, "runs")
            fields["task"] = f"benchmarks.federated:on_one_core({clients})"
            Path(folder, "e.yaml").write_text(json.dumps(fields))
            words = f"launch -n {count} -- run e.yaml --no-figures"
            path = {"PYTHONPATH": str(Path(__file__).parents[1])}
            subprocess.check_output(
                [sys.executable, "-m", "bagua_jax.experiments", *words.split()],
                cwd=folder,
                env=os.environ | path,
            )
            times = np.array([np.loadtxt(x) for x in Path(folder).glob("times-*")])
            (run,) = load(Path(folder, "runs"))
        seconds.append((times[:, -1] - times[:, -1 - rounds]).max(0) / rounds)
        wall, cpu = seconds[-1]
        print(f"{count:9} {wall:12.2f} {cpu:21.2f}  {run.summary['eval/loss']}")
    print("speedup   {:12.2f} {:21.2f}".format(*seconds[0] / seconds[1]))


def compare_models():
    flat = lambda x: x.reshape(len(x), -1) / 255  # noqa: E731
    task = make_task(nn.Sequential([flat, nn.Dense(16), nn.tanh, nn.Dense(62)]), 30)
    for method in SERVERS:
        models, theirs = [], []
        execute(ours, task, 30, 5, method, models.append)
        execute(with_fedjax, task, 30, 5, method, theirs.append)
        apart, moved = (
            optax.tree.norm(optax.tree.sub(models[-1], x))
            for x in (theirs[-1], models[0])
        )
        print(f"{method}: moved by {moved:.2f}, and ended {apart:.0e} from FedJAX's")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, help="3,400, or with --late 1,000")
    parser.add_argument("--late", action="store_true", help="FedBuff and FedAsync")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--only",
        choices=[*PROGRAMS, *late_clients.PROGRAMS],
        help="print one result as JSON",
    )
    parser.add_argument("--processes", action="store_true", help="one against two")
    flags = parser.parse_args()
    if flags.late:
        return compare_late_clients(flags.clients or 1000, flags.only)
    flags.clients = flags.clients or 3400
    if flags.processes:
        return compare_processes(flags.clients, flags.rounds)
    if flags.only:
        return print(json.dumps(measure(flags.only, flags.clients, flags.rounds)))
    has_fedjax, first = importlib.util.find_spec("fedjax") is not None, None
    print(f"{machine.processor()}\nprogram    CPU s per round  ratio  peak GB")
    for name in [*PROGRAMS][: 2 + has_fedjax]:
        seconds, peak = in_a_process(name)
        first = first or seconds
        print(
            f"{name:10} {seconds:15.2f} {seconds / first:6.2f} {peak:8.2f}", flush=True
        )
    if has_fedjax:
        compare_models()


if __name__ == "__main__":
    main()
