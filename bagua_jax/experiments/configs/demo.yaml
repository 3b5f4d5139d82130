# Claim: BAGUA's six algorithms reach similar accuracy on MNIST-5k, and send different amounts of data.
# Expected: test accuracy 94 to 97% for all (at least 90%); bytegrad and qadam send 27% of gradient_allreduce's bytes.
# Cost: 64 s of CPU time on an AMD EPYC; one to three minutes on 2 cores.
# Command: bagua-jax run demo
experiment: demo
task: mnist5k
workers: 8
where: devices
sharding: iid
steps: 200
batch_size: 16
seed: 0
eval_every: 25
checkpoint_every: 50
optimizer: {name: sgd, learning_rate: 0.05, momentum: 0.9}
algorithms:
  - gradient_allreduce
  - bytegrad
  - {name: qadam, learning_rate: 0.003, warmup_steps: 40}
  - decentralized
  - low_precision_decentralized
  - {name: async_model_average, local_steps: 4, staleness: 2, warmup_steps: 8}
