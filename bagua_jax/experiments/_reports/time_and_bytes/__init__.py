"""What runs have cost, or would cost on another network."""
