"""To whom each leaf of the train state belongs, and where it is kept."""

import dataclasses
import enum
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P
from jax.tree_util import DictKey, GetAttrKey, keystr

from bagua_jax import Workers
from bagua_jax._internal import remainders
from bagua_jax.experiments.config import Run, catalog
from bagua_jax.experiments.config._participation import field_of
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs._training.step import functions, model_state
from bagua_jax.experiments.tasks import Task

# Up to these sizes all clients' state is on the device. One call then takes many
# rounds, and runs of a sweep share a program.
_MAX_TABLE_BYTES, _MAX_TABLE_ROWS = 2**26, 4_096
# States of optax that count for a schedule, by name because it exports only the first.
_SCHEDULES = "ScaleByScheduleState", "WrappedScheduleState", "WeightDecaySchedule"


class Role(enum.Enum):
    """What happens to a leaf between two rounds."""

    SERVER = "is equal in the cohort, and passes to the next one"
    AVERAGED = "is averaged over the cohort, and passes to the next one"
    PARTS = "is the server's, in one part for each worker: the error of its compression"
    CLIENT = "stays with its client until that one's next round"
    RESET = "starts anew"


class Leaf(NamedTuple):
    """A leaf of the train state.

    Attributes:
        path: its name in a checkpoint.
        like: its shape and dtype on one worker.
        role: its role.
        rows: length of its leading axis on the device; 0 if it has none.
    """

    path: str
    like: jax.ShapeDtypeStruct
    role: Role
    rows: int

    @property
    def is_counter(self) -> bool:
        """Whether it counts the steps of the server."""
        is_integer = jnp.issubdtype(self.like.dtype, jnp.integer)
        return self.role is Role.SERVER and is_integer and not self.like.shape


class RoundState(NamedTuple):
    """The state of a run with a server, on the device.

    Attributes:
        cohort: a train state with the rows that :class:`Leaf` states.
        server: parameters and model state at the start of the round; ``None`` if a
            round is one step.
    """

    cohort: Any
    server: Any


class Roles(NamedTuple):
    """The leaves of a run's train state.

    Attributes:
        run: the run.
        structure: the tree of the train state.
        leaves: its leaves.
        means: by the index of a server's leaf, that of the clients' leaf whose mean it
            is.
        is_hosted: whether the clients' leaves are on the host between their rounds.
    """

    run: Run
    structure: Any
    leaves: list[Leaf]
    means: dict[int, int]
    is_hosted: bool

    def having(self, role: Role) -> list[int]:
        """Return the indices of the leaves with a role."""
        return [i for i, leaf in enumerate(self.leaves) if leaf.role is role]

    @property
    def client_bytes(self) -> int:
        """The size of one client's state."""
        return size_of([self.leaves[i].like for i in self.having(Role.CLIENT)])

    def arrange(self, initial: Any) -> RoundState:
        """Convert the train state of a cohort that has taken no step."""
        leaves = []
        for leaf, x in zip(self.leaves, jax.tree.leaves(initial), strict=True):
            x = x[0] if x.ndim > leaf.like.ndim else x
            leaves.append(
                jnp.broadcast_to(x, (leaf.rows, *x.shape)) if leaf.rows else x
            )
        return self.between_rounds(leaves)

    def between_rounds(self, leaves: list[Any]) -> RoundState:
        """Make the state from leaves in which every worker has the server's model."""
        state = RoundState(self.structure.unflatten(leaves), None)
        return (
            state._replace(server=self.model(state))
            if catalog._period(self.run) > 1
            else state
        )

    def model(self, state: RoundState) -> tuple[Any, Any]:
        """Return the server's parameters and model state."""
        if state.server is not None:
            return state.server
        own, rows = state.cohort, self.structure.unflatten(x.rows for x in self.leaves)
        return jax.tree.map(
            lambda x, rows: x[0] if rows else x,
            (own.params, model_state(own)),
            (rows.params, model_state(rows)),
        )


def size_of(tree: Any) -> int:
    """Return the bytes of a tree of arrays or shapes."""
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))


def of_cohort(run: Run) -> Run:
    """Return the run as the workers of one round see it: they are all there are."""
    if not run.is_sampled:
        return run
    run, _ = catalog._evaluate(run)  # formulas are about all clients
    return dataclasses.replace(
        run, workers=run.taking, participation=None, placement=""
    )


