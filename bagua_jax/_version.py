"""The version of the package."""

import time

__version__ = "0.19.0"

IMPORTED_AT = time.time()
"""A source file that is newer may differ from the code that is loaded."""
