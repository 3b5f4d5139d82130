"""Do not collect the programs that other tests run."""

collect_ignore = ["users_code.py", "last_manual.py"]
