"""Digests of the user's code and files, which show what has changed."""
