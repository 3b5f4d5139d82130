"""Modules that only this package uses.

Those at this level are what algorithms are written with.
"""

import sys

if sys.modules["bagua_jax"].__file__ is None:  # a folder without __init__.py
    raise ImportError(
        f"bagua_jax: the folder {sys.modules['bagua_jax'].__path__[0]} has the "
        "package's name, and hides its editable install. Move your program into that "
        "folder, or to one that does not contain it."
    )
