"""Name the cause of a difference and its cure, from the facts about two programs."""

import numpy as np
from jax.tree_util import keystr

from bagua_jax.training._checking.arrays import Path
from bagua_jax.training._checking.comparison import Comparison
from bagua_jax.training._checking.facts import Program

# --- why even a right edit changes the step ---

USE_SGD = "For this check, use plain SGD without clipping."
OWN_OPTIMIZER = (
    f"each worker applies Adam or clipping to its own gradient alone. {USE_SGD}"
)
NO_CLIPPING = "For this check, turn clipping off."
OWN_CLIPPING = f"each worker clips its own gradient. {NO_CLIPPING}"
OWN_NOISE = (
    "each worker draws its own random numbers, as for dropout. For this check, turn "
    "the noise off, and use plain SGD without clipping."
)
OWN_NOISE_OR_CLIPPING = (
    "each worker clips its own gradient, or adds its own noise to it. For this check, "
    "use plain SGD without clipping and noise."
)
OWN_STATISTICS = (
    "each worker takes batch statistics, or the count of its tokens, from its own "
    "rows. For this check, freeze the statistics, give the workers equal counts, and "
    "use plain SGD without clipping."
)

# --- mistakes ---

_GLOBAL_LOSS = (
    "Keep the loss of the global batch under your own jax.jit, and pass the workers: "
    "bagua_jax.value_and_grad(loss_fn, workers)."
)
_OWN_BATCH_SIZE = (
    "Each worker runs the step on its own rows, so take a mean over them, and read the "
    "batch size from their shape."
)
_EXACT_MEAN = "gradient_allreduce(axis_name=...), also as exchange="
_EVERY_STEP = "local_sgd(local_steps=1, axis_name=...)"

_NO_MEAN_OVER_ROWS = (
    "it is not a mean over rows: it divides by a count of samples or tokens, or uses "
    f"statistics of the batch. {_GLOBAL_LOSS}"
)
_READS_OWN_GRADIENT = (
    "the steps agree if all workers get the same rows, so a line clips, logs or picks "
    "one worker's own gradient. Call the algorithm where the pmean was, before that "
    "line and before the optimizer."
)
_UNEQUAL_WEIGHTS = (
    "the steps agree only if all workers get the same rows, so some rows count more "
    "than others. Check that each row reaches one worker, and that no line copies one "
    "device's values to the others."
)
UNDECLARED = (
    "differs between devices, but out_specs or out_axes declare it equal, so a "
    "checkpoint would hold one device's copy. Give each device its own state: replace "
    "shard_map by bagua_jax.data_parallel, or give pmap's state a device axis."
)


def in_program(new: Program, divided: set[tuple[int, ...]]) -> str:
    """Name a mistake that the exact algorithm can hide; or return "".

    ``divided`` has the shapes of the inputs that the plain step divides among devices.
    """
    if new.sent_twice:
        return (
            f"the collective at {new.sent_twice} sends in full what the algorithm "
            "exchanges, so the edit saves nothing. Remove it."
        )
    if new.has_one_gradient:
        return (
            "all workers compute the same gradient, so the exchange saves nothing. "
            "Give each worker its own part of the batch, with in_specs or batch_axes, "
            "and let no pmean precede the algorithm."
        )
    if new.differs_only_by_noise and not divided <= new.cuts.keys():
        return (
            "each worker gets the whole batch, and only its noise is its own, so the "
            "exchange saves nothing. Give each worker its own part of the batch, with "
            "in_specs or batch_axes."
        )
    return ""


def of_idle_check(plain: Program, new: Program) -> str:
    """Name a limit or a check that other batches would show; or return ""."""
    if new.placements != {"gradient"} or not plain.is_known:
        return ""
    if plain.reads_own_gradient or not new.reads_own_gradient:
        return ""
    return (
        f"the steps agree on this batch, but {new.reads_own_gradient} clips or checks "
        "one worker's own gradient, and the plain step uses their mean. Call the "
        "algorithm where the pmean was, or put it first in the chain."
    )


