"""Compare two steps by their bytes, and by their predicted times on a cluster."""

import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax._internal.arguments import require
from bagua_jax._internal.text.columns import columns
from bagua_jax.network import GBIT, Network, load
from bagua_jax.planning._steps import (
    CUBLAS,
    FLAGS,
    MISPRICED,
    Doubt,
    Step,
    fastest,
    predict,
    written,
)
from bagua_jax.planning.clusters import Cluster
from bagua_jax.planning.compiling import Compiled, Constants, MissingCompiler
from bagua_jax.wire._audit import Audit, compare_bytes
from bagua_jax.wire._axes import mesh_of

MIN_GAIN = 1.05
"""The smallest predicted gain for which a change is advised."""

_SPEEDS = np.geomspace(1e-3, 1e4, 701)  # Gbit/s per GPU at which steps are compared
_FAST = 400.0  # Gbit/s per GPU
_ROUNDS = 3  # the most further links for which both steps are compiled
_TRACE = "Pass jax.jit(step).trace(*args); the arguments may be ShapeDtypeStructs."


def audit(
    plain_compiled: Any,
    new_compiled: Any,
    top: int = 3,
    *,
    cluster: str | Cluster | None = None,
    network: str | Path | Network | None = None,
    ports: int | None = None,
) -> Audit:
    """Compare two steps: their bytes, their memory, and their times on a cluster.

    Bytes are counted as by :func:`bagua_jax.wire.count`; nothing runs. For each axis of
    the mesh, the report has the bytes whose receiver is at another place along that
    axis. A message that moves along two axes counts for both.

    Collectives of the new step that are not part of the exchange are added up by the
    line that causes them: the innermost line outside of installed packages, such as
    your call of a flax layer. A line with less than 1 % of the step's bytes is not
    listed. A program from JAX's compilation cache has the line numbers of the day when
    it was compiled. Turn the cache off if you have moved lines since then.

    The report names frozen parameters as a possible cause if the exchange sends clearly
    more than it replaces, or if it saves less than 8 bits would while the step returns
    arrays unchanged.

    If the program does not say how often a branch or a loop runs, the branch that sends
    most is counted, and the loop once. The report lists these assumptions.

    With ``cluster``, both steps are compiled for its GPUs, which need not exist. Each
    gets the better of XLA's default flags and those that pipeline collectives, and the
    report prints the ``XLA_FLAGS`` that give this schedule. It ends with advice, and
    with the speed of link below which the new step is at least 1.05 times as fast. The
    times are predictions of XLA's cost model, which nobody has validated. If that model
    cannot price a tenth of the compute, such as convolutions or fused attention, there
    is no advice. It takes 4 to 15 compilations, which are cached. Operations are then
    named by their scopes instead of their lines.

    Args:
        plain_compiled: the step without this library, as
            ``jax.jit(step).lower(*args).compile()``. A lowered step is compiled. Pass
            that if only one of several processes audits, because on GPUs its own
            ``compile()`` would wait for the others. The text of the optimized HLO gives
            no memory and no axes. With ``cluster``:
            ``jax.jit(step).trace(*args)``, on an ``AbstractMesh`` with as many devices
            as the cluster. Consecutive devices of the mesh are in one node.
        new_compiled: the changed step, in the same form.
        top: the largest number of lines to list.
        cluster: nodes, GPUs per node and their chip, such as ``"4x8:h100"``; also
            ``h200`` and ``b200``.
        network: the network between the nodes: a preset such as ``"100gbit"`` or
            ``"ib400"``, a file, or a :class:`bagua_jax.network.Network`.
        ports: network cards per node, each with the rate of the preset or file. The
            default is 1, or the number in the file.

    Returns:
        A report to print, with the fields ``plain_bytes``, ``new_bytes``,
        ``plain_memory``, ``new_memory``, ``uncompressed_bytes``, ``largest``,
        ``assumptions``, ``axes`` (name -> plain and new bytes), ``times`` and
        ``frozen_bytes``. With a cluster, ``times`` has ``gain``, ``pays_below`` (Gbit/s
        per GPU), ``xla_flags``, ``doubts`` (the reasons to give no advice), and
        ``plain`` and ``new``, each with ``seconds``, ``waiting`` and ``memory``.

    Raises:
        TypeError: if a step is not a program, or is compiled already although there is
            a cluster.
        ValueError: if ``top`` is negative; if the text of a step is not understood; if
            the steps, the cluster and the network do not have the same devices.
        bagua_jax.planning.MissingCompiler: if XLA's compiler for GPUs is not installed.
        bagua_jax.planning.CompileError: if XLA fails, or its schedule has a collective
            that the compiled program lacks.

    Example (a step that compresses nothing):
        >>> import jax, jax.numpy as jnp
        >>> x = jax.device_put(jnp.ones((8, 100)), jax.NamedSharding(
        ...     jax.make_mesh((4,), ("data",)), jax.P("data")))
        >>> step = jax.jit(lambda x: x.sum(0)).lower(x).compile()
        >>> report = audit(step, step)
        >>> report.new_bytes, report.uncompressed_bytes, report.largest[0].kind
        (600.0, 600.0, 'all-reduce')
    """
    require(top >= 0, "audit: top must be at least 0", top)
    steps = plain_compiled, new_compiled
    if cluster is None:
        rule, cure = "audit: a network needs a cluster", 'Add cluster="4x8:h100".'
        require(network is None and ports is None, rule, cluster, cure)
        return compare_bytes(*steps, top)
    cluster = _cluster(cluster)
    there = _network(network, ports, cluster)
    lowered = [_lowered(step, cluster) for step in steps]
    try:
        times, compiled = _times(lowered, cluster, Constants.of(there))
    except MissingCompiler as error:
        raise MissingCompiler(str(error).replace("planning.compile", "audit")) from None
    mesh = mesh_of(lowered[0]) or mesh_of(lowered[1])
    report = compare_bytes(compiled[0], compiled[1], top, mesh)
    assumed = [*report.assumptions, *times.plain.assumptions, *times.new.assumptions]
    for step in lowered:  # JAX has no public name for the platforms of a lowered step
        platforms = getattr(getattr(step, "_lowering", None), "_platforms", None)
        if platforms and cluster.platform not in platforms:
            assumed.append(
                f"a step that was lowered for {platforms[0]} is the same on GPUs; pass "
                "the result of .trace instead of .lower"
            )
    limit = there.nccl.port_limit if there.nccl else np.inf
    if cluster.num_nodes > 1 and limit < there.bandwidth[0, -1]:
        assumed.append(
            f"the cards reach their rate, as with RoCE; NCCL's TCP sockets fill only "
            f"{limit / GBIT:.0f} Gbit/s of a card"
        )
    return report._replace(assumptions=tuple(dict.fromkeys(assumed)), times=times)


