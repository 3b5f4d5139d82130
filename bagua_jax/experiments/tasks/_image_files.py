"""Read CIFAR's pickles, the IDX files of the MNIST family, and npz files of images."""

import contextlib
import gzip
import math
import pickle
import re
import struct
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks._image_arrays import (
    Channels,
    Images,
    as_images,
    room_for,
)

_IDX = re.compile(r"([^.]*)train[-_]images[-._]idx3[-_]ubyte(\.gz)?")
_KERAS = ("x_train", "y_train", "x_test", "y_test")
_MEDMNIST = ("train_images", "train_labels", "test_images", "test_labels")
_KMNIST = ("train-imgs.npz", "train-labels.npz", "test-imgs.npz", "test-labels.npz")
_NPZ = f"an npz file with {', '.join(_KERAS)}, or one of MedMNIST"
_SOURCES = {
    "cifar": "CIFAR's Python version is at https://www.cs.toronto.edu/~kriz/cifar.html.",
    "fashion": "Fashion-MNIST comes with `apt install dataset-fashion-mnist`, or from "
    "https://github.com/zalandoresearch/fashion-mnist.",
}
EXPECTED = (
    "the Python version of CIFAR-10 (data_batch_1 to 5, test_batch) or CIFAR-100 "
    "(train, test); IDX files (train-images-idx3-ubyte, train-labels-idx1-ubyte and "
    f"the same with t10k, gzipped or not); or {_NPZ}"
)


def read(path: Path, channels: Channels = None) -> tuple[Images, Images]:
    """Read the training set and the test set.

    Args:
        path: a data set's folder, one up to two levels above it, or its first file.
        channels: their place in an npz file's images; by default their shape decides.

    Raises:
        ConfigError: unless there is exactly one data set, and it is complete.
    """
    first = _first_file(path)
    if first.name.endswith(_KMNIST[0]):
        train, test = _read_npz_parts(first, channels)
    elif first.suffix.lower() == ".npz":
        train, test = _read_npz(first, channels)
    elif channels:
        raise ConfigError(
            f"task.channels: is for npz files, and {first} is none. Leave it out."
        )
    elif named := _IDX.fullmatch(first.name):
        train, test = (
            _read_idx_set(first, named[1], x) for x in ("train", "t10k|test")
        )
    elif first.name == "train":
        train, test = (_read_cifar(first.parent, x) for x in ("train", "test"))
    else:
        train = _read_cifar(first.parent, *(f"data_batch_{i}" for i in range(1, 6)))
        test = _read_cifar(first.parent, "test_batch")
    if train.x.shape[1:] != test.x.shape[1:]:
        raise ConfigError(
            f"task: {path} has training images of the shape {train.x.shape[1:]}, and "
            f"test images of {test.x.shape[1:]}. Expected one shape."
        )
    return train, test


def _first_file(path: Path) -> Path:
    """Find the file that begins a data set."""

    def is_first(file: Path) -> bool:
        is_npz = file.suffix.lower() == ".npz" and not file.name.startswith(".")
        is_npz &= not file.name.endswith(_KMNIST[1:])
        is_cifar = file.name in ("data_batch_1", "train")
        return bool(is_npz or is_cifar or _IDX.fullmatch(file.name)) and file.is_file()

    if is_first(path):
        return path
    # A download may have a file twice: gzipped, or in a folder of its own.
    found: dict[tuple[Path, str], Path] = {}
    files = (x for pattern in ("*", "*/*", "*/*/*") for x in path.glob(pattern))
    for file in sorted(filter(is_first, files)):
        named = _IDX.fullmatch(file.name)
        found.setdefault((_folder_of(file), named[1] if named else file.name), file)
    if len(found) == 1:
        return found.popitem()[1]
    if found:
        listed = ", ".join(map(str, [*found.values()][:6]))
        raise ConfigError(
            f"task: {path} has {len(found)} data sets. As the path, name one of "
            f"{listed}."
        )
    names = sorted(x.name for x in path.glob("*"))
    if path.is_dir():
        fault = f"has no data set; it has {', '.join(names[:6]) or 'no files'}"
    else:
        fault = "is not a data set's folder" if path.exists() else "does not exist"
    is_packed = path.exists() and any(
        x.endswith((".tar", ".tar.gz", ".tgz", ".zip")) for x in (path.name, *names)
    )
    sources = [text for word, text in _SOURCES.items() if word in str(path).lower()]
    cure = (
        "Unpack the archive first."
        if is_packed
        else " ".join(sources or _SOURCES.values())
    )
    raise ConfigError(
        f"task: {path} {fault}. {cure} If your data are elsewhere, add --task.path "
        f"FOLDER. Expected {EXPECTED}. Nothing is downloaded."
    )


