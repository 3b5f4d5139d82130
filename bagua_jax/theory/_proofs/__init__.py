"""Worst-case rates that are proved from an algorithm's code.

- ``request`` reads the arguments, also for ``nonconvex_bound``;
- ``members`` decides whether a compressor is in a class;
- ``program`` traces a step with an unknown loss and compressor, and proves it linear;
- ``symmetry`` reduces workers that are treated alike to two;
- ``clock`` runs the step, and proves that it repeats. It has ``coins`` for draws,
  ``loops`` for long sums, and ``operations`` on ``blocks`` for models of any size;
- ``steps`` reads the matrices, and proves that all coordinates have the same;
- ``reading`` does so in both precisions, for the user's model or for typical ones;
- ``period`` keeps the states that a run reaches, and measures them from the optimum;
- ``certificate`` finds a ``lyapunov`` function, and checks it;
- ``rounding`` judges what was ignored on the way.
"""
