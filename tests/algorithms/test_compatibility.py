"""Test which compressors each algorithm accepts, and train with each combination."""

import functools
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import algorithms as alg
from bagua_jax import compressors
from bagua_jax.compressors import compatibility
from experiments import fits

AXIS = "workers"
PAGE = Path(__file__).parents[2] / "docs" / "compressors.md"
by_label = pytest.mark.parametrize("user", fits.USERS, ids=lambda user: user.label)

# Each row has one verdict per class in ``fits.CLASSES``, in that order: "w" means
# works, "!" means warned and "r" means refused.
FED_BACK = "w w r r w w ! ! r"
VERDICTS = {
    "compressed_mean(error_feedback=worker)": "w w r r w w ! ! w",
    "compressed_mean(error_feedback=none)": "w w w w w r r r r",
    "demo": "w w r r w w ! ! w",
    "diana": "w w w r r r r r r",
    "marina": "w w w w r r r r r",
    "ecd_psgd": "w ! ! ! r r r r r",
    "low_precision_decentralized": "w w ! ! w w ! ! r",
    "quantized_gossip": "w ! ! ! w ! ! ! r",
    "qadam(error_feedback=none)": "w ! ! ! w ! ! ! r",
    "qadam(error_feedback=both)": FED_BACK,
    "ef21": FED_BACK,
    "ef21_sgdm": FED_BACK,
    "one_bit_adam": FED_BACK,
    "zero_one_adam": FED_BACK,
    "one_bit_lamb": FED_BACK,
    "diloco(error_feedback=both)": FED_BACK,
    "streaming_diloco(error_feedback=both)": FED_BACK,
    "sparse_loco": FED_BACK,
    "cocktail_sgd": FED_BACK,
    "choco_sgd": FED_BACK,
    "delayed_choco": FED_BACK,
    "deep_squeeze": FED_BACK,
}
WORDS = {"w": "works", "!": "warned", "r": "refused"}


def test_every_algorithm_that_takes_a_compressor_has_a_row():
    assert {user.label for user in fits.USERS} == set(VERDICTS)


@pytest.mark.release_except("marina")
@by_label
def test_a_custom_compressor_is_judged_by_its_declared_properties(user):
    expected = [WORDS[letter] for letter in VERDICTS[user.label].split()]
    found = [fits.outcome(user, own, 300) for own in fits.CLASSES.values()]
    assert found == expected


@pytest.mark.release
def test_the_compatibility_page_matches_the_generated_markdown():
    assert PAGE.read_text("utf-8") == fits.to_markdown()


def test_the_command_replaces_only_the_last_section_of_the_page(tmp_path, monkeypatch):
    page = tmp_path / "page.md"
    monkeypatch.setattr(fits, "USERS", ())
    monkeypatch.setattr("sys.argv", ["fits", "--page", str(page)])
    assert fits.main() == 0
    section = page.read_text("utf-8")
    page.write_text(f"# By hand\n\n{section}| an old row |\n", "utf-8")
    assert fits.main() == 0
    assert page.read_text("utf-8") == f"# By hand\n\n{section}"
    for manual in fits._PAGE, "not installed":
        monkeypatch.setattr(fits, "_PAGE", manual)
        whole = fits.to_markdown()
        assert whole.startswith("# Compressors") and whole.endswith(section)


def without_work(compressor):
    """Return a compressor with the same facts and state that sends the vector as is.

    It is faster to trace than the real compressor.
    """
    whole = compressors.identity()
    return whole._replace(
        init=compressor.init,
        compress=lambda key, x, state: (x, state),
        facts=compressor.facts,
    )


@pytest.mark.release
@by_label
def test_registered_compressors_get_the_verdict_of_their_class(user):
    # The fraction of each vector that is compressed.
    share = user.options.get("ratio", 1)
    for compressor in map(without_work, fits.registered()):
        kind = fits.classify(compressor, int(share * 2**16))
        verdict = VERDICTS[user.label].split()[list(fits.CLASSES).index(kind)]
        found = fits.outcome(user, compressor)
        assert found == WORDS[verdict], compressor.facts.name


# --- training with every combination --------------------------------------------------

