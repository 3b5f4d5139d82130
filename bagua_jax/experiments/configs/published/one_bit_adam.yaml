# Paper: Tang et al., 1-bit Adam: Communication Efficient Large-Scale Training with Adam's Convergence Speed, 2021 (arXiv 2102.02888).
# Claim: Signs of the momentum with a frozen variance nearly match Adam; Adam on signs of gradients does not, with or without error feedback.
# Expected: test loss 0.11 for one_bit_adam and 0.10 for adam; 0.15 to 0.21 for Adam on signs.
# Cost: 38 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run published/one_bit_adam
experiment: one_bit_adam
task: digits
workers: 8
where: simulate
sharding: iid
steps: 300
batch_size: 16
seed: 0
eval_every: 30
checkpoint_every: 150
optimizer: {name: adam, learning_rate: 0.003}
algorithms:
  - {name: gradient_allreduce, label: adam}
  - {name: one_bit_adam, learning_rate: 0.003, warmup_steps: 60}
  - {name: compressed_mean, label: adam-on-signs, compressor: sign(l1), error_feedback: none, unsafe: true}
  - {name: compressed_mean, label: adam-on-signs-feedback, compressor: sign(l1), error_feedback: both}
claims:
  - one_bit_adam.eval/loss < 1.15 * adam.eval/loss
  - adam-on-signs.eval/loss > 1.25 * adam.eval/loss
  - adam-on-signs-feedback.eval/loss > 1.25 * adam.eval/loss
  - one_bit_adam.wire/bytes_per_worker < 0.04 * adam.wire/bytes_per_worker
