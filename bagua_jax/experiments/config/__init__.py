"""The errors of configs and runs, in ``messages``."""
