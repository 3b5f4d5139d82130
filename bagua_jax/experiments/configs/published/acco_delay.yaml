# Paper: Nabli et al., ACCO: Accumulate while You Communicate, 2024 (arXiv 2406.02613).
# Claim: Gradients that are one step old diverge at step sizes at which synchronous SGD converges; ACCO overlaps its communication and converges.
# Expected: at step size 1.8 the distance to the optimum is 1e-7 for the all-reduce and for ACCO. Delayed gradients diverge at this step size, and converge at 0.5.
# Cost: 10 s of CPU time on an AMD EPYC.
# Command: bagua-jax run published/acco_delay
experiment: acco_delay
task: quadratic
workers: 8
where: simulate
sharding: label
steps: 400
batch_size: 64
seed: 0
eval_every: 20
checkpoint_every: 400
optimizer: {name: sgd, learning_rate: 1.8}
algorithms:
  - gradient_allreduce
  - {name: delayed_gradients, label: delayed, staleness: 1, may_diverge: true}
  - {name: delayed_gradients, label: delayed-slow, staleness: 1, optimizer: {name: sgd, learning_rate: 0.5}}
  - {name: acco, learning_rate: 1.8, inner_optimizer: {name: sgd, learning_rate: 1.8}}
claims:
  - delayed.diverged
  - max(acco.eval/distance_to_optimum, gradient_allreduce.eval/distance_to_optimum) < 1e-5
  - delayed-slow.eval/distance_to_optimum < 1e-5
  - acco.wire/bytes_per_worker == delayed.wire/bytes_per_worker
