"""Theoretical predictions compared with measurements of this package's algorithms.

Each row of the results table predicts a quantity with ``bagua_jax.theory``, and
measures it on simulated workers with ``bagua_jax.experiments.studies.measure``. The two
must agree within four standard errors of the measurement plus a stated rounding error.

The rows use these symbols: n is the number of workers, d the number of elements, x the
model, x* the optimum, gamma the learning rate, h the curvature, sigma the standard
deviation of the gradient noise, H the number of local steps, and W the mixing matrix.

Tests check the rows, and this command writes their summary and their file::

    python -m experiments.predictions --summary --out experiments/predictions.md
"""

from experiments.predictions import (  # noqa: F401  (they fill the table)
    clocks,
    constants,
    counterexamples,
    identities,
    linear,
    mean_square,
    robust,
    special,
)
from experiments.predictions.rows import (
    ROWS,
    SIGMAS,
    Rule,
    Statement,
    Verdict,
    check,
)

__all__ = ["ROWS", "SIGMAS", "Statement", "Rule", "Verdict", "check"]
