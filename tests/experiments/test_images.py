"""The task `images`, and the optimizer and schedule that papers use with it."""

import dataclasses
import gzip
import os
import pickle
import struct
import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli, tasks
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._setup import catalog, optimizers
from bagua_jax.experiments.tasks import (
    _image_arrays,
    _image_files,
    _image_models,
    _images,
)

pytestmark = pytest.mark.quick

RNG = np.random.default_rng(0)
X, Y = RNG.integers(256, size=(12, 32, 32, 3), dtype=np.uint8), np.arange(12) % 10
ROWS = X.transpose(0, 3, 1, 2).reshape(12, -1)


def as_python_2(batch):
    """Pickle a batch with the opcodes and names of CIFAR's own files."""
    data, labels = batch.values()
    return b"".join(
        [
            b"\x80\x02}(U\x04datacnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\n",
            b"K\x00\x85U\x01b\x87R(K\x01K\x02M\x00\x0c\x86cnumpy\ndtype\nU\x02u1K\x00K\x01",
            b"\x87R(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb\x89T",
            struct.pack("<I", data.size) + data.tobytes(),
            b"tbU\x06labels](K%cK%ceu." % tuple(labels),
        ]
    )


def cifar10(folder, dumps=as_python_2):
    for i, name in enumerate(
        [*(f"data_batch_{i + 1}" for i in range(5)), "test_batch"]
    ):
        batch = {b"data": ROWS[2 * i :][:2], b"labels": [*Y[2 * i :][:2]]}
        (folder / name).write_bytes(dumps(batch))


def cifar100(folder):
    for name, at in (("train", slice(10)), ("test", slice(10, 12))):
        batch = {"data": ROWS[at], "fine_labels": Y[at], "coarse_labels": 0 * Y[at]}
        (folder / name).write_bytes(pickle.dumps(batch, 5))


def idx(folder, pack=bytes, suffix=""):
    for split, at in (("train", slice(10)), ("t10k", slice(10, 12))):
        for kind, x in (("images", X[at, ..., 0]), ("labels", Y[at].astype(np.uint8))):
            header = struct.pack(f">{1 + x.ndim}I", 2048 + x.ndim, *x.shape)
            name = f"{split}-{kind}-idx{x.ndim}-ubyte{suffix}"
            (folder / name).write_bytes(pack(header + x.tobytes()))


def npz(folder, x=X, y=Y[:, None]):
    np.savez(
        folder / "a.npz", x_train=x[:10], y_train=y[:10], x_test=x[10:], y_test=y[10:]
    )


def idx_in_folders(folder):
    idx(folder)
    for file in [*folder.iterdir()]:
        content = file.read_bytes()
        file.unlink()
        file.mkdir()
        (file / file.name).write_bytes(content)


def kaggle(folder):
    idx_in_folders(folder)
    for file in [*folder.glob("*/*")]:
        (folder / file.name.replace("-idx", ".idx")).write_bytes(file.read_bytes())


def qmnist(folder):
    for split, at in (("train", slice(10)), ("test", slice(10, 12))):
        columns = (Y[at, None] + np.arange(8)).astype(">i4")
        for name, magic, x in (
            ("images-idx3-ubyte", 0x803, X[at, ..., 0]),
            ("labels-idx2-int", 0xC02, columns),
        ):
            content = struct.pack(f">{1 + x.ndim}I", magic, *x.shape) + x.tobytes()
            (folder / f"qmnist-{split}-{name}.gz").write_bytes(gzip.compress(content))


def kmnist(folder):
    for split, at in (("train", slice(10)), ("test", slice(10, 12))):
        np.savez(folder / f"kmnist-{split}-imgs.npz", X[at])
        np.savez(folder / f"kmnist-{split}-labels.npz", Y[at])


def medmnist(folder):
    splits = {"train": slice(10), "val": slice(3), "test": slice(10, 12)}
    kinds = {"images": X, "labels": Y[:, None]}
    arrays = {f"{s}_{k}": x[at] for s, at in splits.items() for k, x in kinds.items()}
    np.savez_compressed(folder / "pathmnist.npz", **arrays)


FORMATS = {
    "idx of qmnist": qmnist,
    "kmnist": kmnist,
    "medmnist": medmnist,
    "cifar10": cifar10,
    "cifar10 saved again": lambda at: cifar10(at, lambda x: pickle.dumps(x, 2)),
    "cifar100": cifar100,
    "idx": idx,
    "idx gzipped": lambda at: idx(at, gzip.compress, ".gz"),
    "idx unpacked by a browser": lambda at: idx(at, suffix=".gz"),
    "npz": npz,
    "npz of floats": lambda at: npz(at, X.transpose(0, 3, 1, 2) / 255, np.eye(10)[Y]),
}


