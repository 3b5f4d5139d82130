"""Lower the training step of each algorithm of an experiment for some devices."""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax import Workers, planning
from bagua_jax._internal.patches import cpu_backend
from bagua_jax.experiments._config import ExperimentConfig, Run
from bagua_jax.experiments._setup import catalog, own_fields
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.experiments._setup.data.feed import feed
from bagua_jax.experiments._step.program import functions
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments.config.messages import (
    ConfigError,
    RunError,
    describe_exception,
)
from bagua_jax.planning import Cluster


class Place(NamedTuple):
    """The devices that a step is compiled for.

    Attributes:
        cluster: target of ahead-of-time compilation; ``None`` for host devices.
        workers: number of workers.
        nodes: the node of each device; ``None`` if all links are equal.
        hierarchy: whether workers of a node average in full precision, so that the
            algorithm applies between nodes only.
        per_device: workers that share each device of a cluster.
    """

    cluster: Cluster | None
    workers: int
    nodes: np.ndarray | None
    hierarchy: bool
    per_device: int = 1

    @classmethod
    def of(cls, cluster: Cluster, *, hierarchy: bool, per_device: int = 1) -> "Place":
        """Place ``per_device`` workers on each device of a cluster."""
        nodes = None
        if cluster.num_nodes > 1:
            nodes = np.repeat(np.arange(cluster.num_nodes), cluster.per_node)
        return cls(
            cluster, cluster.num_devices * per_device, nodes, hierarchy, per_device
        )

    @property
    def shape(self) -> int | tuple[int, int]:
        """Shape of the mesh: workers, or (nodes, workers per node) in a hierarchy."""
        if not self.hierarchy or self.nodes is None:
            return self.workers
        num_nodes = 1 + int(self.nodes[-1])
        return num_nodes, self.workers // num_nodes

    @property
    def peers(self) -> int:
        """Number of participants of the algorithm: workers, or nodes of a hierarchy."""
        return self.shape if isinstance(self.shape, int) else self.shape[0]

    def mesh(self) -> Workers:
        """Return the workers, on host devices or on an abstract mesh of the cluster.

        Raises:
            ConfigError: if there are too few host devices.
        """
        axis_name = ("node", "local") if self.hierarchy else "workers"
        if self.cluster:
            return Workers.abstract(self.shape, axis_name)
        host = cpu_backend.devices()
        if len(host) < self.workers:
            raise ConfigError(
                f"workers: {self.workers} workers need {self.workers} host devices, "
                f"and there are {len(host)}. Use fewer workers, or --target with a "
                "cluster."
            )
        return Workers.devices(self.shape, axis_name, devices=host[: self.workers])


def lower_each(
    config: ExperimentConfig,
    place: Place,
    take: Callable[[Run, jax.stages.Lowered], None],
    say: Callable[[str], None],
) -> list[str]:
    """Lower the training step of each algorithm of an experiment.

    Args:
        config: an experiment; ``place`` determines the number of workers.
        place: the devices.
        take: called with each run and its lowered step.
        say: called with the label of the next algorithm.

    Returns:
        An error message for each algorithm that failed.

    Raises:
        ConfigError: if the config does not support that many workers, or there are too
            few host devices.
        RunError: if the task fails, or the cluster's compiler is not installed.
    """
    workers = place.mesh()
    config = own_fields.shared(config, "this command")
    runs = catalog.resolve(dataclasses.replace(config, workers=place.peers, per_node=1))
    there = dataclasses.replace(config, workers=place.workers, per_node=1, placement="")
    made = inputs.of(there)
    task = made.task
    data = made.data
    params = jax.eval_shape(task.init, jax.random.key(config.seed))
    there._require_equal_shares()
    size = there.samples
    if size == "full":
        size = feed(there, data).batch_size
    shape = place.workers, size
    batch = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((*shape, *x.shape[1:]), x.dtype), data.train
    )

    def lower(run: Run) -> jax.stages.Lowered:
        init, step = functions(RunParts(run, task), workers.axis_name)
        in_specs = (workers.specs(init, params), workers.spec)
        state = jax.eval_shape(workers.spmd(init), params)
        # Donate the old state, as a training loop does.
        options: Any = {"donate_argnums": 0}
        if place.cluster is None:
            return workers.spmd(step, in_specs, **options).lower(state, batch)
        return planning.lower(
            step,
            (state, batch),
            place.cluster,
            in_specs=in_specs,
            axis_name=workers.axis_name,
            per_device=place.per_device,
            **options,
        )

    failures = []
    for run in runs:
        say(run.label)
        try:
            take(run, lower(run))
        except ConfigError:
            raise
        except planning.MissingCompiler as error:
            raise RunError(str(error)) from error
        except Exception as error:
            failures.append(f"{run.label}: {describe_exception(error)}")
    return failures
