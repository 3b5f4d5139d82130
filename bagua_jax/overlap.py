r"""Overlap the exchange of gradients with the backward pass, layer by layer.

XLA starts a collective as late as possible, so even gradients that are ready early are
exchanged at the end, after the backward pass. Only data dependences change that: if the
backward pass of a layer *needs* the finished exchange of a layer above, that exchange
must overlap with the layers between them.

Wrap the layers of a model with a :class:`Chain`. It does not change the forward pass.
In the backward pass it exchanges a layer's gradients as soon as they are complete, with
any gradient-side transform, and makes the gradient of the layer's input depend on the
exchange that started ``lag`` layers earlier. ``jax.value_and_grad`` then returns
exchanged gradients, and the optimizer stays the same. :func:`scan` does this for layers
that are stacked along a leading axis.

Each exchange also waits for that earlier one, because XLA joins exchanges that do not
depend on each other. The dependence is a select whose condition is always false, which
the compiler cannot prove.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

from bagua_jax._internal import checks, replication
from bagua_jax._internal.replication import AxisName
from bagua_jax._internal.workarounds import ties
from bagua_jax.stacking import own_keys

__all__ = ["Chain", "init", "init_stacked", "scan"]
__dir__ = __all__.copy  # tab completion shows public names only


def init(
    exchange: optax.GradientTransformation, params: Mapping[str, Any]
) -> dict[str, Any]:
    """Make the initial state of the exchange in a :class:`Chain`.

    Args:
        exchange: a gradient-side transform of :mod:`bagua_jax.algorithms`.
        params: the parameters of each layer or other part of the model, by name, as for
            :class:`Chain`.

    Returns:
        The transform's state for each part. The new state is returned as a gradient,
        and only floats have gradients, so integers and keys are stored as floats with
        the same bits. Keys differ between parts.
    """

    def fold_in_index(x, index):
        return jax.random.fold_in(x, index) if _is_key(x) else x

    return {
        name: _as_floats(
            jax.tree.map(lambda x, k=k: fold_in_index(x, k), exchange.init(part))
        )
        for k, (name, part) in enumerate(sorted(params.items()))
    }


class Chain:
    r"""Exchange the gradients of layers during the backward pass of the layers below.

    Let g_k be the gradient of layer k, y_k the exchanged one, and x_k its input. E is
    ``exchange``, and :math:`\bar x_k` is the gradient with respect to x_k. The backward
    pass is

    .. math::
        y_k = E(g_k),\qquad
        \bar x_k \leftarrow \bar x_k \text{ when } y_{k + \mathrm{lag}} \text{ is ready}

    XLA is made to wait by a ``select`` that reads y but never chooses it. So gradients
    keep their values, and NaNs and infinities are passed on as usual.

    Args:
        exchange: a gradient-side transform. One bucket per part is best: use a
            ``bucket_bytes`` above the largest part. ``None``: gradients are not
            exchanged. Use this for every micro-batch of a step except the last, and
            pass worker-local params then.
        params: a mapping from names to parts of the model. A part is the parameters of
            one layer, or a group of other parameters. Each part is sent as one message,
            so put small leaves, such as a final norm, into a larger part.
        state: from :func:`init`; ``None`` if the exchange has no state.
        axis_name: the workers' axis, or ``("node", "local")``.
        lag: number of layers of the backward pass that an exchange may overlap with;
            static. Use 1 if each layer is one bucket, and 2 for deep models on slow
            networks.
        earlier: like params: the sum of this worker's gradients of earlier
            micro-batches in this step, which is added before the exchange. Divide the
            loss by the number of micro-batches. :func:`bagua_jax.accumulate` cannot
            replace this, because the chain would exchange with every micro-batch.

    Raises:
        ValueError: if params is not a mapping, if the state does not have the same
            names, if ``lag`` < 1, if params are already worker-local, or if a name is
            unknown or used twice; and as ``exchange``, when gradients are computed.

    Communication:
        That of ``exchange``, once for each part.

    State:
        ``jax.value_and_grad(loss_fn, argnums=(0, 1))``, with the state as second
        argument of the loss, returns the new state as the second gradient.

    Theory:
        Gradients are the same as if ``exchange.update`` was applied to each part after
        the backward pass.

    Example:
        >>> from bagua_jax.algorithms import bytegrad
        >>> exchange = bytegrad(axis_name="workers", error_feedback="both")
        >>> params = {"a": jnp.array([1.0]), "b": jnp.array([2.0])}
        >>> def loss_fn(params, state, x):
        ...     chain = Chain(exchange, params, state, axis_name="workers")
        ...     x = chain(jnp.multiply, "a", x)
        ...     x = chain(jnp.multiply, "b", x)
        ...     return chain.finish(x.sum())
        >>> grad = jax.grad(loss_fn, argnums=(0, 1))
        >>> step = lambda x: grad(params, init(exchange, params), x)[0]
        >>> batch = jnp.array([[1.0], [2.0], [6.0]])
        >>> grads = jax.vmap(step, axis_name="workers")(batch)
        >>> [f"{x:.3f}" for x in grads["a"].ravel()]
        ['6.000', '6.000', '6.000']
    """

    def __init__(
        self,
        exchange: optax.GradientTransformation | None,
        params: Mapping[str, Any],
        state: Mapping[str, Any] | None = None,
        *,
        axis_name: AxisName,
        lag: int = 1,
        earlier: Mapping[str, Any] | None = None,
    ):
        checks.require_at_least(
            "Chain", "lag", lag, 1, "Use 1 if each layer is one bucket."
        )
        if not isinstance(params, Mapping):
            raise ValueError(
                "Chain: params must map the names of the model's parts to their "
                f"parameters, got {type(params).__name__}."
            )
        if exchange is None:
            state = dict.fromkeys(params)
        elif state is None:
            state = init(exchange, params)
            if jax.tree.leaves(state):
                raise ValueError(
                    "Chain: the exchange has state. Make it with "
                    "overlap.init(exchange, params), pass it, and get its new value "
                    "from jax.value_and_grad(loss_fn, argnums=(0, 1))."
                )
        for what, tree in (("state", state), ("earlier", earlier)):
            if tree is not None and tree.keys() != params.keys():
                raise ValueError(
                    f"Chain: {what} must have the same names as params, "
                    f"{sorted(params)}; got {sorted(tree)}."
                )
        self._exchange, self._axis_name = exchange, axis_name
        self._params, self._state, self._earlier = params, state, earlier
        self._tokens = (jnp.zeros([]),) * lag
        self._used_parts: dict[str, Any] = {}

    def __call__(self, layer: Callable[..., Any], name: str, x: Any, *args: Any) -> Any:
        """Run a layer with its part of the parameters.

        Args:
            layer: ``layer(params_k, x, *args)``; may be wrapped in ``jax.checkpoint``.
            name: the key of the layer's parameters in ``params``.
            x: an array, or a tree: the output of the layer below.
            *args: other arguments of the layer.

        Returns:
            The output of the layer.
        """
        if name in self._used_parts:
            raise ValueError(
                f"Chain: {name!r} was used before. If several layers share a part, get "
                f"it once with chain[{name!r}], before the first of them."
            )
        part, x = self._attach_exchange(name, x)
        return layer(part, x, *args)

    def __getitem__(self, name: str) -> Any:
        """Return a part other than a layer, such as an embedding, before its first use.

        Its gradients are exchanged when they are complete. For an embedding, this
        happens at the very end of the backward pass.
        """
        if name not in self._used_parts:
            self._attach_exchange(name, None)
        return self._used_parts[name]

    def finish(self, loss: Any) -> Any:
        """Return the loss, after checking that every part was used through the chain.

        A loss that is equal on all workers (a ``lax.pmean``) becomes varying. As with
        :func:`bagua_jax.value_and_grad`, the mean of the gradients is then the gradient
        of the mean loss.

        Raises:
            ValueError: if a part was not used: its gradients would not be exchanged.
        """
        if missing := self._params.keys() - self._used_parts.keys():
            raise ValueError(
                f"Chain.finish: {sorted(missing)} were not used through the chain, so "
                "their gradients would not be exchanged. Call chain(layer, name, x), "
                "or use chain[name]."
            )
        return replication.worker_local(loss, self._axis_name)

    def _attach_exchange(self, name: str, x: Any) -> tuple[Any, Any]:
        if name not in self._params:
            raise ValueError(
                f"Chain: there is no part {name!r}, only {sorted(self._params)}."
            )
        part = self._params[name]
        if self._exchange is not None:
            _require_replicated(part, self._axis_name, "Chain", name)
            earlier = None if self._earlier is None else self._earlier[name]
            part, x, self._tokens = _exchange_hook(
                self._exchange, self._axis_name, name
            )(part, self._state[name], earlier, x, self._tokens)
        self._used_parts[name] = part
        return part, x


def _exchange_hook(
    exchange: optax.GradientTransformation, axis_name: AxisName, name: str
) -> Callable:
    """Return an identity function whose backward pass runs the exchange.

    Tokens are dummy values that only create data dependences. Their cotangents signal,
    from layer to layer, that an exchange has finished. Each call waits for the oldest
    token, and adds its own.
    """

    @jax.custom_vjp
    def hook(part, state, earlier, x, tokens):
        del state, earlier
        return replication.worker_local(part, axis_name), x, tokens

    def forward(part, state, earlier, x, tokens):
        return hook(part, state, earlier, x, tokens), (state, earlier)

    def backward(residuals, cotangents):
        state, earlier = residuals
        grads, x, tokens = cotangents
        # x is None for a part such as an embedding, which has no input gradient to
        # delay.
        if x is not None:
            grads, x = ties.after(tokens[-1], (grads, x))
        if earlier is not None:
            grads = _add_earlier(grads, earlier)
        state = _from_floats(state, exchange.init(grads))
        with jax.named_scope(f"exchange({name})"):  # shown in timelines and wire counts
            mean, state = exchange.update(grads, state)
        return mean, _as_floats(state), None, x, (ties.token_of(mean), *tokens[:-1])

    hook.defvjp(forward, backward)
    return hook


def _add_earlier(grads: Any, earlier: Any) -> Any:
    return jax.tree.map(lambda g, e: g + e.astype(g.dtype), grads, earlier)


def _require_replicated(part: Any, axis_name: AxisName, caller: str, name: str) -> None:
    axes = set(replication.axis_names(axis_name))
    if any(replication.varying_axes(leaf) & axes for leaf in jax.tree.leaves(part)):
        raise ValueError(
            f"{caller}: the parameters of {name!r} are worker-local, but the exchanged "
            f"gradients are equal on all workers. Pass replicated params; {caller} "
            "itself differentiates with respect to each worker's copy. So use "
            "jax.value_and_grad here, and not bagua_jax.value_and_grad."
        )


# --- stacked layers -------------------------------------------------------------------


def init_stacked(exchange: optax.GradientTransformation, params: Any) -> Any:
    """Make the initial state of the exchange in :func:`scan`.

    Args:
        exchange: a gradient-side transform of :mod:`bagua_jax.algorithms`.
        params: parameters of the layers, stacked [L, ...].

    Returns:
        The transform's state for each layer, stacked [L, ...]. Integers and keys are
        stored as floats with the same bits, as in :func:`init`. Keys differ between
        layers.
    """
    return _as_floats(own_keys(jax.vmap(exchange.init)(params)))


def scan(
    layer: Callable[..., Any],
    params: Any,
    x: Any,
    *args: Any,
    exchange: optax.GradientTransformation,
    state: Any = None,
    axis_name: AxisName,
    lag: int = 1,
    earlier: Any = None,
) -> Any:
    r"""Scan stacked layers, and exchange their gradients during the backward pass.

    The forward pass is ``x = layer(params_k, x, *args)`` for k = 1 .. L, as in
    ``lax.scan``. In the backward pass, let g_k be the gradient of layer k, and
    :math:`\bar x_k` the gradient of its output. The exchange E has the state s_k and
    returns the exchanged gradient y_k. These two computations run at the same time:

    .. math::
        y_{k+1}, s_{k+1} \leftarrow E(g_{k+1}, s_{k+1})
        \quad\text{and}\quad
        g_k, \bar x_{k-1} \leftarrow \text{layer } k \text{ at } \bar x_k

    A loop iteration ends when all of its work is done. An exchange in the iteration of
    its own layer could not overlap with anything. So the gradient of layer k + 1 is
    carried to the iteration of layer k, which does not depend on it.

    If the exchange of a layer takes longer than its backward pass, or if messages are
    small, use blocks of layers: reshape the leaves to [L / 2, 2, ...], and scan the two
    inside ``layer``.

    Args:
        layer: ``layer(params_k, x, *args)``, which returns a value like x. Values that
            it closes over also get gradients.
        params: parameters of the layers, stacked [L, ...]; equal on all workers.
        x: an array, or a tree, that is passed from layer to layer. It may have leaves
            that are not floating point, such as a key for dropout.
        *args: other arguments, the same for all layers.
        exchange: a gradient-side transform, which gets one layer at a time. One bucket
            is best: use a ``bucket_bytes`` above the size of a layer.
        state: from :func:`init_stacked`; ``None`` if the exchange has no state.
        axis_name: the workers' axis, or ``("node", "local")``.
        lag: 1, or 0 to exchange a layer's gradients in its own iteration; static. With
            1 only the input of each layer is saved, and the layer is recomputed in the
            backward pass, as with ``jax.checkpoint``. With 0 a layer saves its usual
            residuals.
        earlier: like params: the sum of this worker's gradients of earlier
            micro-batches in this step, as for :class:`Chain`. Compute those gradients
            with ordinary scans.

    Returns:
        The output of the last layer.

    Raises:
        ValueError: if ``lag`` is another number, if the state is not that of
            :func:`init_stacked`, or if params are already worker-local; and as
            ``exchange``, when gradients are computed.

    Communication:
        That of ``exchange`` on one layer, L times.

    State:
        As with :class:`Chain`, the new state is the gradient with respect to it.

    Theory:
        Gradients are the same, bit for bit, as if ``exchange.update`` was applied to
        each layer after the backward pass. The exchange may use
        :func:`bagua_jax.sharded`, with the specs of one layer.

    Example:
        Two layers multiply by 3 and by 2; the gradients of three workers are averaged.

        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> exchange = gradient_allreduce(axis_name="workers")
        >>> def loss_fn(params, x):
        ...     y = scan(jnp.multiply, params, x, exchange=exchange,
        ...              axis_name="workers")
        ...     return y.sum()
        >>> step = jax.vmap(jax.grad(loss_fn), in_axes=(None, 0), axis_name="workers")
        >>> weights, batch = jnp.array([[3.0], [2.0]]), jnp.array([[1.0], [2.0], [6.0]])
        >>> step(weights, batch)[0].tolist()
        [[6.0], [9.0]]
    """
    if lag not in (0, 1):
        raise ValueError(
            f"overlap.scan: lag must be 0 or 1, got {lag!r}. If an exchange takes "
            "longer than a layer, scan groups of several layers."
        )
    _require_replicated(params, axis_name, "overlap.scan", "layers")
    fresh = init_stacked(exchange, params)
    if state is None and jax.tree.leaves(fresh):
        raise ValueError(
            "overlap.scan: the exchange has state. Make it with "
            "overlap.init_stacked(exchange, params), pass it, and get its new value "
            "from jax.value_and_grad(loss_fn, argnums=(0, 1))."
        )
    state = fresh if state is None else state
    if jax.tree.structure(state) != jax.tree.structure(fresh):
        raise ValueError(
            "overlap.scan: state must be that of overlap.init_stacked(exchange, "
            f"params), {jax.tree.structure(fresh)}; got {jax.tree.structure(state)}."
        )
    x, args = replication.worker_local(jax.tree.map(jnp.asarray, (x, args)), axis_name)
    if lag == 1:
        first = replication.worker_local(_get_layer(params, 0), axis_name)
        layer, closed_over = jax.closure_convert(layer, first, x, *args)
        run = _scan_with_lag(layer, exchange, axis_name)
        return run(params, state, earlier, x, (*args, *closed_over))

    def iteration(x, own):
        part, kept, before = ({"layer": tree} for tree in own)
        before = None if earlier is None else before
        chain = Chain(exchange, part, kept, axis_name=axis_name, earlier=before)
        return chain.finish(chain(layer, "layer", x, *args)), None

    return lax.scan(iteration, x, (params, state, earlier))[0]


def _scan_with_lag(
    layer: Callable[..., Any],
    exchange: optax.GradientTransformation,
    axis_name: AxisName,
) -> Callable[..., Any]:
    """Return a scan that exchanges a layer's gradients one backward iteration later."""

    def apply(part, x, args):
        return layer(replication.worker_local(part, axis_name), x, *args)

    @jax.custom_vjp
    def run(params, state, earlier, x, args):
        del state, earlier
        return lax.scan(lambda x, part: (apply(part, x, args), None), x, params)[0]

    def forward(params, state, earlier, x, args):
        apply_and_save_input = lambda x, part: (apply(part, x, args), x)  # noqa: E731
        y, inputs = lax.scan(apply_and_save_input, x, params)
        return y, (params, state, earlier, inputs, args)

    def backward(residuals, cotangent):
        params, state, earlier, inputs, args = residuals
        last = len(jax.tree.leaves(params)[0]) - 1

        def layer_vjp(k, cotangent):
            x = _get_layer(inputs, k)

            def run(part, numbers, others):
                given = _set_floats(x, numbers), _set_floats(args, others)
                return _float_leaves(apply(part, *given))

            part = replication.worker_local(_get_layer(params, k), axis_name)
            _, pullback = jax.vjp(run, part, _float_leaves(x), _float_leaves(args))
            return pullback(cotangent)

        def exchange_layer(grads, k, done):
            if earlier is not None:
                grads = _add_earlier(grads, _get_layer(earlier, k))
            own = _from_floats(_get_layer(done[1], k), exchange.init(grads))
            with jax.named_scope("exchange(layers)"):
                mean, own = exchange.update(grads, own)
            return _set_layer(done, (mean, _as_floats(own)), k)

        def iteration(carry, k):
            waiting, cotangent, others, done = carry
            done = exchange_layer(_get_layer(waiting, (k + 1) % 2), k + 1, done)
            grads, cotangent, more = layer_vjp(k, cotangent)
            others = jax.tree.map(jnp.add, others, more)
            return (_set_layer(waiting, grads, k % 2), cotangent, others, done), None

        grads, cotangent, others = layer_vjp(last, _float_leaves(cotangent))
        # The gradients are double-buffered: each iteration reads one buffer and writes
        # the other. If the gradients were carried directly, XLA would choose slow
        # tilings for the products that compute them. If they were packed into a vector,
        # sharded layers would be gathered.
        waiting = jax.tree.map(lambda g: jnp.stack([g, g]), grads)
        done = jax.tree.map(jnp.zeros_like, params), state
        carry = waiting, cotangent, others, done
        carry, _ = lax.scan(iteration, carry, jnp.arange(last), reverse=True)
        waiting, cotangent, others, done = carry
        grads, state = exchange_layer(_get_layer(waiting, 0), 0, done)
        x = _set_floats(_get_layer(inputs, 0), cotangent, only=True)
        return grads, state, None, x, _set_floats(args, others, only=True)

    run.defvjp(forward, backward)
    return run


