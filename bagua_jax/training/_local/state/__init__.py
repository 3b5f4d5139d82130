"""The state of all workers: its layout, its exchange and its edits."""
