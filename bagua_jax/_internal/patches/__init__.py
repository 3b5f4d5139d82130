"""All code that changes JAX or flax, or reads the frames of optax.

Importing a patch changes nothing. :mod:`..workarounds` has what needs no patch, and
``tests/test_jax_faults.py`` shows the faults, in tests that fail once JAX is mended.

For the rest of the process:

- ``cpu_backend`` adds a CPU backend if ``JAX_PLATFORMS`` leaves it out. It can go when
  JAX's callbacks need none, and we can compile for CPU devices without one.
- ``flax_keys`` registers typed random keys with flax's msgpack, because states hold
  them. It can go when flax stores such keys.
- ``gloo_address`` binds an address to JAX's maker of collectives for CPUs, because a
  host's name may resolve to loopback. It can go when JAX has an option for the address.
- ``loaded_programs`` wraps the reading of the compilation cache. It misses programs
  that load wrongly, which can go when jax 0.12.2 is the oldest version. It also deletes
  damaged entries, which can go when JAX replaces them.
- ``nested_maps`` corrects the mesh on which an inner ``shard_map`` is lowered. It can
  go when jax 0.12.2 is the oldest version.
- ``numpy_constants`` replaces the conversion of NumPy arrays, whose cache confuses
  float32 and float64. It can go when that cache knows the precision.
- ``shared_programs`` wraps the compiler, only in processes that we start, so that a
  host compiles each program once. It can go when all processes share JAX's cache, and
  gloo no longer counts the calls of a program.

During one trace:

- ``uneven_types`` turns off the check that explicit axes divide a shape, because one
  worker has too few rows. It can go when JAX accepts such types.
- ``untyped`` turns off the types of ``shard_map``, which models do not expect. It can
  go when JAX has a public switch for a part of a function.

These only read frames, to refuse programs that deadlock or give wrong numbers:

- ``norm_callers`` finds a function that takes a norm of all workers' ``Models``. It can
  go with ``Models``.
- ``optax_frames`` finds the chains and wrappers around a transform. It can go when
  optax shows a transform its neighbours.
"""
