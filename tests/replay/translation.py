"""Rewrite the optimized HLO of a GPU as HLO that XLA's CPU compiler accepts.

Fusions become calls, partitions become replicas, asynchronous operations become
synchronous, and calls of libraries become plain operations. Layouts are dropped, after
the bitcasts that depend on them have been written out.
"""

import dataclasses
import json
import math
import re
from collections.abc import Iterable

import numpy as np

_INSTRUCTION = re.compile(r"\s+(ROOT )?(%\S+) = (.*?) ([a-z][\w-]*)\((.*?)\)(,.*)?$")
_ARRAY = re.compile(r"(\w+)\[([\d,]*)\](?:\{([\d,]*)[^}]*\})?")
_NOTES = re.compile(  # XLA prints them after all attributes that affect the result
    r", (metadata|backend_config|frontend_attributes|sharding|control-predecessors)=.*"
)
_ALIASES = re.compile(r", output_to_operand_aliasing=\{(.*?\))?\}")
_GROUPED = "all-gather", "all-reduce", "reduce-scatter"
_SOLVERS = {
    "cusolver_geqrf_ffi": "Qr",
    "cusolver_orgqr_ffi": "ProductOfElementaryHouseholderReflectors",
}


class UntranslatableError(NotImplementedError):
    """The program has something whose meaning the replay does not know."""


@dataclasses.dataclass(frozen=True)
class _Array:
    dtype: str
    sizes: tuple[int, ...] = ()
    order: tuple[int, ...] = ()  # of the axes in memory, from the slowest

    @classmethod
    def all_in(cls, shape: str) -> list["_Array"]:
        return [
            cls(dtype, _numbers(sizes), _numbers(layout)[::-1])
            for dtype, sizes, layout in _ARRAY.findall(shape)
        ]

    def __str__(self) -> str:
        return f"{self.dtype}[{','.join(map(str, self.sizes))}]"

    @property
    def bits(self) -> int:
        return 8 if self.dtype == "pred" else int(re.findall(r"\d+", self.dtype)[0])

    @property
    def as_stored(self) -> "_Array":
        return _Array(self.dtype, tuple(self.sizes[k] for k in self.order))

    @property
    def widened(self) -> "_Array":
        """The CPU lacks some products of narrow floats; a GPU adds them in float32."""
        is_narrow = "f" in self.dtype and self.bits < 32
        return _Array("f32", self.sizes) if is_narrow else self


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", text)))


def _braced(items: Iterable) -> str:
    return "{" + ",".join(map(str, items)) + "}"


def for_cpus(hlo: str) -> str:
    """Translate the text of a module.

    Raises:
        UntranslatableError: with the instruction that has no translation.
    """
    writer = _Writer()
    for line in hlo[re.search(r"^(%|ENTRY)", hlo, re.M).start() :].splitlines():
        try:
            writer.read(line)
        except UntranslatableError as error:
            raise UntranslatableError(
                f"replay: cannot translate {error}, in {line.strip()[:300]}"
            ) from None
    return re.sub(r"\]\{[^}]*\}", "]", "\n".join(writer.lines))


