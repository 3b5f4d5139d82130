"""Compare a training step before and after an edit that adds an algorithm.

:mod:`.steps` runs a step on copies, :mod:`.matching` pairs the results of two steps,
and :mod:`.comparison` finds those that differ. :mod:`.verdicts` says why, with the
:mod:`.facts` that :mod:`.programs` reads from a step's jaxpr. To test a cause,
:mod:`.noise`, :mod:`.summing` and :mod:`.partitioning` run a changed program.
"""
