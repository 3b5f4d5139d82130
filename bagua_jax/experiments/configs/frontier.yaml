# Claim: None. The config compares fourteen algorithms, most from 2023 to 2026, after training on the same number of tokens.
# Expected: test losses from 1.46 (muon) to 2.14 (sparse_loco), 1.59 for adamw. Methods with local steps start from scratch and exchange only 20 times, too few to rank them: see the config loss_table.
# Cost: 14 runs of 600 steps, each 30 to 70 s on one core of an AMD EPYC.
# Command: bagua-jax run frontier
experiment: frontier
task: kjv
workers: 8
where: simulate
sharding: iid
steps: 600
batch_size: 4
seed: 0
eval_every: 60
checkpoint_every: 600
optimizer: {name: adamw, learning_rate: 0.005}
algorithms:
  - {name: gradient_allreduce, label: adamw}
  - {name: gradient_allreduce, label: muon, optimizer: {name: muon, learning_rate: 0.01}}
  - {name: dion, learning_rate: 0.01}
  - {name: bytegrad, block: null}
  - {name: powersgd, rank: 4}
  - {name: acco, learning_rate: 0.005}
  - {name: demo, label: distro, learning_rate: 0.004, topk: 32, signs: true}
  - {name: choco_sgd, compressor: sign(l1), consensus_step_size: 0.3}
  - sparta
  - {name: diloco, local_steps: 30}
  - {name: streaming_diloco, label: streaming, local_steps: 30, fragments: 3, compressor: "blockwise(4, keep_zero=False)"}
  - {name: noloco, local_steps: 30}
  - {name: diloco, label: muloco, local_steps: 30, compressor: "blockwise(2, 64, keep_zero=False)", plan: all_gather, memory: {decay: 0.9}, outer_learning_rate: 0.64, optimizer: {name: muon, learning_rate: 0.01}}
  - {name: sparse_loco, local_steps: 30}
sweep:
  seed: 0..2
  optimizer.learning_rate: [0.0025, 0.005, 0.01]
  algorithms.muon.optimizer.learning_rate: [0.005, 0.01, 0.02]
  algorithms.muloco.optimizer.learning_rate: [0.005, 0.01, 0.02]
  algorithms.dion.learning_rate: [0.005, 0.01, 0.02]
  algorithms.acco.learning_rate: [0.0025, 0.005, 0.01]
  algorithms.distro.learning_rate: [0.002, 0.004, 0.008]
