# Paper: Rouhani et al., Microscaling Data Formats for Deep Learning, 2023 (arXiv 2310.10537).
# Claim: 8-bit floating point needs a scale; without one, training stalls when gradients are small.
# Expected: the distance to the optimum is 0.065 for the plain cast, 8e-4 with one scale for the whole vector, and 1.6e-3 with one scale for every 32 elements.
# Cost: 14 s of CPU time on an AMD EPYC.
# Command: bagua-jax run published/fp8_scale
experiment: fp8_scale
task: logistic
workers: 8
where: simulate
sharding: label
steps: 500
batch_size: 64
seed: 0
eval_every: 20
checkpoint_every: 250
optimizer: {name: sgd, learning_rate: 1}
algorithms:
  # The first entry shows the mistake, which the library refuses without unsafe.
  - {name: compressed_mean, label: cast, compressor: cast(float8_e4m3fn), unsafe: true}
  - {name: compressed_mean, label: scaled, compressor: fp8}
  - {name: compressed_mean, label: block-scaled, compressor: mxfp8}
claims:
  - scaled.eval/distance_to_optimum < 0.1 * cast.eval/distance_to_optimum
  - block-scaled.eval/distance_to_optimum < 0.1 * cast.eval/distance_to_optimum
