"""Subcommands: each module has its flags as a dataclass, and ``main(command)``.

They import jax only inside ``main``. Help then appears quickly, and host devices can be
created before jax starts.

Every module outside the folders is a subcommand. A folder imports no folder above it:

- ``python_calls``: ``experiments.run`` and ``experiments.compare``.
- ``lifecycle``: what happens before and after any command.
- ``comparisons``: the parts of ``compare``: flags, runs, question and answer.
- ``sweeps``: the parts of ``sweep``: training, other processes and SLURM.
- ``shared``: what the commands are written with.
"""