@pytest.mark.parametrize("name", FORMATS)
def test_files_give_their_pixels_and_a_cut_one_is_named(tmp_path, name):
    (folder := tmp_path / "set/raw").mkdir(parents=True)
    FORMATS[name](folder)
    train, test = _image_files.read(tmp_path)
    expected = X[..., :1] if "idx" in name else X
    np.testing.assert_array_equal(np.r_[train.x, test.x], expected, strict=True)
    assert [*train.y, *test.y] == [*Y] and len(test.y) == 2
    for file in folder.iterdir():
        whole = file.read_bytes()
        for size in (0, len(whole) // 2, len(whole) - 1):
            file.write_bytes(whole[:size])
            with pytest.raises(ConfigError, match=f"{file.name} cannot be .*Expected"):
                _image_files.read(folder)
        file.write_bytes(whole)


@pytest.mark.parametrize("write", [kaggle, idx_in_folders])
def test_kaggles_copies_are_one_data_set(tmp_path, write):
    write(tmp_path)
    for path in tmp_path, *tmp_path.rglob("train-images*"):
        np.testing.assert_array_equal(_image_files.read(path)[1].x, X[10:, ..., :1])


@pytest.mark.parametrize("count", [1, 2, 3, 4, 13])
@pytest.mark.parametrize("axis", [1, 3])
def test_square_images_show_their_channels(tmp_path, count, axis):
    x = X[..., np.arange(count) % 3]
    npz(tmp_path, np.moveaxis(x, 3, axis))
    np.testing.assert_array_equal(_image_files.read(tmp_path)[1].x, x[10:])


def test_doubtful_channels_are_asked_for(tmp_path):
    npz(tmp_path, np.zeros((12, 13, 20, 30), np.uint8))
    with pytest.raises(ConfigError, match="Add channels=first or channels=last"):
        _image_files.read(tmp_path)
    assert "20x30x13" in tasks.load(f"images(path={tmp_path}, channels=first)").title
    assert _image_files.read(tmp_path, "last")[1].x.shape == (2, 13, 20, 30)


@pytest.mark.parametrize("name", FORMATS)
def test_a_file_beyond_the_memory_is_refused_with_its_size(tmp_path, monkeypatch, name):
    FORMATS[name](tmp_path)
    monkeypatch.setattr(_image_arrays, "memory_bytes", lambda: 2**29)
    with pytest.raises(ConfigError, match=r"needs \S+ GiB of memory.*has 0.5 GiB"):
        _image_files.read(tmp_path)


def test_floats_are_converted_without_a_copy(tmp_path):
    x = np.tile(X, (400, 1, 1, 1))
    npz(tmp_path, x / np.float32(255), np.tile(Y, 400))
    tracemalloc.start()
    test = _image_files.read(tmp_path)[1]
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 1.6 * 4 * x.size
    assert np.array_equal(test.x, x[10:])


@pytest.mark.parametrize(
    ("name", "source"), [("niid_bench", "apt install"), ("qg_cifar10", "toronto.edu")]
)
def test_a_flag_moves_a_shipped_config_and_missing_data_have_a_source(
    lab, name, source
):
    folder = lab.root / "my data, (new)"
    status, _, err = lab.main("run", name, "--check", "--task.path", str(folder))
    assert status == 2 and f"{folder} does not exist" in err and source in err


@pytest.mark.parametrize(
    ("task", "right"),
    [
        ("images(path=a, model=cnn)", "images(path=~/b, model=cnn)"),
        ("images(a, cnn)", "images(~/b, cnn)"),
        ("mine:task", "mine:task(path=~/b)"),
        ("a.csv", "table(path=~/b)"),
    ],
)
def test_a_flag_sets_one_argument_of_the_task(task, right):
    command = cli.parse(["run", "digits", "--task.path=~/b", "--task", task])
    assert command.experiment.task == right


def test_pythons_none_is_not_taken_for_no_norm_in_silence(tmp_path):
    npz(tmp_path)
    with pytest.raises(ConfigError, match="write norm=none"):
        tasks.load(f"images(path={tmp_path}, norm=None)")


class Synchronized(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        return nn.Dense(10)(nn.BatchNorm(not train, axis_name="workers")(x[:, 0, 0]))


def test_a_synchronized_batchnorm_is_explained(tmp_path):
    npz(tmp_path)
    with pytest.raises(ConfigError, match=r"synchronized BatchNorm.*Remove axis_name"):
        tasks.load(f"images(path={tmp_path}, model={__name__}:Synchronized)")


def test_muon_names_the_kernels_that_adam_trains_and_can_take_them():
    def step(grads, **arguments):
        chosen = config.OptimizerConfig("muon", arguments=arguments)
        tx = optimizers.build(chosen, 10, "optimizer", ())
        return jax.jit(lambda g: tx.update(g, tx.init(g), g)[0])(grads)

    grads = [RNG.normal(size=shape) for shape in ((3, 3, 4, 8), (8, 10))]
    with pytest.warns(UserWarning, match="Adam trains the 288 of 368 parameters"):
        jax.eval_shape(step, grads)
    jax.eval_shape(lambda: step(grads, muon_weight_dimension_numbers="matrices"))
    kernel, head = step(grads, muon_weight_dimension_numbers="kernels")
    np.testing.assert_allclose(
        kernel.reshape(36, 8), step(grads[0].reshape(36, 8)), atol=1e-5
    )
    np.testing.assert_allclose(abs(head), abs(head).mean(), rtol=1e-3)  # Adam's first


def test_qg_cifar10_takes_the_nesterov_steps_of_its_paper():
    fields = {"task": "digits", "epochs": None, "steps": 29_297}
    for run in catalog.resolve(
        dataclasses.replace(config.load("qg_cifar10"), **fields)
    ):
        tx = catalog.transform(run, "w")
        update = jax.jit(jax.vmap(tx.update, axis_name="w"))
        x = np.zeros((16, 1), np.float32)
        state, momentum = jax.vmap(tx.init)(x), 0.0
        for t in range(20):
            step, state = update(np.ones_like(x), state, x)
            gradient = 1 + 1e-4 * x
            direction = gradient + 0.9 * (0.9 * momentum + gradient)
            momentum = 0.9 * momentum + (
                gradient if run.label == "dsgdm" else 0.1 * direction
            )
            np.testing.assert_allclose(-step, (0.1 + 0.7 * t / 488) * direction, 1e-4)
            x = x + np.asarray(step)


def test_a_pickle_runs_no_code(tmp_path):
    class MakesFolder:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "ran"),)

    cifar10(tmp_path, lambda _: pickle.dumps(MakesFolder()))
    with pytest.raises(ConfigError, match="mkdir, which is refused"):
        _image_files.read(tmp_path)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (lambda at: (at / "c.tar.gz").touch(), "Unpack.*data_batch_1"),
        (lambda at: (idx(at), npz(at)), "2 data sets"),
        (lambda at: ((at / "a").mkdir(), idx(at / "a"), npz(at)), "2 data sets"),
        (
            lambda at: (cifar10(at), (at / "test_batch").unlink()),
            "test_batch is missing",
        ),
        (lambda at: idx(at, lambda x: x[:4] + b"\xff" * 12), "the limit is 16 GiB"),
        (lambda at: np.savez(at / "a.npz", X), "arr_0.*x_train"),
        (lambda at: npz(at, X / 128 - 1), "pixels must be"),
        (lambda at: npz(at, y=Y - 1), "labels must be"),
        (lambda at: npz(at, X[:, :8, :8]), "at least 16x16"),
    ],
)
def test_wrong_data_are_named(tmp_path, write, message):
    write(tmp_path)
    with pytest.raises(ConfigError, match=message):
        tasks.load(f"images(path={tmp_path})")


