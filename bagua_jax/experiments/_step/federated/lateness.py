"""Refuse a method whose late clients need more than :mod:`.old_models` has."""

from collections.abc import Callable

import jax

from bagua_jax._internal import extra_args, jaxprs, remainders
from bagua_jax._internal.jaxprs import offsets
from bagua_jax._internal.workarounds import fusion
from bagua_jax.experiments._config import ConfigError, names
from bagua_jax.experiments._setup import building
from bagua_jax.experiments._step import gradients, stepping
from bagua_jax.experiments._step.federated import field_flow, moved
from bagua_jax.experiments._step.federated.parts import Tree, row
from bagua_jax.experiments._step.federated.roles import Role, Roles, split
from bagua_jax.experiments._step.needs import AXIS, Needs
from bagua_jax.experiments.tasks import Task


def check(roles: Roles, task: Task, source: stepping.Source) -> None:
    """Raise ``ConfigError`` if late clients would compute something else."""
    if obstacle := _obstacle(roles, task, source):
        raise ConfigError(
            f"algorithms.{roles.run.label}.wait: {obstacle} With max_staleness: 0 in "
            "wait, no client is late."
        )


def _obstacle(roles: Roles, task: Task, source: stepping.Source) -> str:
    run = roles.run
    if remainders.has_narrow(roles.server_params):
        return (
            "16-bit parameters would round the model of a late client. Use float32 "
            "parameters with compute: bfloat16."
        )
    if read := moved.moved_fields(roles, task).down:
        return (
            f"the clients of {run.algorithm.name} read the server's {', '.join(read)}, "
            "and late ones would see its future."
        )
    has_state = any(leaf.role is Role.AVERAGED for leaf in roles.leaves)
    if has_state and _gradient_reads_state(roles, task, source):
        return (
            "the task's gradient reads the model's state, and late clients would see "
            "its future."
        )
    optimizer = building.chain_of(run, task.stacks()).optimizer
    # With local_steps, a late client's optimizer starts from its true model.
    starts_on_server = run._resets_optimizer and run._is_by_rounds
    if starts_on_server and _reads_first(optimizer.init, roles.shapes.params):
        return (
            f"{run.optimizer.name} starts from a copy of the server's model, and late "
            "clients would see its future. Write client_optimizer: keep."
        )
    if names.is_own(run.algorithm.name):
        return _of_own_method(roles, task, source.needs)
    return ""


def _gradient_reads_state(roles: Roles, task: Task, source: stepping.Source) -> bool:
    """BatchNorm's does not: in training it only writes its running statistics."""
    compute = gradients.stateful_gradient(roles.run, task, jax.value_and_grad)
    batch = row(source.feed.batch(0, [0]), 0)

    def gradient(model: Tree, state: Tree, batch: Tree) -> Tree:
        return compute(state.params, batch, state.task._replace(model=model), 0)[1]

    return _reads_first(gradient, roles.shapes.task.model, roles.shapes, batch)


def _reads_first(function: Callable[..., Tree], first: Tree, *others: Tree) -> bool:
    """Return whether a function's result depends on the values of an argument."""
    marks = [True] * len(jax.tree.leaves(first))
    marks += [False] * len(jax.tree.leaves(others))
    traced = jax.make_jaxpr(function)(first, *others)
    return any(
        jaxprs.propagate(traced, marks, any, lambda eqn, x: [any(x)] * len(eqn.outvars))
    )


def _of_own_method(roles: Roles, task: Task, needs: Needs) -> str:
    """Follow a shift of the model; it must cancel in all but the model itself."""
    run = roles.run
    tx = field_flow.algorithm_of(run, task)
    leaves = jax.tree.leaves(split(run, task, roles.tree)[1])
    params = roles.exchanged_params

    def step(state: Tree, params: Tree, updates: Tree) -> Tree:
        extra = extra_args.extra_args(lambda _: updates)
        return tx.update(updates, state, params, **extra)[1]

    trace = jax.make_jaxpr(step, axis_env=[(AXIS, run.taking)])
    with fusion.unordered_buckets(), extra_args.starts_from_init(True):
        traced = trace(split(run, task, roles.shapes)[1], params, params)
    copies = moved.copies_of_params(roles, task)
    count = len(jax.tree.leaves(params))
    shifts = [float(x.path in copies) for x in leaves] + [1.0] * count + [0.0] * count
    sent, kept = offsets.follow(traced, AXIS, shifts)
    keeps_model = any(
        shift and leaf.role is Role.CLIENT and leaf.path not in roles.unread
        for leaf, shift in zip(leaves, kept, strict=True)
    )
    if keeps_model and (needs.gradient or needs.full_gradient):
        return (
            f"the clients of {run.algorithm.name} keep a model between their jobs, and "
            "a late client's second gradient would be taken at another point."
        )
    if (keeps_model or sent - {0, 1}) and "model" not in needs.reads:
        return (
            f"the clients of {run.algorithm.name} use their model itself, and not only "
            "its change. A late client's step gets the newest model plus that change. "
            "Take the argument client, and read the true model as client.model(y)."
        )
    return ""
