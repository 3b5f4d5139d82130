"""To whom each leaf of the train state belongs, and where it is kept."""

import dataclasses
import enum
from collections.abc import Callable, Iterable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P
from jax.tree_util import keystr
from jax.typing import ArrayLike

from bagua_jax import Workers
from bagua_jax._internal import remainders, state_fields
from bagua_jax.algorithms._client import CountedState
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._config.participation import field_of
from bagua_jax.experiments._setup import building, catalog, personal
from bagua_jax.experiments._setup import server as _server
from bagua_jax.experiments._setup.chain import Chain
from bagua_jax.experiments._setup.pacing import is_schedule
from bagua_jax.experiments._step.federated.parts import (
    Part,
    Tree,
    is_key,
    pick,
    size_of,
)
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.step import functions, model_state
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import Task

# Up to these sizes all clients' state is on the device. One call then takes many
# rounds, and runs of a sweep share a program.
_MAX_TABLE_BYTES, _MAX_TABLE_ROWS = 2**26, 4_096


class Role(enum.Enum):
    """What happens to a leaf between two rounds."""

    SERVER = "is equal in the cohort, and passes to the next one"
    AVERAGED = "is averaged over the cohort, and passes to the next one"
    PARTS = "is the server's, in one part for each worker: the error of its compression"
    CLIENT = "stays with its client until that one's next round"
    RESET = "starts anew"


@dataclasses.dataclass(frozen=True)
class Leaf:
    """A leaf of the train state.

    Attributes:
        path: its name in a checkpoint.
        like: its shape and dtype on one worker.
        role: its role.
        rows: length of its leading axis on the device; 0 if it has none.
        is_exchanged: whether it is a parameter, or in the algorithm's state.
        is_remainder: whether it holds the rounding errors of a narrow parameter.
        mean_of: the path of the clients' leaf whose mean it is, if any.
    """

    path: str
    like: jax.ShapeDtypeStruct
    role: Role
    rows: int
    is_exchanged: bool
    is_remainder: bool
    mean_of: str | None

    @property
    def is_param(self) -> bool:
        """Whether it is a parameter."""
        return self.path.startswith(".params")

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
        unequal: [] int32, what :mod:`.agreement` has found in the rounds so far.
        versions: if clients can be late, the old models; see :mod:`.old_models`.
    """

    cohort: Tree
    server: Tree
    unequal: ArrayLike = np.int32(0)
    versions: Tree = None


@dataclasses.dataclass(frozen=True)
class Roles:
    """The leaves of a run's train state.

    Attributes:
        run: the run.
        tree: a train state with a :class:`Leaf` in place of each array.
        period: the recorded steps of a round.
        is_hosted: whether the clients' leaves are on the host between their rounds.
        unread: the paths of leaves that change no result; see ``fields.with_unread``.
    """

    run: Run
    tree: Tree
    period: int
    is_hosted: bool
    unread: frozenset[str] = frozenset()

    @property
    def leaves(self) -> list[Leaf]:
        """All leaves, in the order of the tree."""
        return jax.tree.leaves(self.tree)

    def map(self, fn: Callable[..., object], *states: Part) -> Tree:
        """Call ``fn(leaf, *arrays)`` for each leaf of some train states."""
        return jax.tree.map(fn, self.tree, *states)

    def having(self, role: Role, state: Part) -> Part:
        """Return the leaves of a train state that have a role."""
        return self.map(lambda leaf, x: x if leaf.role is role else None, state)

    @property
    def shapes(self) -> Tree:
        """The shapes and dtypes of one worker's train state."""
        return self.map(lambda leaf: leaf.like)

    @property
    def exchanged_params(self) -> Part:
        """The shapes of the parameters that the algorithm sees."""
        return personal.exchanged(self.run, self.shapes.params)

    @property
    def server_params(self) -> Part:
        """The shapes of the parameters that the server has."""
        return self.having(Role.SERVER, self.shapes).params

    def arrange(self, initial: Tree) -> RoundState:
        """Convert the train state of a cohort that has taken no step."""

        def with_rows(leaf: Leaf, x: jax.Array) -> jax.Array:
            if leaf.rows == self.run.workers and x.shape == (
                leaf.rows,
                *leaf.like.shape,
            ):
                return x  # the cohort is everyone
            x = x[0] if x.ndim > leaf.like.ndim else x
            return jnp.broadcast_to(x, (leaf.rows, *x.shape)) if leaf.rows else x

        return self.between_rounds(self.map(with_rows, initial))

    def between_rounds(self, cohort: Tree) -> RoundState:
        """Make the state in which every worker has the server's model."""
        state = RoundState(cohort, None)
        return state._replace(server=self.model(state)) if self.period > 1 else state

    def model(self, state: RoundState) -> tuple[Tree, Tree]:
        """Return the server's parameters and model state; it lacks personal leaves."""
        if state.server is not None:
            return state.server

        def of_server(leaf: Leaf, x: jax.Array) -> jax.Array | None:
            if leaf.role is Role.CLIENT:
                return None
            return x[0] if leaf.rows else x

        return jax.tree.map(
            of_server,
            (self.tree.params, model_state(self.tree)),
            (state.cohort.params, model_state(state.cohort)),
        )


