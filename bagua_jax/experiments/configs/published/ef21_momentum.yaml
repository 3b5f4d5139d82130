# Paper: Fatkhullin et al., Momentum Provably Improves Error Feedback!, 2023 (arXiv 2305.15155).
# Claim: EF21 fails with batches of one sample; momentum before the compressor solves this.
# Expected: the distance to the optimum is 0.98 for EF21, 0.055 for EF21 with momentum, and 0.060 for the all-reduce. Both EF21 runs send a quarter of the all-reduce's bytes.
# Cost: 11 s of CPU time on an AMD EPYC.
# Command: bagua-jax run published/ef21_momentum
experiment: ef21_momentum
task: logistic
workers: 8
where: simulate
sharding: label
steps: 2000
batch_size: 1
seed: 0
eval_every: 100
checkpoint_every: 1000
optimizer: {name: sgd, learning_rate: 0.02}
algorithms:
  - gradient_allreduce
  # Send one element in twenty.
  - {name: ef21, compressor: topk(0.05)}
  - {name: ef21_sgdm, compressor: topk(0.05)}
claims:
  - ef21.eval/distance_to_optimum > 5 * gradient_allreduce.eval/distance_to_optimum
  - ef21_sgdm.eval/distance_to_optimum < 1.5 * gradient_allreduce.eval/distance_to_optimum
  - ef21_sgdm.wire/bytes_per_worker == ef21.wire/bytes_per_worker
