"""Compile a training step as several programs, so that exchanges overlap with compute.

XLA runs the operations of a CPU program one after the other, so nothing is computed
during an exchange. It also fuses operations that would be faster in separate programs.
:func:`split` cuts a step at each exchange (collective), and at each value that the
library has marked, such as a packed bucket, or a mean before its compression. The
exchanges run on their own thread, in the same order on all workers, while other
programs compute. The exchange of the last layers' gradients overlaps with the rest of
the backward pass. In a loop of steps, the last messages of a step overlap with the next
forward pass. Results do not change.
"""

from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax._internal.checks import require_at_least
from bagua_jax._internal.jaxprs import as_traced, called
from bagua_jax._internal.replication import varying_axes
from bagua_jax._internal.workarounds.fusion import in_place_on_cpu
from bagua_jax.experimental._grouping import Group, group_operations
from bagua_jax.experimental._operations import FlatStep, TracedStep, condition_of
from bagua_jax.training._per_worker import meshes
from bagua_jax.training.workers import Workers
from bagua_jax.wire import WireCount, count

__all__ = ["Program", "Split", "split"]

_REPLICATED = P()


class Program(NamedTuple):
    """One program of a step."""

    kind: Literal["compute", "exchange"]
    run: Any  # jitted function of global arrays
    reads: tuple[int, ...]  # IDs of its input values
    makes: tuple[int, ...]  # IDs of its results
    frees: tuple[int, ...]  # values that no later program needs
    arguments: tuple[jax.ShapeDtypeStruct, ...]


def split(
    workers: Workers,
    fn: Callable[..., Any],
    in_specs: Any = _REPLICATED,
    *,
    message_bytes: int | None = None,
    donate_argnums: int | Sequence[int] = (),
) -> "Split":
    """Compile a per-worker function as several programs that overlap.

    Use it like ``workers.spmd(fn, in_specs)``. It helps on CPUs with one worker per
    process, where exchanges then overlap with compute. On GPU and TPU XLA overlaps them
    in a single program.

    The traced function is cut at every exchange (collective), and at every value that
    the library has marked, such as a packed bucket. Operations between two cuts are
    compiled together, and run right before the first exchange that needs them. A branch
    with an exchange is chosen on the host: its condition is computed first, and only
    the programs of this branch run. A ``lax.scan`` with exchanges and up to 32
    iterations is unrolled; its iterations share their compiled programs. Longer loops,
    ``while_loop``, and branches whose condition depends on an exchange stay a single
    program. If this process has one device, exchanges run on a thread, in an order that
    only depends on the function; otherwise all programs run one after the other.

    In a scan over batches, the last messages of a step overlap with the forward pass of
    the next one. Reshapes and casts of donated arguments are recomputed instead of
    copied. With one XLA thread per process, set ``jax_cpu_enable_async_dispatch`` to
    ``False`` before JAX starts its backend.

    Args:
        workers: workers that run on devices, one device each.
        fn: per-worker function of positional arguments, as for ``Workers.spmd``.
        in_specs: as for ``Workers.spmd``.
        message_bytes: maximum bytes that a worker sends to another at once in an
            all-to-all; larger ones are split into rounds. ``None`` sends everything at
            once, which is best if switches do not drop packets. The other n-1 workers
            all send to a worker at the same time, so (n-1) message_bytes should fit
            into the queue of a switch's port.
        donate_argnums: indices of arguments whose memory may be reused for results, as
            in ``jax.jit``. A training loop should donate its state.

    Returns:
        A function like that of ``Workers.spmd``, which waits for its results.

    Raises:
        ValueError: if workers are simulated or are groups of devices, or if
            message_bytes is less than 1; when called, if donate_argnums has an invalid
            index, or for the same reasons as ``Workers.spmd``.

    Communication:
        The same as in ``fn``, except that psums that XLA would combine stay separate
        messages, and an all-to-all may be split into rounds.

    Differences from one program:
        The operations are the same. Results are equal bit for bit, unless XLA picks
        different products and sums to combine into fused multiply-adds, which round
        only once. It does so for the moments of ``qadam``, and for a decoded mean that
        plain SGD applies. ``async_model_average`` also rounds differently.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax import Workers, primitives
        >>> workers = Workers.devices(1)
        >>> def step(x):
        ...     return x - primitives.c_fp_s(2 * x, axis_name="workers")
        >>> several = split(workers, step, in_specs=workers.spec)
        >>> several(jnp.ones((1, 3))).tolist()
        [[-1.0, -1.0, -1.0]]
        >>> [program.kind for program in several.programs(jnp.ones((1, 3)))]
        ['compute', 'exchange', 'compute']
    """
    meshes.require_own_devices(workers, "programs.split")
    mesh = workers.mesh
    if not isinstance(mesh, Mesh) or len(mesh.axis_names) != len(workers.axes):
        raise ValueError(
            "programs.split: workers must be on devices, with one device each; got "
            f"{'simulated workers' if mesh is None else mesh}. Use Workers.devices(), "
            "or Workers.spmd, which compiles one program."
        )
    if message_bytes is not None:
        require_at_least(
            "programs.split", "message_bytes", message_bytes, 1, "Or None."
        )
    if isinstance(donate_argnums, int):
        donate_argnums = (donate_argnums,)
    return Split(workers, fn, in_specs, message_bytes, frozenset(donate_argnums))


