"""Write the lines that put an advised option into a training program."""

from collections.abc import Sequence
from typing import Any

from bagua_jax import compressors
from bagua_jax.experiments._advice.advice import Option, Question
from bagua_jax.experiments._config import strict_yaml
from bagua_jax.experiments._setup import catalog

_OBJECTS = ("aggregator", "compressor", "matrices")  # configs have their names

_SHARDINGS = """
def sharding_of(x):  # FSDP along the last dimension that {shards} divides
    if isinstance(x, jax.Array) and not x.is_fully_replicated:
        return x.sharding  # your own
    even = [d for d, size in enumerate(jax.numpy.shape(x)) if size % {shards} == 0]
    spec = [None] * even[-1] + [{axis}] if even else []
    return jax.NamedSharding(workers.mesh, jax.P(*spec))

def shard(tree):
    return jax.device_put(tree, jax.tree.map(sharding_of, tree))

# If no GPU holds the first state, make it under jax.jit with these out_shardings.
"""
_SHARD_PARAMS = """\
params = shard(params)  # and so the optimizer's state
shardings = jax.tree.map(sharding_of, params)
"""
_STACKED = """\
# If layers are stacked under a key, wrap algorithm in bagua_jax.stacked(..., "KEY").
"""
_BY_SHARD_STEP = """\
# In the step, which must keep the shardings of params and kept, and with the batch
# sharded by jax.P(("node", "local")):
grad_fn = bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange, state=kept)
loss, grads, kept = grad_fn(params, batch)"""


def lines(option: Option, question: Question) -> str:
    """Return Python code; its last line goes into the loop, or into the step."""
    axes = '("node", "local")' if question.has_levels else '"data"'
    shards = question.shards(option)
    text = "import jax\n" * (shards > 1) + "import bagua_jax\n"
    text += _imports([option])
    devices = f"bagua_jax.Workers.devices({question.shape}, {axes})"
    if option.in_nodes and not option.bits:
        text += f"\nmesh = {devices}.mesh  # or your own\n"
        text += 'workers = bagua_jax.Workers.on(mesh, "node")\n'
    else:
        text += "\n# With a mesh of your own, use Workers.on(mesh, axes).\n"
        text += f"workers = {devices}\n"
    if shards > 1:
        axis = '"local"' if option.in_nodes else axes
        text += _SHARDINGS.format(shards=shards, axis=axis)
    if "fragments" in option.arguments:
        text += (
            '# If layers are stacked under a key, as for a scan, add layers="KEY".\n'
        )
    if option.is_by_shard:
        return text + _SHARD_PARAMS + _STACKED + _by_shard(option) + _BY_SHARD_STEP
    axis = '"node"' if option.in_nodes else axes
    text += f"exchange = {_construction(option, axis)}\n"
    if option.is_local:
        return text + _around_the_step(option, question.first_share(option))
    return text + _in_the_step(option)


def wrappers(options: Sequence[Option]) -> str:
    """Return the Python code that differs between algorithms that run on shards."""
    text = _imports(options)
    text += 'workers = bagua_jax.Workers.on(mesh, "node")  # the axis between nodes\n'
    text += "shardings = jax.tree.map(lambda x: x.sharding, params)\n"
    text += _STACKED
    return text + "".join(f"\n# {x.label}\n{_by_shard(x)}" for x in options)


def _imports(options: Sequence[Option]) -> str:
    names: dict[str, set[str]] = {}
    for option in options:
        module, name = _function(option)
        names.setdefault(module, set()).add(name)
    if any(option.arguments.get("memory") for option in options):
        names["bagua_jax.error_feedback"] = {"Memory"}
    return "".join(
        f"from {k} import {', '.join(sorted(x))}\n" for k, x in names.items()
    )


def _function(option: Option) -> tuple[str, str]:
    """Return the module and the name of an option's algorithm or compressor."""
    if option.bits:
        return "bagua_jax.compressors", "blockwise"
    module, _, name = option.algorithm.rpartition(":")
    return module or "bagua_jax.algorithms", name


