"""Compressors for studies whose predictions are exact: see :mod:`.channels`."""
