# Claim: None. This is the CIFAR-10 protocol of quasi-global momentum (Lin et al., 2021), for a ring of 16 workers on 8 GPUs.
# Expected: unknown; it compiles for 8 H100s, but has not been run to its end. The paper ranks by accuracy_worker_mean.
# Cost: not measured. `bagua-jax plan qg_cifar10 --cluster 8:h100 --per-device 2` predicts 3.1 ms for each of 29,297 steps.
# Command: bagua-jax run qg_cifar10
#
# For data in another folder, add --task.path FOLDER.
#
# The settings follow the README of epfml/quasi-global-momentum, with two differences. They draw
# Dir(1) per class and cut equal shards, which dirichlet_fair(10) approximates. Their runs on a ring
# use GroupNorm (--task.norm group) or EvoNorm, and this config has BatchNorm.
#
# Both methods have the paper's Nesterov momentum of 0.9. For quasi-global momentum that is the
# same update as a momentum of 0.9^2 at 1.9 times the rate.
experiment: qg_cifar10
task: images(path=~/data/cifar-10-batches-py, model=resnet20, augment=true)
workers: 16
where: devices
sharding: dirichlet_fair(10)
epochs: 300
batch_size: 32
eval_every: 970 # ten epochs
optimizer:
  name: sgd
  learning_rate: step_decay(1.52, warmup_share=0.01667, start=0.19) # five epochs of warm-up
  weight_decay: 1.0e-4
algorithms:
  - {name: quasi_global_momentum, label: qg_dsgdm, topology: ring, momentum: 0.81}
  - name: decentralized
    label: dsgdm
    topology: ring
    combine: after
    optimizer:
      name: sgd
      learning_rate: step_decay(0.8, warmup_share=0.01667, start=0.1)
      momentum: 0.9
      nesterov: true
      weight_decay: 1.0e-4
