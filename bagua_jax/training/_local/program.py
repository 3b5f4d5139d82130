"""The compiled program: each worker's step, then the algorithm."""

import itertools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import debugging, mesh_axes, precision
from bagua_jax._internal.workarounds import fusion
from bagua_jax.training._local import not_finite
from bagua_jax.training._local.analysis import marks
from bagua_jax.training._local.analysis.batches import Input
from bagua_jax.training._local.analysis.tracing import Traced
from bagua_jax.training._local.arrays import placing, trees
from bagua_jax.training._local.endings import NO_TAPE
from bagua_jax.training._local.state.layout import Arrays, Layout
from bagua_jax.training._local.worker import Worker
from bagua_jax.training._per_worker import home_mesh, simulating


class Program:
    """A step of all workers, for inputs of certain types.

    Attributes:
        jitted: ``(arrays, inputs) -> (arrays, other outputs, failed)``. ``failed`` is
            [n] bool, as in :func:`.not_finite.undo`.
        alone: the same without the algorithm, for arrays without its state.
        keeping: the same as ``alone``, but it does not overwrite the parameters.
        inputs: the inputs that it takes.
        shardings: of these inputs, on the layout's ``home``.
        forks: as in :class:`.marks.Flow`, until the first run has checked them.
        result: puts the outputs together.
        stacked_shapes: the shapes of the other outputs that have a worker axis.
    """

    def __init__(
        self,
        layout: Layout,
        traced: Traced,
        inputs: list[Input],
        flow: marks.Flow,
        found: marks.Found,
        trace_whole: Callable[[], Any] | None,
        *,
        own_outputs: Collection[int],
        donate: bool,
        undoes: bool,
    ):
        """With ``trace_whole``, other outputs get their shapes in the global step.

        But ``own_outputs`` keep their worker axis: no mean of them is the batch's.
        """
        self.inputs, self.result = inputs, traced.result
        self.shardings = [layout.on_home(placing.spec_of(x)) for x in inputs]
        self.forks = flow.forks
        self._layout, self._jaxpr, self._flow = layout, traced.jaxpr, flow
        self._found, self._shapes, self._undoes = found, None, undoes
        if trace_whole is not None:
            size, types = len(layout.stacked), traced.jaxpr.out_avals
            whole = trace_whole() if any(x.shape for x in types[size:]) else None
            if whole is not None and len(whole.out_avals) == len(types):
                types = whole.out_avals
            else:
                _require_no_rows(types[size:], found.outputs[size:], inputs)
            self._shapes = [
                None if k in own_outputs else x.shape for k, x in enumerate(types)
            ][size:]
        others = [*zip(traced.jaxpr.out_avals, _differs(found.outputs), strict=True)]
        self.stacked_shapes = [
            (layout.workers.shape[0], *x.shape)
            for k, (x, differs) in [*enumerate(others)][len(layout.stacked) :]
            if differs and (trace_whole is None or k in own_outputs)
        ]
        home = None if layout.home is layout.workers.mesh else layout.home
        is_moved = home is not None and home_mesh.needs_one_mesh(traced.jaxpr.jaxpr)
        home = None if is_moved else home
        self.jitted = self._jit(donate, home, exchanges=True)
        self.alone = self._jit(donate, home, exchanges=False)
        self.keeping: Any = _Keeping(self.alone, layout, donate)
        if is_moved:
            self.jitted = _Moving(self.jitted, layout, inputs)
            self.alone = _Moving(self.alone, layout, inputs)
            self.keeping = _Moving(self.keeping, layout, inputs)
        self._on_auto_axes = {x: self._jit(donate, None, x) for x in (False, True)}

    def debug(self, arrays: Arrays, inputs: list, *, exchanges: bool) -> tuple:
        """Run under JAX's flags for debugging, which need all arrays on one mesh."""
        run = debugging.watched(
            self._on_auto_axes[exchanges], not_finite.before_undoing
        )
        return _Moving(run, self._layout, self.inputs)(arrays, inputs)

    def _jit(self, donate: bool, home: Any, exchanges: bool) -> Any:
        workers = self._layout.workers
        shardings = None
        if workers.mesh is not None:
            state = self._layout.at_home if home else self._layout.shardings
            state = state if exchanges else state._replace(exchange=[])
            flags = placing.named(workers.mesh, P(workers.axes[0]))
            shardings = state, self._others_at_home() if home else None, flags

        def local_training(arrays, inputs):  # the name of the program in profiles
            if home:
                own = self._layout.workers.mesh.abstract_mesh  # type: ignore[union-attr]
                arrays, inputs = mesh_axes.moved_to((arrays, inputs), own)
            return self._run(arrays, inputs, exchanges)

        return jax.jit(
            local_training, donate_argnums=(0,) * donate, out_shardings=shardings
        )

    def _others_at_home(self) -> list:
        """Return the shardings of a worker's scalar outputs; XLA chooses the others."""
        layout = self._layout
        workers = layout.workers
        first = len(layout.stacked)
        others = slice(first, first + len(self.result.others.names()))
        rows = P(workers.axes[0]) if workers.shape[0] > 1 else P()
        types = self._jaxpr.out_avals[others]
        shapes = self._shapes or [None] * len(types)
        differing = _differs(self._found.outputs[others])
        return [
            None
            if x.shape
            else layout.on_home(rows if differs and shape is None else P())
            for x, differs, shape in zip(types, differing, shapes, strict=False)
        ]

    def _run(
        self, arrays: Arrays, inputs: list, exchanges: bool
    ) -> tuple[Arrays, list, jax.Array]:
        layout, old, size = self._layout, arrays.each, len(arrays.each)
        n = layout.workers.shape[0]
        inputs = [
            placing.split(x, *given.cut, n).reshape(n, *given.own.shape)
            if given.cut
            else x
            for x, given in zip(inputs, self.inputs, strict=True)
        ]
        failed, *outputs = self._on_each_worker([*old, *inputs])
        new, state, remainder = outputs[:size], arrays.exchange, arrays.remainder
        if exchanges:
            before, after = (layout.exact(x, remainder) for x in (old, new))
            exact, state = layout.exchange.update(before, after, state)
            new, remainder = layout.with_exact(new, exact, remainder)
        others = outputs[size : size + len(self.result.others.names())]
        if self._shapes is not None:
            blocks = next((x.cut[1] for x in self.inputs if x.cut), 1)
            differs = _differs(self._found.outputs[size:])
            others = [
                _combined(x, shape, blocks) if yes and shape is not None else x
                for x, yes, shape in zip(others, differs, self._shapes, strict=False)
            ]
        return Arrays(new, state, remainder), others, failed

    def _on_one_worker(self, index: jax.Array, *args: Any) -> list:
        """Run the step; return whether it has failed, and its outputs."""
        layout, old = self._layout, args[: len(self._layout.stacked)]
        groups = not_finite.groups(layout)
        tape = not_finite.tape_for(old, groups) if self._undoes else NO_TAPE
        worker = Worker(self._flow, index, tape=tape)
        outputs = list(
            map(jnp.asarray, worker.run(self._jaxpr, args, self._found.inputs))
        )
        new = [jnp.asarray(x, y.dtype) for x, y in zip(outputs, old, strict=False)]
        if self._undoes:
            new, failed = not_finite.undo(old, new, layout.stacked, groups, tape)
        else:
            failed = not_finite.in_sample([new[k] for k in not_finite.masters(layout)])
        return [failed, *new, *outputs[len(old) :]]

    def _on_each_worker(self, args: list) -> list:
        """Map :meth:`_on_one_worker`; arrays that differ are [n, ...]."""
        workers, found, run = self._layout.workers, self._found, self._on_one_worker
        takes, gives = [True, *_differs(found.inputs)], [True, *_differs(found.outputs)]
        args = [jnp.arange(workers.shape[0]), *args]

        if workers.mesh is None:
            in_axes, out_axes = (
                [0 if yes else None for yes in f] for f in (takes, gives)
            )
            return simulating.vmap(run, in_axes, out_axes, {None: workers.shape[0]})(
                *args
            )

        # Not vmap: XLA partitions some batched operations wrongly, or with collectives.
        def on_devices(*args):
            args = [x[0] if yes else x for x, yes in zip(args, takes, strict=True)]
            outputs = self._unfused(run(*self._unfused(args)))
            return [
                x[None] if yes else x for x, yes in zip(outputs, gives, strict=True)
            ]

        axis, sizes = workers.axes[0], workers.mesh.shape
        is_one_device = all(size == 1 for a, size in sizes.items() if a != axis)
        in_specs, out_specs = (
            [P(axis) if yes else P() for yes in f] for f in (takes, gives)
        )
        return jax.shard_map(
            on_devices,
            in_specs=tuple(in_specs),
            out_specs=out_specs,
            axis_names=set(sizes) if is_one_device else {axis},
            check_vma=False,  # the marks say which outputs are equal on all workers
        )(*args)

    def _unfused(self, arrays: list) -> list:
        """Keep XLA:CPU from fusing the worker axis of the state with computations.

        It would need more than half a model of additional memory. The state starts at
        the second array.
        """
        places = [k for k, yes in enumerate(self._layout.stacked, 1) if yes]
        stored = fusion.stored([arrays[k] for k in places], on="cpu", is_private=True)
        own = dict(zip(places, stored, strict=True))
        return [own.get(k, x) for k, x in enumerate(arrays)]


