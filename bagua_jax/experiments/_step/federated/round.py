"""A round of ``local_epochs``, as four pure functions.

::

    start = merge(server, begin(server))
    for each client:
        for each batch:  progress = local_step(...)
        handover = hand_over(...)      # its last step, up to the algorithm
    server = end(server, all handovers)
"""

import copy
from collections.abc import Callable
from typing import NamedTuple

import jax
import optax

from bagua_jax import branches
from bagua_jax._internal import remainders
from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.local_steps import ClientFacts, true_model
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import building, personal
from bagua_jax.experiments._step import gradients, reports
from bagua_jax.experiments._step.federated import old_models
from bagua_jax.experiments._step.federated.adapter import Adapter
from bagua_jax.experiments._step.federated.agreement import average, find_unequal
from bagua_jax.experiments._step.federated.choosing import method_of, shape_of
from bagua_jax.experiments._step.federated.method import STAND_INS, Call, GradientFns
from bagua_jax.experiments._step.federated.parts import Mask, Part, Tree, merge, pick
from bagua_jax.experiments._step.federated.roles import Leaf, Role, Roles
from bagua_jax.experiments._step.needs import AXIS, needs_of
from bagua_jax.experiments._step.sharing import Grid, Numbers
from bagua_jax.experiments._step.step import Inputs
from bagua_jax.experiments.tasks import Task
from bagua_jax.training._per_worker import convolutions, simulating


class Progress(NamedTuple):
    """The result of a client's step.

    Attributes:
        state: the leaves of its train state that steps change.
        updates: the optimizer's, which the algorithm has got.
        report: the step's numbers.
    """

    state: Part
    updates: optax.Updates
    report: jax.Array


class Samples(NamedTuple):
    """What the second gradients of a step are computed on."""

    batch: Tree
    whole: Tree  # all samples of the client; None if the batch stands for them
    task: gradients.TaskState | None  # before the step


class Handover(NamedTuple):
    """What a client brings to the end of its round. The cohort's are held at once.

    Attributes:
        state: the leaves of its train state that may differ from the server's.
        updates: those of its last step; ``None`` if they are added to the parameters.
        samples: ``None`` if the algorithm evaluates no second gradient.
    """

    state: Part
    updates: optax.Updates | None
    samples: Samples | None


class Outcome(NamedTuple):
    """The result of a round.

    Attributes:
        server: its next train state.
        clients: [m, ...], the leaves that clients keep.
        numbers: [m], what the algorithm has recorded in the last step.
        unequal: see ``agreement.find_unequal``.
    """

    server: Tree
    clients: Part
    numbers: dict[str, jax.Array]
    unequal: jax.Array


