"""Keep arrays that are no variables in the checkpoints of a Keras model."""

import base64
import importlib
import sys
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from bagua_jax import processes

Read = Callable[[str], np.ndarray | None]
"""Returns the array that a checkpoint has under a name, or ``None``."""

_PART = "non_trainable_variables"  # of a state tree; it is also saved with weights only


class Origin:
    """Whether a model was restored before it was wrapped, and so without our arrays.

    ``load_model`` skips them, and its model does not know its file.
    """

    def __init__(self, model: Any, caller: str, has_arrays: bool):
        self._model = model
        self._caller = caller
        has_trained_here = model.train_function is not None
        self._may_lack_arrays = has_arrays and not has_trained_here

    def accept(self) -> None:
        """Note that the model has got the arrays, or should go on without them."""
        self._may_lack_arrays = False

    def require_whole(self) -> None:
        """Raise ``ValueError`` before the first step, if the arrays may be lost."""
        optimizer = self._model.optimizer
        if self._may_lack_arrays and _fetch(optimizer.iterations.value).any():
            raise ValueError(
                f"{self._caller}: the model's optimizer was restored in the middle of "
                "a run, but not the state of the workers, which would be lost. Call "
                f"model.load_weights(file) after {self._caller}, also for the file "
                "of load_model. That works for a plain model's file, too."
            )
        self.accept()


def attach(
    model: Any,
    name: str,
    caller: str,
    save: Callable[[], Mapping[str, Any]],
    load: Callable[[Read], None],
    has_arrays: bool = True,
) -> Origin:
    """Add arrays to all that Keras saves of a model. Other models ignore them.

    Args:
        model: the Keras model; it is changed in place.
        name: under which the arrays are stored.
        caller: named in errors.
        save: returns the arrays, on any devices; their names have no slash.
        load: called whenever Keras loads the model's variables.
        has_arrays: whether ``save`` returns any after the first step.
    """
    origin = Origin(model, caller, has_arrays)

    def save_own_variables(store):
        for key, x in save().items():
            store[key] = _fetch(x)

    def load_own_variables(store):
        keys = set(store.keys())
        load(lambda key: np.asarray(store[key]) if key in keys else None)

    def get_state_tree(*args, **kwargs):
        is_keras = sys._getframe(1).f_globals.get("__name__", "").startswith("keras.")
        arrays = save()
        tree = type(model).get_state_tree(model, *args, **kwargs)
        # Users restore into the tree of a new model, so theirs must keep its structure.
        if arrays and is_keras:
            tree[_PART][name] = {key: _as_text(_fetch(x)) for key, x in arrays.items()}
        return tree

    def set_state_tree(state_tree):
        if has_arrays and _is_in_mid_run(state_tree):
            raise ValueError(
                f"{caller}: this state tree is from the middle of a run, but has only "
                "the model's variables, so the state of the workers would be lost. "
                "Save with model.save_weights or keras.callbacks.OrbaxCheckpoint, and "
                "resume with model.load_weights. To go on without that state, leave "
                "out 'optimizer_variables'."
            )
        type(model).set_state_tree(model, state_tree)

    def load_weights(filepath, *args, **kwargs):
        trees = []  # only a checkpoint of Orbax gives one
        model.set_state_tree = trees.append
        try:
            type(model).load_weights(model, filepath, *args, **kwargs)
        finally:
            model.set_state_tree = set_state_tree
        origin.accept()
        for tree in trees:
            type(model).set_state_tree(model, tree)
            if texts := _texts(filepath, tree, name):
                load({key: _from_text(text) for key, text in texts.items()}.get)

    # Keras saves every layer that is an attribute. This one is not tracked, so it adds
    # no weights. OrbaxCheckpoint saves the state tree instead.
    layer = sys.modules["keras"].layers.Layer(name=name)
    layer.save_own_variables = save_own_variables
    layer.load_own_variables = load_own_variables
    object.__setattr__(model, f"_{name}", layer)
    model.get_state_tree, model.load_weights = get_state_tree, load_weights
    model.set_state_tree = set_state_tree
    return origin


def _is_in_mid_run(tree: Mapping[str, Any]) -> bool:
    """Return whether a state tree has an optimizer that has taken steps."""
    leaves = jax.tree.leaves_with_path(tree.get("optimizer_variables"))
    counts = [x for path, x in leaves if "iteration" in jax.tree_util.keystr(path[-1:])]
    return any(_fetch(x).any() for x in counts)


def _fetch(x: Any) -> np.ndarray:
    is_here = getattr(x, "is_fully_addressable", True)
    return np.asarray(x if is_here else processes.fetch(x))


def _as_text(x: np.ndarray) -> str:
    """Encode an array as text, which models on any devices can skip.

    With a distribution, Keras needs a sharding for each array of a checkpoint.
    """
    data = base64.b64encode(x.tobytes()).decode()
    return " ".join([x.dtype.name, *map(str, x.shape), data])


def _from_text(text: str) -> np.ndarray:
    dtype, *shape, data = text.split(" ")
    return np.frombuffer(base64.b64decode(data), dtype).reshape(list(map(int, shape)))


def _texts(folder: Any, tree: Mapping[str, Any], name: str) -> Mapping[str, str]:
    """Return the texts in a loaded tree; read them if Keras has skipped them."""
    texts = tree.get(_PART, {}).get(name, {})
    if None not in texts.values():
        return texts
    ocp = importlib.import_module("orbax.checkpoint").v1
    if (latest := ocp.training.Checkpointer(directory=folder).latest) is not None:
        folder = f"{folder}/{latest.step}"
    wanted = jax.tree.map(lambda _: None, tree)
    wanted[_PART][name] = dict.fromkeys(texts, str)
    return ocp.load_checkpointables(folder, {"pytree": wanted})["pytree"][_PART][name]
