"""Test scheduled branches: their results, and their shares in the compiled program.

The share of a branch is the fraction of steps that take it.
"""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import branches, wire

BRANCHES = [lambda x: x, lambda x: 2 * x, lambda x: x**2]
THIRDS = (0.5, 0.25, 0.25)


@pytest.mark.parametrize("index, expected", [(0, 3), (1, 6), (2, 9), (-1, 3), (7, 9)])
@pytest.mark.parametrize("wrap", [lambda f: f, jax.jit])
def test_switch_runs_the_branch_of_the_clamped_index(index, expected, wrap):
    """Indices outside the branches are clamped, as lax.switch does."""
    f = wrap(lambda i, x: branches.switch(i, BRANCHES, x, shares=THIRDS))
    assert float(f(index, jnp.float32(3))) == expected


def test_switch_passes_operands_and_trees():
    def add(x, tree):
        return {"sum": x + tree["y"]}

    def subtract(x, tree):
        return {"sum": x - tree["y"]}

    tree = {"y": jnp.arange(3.0)}
    for index, sign in ((0, 1), (1, -1)):
        out = branches.switch(
            jnp.int32(index), [add, subtract], jnp.ones(3), tree, shares=(0.9, 0.1)
        )
        np.testing.assert_array_equal(out["sum"], 1 + sign * np.arange(3.0))


def test_a_single_branch_compiles_to_no_conditional():
    def program(i, x):
        return branches.switch(i, [lambda x: 2 * x], x, shares=(1.0,))

    assert float(program(5, 3.0)) == 6
    text = jax.jit(program).lower(jnp.int32(0), jnp.float32(1)).compile().as_text()
    assert "conditional" not in text and "branch_shares" not in text


def scopes_of_conditionals(fn, *args, opcode="conditional"):
    text = jax.jit(fn).lower(*args).compile().as_text()
    lines = [line for line in text.splitlines() if re.search(rf"\b{opcode}\(", line)]
    return [re.search(r'op_name="([^"]*)"', line)[1] for line in lines]


@pytest.mark.parametrize(
    "shares, written",
    [
        (THIRDS, "branch_shares(0.5,0.25,0.25)"),
        ((0, 1, 0), "branch_shares(0.0,1.0,0.0)"),
        ((1 / 3, 1 / 3, 1 / 3), f"branch_shares({1 / 3!r},{1 / 3!r},{1 / 3!r})"),
        ((1e-7, 1 - 2e-7, 1e-7), "branch_shares(1e-07,0.9999998,1e-07)"),
        (np.float32([0.5, 0.25, 0.25]), "branch_shares(0.5,0.25,0.25)"),
    ],
)
def test_the_compiled_conditional_is_annotated_with_branch_frequencies(shares, written):
    def program(i, x):
        return branches.switch(i, BRANCHES, x, shares=shares)

    (path,) = scopes_of_conditionals(program, jnp.int32(0), jnp.float32(1))
    assert written in path


def test_nested_switches_nest_their_branch_frequency_annotations():
    def inner(x):
        return branches.switch(x.astype(int), BRANCHES, x, shares=THIRDS)

    def program(i, x):
        return branches.switch(i, [inner, jnp.negative], x, shares=(0.1, 0.9))

    paths = scopes_of_conditionals(program, jnp.int32(0), jnp.float32(1))
    assert len(paths) == 2
    (deep,) = [path for path in paths if "branch_shares(0.5,0.25,0.25)" in path]
    assert deep.index("branch_shares(0.1,0.9)") < deep.index("branch_shares(0.5")


def test_a_shared_index_stays_a_conditional_under_vmap():
    def program(i, x):
        return branches.switch(i, BRANCHES, x, shares=THIRDS)

    mapped = jax.vmap(program, in_axes=(None, 0))
    (path,) = scopes_of_conditionals(mapped, jnp.int32(0), jnp.ones(4))
    assert "branch_shares(0.5,0.25,0.25)" in path


@pytest.mark.parametrize(
    "shares",
    [
        (),
        (1.0,),
        (0.5, 0.5),
        (0.25,) * 4,
        (0.5, 0.5, 0.5),
        (0.2, 0.2, 0.2),
        (1.5, -0.25, -0.25),
        (float("nan"),) * 3,
        (float("inf"), 0.0, 0.0),
    ],
)
def test_invalid_shares_of_switch_are_refused(shares):
    with pytest.raises(ValueError, match="switch: shares must be 3 numbers >= 0 that"):
        branches.switch(0, BRANCHES, 1.0, shares=shares)


def test_an_empty_list_of_branches_is_refused():
    with pytest.raises(ValueError, match="switch: shares must be"):
        branches.switch(0, [], shares=())