def _folder_of(file: Path) -> Path:
    """Return a data set's folder. Kaggle and 7-Zip put each file into one more."""
    return file.parent.parent if _IDX.fullmatch(file.parent.name) else file.parent


@contextlib.contextmanager
def _expecting(file: Path, what: str) -> Iterator[None]:
    """Name the file and its expected content in any error of reading it."""
    try:
        yield
    except FileNotFoundError:
        raise ConfigError(f"task: {file} is missing. Expected {what}.") from None
    except MemoryError as error:
        raise ConfigError(
            f"task: {file} does not fit into memory: {error}. Use fewer or smaller "
            "images, or pass a mapped array to tasks.from_model."
        ) from None
    except Exception as error:  # a damaged pickle or archive can raise any kind
        is_cut = isinstance(error, EOFError | struct.error)
        reason = "it is cut short" if is_cut else str(error).rstrip(".")
        raise ConfigError(
            f"task: {file} cannot be read: {reason}. Expected {what}."
        ) from None


# --- npz ---


def _open_npz(file: Path) -> np.lib.npyio.NpzFile:
    with file.open("rb") as opened:
        if not zipfile.is_zipfile(opened):
            raise ValueError("it is cut short, or of another format")
    return np.load(file)


def _unpacked(archive: np.lib.npyio.NpzFile, names: list[str]) -> list[np.ndarray]:
    assert archive.zip is not None
    with room_for(sum(archive.zip.getinfo(f"{x}.npy").file_size for x in names)):
        return [archive[name] for name in names]


def _read_npz(file: Path, channels: Channels) -> tuple[Images, Images]:
    with _expecting(file, _NPZ), _open_npz(file) as archive:
        names = {name.lower(): name for name in archive.files}
        for keys in (_KERAS, _MEDMNIST):
            if names.keys() >= {*keys}:
                x, y, test_x, test_y = _unpacked(archive, [names[key] for key in keys])
                return as_images(x, y, channels), as_images(test_x, test_y, channels)
        raise ValueError(f"its arrays are {', '.join(archive.files[:8])}")


def _read_npz_parts(first: Path, channels: Channels) -> tuple[Images, Images]:
    """Read four files with one array each, as KMNIST has them."""

    def array(ending: str) -> np.ndarray:
        file = first.with_name(first.name.removesuffix(_KMNIST[0]) + ending)
        with _expecting(file, "an npz file with one array"), _open_npz(file) as archive:
            if len(archive.files) != 1:
                raise ValueError(f"it has {len(archive.files)} arrays")
            return _unpacked(archive, archive.files)[0]

    x, y, test_x, test_y = map(array, _KMNIST)
    with _expecting(first, "images, and one label for each"):
        return as_images(x, y, channels), as_images(test_x, test_y, channels)


# --- IDX ---


def _read_idx_set(first: Path, prefix: str, split: str) -> Images:
    folder = _folder_of(first)
    files = [
        *filter(Path.is_file, [*folder.iterdir(), *folder.glob("*idx[123]?[ui]*/*")])
    ]

    def find(kind: str, *forms: str) -> Path:
        endings = "|".join(forms).replace("-", "[-_]")
        name = rf"{re.escape(prefix)}({split})[-_]{kind}[-._]({endings})(\.gz)?"
        usual = folder / f"{prefix}{split.partition('|')[0]}-{kind}-{forms[0]}"
        return min((x for x in files if re.fullmatch(name, x.name)), default=usual)

    labels = find("labels", "idx1-ubyte", "idx2-int")
    x = _read_idx(find("images", "idx3-ubyte"), 3)
    if "idx2" in labels.name:  # QMNIST has the class in the first of eight columns
        y = _read_idx(labels, 2, ">i4")[:, :1]
    else:
        y = _read_idx(labels, 1)
    with _expecting(labels, "one label for each image"):
        is_transposed = prefix.startswith("emnist")
        return as_images(x.swapaxes(1, 2) if is_transposed else x, y)


