# Claim: None. Four methods on logistic regression, at learning rates that have a proof.
# Expected: every curve stays below its proved bound; docs/proofs.md has the figure.
# Cost: 5 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run proved
experiment: proved
task: libsvm(l2=0.05)
workers: 16
batch_size: full
compute: float64
steps: 600
eval_every: 10
algorithms:
  - {name: gradient_allreduce, label: GD, optimizer: {learning_rate: 1/L_max}}
  - name: diana
    label: DIANA
    compressor: randk(0.125, mask=private)
    optimizer: {learning_rate: 0.7/L_max}
  - name: ef21
    label: EF21
    compressor: topk(0.25)
    optimizer: {learning_rate: 0.1/L_max}
  - name: scaffnew
    label: Scaffnew
    local_steps: 20
    optimizer: {learning_rate: 0.4/L_max}
