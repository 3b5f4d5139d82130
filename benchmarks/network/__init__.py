"""Benchmarks on real rate-limited networks, with one network namespace per worker."""