def _read_idx(file: Path, axes: int, dtype: str = "u1") -> np.ndarray:
    expected = {"u1": 0x800, ">i4": 0xC00}[dtype] + axes
    what = f"an IDX file of {'labels' if axes < 3 else 'images'}, gzipped or not"
    with _expecting(file, what), file.open("rb") as raw:
        # Browsers unpack files and keep their names, so the content decides.
        opened = gzip.open(raw) if raw.peek(2)[:2] == b"\x1f\x8b" else raw  # noqa: SIM115
        magic, *shape = struct.unpack(f">{1 + axes}I", opened.read(4 + 4 * axes))
        if magic != expected:
            raise ValueError(f"it begins with {magic:#010x}, not {expected:#010x}")
        with room_for(size := math.prod(shape) * np.dtype(dtype).itemsize):
            content = opened.read(size + 1)
        if len(content) != size:
            found = f"is cut short at {len(content):,}" * (len(content) < size)
            raise ValueError(
                f"its header states {size:,} bytes, but it {found or 'has more'}"
            )
        return np.frombuffer(content, dtype).reshape(shape)


# --- CIFAR ---


class _Call:
    """A call of NumPy that a pickle asks for. It is noted, and not made."""

    state: Any = None

    def __init__(self, *args: Any):
        self.args = args

    def __setstate__(self, state: Any):
        self.state = state


class _Unpickler(pickle.Unpickler):
    """Read containers, numbers and descriptions of arrays; import nothing."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("_codecs", "encode"):  # bytes, in protocol 2
            return lambda text, _: text.encode("latin-1")
        known = ("_reconstruct", "_frombuffer", "ndarray", "dtype", "scalar")
        if module.partition(".")[0] == "numpy" and name in known:
            return type(name, (_Call,), {})
        raise ValueError(f"it asks to run {module}.{name}, which is refused")


def _array(value: Any) -> np.ndarray:
    """Make an array from a pickled array, number, or list of them."""
    match type(value).__name__:
        case "list":
            return np.array([_array(x) if isinstance(x, _Call) else x for x in value])
        case "_reconstruct":
            _, shape, kind, is_fortran, content = value.state
            order = "F" if is_fortran else "C"
        case "_frombuffer":
            content, kind, shape, order = value.args
        case "scalar":
            (kind, content), shape, order = value.args, (), "C"
        case other:
            raise ValueError(f"it has a {other} instead of an array")
    dtype = np.dtype(_text(kind.state[1]) + _text(kind.args[0]))
    return np.frombuffer(content, dtype).reshape(shape, order=order)


def _text(value: Any) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else str(value)


def _read_cifar(folder: Path, *names: str) -> Images:
    what, parts = "a pickle of CIFAR, with data [N, 3072] and labels", []
    for file in (folder / name for name in names):
        with _expecting(file, what), file.open("rb") as opened:
            with room_for(file.stat().st_size):
                found = _Unpickler(opened, encoding="bytes").load()
            if not isinstance(found, dict):
                raise ValueError("it is not a dict")
            fields = {_text(k).removeprefix("fine_"): v for k, v in found.items()}
            if not {"data", "labels"} <= fields.keys():
                raise ValueError(f"its keys are {', '.join([*fields][:8])}")
            x, y = _array(fields["data"]), _array(fields["labels"])
            if x.shape[1:] != (3072,):
                raise ValueError(f"its data have the shape {x.shape}")
            parts.append(as_images(x.reshape(-1, 3, 32, 32), y))
    return Images(*map(np.concatenate, zip(*parts, strict=True)))
