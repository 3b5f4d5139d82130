"""Arguments have consistent names and order."""

import inspect

import pytest

from bagua_jax._internal.old_versions import renamed_arguments
from bagua_jax.algorithms import REGISTRY

# The arguments that several algorithms share, in the order of their signatures.
ORDER = (
    "learning_rate",
    "compressor",
    "axis_name",
    "topology",
    "consensus_step_size",
    "local_steps",
    "ratio",
    "staleness",
    "warmup_steps",
    "momentum",
    "outer_learning_rate",
    "outer_momentum",
    "b1",
    "b2",
    "eps",
    "weight_decay",
    "error_feedback",
    "bucket_bytes",
    "seed",
)
POSITIONAL = ("learning_rate", "compressor")


@pytest.mark.parametrize("name", REGISTRY)
def test_all_algorithms_order_their_arguments_consistently(name):
    parameters = inspect.signature(REGISTRY[name].factory).parameters
    places = [ORDER.index(p) for p in parameters if p in ORDER]
    if list(parameters)[-1] == "warmup_steps":  # added after a release, so it is last
        places.pop()
    assert places == sorted(places), list(parameters)
    for position, parameter in parameters.items():
        keyword = parameter.kind == inspect.Parameter.KEYWORD_ONLY
        assert keyword == (position not in (*POSITIONAL, "optimizer")), position


def test_stored_names_of_arguments_translate_to_distinct_existing_ones():
    for name, names in renamed_arguments.ARGUMENTS.items():
        parameters = inspect.signature(REGISTRY[name].factory).parameters
        assert set(names.values()) <= set(parameters) and not set(names) & set(
            parameters
        )
    stored = {"slow_learning_rate": 0.7, "slow_momentum": 0.3, "seed": None}
    today = {"outer_learning_rate": 0.7, "outer_momentum": 0.3, "seed": None}
    assert renamed_arguments.translate("slowmo", stored) == today
    assert renamed_arguments.translate("mine", stored) == stored
    found = renamed_arguments.translate("compressed_mean", {"error_feedback": None})
    assert found == {"error_feedback": "auto"}