class Times(NamedTuple):
    """The predicted times of two steps on a cluster."""

    cluster: Cluster
    plain: Step
    new: Step
    pays_below: float  # Gbit/s per GPU; 0 if no slower link helps; inf for all links
    links: Constants | None = None  # as XLA was told

    @property
    def xla_flags(self) -> dict[str, str]:
        """For ``"plain"`` and ``"new"``, the ``XLA_FLAGS`` that give its schedule."""
        steps = {"plain": self.plain, "new": self.new}
        return {k: written(x.flags, self.cluster, self.links) for k, x in steps.items()}

    @property
    def doubts(self) -> tuple[str, ...]:
        """The guesses about so much of the compute that the report gives no advice."""
        assumed = *self.plain.assumptions, *self.new.assumptions
        return tuple(dict.fromkeys(str(x) for x in assumed if isinstance(x, Doubt)))

    @property
    def gain(self) -> float:
        """How many times as fast as the plain step the new one is."""
        return self.plain.seconds / self.new.seconds

    def __str__(self) -> str:
        """Return a table of both steps, and the advice."""
        title = f"PREDICTION of XLA's cost model for {self.cluster.text}"
        if self.cluster.num_nodes > 1:
            title += f", {self._speed(self.plain.gbit)}"
        steps = {"plain": self.plain, "new": self.new}
        rows: list[Sequence[str]] = [
            ("step", "ms", "ms waiting", "GB per GPU", "best flags")
        ]
        for name, x in steps.items():
            cells = (f"{1e3 * t:,.1f}" for t in (x.seconds, x.waiting))
            rows.append((name, *cells, f"{x.memory / 1e9:,.2f}", x.flags))
        lines = [title, *(f"  {row}" for row in columns(rows, "<>>><").splitlines())]
        lines.append(
            "  These times need their flags, which also name the link's speed:"
        )
        named = {steps[k].flags: text for k, text in self.xla_flags.items()}
        lines += [f'  {name}: XLA_FLAGS="{text}"' for name, text in named.items()]
        plain, new = (x.seconds - x.waiting for x in steps.values())
        if new < 0.9 * plain:
            lines.append(
                f"  Without waiting, the new step is {1 - new / plain:.0%} shorter. "
                "If both compute the same, that part of the gain is an error of XLA's "
                "model."
            )
        return "\n".join([*lines, self._advice()])

    def _advice(self) -> str:
        if self.doubts:
            return (
                "No advice, because the compute cannot be trusted. It rests on the "
                f"guess that {', and that '.join(self.doubts)}. Measure a step on one "
                "GPU, and pass its seconds to bagua-jax what-if --compute."
            )
        text = f"The new step is predicted to be {self.gain:.2f} times as fast."
        if self.gain < MIN_GAIN:
            shown = min(self.gain, MIN_GAIN - 0.01)  # not rounded up to the limit
            text = f"Keep the plain step. The new one is predicted to be {shown:.2f} "
            text += "times as fast."
        if self.cluster.num_nodes == 1:
            return text
        gains = f"{MIN_GAIN - 1:.0%} or more"
        if not self.pays_below:
            return f"{text} No slower link lets it gain {gains}."
        if self.pays_below == np.inf:
            return f"{text} It gains {gains} on every faster link, too."
        return f"{text} It gains {gains} below about {self._speed(self.pays_below, 2)}."

    def _speed(self, gbit: float, digits: int = 3) -> str:
        own, node = (
            f"{float(f'{x:.{digits}g}'):g}"
            for x in (gbit, gbit * self.cluster.per_node)
        )
        return f"{own} Gbit/s per GPU ({node} per node)"