class Split:
    """A step in several programs; see :func:`split`."""

    def __init__(
        self,
        workers: Workers,
        fn: Callable[..., Any],
        in_specs: Any,
        message_bytes: int | None,
        donated: frozenset[int],
    ):
        self._workers, self._fn, self._in_specs = workers, fn, in_specs
        self._message_bytes, self._donated = message_bytes, donated
        self._planners: dict[Any, _Planner] = {}
        mesh = workers.mesh
        assert isinstance(mesh, Mesh)
        self._thread = None
        if len(mesh.local_devices) == 1:
            self._thread = ThreadPoolExecutor(1, thread_name_prefix="exchange")

    def __call__(self, *args: Any) -> Any:
        """Run the step, and wait for its result."""
        leaves = jax.tree.leaves(args)
        planner = self._planner_for(args)
        programs, step = planner.plan(leaves)
        values: dict[int, Any] = dict(step.constants)
        values.update(zip(step.inputs, leaves, strict=True))

        def run(program: Program, inputs: list[Any]) -> list[Any]:
            return program.run(*map(_await, inputs))

        def exchange(program: Program, inputs: list[Any]) -> list[Any]:
            # Wait before and after, so that two exchanges never run at the same time.
            inputs = jax.block_until_ready([_await(x) for x in inputs])
            return jax.block_until_ready(program.run(*inputs))

        for program in programs:
            inputs = [values[i] for i in program.reads]
            is_exchange = program.kind == "exchange"
            if is_exchange and self._thread is not None:
                future = self._thread.submit(exchange, program, inputs)
                made = [_PendingResult(future, k) for k in range(len(program.makes))]
            else:
                made = (exchange if is_exchange else run)(program, inputs)
            values.update(zip(program.makes, made, strict=True))
            for i in program.frees:
                del values[i]
        results = [
            _await(values[v]) if isinstance(v, int) else self._on_all_devices(v)
            for v in step.outputs
        ]
        return jax.block_until_ready(
            jax.tree.unflatten(planner.traced.out_structure, results)
        )

    def _on_all_devices(self, constant: Any) -> jax.Array:
        """Make the array of a result that is a literal of the traced step."""
        value = np.asarray(constant.val, constant.aval.dtype)
        mesh: Any = self._workers.mesh
        sharding = NamedSharding(mesh, P())
        return jax.make_array_from_callback((), sharding, lambda _: value)

    def programs(self, *args: Any) -> tuple[Program, ...]:
        """Return the programs that run for these arguments, in order."""
        return self._planner_for(args).plan(jax.tree.leaves(args))[0]

    def count(self, *args: Any) -> WireCount:
        """Count the bytes that a step with these arguments sends."""
        programs = [
            program.run.lower(*program.arguments).compile()
            for program in self.programs(*args)
            if program.kind == "exchange"
        ]
        return WireCount(tuple(c for p in programs for c in count(p).collectives))

    def _planner_for(self, args: tuple) -> "_Planner":
        leaves, structure = jax.tree.flatten(args)
        types = tuple((np.shape(x), jax.numpy.result_type(x)) for x in leaves)
        if (structure, types) not in self._planners:
            traced = self._workers, self._fn, self._in_specs
            self._planners[structure, types] = _Planner(
                *traced, self._message_bytes, self._donated, args
            )
        return self._planners[structure, types]


class _PendingResult(NamedTuple):
    """One result of a program that runs on a thread."""

    future: Future
    index: int


def _await(value: Any) -> Any:
    """Wait for a value if a thread computes it."""
    if isinstance(value, _PendingResult):
        return value.future.result()[value.index]
    return value


