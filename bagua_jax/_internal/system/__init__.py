"""Files, processes, signals and the host's devices."""
