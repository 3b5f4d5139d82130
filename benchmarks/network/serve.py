"""A worker process that takes commands from `versus_ddp` or `gpt2`.

It reads one JSON object per line, and answers with one line:
``{"case": name, "steps": k}`` trains, ``{"case": name, "loss": true}`` evaluates, and
``"predict": [...]`` predicts a step if the module supports it
(:mod:`benchmarks.network.alone`). A module trains on its ``Data``, by default on MNIST.
"""

import importlib
import json
import resource
import sys
from pathlib import Path

from bagua_jax._internal.system import machine
from benchmarks.network import process
from benchmarks.network.problem import Images


def _processor_seconds() -> tuple[float, float]:
    """Return this process's user and system CPU seconds."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime, used.ru_stime


def _peak_bytes() -> int:
    """Return this process's largest resident memory; getrusage inherits a parent's."""
    status = Path("/proc/self/status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


def main() -> None:
    machine.keep_freed_memory()  # for PyTorch and JAX alike
    side = importlib.import_module(f"benchmarks.network.{sys.argv[1]}")
    side.connect()
    data, trainers = getattr(side, "Data", Images)(), {}
    print(json.dumps({"ready": True}), flush=True)
    for line in sys.stdin:
        order = json.loads(line)
        name = order["case"]
        if name not in trainers:
            trainers[name] = side.trainer(side.CASES[name], data)
        trainer, answer = trainers[name], {}
        if order.get("steps"):
            before = process.sent_bytes()
            steps = order["steps"] * trainer.steps_at_once
            since = _processor_seconds()
            answer["seconds"] = trainer.steps(steps)
            spent = [b - a for a, b in zip(since, _processor_seconds(), strict=True)]
            answer["cpu_seconds"] = sum(spent) / steps
            answer["system_seconds"] = spent[1] / steps
            answer["bytes"] = (process.sent_bytes() - before) / steps
            answer["peak_bytes"] = _peak_bytes()
        if order.get("loss"):
            answer["loss"] = trainer.held_out_loss()
        if order.get("predict"):
            answer["ms"] = trainer.predict(*order["predict"])
        if order.get("forget"):
            del trainers[name]
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