def _get_layer(tree: Any, k: Any) -> Any:
    """Return layer k of a stacked tree."""
    return jax.tree.map(
        lambda x: lax.dynamic_index_in_dim(x, k, 0, keepdims=False), tree
    )


def _set_layer(tree: Any, new: Any, k: Any) -> Any:
    """Replace layer k of a stacked tree."""
    return jax.tree.map(
        lambda x, y: lax.dynamic_update_index_in_dim(x, y, k, 0), tree, new
    )


def _float_leaves(tree: Any) -> list[jax.Array]:
    """Return the floating-point leaves, which have gradients."""
    return [x for x in jax.tree.leaves(tree) if jnp.issubdtype(x.dtype, jnp.floating)]


def _set_floats(tree: Any, floats: list[jax.Array], only: bool = False) -> Any:
    """Replace the floating-point leaves; with ``only``, all others become ``None``."""
    left = iter(floats)
    return jax.tree.map(
        lambda x: (
            next(left) if jnp.issubdtype(x.dtype, jnp.floating) else None if only else x
        ),
        tree,
    )


# --- state that is returned as a gradient ---------------------------------------------


def _is_key(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def _as_floats(tree: Any) -> Any:
    """Reinterpret integers and keys as floats with the same bits."""

    def convert(x):
        if jnp.issubdtype(x.dtype, jnp.floating):
            return x
        x = jax.random.key_data(x) if _is_key(x) else x
        is_wide = x.dtype.itemsize == 8
        x = x.astype(jnp.int64 if is_wide else jnp.int32)
        return lax.bitcast_convert_type(x, jnp.float64 if is_wide else jnp.float32)

    return jax.tree.map(convert, tree)


def _from_floats(tree: Any, like: Any) -> Any:
    """Undo :func:`_as_floats`; ``like`` has the original dtypes."""

    def convert(x, like):
        if jnp.issubdtype(like.dtype, jnp.floating):
            return x
        bits = jax.random.key_data(like) if _is_key(like) else like
        wide = jnp.int64 if bits.dtype.itemsize == 8 else jnp.int32
        x = lax.bitcast_convert_type(x, wide).astype(bits.dtype)
        return (
            jax.random.wrap_key_data(x, impl=jax.random.key_impl(like))
            if _is_key(like)
            else x
        )

    return jax.tree.map(convert, tree, like)
