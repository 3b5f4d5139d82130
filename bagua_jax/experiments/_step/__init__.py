"""Build the compiled step of a run, and its evaluation."""
