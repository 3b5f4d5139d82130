"""Mutation tests: make one plausible mistake at a time, and see whether a test fails.

Each mistake is made in a copy of the working tree. The tests that should notice it run
there until the first one fails. ``tests/test_sets.py`` reads the results, and checks
that CI runs that case. A mutation without a failing test is a gap.

``python -m benchmarks.mutations`` runs all mutations, prints a table and writes
``benchmarks/results/mutations.json``. Given names of mutations, it runs only those and
keeps the other results. It exits with status 1 if a mutation was not noticed, and 2 if
one no longer matches the source.
"""

import argparse
import datetime
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console
from rich.table import Table

from benchmarks.network import machine

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks" / "results" / "mutations.json"
PATIENCE_S = 900


class Mutation(NamedTuple):
    """One mistake: a text in a file, its replacement, and the tests that must fail."""

    mistake: str
    file: str
    old: str
    new: str
    tests: str  # arguments of pytest


_ALGORITHMS = "tests/algorithms"
MUTATIONS = {
    # --- tasks
    "no batch statistics": Mutation(
        "BatchNorm uses its running statistics in training",
        "bagua_jax/experiments/tasks/_image_models.py",
        "nn.BatchNorm(not train,",
        "nn.BatchNorm(True,",
        "tests/experiments/test_resnet.py",
    ),
    "no identity shortcuts": Mutation(
        "a ResNet keeps only its projection shortcuts",
        "bagua_jax/experiments/tasks/_image_models.py",
        "y + (x if stride == 1",
        "y + (0 if stride == 1",
        "tests/experiments/test_resnet.py",
    ),
    "chunks for every model": Mutation(
        "a model that normalizes by its batch is evaluated in chunks",
        "bagua_jax/experiments/tasks/_chunks.py",
        "is_independent: bool = False",
        "is_independent: bool = True",
        "tests/experiments/test_chunks.py -k normalizes",
    ),
    # --- randomness
    "same key at every step": Mutation(
        "qadam draws the same numbers on every step",
        "bagua_jax/algorithms/qadam.py",
        "key=jax.random.fold_in(key, t)",
        "key=key",
        f"{_ALGORITHMS}/test_keys.py -k qadam",
    ),
    "same key in every bucket": Mutation(
        "all buckets draw the same numbers",
        "bagua_jax/buckets.py",
        "key_of(keys, k)",
        "key_of(keys, 0)",
        f"tests/core/test_buckets.py {_ALGORITHMS}/test_keys.py",
    ),
    "same key in the buckets of compressed_mean": Mutation(
        "its loop does not fold in the bucket",
        "bagua_jax/_batches.py",
        "jax.random.fold_in(keys, bucket)",
        "keys",
        f"{_ALGORITHMS}/test_keys.py -k compressed_mean",
    ),
    "same key on every worker": Mutation(
        "rounding errors of workers do not average out",
        "bagua_jax/primitives/_owners.py",
        "to_owners, to_all = jax.random.split(worker_key(key, axis))",
        "to_owners, to_all = jax.random.split(key)",
        f"{_ALGORITHMS}/test_keys.py tests/primitives/test_primitives.py",
    ),
    # --- NaNs and infinities
    "infinity is finite": Mutation(
        "the bound of the bit pattern is off by one",
        "bagua_jax/compressors/numerics.py",
        "    return bits < infinity\n",
        "    return bits <= infinity\n",
        "tests/compressors/test_nothing_hidden.py -k 'receiver or numerics'",
    ),
    "extrema drop NaN": Mutation(
        "codecs with a range hide it",
        "bagua_jax/compressors/numerics.py",
        "low, high = (jnp.where(top < infinity, v, jnp.nan) for v in (low, high))",
        "low, high = (jnp.nan_to_num(v) for v in (low, high))",
        "tests/compressors/test_nothing_hidden.py",
    ),
    "bad gradients are not skipped": Mutation(
        "the guard checks updates only",
        "bagua_jax/training/guards.py",
        "[*_finite(updates), *_finite(outcome)], axis_name=axis_name",
        "[*_finite(outcome)], axis_name=axis_name",
        "tests/training/test_guards.py -k gradients",
    ),
    "a bad step stays in the state": Mutation(
        "updates are zeroed, but the state is not rolled back",
        "bagua_jax/training/guards.py",
        "inner_state=jax.tree.map(select, inner_state, state.inner_state),",
        "inner_state=inner_state,",
        "tests/training/test_guards.py -k state",
    ),
    "the loss scale never grows": Mutation(
        "the count of good steps is reset on every step",
        "bagua_jax/training/loss_scale.py",
        "jnp.where(finite, branches.increment(state.good_steps), 0)",
        "jnp.where(finite, 1, 0)",
        "tests/training/test_loss_scale.py",
    ),
    # --- error feedback and averages
    "errors with the wrong sign": Mutation(
        "decoded minus exact, not exact minus decoded",
        "bagua_jax/primitives/scatter_reduce.py",
        "worker=stored(unsent,",
        "worker=stored(-unsent,",
        "tests/primitives/test_primitives.py -k telescopes",
    ),
    "owners forget their error": Mutation(
        "the error of the second compression is not added back",
        "bagua_jax/primitives/_owners.py",
        "mean += error if is_part else",
        "mean += 0 * error[0] if is_part else 0 *",
        "tests/primitives/test_primitives.py -k 'telescopes or error_feedback'",
    ),
    "padding is not cleared": Mutation(
        "padding of the last part changes ranges",
        "bagua_jax/primitives/_owners.py",
        "mark(zero_padding(mean, index, n, total, padding))",
        "mark(mean)",
        "tests/primitives/test_primitives.py -k fill",
    ),
    "a bucket of two dtypes": Mutation(
        "leaves are grouped by varying axes only",
        "bagua_jax/buckets.py",
        "kind = (leaf.dtype, types[leaf.index], ",
        "kind = (jnp.dtype(jnp.float32), types[leaf.index], ",
        "tests/core/test_buckets.py",
    ),
    # --- algorithms
    "warm-up is a step too long": Mutation(
        "one_bit_adam freezes its variance a step late",
        "bagua_jax/algorithms/one_bit_adam.py",
        "is_warm = t <= warmup_steps",
        "is_warm = t <= warmup_steps + 1",
        f"{_ALGORITHMS}/test_equations.py -k one_bit_adam",
    ),
    "no bias correction": Mutation(
        "qadam uses the raw momentum",
        "bagua_jax/algorithms/qadam.py",
        "mu_hat = moments.unbiased(mu, b1, t)",
        "mu_hat = mu",
        f"{_ALGORITHMS}/test_trajectories.py -k qadam",
    ),
    "eps inside the root": Mutation(
        "the Adam family divides by sqrt(v + eps)",
        "bagua_jax/algorithms/moments.py",
        "m / (jnp.sqrt(v) + eps)",
        "m / jnp.sqrt(v + eps)",
        f"{_ALGORITHMS}/test_equations.py -k zero_one_adam",
    ),
    "one local step too many": Mutation(
        "local_sgd averages a step late",
        "bagua_jax/algorithms/weights/_averages.py",
        "((step + 1) % local_steps == 0)",
        "(step % local_steps == 0)",
        f"{_ALGORITHMS}/test_equations.py -k local_sgd",
    ),
    "a mean arrives late": Mutation(
        "async_model_average applies it a step late",
        "bagua_jax/algorithms/async_model_average.py",
        "arrives = (step - staleness + 1) % local_steps == 0",
        "arrives = (step - staleness) % local_steps == 0",
        f"{_ALGORITHMS}/test_trajectories.py -k async_model_average",
    ),
    "momentum is not masked": Mutation(
        "dgc keeps the velocity of sent elements",
        "bagua_jax/algorithms/dgc.py",
        "velocity = shard.put(jnp.where(sent == 0, u, 0), velocity)",
        "velocity = shard.put(u, velocity)",
        f"{_ALGORITHMS}/test_equations.py -k dgc",
    ),
    "bases are not orthogonal": Mutation(
        "powersgd omits Gram-Schmidt",
        "bagua_jax/algorithms/powersgd.py",
        "return qr(left)[0]",
        "return left / jnp.linalg.norm(left)",
        f"{_ALGORITHMS}/test_equations.py -k powersgd",
    ),
    "trackers overshoot": Mutation(
        "diana moves its mean tracker without alpha",
        "bagua_jax/algorithms/diana.py",
        "h = optax.tree.add(h, times_alpha(mean, plan))",
        "h = u",
        f"{_ALGORITHMS}/test_equations.py -k diana",
    ),
    "mass is not divided out": Mutation(
        "stochastic_gradient_push returns z w",
        "bagua_jax/algorithms/stochastic_gradient_push.py",
        "z = jax.tree.map(lambda v: v / mass, pushed)",
        "z = pushed",
        f"{_ALGORITHMS}/test_equations.py -k push",
    ),
    "copies differ between workers": Mutation(
        "choco_sgd adds the exact difference to its copy",
        "bagua_jax/algorithms/choco_sgd.py",
        "split(public + message,",
        "split(x,",
        f"{_ALGORITHMS}/test_equations.py -k choco",
    ),
    "wrong mixing matrix": Mutation(
        "exact_diffusion uses W, not (I + W)/2",
        "bagua_jax/algorithms/exact_diffusion.py",
        "c + 0.5 * primitives.pull(phi, c / 0.5,",
        "c + primitives.pull(phi, c,",
        f"{_ALGORITHMS}/test_equations.py -k exact_diffusion",
    ),
    "correction with the wrong sign": Mutation(
        "d2 subtracts the last difference",
        "bagua_jax/algorithms/d2.py",
        "sent = stored(psi + c",
        "sent = stored(psi - c",
        f"{_ALGORITHMS}/test_equations.py -k d2",
    ),
    "trackers keep their last gradient": Mutation(
        "gradient_tracking does not subtract it",
        "bagua_jax/algorithms/gradient_tracking.py",
        "x, GradientTrackingState(count, correction,",
        "x, GradientTrackingState(count, mixed,",
        f"{_ALGORITHMS}/test_equations.py -k tracking",
    ),
    "a sum instead of Adasum": Mutation(
        "products are not halved",
        "bagua_jax/algorithms/adasum.py",
        "shares = [ab / (2 * jnp.where(x == 0, 1, x)) for x in (aa, bb)]",
        "shares = [ab / jnp.where(x == 0, 1, x) for x in (aa, bb)]",
        f"{_ALGORITHMS}/test_equations.py -k adasum",
    ),
    "gradients of another step": Mutation(
        "delayed_gradients are a step too recent",
        "bagua_jax/algorithms/delayed_gradients.py",
        "used = optax.tree.cast_like(due(pending[::-1]), updates)",
        "used = optax.tree.cast_like(due((*pending[:0:-1], latest)), updates)",
        f"{_ALGORITHMS}/test_equations.py -k delayed_gradients",
    ),
    "reversed graph": Mutation(
        "a directed ring receives from the next worker",
        "bagua_jax/topologies/ring.py",
        "(circulant(n, 0.5, [(1, 0.5)]),)",
        "(circulant(n, 0.5, [(-1, 0.5)]),)",
        "tests/topologies/test_topologies.py -k 'ring or directed'",
    ),
    "wrong weights of a ring": Mutation(
        "weights do not sum to 1",
        "bagua_jax/topologies/ring.py",
        "side = (1 - self_weight) / 2",
        "side = self_weight",
        "tests/topologies/test_topologies.py -k ring",
    ),
    # --- wire, time, theory
    "half an all-reduce": Mutation(
        "bytes of one of two phases are counted",
        "bagua_jax/wire/base.py",
        '"all-reduce": lambda S, n: 2 * S * (n - 1) / n,',
        '"all-reduce": lambda S, n: S * (n - 1) / n,',
        "tests/wire/test_count.py",
    ),
    "a ring with a hop too few": Mutation(
        "an all-reduce is predicted too fast",
        "bagua_jax/network/collectives.py",
        "hops = laps * (groups.shape[1] - 1)",
        "hops = laps * (groups.shape[1] - 1) - 1",
        "tests/network/test_network.py",
    ),
    "wrong theory": Mutation(
        "the prediction for SlowMo omits its outer learning rate",
        "bagua_jax/theory/modes.py",
        "return anchor - outer_learning_rate * unit * velocity, velocity",
        "return anchor - learning_rate * velocity, velocity",
        "tests/theory/test_closed_forms.py",
    ),
    "a floor inside a round": Mutation(
        "after a warm-up, the floor of a local method is not taken at an average",
        "bagua_jax/theory/_derived/model.py",
        "return aligned if not ends or ends[-1] == t else ends[-1]",
        "return aligned",
        "tests/theory/test_warm_up.py",
    ),
    "a mild vector for dithering": Mutation(
        "the worst vector of natural dithering in the maximum norm is wrong",
        "bagua_jax/compressors/natural.py",
        "(between, 3 / (4 * (1 + between)))",
        "(between, 3 / (4 * (1 - between)))",
        "tests/compressors/test_stated_constants.py",
    ),
    # --- files, configs, peers
    "a state of other shapes": Mutation(
        "from_arrays accepts wrong shapes",
        "bagua_jax/saving.py",
        "if want.get(path) != have.get(path):",
        "if path not in have:",
        "tests/core/test_saving.py",
    ),
    "checksums of nothing": Mutation(
        "the checksum of a document omits its contents",
        "bagua_jax/experiments/_store/integrity.py",
        "check = check_of(name, json.dumps([value, seal], allow_nan=False))",
        "check = check_of(name, json.dumps([seal], allow_nan=False))",
        "tests/experiments/test_integrity.py",
    ),
    "repeated keys": Mutation(
        "a repeated key of a config is accepted",
        "bagua_jax/experiments/_config/strict_yaml.py",
        "if key.value in seen:",
        "if False:",
        "tests/experiments/test_strict_yaml.py",
    ),
    "unknown arguments are dropped": Mutation(
        "a misspelled argument of a config is ignored",
        "bagua_jax/experiments/_setup/algorithm_arguments.py",
        "misspelled = [name for name in given if name not in known]",
        "misspelled = []",
        "tests/experiments/test_config.py",
    ),
    "a guard on every fall": Mutation(
        "the guard for restarts also acts on step decay",
        "bagua_jax/algorithms/rates.py",
        "(now > before) &",
        "(now != before) &",
        f"{_ALGORITHMS}/test_rates.py -k published",
    ),
    "swapped old names": Mutation(
        "two old names of SlowMo are swapped",
        "bagua_jax/_internal/old_versions/renamed_arguments.py",
        '"slow_momentum": "outer_momentum"',
        '"slow_momentum": "outer_learning_rate"',
        f"{_ALGORITHMS}/test_signatures.py",
    ),
    "peers of another model": Mutation(
        "a message with another fingerprint is accepted",
        "bagua_jax/asynchrony/_messages.py",
        "if fingerprint != layout.fingerprint and kind != Kind.FACTS:",
        "if False:",
        "tests/asynchrony/test_messages.py",
    ),
    "an import that points up": Mutation(
        "a task imports from the reports",
        "bagua_jax/experiments/tasks/base.py",
        "from bagua_jax.experiments.tasks.data import Data\n",
        "from bagua_jax.experiments._reports import terminal\n"
        "from bagua_jax.experiments.tasks.data import Data\n",
        "tests/test_imports.py -k drawing",
    ),
    # --- the two doors
    "a sum in groups is taken for a whole one": Mutation(
        "exchange= ignores axis_index_groups",
        "bagua_jax/training/_exchange/sums.py",
        'is_psum(eqn) and eqn.params.get("axis_index_groups") is None',
        "is_psum(eqn)",
        "tests/training/exchange/test_numbers.py",
    ),
    "memory in the units of the loss scale": Mutation(
        "exchange= ignores loss_scale",
        "bagua_jax/training/_exchange/transforms.py",
        "scale = None if loss_scale is None or not plan.names else",
        "scale = None if True else",
        "tests/training/exchange/test_numbers.py -k scale",
    ),
    "a layer gets the weights of the one before": Mutation(
        "a rotated scan fetches for the current iteration",
        "bagua_jax/training/_exchange/pipeline/rotation.py",
        "fetch(state, k + 1)",
        "fetch(state, k)",
        "tests/training/exchange/test_pipeline.py -k numbers",
    ),
    "master weights undo the exchange": Mutation(
        "no leaf is recognized as a copy of a parameter",
        "bagua_jax/training/_local/analysis/ties.py",
        "return not renamed and difference",
        "return False and difference",
        "tests/training/local/test_ties.py -k master",
    ),
    "one plan for all steps": Mutation(
        "the background reuses a plan whatever the counters are",
        "bagua_jax/training/_local/background/runner.py",
        "if plan.graph.fits(now):",
        "if True:",
        "tests/training/local/test_background.py -k whole_trainer",
    ),
    # --- the runner
    "model state without weights": Mutation(
        "the server averages batch statistics equally",
        "bagua_jax/experiments/_step/federated/round.py",
        "average(rows, facts.weight, aggregator)",
        "average(rows, None, aggregator)",
        "tests/experiments/test_runner_oracle.py -k 'default and FedAdam'",
    ),
    "controls without weights": Mutation(
        "SCAFFOLD's mean control ignores the clients' sizes",
        "bagua_jax/experiments/_step/federated/store.py",
        "mean += self._shares[client] * change",
        "mean += change / len(self._shares)",
        "tests/experiments/test_runner_oracle.py -k 'default and SCAFFOLD'",
    ),
    "no client misses a round": Mutation(
        "the downlink leaves out the messages that a client missed",
        "bagua_jax/experiments/_costs/server.py",
        "cohorts.catching_up(roles.run, sent, sum(whole.values()))",
        "sent",
        "tests/experiments/test_runner_oracle.py -k 'default and FedAvgM'",
    ),
    "one dropout mask for all": Mutation(
        "all clients get the task's key of client 0",
        "bagua_jax/experiments/_step/federated/round.py",
        "client = inputs.facts.id",
        "client = 0",
        "tests/experiments/test_runner_oracle.py -k 'default and FedAdam'",
    ),
    "a summed training loss": Mutation(
        "a client reports the sum of its losses",
        "bagua_jax/experiments/_step/federated/epochs.py",
        "return sums / np.where(is_sum, 1, counts)",
        "return sums",
        "tests/experiments/test_runner_oracle.py -k 'default and FedAdam'",
    ),
    "a client twice in a cohort": Mutation(
        "cohorts of large populations are drawn with replacement",
        "bagua_jax/experiments/_setup/data/cohorts.py",
        "replace=False",
        "replace=True",
        "tests/experiments/test_federated.py -k twice",
    ),
    "epochs without local epochs": Mutation(
        "a round counts as one pass of its clients",
        "bagua_jax/experiments/_setup/data/feed.py",
        "float(self.run.local_epochs * used /",
        "float(used /",
        "tests/experiments/test_runner_oracle.py -k 'default and FedAdam'",
    ),
    "controls in the old unit": Mutation(
        "SCAFFOLD's controls of 0.6 are not converted",
        "bagua_jax/_internal/old_versions/runs/checkpoints.py",
        "1 / rate if rate else 0.0",
        "1.0",
        "tests/compatibility/test_sampled_runs.py -k 'scaffold_cosine and inside'",
    ),
    "a copy gets no schedule": Mutation(
        "only the built-in scaffold gets the optimizer's schedule",
        "bagua_jax/experiments/_setup/building.py",
        'if "schedule" in supplied:',
        'if algorithm.name == "scaffold":',
        "tests/experiments/test_copies.py -k 'sampled_like and scaffold' --all",
    ),
    "gathers without weights": Mutation(
        "accelerators ignore the weights of a gathered mean",
        "bagua_jax/compressors/_form.py",
        "if not is_one(weights):",
        "if False:",
        "tests/primitives/test_gpu_programs.py -k accelerators_weight",
    ),
    "unclipped second gradients": Mutation(
        "local epochs clip only the first gradient",
        "bagua_jax/experiments/_step/federated/round.py",
        "lambda x: self._chain.prepare(",
        "lambda x: (",
        "tests/experiments/test_own_methods.py -k are_clipped",
    ),
    "a resumed round is the first": Mutation(
        "resume_from restarts the number of the round",
        "bagua_jax/experiments/_step/federated/epochs.py",
        "np.int32(self._source.counter + step)",
        "np.int32(step)",
        "tests/experiments/test_own_methods.py -k resumes_its",
    ),
    "a buffer under two names": Mutation(
        "a hint lets XLA overwrite a vector that it still reads",
        "bagua_jax/_internal/workarounds/fusion.py",
        "lax.select(yes, x, jnp.zeros_like(x))",
        "x",
        "tests/primitives/test_compositions.py -k equal_numpy --all",
    ),
    # --- lines that were drawn at random, two in each of six parts
    "transposed noise": Mutation(
        "noise in proportion to the gradient enters transposed",
        "bagua_jax/theory/moments.py",
        "self.modes.answer[:, :, None] * self.modes.argument[:, None]",
        "self.modes.argument[:, :, None] * self.modes.answer[:, None]",
        "tests/theory/test_moments.py -k the_rate_with_a_shared_mask_is_that_of_the",
    ),
    "certificate without errors": Mutation(
        "a proof ignores the errors of its matrices",
        "bagua_jax/theory/_proofs/certificate.py",
        "(matrix - worst) / scale",
        "matrix / scale",
        "tests/theory/test_worst_case.py -k a_certificate_must_hold_for_all_matrices",
    ),
    "island without schedules": Mutation(
        "an island checks a schedule as if it were a number",
        "bagua_jax/asynchrony/islands.py",
        "if not (value is None or callable(value)):",
        "if value is not None:",
        "tests/asynchrony/test_islands.py -k the_outer_learning_rate_may_be_a",
    ),
    "waiting after a failure": Mutation(
        "a step waits for a correction although the exchange has failed",
        "bagua_jax/asynchrony/replica.py",
        "self._sent is None or self._failure is not None:",
        "self._sent is None:",
        "tests/asynchrony/test_replica.py -k a_step_does_not_wait_for_the_correction",
    ),
    "same world number": Mutation(
        "a new world keeps the number of the last one",
        "bagua_jax/elastic/_membership.py",
        "ready), last.number + 1",
        "ready), last.number",
        "tests/elastic/test_membership.py -k all_workers_finish_if_nothing_fails",
    ),
    "early heartbeat timeout": Mutation(
        "JAX gives up on a silent worker before the supervisor does",
        "bagua_jax/elastic/_supervisor.py",
        "3 * self.membership.limits.silence",
        "self.membership.limits.silence / 3",
        "tests/elastic/test_errors.py -k the_supervisor_notices_silence_before_jax",
    ),
    "shard without origin": Mutation(
        "a piece of a shard is addressed like one of the whole array",
        "bagua_jax/processes/shard_files.py",
        "slice(low - at, high - at)",
        "slice(low, high)",
        "tests/processes/test_shared_files.py -k two_hosts_save_and_restore_and_each",
    ),
    "late roll call": Mutation(
        "process 0 sleeps through its warning about missing processes",
        "bagua_jax/processes/roll_call.py",
        "max(min(next_warning, seconds) - waited, 0)",
        "max(seconds - waited, 0)",
        "tests/processes/test_joining.py -k an_early_warning_names_the_awaited",
    ),
    "all bytes inside": Mutation(
        "bytes between nodes also count as bytes inside a node",
        "bagua_jax/planning/plans.py",
        "self.wire.bytes_per_worker - self.bytes_between",
        "self.wire.bytes_per_worker",
        "tests/planning/test_planning.py -k a_plan_divides_its_bytes_between_the_two",
    ),
    "bits as bytes": Mutation(
        "a step is scheduled for a link that is eight times too fast",
        "bagua_jax/planning/_audit.py",
        "there = constants._replace(nic_speed_gbps=gbit / 8)",
        "there = constants._replace(nic_speed_gbps=gbit)",
        "tests/planning/test_audit_times.py -k the_fast_link_that_checks_a_gain_has",
    ),
    "one copy too many": Mutation(
        "the first copy of an undivided array counts as repeated",
        "bagua_jax/training/_local/state/by_node.py",
        "(m - 1) * whole <=",
        "m * whole <=",
        "tests/training/local/test_background_nodes.py -k a_node_has_the_numbers_that",
    ),
    "module as an edit": Mutation(
        "replace calls a module as if it were a function of the state",
        "bagua_jax/training/_local/step.py",
        "if not callable(change) or objects.has_objects(change):",
        "if not callable(change):",
        "tests/training/local/test_frameworks.py -k replace_refuses_a_module_although",
    ),
}


