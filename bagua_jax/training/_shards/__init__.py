"""The parts of :func:`bagua_jax.sharded`.

:mod:`.groups` runs a transform on the shards of leaves that have the same mesh axes.
:mod:`.wrapper` finds these groups in the parameters' shardings, and :mod:`.states`
holds their states.
"""