def _construction(option: Option, axis: str) -> str:
    """Return the call that makes an option's algorithm or compressor."""
    _, name = _function(option)
    if option.bits:
        return f"{name}({option.bits}, 128)"
    known = catalog.parameters(option.algorithm)
    arguments = [
        f"{key}={_source(key, value)}"
        for key, value in option.arguments.items()
        if key not in known or value != known[key].default
    ]
    return _call(name, [f"axis_name={axis}", *arguments])


def _by_shard(option: Option) -> str:
    """Wrap an algorithm in ``sharded``, and make its state."""
    algorithm = _construction(option, '"node"')
    text = f"algorithm = {algorithm}\n"
    if catalog.entry(option.algorithm).is_optimizer:
        return text + (
            "tx = bagua_jax.spread(bagua_jax.sharded(algorithm, shardings), workers)\n"
            "opt_state = tx.init(params)\n"
            "grad_fn = bagua_jax.value_and_grad(loss_fn, workers)\n"
        )
    return text + (
        "exchange = bagua_jax.sharded(algorithm, shardings)\n"
        "kept = bagua_jax.exchange_state(exchange, workers, params)\n"
    )


def _around_the_step(option: Option, first_share: float) -> str:
    arguments = ["train_step, exchange, workers, params=lambda state: state.params"]
    if option.background:
        arguments.append("background=True")
    text = f"step = {_call('bagua_jax.local_training', arguments)}\n"
    if first_share:
        text += (
            f"# Take the first {first_share:.0%} of the steps with train_step itself.\n"
        )
    first = "shard(state)" if option.in_nodes else "state"
    spec = 'jax.P(("node", "local"))' if option.in_nodes else "workers.spec"
    text += (
        "# The first step also holds your own state, unless you replace that before:\n"
        f"# state = step.init({first}, batch)\n"
        "# Instead of train_step, with results in its order, and with the batch\n"
        f"# sharded by {spec}:\n"
    )
    if option.in_nodes:
        text += f"state, metrics = step({first}, batch)  # once, without step.init\n"
    return text + "state, metrics = step(state, batch)"


def _in_the_step(option: Option) -> str:
    text = ""
    arguments = ["loss_fn, workers, exchange=exchange"]
    results = "loss, grads"
    if option.sharded or option.in_nodes:
        text += _SHARD_PARAMS
        arguments.append("shardings=shardings")
    if option.sharded:
        codec = "exchange" if option.bits == 8 else "blockwise(8, 128)"
        arguments.append(f"gather_weights={codec}")
    elif not option.bits:
        text += "kept = bagua_jax.exchange_state(exchange, workers, params)\n"
        arguments.append("state=kept")
        results += ", kept"
    return text + (
        "# In the step, with the batch sharded by workers.spec:\n"
        f"grad_fn = {_call('bagua_jax.value_and_grad', arguments)}\n"
        f"{results} = grad_fn(params, batch)"
    )


def _call(function: str, arguments: list[str]) -> str:
    line = ", ".join(arguments)
    if len(function) + len(line) < 72 and "#" not in line:
        return f"{function}({line})"
    return f"{function}(\n" + "".join(f"    {x},\n" for x in arguments) + ")"


def _source(key: str, value: Any) -> str:
    """Write an argument of a config in Python, or leave a gap for an object."""
    if key == "memory" and isinstance(value, dict):
        fields = {k: tuple(x) if isinstance(x, list) else x for k, x in value.items()}
        return _call("Memory", [f"{k}={_source(k, x)}" for k, x in fields.items()])
    if key == "learning_rate" and isinstance(value, str | dict):
        return f"...,  # {value}"
    if value is None or not (key in _OBJECTS or key.endswith("optimizer")):
        return repr(value).replace("'", '"')
    if key != "compressor" or not (call := _built_in_compressor(value)):
        return f"...,  # {value}"
    texts = {
        at: _source(key if _built_in_compressor(x) else "", x)
        for at, x in call.arguments.items()
    }
    return strict_yaml.join_call(f"bagua_jax.compressors.{call.name}", texts)


def _built_in_compressor(value: Any) -> strict_yaml.Call | None:
    call = strict_yaml.read_call_text(value) if isinstance(value, str) else None
    if isinstance(value, dict) and "name" in value:
        call = strict_yaml.Call.of_mapping(value)
    return call if call and call.name in compressors.REGISTRY else None