@pytest.mark.release_except("lenet-True-44426")
@pytest.mark.parametrize(
    ("model", "is_mnist", "count"),
    [
        ("lenet", True, 44_426),
        ("lenet", False, 62_006),  # PyTorch's tutorial on CIFAR-10
        ("cnn", True, 1_199_882),  # the MNIST examples of Keras and PyTorch
        ("resnet20", False, 272_474),  # He et al.'s 0.27 million, with projections
        ("resnet18, norm=group", False, 11_173_962),
    ],
)
def test_models_have_their_published_sizes(tmp_path, model, is_mnist, count):
    npz(tmp_path, X[:, :28, :28, 0] if is_mnist else X)
    task = tasks.load(f"images(path={tmp_path}, model={model})")
    params = jax.eval_shape(task.init, jax.random.key(0))
    assert sum(x.size for x in jax.tree.leaves(params)) == count
    assert (task.init_state is not None) == (model == "resnet20")


def test_lenets_layer_is_a_convolution_and_a_pooling():
    x, kernel = (RNG.normal(size=s) for s in ((5, 17, 20, 3), (5, 5, 3, 6)))
    windows = np.lib.stride_tricks.sliding_window_view(x, (5, 5), (1, 2))
    y = np.einsum("bhwcij,ijcf->bhwf", windows, kernel)
    expected = y[:, :12].reshape(5, 6, 2, 8, 2, 6).max((2, 4))
    found = jax.jit(_image_models.convolve_and_pool)(x, kernel)
    np.testing.assert_allclose(found, expected, atol=1e-4)
    np.testing.assert_allclose(jax.jit(_image_models._pool)(y), expected, atol=1e-4)