@pytest.mark.parametrize("due, expected", [(True, 6.0), (False, 3.0)])
@pytest.mark.parametrize("period", [2, 3, 1000])
def test_update_every_updates_only_when_due(due, expected, period):
    @jax.jit
    def program(due, x):
        return branches.update_every(due, period, lambda x: 2 * x, x)

    assert float(program(due, 3.0)) == expected


def test_update_every_annotates_its_share_of_steps():
    def program(count, x):
        return branches.update_every(count % 4 == 0, 4, lambda x: 2 * x, x)

    args = jnp.int32(0), jnp.float32(1)
    (path,) = scopes_of_conditionals(program, *args, opcode="while")
    # The share of steps without the update comes first.
    assert "branch_shares(0.75,0.25)" in path
    assert wire.scoped_trips(path) == 0.25


def test_update_every_does_not_copy_its_tree():
    """XLA updates a donated tree in place, without a copy."""

    def program(due, x):
        return branches.update_every(due, 4, lambda x: jnp.cumsum(x), x)

    x = jax.ShapeDtypeStruct((100_000,), jnp.float32)
    lowered = jax.jit(program, donate_argnums=1).lower(jnp.array(True), x)
    text = lowered.compile().as_text()
    assert " while(" in text and not re.search(r"f32\[100000\]\S* copy\(", text)


@pytest.mark.parametrize("index, expected", [(0, 9.0), (1, 6.0), (-1, 3.0), (2, 3.0)])
def test_update_one_of_applies_at_most_one_update(index, expected):
    """Each loop is annotated with its share; the remaining steps change nothing."""

    def program(i, tree):
        acts = [lambda t: {"x": t["x"] ** 2}, lambda t: {"x": 2 * t["x"]}]
        return branches.update_one_of(i, acts, tree, shares=(0.25, 0.5))

    args = jnp.int32(index), {"x": jnp.full(5000, 3.0)}
    np.testing.assert_array_equal(jax.jit(program)(*args)["x"], np.full(5000, expected))
    paths = scopes_of_conditionals(program, *args, opcode="while")
    assert sorted(map(wire.scoped_trips, paths)) == [0.25, 0.5]


@pytest.mark.parametrize("shares", [(), (1.0,), (0.5, 0.6), (1.5, -0.5), (np.nan,) * 2])
def test_invalid_shares_of_updates_are_refused(shares):
    with pytest.raises(ValueError, match="update_if: shares must be 2 numbers >= 0"):
        branches.update_if(jnp.array(True), jnp.sin, 1.0, shares=shares)
    with pytest.raises(ValueError, match="update_one_of: shares must be"):
        branches.update_one_of(jnp.int32(0), [jnp.sin] * 3, 1.0, shares=shares)


def test_update_every_under_vmap_updates_only_the_workers_that_are_due():
    """``due`` may differ between workers under ``vmap``, but not on devices."""
    due = jnp.array([True, False, True])
    change = jax.vmap(lambda due, x: branches.update_every(due, 3, jnp.negative, x))
    assert change(due, jnp.arange(1.0, 4)).tolist() == [-1, 2, -3]


def test_a_period_of_one_compiles_to_no_conditional():
    def program(count, x):
        return branches.update_every(count >= 0, 1, lambda x: 2 * x, x)

    assert float(program(jnp.int32(-1), jnp.float32(3))) == 6
    assert scopes_of_conditionals(program, jnp.int32(0), jnp.float32(1)) == []


def test_update_if_has_the_derivatives_of_a_branch():
    def f(a, due):
        act = lambda c: (c[0] * a**2, c[1] + 1, jax.random.split(c[2])[0])  # noqa: E731
        carry = a, 0, jax.random.key(0)
        return branches.update_if(due, act, carry, shares=(0.5, 0.5))[0]

    dues = jnp.array([True, False])
    first = jax.vmap(jax.grad(jax.jit(f)), (None, 0))(2.0, dues)
    assert first.tolist() == [12, 1]
    assert jax.grad(jax.grad(f))(3.0, True) == jax.hessian(f)(3.0, True) == 18


def test_the_derivative_of_update_if_adds_nothing_to_a_step(monkeypatch):
    def lowered():
        def step(due, x, y):
            return branches.update_if(due, lambda x: x * y, x, shares=(0.5, 0.5))

        return jax.jit(step).lower(True, jnp.ones(5000), jnp.ones(5000)).as_text()

    with_rule = lowered()
    monkeypatch.setattr(branches, "differentiable", lambda loop: loop())
    assert with_rule == lowered()