def find(run: Run, task: Task) -> Roles:
    """Give each leaf its role, by its type and by the algorithm's ``Sampling``.

    Raises:
        ConfigError: if the ``Sampling`` names a field that the state lacks.
    """
    workers = Workers.simulate(run.taking)
    init, _ = functions(run, task, workers.axis_name)
    params = jax.eval_shape(task.init, jax.random.key(0))
    flat, structure = jax.tree.flatten_with_path(
        jax.eval_shape(workers.spmd(init), params)
    )
    varies = [spec != P() for spec in jax.tree.leaves(workers.specs(init, params))]
    state: Any = structure.unflatten(range(len(flat)))  # each leaf is its own index
    optimizer, algorithm = _parts(run, state.opt_state)
    roles = [Role.CLIENT if own else Role.SERVER for own in varies]

    def declare(part: Any, role: Role) -> None:
        for i in jax.tree.leaves(part):
            roles[i] = role

    # Adam's counter is equal on all workers, but counts the steps of its moments.
    is_reset = run.local_epochs and run.client_optimizer != "keep"
    declare(optimizer, Role.RESET if is_reset else Role.CLIENT)
    for part in jax.tree.leaves(optimizer, is_leaf=is_schedule):
        if is_schedule(part) or (is_key(flat[part][1]) and not varies[part]):
            declare(part, Role.SERVER)
    declare(_fields(algorithm, "owner"), Role.PARTS)
    declare(model_state(state), Role.AVERAGED)
    servers, means = _declared(run, algorithm)
    declare((state.params, remainders.find(algorithm), servers, [*means]), Role.SERVER)

    likes = [
        jax.ShapeDtypeStruct(x.shape[own:], x.dtype)
        for (_, x), own in zip(flat, varies, strict=True)
    ]
    each = size_of(
        [x for x, role in zip(likes, roles, strict=True) if role is Role.CLIENT]
    )
    is_large = each * run.workers > _MAX_TABLE_BYTES or run.workers > _MAX_TABLE_ROWS
    is_hosted = bool(each and (run.local_epochs or is_large))

    def rows(role: Role, is_own: bool) -> int:
        if run.local_epochs:  # clients train one after the other
            return run.taking * (role is Role.PARTS)
        if role is Role.CLIENT:
            return run.taking if is_hosted else run.workers
        return run.taking * is_own

    leaves = [
        Leaf(keystr(path), like, role, rows(role, own))
        for (path, _), like, role, own in zip(flat, likes, roles, varies, strict=True)
    ]
    return Roles(run, structure, leaves, means, is_hosted)


def is_schedule(state: Any) -> bool:
    """Return whether a node of an optimizer's state is the counter of a schedule."""
    return type(state).__name__ in _SCHEDULES


def is_key(x: Any) -> bool:
    """Return whether an array holds typed random keys."""
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def _parts(run: Run, opt_state: Any) -> tuple[Any, Any]:
    """Return the states of the clients' optimizer, if any, and of the algorithm."""
    chain = opt_state.inner_state if run.on_nan == "skip" else opt_state
    placement = catalog.entry(run.algorithm.name).placement
    if placement == "weight":
        return chain
    return None, chain[0] if placement == "gradient" else chain


def _declared(run: Run, algorithm: Any) -> tuple[list[Any], dict[int, int]]:
    """Return the leaves of ``Sampling.server``, and those of ``Sampling.means``."""
    sampling = catalog.entry(run.algorithm.name).sampling
    assert sampling is not None  # the config was checked

    def leaves(name: str) -> list[int]:
        if not (found := _fields(algorithm, name)):
            raise ConfigError(
                f"{field_of(run)}: the Sampling of {run.algorithm.name} names "
                f"{name!r}, and its state has no such field. Make the state a "
                "NamedTuple or a dict."
            )
        return jax.tree.leaves(found)

    means = {}
    for mean, each in sampling.means.items():
        means |= dict(zip(leaves(mean), leaves(each), strict=False))
    servers = [sampling.server] if isinstance(sampling.server, str) else sampling.server
    return [*map(leaves, servers)], means


def _fields(state: Any, name: str) -> list[Any]:
    """Return the fields of a name that are nearest to the top of a state.

    Deeper ones may be parameters of the same name.
    """
    level = [state]
    while level:
        children = [
            (path[0], child)
            for node in level
            for path, child in jax.tree.leaves_with_path(
                node, is_leaf=lambda x, node=node: x is not node
            )
            if path
        ]
        keys = GetAttrKey(name), DictKey(name)
        if found := [child for key, child in children if key in keys]:
            return found
        level = [child for _, child in children]
    return []
