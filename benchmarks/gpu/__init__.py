"""Find out whether this package is right and fast on a GPU: ``make gpu``."""
