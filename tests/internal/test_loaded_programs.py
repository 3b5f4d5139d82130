"""JAX's compilation cache is used, unless XLA would lose the order of collectives."""

import jax
import numpy as np
import pytest
from jax import lax
from jax.experimental.compilation_cache import compilation_cache
from two_processes import run_two

from bagua_jax import Workers
from bagua_jax._internal.patches import loaded_programs
from bagua_jax.algorithms import local_sgd


@pytest.fixture
def hits(tmp_path):
    """Turn the cache on; return a list that grows with each program taken from it."""
    settings = {
        "jax_enable_compilation_cache": True,
        "jax_compilation_cache_dir": str(tmp_path),
        "jax_persistent_cache_min_compile_time_secs": 0,
        "jax_persistent_cache_min_entry_size_bytes": -1,
    }
    before, found = {name: jax.config.values[name] for name in settings}, []

    def update(values):
        for name, value in values.items():
            jax.config.update(name, value)
        compilation_cache.reset_cache()

    def count(event, **_):
        found.extend([event] * event.endswith("/cache_hits"))

    update(settings)
    jax.monitoring.register_event_listener(count)
    yield found
    jax.monitoring.unregister_event_listener(count)
    update(before)


@pytest.mark.parametrize("in_loop", [False, True])
def test_only_a_program_that_would_lose_its_order_is_compiled_again(hits, in_loop):
    def step(x, n):
        add = lambda _, x: x + lax.psum(x, "workers")  # noqa: E731
        y = lax.fori_loop(0, n, add, x) if in_loop else add(0, x)
        return y, lax.pmax(x, "workers")

    workers = Workers.devices(2)
    for _ in range(2):
        specs = workers.spec, jax.sharding.PartitionSpec()
        program = workers.spmd(lambda *args: step(*args), in_specs=specs)
        hits.clear()
        program.lower(np.ones((2, 3), "f"), 1).compile()
    assert len(hits) == (not (in_loop and loaded_programs.HAS_FAULT))


def test_an_algorithm_changes_no_setting_of_jax(hits):
    before = dict(jax.config.values)
    tx = local_sgd(axis_name="w", local_steps=4)
    step = jax.vmap(lambda x: tx.update(x, tx.init(x), x)[0], axis_name="w")
    jax.eval_shape(step, np.ones((2, 8), "f"))
    assert jax.config.values == before


CACHED = """
import sys
import jax
jax.config.update("jax_enable_compilation_cache", True)
jax.config.update("jax_compilation_cache_dir", sys.argv[3])
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
jax.distributed.initialize(sys.argv[1], 2, int(sys.argv[2]))
import numpy as np
from jax import lax
from bagua_jax import Workers, processes

workers = Workers.devices()
x = workers.stack(np.full((1, 1000), 1.0 + jax.process_index(), "f"))
STEPS = '''
def flat(x):
    return [lax.ppermute(x + k, "workers", [(0, 1), (1, 0)]) for k in range(8)]
def nested(x):
    add = lambda: x + lax.psum(x, "workers")
    return [lax.cond(x[0] > 0, add, lambda: x), *flat(x)]
'''
for comment in "", "# the stored program has other line numbers":
    exec(compile(comment + "\\n" * len(comment) + STEPS, "steps.py", "exec"))
    for step, first in (flat, []), (nested, [[4, 5]]):
        found = processes.fetch(workers.spmd(step, in_specs=workers.spec)(x))
        right = first + [[2 + k, 1 + k] for k in range(8)]
        assert [y[:, 0].tolist() for y in found] == right
print("all agree", flush=True)
jax.distributed.shutdown()  # waits for the other; an exit closes the connections first
"""


@pytest.mark.release
def test_processes_agree_although_only_the_first_one_has_stored_programs(tmp_path):
    # A process can abort at shutdown, so its assertions decide, and not its status.
    said = run_two(["-c", CACHED], tmp_path, devices=1, statuses=None)
    assert all("all agree" in text for text in said), said
    assert any(tmp_path.glob("*nested*"))


@pytest.mark.quick
@pytest.mark.parametrize(("share", "is_ours"), [(0, True), (0.5, True), (0.5, False)])
def test_a_damaged_entry_is_replaced_only_in_our_folder(hits, tmp_path, share, is_ours):
    def compile_anew():
        jax.jit(lambda x: 2 * x).lower(1.0).compile()

    loaded_programs.replace_damaged_entries(str(tmp_path / ("" if is_ours else "x")))
    compile_anew()
    (entry,) = tmp_path.glob("*-cache")
    damaged = entry.read_bytes()[: int(share * entry.stat().st_size)]
    entry.write_bytes(damaged)
    if is_ours:
        compile_anew()
        compile_anew()
        assert len(hits) == 1
    else:
        with pytest.warns(UserWarning, match="Error reading persistent"):
            compile_anew()
        assert entry.read_bytes() == damaged
