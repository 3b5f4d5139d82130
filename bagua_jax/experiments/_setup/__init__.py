"""Turn a config into the objects of a run: algorithm, optimizer, task and data."""
