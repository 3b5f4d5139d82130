"""Count the traffic of every algorithm on a model with ResNet-50's parameters.

``make tables`` stores the counts in ``survey.json``, and ``bagua-jax list`` shows them.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping
from importlib import resources
from typing import TYPE_CHECKING, Any, NamedTuple

from bagua_jax._internal.patches import cpu_backend
from bagua_jax.algorithms import REGISTRY
from bagua_jax.entries import Entry, Example
from bagua_jax.experiments._setup.examples import EXAMPLES, SPECIAL_CASES
from bagua_jax.experiments._setup.personal import leaves_whole_models

if TYPE_CHECKING:
    import jax

    from bagua_jax import Workers
    from bagua_jax.experiments._config import Run
    from bagua_jax.wire import WireCount


WORKERS = 8


class Surveyed(NamedTuple):
    """A documented configuration of an algorithm; see ``entries.Example``."""

    algorithm: str
    options: Mapping[str, Any]
    known_as: str = ""
    peers: str = ""
    invariant: str = ""

    @property
    def oracle(self) -> str:
        """The module of ``tests/oracles`` with the algorithm in NumPy."""
        return SPECIAL_CASES.get(self.algorithm, self.algorithm)

    @property
    def entry(self) -> Entry:
        """The entry of the algorithm in the registry."""
        return REGISTRY[self.algorithm]


_ROWS = {
    name: [Surveyed(name, *row) for row in EXAMPLES.get(name, (Example(),))]
    for name in dict.fromkeys((*EXAMPLES, *REGISTRY))
}
SURVEY = tuple(row for rows in _ROWS.values() for row in rows)
"""Every algorithm of the registry, in the configurations of ``examples.py``."""
OF_ONE_MODEL = tuple(row for row in SURVEY if not leaves_whole_models(row.algorithm))
"""Those that train one model. Only they can be ranked by the time of a step."""
FIRST = {name: rows[0] for name, rows in _ROWS.items()}
"""The first configuration of each algorithm; ``bagua-jax list`` shows it."""


def label(row: Surveyed) -> str:
    """Return a configuration as one line of text.

    >>> label(SURVEY[2])
    'bytegrad(block=None)'
    """
    options = ", ".join(f"{name}={value}" for name, value in row.options.items())
    return f"{row.algorithm}({options})" if options else row.algorithm


# --- the model ------------------------------------------------------------------------


def resnet50() -> dict[str, tuple[int, ...]]:
    """Return the shapes of ResNet-50's 161 parameters, by name.

    >>> import math
    >>> len(resnet50()), sum(map(math.prod, resnet50().values()))
    (161, 25557032)
    """

    def convolution(name: str, size: int, inputs: int, outputs: int):
        yield f"{name}.kernel", (size, size, inputs, outputs)
        yield f"{name}.scale", (outputs,)
        yield f"{name}.bias", (outputs,)

    def layers() -> Iterator[tuple[str, tuple[int, ...]]]:
        yield from convolution("stem", 7, 3, 64)
        inputs = 64
        for stage, blocks in enumerate((3, 4, 6, 3)):
            width = 64 * 2**stage
            for block in range(blocks):
                name = f"stage{stage}.block{block}"
                yield from convolution(f"{name}.reduce", 1, inputs, width)
                yield from convolution(f"{name}.middle", 3, width, width)
                yield from convolution(f"{name}.expand", 1, width, 4 * width)
                if block == 0:
                    yield from convolution(f"{name}.skip", 1, inputs, 4 * width)
                inputs = 4 * width
        yield "head.kernel", (inputs, 1000)
        yield "head.bias", (1000,)

    return dict(layers())


# --- counting -------------------------------------------------------------------------


def measure(
    row: Surveyed,
    shapes: Mapping[str, tuple[int, ...]] | None = None,
    workers: int = WORKERS,
) -> dict[str, float]:
    """Compile one step of a configuration without running it, and count its traffic.

    Args:
        row: the configuration.
        shapes: shapes of the float32 parameters, by name; ResNet-50's by default.
        workers: number of workers; needs as many host devices.

    Returns:
        ``bytes_per_worker`` and ``messages_per_worker`` per step after the warm-up, and
        ``parameters``, the number of parameters.
    """
    import jax
    import jax.numpy as jnp

    from bagua_jax import Workers

    shapes = resnet50() if shapes is None else shapes
    params = {
        name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in shapes.items()
    }
    place = Workers.devices(workers, devices=cpu_backend.devices())
    counted = count(row.algorithm, row.options, params, place)
    return {
        "bytes_per_worker": counted.bytes_per_worker,
        "messages_per_worker": counted.messages_per_worker,
        "parameters": sum(map(math.prod, shapes.values())),
    }


def count(
    algorithm: str, options: Mapping[str, Any], params: Any, place: Workers
) -> WireCount:
    """Compile one step of an algorithm without running it, and count its traffic.

    Args:
        algorithm: name in the registry.
        options: arguments, as in a config.
        params: tree of ``jax.ShapeDtypeStruct``.
        place: the workers; in a hierarchy the algorithm applies between the nodes.

    Returns:
        The traffic of a step after the warm-up.

    Raises:
        ConfigError: if the algorithm rejects a value.
        ValueError: if the algorithm does not support a hierarchy.
    """
    from bagua_jax import wire

    return wire.count(compiled(algorithm, options, params, place))


def compiled(
    algorithm: str, options: Mapping[str, Any], params: Any, place: Workers
) -> jax.stages.Compiled:
    """Compile one step of an algorithm without running it; see :func:`count`."""
    from bagua_jax.training._per_worker import meshes

    meshes.require_own_devices(place, "counting bytes")
    step, args, specs = program(algorithm, options, params, place)
    return place.spmd(step, in_specs=specs).lower(*args).compile()


def run_of(algorithm: str, options: Mapping[str, Any], workers: int) -> Run:
    """Return a run of an algorithm, with arguments as in a config; trace nothing."""
    from bagua_jax.experiments._config import AlgorithmConfig, ExperimentConfig
    from bagua_jax.experiments._setup import catalog

    chosen = AlgorithmConfig(algorithm, arguments=dict(options), may_diverge=True)
    config = ExperimentConfig(
        "survey", "quadratic", algorithms=(chosen,), workers=workers
    )
    return catalog.written_out(chosen, config)


def program(
    algorithm: str,
    options: Mapping[str, Any],
    params: Any,
    place: Workers,
    wrap: Callable[..., Any] | None = None,
) -> tuple[Callable[..., Any], tuple[Any, ...], tuple[Any, ...]]:
    """Return one step of an algorithm, ready to compile.

    Args:
        algorithm: as in :func:`count`.
        options: as in :func:`count`.
        params: as in :func:`count`.
        place: as in :func:`count`.
        wrap: ``(transform, axis_name) -> transform``, such as
            :func:`bagua_jax.flattened`.

    Returns:
        A per-worker function of (parameters, state) and gradients, the shapes of its
        arguments as passed to ``Workers.spmd``, and their specs.
    """
    import jax
    import jax.numpy as jnp
    import optax

    from bagua_jax import worker_local
    from bagua_jax._internal.extra_args import accepting, extra_args
    from bagua_jax.experiments._setup import catalog

    run = run_of(algorithm, options, place.shape[0])
    axis = place.axis_name
    tx = catalog.transform(run, axis)
    tx = tx if wrap is None else wrap(tx, axis)

    def init():
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), params)
        if catalog.entry(algorithm).own_params:
            zeros = worker_local(zeros, axis)
        return zeros, tx.init(zeros)

    def step(state, grads):
        params, opt_state = state
        # A stand-in that depends on both, so that XLA can drop no message.
        extra = extra_args(lambda x: optax.tree.add(grads, x))
        updates, opt_state = accepting(tx).update(grads, opt_state, params, **extra)
        return optax.apply_updates(params, updates), opt_state

    state = jax.eval_shape(place.spmd(init))
    grads = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((place.num_workers, *x.shape), x.dtype), params
    )
    return step, (state, grads), (place.specs(init), place.spec)


def read() -> dict[str, dict[str, float]]:
    """Return the numbers of the last survey by configuration."""
    path = resources.files("bagua_jax.experiments._advice.catalog") / "survey.json"
    return json.loads(path.read_text("utf-8"))
