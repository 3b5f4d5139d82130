"""Trace what a run computes, and digest that with its data.

Only the functions of one worker are traced, and they are not compiled. A command traces
once for all seeds and learning rates of a method.
"""

import contextlib
import dataclasses
import functools
import inspect
import sys
import warnings
from collections.abc import Callable, Collection, Sequence
from importlib import metadata
from typing import Any

import jax
import numpy as np

from bagua_jax import Workers
from bagua_jax._internal import placeholders
from bagua_jax._internal.jaxprs import digests
from bagua_jax._internal.jaxprs.digests import Digest
from bagua_jax._internal.system.own_code import is_installed
from bagua_jax.experiments._config import Run, names, own_code
from bagua_jax.experiments._costs import clock
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup import building, catalog, personal, server
from bagua_jax.experiments._setup.data import precision
from bagua_jax.experiments._step import federated, float64, gradients, stepping
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.step import Inputs, functions
from bagua_jax.experiments._store.traces import LOADER, Trace
from bagua_jax.experiments.tasks import Data, Task, _fingerprint, _from_loss
from bagua_jax.experiments.tasks._fingerprint import Exact
from bagua_jax.processes.facts import code_identity

_ALWAYS_USED = "jax", "jaxlib", "numpy", "optax", "scipy"
_ANY = {"seed": 0, "learning_rate": 0.5}


_Place = tuple[str, str]  # as in scalars.with_inputs


def of(run: Run, task: Task, data: Data, arrays: Exact | None = None) -> Trace:
    """Digest a run, in the present precision; errors are those of its training."""
    task = _from_loss.as_digested(task)
    with warnings.catch_warnings(action="ignore"), jax.disable_jit(False):
        run = clock.timed(run)
        run = building.endless(run) if run.resume_from or run.seconds else run
        source = stepping.source_of(run, task, data)
        program = _shared_program(
            run, task, _inputs_of(source), precision.shapes(data.test)
        )
    if line := run._timeline:  # a user's `slowdown` is in no traced program
        events = (x for x in (line.seconds, line.who, line.ends) if x is not None)
        times = [*map(digests.of_array, events)]
        program = dataclasses.replace(
            program,
            method=digests.of_values(program.method, times),
            coarse=digests.of_values(program.coarse, times),
            setting=digests.of_values(program.setting, run.seed),  # each has its times
        )
    arrays = arrays or _fingerprint.exact(data)
    feed = source.feed
    # The first samples tell a range, which may have millions.
    members = [x[:2] if isinstance(x, range) else x for x in feed.members]
    order = np.concatenate(members), feed.sizes, feed.indices(0, [0])
    partition = [*map(digests.of_array, order)]
    kind = jax.local_devices()[0].device_kind
    has_loader = arrays.is_lazy and names.is_own(run.task)
    return dataclasses.replace(
        program,
        data=digests.of_values(arrays.digest, *partition),
        coarse=digests.of_values(program.coarse, arrays.coarse, *partition),
        opaque=[*program.opaque, LOADER] if has_loader else program.opaque,
        devices=f"{kind} without jit" if jax.config.values["jax_disable_jit"] else kind,
        is_sampled=arrays.is_lazy or arrays.is_large,
    )


def _shared_program(run: Run, task: Task, inputs: Inputs, test: Any) -> Trace:
    """Trace for any seed and learning rate, unless Python's code needs their values."""
    general, places = _for_any_numbers(run)
    key = task.init, repr(general.identity)
    needs_numbers: dict[tuple, bool] = caches.command().needs_numbers
    if places and key not in needs_numbers:
        try:
            return _program(general, places, task, inputs, test)
        except Exception:  # any other error comes again below
            needs_numbers[key] = True
    special, _ = _for_any_numbers(run, but=places)
    return _program(special, [], task, inputs, test)


