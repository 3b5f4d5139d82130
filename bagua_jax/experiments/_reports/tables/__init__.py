"""Tables of results, and their columns."""
