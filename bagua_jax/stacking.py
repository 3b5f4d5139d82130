"""Models whose layers are stacked on a leading axis, for ``lax.scan``."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.tree_util import keystr
from optax.contrib import MuonDimensionNumbers

from bagua_jax._internal import facts
from bagua_jax._internal.extra_args import on_parts

__all__ = [
    "StackedState",
    "dimensions",
    "find_layers",
    "layer_matrices",
    "layers_of",
    "matrices",
    "muon_axes",
    "own_keys",
    "stacked",
]
__dir__ = __all__.copy  # tab completion shows public names only

Names = str | tuple[str, ...]


class StackedState(NamedTuple):
    """State of :func:`stacked`."""

    # One state per stack. Its leaves are [L, ...], but counters have no layer axis.
    layers: tuple[Any, ...]
    rest: Any  # state of all other leaves


def stacked(
    tx: optax.GradientTransformation, layers: Names = "layers"
) -> optax.GradientTransformationExtraArgs:
    r"""Apply a transform to each layer of stacked leaves [L, ...] separately.

    A model that scans its layers has one leaf for each kind of weight. A compressor
    without blocks has one range, norm or top k for all its layers, and
    ``powersgd`` sees one matrix with the rows of all L layers. This wrapper instead
    applies ``tx`` separately to the gradients g_k of each layer k, and to the remaining
    leaves, to get the updates u:

    .. math::
        u_k = \mathrm{tx}\big(g_k\big),\quad k = 1..L,\qquad
        u^{\mathrm{rest}} = \mathrm{tx}\big(g^{\mathrm{rest}}\big)

    Args:
        tx: any of our transforms, or a chain of them. Transforms that need the whole
            tree, such as clipping by global norm, belong outside of ``stacked``.
        layers: the key, or attribute, below which all leaves are stacked; a tuple for
            several stacks, such as an encoder and a decoder.

    Returns:
        A transform with the placement of ``tx``; shapes and dtypes are kept.

    Raises:
        ValueError: if no leaf is below such a key, or the leaves below one have no
            common leading axis; if ``tx`` has a counter that depends on gradients, such
            as ``skip_not_finite``: put that transform outside.

    Communication:
        The stacked layers send the same messages as ``tx`` on one layer, but each
        message is L times as long. All other leaves send the usual messages of ``tx``.

    State:
        The state of ``tx`` for one layer, with a leading axis L, and the state of
        ``tx`` for all other leaves. Layers share counters, and each has its own PRNG
        key.

    Theory:
        Constants of compressors are those for the size of a layer. For
        ``streaming_diloco`` use its own argument ``layers`` instead. Do not wrap
        ``marina`` and ``scaffnew``: they would draw their random branch per layer, and
        compute both branches.

    Example:
        Top k of four elements, and of the two elements in each of two layers:

        >>> from bagua_jax.algorithms import ef_sgd
        >>> from bagua_jax.compressors import topk
        >>> tx = ef_sgd(topk(0.5), axis_name="workers")
        >>> grads = {"layers": jnp.array([[[1.0, 2.0], [3.0, 4.0]]])}
        >>> step = lambda tx: jax.vmap(
        ...     lambda g: tx.update(g, tx.init(g))[0], axis_name="workers")(grads)
        >>> step(tx)["layers"].tolist()
        [[[0.0, 0.0], [3.0, 4.0]]]
        >>> step(stacked(tx))["layers"].tolist()
        [[[0.0, 2.0], [0.0, 4.0]]]
    """
    known = facts.of_parts(tx)
    tx = optax.with_extra_args_support(tx)
    names = (layers,) if isinstance(layers, str) else tuple(layers)

    def split(tree):
        """Split into one tree per stack, and one tree for all other leaves.

        Each tree has the full structure, with ``None`` for leaves of the other trees.
        """
        leaves, structure = jax.tree.flatten(tree)
        # `sharded` passes some leaves at a time, and None for the others.
        elsewhere = _keys(tree, is_leaf=lambda x: x is None) - _keys(tree)
        here = tuple(name for name in names if name not in elsewhere)
        found = layers_of(tree, here, "stacked")
        return [
            structure.unflatten(
                [
                    x if own == name else None
                    for x, own in zip(leaves, found, strict=True)
                ]
            )
            for name in (*names, None)
        ]

    def init_fn(params):
        *stacks, rest = split(params)
        return StackedState(tuple(map(init_layers, stacks)), tx.init(rest))

    def init_layers(stack):
        if not jax.tree.leaves(stack):  # the stack has only optax's placeholders
            return tx.init(stack)
        like = jax.eval_shape(lambda: tx.init(jax.tree.map(lambda x: x[0], stack)))
        leaves = jax.vmap(
            lambda layer: jax.tree.leaves(tx.init(layer)),
            out_axes=[None if _is_counter(x) else 0 for x in jax.tree.leaves(like)],
        )(stack)
        return own_keys(jax.tree.unflatten(jax.tree.structure(like), leaves))

    def update_fn(updates, state, params=None, **extra_args):
        inner = on_parts(tx, extra_args, "stacked")
        *stacks, rest = split(updates)
        *owns, own = [None] * (len(names) + 1) if params is None else split(params)
        triples = zip(stacks, state.layers, owns, strict=True)
        done = [update_layers(inner, *triple) for triple in triples]
        rest_state = state.rest
        if jax.tree.leaves(rest):
            rest, rest_state = inner(rest, rest_state, own)
        parts = [*(new for new, _ in done), rest]
        merged = jax.tree.map(
            lambda _, *found: next(x for x in found if x is not None), updates, *parts
        )
        return merged, StackedState(tuple(s for _, s in done), rest_state)

    def update_layers(inner, updates, state, params):
        if not jax.tree.leaves(updates):
            return updates, state
        leaves, structure = jax.tree.flatten(state)
        axes = [0 if jnp.ndim(x) else None for x in leaves]

        def update(updates, leaves, params):
            new, state = inner(updates, structure.unflatten(leaves), params)
            return new, jax.tree.leaves(state)

        try:
            new, leaves = jax.vmap(update, in_axes=(0, axes, 0), out_axes=(0, axes))(
                updates, leaves, params
            )
        except ValueError as error:
            if "out_axes" not in str(error):
                raise
            raise ValueError(
                "stacked: tx has a counter that differs between layers, such as steps "
                "that were not finite. Put that transform around stacked(...)."
            ) from error
        return new, structure.unflatten(leaves)

    new = optax.GradientTransformationExtraArgs(init_fn, update_fn)
    return facts.stated(new, known)


def _keys(tree: Any, is_leaf: Callable[[Any], bool] | None = None) -> set[str]:
    """Return all keys and attributes on the paths to the leaves."""
    leaves = jax.tree.leaves_with_path(tree, is_leaf=is_leaf)
    return {keystr((key,), simple=True) for path, _ in leaves for key in path}


def layers_of(tree: Any, names: Names, caller: str) -> list[str | None]:
    """Return for each leaf the name of its stack, or ``None``.

    Args:
        tree: a tree of arrays.
        names: keys or attributes of stacks.
        caller: function to name in errors.

    Raises:
        ValueError: if the tree has leaves, but none below one of the names, or the
            leaves below one have no common leading axis.
    """
    names = (names,) if isinstance(names, str) else tuple(names)
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    found = []
    for path, _ in leaves:
        keys = [keystr((key,), simple=True) for key in path]
        found.append(next((name for name in names if name in keys), None))
    for name in names if leaves else ():
        own = [x for (_, x), below in zip(leaves, found, strict=True) if below == name]
        lengths = {jnp.shape(x)[:1] for x in own}
        if len(lengths) != 1 or lengths <= {(), (0,)}:
            tops = {keystr(path[:1], simple=True): None for path, _ in leaves}
            shapes = [jnp.shape(x) for x in own]
            raise ValueError(
                f"{caller}: the leaves below {name!r} must have a common leading axis "
                f"of layers; got shapes {shapes}. Name the key of the "
                f"scanned layers: layers=...; the tree has {[*tops]}."
            )
    return found


def dimensions(tree: Any, layers: Names | None = None, caller: str = "") -> Any:
    """Count the dimensions of each leaf, without the axis of stacked layers.

    Args:
        tree: a tree of arrays, or of their shapes.
        layers: as in :func:`stacked`; ``()`` if no leaf is stacked; ``None`` for the
            result of :func:`find_layers`.
        caller: function to name in an error.

    Returns:
        A tree of integers.

    Raises:
        ValueError: if ``caller`` is given, ``layers`` is ``None``, and leaves below
            another key look like stacked layers: their vectors would count as matrices.

    Example:
        >>> layer = {"gain": jnp.ones((6, 8)), "widen": jnp.ones((6, 8, 32))}
        >>> dimensions({"layers": layer, "norm": jnp.ones(8)})
        {'layers': {'gain': 1, 'widen': 2}, 'norm': 1}
    """
    names = find_layers(tree) if layers is None else layers
    names = (names,) if isinstance(names, str) else tuple(names)
    if caller and layers is None and (doubt := _unnamed_stack(tree, caller)):
        other = "layers=()" if caller.startswith("stacking.") else "a mask as matrices="
        raise ValueError(f"{doubt} If it is a matrix, pass {other}.")
    leaves, structure = jax.tree_util.tree_flatten_with_path(tree)
    counts = [
        jnp.ndim(x) - any(keystr((key,), simple=True) in names for key in path)
        for path, x in leaves
    ]
    return structure.unflatten(counts)


def matrices(params: Any, layers: Names | None = None) -> Any:
    """Select the matrices of a model, without biases and gains of norms.

    As a mask: ``optax.adamw(1e-3, mask=bagua_jax.stacking.matrices)``.

    Args:
        params: the model's parameters.
        layers: as in :func:`dimensions`.

    Returns:
        A tree of booleans.

    Example:
        >>> layer = {"gain": jnp.ones((6, 8)), "widen": jnp.ones((6, 8, 32))}
        >>> matrices({"embed": jnp.ones((64, 8)), "layers": layer})
        {'embed': True, 'layers': {'gain': False, 'widen': True}}
    """
    counts = dimensions(params, layers, "stacking.matrices")
    return jax.tree.map(lambda count: count > 1, counts)


def layer_matrices(params: Any, layers: Names | None = None) -> Any:
    """Select the matrices of stacked layers, without embeddings and the last layer.

    Without stacked layers, it selects all leaves of two dimensions.

    Args:
        params: the model's parameters.
        layers: as in :func:`dimensions`.

    Returns:
        A tree of booleans.
    """
    counts = dimensions(params, layers, "stacking.layer_matrices")
    chosen = jax.tree.map(lambda x, n: n == 2 and jnp.ndim(x) == 3, params, counts)
    if any(jax.tree.leaves(chosen)):
        return chosen
    return jax.tree.map(lambda n: n == 2, counts)


def muon_axes(params: Any, layers: Names | None = None) -> Any:
    """Return the argument ``muon_weight_dimension_numbers`` of ``optax.contrib.muon``.

    Args:
        params: the model's parameters.
        layers: as in :func:`dimensions`.

    Returns:
        A tree with ``MuonDimensionNumbers`` for :func:`layer_matrices`, and ``None``
        for all other leaves, which Adam trains.

    Example:
        >>> muon = optax.contrib.muon(0.1, muon_weight_dimension_numbers=muon_axes)
        >>> layer = {"gain": jnp.ones((6, 8)), "widen": jnp.ones((6, 8, 32))}
        >>> state = muon.init({"embed": jnp.ones((64, 8)), "layers": layer})
        >>> [x.shape for x in jax.tree.leaves(state.inner_states["muon"])[1:2]]
        [(6, 8, 32)]
    """
    axes = MuonDimensionNumbers(-2, -1)
    chosen = layer_matrices(params, layers)
    return jax.tree.map(lambda is_matrix: axes if is_matrix else None, chosen)


def find_layers(tree: Any) -> tuple[str, ...]:
    """Return the key ``"layers"`` if the leaves below it look like stacked layers.

    That is, all have at least two dimensions and first axes of equal length, and one
    has at least three. The elements of a list of layers are not stacked.

    Args:
        tree: a tree of arrays, or of their shapes: a whole model.

    Returns:
        ``("layers",)``, or ``()``.
    """
    shapes = []
    for path, x in jax.tree_util.tree_leaves_with_path(tree):
        keys = [keystr((key,), simple=True) for key in path]
        if "layers" in keys:
            if "".join(keys[keys.index("layers") + 1 :][:1]).isdecimal():
                return ()
            shapes.append(jnp.shape(x))
    return ("layers",) if _looks_stacked(shapes) else ()


def _looks_stacked(shapes: list[tuple[int, ...]]) -> bool:
    counts = {len(shape) for shape in shapes}
    return len({s[:1] for s in shapes}) == 1 and min(counts) > 1 and max(counts) > 2


def _unnamed_stack(tree: Any, caller: str) -> str:
    """Describe a stacked vector that counts as a matrix, because its key is unknown."""
    names = find_layers(tree)
    below: dict[Any, list[Any]] = {}
    for path, x in jax.tree_util.tree_leaves_with_path(tree):
        keys = [keystr((key,), simple=True) for key in path]
        if not set(names) & set(keys):
            for k in range(1, len(path)):
                below.setdefault(path[:k], []).append((path, jnp.shape(x)))
    for above, leaves in below.items():
        shapes = [shape for _, shape in leaves]
        if not _looks_stacked(shapes):
            continue
        widths = {width for shape in shapes if len(shape) > 2 for width in shape[1:]}
        for path, shape in leaves:
            if len(shape) == 2 and shape[1] in widths:
                key = keystr(above[-1:], simple=True)
                cure = f"bagua_jax.stacked({caller}(...), {key!r})"
                if caller.startswith("stacking."):
                    cure = f"functools.partial(bagua_jax.{caller}, layers={key!r})"
                return (
                    f"{caller}: '{keystr(path)}' of shape {shape} counts as a matrix. "
                    f"If it holds one vector for each of {shape[0]} scanned layers, "
                    f"name the key of the layers: {cure}."
                )
    return ""


def own_keys(state: Any) -> Any:
    """Give each layer its own PRNG key, in a state with leaves [L, ...]."""

    def fold_in_layer(x):
        if not jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            return x
        return jax.vmap(jax.random.fold_in)(x, jnp.arange(x.shape[0]))

    return jax.tree.map(fold_in_layer, state)


def _is_counter(x: Any) -> bool:
    return not jnp.ndim(x) and jnp.issubdtype(x.dtype, jnp.integer)