N, D, STEPS = 4, 300, 80
TARGETS = 1 + jax.random.normal(jax.random.key(5), (N, D))
# One built-in compressor per class, except for classes that state no error bound.
AT_WORK = {
    "omega < 1/2": compressors.natural(),
    "omega < 1": compressors.randk(0.6, mask="private"),
    "omega >= 1": compressors.randk(0.1, mask="private"),
    "delta > 1/2": compressors.minmax_uint8(),
    "delta > 0": compressors.topk(0.2),
    "delta <= 0": compressors.sign("l2"),
    "keeps state": compressors.powersgd(1),
}
LONGER = {"warmup_steps": 20, "b2": 0.9}
SHORT = {"local_steps": 4, "ratio": 0.5}  # so that 80 steps communicate enough
# Step sizes that keep the error bounded. An accepted class of compressor alone does not
# guarantee that.
TUNED = {
    **dict.fromkeys(
        ["diloco", "streaming_diloco"],
        {"outer_learning_rate": 0.3, "outer_momentum": 0.5},
    ),
    "choco_sgd": {"consensus_step_size": 0.1},
    "delayed_choco": {"consensus_step_size": 0.1},
    "deep_squeeze": {"consensus_step_size": 0.1},
    "qadam": {"learning_rate": 0.02, **LONGER},
    "one_bit_adam": {"learning_rate": 0.02, **LONGER},
    "one_bit_lamb": {"learning_rate": 0.02, **LONGER},
    "zero_one_adam": {"learning_rate": 0.05, "var_freeze_step": 60, "eps": 1.0},
}


def largest(user, compressor):
    """Train on a heterogeneous quadratic; return the largest parameter magnitude."""
    short = {k: v for k, v in SHORT.items() if k in user.options}
    options = {**user.options, **short, **TUNED.get(user.algorithm, {})}
    user = user._replace(options=options)
    tx, entry = user.make(compressor), alg.REGISTRY[user.algorithm]
    if entry.placement == "gradient":
        tx = optax.chain(tx, optax.sgd(0.05))
    elif entry.placement == "weight":
        tx = optax.chain(optax.sgd(0.05), tx)

    @jax.jit
    @functools.partial(jax.vmap, axis_name=AXIS)
    def train(target):
        def step(carry, _):
            x, opt = carry
            updates, opt = tx.update(x - target, opt, x)
            x = x + updates
            return (x, opt), jnp.max(jnp.abs(x), initial=0)

        x = jnp.zeros(D)
        (x, _), sizes = jax.lax.scan(step, (x, tx.init(x)), length=STEPS)
        return jnp.where(jnp.isfinite(x).all(), sizes.max(), jnp.inf)

    return float(np.max(train(TARGETS)))


# For each class, the class with the next larger error. An algorithm that tolerates the
# larger error also tolerates the smaller one.
LARGER = {
    "omega < 1/2": "omega < 1",
    "omega < 1": "omega >= 1",
    "delta > 1/2": "delta > 0",
    "delta > 0": "delta <= 0",
}


@pytest.mark.release
@by_label
def test_accepted_combinations_stay_bounded_and_others_warn_or_raise(user):
    verdicts = dict(zip(fits.CLASSES, VERDICTS[user.label].split(), strict=True))
    for kind, compressor in AT_WORK.items():
        assert fits.classify(compressor) == kind
        verdict = WORDS[verdicts[kind]]
        if (user.algorithm, kind) in PUBLISHED:
            verdict = "works"
        if verdict == "refused":
            with pytest.raises(ValueError, match=rf"^{user.algorithm}: ") as info:
                largest(user, compressor)
            assert compressor.facts.name in str(info.value)
            continue
        with warnings.catch_warnings(record=True) as seen:
            warnings.simplefilter("always")
            tx = user.make(compressor)
            if verdict == "warned" and not seen:  # it depends on the vectors' length
                step = jax.vmap(
                    lambda x, tx=tx: tx.update(x, tx.init(x), x), axis_name=AXIS
                )
                jax.eval_shape(step, jnp.zeros((4, 2**18)))
        assert [w.category for w in seen] == [UserWarning] * (verdict == "warned")
        if verdict == "warned":
            text = str(seen[0].message)
            assert text.startswith(f"{user.algorithm}: ")
            assert compressor.facts.name in text and "Use " in text
        elif verdicts.get(LARGER.get(kind)) != "w":
            size = largest(user, compressor)
            assert size < 20, (kind, size)  # the targets are within 1 ± 4


ONE_BIT = ("one_bit_adam", "zero_one_adam", "one_bit_lamb")
# The papers of these algorithms use sign("l2").
PUBLISHED = {(name, "delta <= 0") for name in ONE_BIT}


@pytest.mark.release
@pytest.mark.parametrize("name", ["choco_sgd", "diloco", "one_bit_adam"])
def test_refused_compressors_really_diverge(name):
    """A refused compressor does diverge if false facts get it past the check."""
    user = next(user for user in fits.USERS if user.algorithm == name)
    if name == "one_bit_adam":  # a revised variance follows the exploding momentum
        user = user._replace(options={**user.options, "revise_variance": False})
    bad = compressors.randk(0.1, mask="private")
    lying = bad._replace(facts=bad.facts._replace(omega=lambda d: 0.5))
    assert largest(user, lying) > 1e3


