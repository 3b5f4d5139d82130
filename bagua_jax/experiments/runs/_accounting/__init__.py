"""The costs of a run."""
