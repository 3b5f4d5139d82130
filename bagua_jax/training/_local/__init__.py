"""Local steps around an unchanged training step; see :mod:`.entry`."""
