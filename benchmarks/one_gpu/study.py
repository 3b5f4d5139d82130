"""The study that all peers train. It imports nothing, so that any Python reads it."""

from typing import NamedTuple

WORKERS = 8
LOCAL_STEPS = 5
STEPS = 2 * LOCAL_STEPS + 1  # the first step compiles; the second round is timed
LEARNING_RATE = 1e-3
TEST_ROWS = 64  # as EXO Gym has by default


class Study(NamedTuple):
    """DiLoCo with AdamW on random tokens."""

    width: int
    window: int
    layers: int = 4
    heads: int = 4
    rows: int = 4  # of a worker in a step
    vocabulary: int = 64
    compute: str = "float32"

    @property
    def tokens_per_step(self) -> int:
        """Of all workers."""
        return WORKERS * self.rows * self.window


STUDIES = {
    "tiny": Study(16, 8, layers=1, heads=2),
    "small": Study(128, 256),
    "medium": Study(256, 512),
    "vocabulary": Study(128, 256, vocabulary=50_304),
    "gpt2_bytes": Study(768, 1024, 12, 12, 8, 256, "bfloat16"),
    "gpt2": Study(768, 1024, 12, 12, 8, 50_304, "bfloat16"),
}