# --- the rule -------------------------------------------------------------------------


def test_a_too_long_vector_is_refused_at_trace_time():
    """qsgd(8) is accepted for 64 elements, where it contracts, but not for 65,536."""
    tx = alg.choco_sgd(
        compressors.qsgd(8), axis_name=AXIS, consensus_step_size=0.1, topology="ring"
    )

    def trace(d):
        step = lambda x: tx.update(x, tx.init(x), x)[0]  # noqa: E731
        vectors = jax.ShapeDtypeStruct((4, d), jnp.float32)
        jax.eval_shape(jax.vmap(step, axis_name=AXIS), vectors)

    trace(64)
    with pytest.raises(ValueError, match=r"choco_sgd: .*\(omega at d=65536\)"):
        trace(2**16)


def test_the_error_bound_uses_the_length_of_each_part():
    """qsgd(8) is accepted for 8 parts of 64 elements, but not for one part of 512."""
    tx = alg.diloco(
        compressors.qsgd(8), axis_name=AXIS, local_steps=1, error_feedback="both"
    )

    def trace(n):
        step = lambda x: tx.update(x, tx.init(x), x)[0]  # noqa: E731
        vectors = jax.ShapeDtypeStruct((n, 512), jnp.float32)
        jax.eval_shape(jax.vmap(step, axis_name=AXIS), vectors)

    trace(8)
    with pytest.raises(ValueError, match=r"diloco: .* is 1.83 \(omega at d=512\)"):
        trace(1)


def test_a_traced_error_bound_is_not_checked():
    @jax.jit
    def make(omega):
        whole = compressors.identity()
        facts = whole.facts._replace(omega=lambda d: omega)
        compatibility.require_compressor(
            "test", whole._replace(facts=facts), compatibility.FED_BACK
        )
        return omega

    make(9.0)


def test_an_argument_that_is_not_a_compressor_is_refused():
    with pytest.raises(ValueError, match=r"ef21: compressor must be a Compressor, got"):
        alg.ef21(compressors.topk, axis_name=AXIS)  # the factory, not called
    with pytest.raises(ValueError, match=r"qadam: .*got 'topk'"):
        alg.qadam(0.1, axis_name=AXIS, compressor="topk")


@pytest.mark.parametrize("plan", ["scatter_reduce", "all_gather", "ring"])
def test_a_second_compression_without_feedback_is_refused(plan):
    """With feedback only at the workers, the second compression stays biased.

    In scatter_reduce, the owner of each part compresses the mean of that part again.
    """
    make = functools.partial(
        alg.compressed_mean,
        compressors.topk(0.01),
        axis_name=AXIS,
        plan=plan,
        error_feedback="worker",
    )
    if plan != "scatter_reduce":
        make()
        return
    with pytest.raises(ValueError, match="dropped part is lost.*error_feedback='both'"):
        make()
    make(unsafe=True)


@pytest.mark.release_except("8-nearest")
@pytest.mark.parametrize("rounding", ["nearest", "stochastic"])
@pytest.mark.parametrize("bits", [2, 3, 4, 8])
def test_blockwise_errors_stay_within_the_declared_bound_per_element(bits, rounding):
    """This bound per element makes error feedback safe even if delta is negative."""
    compressor = compressors.blockwise(bits=bits, rounding=rounding, keep_zero=False)
    rng = np.random.default_rng(bits)
    noise = rng.standard_normal(5_000).astype("f4")
    ends = np.where(np.arange(5_000) % 512 < 2, (-1.0) ** np.arange(5_000), 0.0)
    halfway = np.where(ends == 0, 1 / (2**bits - 1) * (1 - 1e-4), ends)

    @jax.jit
    def there_and_back(x, key):
        return compressor.decompress(compressor.compress(key, x, ())[0], x)

    largest = 0.0
    for x in (noise, noise**3, 100 + noise, ends, halfway):
        x = x.astype("f4")
        decoded = np.asarray(there_and_back(x, jax.random.key(bits)), np.float64)
        largest = max(largest, np.abs(decoded - x).max() / np.abs(x).max())
    limit = compressor.facts.max_error or 0.0
    assert 0.8 * limit < largest <= limit * (1 + 1e-5)
    assert compatibility.judge(compressor, compatibility.FED_BACK, 5_000).kind == (
        "works"
    )


def test_an_own_algorithm_is_asked_how_it_uses_its_compressor():
    with pytest.raises(ValueError, match="mine: .* such as compatibility.FED_BACK"):
        compatibility.require_compressor("mine", compressors.topk(0.5))