class Round:
    """The functions of a run's rounds.

    Attributes:
        changing: the leaves of :attr:`Progress.state`.
        is_adapted: whether the algorithm lacks ``client``.
        needs_samples: whether it evaluates second gradients.
        begins_alike: whether :meth:`begin` gives all clients the same. Otherwise it
            needs each client's own parameters, which an optimizer may copy.

    Raises:
        ConfigError: if the algorithm cannot take unequal steps.
    """

    def __init__(self, roles: Roles, task: Task):
        self._roles = roles
        self._run = run = roles.run
        self._task = task
        self._chain = chain = building.chain_of(run, task.stacks())
        needs = needs_of(run, task)
        self.needs_samples = needs.gradient or needs.full_gradient
        self.begins_alike = not personal.has_own_models(run)
        shape = shape_of(roles, task)
        self._method = method_of(roles, task, shape)
        self.is_adapted = isinstance(self._method, Adapter)
        is_narrow = any(map(remainders.is_narrow, jax.tree.leaves(roles.shapes.params)))
        self._hands_updates = shape.sees_updates or is_narrow
        # The counter of the optimizer's schedule advances once in a round.
        changing = roles.map(lambda leaf: not leaf.is_counter)
        of_optimizer, _ = chain.split(changing.opt_state)
        self.changing: Mask = changing._replace(
            opt_state=chain.join(of_optimizer, self._method.changes)
        )
        self._handed: Mask = roles.map(
            lambda leaf, changes: (
                changes if leaf.role is Role.SERVER else leaf.role is not Role.RESET
            ),
            self.changing,
        )

    def of_run(self, run: Run) -> "Round":
        """Return the round of a run that differs only in its numbers."""
        other = copy.copy(self)
        other._run = run
        other._chain = building.chain_of(run, self._task.stacks())
        other._method = self._method.of_run(run)
        return other

    @property
    def handover_shapes(self) -> Handover:
        """The shapes of a client's :class:`Handover`, without its samples."""
        state = self._roles.shapes
        updates = state.params if self._hands_updates else None
        return Handover(pick(self._handed, state), updates, None)

    def begin(self, server: Tree) -> Part:
        """Return the leaves that are new in a round: a reset optimizer, and a key."""
        _, algorithm = self._chain.split(server.opt_state)
        optimizer = self._chain.alone().init(server.params)
        fresh = server._replace(opt_state=self._chain.join(optimizer, algorithm))
        return _with_task_key(self._roles.having(Role.RESET, fresh), server, 0)

    def local_step(
        self, start: Tree, changed: Part, inputs: Inputs, place: jax.Array
    ) -> Progress:
        """Take a client's step, as if it were not its last one.

        Args:
            start: its train state at the start of the round.
            changed: the state of its last :class:`Progress`.
            inputs: its batch and its facts.
            place: [3] int: the round, the position in it, and the client's steps.
        """
        assert inputs.facts is not None
        state = merge(start, changed)
        _, algorithm = self._chain.split(state.opt_state)
        samples = Samples(inputs.batch, inputs.whole, getattr(state, "task", None))
        client = inputs.facts.id
        facts = inputs.facts
        model = true_model(state.params, facts)
        gradient = self._gradient(self._run.accumulate)
        loss, grads, task = gradient(model, samples.batch, samples.task, client)
        updates, optimizer = self._chain.local_update(
            grads, state.opt_state, state.params, facts
        )
        call = Call(updates, algorithm, state.params, facts, *place)
        result = self._method.alone(call, self._gradient_fns(samples, facts))
        opt_state = self._chain.join(optimizer, result.state)
        state = state._replace(params=result.params, opt_state=opt_state)
        if task is not None:
            state = state._replace(task=task)
        report = reports.pack({reports.LOSS: loss}, result.numbers, float)
        return Progress(pick(self.changing, state), updates, report)

    def hand_over(
        self, start: Tree, changed: Part, last: Progress, inputs: Inputs | None
    ) -> Handover:
        """Undo the algorithm's part of a client's last step; leaves get an axis [1]."""
        before = merge(start, changed)
        is_done = self._roles.map(lambda leaf: not leaf.is_exchanged)
        state = merge(before, pick(is_done, last.state))
        updates = last.updates
        if not self._hands_updates:
            state = state._replace(params=optax.apply_updates(state.params, updates))
            updates = None
        samples = None
        if inputs is not None:
            samples = Samples(inputs.batch, inputs.whole, getattr(before, "task", None))
        handover = Handover(pick(self._handed, state), updates, samples)
        return jax.tree.map(lambda x: x[None], handover)

    def end(
        self,
        server: Tree,
        handovers: Handover,
        facts: ClientFacts,
        number: jax.Array,
        steps: jax.Array,
        kept: Tree = None,
    ) -> Outcome:
        """Let the cohort finish its last steps, in which the algorithm exchanges.

        Args:
            server: its train state at the start of the round.
            handovers: [m, ...].
            facts: [m].
            number: [] int, the round's.
            steps: [m] int, each client's steps in the round.
            kept: the old models of late clients, unless ``facts`` have their lags.
        """
        roles = self._roles
        facts = old_models.with_lag(kept, server.params, facts)

        def last_step(handover: Handover, facts: ClientFacts, steps: jax.Array):
            state = merge(server, handover.state)
            optimizer, algorithm = self._chain.split(state.opt_state)
            updates = handover.updates
            if updates is None:
                updates = optax.tree.zeros_like(server.params)
            call = Call(
                updates, algorithm, state.params, facts, number, steps - 1, steps
            )
            fns = self._gradient_fns(handover.samples, facts)
            result = self._method.together(call, fns)
            opt_state = self._chain.join(optimizer, result.state)
            state = state._replace(params=result.params, opt_state=opt_state)
            return state, result.numbers, find_unequal(roles, state)

        def of_server(leaf: Leaf, old: jax.Array, rows: jax.Array) -> jax.Array:
            match leaf.role:
                case Role.SERVER if leaf.is_counter and not leaf.is_exchanged:
                    return branches.increment(old)
                case Role.SERVER:
                    return rows[0]
                case Role.AVERAGED:
                    aggregator = building.aggregator_of(self._run)
                    return average(rows, facts.weight, aggregator)
                case Role.PARTS:
                    return rows
            return old

        cohort, numbers, unequal = simulating.vmap(
            last_step, (0, 0, 0), 0, {AXIS: len(steps)}
        )(handovers, facts, steps)
        new = _with_task_key(roles.map(of_server, server, cohort), server, 1)
        return Outcome(new, roles.having(Role.CLIENT, cohort), numbers, unequal[0])

    def _gradient(self, parts: int) -> Callable[..., Tree]:
        """Return ``(params, batch, task state, client) -> loss, grads, task state``."""
        gradient = gradients.stateful_gradient(
            self._run, self._task, jax.value_and_grad, parts=parts
        )
        # Convolutions are slow in a loop.
        return convolutions.looped(gradient, 1) if parts > 1 else gradient

    def _gradient_fns(self, samples: Samples | None, facts: ClientFacts) -> GradientFns:
        if samples is None:  # the step may name them, but does not call them
            return STAND_INS

        def on(rows: Tree, parts: int) -> Callable[[optax.Params], optax.Updates]:
            gradient = self._gradient(parts)
            return lambda x: self._chain.prepare(
                gradient(true_model(x, facts), rows, samples.task, facts.id)[1]
            )

        whole = samples.batch if samples.whole is None else samples.whole
        return extra_args(on(samples.batch, self._run.accumulate), on(whole, 1))


class Jitted:
    """The functions of a :class:`Round`, for all runs of a grid.

    ``begin``, ``local_step`` and ``end`` first take the numbers of a run.
    """

    def __init__(self, functions: Round, grid: Grid):
        def with_numbers(method: Callable[..., Tree]) -> Callable[..., Tree]:
            def call(numbers: Numbers, *args: Tree) -> Tree:
                if not numbers:
                    return method(functions, *args)
                run = grid.with_numbers(functions._run, numbers)
                return method(functions.of_run(run), *args)

            call.__name__ = method.__name__
            return jax.jit(call)

        self.round = functions
        self.begin = with_numbers(Round.begin)
        self.local_step = with_numbers(Round.local_step)
        self.hand_over = jax.jit(functions.hand_over)
        self.end = with_numbers(Round.end)


def _with_task_key(state: Part, server: Tree, half: int) -> Part:
    """Split the server's key of the task: half 0 is this round's, and 1 the next's."""
    if not hasattr(server, "task"):
        return state
    key = jax.random.split(jax.random.wrap_key_data(server.task.key))[half]
    return state._replace(task=state.task._replace(key=jax.random.key_data(key)))
