"""Old names: they keep working, with a warning that gives the new name.

A renamed module, name, argument, value or flag is one row in the tables below. Python
asks :func:`find_spec` about every import, so old names work in programs, in pickles and
with ``python -m``. Every submodule is also an attribute of its package, imported on
use, so programs do not depend on which modules a package happens to import.
"""

from __future__ import annotations

import importlib
import sys
from types import ModuleType

# Avoids importing typing, which takes longer than importing this module.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from importlib.machinery import ModuleSpec
    from typing import Any, TypeVar

    T = TypeVar("T")

__all__ = [
    "ARGUMENTS",
    "FLAGS",
    "MODULES",
    "NAMES",
    "STARRED",
    "VALUES",
    "OldName",
    "find_spec",
    "keep_starred",
    "moved_module",
    "submodule",
    "takes_old_names",
    "translate",
    "translate_flags",
]

_REGROUPED = {
    "experiments._reports.html": "opening page page_curves",
    "experiments._reports.drawing": (
        "aligned bars colors drawn effect_figures facets figures heat_maps layout "
        "loss_figures theory_lines"
    ),
    "experiments._reports.tables": "columns effect_tables export result_tables",
    "experiments._reports.results": (
        "baselines contrasts earlier effects fairness pipeline ranking standings"
    ),
    "experiments._reports.time_and_bytes": (
        "clock costs hosts origins rounds simulated traffic waiting work"
    ),
    "experiments._reports.quality": "curves direction metrics percent stalled",
    "experiments._reports.settings": (
        "comparison grid object_names question seeds selection"
    ),
    "experiments._reports.other_logs": (
        "curve_fields curve_names curve_records curve_repairs curve_series "
        "curves_from_files"
    ),
    "experiments._commands.python_calls": (
        "compare_call compared from_python objects problem_fields usual_names"
    ),
    "experiments._commands.lifecycle": "ending idle_flags list_flags process usage",
    "experiments._commands.comparisons": (
        "compare_axes compare_figure compare_flags compare_question comparing "
        "config_runs"
    ),
    "experiments._commands.sweeps": (
        "code_copy job_checks sbatch submission sweep_runs"
    ),
    "experiments._commands.shared": "base fields task_flags terminal",
    "training._local.state": (
        "by_node changing editing exchange interrupts layout model_copy selection"
    ),
    "training._local.checks": (
        "algorithm_checks batch_size equal_arrays forks shard_rows"
    ),
    "training._local.analysis": (
        "batches calling explicit_axes marks ties tracing uses"
    ),
    "training._local.arrays": "arrivals by_name objects placing transfers trees",
}
"""Folders, and their modules that 0.14.0 had in the package above."""

