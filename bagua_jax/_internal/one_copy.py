"""Warn that a restart from one device's state harms an algorithm.

``tests/algorithms/test_restarts.py`` measures which algorithms need the warning.
"""

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterator
from typing import Any

from bagua_jax._internal import replication, warning
from bagua_jax._internal.replication import AxisName

_CAUSE = "each device has its own state"


def with_warning(
    update: Callable[..., Any], caller: str, axis_name: AxisName
) -> Callable[..., Any]:
    """Let an ``update`` warn once where JAX lets a script keep one device's copy.

    That is under ``check_vma=False``, with which JAX also implements ``pmap``.
    """
    has_warned = False

    @functools.wraps(update)
    def call(*args, **kwargs):
        nonlocal has_warned
        if not has_warned and any(
            map(_is_unchecked, replication.axis_names(axis_name))
        ):
            has_warned = True
            warning.warn(
                f"{caller}: {_CAUSE}, and a restart from one device's copy can ruin "
                "the model. Under pmap, save bagua_jax.unreplicate(state) instead of "
                "flax's unreplicate or x[0]. Replace a shard_map with check_vma=False "
                "by bagua_jax.data_parallel. If you already save the mean or all "
                "copies, nothing is wrong; see docs/checkpoints.md."
            )
        return update(*args, **kwargs)

    return call


def _is_unchecked(axis: str) -> bool:
    return (
        replication.inside_shard_map(axis)
        and replication.axis_size(axis) > 1
        and not replication.is_typed(axis)
    )


@contextlib.contextmanager
def never_saved() -> Iterator[None]:
    """Trace a step that will not run, without the warning."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", f".*{_CAUSE}")
        yield
