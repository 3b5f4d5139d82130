"""Runs with a server and clients: sampled cohorts, and local epochs.

A *client* has data, a weight and perhaps state. A *worker* is a slot of the compiled
step, which knows only the round's cohort. Shapes use n for the clients, and m for those
of a cohort.
"""
