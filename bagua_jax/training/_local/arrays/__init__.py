"""Trees of arrays, and their places on devices."""
