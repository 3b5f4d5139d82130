"""Figures, and their colors and layout."""
