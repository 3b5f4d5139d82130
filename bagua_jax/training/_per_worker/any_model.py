"""Run a worker's function, although its model knows nothing of varying types.

Inside ``shard_map``, JAX types each value as varying between workers or not. A scan
from zeros and a Pallas kernel are then errors. Worse, an external kernel drops the
type, so JAX takes its result for equal on all workers, and sums its cotangent.

A function is first traced with the types, and most need no more. Otherwise it is traced
again without them, and the types of its results are inferred from its program. Checks
that would have read a type are then made on that program.
"""

import traceback
from collections.abc import Callable
from typing import Any

import jax
from jax.core import Tracer, eval_jaxpr

from bagua_jax._internal import debugging, in_optax, replication
from bagua_jax._internal.jaxprs import differing, forms, kinds
from bagua_jax._internal.patches import untyped
from bagua_jax.training._per_worker import reductions

# Under JAX's flags for debugging, a function is called again after its trace. With
# these two, a loss inside of it is called only once for each call of that function.
_WILL_BE_CALLED = jax.make_user_context(False)
_IS_ORDINARY = jax.make_user_context(False)

_NEEDS_VALUES = (
    jax.errors.ConcretizationTypeError,
    jax.errors.TracerArrayConversionError,
)


def of_step(step: Callable[..., Any]) -> Callable[..., Any]:
    """Return a copy of a worker's step, in which any model runs.

    Without types, ``jax.grad`` does not add up the workers' gradients. So a step that
    may rely on that sum keeps JAX's error, or is refused.
    """

    def require_own_gradients(jaxpr: Any, error: Exception | None) -> None:
        equations = list(forms.all_equations(jaxpr))
        has_loss = any(forms.label(eqn) in reductions.LOSSES for eqn in equations)
        has_backward = any(forms.is_backward(eqn, False) for eqn in equations)
        is_plain = has_backward and not has_loss and not in_optax.has_algorithm(jaxpr)
        if is_plain or differing.has_undeclared_gradient(jaxpr):
            axes = replication.manual_axes()
            cure = (
                "Take the gradient with bagua_jax.value_and_grad(loss_fn, "
                f"{axes[0] if len(axes) == 1 else axes!r}), which runs any model, and "
                "average it with an algorithm, such as gradient_allreduce."
            )
            if error is not None:
                error.add_note(cure)
                raise error
            raise ValueError(
                "The step differentiates a kernel whose result JAX takes for equal on "
                f"all workers, so jax.grad would be wrong. {cure}"
            )

    # A step may change its arguments in place. So each trace gets its own containers,
    # which are made inside of it, because NNX lets only that trace change them.
    def on_copies(*args: Any) -> Any:
        return step(*jax.tree.map(lambda x: x, args))

    return lambda *args: call(on_copies, args, require_own_gradients)[0]


def call(
    function: Callable[..., Any],
    args: tuple,
    check: Callable[[Any, Exception | None], None] = lambda jaxpr, error: None,
) -> tuple[Any, bool]:
    """Call a function in which any model runs.

    Args:
        function: takes and returns trees.
        args: its arguments.
        check: gets the jaxpr without types if that is needed, and JAX's error if any.

    Returns:
        Its result, and whether it was traced without types. Derivatives inside of it
        are then those of ``jax.vmap``, and none can be taken from outside.
    """
    axes = replication.manual_axes()
    if not axes or not replication.is_typed(axes) or _IS_ORDINARY.value:
        return function(*args), False
    refusal = None
    needs_frames = debugging.is_on() and not _WILL_BE_CALLED.value
    try:
        with _WILL_BE_CALLED(debugging.is_on()):
            typed = _Traced(lambda: function(*args))
    except (TypeError, ValueError) as error:
        if needs_frames and debugging.is_eager() and isinstance(error, _NEEDS_VALUES):
            error.add_note(
                "With jax_disable_jit, a worker's function is first traced, to find "
                "its kernels. So use print(x) or breakpoint(), but no float(x) or if x."
            )
            raise
        if not replication.is_about_types(error) or _is_of_an_optimizer(error):
            raise
        refusal = error
    else:
        untyping = differing.untyping_kernels(typed.jaxpr)
        if not untyping and needs_frames:
            names = (x.primitive.name for x in forms.all_equations(typed.jaxpr))
            with _IS_ORDINARY(kinds.RETYPE not in names):
                return function(*args), False
        if not untyping:
            return typed.run(), False
        if not any(untyping):  # no derivative has relied on their types
            return typed.run(differing.read(typed.jaxpr).outputs, axes), False

    def without_types() -> Any:
        own = jax.tree.map(_without_type, args)
        with untyped.types_off(), replication.inferring_types():
            return function(*own)

    try:
        traced = _Traced(without_types)
    except TypeError as error:
        if replication.has_unequal_axes(error):  # only arguments lose their types
            error.add_note(
                "A loop or a branch starts from an array that the function closes "
                "over. Pass that array to the loss as an argument."
            )
        raise
    found = differing.read(traced.jaxpr, has_types=False)
    if refusal is not None and found.may_deadlock:
        raise refusal
    for message in found.refusals[:1]:
        raise ValueError(message)
    check(traced.jaxpr, refusal)
    return traced.run(found.outputs, axes, has_types=False), True


def _is_of_an_optimizer(error: Exception) -> bool:
    """Return whether an error comes from the ``update`` of an optax transform.

    There the types are a check: they notice if a worker's own loss would set the
    learning rate of a shared model, for example.
    """
    return any(
        frame.f_globals.get("__name__", "").startswith("optax.")
        and frame.f_code.co_name.startswith("update")
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


def _without_type(x: Any) -> Any:
    return untyped.retype(x, frozenset()) if isinstance(x, jax.Array) else x


class _Traced:
    """The trace of a function without arguments, whose result may have any leaves."""

    _structure: Any  # of its result
    _others: dict[int, Any]  # the leaves that are not traced

    def __init__(self, function: Callable[[], Any]):
        def worker() -> list[Any]:
            leaves, self._structure = jax.tree.flatten(function())
            self._others = {
                k: x for k, x in enumerate(leaves) if not isinstance(x, Tracer)
            }
            return [x for x in leaves if isinstance(x, Tracer)]

        self.jaxpr, self._consts = forms.Body.of(jax.make_jaxpr(worker)())

    def run(
        self,
        varying: list[differing.Axes] | None = None,
        axes: tuple[str, ...] = (),
        *,
        has_types: bool = True,
    ) -> Any:
        """Return its result; the arrays also vary over ``axes`` as in ``varying``."""

        # As a call, it is not typed again when the step around it is run.
        @jax.jit
        def untyped_model() -> list[Any]:
            with untyped.types_off():
                return eval_jaxpr(self.jaxpr, self._consts)

        if has_types:  # an inlined jit would be faster, but loses the user's lines
            arrays = eval_jaxpr(self.jaxpr, self._consts)
        else:
            with jax.disable_jit(False):
                arrays = untyped_model()
        if varying is not None:
            wanted = (x.intersection(axes) for x in varying)
            arrays = list(map(_with_type, arrays, wanted))
        rest = iter(arrays)
        places = range(self._structure.num_leaves)
        leaves = [self._others[k] if k in self._others else next(rest) for k in places]
        return self._structure.unflatten(leaves)


def _with_type(x: jax.Array, axes: differing.Axes) -> jax.Array:
    return untyped.retype(x, axes | replication.varying_axes(x))
