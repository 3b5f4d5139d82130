r"""Tasks: a model, its data, and its evaluation.

A custom task is a :class:`Task`, or a function without arguments that returns one, in
any module that Python can import from the working directory::

    # my_package/my_module.py
    import jax, jax.numpy as jnp, numpy as np
    from bagua_jax.experiments.tasks import Data, Task

    def my_task():
        '''Least squares on points of a line.'''

        def init(key):
            return {"slope": jnp.zeros(()), "offset": jnp.zeros(())}

        def loss(params, batch):
            prediction = params["slope"] * batch["x"] + params["offset"]
            return jnp.mean((prediction - batch["y"]) ** 2)

        def data(seed, workers):
            x = np.random.default_rng(seed).normal(size=640).astype(np.float32)
            train = {"x": x[:512], "y": 3 * x[:512] + 1}
            test = {"x": x[512:], "y": 3 * x[512:] + 1}
            return Data(train, labels=(x[:512] > 0).astype(int), test=test)

        def evaluate(params, test):
            return {"loss": loss(params, test)}

        return Task("a line", init, loss, data, evaluate)

and a config names it: ``task: my_package.my_module:my_task``.

:func:`from_model` makes a task from a flax or Equinox model and two arrays. A table
needs no code: ``task: flowers.csv``. A problem of ``theory.from_loss`` or
``theory.quadratic`` is a task, too.
"""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import jax

from bagua_jax._internal.patches import cpu_backend
from bagua_jax._internal.system import redaction
from bagua_jax.experiments._config import names, paths
from bagua_jax.experiments._config.strict_yaml import Call, read_call_text
from bagua_jax.experiments.config.messages import (
    ConfigError,
    RunError,
    describe_exception,
    quote,
)
from bagua_jax.experiments.tasks import (
    _checks,
    _files_read,
    _from_loss,
    _from_quadratic,
    _images,
    _libsvm_file,
)
from bagua_jax.experiments.tasks._counterexamples import (
    hostile_workers,
    sign_counterexamples,
    top1_counterexample,
)
from bagua_jax.experiments.tasks._libsvm import libsvm
from bagua_jax.experiments.tasks._models import from_model
from bagua_jax.experiments.tasks._problems import (
    adult,
    breast_cancer,
    logistic,
    quadratic,
)
from bagua_jax.experiments.tasks._table import table
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data, Shards
from bagua_jax.experiments.tasks.images import digits, mnist5k
from bagua_jax.experiments.tasks.text import kjv, kjv_gpt, kjv_gpt_1b, language, verses

__all__ = [
    "TASKS",
    "Data",
    "Shards",
    "Task",
    "adult",
    "breast_cancer",
    "data_of",
    "digits",
    "from_model",
    "hostile_workers",
    "kjv",
    "kjv_gpt",
    "kjv_gpt_1b",
    "language",
    "libsvm",
    "load",
    "logistic",
    "mnist5k",
    "quadratic",
    "sign_counterexamples",
    "table",
    "top1_counterexample",
    "try_out",
    "verses",
    "with_data",
]

TASKS = {
    "mnist5k": mnist5k,
    "digits": digits,
    "images": _images.images,  # the attribute `images` of this package is a module
    "kjv": kjv,
    "kjv_gpt": kjv_gpt,
    "kjv_gpt_1b": kjv_gpt_1b,
    "language": language,
    "verses": verses,
    "table": table,
    "libsvm": libsvm,
    "quadratic": quadratic,
    "logistic": logistic,
    "breast_cancer": breast_cancer,
    "adult": adult,
    "sign_counterexamples": sign_counterexamples,
    "top1_counterexample": top1_counterexample,
    "hostile_workers": hostile_workers,
}
"""Built-in tasks by name."""

_TABLE_SUFFIXES = (".csv", ".tsv", ".txt")


def load(name: str) -> Task:
    """Find a task.

    Args:
        name: a key of ``TASKS``, or ``package.module:attribute`` for a custom task. The
            working directory is searched last. Arguments of the function may follow in
            parentheses: ``language(text=books/*.txt, layers=4)``. The path of a CSV
            or TSV file stands for ``table(path=...)``.

    Raises:
        ConfigError: if the task does not exist or does not take the arguments.
    """
    bare, found, given = _find(name)
    try:
        with _files_read.loading(name):
            task = found(**given) if callable(found) else found
    except ConfigError as error:
        raise ConfigError(f"{error}{paths.unset(name)}") from error.__cause__
    except Exception as error:
        raise ConfigError(
            f"task: {quote(name)} failed: {_checks.describe(error)}.{paths.unset(name)}"
        ) from error
    if _from_loss.is_problem(task):
        return _from_loss.task_of(task)
    if _from_quadratic.is_problem(task):
        return _from_quadratic.task_of(task)
    if not isinstance(task, Task):
        raise ConfigError(
            f"task: {quote(name)} must be a Task or a function that returns one, got "
            f"{type(task).__name__}. tasks.from_model makes one of a model, and "
            "theory.from_loss of a loss."
        )
    if task.better not in (None, "higher", "lower"):
        raise ConfigError(
            f'task: better must be "higher", "lower" or None; got {quote(task.better)}.'
        )
    if not names.is_own(bare):
        return task
    # The title may show an argument, in which a variable has become a password.
    return _untraced(task)._replace(title=redaction.hide(str(task.title)))


