# Paper: Sarfi et al., Communication Efficient LLM Pre-training with SparseLoCo, 2025 (arXiv 2508.15706), which decays errors by 0.95.
# Claim: Decaying the residual of error feedback helps at large step sizes; at small ones it causes a bias.
# Expected: at step size 0.3 the distance to the optimum is 1.0 with decay and 2.1 without. At step size 0.03 it is 0.56 with decay and 0.27 without.
# Cost: 12 s of CPU time on an AMD EPYC.
# Command: bagua-jax run published/fading_errors
experiment: fading_errors
task: quadratic
workers: 8
where: simulate
sharding: label
steps: 2000
batch_size: 1
seed: 0
eval_every: 100
checkpoint_every: 1000
optimizer: {name: sgd, learning_rate: 0.3}
algorithms:
  # Send one element in 32.
  - {name: compressed_mean, label: whole, compressor: topk(0.03125), plan: all_gather}
  - {name: compressed_mean, label: fading, compressor: topk(0.03125), plan: all_gather, memory: {decay: 0.95}}
  - {name: compressed_mean, label: whole-slow, compressor: topk(0.03125), plan: all_gather, optimizer: {name: sgd, learning_rate: 0.03}}
  - {name: compressed_mean, label: fading-slow, compressor: topk(0.03125), plan: all_gather, memory: {decay: 0.95}, optimizer: {name: sgd, learning_rate: 0.03}}
claims:
  - fading.eval/distance_to_optimum < 0.75 * whole.eval/distance_to_optimum
  - fading-slow.eval/distance_to_optimum > 1.3 * whole-slow.eval/distance_to_optimum
