"""Test ``local_training`` in Keras' ``fit``."""

import jax
import numpy as np
import pytest
from local_steps import diloco, distance, draw

from bagua_jax import Workers, algorithms, exchanged, local_training

pytestmark = [
    # Keras' variables and arrays do not support this option of NumPy 2.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]

X, Y = draw(24, 4), np.float32(draw(24, 1) > 0)
FIT = {"batch_size": 8, "shuffle": False, "verbose": 0}


@pytest.fixture
def keras(monkeypatch, tmp_path):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    with jax.numpy_rank_promotion("allow"):
        yield pytest.importorskip("keras", exc_type=ImportError)


def make_model(keras, metrics=None, **options):
    keras.utils.set_random_seed(0)
    layers = keras.layers
    model = keras.Sequential(
        [
            keras.Input((4,)),
            layers.BatchNormalization(name="norm"),
            layers.Dense(1, "sigmoid", name="dense"),
        ],
        name="model",
    )
    metrics = metrics or [keras.metrics.TruePositives(name="hits")]
    model.compile(
        keras.optimizers.SGD(0.1, 0.9, name="sgd"), "mse", metrics=metrics, **options
    )
    return model


def rate_of(epoch):
    return 0.1 / (1 + epoch)


def loop(keras, epochs):
    """Return the mean weights and each epoch's logs of DiLoCo with two Keras models."""
    models, history = [make_model(keras) for _ in range(2)], []
    outer = [np.array(w) for w in models[0].trainable_weights]
    speed, t = [0 * w for w in outer], 0
    for epoch in range(epochs):
        logs = []
        for x, y in zip(np.split(X, 3), np.split(Y, 3), strict=True):
            for model, *rows in zip(
                models, np.split(x, 2), np.split(y, 2), strict=True
            ):
                model.optimizer.learning_rate = rate_of(epoch)
                logs.append(model.train_on_batch(*rows))
            if (t := t + 1) % 2 == 0:
                for k in range(len(outer)):
                    variables = [model.trainable_weights[k] for model in models]
                    move = outer[k] - np.mean([v.numpy() for v in variables], 0)
                    speed[k] = 0.9 * speed[k] + move
                    outer[k] = outer[k] - 0.7 * (move + 0.9 * speed[k])
                    for variable in variables:
                        variable.assign(outer[k])
        history.append((np.mean(logs, 0)[0], np.sum(logs, 0)[1]))
    weights = [model.get_weights() for model in models]
    return jax.tree.map(lambda a, b: (a + b) / 2, *weights), np.array(history)


@pytest.mark.release
@pytest.mark.parametrize("make", [Workers.simulate, Workers.devices])
def test_fit_over_epochs_with_validation_and_callbacks_equals_the_loop(keras, make):
    model = make_model(keras)
    local_training(model, diloco(), make(2, "data"))
    schedule = keras.callbacks.LearningRateScheduler(rate_of)
    history = model.fit(
        X, Y, epochs=3, validation_data=(X, Y), callbacks=[schedule], **FIT
    ).history
    weights, logs = loop(keras, 3)
    assert distance(model.get_weights(), weights) < 1e-5
    np.testing.assert_allclose(np.c_[history["loss"], history["hits"]], logs, rtol=1e-5)
    assert model.evaluate(X, Y, verbose=0)[0] == pytest.approx(
        history["val_loss"][-1], 1e-5
    )


@pytest.mark.release
def test_fit_in_the_background_resumes_from_mid_flight(keras, tmp_path):
    def fitted(background, file=None):
        model = make_model(keras)
        model.optimizer.build(model.trainable_variables)
        algorithm = algorithms.streaming_diloco(
            axis_name="data", local_steps=4, fragments=2, staleness=3
        )
        local_training(
            model, algorithm, Workers.devices(2, "data"), background=background
        )
        if file:
            model.load_weights(file)
        else:
            model.fit(X, Y, **FIT)
            model.save_weights(tmp_path / f"{background}.weights.h5")
        model.fit(X, Y, epochs=2, **FIT)
        return model.get_weights()

    found = fitted(True)
    assert distance(found, fitted(False)) < 1e-5
    assert distance(found, fitted(True, tmp_path / "True.weights.h5")) == 0


def wrapped(keras, workers, algorithm=None):
    model = make_model(keras)
    model.optimizer.build(model.trainable_variables)
    return model, local_training(model, algorithm or diloco(), workers)


@pytest.mark.release
def test_fit_resumes_in_mid_round_from_its_own_files(keras, tmp_path):
    two, file = Workers.devices(2, "data"), tmp_path / "run.weights.h5"
    model, step = wrapped(keras, two)
    model.fit(X, Y, **FIT)
    model.save_weights(file)
    model.save(tmp_path / "model.keras")
    saved, mean = jax.device_get(step.state), model.get_weights()
    assert (
        distance(keras.saving.load_model(tmp_path / "model.keras").get_weights(), mean)
        == 0
    )
    loss = model.fit(X, Y, **FIT).history["loss"]
    for is_file in True, False:
        other, again = wrapped(keras, two)
        if is_file:
            other.load_weights(file)
        else:
            again.state = saved
        assert other.fit(X, Y, **FIT).history["loss"] == loss
        assert distance(again.state, step.state) == 0
    other, again = wrapped(keras, Workers.simulate(4, "data"))
    other.load_weights(file)
    other.train_on_batch(X[:8], Y[:8])
    assert again.state["exchange"].count == 4
    other, again = wrapped(
        keras, two, algorithms.local_sgd(axis_name="data", local_steps=2)
    )
    other.load_weights(file)
    for _ in range(2):
        with pytest.raises(ValueError, match="belongs to another optimizer or algor"):
            other.train_on_batch(X[:8], Y[:8])
    again.state = None
    assert distance(other.get_weights(), mean) == 0
    other.train_on_batch(X[:8], Y[:8])
    assert again.state["exchange"].count == 1


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:Explicitly requested dtype")
@pytest.mark.parametrize("make", [Workers.simulate, Workers.devices])
def test_integer_metrics_count_every_sample(keras, make):
    model = make_model(keras, [metric := keras.metrics.BinaryIoU()])
    model.optimizer.learning_rate, model.layers[0].trainable = 0.0, False
    right = np.zeros((2, 2), int)
    np.add.at(right, (np.int32(Y), np.int32(model.predict(X, verbose=0) >= 0.5)), 1)
    assert np.any(right % 4)
    local_training(model, diloco(), make(4, "data"))
    model.fit(X, Y, epochs=2, **FIT)
    np.testing.assert_array_equal(metric.total_cm, right)
    start = keras.callbacks.LambdaCallback(  # with counts that workers cannot share
        on_epoch_begin=lambda *_: metric.total_cm.assign(right * 0 + 5)
    )
    model.fit(X, Y, callbacks=[start], **FIT)
    np.testing.assert_array_equal(metric.total_cm, right + 5)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:Sharding info not provided")
@pytest.mark.parametrize("kind", ["orbax", "orbax weights", "shards"])
def test_fit_resumes_from_every_format_of_keras(keras, tmp_path, kind):
    model, step = wrapped(keras, two := Workers.devices(2, "data"))
    file, saving = str(tmp_path / "run.weights.json"), []
    if kind != "shards":
        if not hasattr(keras.callbacks, "OrbaxCheckpoint"):
            pytest.skip("this Keras has no OrbaxCheckpoint")
        file, only = str(tmp_path / "orbax"), kind == "orbax weights"
        saving = [keras.callbacks.OrbaxCheckpoint(file, save_weights_only=only)]
    model.fit(X, Y, callbacks=saving, **FIT)
    if kind == "shards":
        model.save_weights(file, max_shard_size=1.5e-7)
    (plain := make_model(keras)).optimizer.build(plain.trainable_variables)
    plain.load_weights(file)
    assert distance(plain.get_weights(), model.get_weights()) == 0
    other, again = wrapped(keras, two)
    other.load_weights(file)
    for each in model, other:
        each.fit(X, Y, **FIT)
    assert again.state["exchange"].count == 6
    if kind != "orbax weights":
        assert distance(again.state, step.state) == 0
    tree = model.get_state_tree()
    assert list(tree["non_trainable_variables"]) == ["model"]
    with pytest.raises(ValueError, match="middle of a run.*save_weights"):
        other.set_state_tree(tree)
    del tree["optimizer_variables"]
    other.set_state_tree(tree)


@pytest.mark.release
@pytest.mark.parametrize("door", ["local_training", "exchanged"])
def test_a_model_of_load_model_needs_the_workers_state_from_its_file(
    keras, tmp_path, door
):
    def with_door(model):
        workers = Workers.simulate(2, "data")
        if door == "exchanged":
            feedback = algorithms.bytegrad(axis_name="data", error_feedback="both")
            exchanged(model, workers, exchange=feedback)
        else:
            local_training(model, diloco(), workers)
        return model

    model, file = with_door(make_model(keras)), tmp_path / "model.keras"
    model.fit(X, Y, **FIT)
    model.save(file)
    other = with_door(keras.models.load_model(file))
    for _ in range(2):
        with pytest.raises(ValueError, match=r"Call model.load_weights\(file\)"):
            other.fit(X, Y, **FIT)
    other.load_weights(file)
    for each in model, other:
        each.fit(X, Y, **FIT)
    assert distance(other.get_weights(), model.get_weights()) == 0


@pytest.mark.release
def test_a_plain_model_in_the_middle_of_a_run_may_begin_local_steps(keras, tmp_path):
    model, file = make_model(keras), tmp_path / "model.keras"
    model.fit(X, Y, **FIT)
    model.save(file)
    loaded = keras.models.load_model(file)
    for each in model, loaded:
        local_training(each, diloco(), Workers.simulate(2, "data"))
    loaded.load_weights(file)
    for each in model, loaded:
        each.fit(X, Y, **FIT)
    assert distance(loaded.get_weights(), model.get_weights()) == 0


@pytest.mark.release
def test_new_weights_reach_the_workers_and_survive_a_refusal(keras):
    workers = Workers.simulate(2, "data")
    model, _ = wrapped(keras, workers, algorithms.bytegrad(axis_name="data"))
    first = model.get_weights()
    with pytest.raises(ValueError, match="must exchange models"):
        model.fit(X, Y, **FIT)
    step = local_training(model, diloco(), workers)
    model.fit(X, Y, **FIT)
    model.set_weights(first)
    model.train_on_batch(X[:8], Y[:8])
    assert distance(step.state["exchange"].anchor, first[:2] + first[4:]) == 0


@pytest.mark.release
def test_fit_says_what_it_leaves_out_and_what_it_cannot_save(keras):
    model = make_model(keras)
    step = local_training(model, diloco(), Workers.simulate(4, "data"))
    with pytest.warns(UserWarning, match="batch of 2 rows, so its last 2 are left out"):
        model.fit(X[:18], Y[:18], **FIT)
    assert model.optimizer.iterations == 2
    model.compile("sgd", "mse")  # the workers start again, with the new optimizer
    with pytest.warns(UserWarning, match="the model is read after every step"):
        for _ in range(8):
            model.train_on_batch(X[:8], Y[:8])
    assert step.state["exchange"].count == 8
    model.compile("sgd", "mse", steps_per_execution=2)
    with pytest.raises(ValueError, match="steps_per_execution must be 1"):
        model.fit(X, Y, **FIT)