def _find(name: str) -> tuple[str, object, dict[str, object]]:
    """Return a task's bare name, its object, and its checked arguments."""
    bare, given = _read_name(name)
    try:
        with _files_read.loading(f"import {bare.partition(':')[0]}"):
            found = names.find(bare, TASKS, "task", "task")
    except ConfigError as error:
        if advice := _libsvm_file.advice(paths.expand(name)):
            raise ConfigError(f"task: {advice}") from None
        more = "For your own data and model, see docs/own_task.md."
        raise ConfigError(f"{error} {more}") from error.__cause__
    if given and not callable(found):
        raise ConfigError(
            f"task: {quote(bare)} is not a function, so it takes no arguments."
        )
    if given:
        parameters = names.signature(found)
        given = names.bind(bare, parameters, given, "task")
        _checks.refuse_none(parameters, given)
    return bare, found, given


def _read_name(name: str) -> Call:
    """Return the name of a task's function, and its arguments."""
    if name.lower().endswith(_TABLE_SUFFIXES):
        return Call("table", {"path": name})
    call = read_call_text(name) if name.endswith(")") else None
    return call or Call(name, {})


def _untraced(task: Task) -> Task:
    """Keep JAX from reusing its traces of a task, whose globals may have changed."""
    fields = [x for x in ("init", "init_state") if callable(getattr(task, x))]
    copies: dict[str, Any] = {x: functools.partial(getattr(task, x)) for x in fields}
    return task._replace(**copies)


def with_data(name: str, seed: int, workers: int) -> tuple[Task, Data]:
    """Find a task and load its data.

    Raises:
        ConfigError: if there is no such task.
        RunError: if its data cannot be loaded.
    """
    task = load(name)
    return task, data_of(task, seed, workers)


def data_of(task: Task, seed: int, workers: int) -> Data:
    """Load the data of a task.

    Raises:
        RunError: if the task's function fails, if its arrays differ in length, or if
            the loss takes a negative label for another class.
    """
    try:
        with _files_read.making_data(task, seed, workers):
            data = _made_on_the_cpu(task, seed, workers)
    except Exception as error:
        raise RunError(
            f"the task's data failed: {describe_exception(error)}."
        ) from error
    _checks.check_data(task, data)
    return data


def _made_on_the_cpu(task: Task, seed: int, workers: int) -> Data:
    """Make data that are the same with and without a GPU, as on a login node."""
    if jax.default_backend() != "cpu":
        # These are JAX's errors for a kernel that only accelerators have.
        with (
            contextlib.suppress(RuntimeError, ValueError),
            jax.default_device(cpu_backend.first_device()),
        ):
            return task.data(seed, workers)
    return task.data(seed, workers)


def try_out(task: Task, shards: Shards, test: Any) -> list[str]:
    """Trace each function of a task once, to report errors in them early.

    Args:
        task: the task.
        shards: its training data.
        test: its test data.

    Returns:
        The names of its metrics.

    Raises:
        RunError: if a function fails, or ``init`` returns batch statistics.
    """
    batch = jax.tree.map(lambda x: x[0], shards.batch(0, slice(1)))

    def traced(name: str, function: Callable[..., Any], *args: Any) -> Any:
        try:
            return jax.eval_shape(function, *args)
        except Exception as error:
            raise RunError(
                f"the task's {name} failed: {_checks.describe(error)}."
                f"{_checks.advice(error, name)}"
            ) from error

    key = jax.random.key(0)
    params, state = traced("init", task.params_and_state, key)
    _checks.refuse_statistics(params)
    traced("loss", task.loss_and_state, params, batch, state, key)
    if task.weight is not None:
        traced("weight", task.weight, batch)
    try:
        task.stacks()
    except ValueError as error:
        raise RunError(str(error)) from error
    return list(traced("evaluate", task.metrics, params, test, state))
