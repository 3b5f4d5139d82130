# Paper: Yin et al., Byzantine-Robust Distributed Learning, 2018 (arXiv 1803.01498); Karimireddy et al., Learning from History, 2021 (arXiv 2012.10333).
# Claim: Two of eight workers that send wrong gradients make the mean diverge; a median, a clipped mean, and a trimmed mean that trims enough converge.
# Expected: with the robust aggregators the distance to the optimum falls from 5.6 to 0.3. The plain mean diverges, and so does a trimmed mean that drops only one value at each end.
# Cost: 11 s of CPU time on an AMD EPYC.
# Command: bagua-jax run published/hostile_workers
experiment: hostile_workers
task: hostile_workers
workers: 8
where: simulate
sharding: label
steps: 300
batch_size: 64
seed: 0
eval_every: 20
checkpoint_every: 300
optimizer: {name: sgd, learning_rate: 0.1}
algorithms:
  - {name: gradient_allreduce, label: mean, may_diverge: true}
  - {name: compressed_mean, label: median, compressor: identity, aggregator: median}
  - {name: compressed_mean, label: trimmed-two, compressor: identity, aggregator: trimmed_mean(0.25)}
  - {name: compressed_mean, label: trimmed-one, compressor: identity, aggregator: trimmed_mean(0.125), may_diverge: true}
  - {name: compressed_mean, label: clipped, compressor: identity, aggregator: centered_clip(1.0)}
claims:
  - mean.diverged
  - trimmed-one.diverged
  - max(median.eval/distance_to_optimum, trimmed-two.eval/distance_to_optimum) < 0.1 * median.eval/distance_to_optimum@0
  - clipped.eval/distance_to_optimum < 0.1 * clipped.eval/distance_to_optimum@0
  # A median sends four times the bytes of the all-reduce, because every worker gets every message.
  - median.wire/bytes_per_worker == 4 * mean.wire/bytes_per_worker
