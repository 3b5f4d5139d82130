"""What a traced program does with the rows of its batch.

Two programs for different numbers of rows are compared. A dimension that differs
between them holds rows. Each module uses only those below it:

- :mod:`.law` makes a worker's step compute what the plain step would, if all workers
  had its rows. :mod:`.samples` proves that a function treats each row alone.
- :mod:`.totals` lists the sums and extremes over rows, for steps that run as written.
- :mod:`.scaling` lets each sum over rows count n times, with the plain step's
  constants.
- :mod:`.shrinking` derives a worker's program if JAX has none that can be compared.
- :mod:`.doubling` writes a longer program if JAX has none either, and :mod:`.inferring`
  finds the rows for it.
- :mod:`.reading` finds the sums and extremes over rows, and the rows that meet in
  another way. :mod:`.operations` has its rules, with those of :mod:`.kernels`, of
  :mod:`.shards` for a map over the workers, of :mod:`.loops` for a loop over rows, and
  of :mod:`.places` for ``arange(rows)``.
- :mod:`.orders` follows the order of the rows along their dimension.
- :mod:`.facts` and :mod:`.pairs` define what is known of a value, and of two traces.
"""
