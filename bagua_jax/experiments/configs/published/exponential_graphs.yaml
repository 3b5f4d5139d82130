# Paper: Ying et al., Exponential Graph is Provably Efficient for Decentralized Deep Training, 2021 (arXiv 2110.13363).
# Claim: With one message per step, workers agree best on the one-peer exponential graph.
# Expected: the squared consensus distance is 0.022 for the one-peer graph, 0.026 for shift_one, 0.06 for the static exponential graph, and 0.5 for the ring. In the same order, the distances to the optimum are 0.06, 0.04, 0.17 and 0.22.
# Cost: 17 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run published/exponential_graphs
experiment: exponential_graphs
task: logistic
workers: 32
where: simulate
sharding: label
# Counted from 0, the last step is 400. That is a multiple of every local_steps below, so all runs end with an exchange.
steps: 401
batch_size: 64
seed: 0
eval_every: 40
checkpoint_every: 401
optimizer: {name: sgd, learning_rate: 0.4}
algorithms:
  - {name: decentralized, label: one-peer, topology: one_peer_exponential, combine: after}
  - {name: decentralized, label: shift-one, topology: shift_one, combine: after}
  - {name: decentralized, label: ring, topology: ring, local_steps: 2, combine: after}
  - {name: decentralized, label: static, topology: static_exponential, local_steps: 5, combine: after}
claims:
  - one-peer.wire/bytes_per_worker == shift-one.wire/bytes_per_worker == ring.wire/bytes_per_worker == static.wire/bytes_per_worker
  - one-peer.consensus/distance_sq < 0.95 * shift-one.consensus/distance_sq
  - one-peer.consensus/distance_sq < 0.5 * static.consensus/distance_sq
  - one-peer.consensus/distance_sq < 0.1 * ring.consensus/distance_sq
  - one-peer.eval/distance_to_optimum < 0.5 * min(ring.eval/distance_to_optimum, static.eval/distance_to_optimum)
