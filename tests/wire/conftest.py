"""Fixtures for tests that read operation names in compiled programs."""

from collections.abc import Iterator

import jax
import pytest

NAME = "jax_compilation_cache_include_metadata_in_key"


@pytest.fixture(autouse=True)
def own_names() -> Iterator[None]:
    """Keep JAX's cache from returning a program that differs only in its names."""
    before = getattr(jax.config, NAME)
    jax.config.update(NAME, True)
    yield
    jax.config.update(NAME, before)


@pytest.fixture(autouse=True)
def source_locations() -> Iterator[None]:
    """Parsers must read programs with source locations, as users have them."""
    before = jax.config.values["jax_traceback_in_locations_limit"]
    jax.config.update("jax_traceback_in_locations_limit", 10)
    yield
    jax.config.update("jax_traceback_in_locations_limit", before)
