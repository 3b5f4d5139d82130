# Paper: Tang et al., D2: Decentralized Training over Decentralized Data, 2018 (arXiv 1803.07068); Yuan et al., Exact Diffusion, 2017 (arXiv 1702.05122).
# Claim: If workers have different data, D-PSGD has an error proportional to the step size; D2 and exact diffusion converge like the exact mean.
# Expected: the distance to the optimum is 0.06 for D-PSGD, and half as much at half the step size. It is 2e-6 for D2, exact diffusion and the exact mean.
# Cost: 15 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run published/d2_heterogeneity
experiment: d2_heterogeneity
task: logistic
workers: 8
where: simulate
sharding: label
steps: 500
batch_size: 64
seed: 0
eval_every: 25
checkpoint_every: 250
optimizer: {name: sgd, learning_rate: 0.4}
algorithms:
  - gradient_allreduce
  - {name: decentralized, label: d-psgd, combine: after}
  - {name: decentralized, label: d-psgd-half-step, combine: after, optimizer: {name: sgd, learning_rate: 0.2}}
  - {name: d2, topology: ring(self_weight=0.5)}
  - exact_diffusion
claims:
  - gradient_allreduce.eval/distance_to_optimum < 1e-3 * d-psgd.eval/distance_to_optimum
  - d2.eval/distance_to_optimum < 0.01 * d-psgd.eval/distance_to_optimum
  - exact_diffusion.eval/distance_to_optimum < 0.01 * d-psgd.eval/distance_to_optimum
  - 1.5 < d-psgd.eval/distance_to_optimum / d-psgd-half-step.eval/distance_to_optimum < 2.5
  - max(d2.consensus/distance_sq, exact_diffusion.consensus/distance_sq) < 1e-6 * d-psgd.consensus/distance_sq
  - d2.wire/bytes_per_worker == d-psgd.wire/bytes_per_worker