MODULES: Mapping[str, str] = {
    **{
        f"{folder.rpartition('.')[0]}.{name}": f"{folder}.{name}"
        for folder, names in _REGROUPED.items()
        for name in names.split()
    },
    "experiments._costs": "experiments._estimates",
    "_internal.accelerators": "_internal.system.accelerators",
    "_internal.added_fields": "_internal.old_versions.added_fields",
    "_internal.children": "_internal.system.children",
    "_internal.columns": "_internal.text.columns",
    "_internal.cut_marks": "_internal.workarounds.cut_marks",
    "_internal.decompositions": "_internal.workarounds.decompositions",
    "_internal.differences": "_internal.workarounds.differences",
    "_internal.docstrings": "_docstrings",
    "_internal.durable": "_internal.system.durable",
    "_internal.extras": "_internal.system.extras",
    "_internal.formats": "_internal.old_versions.formats",
    "_internal.fusion": "_internal.workarounds.fusion",
    "_internal.heap": "_internal.system.heap",
    "_internal.layouts": "_internal.old_versions.layouts",
    "_internal.loaded_programs": "_internal.workarounds.loaded_programs",
    "_internal.locks": "_internal.system.locks",
    "_internal.own_code": "_internal.system.own_code",
    "_internal.products": "_internal.workarounds.products",
    "_internal.residuals": "_internal.old_versions.residuals",
    "_internal.slow_loops": "_internal.text.slow_loops",
    "_internal.tabular": "_internal.text.tabular",
    "_internal.ties": "_internal.workarounds.ties",
    "_internal.tracing": "_internal.workarounds.tracing",
    "_internal.untyped": "experiments.runs._training.untyped",
    "_internal.yaml_numbers": "_internal.text.yaml_numbers",
    "addresses": "processes.addresses",
    "algorithms.averaging": "averaging",
    "algorithms.feedback": "error_feedback",
    "algorithms.memory": "error_feedback",
    "arguments": "_internal.arguments",
    "asynchrony.blocks": "asynchrony._islands.blocks",
    "asynchrony.chain": "asynchrony._islands.versions",
    "asynchrony.door": "processes._connection_limit",
    "asynchrony.members": "asynchrony._islands.members",
    "asynchrony.messages": "asynchrony._messages",
    "asynchrony.status": "asynchrony._islands.status",
    "asynchrony.team": "asynchrony._islands.multihost",
    "asynchrony.transport": "processes._sockets",
    "batch_axes": "training.batch_axes",
    "checks": "_internal.checks",
    "columns": "_internal.text.columns",
    "comparing": "training.comparing",
    "compatibility": "compressors.compatibility",
    "coordinator": "processes.coordinator",
    "devices": "processes.devices",
    "elastic.compiled": "elastic._compile_cache",
    "elastic.copies": "elastic._copies",
    "elastic.hosts": "elastic._hosts",
    "elastic.links": "elastic._host_links",
    "elastic.membership": "elastic._membership",
    "elastic.memory": "elastic._copy_files",
    "elastic.supervisor": "elastic._supervisor",
    "elastic.worker": "elastic._worker",
    "experimental.cut_marks": "_internal.workarounds.cut_marks",
    "experimental.grouping": "experimental._grouping",
    "experimental.operations": "experimental._operations",
    "experiments.asynchronous": "experiments.runs._training.asynchronous",
    "experiments.catalog": "experiments.config.catalog",
    "experiments.checkpoint": "experiments.runs._files.checkpoint",
    "experiments.claims": "experiments.config.claims",
    "experiments.commands": "experiments._commands",
    "experiments.data": "experiments.tasks.data",
    "experiments.folders": "experiments.runs._files.folders",
    "experiments.measure": "experiments.studies.measure",
    "experiments.models": "experiments.studies.models",
    "experiments.notebooks": "experiments.studies.notebooks",
    "experiments.plans": "experiments._costs.plan",
    "experiments.predictions": "experiments.studies.predictions",
    "experiments.progress": "experiments.runs._training.progress",
    "experiments.report": "experiments._reports.report",
    "experiments.reproduce": "experiments.studies.reproduce",
    "experiments.runs.ancestry": "experiments.runs._training.ancestry",
    "experiments.runs.asynchronous": "experiments.runs._training.asynchronous",
    "experiments.runs.checkpoint": "experiments.runs._files.checkpoint",
    "experiments.runs.comparison": "experiments._reports.comparison",
    "experiments.runs.connectivity": "experiments.runs._processes.connectivity",
    "experiments.runs.curves_from_files": "experiments._reports.curves_from_files",
    "experiments.runs.devices": "experiments.runs._training.devices",
    "experiments.runs.folders": "experiments.runs._files.folders",
    "experiments.runs.integrity": "experiments.runs._files.integrity",
    "experiments.runs.machine": "experiments.runs._processes.machine",
    "experiments.runs.older": "experiments.runs._files.format_1",
    "experiments.runs.program": "experiments.runs._training.program",
    "experiments.runs.progress": "experiments.runs._training.progress",
    "experiments.runs.records": "experiments.runs._files.folders",
    "experiments.runs.recovery": "experiments.runs._training.recovery",
    "experiments.runs.shared": "experiments.runs._training.batched",
    "experiments.runs.supervise": "experiments.runs._processes.supervise",
    "experiments.runs.train": "experiments.runs._training.train",
    "experiments.saves": "experiments.runs._files.checkpoint",
    "experiments.spec": "experiments.config",
    "experiments.spec.config": "experiments.config",
    "experiments.supervise": "experiments.runs._processes.supervise",
    "experiments.survey": "experiments._catalog.survey",
    "experiments.tables": "experiments._reports",
    "experiments.tables.calibrated": "experiments._costs.calibrated",
    "experiments.tables.examples": "experiments._catalog.examples",
    "experiments.tables.fields": "experiments._catalog.fields",
    "experiments.tables.formula": "experiments._catalog.formula",
    "experiments.tables.lists": "experiments._catalog.lists",
    "experiments.tables.lowering": "experiments._costs.lowering",
    "experiments.tables.manual": "experiments._catalog.manual",
    "experiments.tables.plan": "experiments._costs.plan",
    "experiments.tables.replicas": "experiments._reports.seeds",
    "experiments.tables.search": "experiments._costs.search",
    "experiments.tables.stored_lists": "experiments._catalog.stored_lists",
    "experiments.tables.survey": "experiments._catalog.survey",
    "experiments.tables.table": "experiments._reports.terminal",
    "experiments.tables.tuning": "experiments._costs.tuning",
    "experiments.tables.wire": "experiments._costs.wire",
    "experiments.train": "experiments.runs.program",
    "experiments.trees": "saving",
    "experiments.wires": "experiments._costs.wire",
    "extras": "_internal.system.extras",
    "flattening": "training.flattening",
    "formats": "_internal.old_versions.formats",
    "fusion": "_internal.workarounds.fusion",
    "global_view": "training.global_view",
    "gradients": "training.gradients",
    "guards": "training.guards",
    "jaxprs": "_internal.jaxprs",
    "jitted": "training._data_parallel",
    "launchers": "processes.launchers",
    "layouts": "_internal.old_versions.layouts",
    "loops": "training.loops",
    "loss_scale": "training.loss_scale",
    "marks": "_internal.workarounds.cut_marks",
    "mistakes": "training.mistakes",
    "parts": "experimental.programs",
    "precision": "_internal.precision",
    "products": "_internal.workarounds.products",
    "renamed": "_internal.renamed",
    "replication": "_internal.replication",
    "roll_call": "processes.roll_call",
    "schedules": "branches",
    "sharding": "training.sharding",
    "spreading": "training.spreading",
    "tabular": "_internal.text.tabular",
    "training._global_batch.compare": "training._checking.compare",
    "training.batch_axes": "training._global_batch.batch_axes",
    "training.comparing": "training._checking.compare",
    "training.convolutions": "training._per_worker.convolutions",
    "training.custom_backward": "training._global_batch.custom_backward",
    "training.global_view": "training._global_batch.interpreter",
    "training.jitted": "training._data_parallel",
    "training.mapping": "training._per_worker.mapping",
    "training.meshes": "training._per_worker.meshes",
    "training.mistakes": "training._per_worker.mistakes",
    "training.specs": "training._per_worker.specs",
    "training.spmd_checks": "training._per_worker.spmd_checks",
    "training.spreading": "training._global_batch.spread",
    "training.weighing": "training._per_worker.sample_weights",
    "training.worker_gradients": "training._global_batch.worker_gradients",
    "training.worker_values": "training._global_batch.tangents",
    "warning": "_internal.warning",
    "weighing": "training.weighing",
    "worker_gradients": "training.worker_gradients",
    "workers": "training.workers",
    "wrappers": "training.wrappers",
    "yaml_numbers": "_internal.text.yaml_numbers",
}
"""Maps old paths of modules and packages to new ones, relative to ``bagua_jax``."""

