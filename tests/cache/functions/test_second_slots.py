"""Calls that share a key keep their own results, and each change of the key covers all of them."""

import asyncio
import enum
import functools
import gc
import itertools
import logging
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import flask
import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from fencepost import AsyncClient, Client, RefreshRejected
from fencepost._core.aio import clock
from fencepost.cache import Loaded, NearOptions, SourceView
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.functions import inputs
from fencepost.cache.functions.keys import FunctionKeys
from support.until import until_sync


@pytest.fixture
def cache(client):
    return client.cache("app", beta=0, intent=600)


@pytest.fixture
def count_entries(client, namespace):
    return lambda: len(client.command("KEYS", f"*{namespace}:*:v"))


def counting(cache, key="price:{id}", **options):
    numbers = itertools.count()

    @cache.cached(key, **options)
    def price(id: int) -> int:
        return next(numbers)

    return price


CHANGES = {
    "invalidate": lambda cache, price: price.invalidate(42),
    "soft": lambda cache, price: cache.invalidate("price:42", hard=False),
    "set": lambda cache, price: cache.set(price.key(42), 99),
    "write_through": lambda cache, price: cache.write_through("price:42", 99, lambda _: None),
    "write_around": lambda cache, price: cache.write_around(price.key(42), lambda: None),
    "refresh": lambda cache, price: price.refresh(42),
    "clear": lambda cache, price: price.clear(),
    "tag": lambda cache, price: cache.invalidate_tags("prices"),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_each_change_covers_the_second_slot(cache, count_entries, change):
    price = counting(cache, tags=["prices"])
    assert [price(id) for id in (42, "42") * 2] == [0, 1, 0, 1]
    change(cache, price)
    assert min(price(42), price("42")) > 1
    assert count_entries() <= 2


def test_clear_of_a_function_with_one_key_covers_the_second_slot(cache):
    numbers = itertools.count()
    total = cache.cached("total")(lambda session: next(numbers))
    sessions = [Session(sa.create_engine("sqlite://")) for _ in range(2)]
    assert [*map(total, sessions * 2)] == [0, 1, 0, 1]
    total.clear()
    assert [*map(total, sessions)] == [2, 3]


def test_control_slot_without_the_token_survives_an_invalidation(cache, monkeypatch):
    second_slot = ReadOptions.second_slot
    monkeypatch.setattr(ReadOptions, "second_slot", lambda read, key, _: second_slot(read, key, ""))
    price = counting(cache)
    assert (price(42), price("42"), price.invalidate(42)) == (0, 1, None)
    assert (price(42), price("42")) == (2, 1)


@pytest.mark.parametrize("options", [{}, {"near": NearOptions()}])
@pytest.mark.parametrize("key", [None, "show:{value}"])
def test_arguments_that_print_alike_keep_their_results(client, options, key):
    cache = client.cache("app", beta=0, **options)
    show = cache.cached(key)(lambda value: repr(value))
    values = [
        42,
        "42",
        [1],
        ["1"],
        "[1]",
        (1,),
        [True],
        1.5,
        "1.5",
        {"a": 1, "b": 2},
        {"b": 2, "a": 1},
        {"a": "1", "b": 2},
        {"a": "x,b=y", "b": "z"},
        {"a": "x", "b": "y,b=z"},
        ["a", "b"],
        ["a,b"],
        [""],
        [],
        *enum.Enum("Id", {"NUMBER": 42, "TEXT": "42"}),
        datetime(2020, 1, 1, tzinfo=UTC),
        datetime(2020, 1, 1, tzinfo=UTC, fold=1),
        datetime(2020, 1, 1, tzinfo=ZoneInfo("Europe/London")),
    ]
    assert [*map(show, values * 3)] == [*map(repr, values * 3)]
    assert cache.stats()["loads"] == len(values)


@pytest.mark.parametrize(
    "make", [lambda n: [f"a{n}"], lambda n: {"page": n}, lambda n: datetime(2020, 1, n, tzinfo=UTC)]
)
def test_calls_with_ordinary_arguments_share_the_work_on_their_digest(make):
    keys = FunctionKeys(lambda value: None, None, {})
    assert keys.shape([make(1)]) == keys.shape([make(2)])


THROTTLED = """
import functools

def throttle(function, last=last, factor=factor):
    @functools.wraps(function)
    def wrapper():
        nonlocal last
        last += 1
        return function() * factor
    return wrapper

@cache.cached()
@throttle
def price():
    return next(numbers)
"""


def test_state_of_a_decorator_changes_no_digest_but_its_setting_does(cache):
    numbers = itertools.count(1)

    def in_new_process(**names):
        exec(THROTTLED, scope := {"__name__": "shop", "cache": cache, "numbers": numbers, **names})
        return scope["price"]()

    assert in_new_process(last=0.5, factor=1) == in_new_process(last=7.5, factor=1) == 1
    assert in_new_process(last=0.5, factor=10) == 20


def test_captured_logger_and_pattern_are_recognized_in_every_process():
    def describe(*held):
        return inputs.of_function(functools.partial(max, *held), captures=True)[2:]

    parts = describe(logging.getLogger("shop"), re.compile("a"))
    assert not any(isinstance(part, inputs.Identity) for part in parts[-2:])
    assert parts != describe(logging.getLogger("shop"), re.compile("a", re.IGNORECASE))


def test_units_of_numpy_keep_their_results(cache):
    spans = [pytest.importorskip("numpy").timedelta64(1, unit) for unit in "MY"]
    assert [*map(cache.cached()(lambda span: str(span)), spans)] == [*map(str, spans)]


def test_hit_in_a_second_slot_takes_the_fast_path(cache, monkeypatch):
    price = counting(cache)
    assert (price(42), price("42")) == (0, 1)
    monkeypatch.setattr(type(cache), "_evaluate_reply", None)
    assert price("42") == 1


def count_reads(client, monkeypatch):
    """Return a list that gets the number of calls in each round trip of the fast path."""
    sizes, transport = [], type(client._transport())
    run_all, run_shared = transport.all, transport.run_shared
    monkeypatch.setattr(
        transport, "all", lambda self, calls: sizes.append(len(calls)) or run_all(self, calls)
    )
    monkeypatch.setattr(
        transport, "run_shared", lambda self, call: sizes.append(1) or run_shared(self, call)
    )
    return sizes


@pytest.mark.parametrize("tags", [[], ["prices"]])
def test_hit_in_a_second_slot_takes_one_round_trip(client, cache, monkeypatch, tags):
    price = counting(cache, tags=tags)
    assert (price(42), price("42")) == (0, 1)
    sizes = count_reads(client, monkeypatch)
    assert (price(42), price("42")) == (0, 1)
    cache._local.headers.clear()  # A site has more keys than headers.
    assert price("42") == 1
    assert sizes == [1 + len(tags), 2 + len(tags), 2 + len(tags)]


async def test_async_hit_in_a_second_slot_takes_one_round_trip(server_url, namespace, monkeypatch):
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:

        @client.cache("app", beta=0).cached()
        async def show(value) -> str:
            return repr(value)

        assert [await show(42), await show("42")] == ["42", "'42'"]
        sizes = count_reads(client, monkeypatch)
        assert (await show("42"), sizes) == ("'42'", [2])


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_slot_that_is_read_with_its_entry_misses_no_change(open_client, cache, change):
    price = counting(cache, tags=["prices"])
    assert [price(id) for id in (42, "42", "42")] == [0, 1, 1]
    other = open_client().cache("app", beta=0, intent=600)
    change(other, counting(other, tags=["prices"]))
    price(42)
    assert price("42") > 1


async def test_async_calls_that_miss_together_get_their_own_results(
    server_url, namespace, monkeypatch
):
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:
        cache = client.cache("app", beta=0)

        @cache.cached()
        async def show(value) -> str:
            return repr(value)

        assert await asyncio.gather(*map(show, [42, "42"] * 5)) == ["42", "'42'"] * 5
        assert cache.stats()["loads"] == 2
        monkeypatch.setattr(type(cache), "_evaluate_reply", None)  # Both take the fast path.
        assert [await show(42), await show("42")] == ["42", "'42'"]


def test_exception_reaches_only_its_own_call(client):
    half = client.cache("app", error_ttl=60).cached()(lambda number: number // 2)
    with pytest.raises(TypeError):
        half("42")
    assert half(42) == 21


def test_second_slot_waits_for_the_revision_of_its_entry(client):
    cache = client.cache("app", on_rejected="raise")
    row = cache.cached()(lambda id: Loaded("row", revision=9 if id == 42 else 1))
    row(42)
    with pytest.raises(RefreshRejected):
        row("42")


def test_invalidation_keeps_the_revision_of_a_result(cache):
    row = cache.cached("row:{id}")(lambda id: Loaded("row", revision=9))
    row(42)
    row.invalidate(42)
    assert cache.explain("row:42").revision_floor == 9


class Transaction(SourceView):
    def __init__(self):
        self.began = clock()

    def age(self):
        return clock() - self.began

    def has_written(self):
        return False


@pytest.mark.parametrize(("invalidated", "entries"), [(42, 1), (43, 2)])
def test_older_transaction_fills_no_second_slot(cache, count_entries, invalidated, entries):
    price, older = cache.cached("price:{id}")(lambda session, id: 1), Transaction()
    price.invalidate(id=invalidated)
    price(None, 42)
    price(older, "42")
    assert count_entries() == entries


SOURCES = {
    "session": Session,
    "session with binds": lambda engine: Session(binds={sa.table("t"): engine}),
    "session on a connection": lambda engine: Session(engine.connect()),
    "sessionmaker": sessionmaker,
    "engine": lambda engine: engine,
}


@pytest.mark.parametrize("source", SOURCES.values(), ids=SOURCES)
def test_each_database_has_its_own_results(cache, source, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    numbers = itertools.count()
    sales = cache.cached("sales")(lambda db: next(numbers))
    urls = [
        "sqlite:///acme.db",
        "sqlite:///globex.db",
        "sqlite:///acme.db",
        "sqlite://",
        "sqlite://",
    ]
    engines = [*map(sa.create_engine, urls)]
    engines.append(engines[0].execution_options(schema_translate_map={None: "initech"}))
    assert [sales(source(engine)) for engine in engines * 2] == [0, 1, 0, 2, 3, 4] * 2


def test_control_sessions_share_a_result_without_their_databases(cache, monkeypatch):
    monkeypatch.setattr(inputs, "_of_bind", lambda bind: "")
    name = cache.cached("name")(lambda db: db.bind.url.database)
    assert [name(Session(sa.create_engine(f"sqlite:///{each}"))) for each in "ab"] == ["a", "a"]


def test_key_functions_without_a_prefix_swap_nothing(cache):
    def email(id: int) -> str:
        return "ann@example.org"

    def name(id: int) -> str:
        return "Ann"

    email, name = map(cache.cached(lambda id: id), (email, name))
    assert (email(1), name(1)) == ("ann@example.org", "Ann")
    cache.set(email.key(1), "new@example.org")
    assert (email(1), name(1)) == ("new@example.org", "Ann")


def test_secrets_that_a_key_function_masks_share_nothing(cache, count_entries, caplog):
    account = cache.cached(lambda token: f"account:{token}")(lambda token: token.get_secret_value())
    assert [account(pydantic.SecretStr(text)) for text in "abcd"] == [*"abcd"]
    assert count_entries() == 2
    assert "get_secret_value()" in caplog.text


def test_captured_proxy_needs_no_target(cache):
    request, session = flask.request, scoped_session(sessionmaker(), lambda: flask.g.scope)
    page = cache.cached("page:{id}")(lambda id: id or (request, session))
    assert (page.key(1), page(1)) == ("page:1", 1)


def test_object_with_the_id_of_an_earlier_one_is_another_object(cache):
    class Request:
        def __init__(self, user):
            self.user = user

    def view(request):
        return cache.cached("page")(lambda: request.user)()

    assert [view(Request(user)) for user in range(20)] == [*range(20)]


@pytest.mark.parametrize(("is_bounded", "entries"), [(True, 2), (False, 10)])
def test_closure_that_each_request_decorates_reuses_its_slot(
    cache, count_entries, monkeypatch, is_bounded, entries
):
    if not is_bounded:
        monkeypatch.setattr(inputs, "borrow_slot", lambda name, owner: str(next(names)))
    names = itertools.count()

    def view(request):
        return cache.cached("page:{id}")(lambda id: request["user"])(1)

    gc.disable()  # The bound must not depend on the collector.
    try:
        assert [view({"user": user}) for user in range(10)] == [*range(10)]
    finally:
        gc.enable()
    assert count_entries() == entries


def test_refresh_in_a_thread_without_the_tenant_stores_nothing(server_url, namespace):
    state, verdicts = threading.local(), []
    with Client.from_url(server_url, namespace=namespace) as client, ThreadPoolExecutor(1) as other:
        cache = client.cache("pages", stale=600, soft_limit=60)

        @cache.cached(lambda: f"home:{getattr(state, 'tenant', 'public')}")
        def home() -> str:
            return getattr(state, "tenant", "public")

        client.observe(lambda event: verdicts.append(getattr(event, "verdict", None)))
        state.tenant = "acme"
        assert (home(), other.submit(home).result()) == ("acme", "public")
        cache.invalidate("home:acme", hard=False)
        assert home() == "acme"
        until_sync(lambda: "failed" in verdicts)
        assert cache.peek("home:acme").value == "acme"
