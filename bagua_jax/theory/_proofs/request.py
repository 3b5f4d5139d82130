"""Read the arguments that all proofs share: a method, its compressors and a model."""

import contextlib
import functools
import importlib
import inspect
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import jax
import numpy as np

from bagua_jax import compressors
from bagua_jax._internal import arguments, baselines
from bagua_jax._internal.partials import unbound
from bagua_jax._internal.system import extras
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.compressors.text import from_text
from bagua_jax.theory import _arguments, _by_name, _derived, _names
from bagua_jax.theory._by_name import AXIS
from bagua_jax.theory._proofs import clock, members, reading
from bagua_jax.theory._proofs.program import Compressors

Constants = float | Mapping[str, float] | None

NEEDS_FLOAT64 = (
    "it trains in float64. Once its constants are rounded to float32, a long run "
    "leaves the optimum"
)

_SOME_LENGTH = 1024


class Request:
    """A method that ``caller`` is asked about; see the arguments of ``worst_case``."""

    def __init__(
        self,
        caller: str,
        algorithm: str | Callable[..., Any],
        options: dict[str, Any],
        delta: Constants,
        omega: Constants,
        params: Any,
    ):
        try:
            for module in extras.EXTRAS["proofs"]:
                importlib.import_module(module)
        except ImportError as error:
            raise ImportError(extras.missing(error, caller) or str(error)) from None
        of_partial = _compressors_of_partial(caller, algorithm, options)
        algorithm, options = _by_name.resolve(algorithm, options)
        self.caller = caller
        self._algorithm = algorithm
        self._model = None if params is None else _model_of(caller, params)
        others = {name: x for name, x in options.items() if name not in of_partial}
        self._members = of_partial
        self._classes = [
            self._with_draws(each)
            for each in _classes(caller, algorithm, others, delta, omega)
        ]
        self._options = options | self._stand_ins(Compressors.stand_in)

    @contextlib.contextmanager
    def refusing(self) -> Iterator[None]:
        """Compute in float64, and name the caller in errors, also in ``predict``'s."""
        name = getattr(self._algorithm, "__name__", self._algorithm)
        try:
            with _derived.reading(self.caller):
                yield
        except _derived.NoPredictionError as error:
            reason = str(error)
            if any(each.facts.linear for each in self._members.values()):
                reason = reason.replace(clock.SAME_KEY, clock.SHARED_MASK)
            raise ValueError(
                f"{self.caller}: {name!r} has no proof: {reason}."
            ) from error.__cause__
        except NameError as error:
            if "axis" not in str(error) or error.name:  # a misspelled variable
                raise
            raise ValueError(
                f'{self.caller}: the transform must use the axis "{AXIS}". {error}'
            ) from error
        except ValueError as error:
            caller, _, why = str(error).partition(": ")
            if caller != "predict":
                raise
            if re.search("'compressor' is|argument:? 'compressor'", why):
                why += " A compressor is passed exactly if you give delta= or omega=."
            raise ValueError(
                f"{self.caller}: {why.replace('prediction', 'proof')}"
            ) from error.__cause__

    def check_options(self, pairs: list[tuple[float, float]]) -> None:
        """Check and complete the options, for pairs of learning rate and momentum."""
        if isinstance(self._algorithm, str) and not _by_name.is_known(self._algorithm):
            _refuse_baseline(self.caller, self._algorithm)
        self._options = _arguments.read_options(self._algorithm, self._options, pairs)

    def read(
        self,
        workers: int,
        rate: float,
        momentum: float,
        limit: reading.Limit = reading.require_short,
    ) -> reading.Reading:
        """Return the method's steps."""
        make = self._make(self._options, rate, momentum)
        return reading.read(make, workers, rate, self._model, limit, self.caller)

    def require_any_bytes(
        self, code: reading.Reading, rate: float, momentum: float
    ) -> None:
        """Refuse code whose steps depend on the bytes of its compressors."""
        if not self._classes:
            return
        others = (
            self._stand_ins(lambda x, yes=yes: x.with_other_bytes(is_longer=yes))
            for yes in (True, False)
        )
        makes = (self._make(self._options | x, rate, momentum) for x in others)
        reading.require_same_steps(code, makes, rate, self._model)

    def require_used(self, codes: Iterable[reading.Reading]) -> None:
        """Refuse a class of compressors that no step of several workers uses."""
        methods = [code.method for code in codes]
        if methods[0].workers.n == 1:
            return
        steps = (step for each in methods for step in each.prefix + each.cycle)
        used = {source.compressors for step in steps for source in step.sources}
        for each in self._classes:
            if each.error and each not in used:
                constant = "omega" if each.is_random else "delta"
                raise ValueError(
                    f"{self.caller}: {constant} has no effect, because nothing is "
                    f"compressed with the argument {each.argument}. Use that argument "
                    f"in the method, or leave out {constant}."
                )

    def of_compressors(self, result: str) -> list[str]:
        """Say what the result, such as a "rate", assumes of the compressors."""
        lines = []
        for each in self._classes:
            name = "the compressor"
            if len(self._classes) > 1:
                name += f" {each.argument!r}"
            bound = f"E|C(v) - v|^2 <= {each.error:g} |v|^2"
            if each.omega is None:
                lines += [
                    f"{name} is contractive (delta = {each.delta:g}): {bound}. If it "
                    f"is random, its draws are fresh, and the {result} holds in "
                    "expectation"
                ]
                continue
            lines += [
                f"{name} is unbiased (omega = {each.omega:g}): {bound}",
                f"each worker draws independently, and the {result} holds in "
                "expectation. A mask that all workers share is not covered",
            ]
        return lines

    def of_models(self, codes: Iterable[reading.Reading]) -> str:
        """Say for which models the code was read."""
        if self._model is not None:
            sizes = [x.size for x in jax.tree.leaves(self._model)]
            leaves = "1 leaf" if len(sizes) == 1 else f"{len(sizes)} leaves"
            return f"the model is that of params: {leaves}, {sum(sizes):,} numbers"
        models = set.intersection(*(code.models for code in codes))
        listed = "; ".join(
            " + ".join("x".join(map(str, shape)) or "scalar" for shape in shapes)
            for shapes in sorted(models, key=lambda shapes: (len(shapes), shapes))
        )
        return (
            "the code treats your model like those that were tested; pass params= to "
            f"prove it. They have the shapes {listed}"
        )

    def _with_draws(self, stated: Compressors) -> Compressors:
        """Mark a contraction as random, if the partial's compressor is."""
        member = self._members.get(stated.argument)
        if member is None or stated.delta is None or compatibility.is_stateful(member):
            return stated
        return stated._replace(draws=members.is_random(member, _SOME_LENGTH))

    def _stand_ins(
        self, make: Callable[[Compressors], Compressor]
    ) -> dict[str, Compressor]:
        """Return a compressor for the argument of each class."""
        found = {}
        for each in self._classes:
            stand_in = make(each)
            if member := self._members.get(each.argument):
                has_model = self._model is not None
                stand_in = members.instead_of(
                    member, stand_in, each, has_model=has_model
                )
            found[each.argument] = stand_in
        return found

    def _make(
        self, options: dict[str, Any], rate: float, momentum: float
    ) -> Callable[[], Any]:
        make = _arguments.maker(self._algorithm, options, momentum)
        return functools.partial(make, rate)


