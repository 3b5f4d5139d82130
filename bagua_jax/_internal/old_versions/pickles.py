"""Read a pickle of any release, whose classes may have moved or gone."""

import dataclasses
import importlib
import pickle
from collections.abc import Mapping
from typing import IO, Any, ClassVar, NoReturn

from bagua_jax._internal.old_versions import layouts, renamed_arguments

_STEP = "experiments._step.step"

MODULES: Mapping[str, str] = {
    "_internal.added_fields": "_internal.old_versions.added_fields",
    "algorithms.memory": "error_feedback",
    "experiments.config": "experiments._config",
    "experiments.config._conditions": "experiments._config.conditions",
    "experiments.config._experiment": "experiments._config.experiment",
    "experiments.config._methods": "experiments._config.methods",
    "experiments.config.claims": "experiments._config.claims",
    "experiments.config.links": "experiments._setup.by_speed",
    "experiments.data": "experiments.tasks.data",
    "experiments.measure": "experiments.studies.measure",
    "experiments.runs._training.gradients": "experiments._step.gradients",
    "experiments.runs._training.program": _STEP,
    "experiments.runs._training.step": _STEP,
    "experiments.runs.program": _STEP,
    "experiments.spec": "experiments._config",
    "experiments.spec.claims": "experiments._config.claims",
    "experiments.spec.config": "experiments._config",
    "experiments.spec.links": "experiments._setup.by_speed",
    "experiments.train": _STEP,
    "guards": "training.guards",
    "loss_scale": "training.loss_scale",
    "sharding": "training.sharding",
    "training.worker_gradients": "training._global_batch.worker_gradients",
    "worker_gradients": "training._global_batch.worker_gradients",
    "workers": "training.workers",
    "wrappers": "training.wrappers",
}
"""The old and the new path in ``bagua_jax`` of each module with classes of data."""

NAMES: Mapping[tuple[str, str], str] = {
    ("bagua_jax.buckets", "Plan"): "Layout",
    ("bagua_jax.theory.predict", "_Estimate"): "Prediction",
}
"""The new name of each renamed class."""

ATTRIBUTES: Mapping[str, tuple[str, ...]] = {
    "_frozen": ("frozen_bytes",),
    "_of_loss": ("gap", "gradient_norm_sq"),
    "_standard_error": ("standard_error",),
    "links": ("links",),
}
"""The fields of ``Audit``, ``Prediction`` and ``Times`` that an attribute once held."""


class Lost:
    """Stands for a function or an object that a pickle names, and that has gone."""

    def __init__(self, name: str):
        self.name = name

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raise, because only data open across versions."""
        raise RuntimeError(
            f"{self.name} was pickled, and no longer exists. Make the function again."
        )

    def __repr__(self) -> str:
        return f"Lost({self.name!r})"


def load(file: IO[bytes]) -> tuple[Any, list[str]]:
    """Return the pickled object, and the names that a :class:`Lost` stands for."""
    unpickler = _Unpickler(file)
    return unpickler.load(), unpickler.lost


def find(module: str, name: str) -> Any:
    """Return what a pickle means by a name; raise if that does not exist."""
    if moved := MODULES.get(module.removeprefix("bagua_jax.")):
        module = f"bagua_jax.{moved}"
    found = importlib.import_module(module)
    for part in NAMES.get((module, name), name).split("."):
        found = getattr(found, part)
    return found


def _is_ours(module: str) -> bool:
    return module.partition(".")[0] == "bagua_jax"


def _is_our_plain_tuple(thing: Any) -> bool:
    """Return whether this is a named tuple of this package that takes no attributes."""
    is_plain = isinstance(thing, tuple) and not hasattr(thing, "__dict__")
    return is_plain and _is_ours(type(thing).__module__)


# Only the unpickler that is written in Python lets a subclass change its steps.
class _Unpickler(pickle._Unpickler):
    stack: list[Any]
    memo: dict[int, Any]

    def __init__(self, file: IO[bytes]):
        super().__init__(file)
        self.lost: list[str] = []

    def _lose(self, name: str) -> Lost:
        self.lost.append(name)
        return Lost(name)

    def find_class(self, module: str, name: str) -> Any:
        try:
            if _is_ours(module):
                return find(module, name)
            return super().find_class(module, name)
        except (ImportError, AttributeError):
            return self._lose(f"{module}.{name}")

    def _call(self) -> None:
        args, function = self.stack.pop(), self.stack.pop()
        if isinstance(function, Lost):
            self.stack.append(function)
            return
        try:
            found = function(*args)
        except (ImportError, AttributeError):
            # These two look up a method, and a module that a closure uses.
            if function.__name__ not in ("getattr", "subimport"):
                raise
            found = self._lose(args[-1])
        self.stack.append(found)

    def _new(self) -> None:
        args, cls = self.stack.pop(), self.stack.pop()
        self.stack.append(cls if isinstance(cls, Lost) else self._made(cls, args))

    def _made(self, cls: Any, args: tuple) -> Any:
        if not _is_ours(cls.__module__):
            return cls.__new__(cls, *args)
        for layout in layouts.layouts_of(cls):
            if len(layout.names) == len(args):
                return layouts.old_class(cls, layout.fields)(*args)
        try:
            made = cls.__new__(cls, *args)
        except TypeError:  # a tuple in a closure had other fields
            return self._lose(f"{cls.__module__}.{cls.__name__}")
        for field in dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ():
            if field.default_factory is not dataclasses.MISSING:  # it may be new
                object.__setattr__(made, field.name, field.default_factory())
        return made

    def _build(self) -> None:
        if isinstance(self.stack[-2], Lost):
            self.stack.pop()
            return
        if _is_our_plain_tuple(self.stack[-2]):
            self._fill_fields(self.stack.pop())
            return
        pickle._Unpickler.dispatch[pickle.BUILD[0]](self)  # pyright: ignore[reportArgumentType]
        made = self.stack[-1]
        if type(made).__name__ == "AlgorithmConfig" and _is_ours(type(made).__module__):
            arguments = renamed_arguments.translate(made.name, made.arguments)
            object.__setattr__(made, "arguments", arguments)

    def _fill_fields(self, attributes: Mapping[str, Any]) -> None:
        """Replace the last tuple by one that has its stored attributes as fields."""
        fields = {}
        for attribute, value in attributes.items():
            names = ATTRIBUTES[attribute]
            fields.update(zip(names, value if names[1:] else [value], strict=True))
        old = self.stack.pop()
        new = old._replace(**fields)
        self.memo.update({key: new for key, x in self.memo.items() if x is old})
        self.stack.append(new)

    dispatch: ClassVar = pickle._Unpickler.dispatch | {  # pyright: ignore
        pickle.REDUCE[0]: _call,
        pickle.NEWOBJ[0]: _new,
        pickle.BUILD[0]: _build,
    }
