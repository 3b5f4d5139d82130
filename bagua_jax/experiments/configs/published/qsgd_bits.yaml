# Paper: Alistarh et al., QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding, 2017 (arXiv 1610.02132).
# Claim: Random rounding to 4 or 8 bits learns like full precision; at 1.6 bits accuracy drops.
# Expected: test accuracy 97% at 8 and 4 bits, as in full precision, and 90% at 1.6 bits. These three runs send 25%, 13% and 5% of the bytes of full precision.
# Cost: 40 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run published/qsgd_bits
experiment: qsgd_bits
task: digits
workers: 8
where: simulate
sharding: iid
steps: 300
batch_size: 16
seed: 0
eval_every: 30
checkpoint_every: 150
optimizer: {name: sgd, learning_rate: 0.3}
algorithms:
  - gradient_allreduce
  - {name: compressed_mean, label: 8-bits, compressor: qsgd(127)}
  - {name: compressed_mean, label: 4-bits, compressor: qsgd(7)}
  - {name: compressed_mean, label: 1.6-bits, compressor: qsgd(1)}
claims:
  - 8-bits.eval/loss < 1.05 * gradient_allreduce.eval/loss
  - 4-bits.eval/loss < 1.05 * gradient_allreduce.eval/loss
  - 1.6-bits.eval/loss > 1.5 * gradient_allreduce.eval/loss
  - min(8-bits.eval/accuracy, 4-bits.eval/accuracy) > gradient_allreduce.eval/accuracy - 0.02
  - 8-bits.wire/bytes_per_worker < 0.26 * gradient_allreduce.wire/bytes_per_worker
  - 4-bits.wire/bytes_per_worker < 0.14 * gradient_allreduce.wire/bytes_per_worker
  - 1.6-bits.wire/bytes_per_worker < 0.06 * gradient_allreduce.wire/bytes_per_worker
