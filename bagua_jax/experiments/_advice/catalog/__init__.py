"""What can be named: algorithms, compressors, topologies and config fields."""
