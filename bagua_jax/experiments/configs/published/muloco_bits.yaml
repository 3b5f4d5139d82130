# Paper: Thérien et al., MuLoCo: Muon is a Practical Inner Optimizer for DiLoCo, 2025 (arXiv 2505.23725).
# Claim: With Muon as inner optimizer, outer gradients with two bits per parameter and decayed errors cost almost no accuracy.
# Expected: the test loss is 2.38 without compression, 2.37 with two bits, and 2.40 with AdamW as inner optimizer. The two-bit run uses an all-gather instead of an all-reduce, and sends 38% of the uncompressed run's bytes.
# Cost: 107 s of CPU time on an AMD EPYC.
# Command: bagua-jax run published/muloco_bits
experiment: muloco_bits
task: kjv
workers: 8
where: simulate
sharding: iid
steps: 120
batch_size: 4
seed: 0
eval_every: 30
checkpoint_every: 60
optimizer: {name: muon, learning_rate: 0.01}
algorithms:
  - {name: diloco, label: exact, local_steps: 15, outer_learning_rate: 0.8}
  - {name: diloco, label: two-bits, local_steps: 15, outer_learning_rate: 0.64, compressor: "blockwise(2, 64, keep_zero=False)", plan: all_gather, memory: {decay: 0.9}}
  - {name: diloco, label: adamw-inside, local_steps: 15, optimizer: {name: adamw, learning_rate: 0.005}}
claims:
  - two-bits.eval/loss < exact.eval/loss + 0.03
  - exact.eval/loss < adamw-inside.eval/loss + 0.03
  - two-bits.wire/bytes_per_worker < 0.4 * exact.wire/bytes_per_worker
