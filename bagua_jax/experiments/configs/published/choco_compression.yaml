# Paper: Koloskova et al., Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication, 2019 (arXiv 1902.00340).
# Claim: CHOCO-SGD converges with compression at which DCD diverges; gossip of compressed models never converges.
# Expected: the distance to the optimum is 0.02 without compression, and 0.05 and 0.08 for the two CHOCO runs, which send a tenth of the bytes. DCD diverges if it keeps a tenth of the elements. Naive gossip stays at the initial distance of 1.1.
# Cost: 42 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run published/choco_compression
experiment: choco_compression
task: logistic
workers: 8
where: simulate
sharding: label
steps: 1000
batch_size: 64
seed: 0
eval_every: 50
checkpoint_every: 500
optimizer: {name: sgd, learning_rate: 0.1}
algorithms:
  - {name: decentralized, label: exact, combine: after}
  - {name: low_precision_decentralized, label: dcd-half, compressor: "randk(0.5, mask=private)"}
  # The next entry shows a divergence, so the library warns of its compressor.
  - {name: low_precision_decentralized, label: dcd-tenth, compressor: "randk(0.1, mask=private)", may_diverge: true}
  - {name: quantized_gossip, label: naive-half, compressor: "randk(0.5, mask=private)", may_diverge: true}
  - {name: quantized_gossip, label: naive-sign, compressor: sign(l1), may_diverge: true}
  - {name: choco_sgd, label: choco-tenth, compressor: topk(0.1), consensus_step_size: 0.3}
  - {name: choco_sgd, label: choco-sign, compressor: sign(l1), consensus_step_size: 0.5}
claims:
  - dcd-half.eval/distance_to_optimum < 2 * exact.eval/distance_to_optimum
  - dcd-tenth.diverged
  # Naive gossip ends almost as far from the optimum as it was at step 0.
  - min(naive-half.eval/distance_to_optimum, naive-sign.eval/distance_to_optimum) > 0.8 * exact.eval/distance_to_optimum@0
  - max(choco-tenth.eval/distance_to_optimum, choco-sign.eval/distance_to_optimum) < 0.1 * exact.eval/distance_to_optimum@0
  - choco-tenth.wire/bytes_per_worker < 0.15 * exact.wire/bytes_per_worker
