"""The kinds of runs on which test_cost_laws.py holds the laws, and their readers."""
