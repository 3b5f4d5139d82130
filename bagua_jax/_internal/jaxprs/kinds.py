"""The classes of JAX's primitives, by name. :mod:`.forms` reads those with a jaxpr.

An analysis takes its classes from here, and states only its own exceptions. If its set
decides bytes, noise or a proof, tests/internal/test_kinds.py holds the members fixed.
That file also names the primitives of a new JAX that have no class yet.
"""

from typing import Any

from jax import lax
from jax.extend.core import Primitive, primitives

from bagua_jax._internal.jaxprs import forms


class OwnPrimitive(Primitive):
    """A primitive of this library. It computes nothing, and only marks its arrays."""


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


# --- output i is input i; some of these take several arrays ---

SHARDINGS = _names("device_put reshard sharding_constraint")
"""They say on which devices an array is stored."""

PLACEMENTS = SHARDINGS | {"layout_constraint"}
"""They only say where and how an array is stored."""

ALIASES = _names("copy name")
"""``jnp.copy`` and ``checkpoint_name``."""

IDENTITIES = PLACEMENTS | ALIASES | _names("optimization_barrier stage stop_gradient")
"""They keep every bit."""

BARRIER = "sharding_barrier"
"""Our own identity, of ``workarounds.propagation``."""

EXPECTATION = "expect_shardings"
"""Our own check of ``exchange=``. It returns a flag, and then its arrays unchanged."""

RETYPE = "retype"
"""Our own identity, of ``patches.untyped``. It sets the varying axes of a type."""

RETYPINGS = _names("pvary")
"""They keep every bit, and let the type vary between workers."""

ROUNDINGS = _names("convert_element_type reduce_precision")
"""They change the dtype or the precision."""

COPIES = IDENTITIES | RETYPINGS | ROUNDINGS
"""They keep the values, up to rounding."""

# --- elements change their places ---

RESHAPES = _names("broadcast_in_dim reshape squeeze transpose")
"""They give an array other axes, and keep all of its elements."""

REORDERINGS = _names("rev tile")
"""They reverse or repeat an array along its axes."""

SLICES = _names("slice split unstack")
"""They return fixed parts of an array."""

LOOKUPS = _names("dynamic_slice gather")
"""They return parts of the first input; the other inputs are indices."""

JOINS = _names("concatenate pad stack")
"""The output consists of all inputs."""

MOVES = RESHAPES | REORDERINGS | SLICES | LOOKUPS | JOINS | {"dynamic_update_slice"}
"""They move elements, and compute nothing."""

# --- each element is treated alone ---

SIGNED_SUMS = _names("add add_any neg sub")
"""They add their inputs, each with a sign."""

COMPARISONS = _names("eq ge gt le lt ne")

ARITHMETIC = (SIGNED_SUMS | COMPARISONS | RETYPINGS | ROUNDINGS) | _names(
    "abs and clamp copy div exp expm1 integer_pow is_finite log log1p logistic max min "
    "mul not or pow rsqrt select_n sign sqrt square tanh"
)
"""The elementwise operations in which optimizers are written. Each has one output."""

ELEMENTWISE = (ARITHMETIC | IDENTITIES) | _names(
    "acos acosh acospi asin asinh asinpi atan atan2 atan2pi atanh atanpi bessel_i0e "
    "bessel_i1e cbrt ceil clz complex conj cos cosh cospi digamma eq_to erf erf_inv "
    "erfc exp2 exp2m1 floor fma fmuladd igamma igamma_grad_a igammac imag le_to lgamma "
    "log2 log2p1 lt_to mulhi nextafter one_minus_square polygamma polynomial "
    "population_count real regularized_incomplete_beta rem round shift_left "
    "shift_right_arithmetic shift_right_logical sin sinh sinpi tan tanpi xor zeta"
)
"""An element of an output depends only on the same place of the inputs."""

# --- elements are combined ---

EXTREMES = _names("reduce_and reduce_max reduce_min reduce_or")

REDUCTIONS = EXTREMES | _names("argmax argmin reduce reduce_prod reduce_sum reduce_xor")
"""They remove the axes along which they combine."""

SCATTERED_SUMS = _names("scatter-add scatter-sub")
"""They add each update to an indexed element of the first input, with a sign."""

CUMULATIVE = _names("cumlogsumexp cummax cummin cumprod cumsum")

WINDOWS = _names("reduce_window reduce_window_max reduce_window_min reduce_window_sum")

CONTRACTIONS = _names("conv_general_dilated dot_general ragged_dot_general")
"""The products that do the work of a layer."""

# --- a mapped axis is named ---

PSUMS = _names("psum psum_invariant")

AGREEING = PSUMS | _names("all_gather all_gather_invariant pmax pmin")
"""All workers get the same result."""

SILENT = RETYPINGS | {"axis_index"}
"""They name an axis, and send nothing."""


# --- JAX's own rules for vmap are right ---

_EXPORTED = (
    *vars(lax).values(),
    *vars(lax.linalg).values(),
    *vars(primitives).values(),
)
_ORDINARY = frozenset(x.name for x in _EXPORTED if isinstance(x, Primitive))
_ORDINARY |= IDENTITIES | RETYPINGS | {"custom_vmap_call"}
_ORDINARY |= _names("all_gather_invariant reduce_scatter geqp3 geqrf")
_ORDINARY |= _names("addupdate freeze new_ref check debug_callback debug_print")
_ORDINARY |= _names("from_edtype to_edtype random_clone random_unwrap random_wrap")
_ORDINARY |= _names("dce_sink platform_index random_gamma_grad random_poisson raw_bits")
# Under vmap, all rows would draw from the state of the first.
_ORDINARY -= _names("rng_bit_generator rng_uniform")


def is_ordinary(eqn: Any) -> bool:
    """Return whether ``vmap`` of an equation gives what it gives for each row alone.

    That is known of JAX's ordinary operations. Any other primitive is a *kernel*: many
    have no rule for ``vmap``, or a faulty one. What a loop or a call holds is left out.
    """
    if isinstance(eqn.primitive, OwnPrimitive):
        return True
    if eqn.primitive.name.startswith("random_"):  # these keys use rng_bit_generator
        if any(str(x.aval.dtype).endswith("rbg>") for x in eqn.invars):
            return False
    return eqn.primitive.name in _ORDINARY or isinstance(forms.nested(eqn), forms.Known)


def has_own_vmap_rule(eqn: Any) -> bool:
    """Return whether an equation is a ``custom_vmap``, which may combine the rows."""
    return eqn.primitive.name == "custom_vmap_call"


def is_identity(eqn: Any) -> bool:
    """Return whether output i of an equation is its input i, bit for bit."""
    name = eqn.primitive.name
    return (
        name in IDENTITIES or name in (BARRIER, RETYPE) or forms.label(eqn) is not None
    )


def is_copy(eqn: Any) -> bool:
    """Return whether output i of an equation is its input i, up to rounding."""
    return eqn.primitive.name in COPIES or is_identity(eqn)
