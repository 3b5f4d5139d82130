"""The results of ``theory.nonconvex_bound``, and the CPU seconds of a whole call.

L, the initial gap, sigma and zeta are 1. Unless a row says otherwise, 8 workers take
10,000 steps at a learning rate of 0.02. The code is read for the typical models.
"""

import argparse
import time
from typing import Any

from bagua_jax import theory

LOSSES = {"smoothness": 1, "initial_gap": 1, "sigma": 1, "zeta": 1}
RUN = {"workers": 8, "learning_rate": 0.02, "steps": 10_000}
CASES: list[tuple[str, dict[str, Any]]] = [
    ("gradient_allreduce", {}),
    ("compressed_mean", {"plan": "all_gather", "omega": 3}),
    ("decentralized", {"topology": "ring"}),
    ("decentralized", {"topology": "shift_one"}),
    ("low_precision_decentralized", {"omega": 0.01}),
    ("async_model_average", {"local_steps": 4, "staleness": 2}),
    ("delayed_gradients", {"staleness": 4}),
    ("local_sgd", {"local_steps": 4}),
    ("scaffold", {"local_steps": 4}),
    ("gradient_tracking", {"topology": "ring"}),
    ("diana", {"omega": 3}),
    ("ef21", {"delta": 0.25}),
    ("ef21_sgdm", {"delta": 0.25}),
    ("compressed_mean", {"plan": "all_gather", "delta": 0.25, "workers": 16}),
    ("decentralized", {"topology": "ring", "workers": 32, "learning_rate": 0.002}),
    ("local_sgd", {"local_steps": 32, "workers": 1000, "learning_rate": 0.002}),
    ("fedavg", {"local_steps": 100, "learning_rate": 0.002}),
]


def row(name: str, given: dict[str, Any]) -> str:
    """Prove a bound; return a row of Markdown."""
    begun = time.process_time()
    found = theory.nonconvex_bound(name, **LOSSES | RUN | given)
    seconds = time.process_time() - begun
    call = ", ".join([repr(name), *(f"{k}={v!r}" for k, v in given.items())])
    numbers = found.gap_factor, found.sigma_factor, found.zeta_factor, found.bound
    return f"| `{call}` | {' | '.join(f'{x:.3g}' for x in numbers)} | {seconds:.1f} |"


def main() -> None:
    """Print a table."""
    names = list(dict(CASES))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    args = parser.parse_args()
    print("| arguments | factor of the gap | sigma^2 | zeta^2 | bound | CPU seconds |")
    print("|---|--:|--:|--:|--:|--:|")
    for name, given in CASES:
        if name in args.only:
            print(row(name, given), flush=True)


if __name__ == "__main__":
    main()
