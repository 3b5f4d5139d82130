"""``experiments.run`` and ``experiments.compare``."""
