"""Read the learning curves of other programs."""
