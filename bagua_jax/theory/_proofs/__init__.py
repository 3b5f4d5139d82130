"""Worst-case rates that are proved from an algorithm's code.

- ``program`` traces a step with an unknown loss and compressor, and proves it linear;
- ``clock`` runs it, and proves that its steps repeat;
- ``reading`` reads the matrices, and tests that all coordinates have the same;
- ``period`` keeps the states that a run reaches, and measures them from the optimum;
- ``certificate`` finds a Lyapunov function, and checks it.
"""