def test_augmentation_gives_every_crop_and_flip_and_nothing_else():
    image = X[0, :8, :7]
    padded = np.pad(image, ((4, 4), (4, 4), (0, 0)))
    crops = [padded[i : i + 8, j : j + 7] for i, j in np.ndindex(9, 9)]
    found = jax.jit(_images.crop_and_flip)(jax.random.key(0), np.stack([image] * 3000))
    expected = {x[:, ::side].tobytes() for x in crops for side in (1, -1)}
    assert {x.tobytes() for x in np.asarray(found)} == expected


class FirstPixels(nn.Module):
    num_classes: int

    @nn.compact
    def __call__(self, x):
        gain = self.param("gain", nn.initializers.ones, ())
        return gain * x.reshape(len(x), -1)[:, : self.num_classes]


@pytest.mark.release_except("False")
@pytest.mark.parametrize("standardize", [True, False])
def test_an_own_model_gets_scaled_images_and_tests_are_not_augmented(
    tmp_path, standardize
):
    npz(tmp_path)
    task = _images.images(
        str(tmp_path), f"{__name__}:FirstPixels", True, standardize=standardize
    )
    mean, scale = (f(X[:10], (0, 1, 2)) for f in (np.mean, np.std))
    z = ((X - mean) / scale if standardize else X / 255).reshape(12, -1)[10:, :10]
    loss = np.mean(np.log(np.exp(z).sum(1)) - z[[0, 1], Y[10:]])
    params, test = {"gain": jnp.ones(())}, task.data(0, 1).test
    assert jax.jit(task.evaluate)(params, test)["loss"] == pytest.approx(loss, 1e-5)
    assert jax.jit(task.loss)(params, test, jax.random.key(0)) != pytest.approx(
        loss, 1e-5
    )


def test_a_class_of_nnx_gets_its_arguments():
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)

    class Net(nnx.Module):
        def __init__(self, num_classes, *, rngs):
            self.bias = nnx.Param(jnp.zeros(num_classes))

    assert _images._build(Net, "", 7, {})(jax.random.key(0)).bias.shape == (7,)


@pytest.mark.release
def test_a_config_trains_on_images(lab):
    npz(lab.root, X[:, :16, :16])
    status, _, err = lab.run(
        task=f"images(path={lab.root}/a.npz, augment=true)",
        workers=2,
        batch_size=5,
        optimizer={"learning_rate": "step_decay(0.3)", "weight_decay": 1e-4},
        algorithms=[{"name": "quasi_global_momentum", "label": "a"}],
    )
    assert status == 0, err
    assert lab.lines("a")[-1]["train/loss"] < lab.lines("a")[1]["train/loss"]


@pytest.mark.parametrize("nesterov", [False, True])
def test_sgd_with_weight_decay_and_step_decay_follows_pytorchs_equations(nesterov):
    rate = "step_decay(0.3, warmup_share=0.2, start=0.1, milestones=[0.5, 0.7])"
    tx, plain = (
        optimizers.build(
            config.OptimizerConfig("sgd", rate, 0.9, nesterov, weight_decay=decay),
            10,
            "",
        )
        for decay in (0.5, None)
    )
    x, gradient = RNG.normal(size=(2, 5000)).astype(np.float32)
    state, buffer, update = tx.init(x), 0, jax.jit(tx.update)
    assert jax.tree.structure(state) == jax.tree.structure(plain.init(x))
    for rate in [0.1, 0.2, 0.3, 0.3, 0.3, 0.03, 0.03, 0.003, 0.003, 0.003]:
        found, state = update(gradient, state, x)
        buffer = 0.9 * buffer + (decayed := gradient + 0.5 * x)
        step = -rate * (decayed + 0.9 * buffer if nesterov else buffer)
        np.testing.assert_allclose(found, step, atol=1e-5)
        x = x + step
    with pytest.raises(ConfigError, match="shares of the run"):
        optimizers.rate("step_decay(0.1, milestones=[150, 225])", 1000, "rate")


def test_quasi_global_momentum_takes_the_optimizers_schedule():
    def rate(**own):
        raw = {"experiment": "e", "task": "quadratic"}
        raw["optimizer"] = {"learning_rate": "cosine(0.3)"}
        raw["algorithms"] = [{"name": "quasi_global_momentum"} | own]
        (run,) = catalog.resolve(config.parse_experiment(raw))
        return run.algorithm.arguments["learning_rate"]

    assert rate() == "cosine(0.3)" and rate(optimizer="sgd(0.2)") == 0.2
    with pytest.raises(
        config.ConfigError, match=r"is 0.1, but the optimizer's is .cos"
    ):
        rate(learning_rate=0.1)
