"""Modules that only this package uses.

Those at this level are what algorithms are written with, and ``renamed`` keeps old
names. Pickles and users' copies of our algorithms name them, so a module that moves
needs a row in ``renamed.MODULES``.
"""
