"""Compressors for studies whose predictions are exact: see :mod:`.channels`."""

from bagua_jax.experiments.studies.predictions import channels as channels
