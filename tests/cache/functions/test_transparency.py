"""A cached function returns what the plain function would return, on every read path."""

import asyncio
import functools
import itertools
import threading
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, Self
from unittest import mock

import pydantic
import pytest
from django.utils.datastructures import MultiValueDict
from hypothesis import HealthCheck, given, settings
from starlette.datastructures import QueryParams

from fencepost import AsyncClient, Client
from fencepost.cache import Codec, Loaded, NearOptions
from fencepost.cache.protocol.lookup import EARLY
from support.until import until_sync
from support.values import EXAMPLES, describe, standard_values

NAMES = (f"cache{number}" for number in itertools.count())


@pytest.fixture(params=["sync", "async"])
def api(request, server_url, namespace):
    """Run either API from blocking test code. The async client's loop has its own thread."""
    if request.param == "sync":
        with Client.from_url(server_url, namespace=namespace) as client:
            yield SimpleNamespace(client=client, run=lambda result: result, adapt=lambda f: f)
        return
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def run(coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result(60)

    def adapt(function):
        @functools.wraps(function)
        async def wrapper(*args, **kwargs):
            return await asyncio.to_thread(function, *args, **kwargs)

        return wrapper

    client = AsyncClient.from_url(server_url, namespace=namespace)
    yield SimpleNamespace(client=client, run=run, adapt=adapt)
    run(client.aclose())
    run(loop.shutdown_default_executor())
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


def check_every_path(api, annotation, value, argument):
    loads, release = [], threading.Event()

    def plain(argument):
        assert release.wait(60)
        loads.append(describe(argument))
        return value

    def decorate(**options):
        cache = api.client.cache(next(NAMES), ttl=600, **options)
        return cache, cache.cached()(api.adapt(plain))

    def check(function):
        result = api.run(function(argument))
        assert describe(result) == describe(value)
        if isinstance(result, list | dict | set):
            result.clear()  # No other caller may see this change.

    plain.__annotations__["return"] = annotation
    cache, function = decorate(stale=600, beta=0, near=NearOptions())
    with ThreadPoolExecutor(3) as pool:  # A miss and two shared misses.
        futures = [pool.submit(check, function) for _ in range(3)]
        until_sync(lambda: cache.stats()["loads"])
        release.set()
        for future in futures:
            future.result()
    until_sync(lambda: check(function) or cache.stats()["near"]["entries"])
    check(function)  # A near hit.
    assert len(loads) == 1

    api.run(cache.invalidate(function.key(argument), hard=False))
    until_sync(lambda: check(function) or len(loads) > 1)  # A stale read and its refresh.

    cache, function = decorate()
    check(function)
    with (
        mock.patch("fencepost.cache.protocol.lookup.classify", return_value=EARLY),
        mock.patch("fencepost.cache.protocol.lookup.early_refresh_start", return_value=0),
    ):
        check(function)  # An early refresh.
    assert cache.stats()["loads"] == 2
    assert all(seen == describe(argument) for seen in loads)


def test_annotated_values_are_unchanged_on_every_path(api):
    for annotation, value in EXAMPLES:
        check_every_path(api, annotation, value, 1)


@settings(max_examples=20, suppress_health_check=list(HealthCheck))
@given(value=standard_values, argument=standard_values)
def test_random_calls_are_unchanged_on_every_path(api, value, argument):
    check_every_path(api, dict[str, Any], {"value": value}, argument)


@settings(max_examples=20, suppress_health_check=list(HealthCheck))
@given(value=standard_values)
def test_get_many_returns_values_unchanged(api, value):
    cache = api.client.cache(next(NAMES), type=list)
    for load in (lambda keys: {key: [value] for key in keys}, pytest.fail):
        assert describe(api.run(cache.get_many(["a", "b"], load))["b"]) == describe([value])


class Repository:
    def __init__(self, tenant):
        self.tenant = tenant

    def read(self, id):
        return self.tenant

    __call__ = read


def closure(tenant):
    return lambda id: tenant


def closure_over_object(tenant):
    repository = Repository(tenant)
    return lambda id: repository.tenant


def closure_over_function(tenant):
    read = closure(tenant)
    return lambda id: read(id=id)


def closure_over_dict(tenant):
    settings = {"tenant": tenant}
    return lambda id: settings["tenant"]


class Service:
    def __init__(self, tenant):
        self._repository = Repository(tenant)

    @property
    def schema(self):
        return self._repository.tenant

    def read(self, id):
        return self.schema


def read_row(id):
    return ""


def wrapped_function(tenant):
    return functools.wraps(read_row)(lambda id: read_row(id) + tenant)


CALLABLES = {
    "closure over a dict": closure_over_dict,
    "method that uses a property": lambda tenant: Service(tenant).read,
    "wrapped function": wrapped_function,
    "closure": closure,
    "closure over an object": closure_over_object,
    "closure over a function": closure_over_function,
    "bound method": lambda tenant: Repository(tenant).read,
    "callable object": Repository,
    "partial": lambda tenant: functools.partial(lambda tenant, id: tenant, tenant),
}
each_callable = pytest.mark.parametrize("build", CALLABLES.values(), ids=CALLABLES)
each_key = pytest.mark.parametrize(
    "key", [None, "{id}", lambda id: f"k{id}"], ids=["default", "template", "function"]
)


@each_key
@each_callable
def test_callables_with_one_name_do_not_share_results(api, build, key):
    cache = api.client.cache("c")
    functions = [cache.cached(key)(api.adapt(build(tenant))) for tenant in "ab"]
    assert [api.run(function(1)) for function in functions * 2] == list("abab")


@each_key
@each_callable
def test_separate_clients_share_results_only_for_equal_constants(open_client, build, key):
    caches = [open_client().cache("c") for _ in range(3)]
    results = [cache.cached(key)(build(name))(1) for cache, name in zip(caches, "abb", strict=True)]
    assert results == list("abb")
    is_constant = build in (closure, closure_over_function, wrapped_function, CALLABLES["partial"])
    assert [cache.stats()["loads"] for cache in caches] == [1, 1, 0 if is_constant else 1]


def test_control_without_the_captures_another_client_gets_the_wrong_result(
    open_client, monkeypatch
):
    monkeypatch.setattr("fencepost.cache.functions.inputs._of_object", lambda value: "")
    assert [open_client().cache("c").cached()(closure(name))(1) for name in "ab"] == ["a", "a"]


def test_invalidation_reaches_a_client_that_decorated_in_another_order(open_client):
    first, second = open_client().cache("c"), open_client().cache("c")
    readers = {name: first.cached()(closure(name)) for name in "ab"}
    invalidators = {name: second.cached()(closure(name)) for name in "ba"}
    for name in "ab":
        readers[name](1)
        invalidators[name].invalidate(1)
        assert first.peek(readers[name].key(1)) is None


def test_closures_over_different_objects_get_private_results(client, caplog):
    cache = client.cache("c")
    assert [cache.cached()(closure([name]))(1) for name in "abc"] == [["a"], ["b"], ["c"]]
    assert caplog.text.count("complete_key=True") == 1


def test_caches_with_one_name_keep_private_results_apart(client):
    def build(rows, ttl):
        return client.cache("c", ttl=ttl).cached()(lambda: next(rows))

    assert [build(iter("a"), 60)(), build(iter("b"), 90)()] == ["a", "b"]


def test_invalidation_reaches_the_private_results_of_another_instance(api):
    cache = api.client.cache("c")

    def build(rows):
        return cache.cached()(api.adapt(lambda id: next(rows)))

    first, second = build(itertools.count()), build(itertools.count())
    assert [api.run(second(id)) for id in (1, 2, 1)] == [0, 1, 0]
    api.run(first.invalidate(1))
    assert [api.run(second(id)) for id in (1, 2)] == [2, 1]


def test_defaults_that_the_key_function_omits_distinguish_functions(client):
    decorate = client.cache("c").cached(lambda id, table: f"row:{id}", ignore=["table"])
    assert [decorate(lambda id, table=table: table)(1) for table in "ab"] == ["a", "b"]


def test_partials_over_equal_containers_do_not_share_results(client):
    left, right, decorate = {}, {}, client.cache("c").cached()
    readers = [decorate(functools.partial(lambda rows, id: rows[id], d)) for d in (left, right)]
    left[1], right[1] = "ab"
    assert [read(1) for read in readers] == ["a", "b"]


@each_key
def test_closure_that_is_made_per_request_stays_cached(client, key):
    rows = {1: "old"}

    def handle_request():
        return client.cache("c").cached(key)(lambda id: rows[id])(1)

    assert handle_request() == "old"
    rows[1] = "new"
    assert handle_request() == "old"


def test_container_that_the_function_changes_does_not_identify_it(open_client):
    calls, counts = [], {"loads": 0}

    def load():
        calls.append(1)
        counts["loads"] += 1
        return "row"

    for _ in range(2):
        open_client().cache("c").cached()(load)()
    assert calls == [1]


@pytest.mark.parametrize("key", [lambda id, trace: id, lambda id, *_: id])
def test_argument_that_the_key_function_ignores_is_not_copied(client, key):
    trace = []
    client.cache("c").cached(key, ignore=["trace"])(lambda id, trace: trace.append(id))(1, trace)
    assert trace == [1]


def test_custom_codec_receives_only_its_own_format(api):
    class TextCodec(Codec):
        def __init__(self):
            pass

        def encode(self, value):
            return "t", value.encode()

        def decode(self, letter, packed):
            return {"t": packed.decode()}[letter]

        def as_read(self, value):
            return value

    cache = api.client.cache("c", codec=TextCodec(), beta=0)
    function = cache.cached()(api.adapt(closure("a")))
    assert [api.run(function(1)), api.run(function(1)), cache.stats()["loads"]] == ["a", "a", 1]


@dataclass
class Row:
    id: int

    @classmethod
    def find(cls, id) -> list[Self] | None:
        return [cls(id)]


def test_self_annotation_declares_the_class(client, caplog):
    assert client.cache("c").cached()(Row.find)(1) == [Row(1)]
    assert "annotation" not in caplog.text


class Filter(pydantic.BaseModel):
    page: int = 1


@pytest.mark.parametrize(
    "arguments",
    [
        (QueryParams("t=a&t=z"), QueryParams("t=b&t=z")),
        (MultiValueDict({"t": ["a", "z"]}), MultiValueDict({"t": ["b", "z"]})),
        (OrderedDict(a=1, b=1), OrderedDict(b=1, a=1)),
        ("商" * 5000 + "a", "商" * 5000 + "b"),
        (Filter(), Filter(page=2)),
    ],
    ids=["query", "multi-value", "ordered", "long", "model"],
)
def test_similar_arguments_do_not_share_results(client, arguments):
    cache = client.cache("c")
    function = cache.cached()(lambda value: f"{value!r}")
    assert list(map(function, arguments * 2)) == list(map(repr, arguments * 2))
    assert cache.stats()["loads"] == 2


class Cart(list):
    def __cache_key__(self):
        return list(self)


@pytest.mark.parametrize(("kind", "verdict"), [(list, "published"), (Cart, "failed")])
def test_changing_an_argument_does_not_corrupt_a_background_refresh(api, kind, verdict):
    cache, changed, verdicts = api.client.cache("c", stale=600), threading.Event(), []

    @cache.cached()
    @api.adapt
    def total(items) -> int:
        assert changed.wait(60)
        return sum(items)

    items = kind([1])
    key = total.key(items)
    changed.set()
    api.run(total(items))
    changed.clear()
    api.run(cache.invalidate(key, hard=False))
    api.client.observe(lambda event: verdicts.append(getattr(event, "verdict", None)))
    assert api.run(total(items)) == 1
    items.append(100)
    changed.set()
    until_sync(lambda: verdict in verdicts)
    assert api.run(total(kind([1]))) == 1


@pytest.mark.parametrize("key", [None, "{id}"])
def test_clear_removes_only_the_results_of_its_function(api, key):
    cache, counter = api.client.cache("c"), itertools.count()
    function = cache.cached(key)(api.adapt(lambda id: next(counter)))
    api.run(cache.set("other:1", "kept"))
    assert [api.run(function(id)) for id in (1, 2, 1)] == [0, 1, 0]
    api.run(function.clear())
    assert [api.run(function(id)) for id in (1, 2)] == [2, 3]
    assert api.run(cache.peek("other:1")).value == "kept"


@pytest.mark.parametrize("annotation", ["Decimal", "Loaded[Decimal] | None", "NotImported"])
def test_string_annotations_are_resolved(client, annotation):
    def price():
        return Loaded(Decimal("1.50"))

    price.__annotations__["return"] = annotation
    cached = client.cache("c").cached()(price)
    assert cached() + cached() == Decimal(3)