class _Writer:
    """Collects the new lines. Its methods return the name of their result."""

    def __init__(self):
        self.lines = ["HloModule replayed"]
        self._shapes: dict[str, str] = {}
        self._started: dict[str, tuple[str, str, str]] = {}

    def read(self, original: str) -> None:
        line = re.sub(r"/\*.*?\*/", "", _NOTES.sub("", original))
        if not (found := _INSTRUCTION.match(line)):
            self.lines.append(line)
            return
        root, name, shape, op, operands, attributes = found.groups("")
        self._define(name, shape)
        if op in ("send", "recv", "async-update"):
            raise UntranslatableError(op)
        if op.endswith("-start"):
            attributes = _ALIASES.sub("", attributes)
            self._started[name] = op.removesuffix("-start"), operands, attributes
            return
        if op.endswith("-done"):
            if operands not in self._started:
                raise UntranslatableError("an operation that starts elsewhere")
            op, operands, attributes = self._started[operands]
        attributes = _for_replicas(op, attributes)
        last = self._translate(shape, op, operands.split(", "), attributes, original)
        self.lines[-1] = root + name + self.lines[-1].removeprefix(last)

    def _define(self, name: str, shape: str) -> None:
        """Keep a shape, and those of a tuple's elements under the names of jax 0.12."""
        self._shapes[name] = shape
        if shape.startswith("("):
            elements = re.finditer(rf"{_ARRAY.pattern}|\([^()]*\)", shape[1:])
            for k, element in enumerate(elements):
                self._define(f"{name}#{k}", element[0])

    def _translate(self, shape, op, operands, attributes, original) -> str:
        results = _Array.all_in(shape)
        if op == "constant" and "..." in "".join(operands):
            raise UntranslatableError("a constant that is left out")
        if op in ("fusion", "async"):
            called = re.search(r"calls=(%[\w.-]+)", attributes)[1]
            return self._add(shape, "call", *operands, to_apply=called)
        if op == "partition-id":
            return self._add(shape, "replica-id")
        if op == "bitcast":
            return self._bitcast(*results, *operands)
        if op == "dot":
            product = self._product(*results, operands, attributes)
            return self._add(shape, "convert", product)
        if op == "custom-call":
            return self._library_call(shape, operands, original)
        if op in (*_GROUPED, "collective-permute") and len(operands) > 1:
            pairs = zip(results, operands, strict=True)
            parts = [self._add(array, op, x, rest=attributes) for array, x in pairs]
            return self._add(shape, "tuple", *parts)
        return self._add(shape, op, *operands, rest=attributes)

    def _add(self, shape, op: str, *operands: str, rest: str = "", **named) -> str:
        name = f"%replayed.{len(self.lines)}"
        rest += "".join(f", {key}={value}" for key, value in named.items())
        self.lines.append(f"{name} = {shape} {op}({', '.join(operands)}){rest}")
        return name

    def _array(self, name: str) -> _Array:
        (array,) = _Array.all_in(self._shapes[name])
        return array

    def _full(self, array: _Array, value: object) -> str:
        scalar = self._add(_Array(array.dtype), "constant", str(value))
        return self._add(array, "broadcast", scalar, dimensions="{}")

    def _bitcast(self, new: _Array, x: str) -> str:
        """Write a view of memory as transposes, reshapes and a change of type."""
        old = self._array(x)
        x = self._add(old.as_stored, "transpose", x, dimensions=_braced(old.order))
        if old.dtype != new.dtype:
            word = max(old.bits, new.bits)
            words = math.prod(old.sizes) * old.bits // word
            for array, op in (old, "reshape"), (new, "bitcast-convert"):
                sizes = (words,) if array.bits == word else (words, word // array.bits)
                x = self._add(_Array(array.dtype, sizes), op, x)
        x = self._add(new.as_stored, "reshape", x)
        return self._add(new, "transpose", x, dimensions=_braced(np.argsort(new.order)))

    def _product(self, result: _Array, operands: list[str], axes: str) -> str:
        wide = [self._add(self._array(x).widened, "convert", x) for x in operands]
        return self._add(result.widened, "dot", *wide, rest=axes)

    def _library_call(self, shape: str, operands: list[str], original: str) -> str:
        target = re.search(r'custom_call_target="(.*?)"', original)[1]
        if target in _SOLVERS:
            plain = f'"{_SOLVERS[target]}"'
            return self._add(shape, "custom-call", *operands, custom_call_target=plain)
        if target == "AllocateBuffer":  # its content must not matter
            (result,) = _Array.all_in(shape)
            junk = "true" if result.dtype == "pred" else 77
            return self._full(result, "nan" if "f" in result.dtype else junk)
        if target == "__gpu$TopK":  # without its scratch memory
            values, indices, *_ = _Array.all_in(shape)
            rest = f", k={values.sizes[-1]}, largest=true"
            return self._add(f"({values}, {indices})", "topk", *operands, rest=rest)
        if target in ("__cublas$gemm", "__cublas$lt$matmul"):
            text = original.partition("backend_config=")[2]
            config = json.JSONDecoder().raw_decode(text)[0]["gemm_backend_config"]
            return self._cublas(shape, operands, config)
        raise UntranslatableError(f"a call of {target}")

    def _cublas(self, shape: str, operands: list[str], config: dict) -> str:
        """Write alpha A B + beta C, and leave out the scratch memory."""
        epilogue = {*config["epilogue"].split("_")}
        if epilogue - {"DEFAULT", "BIAS", "RELU"} or config["alpha_imag"]:
            raise UntranslatableError(f"cuBLAS with the epilogue {config['epilogue']}")
        result, *scratch = _Array.all_in(shape)
        wide = result.widened

        def scaled(x, factor):
            return self._add(wide, "multiply", x, self._full(wide, factor))

        axes = "".join(
            f", {key.replace('dimensions', 'dims')}={_braced(numbers)}"
            for key, numbers in config["dot_dimension_numbers"].items()
        )
        x = scaled(self._product(result, operands[:2], axes), config["alpha_real"])
        if config["beta"]:
            addend = self._add(wide, "convert", operands[2])
            x = self._add(wide, "add", x, scaled(addend, config["beta"]))
        if "BIAS" in epilogue:  # along the axis that is fastest in memory
            bias = self._add(self._array(operands[-1]).widened, "convert", operands[-1])
            axis = _braced(result.order[-1:])
            bias = self._add(wide, "broadcast", bias, dimensions=axis)
            x = self._add(wide, "add", x, bias)
        if "RELU" in epilogue:
            x = self._add(wide, "maximum", x, self._full(wide, 0))
        x = self._add(result, "convert", x)
        return self._add(f"({result})", "tuple", x) if scratch else x


def _for_replicas(op: str, attributes: str) -> str:
    """Let a collective between partitions run between replicas."""
    if op in _GROUPED and "use_global_device_ids=true" not in attributes:
        raise UntranslatableError("groups that do not list devices")
    attributes = re.sub(r", (channel_id|use_global_device_ids)=\w+", "", attributes)
    return re.sub(
        r"(?<=replica_groups=)mesh\[(.*?)\](.*?)\{(.*?)\}", _listed, attributes
    )


def _listed(groups: re.Match) -> str:
    """List the groups that are given as axes of a mesh; the CPU misreads that form."""
    mesh, order, along = groups.groups()
    if order.strip() or ":" in along:
        raise UntranslatableError("a reordered mesh, or a part of an axis")
    sizes = {name: int(n) for name, n in re.findall(r"'(\w+)'=(\d+)", mesh)}
    axes = [[*sizes].index(name) for name in re.findall(r"'(\w+)'", along)]
    devices = np.arange(math.prod(sizes.values())).reshape([*sizes.values()])
    width = math.prod(devices.shape[k] for k in axes)
    rows = np.moveaxis(devices, axes, range(-len(axes), 0)).reshape(-1, width)
    return _braced(map(_braced, rows))
