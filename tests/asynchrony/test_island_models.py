"""Learners and readers get the run's model, or are told why not."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import compressors, saving
from bagua_jax.asynchrony import Island, read_model, read_records, read_status
from bagua_jax.asynchrony._islands import model as island_model
from bagua_jax.experiments import cli

MODEL = {"decoder": np.full(5000, 2, np.float32), "encoder": np.zeros((2, 3), "f4")}
MEAN = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "lease_s": 300.0}


def train(island, steps):
    for _ in range(steps):
        way = lambda x: 0.9 * x + np.linspace(0, 1, x.size, dtype="f4").reshape(x.shape)  # noqa: E731
        island.step(jax.tree.map(way, island.params))


def killed_after(store, steps, **options):
    """Return the outer model of a learner that does not leave in peace."""
    with contextlib.suppress(KeyError), Island(store, MODEL, **options) as island:
        train(island, steps)
        for fragment in island._fragments:
            fragment.chain.finish_saving()
        raise KeyError
    return island.outer_params()


def assert_equal(one, other):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-5), one, other)


def files(folder):
    return {x: x.is_file() and x.read_bytes() for x in Path(folder).rglob("*")}


@pytest.mark.release
def test_the_first_array_that_differs_is_named(tmp_path):
    model = {f"layer{k:02}": np.zeros(8, np.float32) for k in range(60)}
    renamed = {k.replace("layer40", "layer40b"): x for k, x in model.items()}
    with Island(tmp_path, model, local_steps=2):
        pass
    for other, why in (
        (
            model | {"layer40": np.zeros(777, "f4")},
            r"layer40'\] .* 'float32\[777\]' in",
        ),
        (renamed, r"params\['layer40b'\] in .* and params\['layer40'\] in the run"),
        (model | {"z": np.zeros(1, "f4")}, "array 60 .* and missing in the run"),
    ):
        with pytest.raises(ValueError, match=why):
            Island(tmp_path, other, local_steps=2)
        with pytest.raises(ValueError, match=why):
            read_model(tmp_path, other)


@pytest.mark.release
def test_another_outer_optimizer_is_refused(tmp_path):
    def make(rate=0.1, momentum=0.5, nesterov=False, clip=1.0, end=1000):
        schedule = optax.piecewise_constant_schedule(rate, {end: 0.1})
        sgd = optax.sgd(schedule, momentum, nesterov)
        return optax.chain(optax.clip_by_global_norm(clip), sgd)

    def join(store, optimizer):
        with Island(tmp_path / store, MODEL, local_steps=1, outer_optimizer=optimizer):
            pass

    join("a", make()), join("a", make())
    changes = {"rate": 0.11, "momentum": 0.6, "nesterov": True, "clip": 2, "end": 2000}
    for name, value in changes.items():
        with pytest.raises(ValueError, match="outer_optimizer differs"):
            join("a", make(**{name: value}))
    join("b", None), join("b", optax.sgd(0.7, 0.9, nesterov=True))
    with pytest.raises(ValueError, match="outer_optimizer differs"):
        join("b", optax.sgd(0.7, 0.9))


@pytest.mark.release
@pytest.mark.parametrize(
    "options",
    [{}, {"compressor": compressors.blockwise(4), "fragments": 2, "discount": 0.5}],
)
def test_the_newest_model_of_a_killed_run_is_read_without_a_change(tmp_path, options):
    truth = killed_after(tmp_path, 14, local_steps=2, save_every=4, **options)
    before = files(tmp_path)
    assert_equal(read_model(tmp_path, MODEL), truth)
    assert files(tmp_path) == before


def test_a_model_is_read_with_the_dtypes_and_shardings_of_like(tmp_path):
    with Island(tmp_path, MODEL, local_steps=1):
        pass
    rows = jax.NamedSharding(jax.make_mesh((2,), ("rows",)), jax.P("rows"))
    like = {
        k: jax.ShapeDtypeStruct(x.shape, "bfloat16", sharding=rows)
        for k, x in MODEL.items()
    }
    found = read_model(tmp_path, like)["decoder"]
    assert (found.dtype, found.sharding) == (jnp.bfloat16, rows)
    np.testing.assert_array_equal(np.asarray(found, "f4"), 2)


DOUBLING = compressors.identity()._replace(
    decompress=lambda x, like: 2 * jax.tree.leaves(x)[0]
)


@pytest.mark.release
@pytest.mark.parametrize(
    "options", [{"outer_optimizer": optax.sgd(0.1, 0.5)}, {"compressor": DOUBLING}]
)
def test_a_reader_refuses_if_only_a_learner_can_compute_the_newest_model(
    tmp_path, options
):
    options = options | {"local_steps": 1, "save_every": 4, "last_move": False}
    truth = killed_after(tmp_path / "b", 4, **options)
    newest = killed_after(tmp_path / "a", 6, **options)
    with pytest.raises(ValueError, match="only a learner can compute .* version=4 "):
        read_model(tmp_path / "a", MODEL)
    assert_equal(read_model(tmp_path / "a", MODEL, version=4), truth)
    with Island(tmp_path / "a", MODEL, **options):  # the other cure
        pass
    assert_equal(read_model(tmp_path / "a", MODEL), newest)


def test_no_reader_creates_a_store(tmp_path, capsys):
    typo = str(tmp_path / "12:30/typo")
    with pytest.raises(FileNotFoundError, match="no islands have used"):
        read_model(typo, MODEL)
    assert read_records(typo) == [] and read_status(typo, 0.0).version == 0
    for words in (["watch", typo], ["export", typo, str(tmp_path / "a/model.npz")]):
        assert cli.main(words) == 2
        assert "no islands have used" in " ".join(capsys.readouterr().err.split())
    assert not files(tmp_path)


def test_export_writes_the_model_to_a_file(tmp_path, capsys):
    older = killed_after(tmp_path / "short", 3, local_steps=1)
    truth = killed_after(tmp_path / "run", 5, local_steps=1)
    words = ["export", str(tmp_path / "run"), str(tmp_path / "model.npz")]
    for flags, model in (([], truth), (["--overwrite", "--version", "3"], older)):
        assert cli.main(words + flags) == 0
        with np.load(words[2]) as found:
            assert_equal(saving.from_arrays(found, MODEL), model)
    assert "version 5, 5,006 numbers in 2 arrays" in capsys.readouterr().out
    assert cli.main(words) == 2 and "--overwrite" in capsys.readouterr().err


def in_two_learners(store, start, step, **options):
    def learner(k):
        with Island(store, start, learner=k, first_quorum=2, **options) as island:
            for _ in range(8):
                island.step(step(island.params, k), size=1 + 2 * k)
            return island.outer_params()

    with ThreadPoolExecutor(2) as pool:
        return next(pool.map(learner, range(2)))


@pytest.mark.release
@pytest.mark.parametrize(
    ("key", "options"),
    [
        ("batch_stats", {"compressor": compressors.sign()}),
        ("norm", {"statistics": lambda x: x["norm"], "fragments": 2, "staleness": 1}),
    ],
)
def test_statistics_are_averaged_without_the_outer_optimizer(tmp_path, key, options):
    def step(params, k):
        weights = jax.tree.map(lambda x: x / 2 + k, params["weights"])
        return {"weights": weights, key: {"var": np.full(4, 0.01 + 0.04 * k, "f4")}}

    options = options | {"local_steps": 2, "lease_s": 300.0, "last_move": False}
    start = {"weights": MODEL, key: {"var": np.ones(4, "f4")}}
    found = in_two_learners(tmp_path / "a", start, step, **options)
    np.testing.assert_allclose(found[key]["var"], (0.01 + 3 * 0.05) / 4, rtol=1e-5)
    assert_equal(read_model(tmp_path / "a", start)[key], found[key])
    options.pop("statistics", None)
    only_weights = lambda x, k: step({"weights": x}, k)["weights"]  # noqa: E731
    alone = in_two_learners(tmp_path / "b", MODEL, only_weights, **options)
    assert_equal(found["weights"], alone)


def test_batch_statistics_of_nnx_are_found_by_their_type(tmp_path):
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    state = nnx.state(nnx.BatchNorm(4, rngs=nnx.Rngs(0)))
    with Island(tmp_path, state, local_steps=1) as island:
        found = island.step(jax.tree.map(lambda x: x / 10, island.params))
    np.testing.assert_allclose(found["var"][...], 0.1, rtol=1e-6)
    np.testing.assert_allclose(found["scale"][...], 1 - 0.7 * 1.9 * 0.9, rtol=1e-5)
    with pytest.raises(ValueError, match="is trained in this learner and a statistic"):
        Island(tmp_path, state, local_steps=1, statistics=lambda _: ())


def of_equinox():
    eqx = pytest.importorskip("equinox")
    _, state = eqx.nn.make_with_state(eqx.nn.BatchNorm)(4, "rows", mode="ema")
    return eqx.filter(state, eqx.is_inexact_array)


MEAN_AND_VARIANCE = np.zeros(4, "f4"), np.ones(4, "f4")
DECLARED = {
    "equinox": of_equinox,
    "haiku": lambda: {"net/batch_norm/~/var_ema": {"average": np.ones(4, "f4")}},
    "keras": lambda: {"norm": {"moving_variance": np.ones(4, "f4")}},
    "pytorch": lambda: {"layer1.0.bn1.running_var": np.ones(4, "f4")},
}
DOUBTFUL = {
    "keras' list": [*MEAN_AND_VARIANCE] * 2,
    "a pure dict": {"bn": dict(zip(("mean", "var"), MEAN_AND_VARIANCE, strict=True))},
    "by hand": {"bn1_variances": [np.ones((2, 2), "f4")]},
}


def after_a_fall(store, other, **options):
    """Return weights and other arrays after a round that divides them by 10."""
    start = {"kernel": np.ones((2, 2), "f4")}, jax.tree.map(jnp.ones_like, other)
    with Island(store, (start[0], other), local_steps=1, **options) as island:
        island.step(jax.tree.map(lambda x: x / 10, start))
        weights, others = island.outer_params()
    return weights["kernel"], np.concatenate(jax.tree.leaves(others), axis=None)


@pytest.mark.parametrize("library", DECLARED)
def test_the_statistics_of_each_library_are_only_averaged(tmp_path, library):
    weights, statistics = after_a_fall(tmp_path, DECLARED[library]())
    np.testing.assert_allclose(weights, 1 - 0.7 * 1.9 * 0.9, rtol=1e-5)
    np.testing.assert_allclose(statistics, 0.1, rtol=1e-5)


@pytest.mark.release_except("keras*")
@pytest.mark.parametrize("name", DOUBTFUL)
def test_a_possible_variance_must_be_stated_when_a_run_begins(tmp_path, name):
    other = DOUBTFUL[name]
    for _ in range(2):
        with pytest.raises(
            ValueError, match=r"params\[1\].* may be a running variance"
        ):
            after_a_fall(tmp_path / "a", other)
    _, averaged = after_a_fall(tmp_path / "a", other, statistics=lambda x: x[1])
    np.testing.assert_allclose(averaged, 0.1, rtol=1e-5)
    _, averaged = after_a_fall(tmp_path / "a", other)  # the run knows them
    np.testing.assert_allclose(averaged, 0.1, rtol=1e-5)
    _, trained = after_a_fall(tmp_path / "b", other, statistics=lambda x: ())
    assert trained.min() < 0


def test_gains_and_logarithms_are_not_taken_for_variances():
    zeros, ones = MEAN_AND_VARIANCE
    matrix = np.ones((4, 4), "f4")
    params = {
        "norm": (ones, zeros),
        "layers": [matrix, zeros, ones, zeros],
        "fc_var": {"kernel": matrix, "bias": zeros},
        "log_var": zeros,
        "invariant": ones,
        "nothing": [],
    }
    assert island_model.possible_variance(params) is None


def test_a_run_that_has_trained_its_statistics_continues_as_it_began(tmp_path):
    other = DECLARED["pytorch"]()
    after_a_fall(tmp_path, other, statistics=lambda x: ())
    weights, trained = after_a_fall(tmp_path, other)
    np.testing.assert_allclose(trained, weights.ravel(), rtol=1e-6)


def test_an_outer_optimizer_with_labels_for_statistics_gets_them(tmp_path):
    start = {"batch_stats": np.zeros(2, "f4"), "params": np.zeros(2, "f4")}
    both = optax.partition({"s": optax.sgd(0.25), "p": optax.sgd(0.5)}, ["s", "p"])
    with Island(tmp_path, start, local_steps=1, outer_optimizer=both) as island:
        found = island.step(jax.tree.map(lambda x: x + 1, start))
    assert [x[0] for x in found.values()] == [0.25, 0.5]


@pytest.mark.release
@pytest.mark.parametrize("options", [{}, {"staleness": 1}])
def test_small_moves_of_bfloat16_parameters_add_up(tmp_path, options):
    """Each round moves the outer model by a quarter of a bfloat16 step."""

    def run(dtype):
        start = [jnp.full(5000, 1.5, dtype), jnp.zeros(2)]
        step = lambda x, k: [x[0] - (k == 0) * 2.0**-7, x[1]]  # noqa: E731
        store = tmp_path / dtype
        in_two_learners(store, start, step, local_steps=2, **MEAN | options)
        return read_model(store)["[0]"]

    narrow, wide = run("bfloat16"), run("float32")
    np.testing.assert_allclose(narrow, wide, atol=1e-6)
    if not options:
        np.testing.assert_allclose(wide, 1.5 - 8 * 2.0**-7 / 4, atol=1e-6)