NAMES: Mapping[str, str] = {
    "algorithms.averaging:in_rounds": "averaging:average_batched",
    "algorithms.bytegrad:init_errors": "error_feedback:init_errors",
    "algorithms.compressed_mean:choose_plan": "averaging:choose_plan",
    "algorithms.rates:recent": "algorithms._former:recent",
    "algorithms.weights:_with_warmup": "algorithms.weights._transforms:_with_warmup",
    "algorithms.weights:at_times": "algorithms.weights:every_h_steps",
    "algorithms.weights:average_at_times": "algorithms.weights:average_every_h_steps",
    "algorithms.weights:compressed_average": "algorithms._former:compressed_average",
    "algorithms.weights:outer_step": "algorithms._former:outer_step",
    "algorithms.weights:private": "algorithms.weights:worker_copy",
    "algorithms.weights:require_static": "algorithms._former:require_static",
    "algorithms.weights:transform_late": "algorithms._former:transform_late",
    "batch_axes:adds_rows": "training._global_batch.batch_axes:sums_rows",
    "batch_axes:any_rows": "training._global_batch.batch_axes:longest_axis",
    "batch_axes:meet": "training._global_batch.batch_axes:follow_product",
    "batch_axes:size_of": "training._global_batch.batch_axes:guess_size",
    "branches:every": "branches:update_every",
    "branches:once": "branches:update_if",
    "branches:one_of": "branches:update_one_of",
    "buckets:Plan": "buckets:Layout",
    "compressors.base:require_choice": "_internal.arguments:require_choice",
    "compressors.base:require_integer": "_internal.arguments:require_integer",
    "compressors.base:require_number": "_former:require_number",
    "entries:Entry.contracts": "experiments._catalog._former:contracts",
    "entries:Entry.examples": "experiments._catalog._former:examples",
    "entries:Entry.invariant": "experiments._catalog._former:invariant",
    "entries:Entry.oracle": "experiments._catalog._former:oracle",
    "experiments.asynchronous:Trainer": "experiments._former:Trainer",
    "experiments.asynchronous:averaged": "experiments._former:averaged",
    "experiments.asynchronous:replay": "experiments._former:replay",
    "experiments.asynchronous:require_suitable": "experiments._former:require_suitable",
    "experiments.asynchronous:staleness": "experiments._former:staleness",
    "experiments.asynchronous:why_not_replayed": "experiments._former:why_not_replayed",
    "experiments.asynchronous:work": "experiments._former:work",
    "experiments.catalog:Kind": "experiments._catalog.lists:Kind",
    "experiments.catalog:LISTS": "experiments._catalog.lists:LISTS",
    "experiments.catalog:Row": "experiments._catalog.lists:Listed",
    "experiments.catalog:describe": "experiments._catalog.lists:describe",
    "experiments.catalog:optimizer": "experiments._former:optimizer",
    "experiments.catalog:relaxation": "experiments._former:relaxation",
    "experiments.catalog:transform": "experiments._former:transform",
    "experiments.checkpoint:restore": "experiments._former:restore",
    "experiments.commands.asynchronous:Async": (
        "experiments._commands.asynchronous:AsyncCommand"
    ),
    "experiments.commands.base:NotJoined": (
        "experiments.runs._training.devices:NotJoined"
    ),
    "experiments.commands.base:facts_of": "experiments.runs._training.devices:facts_of",
    "experiments.commands.base:join_processes": (
        "experiments.runs._training.devices:join_processes"
    ),
    "experiments.commands.base:prepare_host_devices": (
        "experiments.runs._training.devices:prepare_host_devices"
    ),
    "experiments.commands.launch:Launch": "experiments._commands.launch:LaunchCommand",
    "experiments.commands.list:List": "experiments._commands.list:ListCommand",
    "experiments.commands.plan:Plan": "experiments._commands.plan:PlanCommand",
    "experiments.commands.reproduce:Reproduce": (
        "experiments._commands.reproduce:ReproduceCommand"
    ),
    "experiments.commands.run:Run": "experiments._commands.run:RunCommand",
    "experiments.commands.what_if:WhatIf": (
        "experiments._commands.what_if:WhatIfCommand"
    ),
    "experiments.commands.wire:Wire": "experiments._commands.wire:WireCommand",
    "experiments.config.messages:blame": (
        "experiments.config.messages:describe_exception"
    ),
    "experiments.config:identity": "experiments._former:identity",
    "experiments.config:run_name": "experiments._former:run_name",
    "experiments.data:Shards": "experiments._former:Shards",
    "experiments.folders:append_lines": "experiments._former:append_lines",
    "experiments.folders:blame": "experiments.config.messages:describe_exception",
    "experiments.folders:environment": (
        "experiments.runs._processes.machine:environment"
    ),
    "experiments.folders:mend_lines": "experiments._former:mend_lines",
    "experiments.folders:open_run": "experiments._former:open_run",
    "experiments.folders:path_of": "experiments._former:path_of",
    "experiments.folders:processor": "experiments.runs._processes.machine:processor",
    "experiments.folders:read_json": "experiments._former:read_json",
    "experiments.folders:read_lines": "experiments._former:read_lines",
    "experiments.folders:write_lines": "experiments._former:write_lines",
    "experiments.runs.older:today": "experiments.runs._files.meanings:today",
    "experiments.plans:Row": "experiments._costs.plan:Planned",
    "experiments.plans:make": "experiments._former:make_plans",
    "experiments.predictions:Row": "experiments.studies.predictions.rows:Statement",
    "experiments.predictions.rows:Row": (
        "experiments.studies.predictions.rows:Statement"
    ),
    "experiments.report:cumulative_bytes": "experiments._former:cumulative_bytes",
    "experiments.report:headline": "experiments._commands.run:headline",
    "experiments.report:judge": "experiments._former:judge",
    "experiments.report:write": "experiments._former:write_report",
    "experiments.reproduce.what_if:PLACES": (
        "experiments.studies.reproduce.what_if:FABRICS"
    ),
    "experiments.reproduce.what_if:Place": (
        "experiments.studies.reproduce.what_if:Fabric"
    ),
    "experiments.runs.checkpoint:OfWorker": (
        "experiments.runs._files.checkpoint:WorkerCheckpoint"
    ),
    "experiments.runs.checkpoint:of_worker": (
        "experiments.runs._files.checkpoint:load_worker"
    ),
    "experiments.runs.program:compile_judge": (
        "experiments.runs._training.train:compile_judge"
    ),
    "experiments.runs.program:evaluate": "experiments.runs._training.train:evaluate",
    "experiments.runs.program:judged_params": (
        "experiments.runs._training.train:judged_params"
    ),
    "experiments.runs.progress:headline": "experiments._commands.run:headline",
    "experiments.runs.shared:why_alone": (
        "experiments.runs._training.batched:cannot_batch_reason"
    ),
    "experiments.saves:load": "experiments._former:load_worker",
    "experiments.saves:save": "experiments._former:save_worker",
    "experiments.saves:steps_of": "experiments._former:steps_of",
    "experiments.studies:save": "experiments.studies:show",
    "experiments.supervise:supervise": "experiments._former:supervise",
    "experiments.survey:Row": "experiments._catalog.survey:Surveyed",
    "experiments.tables.ranking:best_of_each": (
        "experiments._reports.standings:best_of_each"
    ),
    "experiments.train:Crashed": "experiments.runs._training.train:Crashed",
    "experiments.train:Diverged": "experiments.config.messages:Diverged",
    "experiments.train:Stopped": "experiments.runs._training.train:Stopped",
    "experiments.train:build": "experiments._former:build",
    "experiments.train:functions": "experiments._former:functions",
    "experiments.train:in_warmup": "wire:in_warmup",
    "experiments.train:metric_names": "experiments._former:metric_names",
    "experiments.train:run": "experiments._former:run",
    "experiments.train:train": "experiments._former:train",
    "experiments.train:wire_facts": "experiments._former:wire_facts",
    "experiments.trees:pack": "saving:to_arrays",
    "experiments.trees:unpack": "saving:from_arrays",
    "experiments.wires:Row": "experiments._costs.wire:Sent",
    "global_view:Copies": "training._global_batch.tangents:PerWorker",
    "global_view:Plain": "training._global_batch.tangents:Global",
    "loops:is_raw_key": "training._per_worker.specs:is_raw_key",
    "loops:refuse_growth": "training._per_worker.spmd_checks:check_not_restacked",
    "loops:remember_growth": "training._per_worker.spmd_checks:remember_stacked",
    "loops:usual_specs": "training._per_worker.specs:batch_specs",
    "fusion:alike": "_internal.workarounds.fusion:compile_separately",
    "fusion:apart": "_internal.workarounds.fusion:no_fuse",
    "fusion:in_any_order": "_internal.workarounds.fusion:unordered_buckets",
    "fusion:in_memory": "_internal.workarounds.fusion:materialize",
    "fusion:is_ordered": "_internal.workarounds.fusion:are_buckets_ordered",
    "fusion:late": "_internal.workarounds.fusion:delay_until",
    "fusion:opaque": "_internal.workarounds.fusion:hide_constants",
    "fusion:zeros": "_internal.workarounds.fusion:zeros_after",
    "network.base:require_at_least": "_former:require_at_least",
    "network.matrices:question": "network.matrices:warn_if_milliseconds",
    "parts:Part": "_former:Part",
    "primitives.payloads:gathered_mean": "primitives._gathered:gathered_mean",
    "primitives:compressed_neighbours": "_former:compressed_neighbours",
    "primitives:gather_payloads": "_former:gather_payloads",
    "primitives:share_and_total": "primitives:sample_weight_and_total",
    "primitives:true_everywhere": "primitives:all_true",
    "primitives:worker_share": "primitives:sample_weight",
    "processes:Place": "processes:Process",
    "schedules:every": "_former:every",
    "spreading:own_gradients": "training._global_batch.spread:wrap_gradients",
    "topologies.base:is_connected": "_former:is_connected",
    "training._exchange.door:_complain": "training._former:complain",
    "training.sharding:_stack_states": "training._former:stack_states",
    "training.wrappers:_zeros_of_type": "_internal.mesh_axes:zeros_like",
}
"""Maps old names of module attributes to new ones, both as ``module:name``."""

