"""Barriers and hints that stop XLA from fusing or constant-folding.

Each hint names its platform, in its argument ``on`` or at the end of its name. Every
accelerator gets the hints for ``"gpu"``, which were chosen from programs for H100s.

XLA's GPU compiler respects ``lax.optimization_barrier``, and so does the CPU compiler
of jax 0.12. That of jax 0.11 removes barriers before it fuses. Neither CPU compiler
fuses across a call that is marked as not inlineable.

Such a call returns its operand's buffer under a second name. If a kernel reads both
names, XLA may let it overwrite one while it reads other elements of the second; see
``tests/test_jax_faults.py``. So a call gets an operand that nothing else can read.
``python -m benchmarks.hints`` measures what each hint gains.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.experimental.xla_metadata import set_xla_metadata

from bagua_jax._internal import replication
from bagua_jax._internal.replication import vary_like, varying_axes
from bagua_jax._internal.workarounds.tracing import traced_once

__all__ = [
    "are_buckets_ordered",
    "compile_separately_on_cpu",
    "delay_on_cpu",
    "hide_constants_on_cpu",
    "in_place_on_cpu",
    "keep_bitcast_on_cpu",
    "slices",
    "stored",
    "stored_together_on_cpu",
    "unordered_buckets",
    "zeros_after",
]

# `in_place_on_cpu` skips arrays with fewer elements, because copying them is faster
# than an extra call.
_LARGE_SIZE = 2**16
_BUCKETS_ORDERED = jax.make_user_context(True)


@contextlib.contextmanager
def unordered_buckets() -> Iterator[None]:
    """Trace without ordering buckets, for a step that is split into programs.

    Normally each bucket of gradients or parameters waits for earlier ones, to save
    memory. A split step determines the order of its buckets itself.
    """
    with _BUCKETS_ORDERED(False):
        yield


def are_buckets_ordered() -> bool:
    """Return whether buckets should wait for earlier ones, to save memory."""
    return _BUCKETS_ORDERED.value


@traced_once
def stored(
    x: Any, *, on: Literal["cpu", "gpu", "all"], is_private: bool = False
) -> Any:
    """Compute arrays into memory before their consumers run.

    Otherwise XLA may compute them again in each consumer. On a CPU that is up to 40
    times as slow, if parts are concatenated and then split differently. A GPU reads
    their inputs once for each consumer.

    Args:
        x: any arrays. With ``"all"`` they must vary over the same axes.
        on: the platforms that store them; others get x as it is.
        is_private: whether it is certain that no kernel reads both x and the result.
            A CPU then does not copy arrays that are in memory already.
    """
    on_cpu = _renamed if is_private else _in_new_buffers
    if on == "all":
        return lax.platform_dependent(x, cpu=on_cpu, default=lax.optimization_barrier)
    if on == "gpu":
        return lax.platform_dependent(x, cpu=lambda x: x, default=_behind_barriers)
    types = set(map(replication.varying_axes, jax.tree.leaves(x)))
    if len(types) > 1:  # one barrier would make all of them vary over the same axes
        return jax.tree.map(lambda x: stored(x, on=on, is_private=is_private), x)
    return lax.platform_dependent(x, cpu=on_cpu, default=lambda x: x)


def stored_together_on_cpu(arrays: Sequence[jax.Array]) -> list[jax.Array]:
    """Compute arrays of one type into memory with a single kernel.

    XLA's CPU compiler would make a kernel for each of them, and for each division that
    they share. A kernel takes some 20 ms to compile.
    """
    return lax.platform_dependent([*arrays], cpu=_stacked, default=list)


def _stacked(arrays: list[jax.Array]) -> list[jax.Array]:
    return [*_renamed(jnp.stack(arrays))]


def _in_new_buffers(x: Any) -> Any:
    """Compute arrays into new buffers. The choice is fused with their computation."""
    yes = _call_not_inlined(_true_after, ())
    return _renamed(jax.tree.map(lambda x: lax.select(yes, x, jnp.zeros_like(x)), x))


def _renamed(x: Any) -> Any:
    return _call_not_inlined(lax.optimization_barrier, x)


def _behind_barriers(x: Any) -> Any:
    return jax.tree.map(lax.optimization_barrier, x)


@traced_once
def keep_bitcast_on_cpu(bits: jax.Array) -> jax.Array:
    """Store the bits of a float, although a reader turns them back.

    Otherwise XLA stores the floats for that reader, and copies them for all others.
    """
    return lax.platform_dependent(
        bits, cpu=lax.optimization_barrier, default=lambda bits: bits
    )


@traced_once
def delay_on_cpu(x: Any, after: Any) -> Any:
    """Delay computing ``x`` until ``after`` is available.

    XLA's CPU compiler schedules everything as early as possible, and so would keep the
    vectors of all buckets in memory. ``x`` can still be fused with its consumers.

    Args:
        x: any arrays.
        after: arrays. Those that vary over more axes than x are ignored, because x
            would vary over them, too.
    """
    axes = frozenset().union(*map(varying_axes, jax.tree.leaves(x)))
    after = [y for y in jax.tree.leaves(after) if varying_axes(y) <= axes]

    def wait(x, after):
        is_ready = _call_not_inlined(_true_after, after)
        return jax.tree.map(lambda x: jnp.where(is_ready, x, jnp.zeros_like(x)), x)

    return lax.platform_dependent(x, after, cpu=wait, default=lambda x, after: x)


def compile_separately_on_cpu(fn: Callable[..., Any], *args: Any) -> Any:
    """Compile a function separately, so that all calls round the same way.

    If XLA's CPU compiler compiles a product together with the sum that reads it, it
    rounds once; otherwise it rounds twice. Copies of one vector on several workers
    would then diverge.

    Args:
        fn: the function to compile; it is called inside ``jit``.
        args: arrays.
    """

    def inlined(*args):  # the functions that fn calls may still be inlined
        with set_xla_metadata(inlineable="true"):
            return fn(*args)

    return lax.platform_dependent(
        *args, cpu=lambda *args: _call_not_inlined(inlined, *args), default=fn
    )


def in_place_on_cpu(x: jax.Array) -> jax.Array:
    """Let XLA's CPU compiler update an array [1, ...] in place.

    If the compiler fuses the removal of the leading axis with a consumer, it copies the
    array. The state of a worker has such an axis in the arguments and results of a
    program.

    Args:
        x: an argument or a result of a program, of any shape; it is returned unchanged.
            An argument must have no other reader.
    """
    is_large = x.ndim > 1 and x.shape[0] == 1 and x.size >= _LARGE_SIZE
    return stored(x[0], on="cpu", is_private=True)[None] if is_large else x


@traced_once
def zeros_after(
    shape: tuple[int, ...], dtype: Any, after: jax.Array, *, on: Literal["cpu", "gpu"]
) -> jax.Array:
    """Return zeros to write into, created once ``after`` is available.

    XLA would create the constant zeros of all buckets first, and keep them in memory.

    Args:
        shape: shape of the result.
        dtype: dtype of the result.
        after: an array; the result varies over the same axes. For ``"gpu"`` it must
            hold integers that are not negative, from which the zeros are computed.
        on: with ``"cpu"``, accelerators get constants. ``"gpu"`` is for code that only
            accelerators run.
    """
    if on == "gpu":
        zero = jnp.minimum(after[(0,) * after.ndim], 0)
        return jnp.full(shape, zero, jnp.int32).astype(dtype)
    like = {"shape": tuple(shape), "dtype": jnp.dtype(dtype)}
    return lax.platform_dependent(
        after,
        cpu=lambda after: _call_not_inlined(_zeros_after, after, **like),
        default=lambda after: _typed_zeros(after, **like),
    )


def _typed_zeros(after: jax.Array, *, shape: tuple[int, ...], dtype: Any) -> jax.Array:
    return vary_like(jnp.zeros(shape, dtype), after)


def _zeros_after(after: jax.Array, **like: Any) -> jax.Array:
    return _barrier_after(_typed_zeros(after, **like), after)


def _true_after(after: Any) -> jax.Array:
    return _barrier_after(jnp.asarray(True), after)


def _barrier_after(x: Any, after: Any) -> Any:
    return lax.optimization_barrier((x, after))[0]


def slices(
    x: jax.Array, starts: Sequence[int], sizes: Sequence[int]
) -> list[jax.Array]:
    """Cut slices from the last axis, at offsets that are hidden on CPUs.

    XLA's CPU compiler makes a kernel for every slice, but only one for all slices of
    equal size if it does not know their offsets.
    """
    if x.shape[-1] > np.iinfo(np.int32).max:
        pairs = zip(starts, sizes, strict=True)
        return [x[..., start : start + size] for start, size in pairs]
    return [
        lax.dynamic_slice_in_dim(x, start, size, -1, allow_negative_indices=False)
        for start, size in zip(hide_constants_on_cpu(starts), sizes, strict=True)
    ]


def hide_constants_on_cpu(numbers: Sequence[int] | np.ndarray) -> list[jax.Array]:
    """Hide the values of integers from XLA's CPU compiler.

    The compiler then makes one kernel for all operations that differ only in these
    numbers.

    Args:
        numbers: within int32; static.

    Returns:
        One scalar int32 array per number. On other platforms they are plain constants.
    """
    numbers = tuple(map(int, numbers))
    return lax.platform_dependent(
        cpu=lambda: _call_not_inlined(_constants, numbers=numbers),
        default=lambda: _constants(numbers=numbers),
    )


def _constants(*, numbers: tuple[int, ...]) -> list[jax.Array]:
    return [jnp.asarray(number, jnp.int32) for number in numbers]


def _call_not_inlined(fn: Callable[..., Any], *args: Any, **static: Any) -> Any:
    """Call a function, and forbid XLA to inline it.

    Args:
        fn: a module-level function. Outside of ``jit``, a local function is compiled
            again at every call.
        args: arrays.
        static: hashable keyword arguments.
    """
    with set_xla_metadata(inlineable="false"):
        return jax.jit(fn, static_argnames=tuple(static))(*args, **static)
