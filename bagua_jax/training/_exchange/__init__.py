"""The exchange of gradients inside the gradient call.

:mod:`.door` traces the user's gradient function, and :mod:`.batch` finds the arrays of
the batch. :mod:`.interpreter` runs the trace, and keeps each sum over the rows of the
batch as one term per worker (:mod:`.values`, :mod:`.sums`). The terms of the gradients
are then added up by an algorithm (:mod:`.transforms`), or by a compressor that follows
the shardings of the parameters (:mod:`.codecs`).
"""