def _for_any_numbers(
    run: Run, but: Collection[_Place] = ()
) -> tuple[Run, list[_Place]]:
    """Give seeds and learning rates a fixed value; list those that users' code gets."""
    run, _ = building.evaluate(run)
    places = []
    arguments: Any = run.algorithm.arguments
    arguments = arguments.copy()
    for name, value in _ANY.items():
        if type(arguments.get(name)) is type(value) and ("algorithm", name) not in but:
            arguments[name] = value
            places += [("algorithm", name)] * names.is_own(run.algorithm.name)
    optimizer = run.optimizer
    place = "optimizer", "learning_rate"
    is_only_ours = not (
        own_code.has_own_code([optimizer.name, optimizer.learning_rate])
        or "schedule" in catalog.entry(run.algorithm.name)._declared.takes
    )
    if is_only_ours or (type(optimizer.learning_rate) is float and place not in but):
        optimizer = dataclasses.replace(optimizer, learning_rate=_ANY["learning_rate"])
        places += [place] * own_code.has_own_code(optimizer.name)
    algorithm = dataclasses.replace(run.algorithm, arguments=arguments)
    return dataclasses.replace(
        run, seed=0, algorithm=algorithm, optimizer=optimizer
    ), places


def _inputs_of(source: stepping.Source) -> Inputs:
    """Return the shapes of what one worker gets for a step."""
    inputs = source.batch(0, slice(1))
    inputs = inputs if isinstance(inputs, Inputs) else Inputs(inputs)
    if source.run._is_by_rounds:
        inputs = inputs._replace(facts=source.facts(0))
    return precision.shapes(jax.tree.map(lambda x: x[0], inputs))


def _layout(tree: Any) -> str:
    leaves = jax.tree.leaves_with_path(tree)
    return digests.of_values(
        [(jax.tree_util.keystr(path), x.shape, str(x.dtype)) for path, x in leaves]
    )


def _program(
    run: Run, places: Sequence[_Place], task: Task, inputs: Inputs, test: Any
) -> Trace:
    """Digest all but data and devices; the numbers at ``places`` are inputs."""
    shapes = _layout((inputs.batch, test))
    shared = task.init, shapes, run.compute, run.accumulate, jax.enable_x64.value
    setting = digests.of_values(run.identity, places, _layout(inputs))
    tasks: dict[tuple, tuple[Digest, str]] = caches.command().task_digests
    if shared not in tasks:
        tasks[shared] = _of_task(run, task, inputs.batch, test)
    programs: dict[tuple, Trace] = caches.command().program_digests
    if (shared, setting) not in programs:
        model, evaluation = tasks[shared]
        method, state = _of_method(run, places, task, inputs)
        programs[shared, setting] = Trace(
            task=model.exact,
            method=method.exact,
            data="",
            setting=setting,
            inputs=shapes,
            state=_layout(placeholders.emptied(state)),
            outline=evaluation,
            coarse=digests.of_values(model.coarse, method.coarse),
            opaque=sorted(model.opaque | method.opaque),
            versions=_versions(model.files | method.files),
            devices="",
        )
    return programs[shared, setting]


def _of_task(run: Run, task: Task, batch: Any, test: Any) -> tuple[Digest, str]:
    """Digest all of a task, and its evaluation alone."""
    declared: list[object] = [task.stacks()]

    def whole(seed: Any, batch: Any, test: Any) -> Any:
        # With jit this is the very trace of `init` from which the run starts.
        params = jax.jit(task.init)(jax.random.key(seed))
        state = gradients.initial_state(task, seed)
        params, state, test = float64.cast(run, (params, state, test))
        gradient = gradients.stateful_gradient(run, task, jax.value_and_grad)
        metrics = task.metrics(params, test, state and state.model)
        declared.append([*metrics])  # tables show the first
        return params, state, gradient(params, batch, state, 0), metrics

    def evaluation(params: Any, state: Any, test: Any) -> Any:
        metrics = task.metrics(params, float64.cast(run, test), state and state.model)
        return [*metrics.values()]

    digest, (params, state, *_) = _digest(run, whole, (0, batch, test), declared)
    alone = digests.of(jax.make_jaxpr(evaluation)(params, state, test))
    return digest, digests.of_values(alone.exact, declared)


