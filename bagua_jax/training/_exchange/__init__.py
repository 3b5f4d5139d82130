"""The exchange of gradients inside the gradient call.

:mod:`.door` traces the user's gradient function, and :mod:`.batch` finds the arrays of
the batch. :mod:`.interpreter` and :mod:`.control_flow` run the trace, and keep each sum
over the rows of the batch as one term per worker (:mod:`.values`, :mod:`.sums`,
:mod:`.products`). They keep account of bytes (:mod:`.crossings`, :mod:`.moves`), from
which :mod:`.choosing` decides what to exchange and what to warn about. The terms of the
gradients are then added up by an algorithm (:mod:`.transforms`, :mod:`.guard`), or by a
compressor that follows the shardings of the parameters (:mod:`.codecs`), and whose
messages :mod:`.pipeline` moves behind the work of the layers. :mod:`.discarded` finds
the gradients that the step does not use.
"""
