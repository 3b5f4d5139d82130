# Claim: None. These are the methods and the search grid of a study, which starts every method from the same synchronously trained model: python -m experiments.frontier
# Expected: see experiments/findings/side_by_side.md. Without --start-from, `run` trains from scratch, where local steps do much worse.
# Cost: 11 runs of 3,840 steps, each about a minute on one core of an AMD EPYC.
# Command: bagua-jax run loss_table
experiment: loss_table
task: kjv(width=32)
workers: 8
where: simulate
sharding: iid
steps: 3840
batch_size: 1
seed: 0
eval_every: 480
checkpoint_every: 960
optimizer: {name: adamw, learning_rate: "cosine(0.005, warmup_steps=30, end=0.0005)", b1: 0.9, b2: 0.99}
algorithms:
  - {name: gradient_allreduce, label: adamw}
  - {name: diloco, local_steps: 30, outer_momentum: 0.8}
  - {name: local_sgd, label: mean, local_steps: 30}
  - {name: sparse_loco, local_steps: 30, outer_learning_rate: 1.0}
  - {name: streaming_diloco, label: streaming, local_steps: 30, fragments: 3, compressor: "blockwise(4, keep_zero=False)", outer_momentum: 0.8}
  - {name: noloco, local_steps: 30, outer_momentum: 0.6}
  - name: gradient_allreduce
    label: muon
    optimizer: {name: muon, learning_rate: "cosine(0.01, warmup_steps=30, end=0.001)", beta: 0.95}
  - name: diloco
    label: muloco
    local_steps: 30
    compressor: blockwise(2, 64, keep_zero=False)
    plan: all_gather
    memory: {decay: 0.9}
    outer_learning_rate: 0.64
    outer_momentum: 0.8
    optimizer: {name: muon, learning_rate: "cosine(0.01, warmup_steps=30, end=0.001)", beta: 0.95}
  - {name: demo, learning_rate: "cosine(0.002, warmup_steps=30, end=0.0002)", topk: 32, decay: 0.999}
  - {name: powersgd, rank: 4}
  - {name: bytegrad, block: null}
sweep:
  seed: 0..1
  optimizer.b1: [0.0, 0.6, 0.8, 0.9, 0.95, 0.975, 0.99]
  algorithms.diloco.outer_momentum: [0.3, 0.6, 0.8, 0.9, 0.95, 0.975]
  algorithms.sparse_loco.outer_learning_rate: [0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0]
  algorithms.streaming.outer_momentum: [0.3, 0.6, 0.8, 0.9, 0.95, 0.975]
  algorithms.noloco.outer_momentum: [0.0, 0.3, 0.6, 0.8, 0.9, 0.95]
  algorithms.muon.optimizer.beta: [0.6, 0.8, 0.9, 0.95, 0.975, 0.99]
  algorithms.muloco.outer_momentum: [0.3, 0.6, 0.8, 0.9, 0.95, 0.975]
  algorithms.demo.decay: [0.9, 0.99, 0.999, 0.9999]
