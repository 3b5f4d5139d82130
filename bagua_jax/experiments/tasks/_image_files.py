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
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.experiments.config.messages import ConfigError

_MAX_BYTES = 16 * 2**30  # of a file, unpacked
_MAX_CLASSES = 100_000
_IDX = re.compile(r"([^.]*)train[-_]images[-._]idx3[-_]ubyte(\.gz)?")
_KERAS = ("x_train", "y_train", "x_test", "y_test")
_NPZ = f"an npz file with {', '.join(_KERAS)}"
EXPECTED = (
    "the Python version of CIFAR-10 (data_batch_1 to 5, test_batch) or CIFAR-100 "
    "(train, test); IDX files (train-images-idx3-ubyte, train-labels-idx1-ubyte and "
    f"the same with t10k, gzipped or not); or {_NPZ}"
)


class Images(NamedTuple):
    """Images ``x`` [N, H, W, C] uint8, and their classes ``y`` [N] int32."""

    x: np.ndarray
    y: np.ndarray


def read(path: Path) -> tuple[Images, Images]:
    """Read the training set and the test set.

    Args:
        path: a data set's folder, one up to two levels above it, or its first file.

    Raises:
        ConfigError: unless there is exactly one data set, and it is complete.
    """
    first = _first_file(path)
    if first.suffix.lower() == ".npz":
        train, test = _read_npz(first)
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
        is_cifar = file.name in ("data_batch_1", "train")
        return bool(is_npz or is_cifar or _IDX.fullmatch(file.name)) and file.is_file()

    if is_first(path):
        return path
    found: dict[str, Path] = {}  # torchvision keeps a file next to its gzipped copy
    files = (x for pattern in ("*", "*/*", "*/*/*") for x in path.glob(pattern))
    for file in sorted(filter(is_first, files)):
        found.setdefault(str(file).removesuffix(".gz"), file)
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
    raise ConfigError(
        f"task: {path} {fault}.{' Unpack the archive first.' * is_packed} Expected "
        f"{EXPECTED}. Nothing is downloaded."
    )


@contextlib.contextmanager
def _expecting(file: Path, what: str) -> Iterator[None]:
    """Name the file and its expected content in any error of reading it."""
    try:
        yield
    except FileNotFoundError:
        raise ConfigError(f"task: {file} is missing. Expected {what}.") from None
    except Exception as error:  # a damaged pickle or archive can raise any kind
        is_cut = isinstance(error, EOFError | struct.error)
        reason = "it is cut short" if is_cut else str(error).rstrip(".")
        raise ConfigError(
            f"task: {file} cannot be read: {reason}. Expected {what}."
        ) from None


def _require_small(size: int) -> None:
    if size > _MAX_BYTES:
        raise ValueError(
            f"it has {size / 2**30:,.1f} GiB, and the limit is {_MAX_BYTES >> 30} GiB"
        )


def _as_images(x: np.ndarray, y: np.ndarray) -> Images:
    """Check arrays, and convert the usual layouts and types without loss."""
    if x.ndim not in (3, 4) or not x.size:
        raise ValueError(f"images must be [N, H, W] or [N, H, W, C], got {x.shape}")
    if x.ndim == 3:
        x = x[..., None]
    elif x.shape[1] in (1, 3) and x.shape[3] > 4:  # channels first
        x = np.moveaxis(x, 1, -1)
    if x.dtype != np.uint8:
        pixels = x * np.float32(255 if x.max() <= 1 else 1)
        is_in_range = 0 <= pixels.min() <= pixels.max() <= 255
        if not is_in_range or np.abs(pixels - pixels.round()).max() > 0.1:
            raise ValueError(
                "pixels must be whole numbers from 0 to 255, or those divided by 255; "
                f"got {x.dtype} from {x.min():g} to {x.max():g}. For other values use "
                "tasks.from_model"
            )
        x = pixels.round().astype(np.uint8)
    if y.dtype.kind not in "biuf":
        raise ValueError(f"labels must be numbers, got {y.dtype}")
    if y.ndim == 2 and y.shape[1] == 1:
        y = y[:, 0]
    elif y.ndim == 2 and ((y != 0).sum(1) == 1).all():
        y = y.argmax(1)
    if y.shape != x.shape[:1]:
        raise ValueError(f"{len(x):,} images have labels of the shape {y.shape}")
    if not 0 <= float(y.min()) <= float(y.max()) < _MAX_CLASSES or (y % 1).any():
        raise ValueError(
            f"labels must be whole numbers from 0 to {_MAX_CLASSES - 1:,}, got "
            f"{y.min():g} to {y.max():g}"
        )
    return Images(np.ascontiguousarray(x), y.astype(np.int32))


