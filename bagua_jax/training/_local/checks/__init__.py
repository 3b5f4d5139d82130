"""Warnings and refusals; none of them changes a number."""
