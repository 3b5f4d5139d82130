# Paper: Beznosikov et al., On Biased Compression for Distributed Learning, 2020; Richtarik et al., EF21, 2021 (arXiv 2106.05203).
# Claim: Top-1 without correction diverges on three convex quadratics by a known factor per step; with error feedback or EF21 it converges.
# Expected: with plain top-1, each step multiplies the distance to the optimum by exactly 1 + 11/6 * step size. With error feedback, EF21 or exact gradients the distance falls to 1e-5.
# Cost: 12 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run published/top1_divergence
experiment: top1_divergence
task: top1_counterexample
workers: 3
where: simulate
sharding: label
steps: 500
batch_size: 1
seed: 0
eval_every: 50
checkpoint_every: 250
optimizer: {name: sgd, learning_rate: 0.02}
algorithms:
  - gradient_allreduce
  - {name: compressed_mean, label: top1, compressor: topk(0.3), plan: all_gather, error_feedback: none, unsafe: true, may_diverge: true}
  - {name: compressed_mean, label: top1-feedback, compressor: topk(0.3), plan: all_gather}
  - {name: ef21, compressor: topk(0.3)}
claims:
  - top1.diverged
  - abs(log(top1.eval/distance_to_optimum@150 / top1.eval/distance_to_optimum@0) / 150 - log(1 + 11 / 6 * 0.02)) < 1e-5
  - max(top1-feedback.eval/distance_to_optimum, ef21.eval/distance_to_optimum) < 1e-3
  - gradient_allreduce.eval/distance_to_optimum < 1e-3