def find(parts: RunParts) -> Roles:
    """Give each leaf its role, by its type and by the algorithm's ``Sampling``.

    Raises:
        ConfigError: if the ``Sampling`` names a field that the state lacks, or
            ``personal`` selects nothing or everything.
    """
    run = parts.run
    workers = Workers.simulate(_server.of_cohort(run).shape)
    init, _ = functions(parts, workers.axis_name)
    params = jax.eval_shape(parts.task.init, jax.random.key(0))
    stacked = jax.eval_shape(workers.spmd(init), params)
    paths = jax.tree.map_with_path(lambda path, _: keystr(path), stacked)
    varies, shapes = {}, {}
    leaves = map(jax.tree.leaves, (paths, stacked, workers.specs(init, params)))
    for path, x, spec in zip(*leaves, strict=True):
        varies[path] = spec != P()
        shapes[path] = jax.ShapeDtypeStruct(x.shape[varies[path] :], x.dtype)
    roles = {path: Role.CLIENT if varies[path] else Role.SERVER for path in varies}

    def declare(part: Tree, role: Role) -> None:
        roles.update(dict.fromkeys(jax.tree.leaves(part), role))

    optimizer, algorithm = _split(parts.chain, paths)
    # Adam's counter is equal on all workers, but counts the steps of its moments.
    declare(optimizer, Role.RESET if run._resets_optimizer else Role.CLIENT)
    for part in jax.tree.leaves(optimizer, is_leaf=is_schedule):
        if is_schedule(part) or (is_key(shapes[part]) and not varies[part]):
            declare(part, Role.SERVER)
    declare(_fields(algorithm, "owner"), Role.PARTS)
    declare(model_state(paths), Role.AVERAGED)
    of_server, means = _declared(run, algorithm)
    of_rounding = remainders.find(algorithm)
    declare((paths.params, of_rounding, of_server, [*means]), Role.SERVER)
    if personal.has_own_models(run):
        model = paths.params, model_state(paths)
        declare(pick(personal.kept(run, parts.task), model), Role.CLIENT)
    if personal.leaves_whole_models(run.algorithm.name):
        declare(of_rounding, Role.CLIENT)

    client_bytes = size_of([shapes[x] for x in roles if roles[x] is Role.CLIENT])
    is_hosted = client_bytes > 0 and _needs_host(run, client_bytes)
    exchanged = {*jax.tree.leaves((paths.params, algorithm))}

    def describe(path: str) -> Leaf:
        if run._is_by_rounds:  # clients train one after the other
            rows = run.taking * (roles[path] is Role.PARTS)
        elif roles[path] is Role.CLIENT:
            rows = run.taking if is_hosted else run.workers
        else:
            rows = run.taking * varies[path]
        return Leaf(
            path,
            shapes[path],
            roles[path],
            rows,
            is_exchanged=path in exchanged,
            is_remainder=path in of_rounding,
            mean_of=means.get(path),
        )

    return Roles(run, jax.tree.map(describe, paths), building.period(run), is_hosted)


def _needs_host(run: Run, client_bytes: int) -> bool:
    """Return whether the state of all clients cannot be a table on one device."""
    if personal.has_own_models(run):  # it is scored, also inside a round
        return True
    if run._is_by_rounds or not run.is_sampled:
        return run._is_by_rounds
    return (
        client_bytes * run.workers > _MAX_TABLE_BYTES
        or run.workers > _MAX_TABLE_ROWS
        or run.where != "simulate"
        or run._is_by_size  # only the store knows the weights of absent clients
    )


def split(run: Run, task: Task, state: Tree) -> tuple[Tree, Tree]:
    """Return the states of the clients' optimizer and of the algorithm."""
    return _split(building.chain_of(run, task.stacks()), state)


def _split(chain: Chain, state: Tree) -> tuple[Tree, Tree]:
    skips = chain.run.on_nan == "skip"
    return chain.split(state.opt_state.inner_state if skips else state.opt_state)


def paths_of(run: Run, task: Task, names: Iterable[str]) -> dict[str, list[str]]:
    """Return the paths of the leaves in those fields that an algorithm's state has."""
    workers = Workers.simulate(_server.of_cohort(run).shape)
    init, _ = functions(RunParts(run, task), workers.axis_name)
    params = jax.eval_shape(task.init, jax.random.key(0))
    stacked = jax.eval_shape(workers.spmd(init), params)
    paths = jax.tree.map_with_path(lambda path, _: keystr(path), stacked)
    found = {name: _fields(split(run, task, paths)[1], name) for name in names}
    return {name: jax.tree.leaves(fields) for name, fields in found.items() if fields}


def _declared(run: Run, algorithm: Tree) -> tuple[list[list[str]], dict[str, str]]:
    """Return the paths of ``Sampling.server``, and those of ``Sampling.means``."""
    sampling = catalog.entry(run.algorithm.name).sampling
    assert sampling is not None  # the config was checked

    def leaves(name: str) -> list[str]:
        if not (fields := _fields(algorithm, name)):
            raise ConfigError(
                f"{field_of(run)}: the Sampling of {run.algorithm.name} names "
                f"{name!r}, and its state has no such field. Make the state a "
                "NamedTuple or a dict."
            )
        return jax.tree.leaves(fields)

    means = {}
    for mean, each in sampling.means.items():
        means |= dict(zip(leaves(mean), leaves(each), strict=False))
    servers = [sampling.server] if isinstance(sampling.server, str) else sampling.server
    return [*map(leaves, servers)], means


def _fields(state: Tree, name: str) -> list[Tree]:
    return state_fields.nearest(
        state, name, lambda x: x.inner if isinstance(x, CountedState) else x
    )
