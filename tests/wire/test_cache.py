"""Test that wire counts stay correct when JAX's compilation cache is enabled."""

import os
import subprocess
import sys

PROGRAM = """
import jax, jax.numpy as jnp
from bagua_jax import Workers, branches, primitives, wire, worker_local

jax.config.update("jax_num_cpu_devices", 2)
workers = Workers.devices()

def sent(period):
    def mean(x):
        return worker_local(primitives.c_fp_s(x, axis_name="workers"), "workers")

    def step(due, x):
        return branches.update_every(due, period, mean, x)

    program = workers.spmd(step, (jax.sharding.PartitionSpec(), workers.spec))
    lowered = program.lower(jnp.array(True), jnp.ones((2, 1000)))
    return wire.count(lowered.compile()).bytes_per_worker

print(sent(4), sent(8))
"""


def test_branch_shares_do_not_come_from_another_cached_program(tmp_path):
    """Compile two programs that differ only in how often a branch is taken."""
    cached = {
        "JAX_COMPILATION_CACHE_DIR": str(tmp_path),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES": "0",
    }
    command = [sys.executable, "-c", PROGRAM]
    ran = subprocess.run(
        command, env=os.environ | cached, capture_output=True, text=True
    )
    assert ran.stdout.split() == ["1000.0", "500.0"], ran.stderr
    assert any(tmp_path.iterdir())
