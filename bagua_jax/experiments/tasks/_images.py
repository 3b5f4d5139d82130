"""The task ``images``: a data set on disk, a model, and preprocessing on the device."""

import dataclasses
from pathlib import Path
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.experiments._config import names
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import _image_files, _models, _modules
from bagua_jax.experiments.tasks._table_features import with_encoding
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data

_PADDING = 4  # pixels on each side, before the random crop


def images(
    path: str = "",
    model: str = "lenet",
    augment: bool = False,
    norm: Literal["batch", "group", "none"] | None = None,
    groups: int | None = None,
    standardize: bool = True,
    channels: Literal["first", "last"] | None = None,
) -> Task:
    """Classify the images of CIFAR, the MNIST family or an npz file on your disk.

    Nothing is downloaded, and no code from a pickle runs. The data set's own test set
    is evaluated. Images stay uint8 until a batch is on the device. The model takes
    ``(pixels - mean) / scale``, and ``run.model("table")`` has both for each channel.

    Args:
        path: the folder of CIFAR-10 or CIFAR-100 (Python version) or of IDX files; or
            an npz file with x_train, y_train, x_test and y_test, or those of KMNIST
            or MedMNIST.
        model: lenet, cnn, resnet20 or resnet18; or the module:name of your own.
        augment: pad training images with 4 black pixels, crop them at random, and flip
            half of them horizontally.
        norm: batch, group or none, after each convolution. By default batch for the
            ResNets, and none for the others.
        groups: number of groups of norm=group; by default 2.
        standardize: give each channel mean 0 and variance 1 over the training set. If
            false, pixels are from 0 to 1.
        channels: first or last, their axis in an npz file's images. It is needed only
            if the shape leaves a doubt.

    Raises:
        ConfigError: if a file is missing or damaged, or the model is unknown.
    """
    from bagua_jax.experiments.tasks._image_models import MODELS  # imports flax

    if not path:
        raise ConfigError(
            "task: images needs data, as in images(path=~/data/cifar-10-batches-py): "
            f"{_image_files.EXPECTED}."
        )
    if groups is not None and (norm != "group" or groups < 1):
        raise ConfigError(
            "task.groups: must be at least 1, and needs norm=group; got "
            f"groups={groups}, norm={norm}."
        )
    factory = names.find(model, MODELS, "model", "task.model")
    train, test = _image_files.read(Path(path).expanduser(), channels)
    shape, classes = train.x.shape[1:], 1 + int(max(train.y.max(), test.y.max()))
    if classes < 2:
        raise ConfigError(
            f"task: all labels of {path} are 0. Expected two classes or more."
        )
    options = {k: v for k, v in {"norm": norm, "groups": groups}.items() if v}
    network = _build(factory, model, classes, options)
    example = np.zeros((2, *shape), np.float32), np.array([0, classes - 1])
    try:
        on_floats: Any = _models.from_model(network, *example)
    except ValueError as error:
        if not str(error).startswith("from_model:"):  # whose cures need its arguments
            raise
        raise ConfigError(
            f"task.model: {model} must return a single array, with one logit for each "
            f"of the {classes} classes. Its argument num_classes gets that number."
        ) from error
    mean, scale = _moments(train.x) if standardize else (0.0, 255.0)

    def as_floats(params, batch):
        dtype = jnp.result_type(*jax.tree.leaves(params))  # follows `compute`
        x = batch["x"].astype(jnp.promote_types(dtype, jnp.float32))
        x = (x - jnp.asarray(mean, x.dtype)) / jnp.asarray(scale, x.dtype)
        return batch | {"x": x.astype(dtype)}

    def loss(params, batch, key, **state):
        if augment:
            key, own = jax.random.split(key)
            batch = batch | {"x": crop_and_flip(own, batch["x"])}
        return on_floats.loss(params, as_floats(params, batch), key, **state)

    def predict(params, samples, *args, **state):
        samples = as_floats(params, samples)
        return on_floats.evaluate.predict(params, samples, *args, **state)

    def data(seed, workers):
        scaling = {"mean": np.ravel(mean).tolist(), "scale": np.ravel(scale).tolist()}
        return with_encoding(Data(train._asdict(), train.y, test._asdict()), scaling)

    return on_floats._replace(
        title=f"{model} on {_name_of(Path(path))}: {len(train.y):,} images of "
        f"{'x'.join(map(str, shape))}, {classes} classes",
        loss=loss,
        data=data,
        evaluate=dataclasses.replace(
            on_floats.evaluate, predict=predict, is_independent=model in MODELS
        ),
    )


def _name_of(path: Path) -> str:
    """Name a data set; torchvision keeps its files in NAME/raw."""
    path = path.absolute()
    return path.parent.name if path.name == "raw" else path.name


def _build(factory: Any, name: str, classes: int, options: dict[str, Any]) -> Any:
    """Call a model's class or function, and return what ``from_model`` takes."""
    libraries = ("flax.linen", "flax.nnx", "equinox")
    is_built = not callable(factory) or any(
        _modules.is_module(factory, x) for x in libraries
    )
    # The metaclass of NNX hides the signature of a class.
    called = factory.__init__ if isinstance(factory, type) else factory
    taken = {} if is_built else names.signature(called)
    for option in options.keys() - taken.keys():
        raise ConfigError(f"task.{option}: {name} has no such argument. Leave it out.")
    options = options | dict.fromkeys(
        {"classes", "num_classes"} & taken.keys(), classes
    )
    if "rngs" in taken:
        from flax import nnx

        return lambda key: factory(**options, rngs=nnx.Rngs(key))
    if "key" in taken:
        return lambda key: factory(**options, key=key)
    return factory if is_built else factory(**options)


def _moments(x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return each channel's mean and standard deviation: [1, 1, 1, C]."""
    channels = np.moveaxis(x, -1, 0)
    sums = [np.einsum("nhw->", own, dtype=np.int64) for own in channels]
    squares = [np.einsum("nhw,nhw->", own, own, dtype=np.int64) for own in channels]
    mean, square = np.reshape([sums, squares], (2, 1, 1, 1, -1)) / channels[0].size
    return mean, np.sqrt(np.where(square > mean**2, square - mean**2, 1))


def crop_and_flip(key: jax.Array, x: jax.Array) -> jax.Array:
    """Shift each image of [B, H, W, C] at random, and mirror half of them."""
    shifts, sides = 2 * _PADDING + 1, (_PADDING, _PADDING)

    def one(image, choice):
        row, column, flips = jnp.unravel_index(choice, (shifts, shifts, 2))
        padded = jnp.pad(image, (sides, sides, (0, 0)))
        image = jax.lax.dynamic_slice(padded, (row, column, 0 * row), image.shape)
        return jnp.where(flips, image[:, ::-1], image)

    choices = jax.random.randint(key, (len(x),), 0, 2 * shifts**2, jnp.int32)
    return jax.vmap(one)(x, choices)
