"""Who owns which samples, who takes part in a round, and what each batch is.

All of it is NumPy, and depends only on the config, the data and the step. So a resumed
run sees the same batches as an uninterrupted one.
"""
