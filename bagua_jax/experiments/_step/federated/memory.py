"""The memory that a server's clients need."""

import jax
from jax.sharding import PartitionSpec as P

from bagua_jax import processes
from bagua_jax._internal.system.memory import memory_bytes
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._step import devices
from bagua_jax.experiments._step.federated import dealing, old_models, store
from bagua_jax.experiments._step.federated.parts import size_of
from bagua_jax.experiments._step.federated.roles import Role, Roles
from bagua_jax.experiments._step.federated.round import Round
from bagua_jax.experiments.config.messages import ConfigError


def cohort_bytes(roles: Roles, functions: Round | None) -> int:
    """Predict the bytes of a cohort's models and states on a device.

    With ``local_epochs`` these are the handovers and one working copy of them.
    Otherwise each client has a train state and a gradient. Activations are left out.
    """
    run = roles.run
    count = len(devices.for_cohorts(run))
    if functions is None:
        held = [leaf.like for leaf in roles.leaves if leaf.rows], roles.shapes.params
        return run.taking * size_of(held) // count
    total = 0
    for x in jax.tree.leaves(functions.handover_shapes):
        stack = jax.ShapeDtypeStruct((run.taking, *x.shape), x.dtype)
        is_divided = (
            not functions.needs_samples and dealing.spec_of(stack, count) != P()
        )
        total += size_of(stack) // (count if is_divided else 1)
    return 2 * total


def require_room(run: Run, roles: Roles, functions: Round | None) -> None:
    """Refuse a run whose clients' state, or whose cohort, cannot fit into memory."""
    each = size_of(roles.having(Role.CLIENT, roles.shapes))
    count = store.most_clients(run)
    host = memory_bytes()
    if (run.is_sampled or roles.is_hosted) and 2 * each * count > host:
        raise ConfigError(
            f"algorithms.{run.label}: each client keeps {each / 1e6:,.3f} MB between "
            f"its rounds, so up to {count:,} clients need {each * count / 1e9:,.1f} GB "
            f"of memory, and twice that to resume. This machine has {host / 1e9:,.1f}"
            " GB. Use fewer workers or rounds, or clients without state, such as "
            "local_sgd with local_epochs."
        )
    if run.where == "processes" and processes.count() == 1:
        return  # `--check` does not know the devices
    local = [
        x for x in devices.for_cohorts(run) if x.process_index == jax.process_index()
    ]
    room = (local[0].memory_stats() or {}).get("bytes_limit") or host // len(local)
    if (needed := cohort_bytes(roles, functions)) > room:
        raise ConfigError(
            f"algorithms.{run.label}: a cohort of {run.taking:,} needs "
            f"{needed / 1e9:,.1f} GB on a device, which has {room / 1e9:,.1f} GB. Use "
            f"a participation of at most {max(1, run.taking * room // needed):,}, or "
            "more accelerators with where: devices."
        )
    if (old := old_models.slots(run) * size_of(roles.server_params)) > room - needed:
        most = max(1, old_models.slots(run) * (room - needed) // old)
        raise ConfigError(
            f"algorithms.{run.label}: the {old_models.slots(run):,} old models of its "
            f"running clients need {old / 1e9:,.1f} GB on a device, which has "
            f"{(room - needed) / 1e9:,.1f} GB left. Use a participation of at most "
            f"{most:,}, or max_staleness: {most - 1} in wait."
        )
