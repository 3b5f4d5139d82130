"""The fields of a state that travel between a server and its clients."""

import dataclasses
import re

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step.federated import field_flow
from bagua_jax.experiments._step.federated.parts import is_key, size_of
from bagua_jax.experiments._step.federated.roles import Leaf, Role, Roles, split
from bagua_jax.experiments._step.needs import AXIS
from bagua_jax.experiments.tasks import Task
from bagua_jax.wire._links import Parts


@dataclasses.dataclass(frozen=True)
class Moved:
    """The fields that the runner moves in a round.

    Attributes:
        up: those of a client that the server averages.
        down: those of the server that a client reads, besides the model.
        follow_messages: whether a client with all messages can compute the latter.
    """

    up: Parts
    down: Parts
    follow_messages: bool = False


def moved_fields(roles: Roles, task: Task) -> Moved:
    """Find the fields that the runner moves in a round, besides the model."""
    run = roles.run
    _, state = split(run, task, roles.tree)
    leaves = {leaf.path: leaf for leaf in jax.tree.leaves(state)}
    of_server = [
        leaf
        for leaf in leaves.values()
        if leaf.role is Role.SERVER and not (leaf.is_remainder or is_key(leaf.like))
    ]
    if all(leaf.is_counter for leaf in of_server):
        return Moved({}, {})
    try:
        flow = field_flow.follow(roles, task)
    except Exception as error:  # it may refuse a round of one step
        warn(f"{run.label}: the links leave out the fields of its state: {error}")
        return Moved({}, {})
    # A mean that the step computes is in its messages already.
    up = [
        leaves[x.mean_of]
        for x in of_server
        if x.mean_of and x.path not in flow.averaged
    ]
    read = [x for x in of_server if x.path in flow.sent and x.path in flow.learned]
    # One field that starts as a copy of the model, such as an anchor, is the model.
    has_model = bool(jax.tree.leaves(roles.server_params))
    candidates = [x.path for x in read if has_model and x.path in flow.like_model]
    copies = copies_of_params(roles, task) if candidates else {}
    anchor = {copies[path]: path for path in candidates if path in copies}.values()
    down = [x for x in read if x.path not in anchor]
    is_derived = flow.is_served or not catalog.entry(run.algorithm.name).own_params
    is_derived &= not any(x.mean_of and x.path not in flow.averaged for x in down)
    return Moved(_by_field(roles, up), _by_field(roles, down), is_derived)


def _by_field(roles: Roles, leaves: list[Leaf]) -> Parts:
    """Add up leaves under the last name in their paths that is no parameter's."""
    params = [x.path.removeprefix(".params") for x in roles.leaves if x.is_param]
    parts: Parts = {}
    for leaf in leaves:
        path = min(map(leaf.path.removesuffix, params), key=len)
        name = "field " + re.findall(r"\w+", path)[-1]
        parts[name] = parts.get(name, 0) + size_of(leaf.like)
    return parts


def copies_of_params(roles: Roles, task: Task) -> dict[str, float]:
    """Find the leaves that ``init`` copies; copies of one parameter get one number."""
    shapes, structure = jax.tree.flatten(roles.exchanged_params)
    numbers = [-3.0 - i for i in range(len(shapes))]
    tx = field_flow.algorithm_of(roles.run, task)

    def first_elements() -> list[ArrayLike]:
        params = [
            jnp.full(x.shape, number) for x, number in zip(shapes, numbers, strict=True)
        ]
        state = map(jnp.ravel, jax.tree.leaves(tx.init(structure.unflatten(params))))
        return [0 if is_key(x) else x[:1].real.sum() for x in state]

    values = jax.jit(
        jax.vmap(first_elements, axis_name=AXIS, axis_size=roles.run.taking)
    )()
    # Narrow parameters add remainders at the end.
    pairs = zip(
        jax.tree.leaves(split(roles.run, task, roles.tree)[1]),
        jax.device_get(values),
        strict=False,
    )
    return {leaf.path: float(x[0]) for leaf, x in pairs if x[0] in numbers}
