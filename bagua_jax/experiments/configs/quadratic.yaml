# Claim: If workers have different objectives, only the exact mean of gradients reaches the optimum.
# Expected: the distance to the optimum is 6e-7 for gradient_allreduce, 3e-3 for bytegrad, 5e-4 for bytegrad with error feedback, 0.19 for decentralized, and 0.24 for async_model_average.
# Cost: 15 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run quadratic
experiment: quadratic
task: quadratic
workers: 8
where: simulate
sharding: label
steps: 300
batch_size: 64
seed: 0
eval_every: 20
checkpoint_every: 100
optimizer: {name: sgd, learning_rate: 0.2}
algorithms:
  - gradient_allreduce
  - bytegrad
  - {name: bytegrad, label: bytegrad-feedback, error_feedback: both}
  - decentralized
  - low_precision_decentralized
  - {name: async_model_average, local_steps: 5, staleness: 2}
