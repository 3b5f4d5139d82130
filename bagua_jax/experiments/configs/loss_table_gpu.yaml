# Claim: None. This is loss_table with 10.8 million parameters, for one GPU: python -m experiments.frontier --config loss_table_gpu --text corpus
# Expected: unknown; it has not run on a GPU. See benchmarks/README.md.
# Cost: not measured. A run has 3,900 steps, each on 40,960 bytes of text.
# Command: bagua-jax run loss_table_gpu
experiment: loss_table_gpu
task: language(text=corpus, window=512, width=384, heads=6, layers=6)
workers: 8
where: simulate
sharding: iid
steps: 3900
batch_size: 10
seed: 0
eval_every: 300
checkpoint_every: 1300
keep_checkpoints: 1
clip_before: 1.0
optimizer: {name: adamw, learning_rate: "cosine(0.002, warmup_steps=30, end=0.0002)", b1: 0.9, b2: 0.99, weight_decay: 0.1, mask: matrices}
algorithms:
  - {name: gradient_allreduce, label: adamw}
  - {name: diloco, local_steps: 30, outer_momentum: 0.8}
  - {name: local_sgd, label: mean, local_steps: 30}
  - {name: sparse_loco, local_steps: 30, outer_learning_rate: 1.0}
  - {name: streaming_diloco, label: streaming, local_steps: 30, fragments: 3, layers: layers, compressor: blockwise(4), outer_momentum: 0.8}
  - {name: noloco, local_steps: 30, outer_momentum: 0.6}
  - name: gradient_allreduce
    label: muon
    optimizer: {name: muon, learning_rate: "cosine(0.01, warmup_steps=30, end=0.001)", beta: 0.95, weight_decay: 0.1}
  - name: diloco
    label: muloco
    local_steps: 30
    compressor: blockwise(2, 64, keep_zero=False)
    plan: all_gather
    memory: {decay: 0.9}
    outer_learning_rate: 0.64
    outer_momentum: 0.8
    optimizer: {name: muon, learning_rate: "cosine(0.01, warmup_steps=30, end=0.001)", beta: 0.95, weight_decay: 0.1}
  - {name: demo, learning_rate: "cosine(0.001, warmup_steps=30, end=0.0001)", topk: 32, decay: 0.999, weight_decay: 0.1}
  - {name: powersgd, rank: 16}
  - bytegrad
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
