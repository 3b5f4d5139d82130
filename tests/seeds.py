"""The seeds of the tests that draw whole programs.

Further seeds reach almost no further branch; ``SEEDS=300`` in the environment tries
them. A seed that once failed gets a test of its own.
"""

import os

SEEDS = range(int(os.environ.get("SEEDS", 24)))
