"""The costs of a run: counted here, stored in its summary, and read again here.

No other package knows the keys under which a summary stores them. The entrances are:

- :class:`.counted.Costs` counts, before and after training, also for a clock.
- :mod:`.totals` gives each cost of a finished run up to any step.
- :mod:`.peer_traffic` gives the collectives of a finished run, for predicted times.

docs/costs.md defines each cost, and tests/experiments/test_cost_laws.py has their laws.
"""