def _times(
    lowered: Sequence[jax.stages.Lowered], cluster: Cluster, constants: Constants
) -> tuple[Times, list[Compiled]]:
    """Predict both steps at their best flags, and find the link at which they tie."""

    def compile(k: int, links: Constants, flags: str) -> tuple[Step, Compiled]:
        print(
            f"audit: compiling the {('plain', 'new')[k]} step with {flags} flags for "
            f"{cluster.text}"
            + f", {8 * links.nic_speed_gbps:.3g} Gbit/s"
            * (cluster.num_nodes > 1),
            file=sys.stderr,
            flush=True,
        )
        return predict(lowered[k], cluster, links, flags)

    # XLA lets a product that it prices too high hide messages, and schedules no other
    # work beside them. So a correction of its time afterwards is not enough.
    usual = [compile(k, constants, "default") for k in (0, 1)]
    guesses = [x for step, _ in usual for x in step.assumptions if isinstance(x, Doubt)]
    sets = [flags + CUBLAS * (MISPRICED in guesses) for flags in FLAGS]
    tried = [
        [usual[k] if x == "default" else compile(k, constants, x) for x in sets]
        for k in (0, 1)
    ]
    (plain, first), (new, second) = (min(x, key=lambda x: x[0].seconds) for x in tried)
    known = [[step for step, _ in each] for each in tried]
    below = _pays_below(known[0], known[1], plain.gbit)
    # XLA orders the instructions differently for each link. That helps the plain step
    # most, so the estimate is too high: compile for a slower link. A gain on every
    # link is believed only if it holds for a fast one.
    for _ in range(_ROUNDS * (cluster.num_nodes > 1)):
        links = [step.gbit for step in known[1]]
        if below == np.inf and max(links) < 0.8 * _FAST:
            gbit = _FAST
        elif not 0 < below < np.inf or any(0.8 < below / x < 1.25 for x in links):
            break
        else:
            gbit = (below * max((x for x in links if x < below), default=below)) ** 0.5
        there = constants._replace(nic_speed_gbps=gbit / 8)
        known[0] += [compile(0, there, flags)[0] for flags in sets]
        flags = min(known[1], key=lambda step: step.at(gbit)).flags
        known[1].append(compile(1, there, flags)[0])
        below = _pays_below(known[0], known[1], plain.gbit)
    return Times(cluster, plain, new, below, constants), [first, second]


