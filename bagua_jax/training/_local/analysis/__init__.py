"""Trace the user's step, and find out what it does."""
