"""`Workers` adds no overhead compared with a hand-written ``jax.shard_map`` program."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import bytegrad


def instructions(lowered) -> str:
    """Return the compiled HLO text without references to source lines."""
    text = lowered.compile().as_text()
    header, _, rest = text.partition("\n")
    body = rest[re.search(r"^.*\{$", rest, re.MULTILINE).start() :]
    header = re.sub(r"HloModule \w+", "", header)
    return header + re.sub(r",? metadata=\{[^}]*\}", "", body)


@pytest.mark.release
def test_a_loop_compiles_to_the_hand_written_program(devices):
    """Both programs have the same instructions and the same donated buffers.

    Dispatch is therefore as asynchronous as with ``jax.jit``. The exception is host
    devices, which the next test covers.
    """
    tx = optax.chain(
        bytegrad(axis_name="workers", error_feedback="both"), optax.sgd(0.1, 0.9)
    )

    def init():
        params = {"in": jnp.ones((8, 700)), "out": jnp.zeros(700)}
        return params, tx.init(params)

    def step(state, x):
        params, opt_state = state
        loss_fn = lambda p: jnp.mean((jnp.tanh(x @ p["in"]) @ p["out"] - 1) ** 2)  # noqa: E731
        loss, grads = bagua_jax.value_and_grad(loss_fn, "workers")(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), loss

    workers = Workers.devices(4)
    x = jnp.ones((4, 16, 8))
    loop = workers.loop(init, step, inputs=(x,))
    state = loop.init()
    own = P("workers")

    def by_hand(state, x):
        change = lambda how, state: jax.tree.map(  # noqa: E731
            lambda spec, leaf: how(leaf) if spec == own else leaf,
            loop.specs,
            state,
            is_leaf=lambda spec: isinstance(spec, P),
        )
        state, loss = step(change(lambda leaf: leaf[0], state), x[0])
        return change(lambda leaf: leaf[None], state), loss[None]

    specs = loop.specs, own
    mapped = jax.shard_map(by_hand, mesh=workers.mesh, in_specs=specs, out_specs=specs)
    ours = instructions(loop.step.lower(state, x))
    theirs = instructions(jax.jit(mapped, donate_argnums=0).lower(state, x))
    assert sorted(ours.splitlines()) == sorted(theirs.splitlines())
    assert ours.count("may-alias") == len(jax.tree.leaves(state))
    assert ours.count("all-to-all(") and ours.count("u8[")


def test_spmd_blocks_after_a_call_on_cpu_devices_but_not_in_simulation(
    devices, monkeypatch
):
    """Only host devices block after each step.

    They can deadlock if there are more of them than cores. All other workers keep JAX's
    asynchronous dispatch.
    """
    waits = []
    monkeypatch.setattr(jax, "block_until_ready", lambda x: waits.append(1) or x)
    for workers, expected in ((Workers.devices(2), 1), (Workers.simulate(2), 0)):
        waits.clear()
        double = workers.spmd(lambda x: 2 * x, in_specs=workers.spec)
        np.testing.assert_array_equal(double(jnp.ones((2, 3))), 2)
        assert len(waits) == expected
