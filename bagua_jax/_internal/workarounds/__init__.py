"""Workarounds for faults and slow paths of JAX and XLA."""
