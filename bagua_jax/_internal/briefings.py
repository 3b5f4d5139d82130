"""Bring a run's briefing past a wrapper that passes no keywords on."""

import contextlib
import dataclasses
from collections.abc import Iterator

from jax.extend.core import get_opaque_trace_state

from bagua_jax._internal.jaxprs.weighting import weighting_itself
from bagua_jax._internal.local_steps import Briefing
from bagua_jax._internal.workarounds.contexts import TraceContext

_OFFER = TraceContext[tuple[Briefing, object]]()


def current_trace() -> object:
    """Return a value that differs inside a branch, a loop, jit or vmap."""
    return get_opaque_trace_state()


def offered(briefing: Briefing | None) -> contextlib.AbstractContextManager:
    """Offer a briefing to the steps that are traced inside."""
    if briefing is None:
        return contextlib.nullcontext()
    return _OFFER((briefing, get_opaque_trace_state()))


@contextlib.contextmanager
def taken(given: Briefing | None, caller: str) -> Iterator[Briefing]:
    """Yield the briefing for a step: its keyword, the offered one, or an empty one."""
    offer, trace = _OFFER.value or (given, get_opaque_trace_state())
    briefing = given or offer
    if briefing is None:
        yield Briefing()
        return
    is_nested = trace != get_opaque_trace_state()
    if is_nested:  # the copy gets numbers of its own, which cannot leave this trace
        briefing = dataclasses.replace(briefing)
    known = len(briefing.numbers)
    with _OFFER(None), weighting_itself():
        yield briefing
    if is_nested and len(briefing.numbers) > known:
        raise ValueError(
            f"{caller}: client.record can record nothing, because a wrapper runs the "
            "update inside jax.jit, a loop or a branch. Call the update directly."
        )
