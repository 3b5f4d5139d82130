"""Which runs are compared, and how they are grouped and named."""
