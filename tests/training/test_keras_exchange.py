"""`exchanged` lets Keras' `fit` exchange its gradients, and saves the state."""

import jax
import numpy as np
import pytest

from bagua_jax import Workers, exchanged, wire
from bagua_jax.algorithms import bytegrad, ef21, gradient_allreduce
from bagua_jax.compressors import topk

pytestmark = [
    # Keras' variables and arrays do not support this option of NumPy 2.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]

RNG = np.random.default_rng(0)
X, Y = (
    RNG.standard_normal((32, 64), np.float32),
    RNG.standard_normal((32, 1), np.float32),
)
WEIGHTS = RNG.random(32, np.float32)
FIT = {"batch_size": 8, "shuffle": False, "verbose": 0, "sample_weight": WEIGHTS}
EXACT = gradient_allreduce(axis_name="data")
FEEDBACK = bytegrad(axis_name="data", error_feedback="both")


@pytest.fixture
def keras(monkeypatch, tmp_path):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    keras = pytest.importorskip("keras", exc_type=ImportError)
    with jax.numpy_rank_promotion("allow"):
        yield keras
    keras.distribution.set_distribution(None)


def make(keras, exchange=None, n=4, kind=None, scaled=False, dropout=0.0, **options):
    mesh = keras.distribution.DeviceMesh((n,), ["data"], jax.devices()[:n])
    keras.distribution.set_distribution(keras.distribution.DataParallel(mesh))
    keras.utils.set_random_seed(0)
    x = inputs = keras.Input((64,))
    for layer in keras.layers.Dense(128, "tanh"), keras.layers.Dropout(dropout):
        x = layer(x)
    model = (kind or keras.Model)(inputs, keras.layers.Dense(1)(x))
    optimizer = keras.optimizers.SGD(0.05, 0.9, global_clipnorm=1.0)
    optimizer = keras.optimizers.LossScaleOptimizer(optimizer) if scaled else optimizer
    model.compile(optimizer, "mse", **options)
    optimizer.build(model.trainable_variables)
    if exchange:
        exchanged(model, Workers.on(mesh.backend_mesh, "data"), exchange=exchange)
    return model


def flat(model):
    return np.concatenate([x.ravel() for x in model.get_weights()])


def sent(model):
    parts = model.trainable_variables, model.non_trainable_variables
    parts += model.optimizer.variables, model.metrics_variables
    state = tuple([v.value for v in part] for part in parts)
    rows = jax.NamedSharding(state[0][0].sharding.mesh, jax.P("data"))
    step = jax.jit(model.train_step).lower(state, jax.device_put((X, Y), rows))
    return wire.count(step.compile()).bytes_per_worker


@pytest.mark.release
def test_the_exact_mean_trains_as_keras_does_with_loss_scaling_and_validation(keras):
    options = {"scaled": True, "dropout": 0.1, "steps_per_execution": 2}
    models = [make(keras, x, **options) for x in (None, EXACT)]
    start = flat(models[0])
    logs = [m.fit(X, Y, epochs=2, validation_data=(X, Y), **FIT) for m in models]
    assert np.abs(flat(models[0]) - start).max() > 0.01
    np.testing.assert_allclose(flat(models[1]), flat(models[0]), atol=1e-6)
    for name in "loss", "val_loss":
        np.testing.assert_allclose(*(x.history[name] for x in logs), rtol=1e-5)


@pytest.mark.release
def test_eight_bits_send_a_quarter_and_resume_from_the_models_own_file(keras, tmp_path):
    file, plain_file = tmp_path / "a.weights.h5", tmp_path / "b.weights.h5"
    whole, resumed, plain = make(keras, FEEDBACK), make(keras, FEEDBACK), make(keras)
    assert sent(whole) < 0.27 * sent(plain)
    assert len(whole.weights) == len(plain.weights)
    whole.fit(X, Y, **FIT)
    whole.save_weights(file)
    plain.load_weights(file)
    np.testing.assert_array_equal(flat(plain), flat(whole))
    plain.save_weights(plain_file)
    whole.fit(X, Y, **FIT)
    for saved in file, plain_file, file:  # the second has no error feedback
        resumed.load_weights(saved)
        resumed.fit(X, Y, **FIT)
        assert np.array_equal(flat(resumed), flat(whole)) == (saved == file)
    fewer = make(keras, FEEDBACK, n=2)
    fewer.load_weights(file)
    fewer.fit(X, Y, **FIT)
    np.testing.assert_allclose(flat(fewer), flat(whole), atol=2e-3)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:Use `metadata`:DeprecationWarning")  # in Keras
def test_error_feedback_resumes_from_an_orbax_checkpoint(keras, tmp_path):
    if not hasattr(keras.callbacks, "OrbaxCheckpoint"):
        pytest.skip("this Keras has no OrbaxCheckpoint")
    models = []
    for exchange, n in (None, 2), (FEEDBACK, 4), (FEEDBACK, 4):
        keras.utils.clear_session()  # Orbax finds variables by their names
        models.append(make(keras, exchange, n))
    (plain, whole, resumed), folder = models, str(tmp_path / "orbax")
    whole.fit(X, Y, callbacks=[keras.callbacks.OrbaxCheckpoint(folder)], **FIT)
    plain.load_weights(folder)
    resumed.load_weights(folder)
    np.testing.assert_array_equal(flat(plain), flat(whole))
    for model in whole, resumed:
        model.fit(X, Y, **FIT)
    np.testing.assert_array_equal(flat(resumed), flat(whole))


@pytest.mark.release_except("22-1")
@pytest.mark.parametrize(("rows", "steps"), [(22, 1), (18, 1), (18, 2), (26, 2)])
def test_rows_of_a_last_batch_that_the_workers_cannot_share_are_left_out(
    keras, rows, steps
):
    model = keras.Sequential([keras.Input((64,)), keras.layers.Dense(1, None, False)])
    model.compile(keras.optimizers.SGD(0.01), "mse", steps_per_execution=steps)
    exchanged(model, Workers.simulate(4, "data"), exchange=EXACT)
    w, losses = flat(model)[:, None], []
    for part in np.split(np.arange(rows - 2), range(8, rows - 2, 8)):
        errors = X[part] @ w - Y[part]
        losses += [*errors**2]
        w = w - 0.02 * X[part].T @ errors / len(part)
    with pytest.warns(UserWarning, match=f"batch of {rows % 8} rows, so its last 2"):
        logs = model.fit(X[:rows], Y[:rows], batch_size=8, shuffle=False, verbose=0)
    np.testing.assert_allclose(flat(model), w.ravel(), atol=1e-6)
    np.testing.assert_allclose(logs.history["loss"], np.mean(losses), rtol=1e-5)


def test_a_batch_is_judged_by_the_rows_that_the_loss_gets(keras):
    class TwoViews(keras.Sequential):
        def train_step(self, state, data):
            data = jax.tree.map(lambda x: jax.numpy.concatenate([x, -x]), data)
            return super().train_step(state, data)

    def fit(kind):
        model = kind([keras.Input((64,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
        exchanged(model, Workers.simulate(4, "data"), exchange=EXACT)
        model.fit(X[:4], Y[:4], batch_size=2, verbose=0)
        return int(model.optimizer.iterations.value)

    assert fit(TwoViews) == 2
    with pytest.raises(ValueError, match="batch size that is a multiple of 4"):
        fit(keras.Sequential)


@pytest.mark.quick
def test_mistakes_are_refused(keras):
    class OwnGradient(keras.Model):
        def train_step(self, state, data):
            return {}, state

    with pytest.raises(ValueError, match="OwnGradient.train_step must differentiate"):
        make(keras, EXACT, kind=OwnGradient).fit(X, Y, **FIT)
    model, workers = make(keras, EXACT), Workers.simulate(4, "data")
    model.layers[1].trainable = False
    model.compile("sgd", "mse")
    with pytest.raises(
        ValueError, match=r"Call bagua_jax.exchanged\(model, ...\) again"
    ):
        model.fit(X, Y, **FIT)
    exchanged(model, workers, exchange=EXACT).fit(X, Y, **FIT)
    with pytest.raises(ValueError, match="Leave out state= and batch="):
        exchanged(model, workers, exchange=EXACT, batch=X)
    with pytest.raises(ValueError, match="must be built"):
        exchanged(keras.Sequential([keras.layers.Dense(1)]), workers, exchange=EXACT)


@pytest.mark.release
def test_a_loss_scale_that_grows_does_not_change_the_memory(keras, tmp_path):
    def scaled(growth):
        model = make(keras)
        sgd = keras.optimizers.SGD(0.05)
        model.compile(keras.optimizers.LossScaleOptimizer(sgd, 256.0, growth), "mse")
        model.optimizer.build(model.trainable_variables)
        workers = Workers.on(
            keras.distribution.distribution().device_mesh.backend_mesh, "data"
        )
        return exchanged(model, workers, exchange=ef21(topk(0.05), axis_name="data"))

    constant, growing, resumed = scaled(10**6), scaled(2), scaled(2)
    constant.fit(X, Y, epochs=2, **FIT)
    growing.fit(X, Y, **FIT)
    growing.save_weights(tmp_path / "half.weights.h5")
    resumed.load_weights(tmp_path / "half.weights.h5")
    resumed.fit(X, Y, **FIT)
    assert resumed.optimizer.dynamic_scale > 1000
    np.testing.assert_allclose(flat(resumed), flat(constant), atol=1e-6)
