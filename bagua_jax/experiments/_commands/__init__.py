"""Subcommands: each module has its flags as a dataclass, and ``main(command)``.

They import jax only inside ``main``. Help then appears quickly, and host devices can be
created before jax starts.
"""