def as_list(assumptions: Iterable[str]) -> str:
    """Return a wrapped paragraph with a dash for each assumption."""
    return "\n".join(
        textwrap.fill(f"- {line}", 88, subsequent_indent="  ") for line in assumptions
    )


def _compressors_of_partial(
    caller: str, algorithm: Any, options: Mapping[str, Any]
) -> dict[str, Compressor]:
    """Return the compressors that a partial binds, and that no option replaces."""
    function, bound = unbound(algorithm, {})
    while isinstance(function, functools.partial):  # of a make
        bound = function.keywords | bound
        function = function.func
    if isinstance(text := bound.get("compressor"), str):
        bound["compressor"] = from_text(text, compressors.REGISTRY, caller)
    return {
        name: x
        for name, x in bound.items()
        if isinstance(x, Compressor) and name not in options
    }


def _refuse_baseline(caller: str, name: str) -> None:
    """Answer a paper's name with the call that proves its method, if there is one."""
    if not (baseline := baselines.find(name)):
        return
    if reason := _names.NOT_LINEAR.get(baseline.algorithm):
        raise _derived.NoPredictionError(reason)
    words = [repr(baseline.algorithm)]
    for key, value in baseline.options.items():
        if key == "compressor":
            facts = from_text(str(value), compressors.REGISTRY, caller).facts
            words.append("omega=..." if facts.unbiased else "delta=...")
        elif key != "learning_rate":
            words.append(f"{key}={value!r}")
    call = f"{caller}({', '.join(words)}, ...)"
    raise ValueError(f"{caller}: {baseline.advice(call)}")


