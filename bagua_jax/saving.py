"""Save and restore training state: checkpoints of a loop, or arrays by path."""

import contextlib
import dataclasses
import io
import json
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import NamedSharding

from bagua_jax import processes
from bagua_jax._internal import placeholders
from bagua_jax._internal.old_versions import (
    counter_shares,
    factors,
    formats,
    layouts,
    pickles,
    shuffled_blocks,
    states,
)
from bagua_jax._internal.old_versions.layouts import older_fields
from bagua_jax._internal.system import durable, local_folders, nfs
from bagua_jax.processes import shard_files
from bagua_jax.resizing import resize, spread
from bagua_jax.training._local.state.layout import is_local_state
from bagua_jax.training.loops import Loop, spec_leaves
from bagua_jax.training.workers import Workers

__all__ = [
    "difference",
    "from_arrays",
    "older_fields",
    "restore",
    "save",
    "to_arrays",
    "upgrade",
]
__dir__ = __all__.copy  # tab completion shows public names only

_WORKERS_FILE = "workers.json"  # written last, so only complete checkpoints have it


def _is_key(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def _is_number(x: Any) -> bool:
    return isinstance(x, int | float | complex) and not hasattr(x, "dtype")


def _to_storable(x: Any) -> Any:
    if _is_number(x):
        return np.asarray(x)  # JAX would round it to 32 bits
    if _is_key(x):
        return jax.random.key_data(x)
    if x.dtype == jnp.float8_e5m2:  # NumPy cannot load this dtype after saving it
        return lax.bitcast_convert_type(x, jnp.uint8)
    return x


def _cast_like(x: Any, like: jax.Array | None) -> Any:
    """Convert a stored array, or its description, to the dtype of ``like``.

    Two cases need a conversion: NumPy stores bfloat16 as raw bytes without a dtype, and
    the stored state of float64 parameters may be float32.
    """
    x = x if hasattr(x, "dtype") else np.asarray(x)
    if like is None:
        return x
    if x.dtype == np.float32 and like.dtype == np.float64:
        is_array = hasattr(x, "astype")
        return (
            x.astype(like.dtype)
            if is_array
            else jax.ShapeDtypeStruct(x.shape, like.dtype)
        )
    if np.dtype(x.dtype).kind != "V":
        return x
    # Check the name, because the dtypes of ml_dtypes have the kind "V", like raw bytes.
    is_void = np.dtype(x.dtype).name.startswith("void")
    return x.view(like.dtype) if is_void and x.itemsize == like.dtype.itemsize else x


def to_arrays(state: Any) -> dict[str, jax.Array]:
    """Return the leaves of a tree by path, in a form that NumPy and flax can save.

    For ``np.savez(file, **to_arrays(state))``. NumPy does not support typed keys, so
    keys are returned as integers. float8_e5m2 becomes uint8.

    Args:
        state: tree of arrays and Python numbers, such as a new ``TrainState``.

    Returns:
        Arrays by path, on the same devices, without empty ones and placeholders.
        Python numbers become NumPy arrays of 64 bits.

    Example:
        >>> to_arrays({"key": jax.random.key(7), "x": jnp.ones(2)})["['key']"].tolist()
        [0, 7]
    """
    leaves = zip(_by_path(state).items(), placeholders.marks(state), strict=True)
    return {path: _to_storable(x) for (path, x), is_empty in leaves if not is_empty}


def _by_path(tree: Any) -> dict[str, Any]:
    leaves = jax.tree.leaves_with_path(tree)
    return {jax.tree_util.keystr(path): x for path, x in leaves}


def upgrade(stored: Any, like: Any = None, *, params: Any = None) -> Any:
    """Restore a state that any released version stored, in any supported way.

    Args:
        stored: a file of pickle, cloudpickle, ``np.savez`` or flax's ``to_bytes``, as a
            path, an open binary file or bytes. A pickle can run code, so it must come
            from someone you trust. Or arrays by path, named as by :func:`to_arrays` or
            ``jax.tree_util.keystr``. Or the tree that ``pickle.load``, orbax's
            ``restore(folder)`` or ``flax.serialization.msgpack_restore`` returns. An
            algorithm's state may be anywhere in it. States of version 0.3 or later may
            also be the list of ``jax.tree.leaves``, or ``np.savez(file, *leaves)``.
        like: as in :func:`from_arrays`. Without it, the content of a file is returned
            as it is, such as a pickled config whose class has moved. A function that
            no longer exists is then a placeholder, which raises if it is called.
        params: the stored parameters, as ``update`` got them. Before version 0.17,
            ``exact_diffusion``, ``d2``, ``relay_sgd`` and ``ecd_psgd`` stored copies of
            the model, whose conversion needs the model. By default it is looked for in
            ``stored``.

    Returns:
        A tree like ``like``. Values that the earlier version did not store, such as the
        key of a random algorithm, are taken from ``like``.

    Raises:
        ValueError: as :func:`from_arrays`; if ``params`` is needed, because ``stored``
            has no model or several.

    Example:
        A state that was stored without a key:

        >>> from bagua_jax.algorithms import one_bit_adam
        >>> tx = one_bit_adam(0.1, axis_name="workers")
        >>> init = jax.vmap(lambda x: tx.init(x), axis_name="workers", axis_size=1)
        >>> like = init(jnp.zeros((1, 2)))
        >>> stored = to_arrays(like._replace(count=jnp.array([7])))
        >>> del stored[".key"]
        >>> upgrade(stored, like).count.tolist()
        [7]
    """
    lost: list[str] = []
    if isinstance(stored, str | os.PathLike | bytes | io.IOBase):
        stored, lost = _read_file(stored)
        if like is None:
            return stored
    if like is None:
        raise ValueError(
            "saving.upgrade: `like` is missing, and only a file opens without it. Pass "
            "a state as init returns it: saving.upgrade(stored, tx.init(params))."
        )
    if not _is_keyed_by_path(stored):
        stored = to_arrays(_only_arrays(_from_leaves(stored, like)))
    arrays = states.with_known_weights(_of_state(stored, like))
    try:
        return _restore_tree("saving.upgrade", arrays, like, params)
    except ValueError as error:
        if lost:
            error.add_note(f"Names in the pickle that are lost: {', '.join(lost)}.")
        raise


def _read_file(source: Any) -> tuple[Any, list[str]]:
    """Return the content of a file, and the names in it that no longer exist."""
    if isinstance(source, str | os.PathLike):
        if Path(source).is_dir():
            raise ValueError(
                f"saving.upgrade: {source} is a folder. Use saving.restore for one of "
                "saving.save, or pass the tree that orbax's restore(folder) returns."
            )
        with open(source, "rb") as file:
            return _read_file(file)
    file: IO[bytes] = io.BytesIO(source) if isinstance(source, bytes) else source
    start = file.read(2)
    file.seek(-len(start), io.SEEK_CUR)
    if start == b"PK":
        return np.load(io.BytesIO(file.read())), []
    if b"\x81" <= start < b"\x90" or start[:1] in (b"\xde", b"\xdf"):  # a mapping
        from flax import serialization

        return serialization.msgpack_restore(file.read()), []
    return pickles.load(file)


def _only_arrays(tree: Any) -> Any:
    """Make the numbers of a tree arrays, and leave out its functions."""

    def leaf(x: Any) -> Any:
        if dataclasses.is_dataclass(x):
            fields = dataclasses.fields(x)
            names = [f.name for f in fields if f.metadata.get("pytree_node", True)]
            return _only_arrays({name: getattr(x, name) for name in names})
        if hasattr(x, "dtype") and hasattr(x, "shape"):
            return x
        return np.asarray(x) if _is_number(x) else None

    # cloudpickle copies a class of flax, whose pytree then lacks the subclass's fields.
    return jax.tree.map(leaf, tree, is_leaf=lambda x: hasattr(x, "_flax_dataclass"))


def _from_leaves(stored: Any, like: Any) -> Any:
    """Make a tree of leaves that were stored by position; return others unchanged."""
    leaves: Any = stored
    if isinstance(stored, Mapping):
        names = [f"arr_{k}" for k in range(len(stored))]
        leaves = (
            [stored[name] for name in names] if set(names) == set(stored) else stored
        )
    if type(leaves) in (list, tuple) and all(hasattr(x, "dtype") for x in leaves):
        with_shares = counter_shares.without_names(like)
        versions = like, with_shares, shuffled_blocks.without_names(with_shares)
        forms = [jax.tree.flatten(form) for x in versions for form in layouts.forms(x)]
        if forms := [form for form in forms if len(form[0]) == len(leaves)]:
            closest = max(forms, key=lambda form: sum(map(_is_alike, form[0], leaves)))
            return closest[1].unflatten(leaves)
        if isinstance(stored, np.lib.npyio.NpzFile):
            raise ValueError(
                f"upgrade: the file has {len(leaves)} leaves, and like has "
                f"{len(jax.tree.leaves(like))}. Make `like` with the same transform "
                "and parameters, and save random keys as jax.random.key_data(key)."
            )
    return stored


def _is_alike(like: Any, x: Any) -> bool:
    return np.shape(like) == x.shape and getattr(like, "dtype", x.dtype) == x.dtype


def _is_keyed_by_path(stored: Any) -> bool:
    return isinstance(stored, Mapping) and all(
        isinstance(key, str) and key[:1] in ("", ".", "[") for key in stored
    )


_ENTRY = re.compile(r"""\.(\w+)|\['(.*?)'\]|\["(.*?)"\]|\[(?:<flat index )?(.*?)>?\]""")


def _to_current_layout(
    arrays: Mapping[str, Any], like: Any, params: Any
) -> dict[str, Any]:
    """Convert arrays that an earlier version stored under other paths."""
    paths = {
        jax.tree_util.keystr(path, simple=True, separator="/"): (
            jax.tree_util.keystr(path)
        )
        for path, _ in jax.tree_util.tree_leaves_with_path(like)
    }
    named = {
        "/".join("".join(entry) for entry in _ENTRY.findall(path)) or path: path
        for path in arrays
    }
    found = {name: arrays[path] for name, path in named.items()}
    for name, x in layouts.by_name(like).items():
        if name in found and hasattr(x, "dtype") and not _is_key(x):
            found[name] = _cast_like(found[name], x)
    found = layouts.to_current(found, like, _default_leaf, params)
    return {paths.get(name, named.get(name, name)): x for name, x in found.items()}


def _local_paths(like: Any, field: str, paths: set[str]) -> Iterator[list[str]]:
    """Yield the paths in one field of each state of ``local_training`` in a tree."""
    for place, node in jax.tree.leaves_with_path(like, is_leaf=is_local_state):
        if is_local_state(node):
            start = f"{jax.tree_util.keystr(place)}[{field!r}]"
            yield [path for path in paths if path.startswith(start)]


def _with_stored_rows(
    likes: Mapping[str, Any], arrays: Mapping[str, Any], like: Any
) -> dict[str, Any]:
    """Leave it to a step of ``local_training`` to check its algorithm's rows.

    It takes a state with a row for each device, or with one for each node.
    """
    likes = dict(likes)
    for own in _local_paths(like, "exchange", likes.keys() & arrays):
        for path in own:
            shape, t = np.shape(arrays[path]), likes[path]
            if len(shape) == t.ndim and shape[1:] == t.shape[1:]:
                likes[path] = jax.ShapeDtypeStruct(shape, t.dtype)
    return likes


def _default_leaf(x: Any) -> Any:
    """Copy a leaf of ``like`` for a field that was not stored.

    The copy is needed because a loop donates its state, and ``like`` may be used again.
    """
    if isinstance(x, jax.ShapeDtypeStruct):
        raise ValueError(
            "from_arrays: an earlier version stored fewer fields, and `like` has only "
            "shapes. Pass a state with values, as init returns it."
        )
    return jnp.copy(_to_storable(x))


def from_arrays(arrays: Mapping[str, Any], like: Any) -> Any:
    """Restore a state from the arrays of :func:`to_arrays`.

    It also accepts states of earlier versions; see :func:`upgrade`. float32 is
    converted to float64 if ``like`` has that dtype.

    Args:
        arrays: by path; NumPy or JAX arrays. They keep their sharding. Of a file from
            ``bagua-jax export``, the parameters are read.
        like: tree of arrays, or of ``jax.ShapeDtypeStruct``, with the structure, shapes
            and dtypes to restore, such as a new ``tx.init(params)`` or
            ``loop.init(key)``. For a Python number, any stored scalar is returned as a
            Python number.

    Returns:
        A tree like ``like``, with keys of the same implementation.

    Raises:
        ValueError: if a leaf is missing, unknown, or has another shape or dtype.

    Example:
        >>> state = {"key": jax.random.key(7), "x": jnp.ones(2)}
        >>> like = {"key": jax.random.key(0), "x": jnp.zeros(2)}
        >>> back = from_arrays(to_arrays(state), like)
        >>> bool(back["key"] == state["key"]), back["x"].tolist()
        (True, [1.0, 1.0])
    """
    return _restore_tree("from_arrays", _of_state(arrays, like), like)


def _of_state(arrays: Mapping[str, Any], like: Any) -> dict[str, Any]:
    """Leave out what a file of ``bagua-jax export`` has next to the parameters."""
    wanted = _by_path(like)
    return {
        path: x
        for path, x in arrays.items()
        if path in wanted or not path.startswith(("state", "table["))
    }


def _restore_tree(
    caller: str, arrays: Mapping[str, Any], like: Any, params: Any = None
) -> Any:
    # A Python integer may be too large to trace.
    traceable = jax.tree.map(lambda x: 0 if _is_number(x) else x, like)
    likes = jax.eval_shape(to_arrays, traceable)
    arrays = {path: x for path, x in arrays.items() if np.size(x)}
    if set(arrays) != set(likes):
        arrays = _to_current_layout(arrays, like, params)
    for path, x in _by_path(like).items():
        if path not in arrays or np.shape(arrays[path]) != np.shape(x):
            continue
        if path not in likes:  # other libraries store placeholders too
            del arrays[path]
        elif _is_number(x):
            likes[path] = np.asarray(arrays[path])
        elif not (np.shape(x) or _is_key(x)):
            arrays[path] = _narrowed(arrays[path], likes[path])
    arrays = shuffled_blocks.reordered(arrays, like)
    arrays = counter_shares.converted(arrays, like)
    arrays = factors.recut(arrays, likes)
    for own in _local_paths(like, "each", likes.keys() & arrays):
        arrays = states.for_each_worker(arrays, {path: likes[path] for path in own})
    likes = _with_stored_rows(likes, arrays, like)
    _require_same_types(caller, arrays, likes)
    arrays = {path: _cast_like(x, likes.get(path)) for path, x in arrays.items()}

    def leaf(path, x):
        stored = arrays.get(jax.tree_util.keystr(path))
        if stored is None:  # empty arrays and placeholders are not stored
            return jnp.zeros(x.shape, x.dtype)
        if _is_number(x):
            return stored.item()
        if _is_key(x):
            generator = jax.random.key_impl(jnp.empty((0,), x.dtype))
            return jax.random.wrap_key_data(jnp.asarray(stored), impl=generator)
        if x.dtype == jnp.float8_e5m2:
            return lax.bitcast_convert_type(jnp.asarray(stored), x.dtype)
        return jnp.asarray(stored)

    return jax.tree_util.tree_map_with_path(leaf, like)


def _narrowed(x: Any, like: Any) -> Any:
    """Give a stored Python number the 32 bits that a step has given it since."""
    dtype = np.dtype(type(x)) if _is_number(x) else x.dtype
    if dtype == like.dtype or jax.dtypes.canonicalize_dtype(dtype) != like.dtype:
        return x
    return np.asarray(np.asarray(x).item(), like.dtype)


def difference(
    found: Mapping[str, Any], like: Mapping[str, Any]
) -> tuple[str, Any, Any] | None:
    """Return the first leaf whose shape or dtype differs.

    Args:
        found: arrays, or their descriptions, by path.
        like: the expected ones.

    Returns:
        The path, and shape and dtype in each; ``None`` if there is no difference.
    """
    describe = lambda x: (tuple(np.shape(x)), np.dtype(x.dtype).name)  # noqa: E731
    have = {path: describe(_cast_like(x, like.get(path))) for path, x in found.items()}
    want = {path: describe(x) for path, x in like.items()}
    for path in sorted({*want, *have}):
        if want.get(path) != have.get(path):
            return path, have.get(path, "not there"), want.get(path, "not there")
    return None


def _require_same_types(caller: str, found: Mapping[str, Any], like: Mapping[str, Any]):
    if different := difference(found, like):
        path, have, want = different
        if path not in like and "remainder" in path:
            raise ValueError(
                f"{caller}: the stored state has the leaf {path}, but like has none. "
                "Make `like` with parameters of the same dtypes."
            )
        raise ValueError(
            f"{caller}: leaf {path} is {want} in like, but {have} in the stored state. "
            "Make `like` in the same way as the state: with the same transform, "
            "parameters and number of workers. A state with Memory(owners=...) needs "
            "that argument again."
        )


def save(folder: str | os.PathLike[str], state: Any, loop: Loop) -> None:
    """Save the state of a loop to a folder; each process writes its own shards.

    The checkpoint is on the disk when this returns, so you may delete an older one.
    After a kill or a power cut it is whole, or :func:`restore` calls it incomplete.

    Args:
        folder: the folder of this checkpoint; must not exist.
        state: the state of ``loop``.
        loop: a result of :meth:`bagua_jax.Workers.loop`; for a
            :func:`bagua_jax.data_parallel` step it is ``step.loop``.

    Raises:
        ValueError: if the folder has a checkpoint, or is a bucket's address.
        OSError: if it cannot be written, or if the processes do not share it.

    Communication:
        Every process must call it; they wait for each other.

    Example:
        >>> import tempfile
        >>> def loop_of(n):
        ...     step = lambda mean, x: (0.5 * mean[0] + 0.5 * x, mean[1] + 1)
        ...     workers = Workers.simulate(n)
        ...     init = lambda: (jnp.zeros(()), jnp.zeros((), int))
        ...     return workers.loop(init, step, inputs=(jnp.ones(n),))
        >>> two, three = loop_of(2), loop_of(3)
        >>> state = two.step(two.init(), jnp.array([2.0, 4.0]))
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     save(f"{folder}/1", state, two)
        ...     same, more = restore(f"{folder}/1", two), restore(f"{folder}/1", three)
        >>> same[0].tolist(), more[0].tolist(), int(more[1])
        ([1.0, 2.0], [1.5, 1.5, 1.5], 1)
    """
    local_folders.require_local(folder, "saving.save: folder")
    folder = Path(folder).absolute()

    def require_new():
        nfs.refresh(folder)
        if (folder / _WORKERS_FILE).exists():
            raise ValueError(f"saving.save: {folder} holds a checkpoint already.")

    processes.from_first(require_new, ValueError)
    shard_files.write(folder / "state", to_arrays(state))

    def complete():
        about = {"workers": loop.workers.shape, **formats.stamp()}
        with durable.replacing(folder / _WORKERS_FILE) as file:
            file.write(json.dumps(about).encode())

    processes.from_first(complete, OSError)


def restore(folder: str | os.PathLike[str], loop: Loop, *init_args: Any) -> Any:
    """Restore a state to the workers of a loop, on any mesh.

    With the same number of workers every device reads its own part, and the state is
    equal bit for bit. With another number each process reads the whole state, and
    :func:`bagua_jax.resize` converts it.

    Args:
        folder: as for :func:`save`.
        loop: the same loop, on workers with the same axis names.
        *init_args: arguments of ``loop.init``.

    Returns:
        The state, sharded like that of ``loop.init``.

    Raises:
        ImportError: if an earlier version wrote the checkpoint with orbax, and
            tensorstore is not installed.
        ValueError: if there is no complete checkpoint, if a later version wrote it in a
            newer format, if a leaf has another shape or dtype; and as
            :func:`bagua_jax.resize`.

    Communication:
        Every process must call it.
    """
    local_folders.require_local(folder, "saving.restore: folder")
    folder, caller = Path(folder).absolute(), "saving.restore"

    def read():
        nfs.refresh(folder)
        if not (folder / _WORKERS_FILE).exists():
            raise ValueError(
                f"{caller}: there is no complete checkpoint of saving.save in {folder}."
            )
        try:
            found = json.loads((folder / _WORKERS_FILE).read_bytes())
        except ValueError:
            raise ValueError(
                f"{caller}: {folder / _WORKERS_FILE} is damaged. Use an older "
                "checkpoint."
            ) from None
        if reason := formats.newer(found):
            raise ValueError(f"{caller}: {folder} {reason}.")
        return found

    shape: Any = tuple(processes.from_first(read, ValueError)["workers"])
    return assemble(caller, shape, partial(_read, folder, caller), loop, *init_args)


def assemble(
    caller: str,
    shape: Any,
    read: Callable[[dict[str, Any]], dict[str, Any]],
    loop: Loop,
    *init_args: Any,
    gone: Sequence[int] = (),
    is_current: bool = False,
) -> Any:
    """Make the state of a loop from arrays that any number of workers stored.

    Args:
        caller: named in errors.
        shape: ``Workers.shape`` of the workers that stored the state.
        read: ``read(like)`` returns the stored arrays by path, with the shardings of
            ``like``; they are NumPy arrays if ``like`` has NumPy arrays. The state may
            use their memory without a copy, so they must not be changed later.
        loop: the loop that continues.
        *init_args: arguments of ``loop.init``.
        gone: workers whose rows are lost, as in :func:`bagua_jax.resize`.
        is_current: whether the current version of the library stored the arrays.
            ``loop.init`` is then compiled only if resizing resets a part of the state.
    """
    workers = loop.workers
    is_same = shape == workers.shape and not gone
    is_shared = workers.spec not in spec_leaves(loop.specs)
    like = abstract_state(loop) if is_current else loop.init(*init_args)
    if is_current and (is_same or is_shared):
        leaves = jax.tree_util.tree_leaves_with_path(like)
        arrays = read({jax.tree_util.keystr(path): x for path, x in leaves})
        return _restore_tree(caller, arrays, like)
    if is_same:
        state = _restore_tree(caller, read(to_arrays(like)), like)
        return jax.tree.map(_place_like, state, like)
    # First assume that the stored state differs only in the length of its worker axis.
    # That is the usual case, and the step then need not be traced again.
    old = loop._replace(workers=Workers.simulate(shape, workers.axis_name))
    before, arrays = abstract_state(old), read({}) if is_current else {}
    if difference(arrays, jax.eval_shape(to_arrays, before)):
        old = loop.on(old.workers)
        before = abstract_state(old)
        stored = jax.eval_shape(to_arrays, before)
        local = {path: np.empty(x.shape, x.dtype) for path, x in stored.items()}
        arrays = arrays or read(local)
        if set(arrays) != set(local):  # an earlier version: new fields need values
            before = old.init(*init_args)
    else:
        arrays = jax.device_put(arrays)  # unlike jnp.asarray, this can avoid a copy
    state = _restore_tree(caller, arrays, before)
    nodes = shape[0] if len(shape) == 2 else None
    convert = partial(
        resize, state, old.specs, workers=workers.num_workers, nodes=nodes, gone=gone
    )
    if is_current:
        # Try without initializing a state. These errors mean that a resizing rule needs
        # values, but `like` has only shapes.
        with contextlib.suppress(TypeError, AttributeError):
            return jax.tree.map(_place_like, convert(like), like)
        like = loop.init(*init_args)
    return jax.tree.map(_place_like, convert(like), like)


def abstract_state(loop: Loop) -> Any:
    """Return the shapes, dtypes and shardings of a loop's state."""
    workers = loop.workers

    def describe(x: Any, spec: Any) -> jax.ShapeDtypeStruct:
        shape = (workers.num_workers, *x.shape) if spec == workers.spec else x.shape
        mesh: Any = workers.mesh
        sharding = mesh and NamedSharding(mesh, spec)
        return jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding)

    leaves, structure = jax.tree.flatten(loop.types)
    return structure.unflatten(map(describe, leaves, spec_leaves(loop.specs)))


def _place_like(x: jax.Array, like: jax.Array) -> jax.Array:
    """Give an array the sharding of another one."""
    if like.sharding is None or like.sharding.is_fully_addressable:
        return jax.device_put(x, like.sharding)
    return spread(x, like) if x.is_fully_addressable else x


def _read(folder: Path, caller: str, like: dict[str, Any]) -> dict[str, Any]:
    """Read arrays with the sharding of ``like``, or into this process's memory.

    Arrays that an earlier version stored under other paths are all read into memory,
    and :func:`from_arrays` converts them.
    """
    stored = shard_files.find(folder / "state")
    if set(stored) != set(like) or factors.outdated(stored, like):
        return shard_files.read(folder / "state")
    _require_same_types(caller, stored, like)
    return shard_files.read(folder / "state", like)
