"""Values that hold while a function is traced, and that ``jax.jit`` can see.

With a ``ContextVar``, a jitted helper would keep the value of its first call.
"""

from contextlib import AbstractContextManager

import jax


class TraceContext[T]:
    """Holds any value, such as an array. Each ``with`` traces jitted functions again.

    For a hashable value, ``jax.make_user_context`` saves these traces.

    Example:
        >>> factor = TraceContext[list]()
        >>> scale = jax.jit(lambda x: x * (factor.value or [1])[0])
        >>> with factor([3]):
        ...     inside = scale(2)
        >>> int(inside), int(scale(2))
        (6, 2)
    """

    def __init__(self):
        self._context = jax.make_user_context(None)

    def __call__(self, value: T | None) -> AbstractContextManager:
        """Set the value inside a ``with``."""
        return self._context(None if value is None else lambda: value)

    @property
    def value(self) -> T | None:
        """The value of the innermost ``with``."""
        read = self._context.value
        return read() if read else None
