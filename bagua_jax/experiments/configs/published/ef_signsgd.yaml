# Paper: Karimireddy et al., Error Feedback Fixes SignSGD and other Gradient Compression Schemes, 2019 (arXiv 1901.09847).
# Claim: SignSGD fails on three small problems; with error feedback the same number of bits solves them.
# Expected: on the linear problem, signSGD moves uphill by half the step size per step. On the other two problems its loss stays at 1; with error feedback these two losses fall below 0.02 and 1e-8.
# Cost: 10 s of CPU time on an AMD EPYC, most of it compilation.
# Command: bagua-jax run published/ef_signsgd
experiment: ef_signsgd
task: sign_counterexamples
workers: 1
where: simulate
sharding: iid
steps: 1000
batch_size: 1
seed: 0
eval_every: 100
checkpoint_every: 500
optimizer: {name: sgd, learning_rate: 0.01}
algorithms:
  - {name: gradient_allreduce, label: sgd}
  - {name: signum, label: sign, learning_rate: 0.01, momentum: 0.0}
  # One bucket per leaf, because the three problems need different scales.
  - {name: compressed_mean, label: feedback, compressor: sign(l1), plan: all_gather, bucket_bytes: 4}
claims:
  # The linear loss is x/4. Per step, signs move x by +0.01/2, and gradients by -0.01/4.
  - abs(sign.eval/linear_loss / (0.01 / 8 * sign.steps) - 1) < 1e-4
  - abs(feedback.eval/linear_loss / (-0.01 / 16 * feedback.steps) - 1) < 1e-4
  # With signs, x_1 + x_2 never changes, so the other two losses stay at 1.
  - sign.eval/kink_loss > 0.999
  - sign.eval/least_squares_loss > 0.999
  - max(sgd.eval/kink_loss, feedback.eval/kink_loss) < 0.05
  - max(sgd.eval/least_squares_loss, feedback.eval/least_squares_loss) < 1e-6
