"""What a step costs: bytes and predicted time."""
