"""Runs of `bagua-jax async`, whose workers are processes that wait for nobody."""
