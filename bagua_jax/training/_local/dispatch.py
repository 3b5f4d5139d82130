"""Choose the variant of the step that a state needs, as ``jax.jit`` chooses a trace."""

import itertools
import weakref
from collections.abc import Collection
from typing import Any, NamedTuple, cast

import jax
import numpy as np

from bagua_jax.training._local.analysis.tracing import Ordinary
from bagua_jax.training._local.arrays import by_name, trees
from bagua_jax.training._local.checks import selected
from bagua_jax.training._local.state.layout import Layout, LocalState, check_placement
from bagua_jax.training._local.variant import Settings, Signature, Variant

_KEPT = 8  # variants; each holds compiled programs


class Found(NamedTuple):
    """What is known of a state of all workers."""

    state: LocalState  # in the trainer's containers
    variant: Variant  # one with the same arrays
    ordinary: Ordinary  # with the state's own static fields

    @property
    def layout(self) -> Layout:
        """Where the arrays of the state are."""
        return self.variant.layout_of(self.state)


class Variants:
    """The variants of a step, the one that was last used first.

    The static fields of NNX objects are not in the workers' state. So they are kept
    here for each state that was handed out; a restored state gets the last ones.
    """

    def __init__(self, settings: Settings):
        self._settings = settings
        self._variants: list[Variant] = []
        self._handed_out: dict[int, tuple[weakref.ref, Variant]] = {}  # by id of "each"
        self._has_several_graphs = False  # whether such states have taken turns

    @property
    def last(self) -> Variant:
        """The variant that was last used."""
        if not self._variants:
            raise ValueError(
                "local_training: the step has not seen the trainer's state yet. Call "
                "step.init(ordinary_state, *inputs) first, also before a restore; both "
                "may hold jax.ShapeDtypeStruct instead of arrays."
            )
        return self._variants[0]

    @property
    def buffers(self) -> set[str]:
        """The names of the arrays in which the step stores data; see :mod:`.uses`."""
        return self._settings.buffers

    def clear(self) -> None:
        """Forget all traces."""
        self._variants.clear()

    def for_start(self, ordinary: Ordinary, signature: Signature) -> Variant:
        """Return the variant for workers that start from one ordinary state."""
        self._has_several_graphs = False
        for variant in self._variants:
            if not variant.differing and variant.given == ordinary:
                return self.use(variant.for_inputs(signature))
        check_placement(ordinary, self._settings.workers)
        return self.use(Variant(self._settings, ordinary, (), signature))

    def after(
        self,
        old: Variant,
        ordinary: Ordinary,
        differing: Collection[int],
        signature: Signature,
    ) -> Variant:
        """Return the variant that continues a state, after its structure has changed.

        Raises:
            ValueError: if it would exchange other parameters.
        """
        for new in (old, *self._variants):
            is_like = new.layout.ordinary == ordinary
            if is_like and all(new.layout.stacked[k] for k in differing):
                break
        else:
            ties = old.layout.ties if old.layout.ordinary == ordinary else None
            new = Variant(self._settings, ordinary, differing, signature, ties)
            _require_none_unfrozen(old.layout, new, differing)
        if new is not old and _exchanged(new.layout) != _exchanged(old.layout):
            raise ValueError(
                "local_training: a changed state must keep the names, shapes and "
                f"dtypes that params= selects; got {len(new.layout.params.indices)} "
                "arrays that differ from them. Change step.average(state) instead, and "
                "pass that to the step, which then starts the algorithm again."
            )
        return self.use(new)

    def use(self, variant: Variant) -> Variant:
        """Make a variant the last used one."""
        others = [x for x in self._variants if x is not variant]
        self._variants = [variant, *others][:_KEPT]
        return variant

    def hand_out(self, state: LocalState, variant: Variant) -> LocalState:
        """Note the variant of a state that the caller gets."""
        if variant.given.view.graph is not None:
            key = id(state["each"])
            known = self._handed_out
            alive = weakref.ref(state["each"], lambda _: known.pop(key, None))
            known[key] = alive, variant
        return state

    def find(self, state: LocalState, signature: Signature | None = None) -> Found:
        """Match a state with a variant, by the names of its arrays.

        Args:
            state: the state of all workers.
            signature: the inputs with which the step is called, if it is.

        Raises:
            ValueError: if no variant has these names.
        """
        variants = self.candidates(state["each"])
        arrays, form = trees.flatten(state["each"])
        same = [x for x in variants if x.layout.ordinary.form == form]
        if same:
            variant = self._with_rows_of(_best_fit(same, arrays), arrays)
            return Found(_arranged(state, variant), variant, variant.layout.ordinary)
        for variant in variants:
            ordinary = variant.layout.ordinary
            each = _in_form(state["each"], ordinary)
            arrays, form = trees.flatten(each)
            if form.names() != ordinary.form.names():
                continue
            variant = self._with_rows_of(variant, arrays)
            ordinary = variant.layout.ordinary
            if form != ordinary.form:
                ordinary = self._with_fields(
                    variant, form, signature or variant.signature
                )
            return Found(_arranged({**state, "each": each}, variant), variant, ordinary)
        raise _other_arrays(state["each"], variants[0].layout.ordinary)

    def _with_rows_of(self, variant: Variant, arrays: list) -> Variant:
        """Follow a restored state in which further arrays have a row for each worker.

        An earlier program has made them differ, such as statistics that are now frozen.
        """
        layout = variant.layout
        rows = np.shape(arrays[layout.params.indices[0]])[:1]
        further = {
            k
            for k, t in enumerate(layout.ordinary.types)
            if not layout.stacked[k] and np.shape(arrays[k]) == rows + t.shape
        }
        if not further or not rows:
            return variant
        differing = {*further, *variant.differing}
        return self.after(variant, layout.ordinary, differing, variant.signature)

    def candidates(self, each: Any) -> list[Variant]:
        """Return the variants that a trainer's state may have, the likeliest first."""
        last = self.last
        if id(each) in self._handed_out:
            _, variant = self._handed_out[id(each)]
            graphs = variant.given.view.graph, last.given.view.graph
            self._has_several_graphs |= variant is not last and graphs[0] != graphs[1]
            return [variant]
        if self._has_several_graphs:
            raise ValueError(
                "local_training: this step serves NNX objects with different settings, "
                "such as two optimizers, and a copied or restored state does not tell "
                "its own. Make one local_training for each model. Or first call "
                "step.init(ordinary_state, *inputs) with the right objects."
            )
        return self._variants

    def _with_fields(
        self, variant: Variant, form: trees.Form, signature: Signature
    ) -> Ordinary:
        """Describe a state with other static fields than a variant's.

        People set a field such as ``tx`` to None to pickle a state. None may also be a
        setting, so the field is filled in only if the step fails without it.

        Raises:
            ValueError: if the step has seen several values of such a field.
        """
        whole = variant.layout.ordinary
        changed = whole._replace(form=form)
        failure = form.is_stripped(whole.form) and variant.failure(changed, signature)
        if not failure:
            return changed
        seen = [x.layout.ordinary.form for x in self._variants]
        if any(form.is_stripped(other) and other != whole.form for other in seen):
            raise ValueError(
                "local_training: static fields of the state are None, but the step "
                f"needs them ({failure}), and has seen several values. Set them, as in "
                'state["each"] = state["each"].replace(tx=tx).'
            )
        return whole


