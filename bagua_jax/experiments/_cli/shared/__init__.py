"""What the commands are written with."""