STARRED: Mapping[str, tuple[str, ...]] = {
    "": ("parts", "schedules"),
    "algorithms.averaging": ("choose_plan",),
    "algorithms.bytegrad": ("ErrorFeedback",),
    "algorithms.compressed_mean": ("Plan", "choose_plan"),
    "algorithms.rates": ("recent",),
    "algorithms.weights": (
        "at_times",
        "average_at_times",
        "compressed_average",
        "outer_step",
        "private",
        "require_static",
        "transform_late",
    ),
    "branches": ("every", "once", "one_of"),
    "buckets": ("Plan",),
    "experiments.config": ("identity", "run_name"),
    "experiments.config.messages": ("blame",),
    "experiments.folders": ("RunError",),
    "experiments.studies": ("save",),
    "experiments.studies.reproduce.tables": ("Constant", "Table"),
    "network.base": ("require", "require_at_least"),
    "network.matrices": ("question",),
    "primitives": (
        "compressed_neighbours",
        "gather_payloads",
        "share_and_total",
        "true_everywhere",
        "worker_share",
    ),
    "processes": ("Place",),
    "wire.base": ("columns",),
}
"""Names that have left the ``__all__`` of a module; ``import *`` still has them."""

ARGUMENTS: Mapping[str, Mapping[str, str]] = {
    "async_model_average": {"period": "local_steps"},
    "cocktail_sgd": {"mask_ratio": "ratio"},
    "decentralized": {"communication_interval": "local_steps"},
    "communication": {"place": "fabric"},
    "deep_squeeze": {"mixing_rate": "consensus_step_size"},
    "dgc": {"density": "ratio"},
    "join_blocks": {"rows": "blocks"},
    "local_sgd": {"start_step": "warmup_steps"},
    "low_precision_decentralized": {"communication_interval": "local_steps"},
    "Policy": {"fruitless": "give_up_after"},
    "powersgd": {"start_step": "warmup_steps"},
    "require_at_least": {"why": "cure"},
    "seconds": {"place": "fabric"},
    "sharded": {"axis_name": "shard_axis"},
    "slowmo": {
        "slow_learning_rate": "outer_learning_rate",
        "slow_momentum": "outer_momentum",
    },
}
"""For each function or class, old and new names of its arguments."""

