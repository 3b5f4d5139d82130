"""Do not collect the programs of released versions: other tests run them."""

collect_ignore_glob = ["*/pages/*", "*/programs/*", "users_code.py", "examples.py"]