class _Planner:
    """Compile and cache programs for one argument signature, per choice of branches."""

    def __init__(self, workers: Workers, fn, in_specs, message_bytes, donated, args):
        self._workers, self._message_bytes = workers, message_bytes
        missing = sorted(k for k in donated if not 0 <= k < len(args))
        if missing:
            raise ValueError(
                f"programs.split: donate_argnums must be indices of the {len(args)} "
                f"arguments, counted from 0; got {missing}."
            )
        sizes = [len(jax.tree.leaves(arg)) for arg in args]
        self._donated = np.repeat([k in donated for k in range(len(args))], sizes)
        self.traced = TracedStep(workers, fn, in_specs, args)
        self._flat_steps: dict[tuple, FlatStep] = {}
        self._plans: dict[tuple, tuple[Program, ...]] = {}
        self._condition_programs: dict[tuple, tuple[Program, ...]] = {}
        self._jit_cache: dict[Any, Any] = {}

    def plan(self, leaves: Sequence[Any]) -> tuple[tuple[Program, ...], FlatStep]:
        """Compute which branches these arguments take; return the programs to run."""
        choices: dict[tuple[int, ...], int] = {}
        while True:
            key = tuple(sorted(choices.items()))
            if key not in self._flat_steps:
                self._flat_steps[key] = self.traced.flatten(choices)
            step = self._flat_steps[key]
            if not step.branches:
                break
            if key not in self._condition_programs:
                wanted = [condition_of(op) for op in step.branches]
                self._condition_programs[key] = self._compile_all(step, wanted)
            values = dict(step.constants) | dict(zip(step.inputs, leaves, strict=True))
            for program in self._condition_programs[key]:
                made = program.run(*(values[i] for i in program.reads))
                values.update(zip(program.makes, made, strict=True))
            for op in step.branches:
                index = values[condition_of(op)]
                if isinstance(index, jax.Array):
                    index = index.addressable_data(0)
                last = len(called(op.equation)) - 1  # a loop runs once or never
                choices[op.path] = int(np.clip(np.asarray(index).ravel()[0], 0, last))
        if key not in self._plans:
            donated = {v for v, d in zip(step.inputs, self._donated, strict=True) if d}
            made = {v for op in step.operations for v in op.makes}
            self._plans[key] = self._compile_all(step, step.outputs, donated | made)
        return self._plans[key], step

    def _compile_all(
        self, step: FlatStep, wanted: Sequence[Any], reusable: Collection[int] = ()
    ) -> tuple[Program, ...]:
        """Compile the programs that compute the wanted values.

        Args:
            step: the step.
            wanted: IDs of values, or constants.
            reusable: values whose memory a program may reuse for its results.
        """
        ops, groups = step.operations, group_operations(step, wanted)
        results = {v for v in wanted if isinstance(v, int)}
        reads = []
        for group in groups:
            inner = {v for k in group.operations for v in ops[k].makes}
            used = dict.fromkeys(v for k in group.operations for v in ops[k].numbers)
            reads.append([v for v in used if v not in inner])
        alive = {v for r in reads for v in r} | results
        external = {*step.inputs, *step.constants, *results}
        # Inputs of exchanges are never donated: the exchange thread may still need
        # them.
        in_use = {
            v
            for group, r in zip(groups, reads, strict=True)
            if group.kind == "exchange"
            for v in r
        }
        programs, later = [], set(results)
        for group, r in reversed(list(zip(groups, reads, strict=True))):
            makes = [v for v in group.makes if v in alive]
            frees = [v for v in r if v not in later]
            reused = (set(frees) & set(reusable)) - in_use
            programs.append(
                self._compile_program(step, group, r, makes, frees, reused, external)
            )
            later.update(r)
        return tuple(reversed(programs))

    def _compile_program(
        self, step: FlatStep, group: Group, reads, makes, frees, reused, external
    ) -> Program:
        """Compile one program.

        Args:
            step: the step.
            group: the operations of the program.
            reads: its inputs.
            makes: its results.
            frees: inputs that no later program needs.
            reused: inputs whose memory it may reuse.
            external: values that enter or leave the step.
        """
        axes, mesh = self._workers.axes, self._workers.mesh
        assert mesh is not None

        def varies(v) -> bool:
            return bool(varying_axes(step.types[v]) & set(axes))

        def spec(v) -> P:
            return self._workers.spec if varies(v) else P()

        # Between programs, the workers' arrays are concatenated along their first axis.
        # A separate worker axis would need a reshape, which XLA fuses with
        # concatenations into a slow loop over single elements. A per-worker scalar has
        # no first axis, so it gets one. Values that enter or leave the step already
        # have a worker axis.
        def is_scalar(v) -> bool:
            return varies(v) and v not in external and not step.types[v].shape

        def program(*values):
            env = {
                v: x[0] if is_scalar(v) else in_place_on_cpu(x)
                for v, x in zip(reads, values, strict=True)
            }
            for k in group.operations:
                op = step.operations[k]
                inputs = [env[v] if isinstance(v, int) else v.val for v in op.reads]
                made = _run_equation(op.equation, inputs, self._message_bytes)
                env.update(zip(op.makes, made, strict=True))
            return [
                env[v][None] if is_scalar(v) else in_place_on_cpu(env[v]) for v in makes
            ]

        mapped = jax.shard_map(
            program,
            mesh=mesh,
            in_specs=tuple(map(spec, reads)),
            out_specs=[spec(v) for v in makes],
        )
        n = self._workers.num_workers

        def global_type(v) -> jax.ShapeDtypeStruct:
            shape, dtype = step.types[v].shape, step.types[v].dtype
            if varies(v):
                shape = (n * shape[0], *shape[1:]) if shape else (n,)
            return jax.ShapeDtypeStruct(
                shape, dtype, sharding=NamedSharding(mesh, spec(v))
            )

        arguments = tuple(map(global_type, reads))
        results = [global_type(v) for v in makes]
        unmatched, donated = list(results), []
        # Reuse the caller's arguments first: they stay allocated until the step
        # returns.
        for k, v in sorted(enumerate(reads), key=lambda at: at[1] not in external):
            if v in reused and arguments[k] in unmatched:
                unmatched.remove(arguments[k])
                donated.append(k)
        # Iterations of a loop have the same equations, so most can share a compiled
        # program. Values are renumbered to give such programs the same cache key.
        numbers: dict[int, int] = {}

        def renumbered(values) -> tuple[int, ...]:
            return tuple(
                numbers.setdefault(v, len(numbers)) if isinstance(v, int) else -id(v)
                for v in values
            )

        ops = [step.operations[k] for k in group.operations]
        key = (
            tuple(
                (id(o.equation), renumbered(o.reads), renumbered(o.makes)) for o in ops
            ),
            (*renumbered(reads), *map(is_scalar, reads), *arguments),
            (*renumbered(makes), *map(is_scalar, makes), *donated),
        )
        if key not in self._jit_cache:
            # With out_shardings JAX writes each result over an argument of equal shape.
            # Without them, XLA compares only sizes, and copies the arrays that it pairs
            # wrongly.
            shardings = [x.sharding for x in results]
            self._jit_cache[key] = jax.jit(
                mapped, donate_argnums=donated, out_shardings=shardings
            )
        run = self._jit_cache[key]
        return Program(
            group.kind, run, tuple(reads), tuple(makes), tuple(frees), arguments
        )