class _Moving:
    """Runs a program ``(arrays, inputs)`` that needs them on the workers' own mesh."""

    def __init__(self, program: Any, layout: Layout, inputs: list[Input]):
        self._program = program
        self._layout = layout
        self._shardings = [x.sharding for x in inputs]

    def __call__(self, arrays: Arrays, inputs: list) -> tuple:
        arrays, others, failed = self._program(*self._moved(arrays, inputs))
        return self._layout.to_home(arrays), others, failed

    def lower(self, arrays: Arrays, inputs: list) -> jax.stages.Lowered:
        """Lower the program."""
        return self._program.lower(*self._moved(arrays, inputs))

    def trace(self, arrays: Arrays, inputs: list) -> jax.stages.Traced:
        """Trace the program."""
        return self._program.trace(*self._moved(arrays, inputs))

    def _moved(self, arrays: Arrays, inputs: list) -> tuple[Arrays, list]:
        return self._layout.put(arrays), list(map(placing.put, inputs, self._shardings))


class _Keeping:
    """Runs a program ``(arrays, inputs)`` that may overwrite all but the parameters."""

    def __init__(self, program: Any, layout: Layout, donate: bool):
        self._kept = {*itertools.chain(layout.params.indices, *layout.ties.copies)}

        # JAX pairs donated arrays with the first outputs of their shape.
        def local_training(others, kept, inputs):
            arrays, *results = program(self._joined(others, kept), inputs)
            return *self._split(arrays), results

        self._jitted = jax.jit(local_training, donate_argnums=(0,) * donate)

    def __call__(self, arrays: Arrays, inputs: list) -> tuple:
        others, kept, results = self._jitted(*self._split(arrays), inputs)
        return self._joined(others, kept), *results

    def lower(self, arrays: Arrays, inputs: list) -> jax.stages.Lowered:
        """Lower the program."""
        return self._jitted.lower(*self._split(arrays), inputs)

    def _split(self, arrays: Arrays) -> tuple[Arrays, dict[int, Any]]:
        others = [None if k in self._kept else x for k, x in enumerate(arrays.each)]
        return arrays._replace(each=others), {k: arrays.each[k] for k in self._kept}

    def _joined(self, others: Arrays, kept: dict[int, Any]) -> Arrays:
        return others._replace(each=[kept.get(k, x) for k, x in enumerate(others.each)])