def of_own_model(k: Path, found: Comparison, new: Program) -> str:
    """Say why a parameter differs between the workers."""
    parameters = found.matching.parameters
    is_covered = k not in found.matching.unexchanged
    others = parameters.difference(found.apart)
    is_every_step = new.is_exact and any(map(found.has_moved, others))
    if new.is_known and not new.placements:
        cause = (
            "no algorithm exchanges it. Call algorithm.update where the pmean was, and "
            "use its result; or chain the algorithm with the optimizer."
        )
    elif new.exchanges_models and new.algorithms and is_covered and not is_every_step:
        cause = (
            f"{' or '.join(new.relaxations or sorted(new.algorithms))} keeps their "
            "models apart on purpose"
            f"{' between its exchanges' * new.is_exact}, so even a right edit differs. "
            f"To check the edit, use {_EVERY_STEP}, with all axes of the batch."
        )
    elif new.exchanges_models:
        cause = (
            "this step does not exchange it. Let the algorithm cover all trained "
            "arrays (params= in local_training)"
        )
        cause += "." if is_every_step else f", and use {_EVERY_STEP} for this check."
    else:
        cause = (
            "each worker trains it alone. Check that the algorithm gets all gradients "
            "or models, over all axes of the batch, and that the step uses its result."
        )
    return f"the workers end with different values of {keystr(k)}: {cause}"


def of_other_noise(new: Program) -> str:
    """Say why the noise differs, if the workers have none of their own."""
    if not new.has_same_noise:
        return "the steps draw different random numbers. Give them the same keys."
    if new.local_workers:
        cure = 'If they are noise, pass noise="all" to local_training.'
    else:
        cure = _GLOBAL_LOSS
    return f"the workers draw the same random numbers for different rows. {cure}"


def of_summed_gradient(plain: Program) -> str:
    """Describe a plain ``shard_map`` whose ``pmean`` changes nothing."""
    return (
        f"the plain step's gradient is {plain.averages_a_sum} times the mean, because "
        "jax.grad in shard_map has summed it before the pmean"
    )


def of_factor(plain: Program) -> str:
    """Say how an edit keeps the updates of such a step."""
    count = plain.averages_a_sum
    return (
        f"{of_summed_gradient(plain)}. The edit gives the mean, so multiply SGD's "
        f"learning rate by {count}, and divide a limit for clipping and Adam's eps by "
        f"{count}. Divide SGD's weight decay by {count}, too."
    )


def of_old_state(k: Path) -> str:
    """Name a part of the state that only the plain step changes."""
    return (
        f"the new step returns {keystr(k)} unchanged. Return the new state, also that "
        "of the optimizer, and new counters and keys."
    )


def of_relaxation(new: Program) -> str:
    """Name the algorithms that are not exact; or return ""."""
    if not new.relaxations:
        return ""
    changed = f"are compressed, or otherwise changed, by {', '.join(new.relaxations)}"
    if new.exchanges_models:
        return f"the models {changed}. For the exact mean, use {_EVERY_STEP}."
    return f"the gradients {changed}. For the exact mean, use {_EXACT_MEAN}."


def of_unequal_weights(new: Program) -> str:
    """Name the cause of a difference in a result that is a mean over the rows."""
    return of_relaxation(new) or _UNEQUAL_WEIGHTS


def on_own_rows(found: Comparison, plain: Program, new: Program) -> str:
    """Name the cause of a difference that vanishes if all workers get the same rows.

    That of a compressor may vanish, too: PowerSGD is exact for a few rows.
    """
    first = found.wrong[0]
    if first == found.matching.loss:
        return _NO_MEAN_OVER_ROWS + _of_late_loss(new)
    if first not in found.arrays:
        other = " Or it is not a mean over rows, such as a maximum."
        return _READS_OWN_GRADIENT + other * (not plain.cuts)
    other = " Or the gradients are compressed."
    return of_relaxation(new) or _READS_OWN_GRADIENT + other * (not new.is_exact)


