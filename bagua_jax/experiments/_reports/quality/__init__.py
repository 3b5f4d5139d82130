"""What runs have learned: their metrics and curves."""