def _differs(found: Sequence[int]) -> list[bool]:
    return [bool(mark & marks.DIFFERS) for mark in found]


def _require_no_rows(types: Sequence[Any], found: Sequence[int], inputs: list[Input]):
    """Refuse outputs that would be averaged, although they may be a batch's rows."""
    divided = [x for x in inputs if x.own.shape != x.whole.shape]
    rows = {x.own.shape[x.cut[0]] for x in divided if x.cut and x.own.ndim > x.cut[0]}
    for x, differs in zip(types, _differs(found), strict=True):
        if differs and rows & set(x.shape):
            raise ValueError(
                'local_training: metrics="mean" would average an output of shape '
                f"{x.shape} over the workers, although it may have an entry for each "
                "row. That cannot be checked, because the step accepts only one "
                'worker\'s rows. Pass metrics="each", or let the step read the batch '
                "size from the batch's shape."
            )


def _combined(x: jax.Array, shape: tuple[int, ...], blocks: int) -> jax.Array:
    """Give an output [n, ...] its usual shape: average a metric, and join rows.

    One that grows with the batch in another way, such as all pairs of rows, stays.
    """
    n, *own = x.shape
    for d, length in enumerate(own):
        if shape == (*own[:d], n * length, *own[d + 1 :]) and n > 1:
            return placing.join(x, d, 1 if length % blocks else blocks)
    if shape != tuple(own):
        return x
    return x[0] if trees.is_key(x) else jnp.mean(x, 0, dtype=precision.wide_dtype(x))
