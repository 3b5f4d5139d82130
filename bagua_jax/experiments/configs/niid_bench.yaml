# Claim: FedAvg on Fashion-MNIST with a Dir(0.5) label skew reaches about 88 %, as in NIID-Bench (Li et al., 2022).
# Expected: 87.6 % in one run; Flower's replication reports 88.4 %. The data are those of Debian's package dataset-fashion-mnist.
# Cost: 30 million samples, about an hour of CPU time on an AMD EPYC.
# Command: bagua-jax run niid_bench
#
# Get the data with `apt install dataset-fashion-mnist`, or add --task.path FOLDER.
experiment: niid_bench
task: images(path=/usr/share/datasets/fashion-mnist, model=lenet, standardize=false)
workers: 10
sharding: dirichlet_classes(0.5)
rounds: 50
local_epochs: 10
batch_size: 64
eval_every: 1
optimizer: {name: sgd, learning_rate: 0.01, momentum: 0.9, weight_decay: 1.0e-5}
algorithms:
  - {name: local_sgd, label: fedavg}
