"""The loop that trains a run, with its records, progress and summary."""
