"""Do not collect program.py, because importing it starts training."""

collect_ignore = ["program.py"]
