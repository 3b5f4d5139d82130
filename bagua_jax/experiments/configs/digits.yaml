# Claim: Sixteen simulated workers reach the same accuracy on scikit-learn's digits with a fraction of the bytes.
# Expected: test accuracy 96 to 98% for all; bytegrad and qadam send 27 and 28% of gradient_allreduce's bytes.
# Cost: 37 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run digits
experiment: digits
task: digits
workers: 16
where: simulate
sharding: iid
steps: 300
batch_size: 16
seed: 0
eval_every: 30
checkpoint_every: 100
optimizer: {name: sgd, learning_rate: 0.1, momentum: 0.9}
algorithms:
  - gradient_allreduce
  - {name: bytegrad, error_feedback: both}
  - {name: qadam, learning_rate: 0.003, warmup_steps: 50}
  - {name: decentralized, topology: one_peer_exponential}
  - {name: low_precision_decentralized, topology: ring}
  - {name: async_model_average, local_steps: 8, staleness: 4, warmup_steps: 16}
