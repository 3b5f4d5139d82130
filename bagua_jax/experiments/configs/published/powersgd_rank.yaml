# Paper: Vogels et al., PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization, 2019 (arXiv 1905.13727).
# Claim: Low-rank gradients with error feedback reach the accuracy of exact gradients with a fraction of the bytes.
# Expected: test accuracy 93%, 95% and 96% at ranks 1, 2 and 4, and 96% for exact gradients. The three ranks send 2%, 4% and 8% of the bytes of exact gradients.
# Cost: 73 s of CPU time on an AMD EPYC.
# Command: bagua-jax run published/powersgd_rank
experiment: powersgd_rank
task: mnist5k
workers: 8
where: simulate
sharding: iid
steps: 200
batch_size: 16
seed: 0
eval_every: 25
checkpoint_every: 100
optimizer: {name: sgd, learning_rate: 0.05, momentum: 0.9}
algorithms:
  - gradient_allreduce
  - {name: powersgd, label: rank-1, rank: 1}
  - {name: powersgd, label: rank-2, rank: 2}
  - {name: powersgd, label: rank-4, rank: 4}
claims:
  - rank-1.eval/accuracy > gradient_allreduce.eval/accuracy - 0.05
  - rank-2.eval/accuracy > gradient_allreduce.eval/accuracy - 0.02
  - rank-4.eval/accuracy > gradient_allreduce.eval/accuracy - 0.015
  - rank-1.wire/bytes_per_worker < rank-2.wire/bytes_per_worker < rank-4.wire/bytes_per_worker < 0.2 * gradient_allreduce.wire/bytes_per_worker