def _model_of(caller: str, params: Any) -> Any:
    """Return the shapes and types of the user's parameters."""
    cure = "Pass the tree that the optimizer gets, or jax.eval_shape of its init."
    leaves = jax.tree.leaves_with_path(params)
    arguments.require(bool(leaves), f"{caller}: params must have a leaf", params, cure)
    for path, x in leaves:
        is_array = hasattr(x, "dtype") and hasattr(x, "shape")
        arguments.require(
            is_array and x.dtype in (np.float32, np.float64) and 0 not in x.shape,
            f"{caller}: params{jax.tree_util.keystr(path)} must be an array of "
            "float32 or float64 that is not empty",
            f"{x.dtype}{list(x.shape)}" if is_array else x,
            f"{cure} Narrower types round every step, which no proof covers.",
        )
    # A float64 array of NumPy trains in float32, unless JAX is set to 64 bits.
    as_trained = jax.dtypes.canonicalize_dtype
    return jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, as_trained(x.dtype)), params
    )


def _open_arguments(algorithm: Any, options: Mapping[str, Any]) -> dict[str, bool]:
    """Return the arguments that have no value yet, and whether each needs one."""
    if not callable(algorithm):
        return {}
    return {
        name: each.default is each.empty
        for name, each in list(inspect.signature(algorithm).parameters.items())[1:]
        if name not in options
        and each.kind not in (each.VAR_KEYWORD, each.VAR_POSITIONAL)
    }


def _classes(
    caller: str,
    algorithm: Any,
    options: Mapping[str, Any],
    delta: Constants,
    omega: Constants,
) -> list[Compressors]:
    """Decide which argument gets which class of compressors."""
    given = {k: v for k, v in {"omega": omega, "delta": delta}.items() if v is not None}
    named = {k: dict(v) for k, v in given.items() if isinstance(v, Mapping)}
    plain = {k: v for k, v in given.items() if not isinstance(v, Mapping)}
    taken = {**options, **named.get("omega", {}), **named.get("delta", {})}
    is_required = _open_arguments(algorithm, taken)
    names = [name for name in is_required if is_required[name]]
    by_name = "Name the arguments, as in omega={'up': 3}, delta={'down': 0.5}."
    if len(plain) == 2:
        arguments.require(
            len(names) == 2,
            f"{caller}: at most one of delta and omega may be a number, unless the "
            "algorithm is make(learning_rate, unbiased, contractive)",
            (delta, omega),
            by_name,
        )
        named = {k: {name: plain[k]} for k, name in zip(plain, names, strict=True)}
    else:
        if "compressor" in (*is_required, *options) or not is_required:
            names = ["compressor"]
        names = names or list(is_required)[:1]
        named |= {k: dict.fromkeys(names, value) for k, value in plain.items()}
    classes = []
    for name, value in named.get("omega", {}).items():
        why = "For randk(q) it is 1 / q - 1."
        arguments.require_within(caller, "omega", value, 0, cure=why)
        classes.append(Compressors(name, omega=float(value)))
    for name, value in named.get("delta", {}).items():
        arguments.require_share(caller, "delta", value, "For top-k it is k / d.")
        arguments.require(
            name not in named.get("omega", {}),
            f"{caller}: an argument must have at most one of delta and omega",
            name,
            by_name,
        )
        classes.append(Compressors(name, delta=float(value)))
    for name in (each.argument for each in classes if each.argument in options):
        raise ValueError(
            f"{caller}: delta and omega stand for every compressor of their class. "
            f"Leave out the option {name}."
        )
    return classes
