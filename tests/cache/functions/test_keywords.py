"""A call with keywords or defaults is bound once, and still gets its own key and result."""

import inspect
import itertools

import pytest

from fencepost._serialization.call_keys import CallSignature
from fencepost.cache.functions import known_calls
from fencepost.cache.functions.keys import FunctionKeys


@pytest.fixture
def cache(client):
    return client.cache("app", ttl=600, beta=0)


def search(slug, page=1, *, listed=True):
    return repr((slug, page, listed))


@pytest.mark.parametrize(
    "function",
    [
        lambda: 0,
        lambda a: 0,
        lambda *, a=7: 0,
        lambda a, b=8, c=9: 0,
        lambda a, /, b, *, c=9: 0,
        lambda a=7, *, b, c: 0,
        lambda a, /, *rest, b=8, **named: 0,
    ],
)
def test_values_are_those_that_python_binds(function):
    signature = CallSignature(function)
    for _, count, size in itertools.product(range(2), range(4), range(4)):
        for names in itertools.permutations("abcd", size):
            args, kwargs = tuple(range(count)), {name: name for name in names}
            try:
                bound = inspect.signature(function).bind(*args, **kwargs)
            except TypeError:
                with pytest.raises(TypeError, match="lambda"):
                    signature.values(args, kwargs)
                continue
            bound.apply_defaults()
            values = signature.values(args, kwargs)
            assert [*values] == [*bound.arguments.values()]
            assert signature.apply(lambda *a, **k: (a, k), values) == (bound.args, bound.kwargs)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"key": lambda slug, page, listed: f"{slug}:{page}:{listed}"},
        {"tags": lambda slug, page, listed: [slug]},
        {"session": lambda slug, page, listed: None},
        {"ignore": ["listed"], "stale": 60},
    ],
    ids=["default", "key", "tags", "session", "stale"],
)
def test_second_call_with_the_same_keywords_is_not_bound(cache, monkeypatch, options):
    cached = cache.cached(**options)(search)
    listed = object() if "ignore" in options else False
    cached("oak", listed=listed, page=2)
    monkeypatch.setattr(inspect.Signature, "bind", None)
    assert cached("ash", listed=listed, page=3) == search("ash", 3, listed=listed)


def test_repeated_call_builds_no_key(cache, monkeypatch):
    cached = cache.cached(tags=["wood:{slug}"])(search)
    cached("oak", page=2)
    monkeypatch.setattr(FunctionKeys, "shape", None)
    assert cached.entry("oak", page=2).status == "hit"
    cache.invalidate_tags("wood:oak")
    assert cached.entry("oak", page=2).status == "loaded"


CALLS = [
    *({"page": page} for page in (1, True, 1.0, "1", None, 0.0, -0.0)),
    {"listed": 1},
    {"page": 2, "listed": 3},
    {"listed": 2, "page": 3},
]


def test_equal_arguments_of_other_types_or_names_keep_their_results(cache):
    cached = cache.cached()(search)
    assert [cached("a", **each) for each in CALLS * 2] == [
        search("a", **each) for each in CALLS * 2
    ]


def test_control_true_gets_the_result_of_one_without_the_types(cache, monkeypatch):
    monkeypatch.setattr(known_calls, "name_of", lambda args, kwargs, _: (*args, *kwargs.items()))
    cached = cache.cached()(search)
    assert cached("a", page=1) == cached("a", page=True)


def test_changed_default_changes_the_key(cache):
    hidden = []
    cached = cache.cached()(lambda page, hidden=hidden: len(hidden))
    assert cached(page=1) == 0
    hidden.append(7)
    assert cached(page=1) == 1


def test_key_and_tag_functions_run_in_every_call(cache):
    tenant = "acme"
    by_key = cache.cached(lambda page: f"{tenant}:{page}")(lambda page: 1)
    by_tag = cache.cached("tagged:{page}", tags=lambda page: [tenant])(lambda page: 1)
    for tenant in "acme", "globex":
        assert by_key.entry(page=1).key == f"{tenant}:1"
        assert tenant in by_tag.entry(page=1).tags


def test_table_is_bounded_and_makes_room_for_later_calls(monkeypatch):
    monkeypatch.setattr(known_calls, "_MAX_CALLS", 2)
    monkeypatch.setattr(known_calls, "_MAX_PASSED_OVER", 3)
    known, contents = known_calls.KnownCalls(), []
    known.add("large", ["x" * 2000], None)
    for number in range(6):
        known.add(number, [number], None)
        contents.append([*known])
    assert contents == [[0], [0, 1], [0, 1], [0, 1], [], [5]]
