import pytest


@pytest.fixture(scope="module")
def h100s(tmp_path_factory):
    """Return a ``replay.Replay``."""
    pytest.importorskip("jax_cuda13_plugin", reason="needs bagua-jax[plan-gpu]")
    from replay import Replay  # it imports private parts of JAX

    with pytest.MonkeyPatch.context() as patch, Replay().installed() as replay:
        patch.setenv("BAGUA_JAX_CACHE", str(tmp_path_factory.mktemp("cache")))
        yield replay
