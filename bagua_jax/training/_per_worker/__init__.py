"""Run a function once per worker."""
