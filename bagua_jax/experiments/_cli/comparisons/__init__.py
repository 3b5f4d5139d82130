"""The parts of ``compare``: flags, runs, question and answer."""
