"""The move of a diverged learner is refused, and moves of healthy runs are not."""

import math
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import optax
import pytest

from bagua_jax import compressors
from bagua_jax.asynchrony import Island, read_model, read_records, read_status
from bagua_jax.asynchrony._islands.outliers import FACTOR, Norms, outliers
from bagua_jax.asynchrony._islands.records import Move
from bagua_jax.experiments import cli

pytestmark = pytest.mark.quick

START = [np.zeros(5000, np.float32), np.zeros(3, np.float32)]


@pytest.mark.release
@pytest.mark.parametrize(
    ("when", "options"),
    [
        (0, {}),
        (12, {"compressor": compressors.topk(0.5)}),
        (12, {"quorum": 2, "grace_s": 300.0}),
        (12, {"fragments": 2, "staleness": 2}),
    ],
    ids=["at once", "compressed", "quorum", "fragments and staleness"],
)
def test_a_diverged_move_is_refused_and_all_are_told(tmp_path, caplog, when, options):
    options = options | {"local_steps": 4, "first_quorum": 3, "lease_s": 300.0}
    options |= {"outer_momentum": 0.5}

    def learner(k):
        rng, worst = np.random.default_rng(k), 0.0
        with Island(tmp_path, START, learner=k, **options) as island:
            for step in range(80):
                rate = 1e6 if (k, step) == (2, 4 * when) else 0.1
                noisy = [(x, rng.normal(1, 0.1, x.shape)) for x in island.params]
                island.step([np.float32(x - rate * (x - y)) for x, y in noisy])
                worst = max(worst, *(np.abs(x).max() for x in island.outer_params()))
        return worst, island.refused

    with ThreadPoolExecutor(3) as pool:
        worst, refused = zip(*pool.map(learner, range(3)), strict=True)
    assert max(worst) < 2 and refused[:2] == (0, 0) and refused[2] in (1, 2)
    for k in range(3):
        assert f"learner {k}: the move of learner 2 up to step" in caplog.text
    np.testing.assert_allclose(read_model(tmp_path, START)[0], 1, atol=0.2)


def test_a_learner_that_keeps_diverging_stops_and_its_blocks_are_not_done(
    tmp_path, capsys
):
    options = {"local_steps": 2, "outer_learning_rate": 1.0, "outer_momentum": 0.0}
    taken = []
    with pytest.raises(FloatingPointError, match="third refused move in a row"):
        with Island(tmp_path, START[1], **options) as island:
            for block in island.blocks(20):
                taken.append(block)
                island.step(island.params + (1e4 if block >= 8 else 1), loss=0.25)
                if len(taken) == 10:
                    island._members._write_heartbeat()
                    assert cli.main(["watch", str(tmp_path), "--seconds", "0"]) == 0
    assert "3.46e+04 0.25 1" in " ".join(capsys.readouterr().out.split())
    assert [len(x.moves) for x in read_records(tmp_path)] == [1] * 4 + [0] * 3
    assert read_status(tmp_path, 0.0).learners[0].refused == 3
    with Island(tmp_path, START[1], **options) as island:
        assert island.params.tolist() == [8] * 3 and next(island.blocks(20)) == 8
        island.step(island.params + 1e4)  # A last move is refused as well.
    with Island(tmp_path, START[1], refuse_above=math.inf, **options) as island:
        assert island.params.tolist() == [8] * 3
        assert island.step(island.step(island.params + 1e4)).tolist() == [10008] * 3


@pytest.mark.release_except("1000")
@pytest.mark.parametrize("growth", [100, 1000])
def test_a_lone_learner_keeps_moves_that_have_grown(tmp_path, growth):
    options = {"local_steps": 1, "outer_learning_rate": 1.0, "outer_momentum": 0.0}
    with Island(tmp_path, START[1], **options) as island:
        for move in [1e-4] * 10 + [growth * 1e-4] * 5:
            island.step(island.params + move)
        np.testing.assert_allclose(island.params, 1e-3 + growth * 5e-4, rtol=1e-5)


def test_a_move_alone_in_its_version_is_compared_with_the_latest_of_the_others():
    norms, move = Norms([1.0] * 5, 1.0), Move.of("move.0.1.0.1.1.100")

    def is_refused(absent, factor=FACTOR):
        return bool(outliers([move], norms, factor, lambda: 0.0, absent))

    assert is_refused({1: 1.0}) and is_refused({1: 0.0}) and is_refused({1: math.inf})
    assert is_refused({1: 1.0, 2: 90.0}) and not is_refused({1: 90.0})
    assert is_refused({}, factor=20.0) and not is_refused({})


def refusals(rows, model_norm=0.0):
    """Apply the rule to rows of norms, [versions, learners]; return who is refused."""
    norms, found = Norms(), []
    for version, row in enumerate(rows):
        moves = [Move(k, 1, 0, 1, norm=float(x)) for k, x in enumerate(row)]
        refused = outliers(moves, norms, FACTOR, lambda: model_norm, {})
        found += [(version, move.learner) for move in refused]
        norms = norms.after([move for move in moves if move not in refused])
    return found


COSINE = optax.cosine_decay_schedule(1.0, 100, alpha=1e-6)(np.arange(150))
HEALTHY = {
    "warm-up from zero": [[k] for k in range(50)],
    "warm-up from almost zero": [[1e-3 + k] for k in range(50)],
    "warm restarts": [[x] for x in np.tile(COSINE, 2)],
    "all thaw together": [[1e-5] * 3] * 30 + [[1, 2, 3]] * 30,
    "one learner moves": [[1, 0, 1e-3]] * 30,
    "a pause": [[1]] * 5 + [[0]] * 50 + [[20]],
    "noise": np.random.default_rng(0).lognormal(0, 0.7, (2000, 8)),
}


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_runs_do_not_meet_the_rule(name):
    assert refusals(HEALTHY[name]) == []


def test_the_rule_at_its_edges():
    calm = [[1, 1, 1]] * 5
    assert refusals([*calm, [1, 49, 51]]) == [(5, 2)]
    assert refusals([*calm, [1e4, 1e4, 1]]) == [(5, 0), (5, 1)]
    assert refusals([*calm, [1, 1, 99]], model_norm=1000) == []
    assert refusals([[math.inf], [1]]) == [(0, 0)]
    # The recent norm is a median, so that steady growth does not raise the limit.
    assert refusals(calm + [[1, 1, 8**k] for k in (1, 2, 3)]) == [(6, 2), (7, 2)]
