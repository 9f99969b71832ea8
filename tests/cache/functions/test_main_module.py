"""The results of Streamlit pages and notebooks, whose modules are all named ``__main__``."""

import functools
import sys
import types

import pytest

FORMS = {
    "plain": "def load(year): return {0!r}",
    "decorated": "@timed\ndef load(year): return {0!r}",
    "without wraps": "@without_wraps\ndef load(year): return {0!r}",
    "partial": "def read(kind, year): return {0!r}\nload = functools.partial(read, 1)",
    "object": "class Load:\n def __call__(self, year): return {0!r}\nload = Load()",
}
each_form = pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)


def without_wraps(function):
    return lambda year: function(year)


def timed(function):
    return functools.wraps(function)(without_wraps(function))


@pytest.fixture
def main(monkeypatch):
    """The main module of a process, which has no file."""
    module = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    return module


@pytest.fixture
def define(open_client):
    """Define and cache a function with a new client, as a restarted process does."""

    def define(result, form=FORMS["plain"], *, cache=None, key=None, **variables):
        scope = vars(types.ModuleType("__main__")) | variables
        scope.update(functools=functools, timed=timed, without_wraps=without_wraps)
        exec(form.format(result), scope)
        return (cache or open_client().cache("app", beta=0)).cached(key)(scope["load"])

    return define


@each_form
def test_each_page_has_its_own_results(main, define, form):
    main.__file__ = "/site/app.py"
    pages = ["app", "sales", "pages/sales", "pages/pay", "admin/pay", "../common/pay"]
    form = form.replace("{0!r}", "NAME")  # The code is the same, and only a global differs.
    assert [define(0, form, NAME=page, __file__=f"/site/{page}.py")(1) for page in pages] == pages


def test_pages_can_still_have_one_template(main, define, client):
    main.__file__ = "/site/app.py"
    cache = client.cache("app")
    for page in "ab":
        load = define(page, cache=cache, key="data:{year}", __file__=f"/site/{page}.py")
        assert (load(1), load.key(1)) == (page, "data:1")


@each_form
@pytest.mark.parametrize("key", [None, "data:{year}"])
def test_notebook_notices_an_edit_after_a_restart(main, define, form, key):
    assert [define(version, form, key=key)(1) for version in "aba"] == ["a", "b", "a"]


def test_notebook_misses_an_edit_without_the_hash(main, define, monkeypatch):
    monkeypatch.setattr("fencepost._serialization.functions._of_code", lambda code: "")
    assert [define(version)(1) for version in "ab"] == ["a", "a"]