def _read_npz(file: Path) -> tuple[Images, Images]:
    with _expecting(file, _NPZ):
        with file.open("rb") as opened:
            if not zipfile.is_zipfile(opened):
                raise ValueError("it is cut short, or of another format")
        with np.load(file) as arrays:
            _require_small(sum(x.file_size for x in arrays.zip.infolist()))
            names = {name.lower(): name for name in arrays.files}
            if not names.keys() >= {*_KERAS}:
                raise ValueError(f"its arrays are {', '.join(arrays.files[:8])}")
            x, y, test_x, test_y = (arrays[names[name]] for name in _KERAS)
        return _as_images(x, y), _as_images(test_x, test_y)


# --- IDX ---


def _read_idx_set(first: Path, prefix: str, split: str) -> Images:
    def find(kind: str, axes: int) -> Path:
        name = rf"{re.escape(prefix)}({split})[-_]{kind}[-._]idx{axes}[-_]ubyte(\.gz)?"
        found = (x for x in first.parent.iterdir() if re.fullmatch(name, x.name))
        usual = f"{prefix}{split.partition('|')[0]}-{kind}-idx{axes}-ubyte"
        return min(filter(Path.is_file, found), default=first.with_name(usual))

    labels = find("labels", 1)
    x, y = _read_idx(find("images", 3), 3), _read_idx(labels, 1)
    with _expecting(labels, "one label for each image"):
        is_transposed = prefix.startswith("emnist")
        return _as_images(x.swapaxes(1, 2) if is_transposed else x, y)


def _read_idx(file: Path, axes: int) -> np.ndarray:
    what = f"an IDX file of {'labels' if axes == 1 else 'images'}, gzipped or not"
    with _expecting(file, what), file.open("rb") as raw:
        # Browsers unpack files and keep their names, so the content decides.
        opened = gzip.open(raw) if raw.peek(2)[:2] == b"\x1f\x8b" else raw  # noqa: SIM115
        magic, *shape = struct.unpack(f">{1 + axes}I", opened.read(4 + 4 * axes))
        if magic != 0x800 + axes:
            raise ValueError(f"it begins with {magic:#010x}, not {0x800 + axes:#010x}")
        _require_small(size := math.prod(shape))
        content = opened.read(size + 1)
        if len(content) != size:
            found = f"is cut short at {len(content):,}" * (len(content) < size)
            raise ValueError(
                f"its header states {size:,} bytes, but it {found or 'has more'}"
            )
        return np.frombuffer(content, np.uint8).reshape(shape)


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
            _require_small(file.stat().st_size)
            found = _Unpickler(opened, encoding="bytes").load()
            if not isinstance(found, dict):
                raise ValueError("it is not a dict")
            fields = {_text(k).removeprefix("fine_"): v for k, v in found.items()}
            if not {"data", "labels"} <= fields.keys():
                raise ValueError(f"its keys are {', '.join([*fields][:8])}")
            x, y = _array(fields["data"]), _array(fields["labels"])
            if x.shape[1:] != (3072,):
                raise ValueError(f"its data have the shape {x.shape}")
            parts.append(_as_images(x.reshape(-1, 3, 32, 32), y))
    return Images(*map(np.concatenate, zip(*parts, strict=True)))
