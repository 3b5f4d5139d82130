# Paper: Mishchenko et al., Distributed Learning with Compressed Gradient Differences, 2019 (arXiv 1901.09269); Richtarik et al., EF21, 2021 (arXiv 2106.05203).
# Claim: If workers have different data, compressed gradients do not converge to the optimum, even with error feedback; compressed differences do.
# Expected: the distance to the optimum is 0.4 for random-k with k = 2, and 0.13 for top-1 with error feedback. It is below 1e-6 for DIANA and EF21 with the same two compressors.
# Cost: 34 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run published/diana_ef21
experiment: diana_ef21
task: logistic
workers: 8
where: simulate
sharding: label
steps: 1000
batch_size: 64
seed: 0
eval_every: 50
checkpoint_every: 500
optimizer: {name: sgd, learning_rate: 0.5}
algorithms:
  - gradient_allreduce
  - {name: compressed_mean, label: random-2, compressor: "randk(0.1, mask=private)", plan: all_gather}
  - {name: diana, label: diana-random-2, compressor: "randk(0.1, mask=private)"}
  - {name: compressed_mean, label: top1, compressor: topk(0.05), plan: all_gather, error_feedback: none, unsafe: true}
  - {name: compressed_mean, label: top1-feedback, compressor: topk(0.05), plan: all_gather}
  - {name: compressed_mean, label: top1-feedback-half-step, compressor: topk(0.05), plan: all_gather, optimizer: {name: sgd, learning_rate: 0.25}}
  - {name: ef21, label: ef21-top1, compressor: topk(0.05)}
claims:
  - gradient_allreduce.eval/distance_to_optimum < 1e-5
  - diana-random-2.eval/distance_to_optimum < 1e-4 * random-2.eval/distance_to_optimum
  - ef21-top1.eval/distance_to_optimum < 1e-4 * top1-feedback.eval/distance_to_optimum
  - top1-feedback.eval/distance_to_optimum < 0.5 * top1.eval/distance_to_optimum
  # The error that remains with error feedback shrinks with the step size.
  - top1-feedback-half-step.eval/distance_to_optimum < 0.9 * top1-feedback.eval/distance_to_optimum
  - diana-random-2.wire/bytes_per_worker == random-2.wire/bytes_per_worker
  - ef21-top1.wire/bytes_per_worker == top1-feedback.wire/bytes_per_worker
