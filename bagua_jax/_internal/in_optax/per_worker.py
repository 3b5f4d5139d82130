"""Run a transform of optax on values that differ between workers."""

import optax

from bagua_jax._internal import jaxprs, replication


def transform(
    tx: optax.GradientTransformation, axis_name: replication.AxisName
) -> optax.GradientTransformationExtraArgs:
    """Type all arguments and results of a transform as worker-local."""
    tx = optax.with_extra_args_support(tx)

    def init_fn(params):
        own = replication.worker_local(params, axis_name)
        return replication.worker_local(tx.init(own), axis_name)

    def update_fn(updates, state, params=None, **extra_args):
        own = replication.worker_local((updates, state, params), axis_name)
        try:
            results = tx.update(*own, **extra_args)
        except TypeError as error:
            if not replication.has_unequal_axes(error):
                raise
            # A branch or a loop inside tx has constants, which are not typed as
            # varying. Run tx again with all values typed as varying.
            own = (*own, replication.worker_local(extra_args, axis_name))
            update = lambda u, s, p, extra: tx.update(u, s, p, **extra)  # noqa: E731
            results = jaxprs.run_varying(update, own, replication.manual_axes())
        return replication.worker_local(results, axis_name)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
