"""Small classifiers for images of digits; the data ship with the package."""

from importlib import resources
from typing import Literal

import jax
import numpy as np

from bagua_jax.experiments.tasks import _networks, _supervised
from bagua_jax.experiments.tasks.base import Task, normal_init
from bagua_jax.experiments.tasks.data import Data, stratified_split

__all__ = ["digits", "mnist5k", "read_images"]


def read_images(name: Literal["digits", "mnist5k"]) -> tuple[np.ndarray, np.ndarray]:
    """Read a data set of this package; ``images.LICENSE`` has its source and license.

    Returns:
        Images [N, H, W] uint8, and labels [N] int.

    Example:
        >>> images, labels = read_images("digits")
        >>> images.shape, images.max().item(), labels[:3].tolist()
        ((1797, 8, 8), 16, [0, 1, 2])
    """
    file = resources.files("bagua_jax.experiments.tasks") / f"{name}.npz"
    with file.open("rb") as opened, np.load(opened) as arrays:
        return arrays["images"], arrays["labels"].astype(int)


def _image_task(title: str, network: _networks.Network, read) -> Task:
    """Make a task with cross-entropy and accuracy; the network returns logits."""

    def init(key):
        return normal_init(key, network.shapes, gain=2)

    def logits(params, batch):
        return network.apply({"params": params}, batch["image"])

    def data(seed, workers):
        del workers
        images, labels = read()
        train, test = stratified_split(labels, 0.2, seed)
        labels = labels.astype(np.int32)
        part = lambda rows: {"image": images[rows], "label": labels[rows]}  # noqa: E731
        return Data(part(train), labels[train], part(test))

    def loss(params, batch):
        return _supervised.default_loss(logits(params, batch), batch["label"])

    evaluate = _supervised.Evaluation(logits, target="label")
    return Task(title, init, loss, data, evaluate)


def mnist5k() -> Task:
    """Classify 5,000 MNIST digits (not all of MNIST) with a small convolutional net.

    There are 500 images of each digit. The run's seed makes a stratified split into
    4,000 for training and 1,000 for testing. The network has two convolutions with
    stride 2, two dense layers, and 52,266 parameters.
    """

    def compute(params, x):  # [B, 28, 28, 1]
        for name in ("Conv_0", "Conv_1"):
            x = jax.nn.relu(_networks.convolution(params[name], x, stride=2))
        x = jax.nn.relu(_networks.dense(params["Dense_0"], x.reshape(x.shape[0], -1)))
        return _networks.dense(params["Dense_1"], x)

    def read():
        images, labels = read_images("mnist5k")
        return (images / 255).astype(np.float32)[..., None], labels

    shapes = _networks.shapes_of(
        Conv_0={"kernel": (5, 5, 1, 8), "bias": (8,)},
        Conv_1={"kernel": (3, 3, 8, 16), "bias": (16,)},
        Dense_0={"kernel": (7 * 7 * 16, 64), "bias": (64,)},
        Dense_1={"kernel": (64, 10), "bias": (10,)},
    )
    return _image_task("MNIST-5k", _networks.Network(shapes, compute), read)


def digits() -> Task:
    """Classify scikit-learn's 1,797 8x8 digits with a perceptron of one hidden layer.

    The run's seed makes a stratified split, 80 % for training and 20 % for testing. The
    network has 64, 64 and 10 units, and 4,810 parameters.
    """

    def compute(params, x):  # [B, 64]
        hidden = jax.nn.relu(_networks.dense(params["Dense_1"], x))
        return _networks.dense(params["Dense_0"], hidden)

    def read():
        images, labels = read_images("digits")
        return (images.reshape(-1, 64) / 16).astype(np.float32), labels

    # The output layer is named Dense_0, because saved runs use that name.
    shapes = _networks.shapes_of(
        Dense_0={"kernel": (64, 10), "bias": (10,)},
        Dense_1={"kernel": (64, 64), "bias": (64,)},
    )
    return _image_task(
        "scikit-learn's digits", _networks.Network(shapes, compute), read
    )