def _run_equation(eqn: Any, inputs: list[Any], message_bytes: int | None) -> list[Any]:
    """Run an equation on other inputs; split a large all-to-all into rounds."""
    params = eqn.params
    is_rows = (params.get("split_axis"), params.get("concat_axis")) == (0, 0)
    with as_traced(eqn) as bind:
        if message_bytes and is_rows and eqn.primitive.name == "all_to_all":
            groups = params["axis_index_groups"]
            n = len(groups[0]) if groups else jax.lax.axis_size(params["axis_name"])
            return [_send_in_rounds(bind, inputs[0], n, message_bytes)]
        out = bind(*inputs)
    return list(out) if eqn.primitive.multiple_results else [out]


def _send_in_rounds(all_to_all, x: jax.Array, n: int, message_bytes: int) -> jax.Array:
    """Run the all-to-all of x [n, ...] in rounds; each round sends some columns."""
    rows = x.reshape(x.shape[0], -1)
    columns = rows.shape[1]
    bytes_to_one = x.size * x.dtype.itemsize // n
    rounds = min(columns, -(-bytes_to_one // message_bytes))
    if rounds < 2:
        return all_to_all(x)
    width = columns // rounds

    def exchange(start, width, rows):  # in place: each column is exchanged once
        some = jax.lax.dynamic_slice_in_dim(rows, start, width, 1)
        return jax.lax.dynamic_update_slice_in_dim(rows, all_to_all(some), start, 1)

    def one_round(k, rows):
        return exchange(k * width, width, rows)

    rows = jax.lax.fori_loop(0, rounds, one_round, rows)
    if rounds * width < columns:  # the remaining columns, fewer than there are rounds
        rows = exchange(rounds * width, columns - rounds * width, rows)
    return rows.reshape(x.shape)
