# Claim: If two of 16 workers are ten times slower, methods that do not wait for them are far ahead after the same simulated time.
# Expected: test accuracy about 91% for synchronous SGD, and 97 to 98% for the others. Each has its best setting of the sweep below.
# Cost: 22 s of CPU time on an Intel Xeon.
# Command: bagua-jax run stragglers
experiment: stragglers
task: digits
workers: 16
sharding: dirichlet_fair(3)
batch_size: 16
step_seconds: 0.1+0.05
slowdown: stragglers(2, 10)
seconds: 30
eval_every: 1
eval_workers: false
optimizer: sgd(0.3, momentum=0.9)
algorithms:
  - {name: gradient_allreduce, label: synchronous, optimizer: "sgd(0.7, momentum=0.7)"}
  - {name: gradient_allreduce, label: backup, wait: {first: 14, max_staleness: 0}}
  - {name: gradient_allreduce, label: asynchronous, wait: {first: 1}, optimizer: sgd(0.1)}
  - {name: async_model_average, local_steps: 2, staleness: 1, wait: never}
  - {name: decentralized, label: gossip, topology: random_matching, wait: never}
sweep:
  seed: 1..3
  optimizer.learning_rate: [0.03, 0.1, 0.3, 1, 3]
  optimizer.momentum: [0, 0.5, 0.9]
  algorithms.asynchronous.optimizer.momentum: [0, 0.5, 0.9]
  # With so few updates, the baseline needs a finer grid.
  algorithms.synchronous.optimizer.learning_rate: [0.3, 0.5, 0.7, 1]
  algorithms.synchronous.optimizer.momentum: [0.5, 0.7, 0.8, 0.9]