def _pays_below(plain: Sequence[Step], new: Sequence[Step], gbit: float) -> float:
    """Return the speed nearest to ``gbit`` at which the advice changes.

    Each step has several schedules, among them its best one for ``gbit``.
    """

    def gains(speed: float) -> bool:
        return fastest(plain, speed) >= MIN_GAIN * fastest(new, speed)

    best = [min(x.seconds for x in steps if x.gbit == gbit) for steps in (plain, new)]
    if best[0] >= MIN_GAIN * best[1]:
        return float(next((x for x in _SPEEDS if x > gbit and not gains(x)), np.inf))
    return float(next((x for x in _SPEEDS[::-1] if x < gbit and gains(x)), 0.0))


def _cluster(given: str | Cluster) -> Cluster:
    if not isinstance(given, Cluster):
        given = Cluster.parse(f"{given}" + ":h100" * (":" not in f"{given}"))
    require(
        given.has_timeline,
        "audit: XLA predicts times only for clusters of h100, h200 and b200",
        given.text,
        "For bytes and memory, leave out cluster=, and pass the results of "
        "bagua_jax.planning.compile_lowered.",
    )
    return given


def _network(given: Any, ports: int | None, cluster: Cluster) -> Network:
    if isinstance(given, Network):
        cure = f"Use network.preset(name, {cluster.num_nodes}, {cluster.per_node})."
        require(ports is None, "audit: a Network has its own ports", ports)
        there = given
    else:
        require(
            given is not None or cluster.num_nodes == 1,
            f"audit: the nodes of {cluster.text} need a network",
            given,
            'Add network="100gbit", and with ports= the number of cards per node.',
        )
        cure, given = "Correct the file or the cluster.", given or "ib400"
        options = {"per_node": cluster.per_node, "ports": ports, "gpu": cluster.chip}
        there = load(given, cluster.num_devices, **options)
    rule = f"audit: the network must have the nodes of {cluster.text}"
    same = np.array_equal(there.nodes, cluster.nodes)
    require(same, rule, np.bincount(there.nodes).tolist(), cure)
    return there


def _lowered(step: Any, cluster: Cluster) -> jax.stages.Lowered:
    """Lower a step for the cluster's GPUs, if it is not lowered yet."""
    for wrapped in ("traced", "lowered"):  # by NNX and Equinox
        step = getattr(step, wrapped, step)
    if isinstance(step, jax.stages.Traced):
        step = step.lower(lowering_platforms=(cluster.platform,))
    if not isinstance(step, jax.stages.Lowered):
        raise TypeError(
            "audit: with a cluster, each step must be traced and not yet compiled; got "
            f"a {type(step).__name__}. {_TRACE}"
        )
    found = re.search(r"mhlo\.num_partitions = (\d+)", step.as_text())
    devices = int(found[1]) if found else 1
    require(
        devices == cluster.num_devices,
        f"audit: each step must be traced for the {cluster.num_devices} devices of "
        f"{cluster.text}",
        devices,
        f"Shard its arguments on jax.sharding.AbstractMesh({cluster.shape}, ('node', "
        f"'local')), or set JAX_NUM_CPU_DEVICES={cluster.num_devices} before JAX "
        "starts.",
    )
    return step
