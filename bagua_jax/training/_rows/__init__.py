"""What a traced program does with the rows of its batch.

A program is traced for two numbers of rows. A dimension that differs between the traces
holds rows, so nothing is guessed from a size. Each module uses only those below it:

- :mod:`.law` makes a worker's step compute what the plain step would, if all workers
  had its rows. :mod:`.samples` proves that a function treats each row alone.
- :mod:`.totals` lists the sums and extremes over rows, for steps of one worker.
- :mod:`.scaling` lets each sum over rows count n times, with the plain step's
  constants.
- :mod:`.shrinking` derives a worker's program if JAX traces few rows in another way.
- :mod:`.reading` finds the sums and extremes over rows, and the rows that meet in
  another way. :mod:`.operations` has its rules, with those of :mod:`.loops` for a loop
  over rows, and those of :mod:`.places` for ``arange(rows)``.
- :mod:`.orders` follows the order of the rows along their dimension.
- :mod:`.facts` and :mod:`.pairs` define what is known of a value, and of two traces.
"""