VALUES: Mapping[tuple[str, str], tuple[Any, Any]] = {
    ("compressed_mean", "error_feedback"): (None, "auto"),
}
"""For each (function, argument), an old value and its new name."""

FLAGS: Mapping[str, str] = {"--fruitless": "--give-up-after"}
"""Old and new flags of the command line."""

_PACKAGE = __name__.partition(".")[0]


def replaced_by(name: str) -> Callable[[T], T]:
    """Name the replacement of an old function or class, for its warning."""

    def mark(thing: T) -> T:
        thing.replaced_by = name  # pyright: ignore[reportAttributeAccessIssue]
        return thing

    return mark


class OldName(DeprecationWarning):
    """A program uses an old name, which keeps working."""


def _warn(old: str, new: str) -> None:
    warning = importlib.import_module(f"{_PACKAGE}._internal.warning")
    if "._" in new:  # do not advertise a private path
        warning.warn(f"{old} is internal now; the old path still works.", OldName)
    else:
        warning.warn(f"{old} is called {new}; the old name still works.", OldName)


# --- modules, and names in them ---


def _paths(module: str) -> list[str]:
    """Return all paths that a module has had, from this one to its current one.

    A module also moves if a package above it is renamed.
    """
    old = module
    while old:
        if old in MODULES:
            return [module, *_paths(MODULES[old] + module[len(old) :])]
        old = old.rpartition(".")[0]
    return [module]


