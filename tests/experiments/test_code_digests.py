"""Which edits of the user's code count, in its files and in a process that lives on."""

import importlib
import sys

import pytest

from bagua_jax.experiments._config import names
from bagua_jax.experiments._digests import code
from bagua_jax.experiments._digests import files as _digests

MAIN = '''
import edit_helper
from edit_helper import OFFSET
from edit_star import *

SCALE = 1.0
OPTIONS = {"width": 3}
_cache = {}

def method(rate=0.5):
    """Scale."""
    _cache[rate] = OPTIONS
    return SCALE * edit_helper.used() + OFFSET + starred() + edit_helper.TABLE["a"]()

def other():
    return edit_helper.unused()
'''
HELPER = """
OFFSET = 7
TABLE = {}

def register(function):
    TABLE["a"] = function

@register
def registered(): return 11

def used(): return Inner().value()

class Inner:
    def value(self): return 12

def unused(): return 13
"""


@pytest.fixture
def edit(tmp_path, monkeypatch):
    texts = {"main": MAIN, "helper": HELPER, "star": "def starred(): return 14"}

    def edit(old: str, new: str) -> None:
        assert any(old in text for text in texts.values())
        for name in texts:
            texts[name] = texts[name].replace(old, new)
            (tmp_path / f"edit_{name}.py").write_text(texts[name])

    edit("", "")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield edit
    forget()


def forget() -> None:
    for name in ("edit_main", "edit_helper", "edit_star"):
        sys.modules.pop(name, None)


def digests() -> dict[str, str]:
    with code.command():
        names.find("edit_main:method", {}, "method", "here")
        return code.digests(["edit_main:method"])


def in_a_new_process() -> dict[str, str]:
    forget()
    return digests()


def is_unknown() -> bool:
    return digests() != digests()


@pytest.mark.parametrize(
    ("old", "new", "matters"),
    [
        ('"""Scale."""', "", False),
        ("13", "0", False),
        ("def other", "import json\nN = 3\ndef value(): json\ndef other", False),
        ("def other", "if __name__ == '__main__': other()\ndef other", False),
        ("def other", "import jax\n@jax.jit\ndef other", False),
        ("def other", "def starred", True),
        ("def other", "edit_helper.used = int\ndef other", True),
        *[(number, "0", True) for number in ("1.0", "0.5", "7", "11", "12", "14")],
    ],
)
def test_only_code_that_a_run_can_use_counts(edit, old, new, matters):
    before = digests()
    edit(old, new)
    assert (in_a_new_process() != before) == matters


@pytest.mark.parametrize(
    "use",
    [
        "getattr(edit_helper, rate)",
        "edit_helper.__dict__[rate]",
        "globals()[rate]",
        "print('edit_helper:unused')",
        "from edit_helper import unused as late; late()",
    ],
)
def test_a_definition_counts_if_it_may_be_looked_up(edit, use):
    edit('"""Scale."""', use)
    before = digests()
    edit("13", "0")
    assert in_a_new_process() != before


def test_a_digest_is_the_same_in_every_version_of_python():
    text = b"class A:\n def f(s, *a): return f'{a[0]!r:>{s}} {{' \"b\" f'{a=}', u'x'"
    assert code.parse("a.py", text).digest({"A"}) == "d77026ded239acff:A"


def test_a_reloaded_module_has_the_digest_of_its_new_file(edit):
    before = digests()
    sys.modules["edit_main"].method()  # fills its cache
    edit("1.0", "2.0")
    assert digests() == before
    importlib.reload(sys.modules["edit_main"])
    assert before != digests() == in_a_new_process()


@pytest.mark.parametrize("old", ["1.0", "0.5", "12", "width"])
def test_an_edit_between_the_import_and_the_first_run_is_noticed(edit, old):
    importlib.import_module("edit_main")
    edit(old, "99")
    assert is_unknown()
    edit("99", old)
    assert digests() == in_a_new_process()


def test_a_module_that_a_cell_has_changed_cannot_be_compared(edit, monkeypatch):
    before = digests()
    module = vars(sys.modules["edit_main"])
    for place, key in (module, "SCALE"), (module["OPTIONS"], "width"):
        with monkeypatch.context() as cell:
            cell.setitem(place, key, 5)
            assert is_unknown()
        assert digests() == before


def test_a_module_must_be_reloaded_after_those_that_it_imports(edit):
    digests()
    edit("7", "8")
    importlib.reload(sys.modules["edit_helper"])
    assert is_unknown()
    importlib.reload(sys.modules["edit_main"])
    assert digests() == in_a_new_process()


def test_the_compiled_file_shows_an_edit_but_is_no_data(edit, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    edit("1.0", "float(1)")
    importlib.import_module("edit_main")
    edit("float(1)", "float(22)")
    with _digests.watching() as files:
        assert is_unknown()
    assert not files.read