def fault(mutation: Mutation) -> str | None:
    """Return why a mutation does not match the source, or ``None`` if it does."""
    text = (ROOT / mutation.file).read_text(encoding="utf-8")
    if (times := text.count(mutation.old)) != 1:
        return f"{mutation.file} has {times} times {mutation.old!r}, not once"
    return None


def copy_tree(to: Path) -> None:
    """Copy the files that git tracks or does not ignore; symlinks stay symlinks."""
    listed = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        check=True,
        text=True,
    )
    for name in filter(None, listed.stdout.split("\0")):
        if (ROOT / name).is_symlink() or (ROOT / name).is_file():
            (to / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, to / name, follow_symlinks=False)


def run(mutation: Mutation) -> dict[str, Any]:
    """Apply a mutation to a copy, run its tests there, and return the result."""
    start = time.perf_counter()
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder)
        copy_tree(copy)
        path = copy / mutation.file
        text = path.read_text(encoding="utf-8")
        path.write_text(text.replace(mutation.old, mutation.new), encoding="utf-8")
        line = text[: text.index(mutation.old)].count("\n") + 1
        words = f"{sys.executable} -m pytest -x -q -p no:cacheprovider".split()
        environment = os.environ | {"PYTHONPATH": str(copy)}
        noticed = problem = ""
        try:
            ran = subprocess.run(
                [*words, *shlex.split(mutation.tests)],
                cwd=copy,
                env=environment,
                capture_output=True,
                text=True,
                timeout=PATIENCE_S,
            )
        except subprocess.TimeoutExpired:
            problem = f"took longer than {PATIENCE_S} s"
        else:
            failed = re.search(
                r"^FAILED ([^\s\[]+(?:\[.*?\])?)(?: - |$)", ran.stdout, re.M
            )
            if ran.returncode == 1 and failed:
                noticed = failed[1]
                listing = [*words, "--collect-only", noticed]
                if subprocess.run(listing, cwd=ROOT, capture_output=True).returncode:
                    noticed = noticed.partition("[")[0]  # the mutation renamed the case
            elif ran.returncode:  # an import failed, or no test was selected
                problem = "\n".join(ran.stdout.splitlines()[-5:]) or ran.stderr[-500:]
    return {
        "day": datetime.date.today().isoformat(),
        "mistake": mutation.mistake,
        "where": f"{mutation.file}:{line}",
        "tests": mutation.tests,
        "noticed_by": noticed,
        "problem": problem,
        "seconds": round(time.perf_counter() - start, 1),
    }


