# Paper: Stich, Local SGD Converges Fast and Communicates Little, 2019 (arXiv 1805.09767); Lin et al., Don't Use Large Mini-Batches, Use Local SGD, 2020 (arXiv 1808.07217).
# Claim: If workers have different data, H local steps of size g cause an error proportional to g (H - 1).
# Expected: the distance to the optimum is 0.007, 0.021, 0.048 and 0.098 for H = 2, 4, 8 and 16, and 3e-5 for H = 1.
# Cost: 21 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run published/local_sgd_bias
experiment: local_sgd_bias
task: logistic
workers: 8
where: simulate
sharding: label
steps: 1600
batch_size: 64
seed: 0
eval_every: 80
checkpoint_every: 800
optimizer: {name: sgd, learning_rate: 0.1}
algorithms:
  - {name: local_sgd, label: h1, local_steps: 1}
  - {name: local_sgd, label: h2, local_steps: 2}
  - {name: local_sgd, label: h4, local_steps: 4}
  - {name: local_sgd, label: h8, local_steps: 8}
  - {name: local_sgd, label: h16, local_steps: 16}
  - {name: local_sgd, label: h4-double-step, local_steps: 4, optimizer: {name: sgd, learning_rate: 0.2}}
claims:
  - h1.eval/distance_to_optimum < 0.02 * h2.eval/distance_to_optimum
  # The error is proportional to H - 1 = 1, 3, 7, 15, to first order in the step size.
  - abs(h4.eval/distance_to_optimum / h2.eval/distance_to_optimum - 3) < 0.1 * 3
  - abs(h8.eval/distance_to_optimum / h2.eval/distance_to_optimum - 7) < 0.1 * 7
  - abs(h16.eval/distance_to_optimum / h2.eval/distance_to_optimum - 15) < 0.15 * 15
  - abs(h4-double-step.eval/distance_to_optimum / h4.eval/distance_to_optimum - 2) < 0.1 * 2
  - abs(h16.wire/bytes_per_worker * 16 / h1.wire/bytes_per_worker - 1) < 1e-9
