# Claim: None. The config compares DiLoCo, 4-bit streaming DiLoCo, 8-bit gradients and data parallel at equal tokens, with eight replicas of a decoder of GPT-2's size on one GPU.
# Expected: unknown. The built-in text is only a trial; for a study, pass --task.token-files 'tokens/train_*.bin' --tokens 2e9. See docs/one_gpu.md.
# Cost: not measured. There are four runs of 300 steps, each step on 65,536 tokens.
# Command: bagua-jax run one_gpu
experiment: one_gpu
task: language(window=1024, width=768, heads=12, layers=12)
workers: 8
where: simulate
sharding: iid
tokens: 19660800
batch_size: 8
compute: bfloat16
seed: 0
eval_every: 60
eval_workers: false
keep_checkpoints: 1
clip_before: 1.0
optimizer: {name: adamw, learning_rate: "cosine(0.001, warmup_steps=30, end=0.0001)", b1: 0.9, b2: 0.95, weight_decay: 0.1, mask: matrices}
algorithms:
  - {name: gradient_allreduce, label: data_parallel}
  - {name: bytegrad, label: 8_bit_gradients}
  - {name: diloco, local_steps: 30}
  - {name: streaming_diloco, label: streaming_4_bit, local_steps: 30, fragments: 3, layers: layers, compressor: blockwise(4)}
