# Paper: Kolehmainen et al., NoLoCo: No-all-reduce Low Communication Training Method for Large Models, 2025 (arXiv 2506.10911).
# Claim: Outer steps towards the mean of a random pair of workers learn as well as DiLoCo's global mean; the models stay slightly different.
# Expected: the test loss is 2.39 for the mean of NoLoCo's models, and 2.40 for DiLoCo. NoLoCo sends 57% of DiLoCo's bytes.
# Cost: 66 s of CPU time on an AMD EPYC.
# Command: bagua-jax run published/noloco_pairs
experiment: noloco_pairs
task: kjv
workers: 8
where: simulate
sharding: iid
steps: 120
batch_size: 4
seed: 0
eval_every: 30
checkpoint_every: 60
optimizer: {name: adamw, learning_rate: 0.005}
algorithms:
  - {name: diloco, local_steps: 15}
  - {name: noloco, local_steps: 15}
claims:
  - noloco.eval/loss < diloco.eval/loss + 0.03
  - noloco.wire/bytes_per_worker < 0.6 * diloco.wire/bytes_per_worker
  - noloco.consensus/distance_sq > 100 * diloco.consensus/distance_sq
