"""Train the runs of a config."""
