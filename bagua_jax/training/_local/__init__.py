"""Local steps around an unchanged training step; see :mod:`.entry`.

A call passes ``entry``, ``step``, ``dispatch``, ``variant``, ``program`` and
``worker``; the other modules here are their parts. ``background`` runs the exchange on
the host. A folder imports no folder above it:

- ``state``: the state of all workers: its layout, its exchange and its edits.
- ``checks``: warnings and refusals; none of them changes a number.
- ``analysis``: trace the user's step, and find out what it does.
- ``arrays``: trees of arrays, and their places on devices.
"""
