"""The keys of Streamlit pages and notebooks, whose modules are all named ``__main__``."""

import functools
import importlib.machinery
import sys
import types

import pytest

from fencepost.cache.functions import identity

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
    assert [define(page, form, __file__=f"/site/{page}.py")(1) for page in pages] == pages


def test_pages_share_results_without_their_names(main, define, monkeypatch):
    main.__file__ = "/site/app.py"
    monkeypatch.setattr(identity, "name_with_page", identity.function_name)
    assert [define(page, __file__=f"/site/{page}.py")(1) for page in "ab"] == ["a", "a"]


def test_key_of_a_page_does_not_depend_on_the_folder_of_a_deploy(main, define, tmp_path):
    for folder in (tmp_path / "blue", tmp_path / "green"):
        main.__file__ = str(folder / "app.py")
        assert define(1, __file__=folder / "pages/pay.py").key(1) == "app.pages.pay.load(year=1)"
        assert define(1, __file__=main.__file__).key(1) == "app.load(year=1)"


def test_clear_of_a_page_keeps_the_results_of_others(main, define):
    main.__file__ = "/site/app.py"
    files = ["/site/pay (old) #1.py", "/site/pay.py"]
    loads = [define("old", __file__=file) for file in files]
    assert [load(1) for load in loads] == ["old", "old"]
    loads[0].clear()
    assert [define("new", __file__=file)(1) for file in files] == ["new", "old"]


def test_pages_can_still_have_one_template(main, define, client):
    main.__file__ = "/site/app.py"
    cache = client.cache("app")
    for page in "ab":
        load = define(page, cache=cache, key="data:{year}", __file__=f"/site/{page}.py")
        assert (load(1), load.key(1)) == (page, "data:1")


@each_form
def test_notebook_notices_an_edit_after_a_restart(main, define, form):
    assert [define(version, form)(1) for version in "aba"] == ["a", "b", "a"]
    assert define("a", form).key(1) == define("a", form).key(1)


def test_notebook_misses_an_edit_without_the_hash(main, define, monkeypatch):
    monkeypatch.setattr(identity, "is_interactive", lambda function: False)
    assert [define(version)(1) for version in "ab"] == ["a", "a"]


def test_notebook_invalidates_one_version_and_clears_all(main, define, client):
    cache = client.cache("app")
    old, new = define("a"), define("b")
    assert (old(1), new(1)) == ("a", "b")
    new.invalidate("1")
    assert (cache.peek(old.key(1)).value, cache.peek(new.key(1))) == ("a", None)
    new.clear()
    assert cache.peek(old.key(1)) is None
    assert define("a", key="data:{year}").key(1) == "data:1"


@pytest.mark.parametrize(
    "variables",
    [
        {"__file__": "/site/tool.py", "__cached__": None},
        {"__file__": "/site/tool.py", "__spec__": importlib.machinery.ModuleSpec("tool", None)},
        {},
    ],
    ids=["profiler", "runpy", "exec"],
)
def test_code_that_a_runner_executes_keeps_its_keys(main, define, variables):
    main.__file__ = "/lib/runner.py"
    assert define(1, **variables).key(1) == "runner.load(year=1)"


def test_thread_that_outlives_its_script_is_no_notebook(main, define):
    main.__loader__ = importlib.machinery.SourceFileLoader("__main__", "/site/tool.py")
    assert define(1).key(1) == "__main__.load(year=1)"