def table(results: dict[str, Any]) -> Table:
    """Return a table with one row per mutation."""
    shown = Table("mutation", "where", "noticed by", "s")
    for name, row in results.items():
        noticed = row["noticed_by"].rpartition("/")[2] or row["problem"] or "nobody"
        style = "" if row["noticed_by"] else "red"
        shown.add_row(name, row["where"], noticed, f"{row['seconds']:.0f}", style=style)
    return shown


def main() -> int:
    """Run mutations, print the table, and write the results."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.mutations", description=__doc__
    )
    parser.add_argument("names", nargs="*", help="mutations to run; default: all")
    chosen = parser.parse_args().names or list(MUTATIONS)
    if strange := set(chosen) - set(MUTATIONS):
        parser.error(f"no mutation is called {', '.join(sorted(strange))}")
    faults = {name: why for name in chosen if (why := fault(MUTATIONS[name]))}
    if faults:
        for name, why in faults.items():
            print(f"{name}: {why}", file=sys.stderr)
        return 2
    known = json.loads(RESULTS.read_text("utf-8")) if RESULTS.exists() else {}
    results = known.get("mutations", {})
    for number, name in enumerate(chosen, 1):
        results[name] = run(MUTATIONS[name])
        by = results[name]["noticed_by"] or results[name]["problem"] or "NOBODY"
        print(f"{number}/{len(chosen)} {name}: {by}", flush=True)
        ordered = {n: results[n] for n in MUTATIONS if n in results}
        known = {"machine": machine.describe(), "mutations": ordered}
        RESULTS.write_text(json.dumps(known, indent=1) + "\n", "utf-8")
    Console().print(table(known["mutations"]))
    return 0 if all(results[name]["noticed_by"] for name in chosen) else 1


if __name__ == "__main__":
    sys.exit(main())