def _of_method(
    run: Run, places: Sequence[_Place], task: Task, inputs: Inputs
) -> tuple[Digest, Any]:
    """Digest the first state and a step; also return the shapes of that state."""
    if run.on_nan == "drop":  # an asynchronous worker has the same parts
        run = dataclasses.replace(run, on_nan="stop")
    entry = catalog.entry(run.algorithm.name)
    declared: list[object] = [entry.placement, _layout(inputs.facts)]
    if personal.leaves_whole_models(run.algorithm.name):  # other models are scored
        declared.append("own models")
    if run.resume_from:
        declared.append(entry._declared.scaled_by_rate)
    parts = RunParts(run, task)
    roles = federated.roles_of(parts) if server.has_server(run) else None
    declared += federated.treatment(roles) if roles else []

    def build(numbers: Any) -> tuple[Callable[..., Any], Callable[..., Any]]:
        inputs = dict(zip(places, numbers, strict=True))
        # With inputs, everything is built inside the trace.
        general = RunParts(run, task).with_numbers(inputs) if inputs else parts
        init, step = functions(general, _workers(run).axis_name)
        if roles and run._is_by_rounds:
            step = federated.one_round(roles, general.run, task)
        return init, step

    built = None if places else build([])  # a factory may compute with JAX's arrays

    def whole(numbers: Any, params: Any, inputs: Inputs) -> Any:
        init, step = built or build(numbers)
        first = init(params)
        # The step must not know the first values, some of which are Python's numbers.
        return first, jax.jit(step)(first, inputs)

    params = jax.eval_shape(task.init, jax.random.key(0))
    if (facts := inputs.facts) and facts.job:
        job = facts.job._replace(lag=personal.exchanged(run, params))
        inputs = inputs._replace(facts=facts._replace(job=job))
    numbers = [_ANY[name] for _, name in places]
    digest, (state, _) = _digest(run, whole, (numbers, params, inputs), declared)
    return digest, state


def _workers(run: Run) -> Workers:
    return Workers.simulate(server.of_cohort(run).shape)


def _digest(
    run: Run, function: Callable[..., Any], arguments: tuple, declared: list[object]
) -> tuple[Digest, Any]:
    """Digest a worker's function with the names of its results; return their shapes."""
    workers = _workers(run)
    axes = [*zip(workers.axes, workers.shape, strict=True)]
    trace = jax.make_jaxpr(function, axis_env=axes, return_shape=True)
    closed, shapes = trace(*arguments)
    digest = digests.of(closed)
    layout = _layout(shapes)
    exact = digests.of_values(digest.exact, layout, declared)
    coarse = digests.of_values(digest.coarse, layout, declared)
    return dataclasses.replace(digest, exact=exact, coarse=coarse), shapes


def _versions(files: Collection[str]) -> dict[str, str]:
    """Return the versions of the installed packages that have some of these files."""
    files = {*files}
    frame = inspect.currentframe()
    while frame:  # our callers, such as IPython, are not part of the program
        files.discard(frame.f_code.co_filename)
        frame = frame.f_back
    packages = {*_ALWAYS_USED}
    for name, module in [*sys.modules.items()]:
        file = getattr(module, "__dict__", {}).get("__file__")
        if file in files and is_installed(file):
            packages.add(name.partition(".")[0])
    packages -= {"__main__", *sys.stdlib_module_names}
    versions = {name: _version_of(name) for name in sorted(packages)}
    return versions | {"bagua_jax": _own_version()}


def _version_of(package: str) -> str:
    if version := getattr(sys.modules.get(package), "__dict__", {}).get("__version__"):
        return str(version)
    with contextlib.suppress(metadata.PackageNotFoundError):
        return metadata.version(package)
    return ""


_own_version = functools.cache(code_identity)  # a clone changes between releases