def _exchanged(layout: Layout) -> list[tuple]:
    pairs = zip(layout.ordinary.form.names(), layout.ordinary.types, strict=True)
    return layout.pick([(name, t.shape, t.dtype) for name, t in pairs])


def _require_none_unfrozen(
    old: Layout, variant: Variant, edited: Collection[int]
) -> None:
    """Raise if the step begins to add its data to arrays that are not exchanged."""
    new = variant.layout
    was_stacked = dict(zip(old.ordinary.form.names(), old.stacked, strict=True))
    explained = {*edited, *itertools.chain(*new.ties.moments, *new.ties.followers)}
    names = new.ordinary.form.names()
    unfrozen = [
        k
        for k in variant.advanced - explained - new.ties.totals
        if new.ordinary.types[k].shape and trees.is_float(new.ordinary.types[k])
        if new.workers.shape[0] > 1 and not was_stacked.get(names[k], True)
    ]
    selected.require_none_left_out(new.ordinary, unfrozen)


def _best_fit(variants: list[Variant], arrays: list) -> Variant:
    """Of variants for one structure, return the first with the arrays' types."""
    if len(variants) == 1:
        return variants[0]
    found = [(np.shape(x), getattr(x, "dtype", None)) for x in arrays]
    for variant in variants:
        if found == [(t.shape, t.dtype) for t in variant.layout.types.each]:
            return variant
    return variants[0]


def _in_form(each: Any, ordinary: Ordinary) -> Any:
    """Give the trainer's part of a state the trainer's containers."""
    is_flat = type(each) in (list, tuple) and all(map(trees.is_array, each))
    if is_flat and len(each) == len(ordinary.types):  # leaves by position
        return ordinary.form.unflatten(each)
    return by_name.arranged(each, ordinary.form.unflatten(ordinary.types))


def _arranged(state: Any, variant: Variant) -> LocalState:
    """Give the algorithm's state and the remainders their containers."""
    layout = variant.layout
    state = dict(state)
    if jax.tree.structure(state.get("exchange")) != layout.exchange.structure:
        like = layout.exchange.structure.unflatten(layout.types.exchange)
        state["exchange"] = by_name.arranged(state.get("exchange"), like)
    if isinstance(state.get("remainder"), dict):
        state["remainder"] = by_name.arranged(
            state["remainder"], layout.types.remainder
        )
    return cast(LocalState, state)


def _other_arrays(each: Any, ordinary: Ordinary) -> ValueError:
    wanted = ordinary.form.names()
    found = trees.flatten(_in_form(each, ordinary))[1].names()
    missing = [f" without {name}" for name in wanted if name not in found]
    unknown = [f" with {name}" for name in found if name not in wanted]
    how = [*missing, *unknown, " in another order"][0]
    return ValueError(
        f"local_training: state['each'] must have {len(wanted)} arrays, got "
        f"{len(found)}{how}. Restore into step.abstract(), and change an optimizer "
        "with step.replace. For another model, start with step.init(ordinary_state, "
        "*inputs)."
    )
