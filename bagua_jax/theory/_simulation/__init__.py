"""Simulations of many independent runs in one program.

- ``call`` has ``theory.simulate``;
- ``engine`` trains the replicas in parts, and ``replicas`` makes them independent.
"""