def on_equal_rows(found: Comparison, plain: Program, new: Program, shards: int) -> str:
    """Name the cause of a difference that remains if all workers get the same rows."""
    first, loss = found.wrong[0], found.matching.loss
    factor = found.limits[first].factor(found.moved[first]) or 0

    def has_factor(x: float) -> bool:
        return shards > 1 and bool(np.isclose(factor, x, max(found.rules.rtol, 1e-3)))

    if has_factor(1 / shards) and (first == loss or loss in found.sums):
        return (
            "the loss is a sum over rows, or divides by the size of the global batch. "
            f"{_OWN_BATCH_SIZE}"
        )
    if first == loss and has_factor(shards):
        return "it is summed over the workers. Return a mean over the worker's rows."
    if first == loss:
        return _of_loss(new) + _of_late_loss(new)
    if first in found.discrete and found.is_kept(first):
        return of_old_state(first)
    if first not in found.arrays:
        other = ", or from compressed values" * (not new.is_exact)
        return f"the steps compute it in different ways{other}."
    return (
        _of_old_state(found, new)
        or _of_sum(found, plain, new, shards)
        or of_relaxation(new)
        or _of_gradients(new)
    )


def _of_loss(new: Program) -> str:
    if new.is_known:
        return (
            "the steps compute different losses, or the loss depends on the number of "
            "rows, as one over pairs of rows does."
        )
    return (
        "the steps compute different losses, or the workers draw the same random "
        "numbers for different rows. Pass the jitted steps to learn which."
    )


def _of_late_loss(new: Program) -> str:
    cause = of_relaxation(new)
    return cause and f" Or the loss follows the update, and {cause}"


def _of_old_state(found: Comparison, new: Program) -> str:
    """Name an array that only the plain step changes; or return ""."""
    parameters = found.matching.parameters
    # A compressor may send no entry of a parameter, whose moments then stay, too.
    is_certain = new.is_exact or (parameters and parameters.isdisjoint(found.wrong))
    k = next(filter(found.is_kept, found.wrong), None)
    if k is None or not is_certain:
        return ""
    return of_old_state(k) + " Or its gradient is zero." * (k in found.arrays)


def _of_sum(found: Comparison, plain: Program, new: Program, shards: int) -> str:
    """Name a sum instead of a mean, if the numbers show its factor; or return ""."""
    if (count := plain.averages_a_sum) and found.has_factor(1 / count):
        return of_factor(plain)
    if shards > 1 and found.has_factor(shards):
        return (
            "the gradients are wrong: they are summed over the workers, and not "
            "averaged. Remove the psum, or the factor."
        )
    is_averaged = not (new.local_workers or new.gathers_in_loss)
    if shards > 1 and is_averaged and found.has_factor(1 / shards):
        return (
            "the plain step sums the gradients over the workers, as psum does, and the "
            "algorithm takes a mean; or the new step divides once too often. Multiply "
            f"the new step's gradients by {shards}."
        )
    return ""


def _of_gradients(new: Program) -> str:
    if new.local_workers:
        cause = "the step depends on the number of its rows, or is not the plain step."
    elif new.gathers_in_loss:
        cause = (
            "the gradients are wrong. If the loss gathers sharded weights, the "
            "algorithm averages different shards. Write the step with jit and "
            "shardings instead, and pass exchange=."
        )
    elif new.is_exact:
        cause = (
            "the algorithm is exact, so the gradients are wrong, or the optimizers "
            "differ. Look for a sum instead of a mean, a cast, or another learning "
            "rate."
        )
    else:
        return (
            "the gradients are wrong, or they are compressed. If they are, check with "
            f"{_EXACT_MEAN}."
        )
    if new.is_exact:
        return cause
    exact = _EVERY_STEP if new.exchanges_models else _EXACT_MEAN
    return f"{cause} If the exchange is not exact, check with {exact}."
