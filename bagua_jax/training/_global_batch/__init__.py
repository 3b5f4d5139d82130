"""Per-worker gradients of a loss of the whole batch."""
