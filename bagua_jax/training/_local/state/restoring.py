"""The entries of the workers' state that keep a restore from going wrong in silence.

flax's ``restore_checkpoint`` fills whatever a checkpoint lacks from its target. Into
the trainer's own state it would restore nothing. So the workers' state has an empty
entry at the path of the trainer's first parameter, which takes the place of that
parameter, and which the step recognizes.
"""

from typing import Any

import jax

from bagua_jax.training._local.analysis.tracing import Ordinary
from bagua_jax.training._local.arrays import trees


def path_of(ordinary: Ordinary, index: int) -> str:
    """Return the path of an array of the trainer's state, as Orbax writes it."""
    path = ordinary.form.pick(trees.paths(ordinary.form.structure))[index]
    return jax.tree_util.keystr(path, simple=True, separator="/")


def require_whole(state: Any) -> None:
    """Refuse an ordinary state into which the workers' state was restored."""
    for path, x in jax.tree.leaves_with_path(state):
        if type(x).__module__.startswith("orbax."):  # its record of an empty entry
            raise ValueError(
                f"local_training: state{jax.tree_util.keystr(path)} is no array, "
                "because a checkpoint of all workers was restored into the trainer's "
                "own state, which has another structure. Call state = step.init(state, "
                "batch) first, and restore into that: state = "
                "restore_checkpoint(folder, state)."
            )
