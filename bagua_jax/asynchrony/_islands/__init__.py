"""The protocol of islands."""