def _old_names(path: str) -> dict[str, str]:
    """Return the old attributes of a path, with their targets as ``module:name``.

    A submodule that has moved or has old names is such an attribute, too. Its target
    has no name.
    """
    found = {}
    for old, new in MODULES.items():
        parent, _, name = old.rpartition(".")
        if parent == path:
            found[name] = f"{new}:"
    for old, new in NAMES.items():
        module, _, name = old.partition(":")
        if module == path:
            found[name] = new
        elif module.startswith(f"{path}."):
            found.setdefault(module[len(path) + 1 :].partition(".")[0], f"{module}:")
    return found


def find_spec(name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
    """Find a module by its old path, and add old names to modules.

    This finder is the first in ``sys.meta_path``. Otherwise Python would find files of
    a renamed package by their old path, and load them a second time.
    """
    package, _, old = name.partition(".")
    *earlier, new = _paths(old)
    names = {}
    for each in reversed(earlier or [old]):  # the oldest meaning of a name counts
        names |= _old_names(each)
    util = importlib.import_module("importlib.util")
    if earlier:
        if (real := util.find_spec(f"{package}.{new}")) is None:
            return None
        spec = util.spec_from_loader(name, _Redirect(real, names), origin=real.origin)
        spec.submodule_search_locations = real.submodule_search_locations
        return spec
    for finder in sys.meta_path:
        if getattr(finder, "__module__", None) != package:  # skip this finder
            if spec := finder.find_spec(name, path, target):
                is_package = bool(spec.submodule_search_locations)
                if spec.loader and (names or is_package or old in STARRED):
                    loader: Any = _WithOldNames(spec, names)
                    spec.loader = loader
                return spec
    return None


class _Redirect:
    """Loader for the old path of a module.

    It returns the module at the new path. If ``NAMES`` lists old names for the old
    path, it returns a proxy module instead. The proxy has these names, and looks up all
    other names in the new module. It passes patches on in the same way.
    """

    def __init__(self, real: ModuleSpec, names: Mapping[str, str]):
        self._real, self._names = real, names

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        if "._" not in spec.name:  # users did not choose such a path
            _warn(spec.name, self._real.name)
        module = importlib.import_module(self._real.name)
        return None if self._names else module

    def exec_module(self, module: ModuleType) -> None:
        if not self._names:
            # importlib has overwritten the spec with that of the old path.
            module.__spec__ = self._real
            return
        real = importlib.import_module(self._real.name)
        if "__getattr__" in vars(module):
            importlib.reload(real)
        module.__doc__ = real.__doc__

        def forward(name: str) -> Any:
            if name == "__all__":  # for `import *`; old submodules would warn in vain
                own = (each for each in vars(real) if not each.startswith("_"))
                old = (k for k, new in self._names.items() if not new.endswith(":"))
                old = (*old, *_starred(module))
                return [*getattr(real, name, own), *(k for k in old if "." not in k)]
            return getattr(real, name)

        vars(module)["__getattr__"] = _make_getattr(
            module.__name__, self._names, forward
        )
        _pass_on_patches(module, self._names, real)

    def get_code(self, name: str) -> Any:
        """Return the code for ``python -m``, and show the warning."""
        if not sys.warnoptions:
            importlib.import_module("warnings").simplefilter("default", OldName)
        _warn(name.removesuffix(".__main__"), self._real.name.removesuffix(".__main__"))
        loader: Any = self._real.loader
        return loader.get_code(self._real.name)


class _WithOldNames:
    """Loader that lets a module find old names, and a package its submodules."""

    def __init__(self, spec: ModuleSpec, names: Mapping[str, str]):
        self._loader: Any = spec.loader
        self._spec, self._names = spec, names

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._spec.loader = self._loader
        # Remove the hook of an earlier load, in case of a reload.
        vars(module).pop("__getattr__", None)
        self._loader.exec_module(module)
        own = vars(module).get("__getattr__")

        def otherwise(name: str) -> Any:
            try:
                if own:
                    return own(name)
            except AttributeError:
                if not _is_submodule(module.__name__, name):
                    raise
            return submodule(module.__name__, name)

        vars(module)["__getattr__"] = _make_getattr(
            module.__name__, self._names, otherwise
        )
        keep_starred(module)
        if any(not new.endswith(":") for new in self._names.values()):
            _pass_on_patches(module, self._names, module)


def _pass_on_patches(
    module: ModuleType, names: Mapping[str, str], real: ModuleType
) -> None:
    """Set and delete a module's attributes where the package reads them.

    Args:
        module: a proxy, or a module with old names.
        names: its old names.
        real: the module that has all other names.
    """

    def place_of(name: str) -> tuple[ModuleType, str]:
        if name.startswith("__") or f"{module.__name__}.{name}" in sys.modules:
            return module, name  # importlib sets these, and submodules
        if name in names and not names[name].endswith(":"):
            home, attribute = _home_of(names[name])
            return importlib.import_module(home), attribute
        return real, name

    class Patchable(ModuleType):
        def __setattr__(self, name: str, value: Any) -> None:
            ModuleType.__setattr__(*place_of(name), value)

        def __delattr__(self, name: str) -> None:
            ModuleType.__delattr__(*place_of(name))

        def __reduce__(self) -> tuple:  # cloudpickle knows only the exact ModuleType
            return importlib.import_module, (module.__name__,)

    Patchable.__name__ = Patchable.__qualname__ = "module"
    module.__class__ = Patchable


def keep_starred(module: ModuleType) -> None:
    """Let ``from module import *`` also import the module's row of ``STARRED``."""
    if old := _starred(module):
        vars(module)["__all__"] = _Exports(module, old)


def _starred(module: ModuleType) -> tuple[str, ...]:
    return STARRED.get(module.__name__.partition(".")[2], ())


class _Exports(list):
    """An ``__all__`` whose old names only ``import *`` sees.

    That statement indexes the list until it gets an ``IndexError``. Help, the manual
    and other tools iterate over it. The old names do not warn, because a program that
    imports all names may use none of them.
    """

    def __init__(self, module: ModuleType, old: Sequence[str]):
        super().__init__(module.__all__)
        self._module, self._old = module.__name__, old

    def __getitem__(self, index: Any) -> Any:
        if not isinstance(index, int) or index < len(self):
            return super().__getitem__(index)
        module, name = sys.modules[self._module], self._old[index - len(self)]
        warnings = importlib.import_module("warnings")
        with warnings.catch_warnings(action="ignore", category=OldName):
            vars(module)[name] = getattr(module, name)
        return name


def _is_submodule(package: str, name: str) -> bool:
    """Return whether a package has a public submodule, by its old or new name."""
    return (
        name.isidentifier()
        and not name.startswith("_")
        and "__path__" in vars(sys.modules.get(package, sys))
        and importlib.import_module("importlib.util").find_spec(f"{package}.{name}")
        is not None
    )


def submodule(package: str, name: str) -> ModuleType:
    """Import the submodule that an attribute of a package names.

    Raises:
        AttributeError: if there is none.
    """
    if not _is_submodule(package, name):
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")


def _make_getattr(
    module: str, names: Mapping[str, str], otherwise: Callable[[str], Any]
) -> Callable[[str], Any]:
    """Return the ``__getattr__`` of a module with old names."""

    def look_up(name: str) -> Any:
        if name not in names:
            return otherwise(name)
        home, attribute = _home_of(names[name])
        if not attribute:
            return importlib.import_module(f"{module}.{name}")
        thing = getattr(importlib.import_module(home), attribute)
        if not name.startswith("_"):  # only pickles of closures hold private names
            new = getattr(thing, "replaced_by", f"{home}.{attribute}")
            _warn(f"{module}.{name}", new)
        return thing

    return look_up


def _home_of(target: str) -> tuple[str, str]:
    """Return the current module and the attribute of a target of ``NAMES``."""
    home, _, attribute = target.partition(":")
    return f"{_PACKAGE}.{_paths(home)[-1]}", attribute


def moved_module(name: str) -> ModuleType:
    """Import a module of the package by its old name, with a warning."""
    return importlib.import_module(f"{_PACKAGE}.{name}")


# --- arguments, values, flags ---


def takes_old_names(function: T) -> T:
    """Accept the old names of a function's arguments, with a warning.

    A dataclass also gets properties with the old names of its fields, and reads pickles
    of earlier versions with fewer fields.

    Example:
        >>> import warnings
        >>> from bagua_jax.algorithms import local_sgd
        >>> with warnings.catch_warnings(record=True) as seen:
        ...     warnings.simplefilter("always")
        ...     tx = local_sgd(axis_name="workers", local_steps=4, start_step=8)
        >>> print(seen[0].message)
        local_sgd: start_step is called warmup_steps; the old name still works.
    """
    from functools import wraps
    from operator import attrgetter

    target: Any = function
    original = target.__init__ if isinstance(target, type) else target

    @wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        return original(*args, **translate(target.__name__, kwargs))

    if original is target:
        return call  # pyright: ignore[reportReturnType]
    target.__init__, target.__setstate__ = call, _set_pickled_state
    for old, new in ARGUMENTS.get(target.__name__, {}).items():
        setattr(target, old, property(attrgetter(new)))
    return function


def _set_pickled_state(self: Any, state: Mapping[str, Any]) -> None:
    """Set the fields of a dataclass; missing ones get their defaults."""
    dataclasses = importlib.import_module("dataclasses")
    for field in dataclasses.fields(self):
        if field.default_factory is not dataclasses.MISSING:
            vars(self)[field.name] = field.default_factory()
    vars(self).update(translate(type(self).__name__, state))


def translate(name: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Replace old names and values by the current ones, each with a warning.

    Args:
        name: name of the function.
        arguments: its arguments, by old or new names.

    Returns:
        The arguments by their new names, in the same order.

    Raises:
        TypeError: if an argument is passed by both of its names.
    """
    renamed = ARGUMENTS.get(name, {})
    translated = {}
    for argument, value in arguments.items():
        new = renamed.get(argument, argument)
        if new != argument:
            if new in arguments:
                raise TypeError(
                    f"{name}: {argument} is the old name of {new}, and both are "
                    f"passed. Remove {argument}."
                )
            _warn(f"{name}: {argument}", new)
        old_value, new_value = VALUES.get((name, new), (value, value))
        if value is old_value and value is not new_value:
            _warn(f"{name}: {new}={old_value!r}", repr(new_value))
            value = new_value
        translated[new] = value
    return translated


def translate_flags(words: Sequence[str]) -> list[str]:
    """Replace old flags by the current ones, each with a warning.

    Args:
        words: the words of a command line, with ``--flag value`` or ``--flag=value``.
    """
    translated = []
    for word in words:
        flag, equals, value = word.partition("=")
        if flag in FLAGS:
            _warn(flag, FLAGS[flag])
            word = FLAGS[flag] + equals + value
        translated.append(word)
    return translated


# The package has no loader of ours. Its `import *` imports submodules, and thereby this
# module, before it copies names.
keep_starred(sys.modules[_PACKAGE])
