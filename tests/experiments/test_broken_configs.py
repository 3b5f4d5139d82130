"""Randomly broken configs and flags cause no traceback and start no process."""

import copy
import dataclasses
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli
from bagua_jax.experiments.config.messages import NEXT_MISTAKE

# The command would only print warnings, so they must not fail these tests.
pytestmark = pytest.mark.filterwarnings("ignore")

TEXTS = [path.read_text("utf-8") for path in config.shipped().values()]
TREES = [yaml.safe_load(text) for text in TEXTS]
FIELDS = [field.name for field in dataclasses.fields(config.ExperimentConfig)]

# Values that random generation rarely produces: meaningful names and numbers near
# limits.
TELLING = [
    *(0, 1, -1, 65, 2**31, 2**63, 10**400, 1e-45, 1e300),
    *("nan", "1e-3", "null", "~", "..", "../x", "x" * 5_000, "\u202e", "a\nb"),
    *("topk", "topk(", "topk(nan)", "qsgd(levels=0)", "cast(int8)", "chain(topk(0.1))"),
    *("ring", "ring(self_weight=2)", "random_matching(1000)", "base_k(0)"),
    *("os:system", "subprocess:run", "nowhere:x", "os:system('touch started')"),
    *({"name": "topk", "ratio": -1}, {"name": "os:system", "command": "touch started"}),
]
plain = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20)
values = st.sampled_from(TELLING) | st.recursive(
    plain,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(max_size=9), inner, max_size=3)
    ),
    max_leaves=5,
)


def places(tree: Any) -> Iterator[tuple[Any, Any]]:
    """Yield every container of a tree with each of its keys."""
    for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
        yield tree, key
        if isinstance(value, dict | list):
            yield from places(value)


@st.composite
def wrong_trees(draw) -> str:
    """Draw a shipped config in which some values or keys are changed or removed."""
    tree = copy.deepcopy(draw(st.sampled_from(TREES)))
    for _ in range(draw(st.integers(1, 3))):
        found = list(places(tree))
        if not found:
            break
        within, key = found[draw(st.integers(0, len(found) - 1))]
        change = draw(st.sampled_from(["value", "value", "name", "nothing"]))
        old = within[key]
        if change == "value":
            within[key] = draw(values)
        else:
            del within[key]
        if change == "name" and isinstance(within, dict):
            within[draw(st.text(max_size=20))] = old
    return yaml.safe_dump(tree, sort_keys=False)


@st.composite
def wrong_texts(draw) -> str:
    """Draw a shipped config in which a span is replaced by random text."""
    text = draw(st.sampled_from(TEXTS))
    start = draw(st.integers(0, len(text)))
    end = start + draw(st.sampled_from([0, 1, 9, len(text)]))
    return text[:start] + draw(st.text(max_size=20)) + text[end:]


started: list[str] = []


def watch(event: str, arguments: tuple) -> None:
    """Record attempts to start a process or to open a connection."""
    starts = ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn", "os.fork")
    if event in (*starts, "socket.connect"):
        started.append(f"{event} {arguments}"[:200])


@pytest.fixture(scope="module")
def answer(tmp_path_factory, devices):
    """Yield a function that runs ``run --check`` on a config in an empty folder."""
    folder = tmp_path_factory.mktemp("broken")
    file = folder / "config.yaml"
    sys.addaudithook(watch)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)

        def judged(capsys, text: str, *flags: str) -> None:
            file.write_bytes(text.encode(errors="surrogatepass"))
            started.clear()
            capsys.readouterr()
            status = cli.main(["run", file.name, "--check", *flags])
            said = capsys.readouterr()
            assert "Traceback" not in said.out + said.err
            longest = max(map(len, said.err.split(NEXT_MISTAKE)))
            assert status == 0 or status == 2 and 0 < longest < 2_000, said.err
            assert started == []
            assert [path.name for path in Path().iterdir()] == [file.name]

        yield judged


few = settings(
    max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture]
)


@pytest.mark.release
@few
@given(text=wrong_trees())
@example(text="algorithms: [{name: qadam, learning_rate: .nan}]")
def test_wrong_values_cause_no_traceback(answer, capsys, text):
    answer(capsys, text)


@pytest.mark.release
@few
@given(text=wrong_texts())
@example(text="!!python/object/apply:os.system ['touch started']")
@example(text="[" * 3_000)
@example(text="a: \ud800")
def test_wrong_text_causes_no_traceback(answer, capsys, text):
    answer(capsys, text)


@pytest.mark.release
@few
@given(
    text=st.sampled_from(TEXTS),
    name=st.sampled_from(FIELDS) | st.text("-abcdefgst.=", max_size=9),
    value=values.map(str),
)
def test_wrong_flags_cause_no_traceback(answer, capsys, text, name, value):
    answer(capsys, text, f"--{name.replace('_', '-')}", value.replace("\0", ""))
