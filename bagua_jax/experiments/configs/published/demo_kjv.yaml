# Paper: Peng et al., DeMo: Decoupled Momentum Optimization, 2024 (arXiv 2411.19870).
# Claim: Training a transformer with only the largest cosine coefficients of the momentum is almost as good as AdamW; more coefficients give a lower loss.
# Expected: the test loss is 2.29 for AdamW. With 128, 32 and 2 of 4096 coefficients it is 2.30, 2.35 and 2.49, and these runs send 19%, 5% and 0.3% of AdamW's bytes.
# Cost: 140 s of CPU time on an AMD EPYC, a third of it compilation.
# Command: bagua-jax run published/demo_kjv
experiment: demo_kjv
task: kjv
workers: 8
where: simulate
sharding: iid
steps: 120
batch_size: 4
seed: 0
eval_every: 60
checkpoint_every: 60
optimizer: {name: adamw, learning_rate: 0.005}
algorithms:
  - {name: gradient_allreduce, label: adamw}
  # Number of coefficients to send, out of 4096 in a block of 64 x 64.
  - {name: demo, label: demo-2, learning_rate: 0.004, topk: 2}
  - {name: demo, label: demo-32, learning_rate: 0.004, topk: 32}
  - {name: demo, label: demo-128, learning_rate: 0.004, topk: 128}
claims:
  - demo-128.eval/loss < 1.05 * adamw.eval/loss
  - demo-32.eval/loss < 1.1 * adamw.eval/loss
  - demo-128.eval/loss < demo-32.eval/loss < demo-2.eval/loss
  - demo-128.wire/bytes_per_worker < 0.2 * adamw.wire/bytes_per_worker
  - demo-32.wire/bytes_per_worker < 0.05 * adamw.wire/bytes_per_worker
  - demo-2.wire/bytes_per_worker < 0.004 * adamw.wire/bytes_per_worker
