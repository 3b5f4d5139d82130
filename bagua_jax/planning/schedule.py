"""Read the schedule that XLA writes for a GPU program, with predicted times."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from bagua_jax._internal.text.escapes import unquote

__all__ = ["Computation", "Instruction", "Schedule", "read_schedule"]


class Instruction(NamedTuple):
    """One instruction of a computation.

    Attributes:
        name: name of the instruction.
        opcode: such as ``fusion``; for an asynchronous collective, its own opcode with
            ``-start`` or ``-done``.
        path: op_name metadata.
        start: microseconds from the start of its computation; -1 if not scheduled.
        end: end time, in the same units as ``start``.
        cost: duration in microseconds by the cost model; -1 if the model has no
            estimate. For the start of a collective, it is the time until the collective
            is done.
        operands: names of operands; only for the end of a collective.
        calls: names of the computations that a loop or branch calls.
        trips: number of iterations of a loop, if the compiler knows it.
    """

    name: str
    opcode: str
    path: str
    start: float
    end: float
    cost: float
    operands: tuple[str, ...] = ()
    calls: tuple[str, ...] = ()
    trips: int | None = None


class Computation(NamedTuple):
    """The instructions of a computation, in order of time if it is scheduled."""

    name: str
    scheduled: bool
    instructions: tuple[Instruction, ...]


class Schedule(NamedTuple):
    """XLA's schedule: the entry computation first, then those of loops and branches.

    Only computations with collectives are scheduled. The others have costs, not times.
    """

    computations: tuple[Computation, ...]

    @classmethod
    def of_json(cls, rows: Sequence[Any]) -> Schedule:
        """Restore a schedule from its JSON form."""
        return cls(
            tuple(
                Computation(
                    name,
                    scheduled,
                    tuple(
                        Instruction._make(map(_list_to_tuple, instruction))
                        for instruction in instructions
                    ),
                )
                for name, scheduled, instructions in rows
            )
        )


def _list_to_tuple(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value


def read_schedule(text: str) -> Schedule:
    """Read the dump of XLA's latency-hiding scheduler, a ScheduleProto in text form.

    Times are its timestamps. Its ``scheduler_statistics`` are ignored, because they
    describe the order before scheduling.

    Args:
        text: content of a ``*.schedule.txt``.

    Raises:
        ValueError: if the text has another form.
    """
    instructions, names, entry, times = _parse_proto(text)
    if entry not in names.values():
        raise ValueError(
            "read_schedule: the text must be a ScheduleProto with an entry computation;"
            f" got {text[:80]!r}."
        )
    by_id = {i["id"]: i for i in instructions}
    wrapped = {  # the collective inside each async wrapper computation
        i["computation"]: i for i in instructions if i["opcode"].startswith(_ASYNC_OPS)
    }

    def opcode(i: dict[str, Any]) -> str:
        if i["opcode"] == "async-start":
            inner = wrapped.get(i["calls"][0], {"opcode": "async"})
            return f"{inner['opcode']}-start"
        if i["opcode"] == "async-done":
            start = by_id[i["operands"][0]]
            return opcode(start).replace("-start", "-done")
        if i["opcode"] == "async-update":
            raise ValueError(
                f"read_schedule: instruction {i['name']} is an async-update, "
                "which is not supported."
            )
        return i["opcode"]

    def cost(i: dict[str, Any]) -> float:
        if i["opcode"] == "async-start":
            i = wrapped.get(i["calls"][0], i)
        found = re.search(_COST_PATTERN, i["backend"])
        return float(found[1]) if found else -1.0

    def convert(i: dict[str, Any], start: float, end: float) -> Instruction:
        done = i["opcode"].endswith("-done")
        trips = re.search(r'known_trip_count\\":\{\\"n\\":\\"(\d+)', i["backend"])
        branches = i["opcode"] in ("while", "conditional", "call")
        return Instruction(
            name=i["name"],
            opcode=opcode(i),
            path=i["path"],
            start=start,
            end=end,
            cost=cost(i),
            operands=tuple(by_id[o]["name"] for o in i["operands"]) if done else (),
            calls=tuple(names[c] for c in i["calls"]) if branches else (),
            trips=int(trips[1]) if trips else None,
        )

    rows: dict[str, list[Instruction]] = {name: [] for name in names.values()}
    for i in instructions:
        if i["computation"] not in times:
            rows[names[i["computation"]]].append(convert(i, -1.0, -1.0))
    for computation, order in times.items():
        rows[names[computation]] = [convert(by_id[k], *span) for k, *span in order]
    scheduled = {names[computation] for computation in times}

    found: dict[str, Computation] = {}
    pending = [entry]
    while pending:  # computations that the entry calls, directly or not
        name = pending.pop()
        if name not in found:
            found[name] = Computation(name, name in scheduled, tuple(rows[name]))
            pending += [call for i in rows[name] for call in i.calls]
    return Schedule(tuple(found.values()))


_ASYNC_OPS = ("all-", "collective-", "ragged-all-", "reduce-scatter")
_COST_PATTERN = r'exec_time_us\\":([\d.e+-]+)[^{}]*\\"name\\":\\"sol\\"'


def _parse_proto(text: str) -> tuple[list[dict[str, Any]], dict[int, str], str, dict]:
    """Parse the fields of the proto that :func:`read_schedule` needs.

    Returns:
        The instructions, with the id of their computation; the names of computations by
        id; the name of the entry computation; and for each scheduled computation its
        (instruction id, start, end), in order.
    """
    instructions: list[dict[str, Any]] = []
    names: dict[int, str] = {}
    times: dict[int, list[tuple[int, float, float]]] = {}
    entry, name, first = "", "", 0
    order: list[dict[str, float]] = []
    scheduled = -1
    stack: list[str] = []
    for line in text.splitlines():
        line = line.strip()
        if line.endswith("{"):
            stack.append(line[:-1].rstrip(": "))
            where = tuple(stack)
            if where == _INSTRUCTION:
                instructions.append(
                    {"operands": [], "calls": [], "path": "", "backend": ""}
                )
            elif where == _COMPUTATION:
                first = len(instructions)
            elif where == _SCHEDULE_ENTRY:
                order.append({})
            elif where == _SCHEDULE:
                order, scheduled = [], -1
        elif line == "}":
            if tuple(stack) == _SCHEDULE:
                times[scheduled] = [
                    (
                        int(t["id"]),
                        t.get("start_timestamp_cycles", 0.0),  # the proto omits zeros
                        t.get("end_timestamp_cycles", 0.0),
                    )
                    for t in order
                ]
            stack.pop()
        else:
            key, _, value = line.partition(": ")
            where = tuple(stack)
            if where == _INSTRUCTION:
                if key in ("name", "opcode"):
                    instructions[-1][key] = value[1:-1]
                elif key == "id":
                    instructions[-1]["id"] = int(value)
                elif key == "operand_ids":
                    instructions[-1]["operands"].append(int(value))
                elif key == "called_computation_ids":
                    instructions[-1]["calls"].append(int(value))
                elif key == "backend_config":
                    instructions[-1]["backend"] = value
            elif where == _METADATA and key == "op_name":
                instructions[-1]["path"] = unquote(value)
            elif where == _COMPUTATION and key == "name":
                name = value[1:-1]
            elif where == _COMPUTATION and key == "id":
                names[int(value)] = name
                for instruction in instructions[first:]:
                    instruction["computation"] = int(value)
            elif where == _MODULE and key == "entry_computation_name":
                entry = value[1:-1]
            elif where == _SCHEDULE_ENTRY and key in _ENTRY_KEYS:
                order[-1][key] = float(value)
            elif where == _SCHEDULE and key == "computation_id":
                scheduled = int(value)
    return instructions, names, entry, times


_MODULE = ("hlo_module",)
_COMPUTATION = (*_MODULE, "computations")
_INSTRUCTION = (*_COMPUTATION, "instructions")
_METADATA = (*_INSTRUCTION, "metadata")
_SCHEDULE = ("computation_schedules",)
_SCHEDULE_ENTRY = (*_SCHEDULE, "instructions")
_ENTRY_KEYS = ("id", "start_timestamp_cycles", "end_timestamp_cycles")
