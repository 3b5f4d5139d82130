"""The study in EXO Gym, with its own nanoGPT: ``with_exogym STUDY FOLDER``.

It needs PyTorch, and on the path a checkout of EXO Gym and its folder
``example/nanogpt``. It prints the seconds of a step of all replicas.
"""

import sys
import time
from pathlib import Path

import numpy as np
import torch
from exogym.strategy.diloco import DiLoCoStrategy
from exogym.strategy.optim import OptimSpec
from exogym.trainer import Trainer
from nanogpt import GPT, GPTConfig

from benchmarks.one_gpu.study import (
    LEARNING_RATE,
    LOCAL_STEPS,
    STEPS,
    STUDIES,
    TEST_ROWS,
    WORKERS,
    Study,
)


class Timed(DiLoCoStrategy):
    """The first replica notes when each step ends; an exchange makes all wait."""

    times: Path

    def step(self) -> None:
        """Take the step, and append the time to the file."""
        super().step()
        if self.rank == 0:
            if torch.cuda.is_available():
                torch.cuda.synchronize()
            with self.times.open("a") as file:
                print(time.perf_counter(), file=file)


def main(study: Study, folder: Path) -> None:
    def windows(name):
        tokens = np.fromfile(folder / name, np.uint16).astype(np.int64)
        rows = torch.from_numpy(tokens).reshape(-1, study.window + 1)
        return torch.utils.data.TensorDataset(rows[:, :-1].clone(), rows[:, 1:].clone())

    sizes = study.window, study.vocabulary, study.layers, study.heads, study.width
    adamw = OptimSpec(torch.optim.AdamW, lr=LEARNING_RATE)
    strategy = Timed(optim_spec=adamw, H=LOCAL_STEPS)
    strategy.times = folder / "times.txt"
    trainer = Trainer(
        GPT(GPTConfig(*sizes)),
        windows("train.bin"),
        windows("test.bin"),
        device="cuda" if torch.cuda.is_available() else "cpu",
    )
    trainer.fit(
        num_epochs=1,
        strategy=strategy,
        num_nodes=WORKERS,
        max_steps=STEPS,
        batch_size=study.rows,
        minibatch_size=study.rows,  # spares its search
        val_size=TEST_ROWS,
        autocast=study.compute == "bfloat16",
        run_name="study",
    )
    ends = np.loadtxt(strategy.times)  # it exchanges in the steps 6 and 11
    print((ends[-1] - ends[-1 - LOCAL_STEPS]) / LOCAL_STEPS)


if __name__ == "__main__":
    main(STUDIES[sys.argv[1]], Path(sys.argv[2]))
