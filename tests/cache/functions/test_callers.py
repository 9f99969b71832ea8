"""A result reaches only the calls that it is right for, and ordinary programs get their hits."""

import functools
import logging
import subprocess
import sys
import threading
import types
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
import sqlalchemy as sa
from fastapi import FastAPI, Request, Response
from fastapi.testclient import TestClient
from sqlalchemy.orm import Session

from fencepost import AsyncClient, Refused
from fencepost.cache import Missing, decorator
from fencepost.cache.functions import codecs, inputs, keys
from fencepost.cache.protocol import clear
from fencepost.cache.scope import KeyScope
from fencepost.cache.views.sessions.observers import LoadObserver
from fencepost.local import LocalCache

loads = []


@pytest.fixture(autouse=True)
def _forget():
    loads.clear()
    keys.warn_once.cache_clear()


@pytest.fixture
def cache(client):
    return client.cache("app", ttl=600, beta=0)


@pytest.fixture
def databases(tmp_path):
    """The engines of two tenants, whose prices are 59 and 7."""
    engines = [sa.create_engine(f"sqlite:///{tmp_path}/{name}.db") for name in "ab"]
    for engine, amount in zip(engines, (59, 7), strict=True):
        with engine.begin() as connection:
            connection.execute(sa.text(f"CREATE TABLE product AS SELECT {amount} AS price"))
    yield engines
    for engine in engines:
        engine.dispose()


def loaded(value):
    loads.append(value)
    return value


def price_in(session):
    return loaded(session.scalar(sa.text("SELECT price FROM product")))


# Sessions without a declaration


def price_after_an_edit(cache, engine, *, is_nested=False):
    """A request holds an old price while another one invalidates it. Return if a load is stored."""
    with Session(engine) as session:
        read = cache.cached("price", complete_key=True)(lambda: price_in(session))
        if is_nested:
            inner = read
            read = cache.cached("page", complete_key=True)(lambda: inner() + 1)
        price_in(session)
        with ThreadPoolExecutor(1) as other_request:
            other_request.submit(read.invalidate).result()
        return [read.entry().published for _ in range(4)]


@pytest.mark.parametrize("is_nested", [False, True])
def test_undeclared_session_stores_nothing_from_before_a_change(cache, databases, is_nested):
    published = price_after_an_edit(cache, databases[0], is_nested=is_nested)
    assert not published[0]
    assert published[-1]  # A loop does not load in every pass.


def test_undeclared_session_stores_its_old_rows_without_the_check(cache, databases, monkeypatch):
    monkeypatch.setattr(LoadObserver, "earlier_reads", lambda _: None)
    assert price_after_an_edit(cache, databases[0])[0]


def test_undeclared_session_stores_a_key_that_changed_before_it_read(cache, databases):
    cache.invalidate("price")
    with Session(databases[0]) as session:
        price_in(session)
        assert cache.entry("other", lambda: price_in(session)).published
    with Session(databases[0]) as session:
        assert cache.entry("price", lambda: price_in(session)).published


# FastAPI's Request and Response


def set_status(response):
    response.status_code = 404


def set_status_and_raise(response):
    response.status_code = 404
    raise Missing


CHANGES = {
    "status": (set_status, lambda answer: answer.status_code == 404),
    "missing": (set_status_and_raise, lambda answer: answer.status_code == 404),
    "header": (lambda r: r.headers.update({"X-Left": "9"}), lambda a: "X-Left" in a.headers),
    "cookie": (lambda r: r.set_cookie("seen", "1"), lambda answer: "seen" in answer.cookies),
}


def answers_of(cache, change, key=None):
    app = FastAPI()

    @app.get("/")
    @cache.cached(key, ignore=["request", "response"])
    def route(request: Request, response: Response, page: int = 1) -> int | None:
        change(response)
        return loaded(page)

    return [TestClient(app).get("/") for _ in range(3)]


@pytest.mark.parametrize(("change", "shows"), CHANGES.values(), ids=CHANGES)
def test_load_that_changes_its_response_is_not_stored(cache, caplog, change, shows):
    assert all(map(shows, answers_of(cache, change)))
    assert caplog.text.count("has changed its Response") == 1


@dataclass(slots=True)
class Slotted:
    response: object


@pytest.mark.parametrize(
    "hold",
    [Slotted, lambda r: {"response": r}, lambda r: types.SimpleNamespace(inner=[Slotted(r)])],
    ids=["slots", "dict", "nested"],
)
def test_response_is_found_inside_a_dependency(cache, hold):
    @cache.cached("page", ignore=["_", "change"])
    def route(_, change):
        change()

    for response in Response(), Response():
        route(hold(response), functools.partial(set_status, response))
        assert response.status_code == 404


def test_dependency_may_hold_a_proxy_without_a_target(cache):
    class Proxy:
        @property
        def __dict__(self):
            raise LookupError("no request is active")

    route = cache.cached("page", ignore=["service"])(lambda service: "loaded")
    assert route(types.SimpleNamespace(user=Proxy())) == "loaded"


def test_hit_loses_the_status_without_the_check(cache, monkeypatch):
    monkeypatch.setattr(decorator, "of_response", lambda _: None)
    assert [each.status_code for each in answers_of(cache, set_status)] == [404, 200, 200]


@pytest.mark.parametrize("key", [None, "page:{page}", lambda request, response, page: page])
def test_route_that_leaves_its_response_alone_gets_hits(cache, key):
    assert [each.json() for each in answers_of(cache, lambda _: None, key)] == [1] * 3
    assert loads == [1]


# Tags and writes


@dataclass
class Page:
    number: int


def search(query, page) -> str:
    return loaded(f"{query} {page}")


def test_result_without_its_tag_is_not_cached(cache, caplog):
    cached = cache.cached(tags=["page:{page.number}"])(search)
    entries = [cached.entry("a", None), cached.refresh("a", None), cached.entry("a", None)]
    assert [(each.value, each.reason) for each in entries] == [("a None", "unfilled_tag")] * 3
    assert cache.peek(cached.key("a", None)) is None
    assert caplog.text.count("do not fit the tag") == 1
    assert [cached.entry("a", Page(1)).status for _ in range(2)] == ["loaded", "hit"]


def price(session: Session, product: int) -> int:
    return price_in(session)


def prices_in(cached, databases):
    with Session(databases[0]) as first, Session(databases[1]) as second:
        return [cached(first, 1), cached(second, 1)]


@pytest.mark.parametrize("key", ["price:{product}", lambda session, product: f"price:{product}"])
def test_write_reaches_only_the_database_that_it_shows(cache, databases, key):
    cached = cache.cached(key)(price)
    for unknown in cached.key(product=1), "price:1":
        prices_in(cached, databases)
        assert cache.set(unknown, 60).reason == "no_database"
        assert cache.peek("price:1") is None
    assert cache.write_through(cached.key(1), 60, lambda _: None).reason == "no_database"

    def save(amount):
        with databases[0].begin() as connection:
            connection.execute(sa.text("UPDATE product SET price = price"))

    assert cache.write_through(cached.key(1), 61, save).published
    assert prices_in(cached, databases) == [61, 7]
    with Session(databases[0]) as first, Session(databases[1]) as second:
        for_first, for_second = cached.key(first, 1), cached.key(second, 1)
    cache.set(for_first, 62)
    assert prices_in(cached, databases) == [62, 7]
    cache.set(for_second, 8)
    assert prices_in(cached, databases) == [59, 8]


def test_write_with_a_complete_key_reaches_every_database(cache, databases):
    cached = cache.cached("price:{product}", complete_key=True)(price)
    cache.set(cached.key(product=1), 60)
    assert prices_in(cached, databases) == [60, 60]


def test_key_shows_a_declared_session(cache, databases):
    with Session(databases[0]) as session:

        @cache.cached("stock", session=session)
        def stock() -> int:
            return 0

        assert cache.set("stock", 60).reason == "no_database"
        cache.set(stock.key(), 60)
        assert stock() == 60


def test_write_behind_needs_the_session_and_serves_only_its_database(client, databases):
    cache = client.cache("behind", shards=1)
    cached = cache.cached("price:{product}")(price)
    writer = cache.behind(lambda batch: None, gate=None, auto_flush=False)
    with pytest.raises(Refused, match=r"pass the session to that function's key\(\)"):
        writer.set(cached.key(product=1), 60)
    with Session(databases[0]) as session:
        writer.set(cached.key(session, 1), 60)
    assert prices_in(cached, databases) == [60, 7]
    with Session(databases[1]) as session:
        assert cached.refresh(session, 1).value == 7
    writer.drain()
    assert prices_in(cached, databases) == [60, 7]


def untyped_price(session, product: int) -> int:
    return price_in(session)


def test_write_behind_needs_a_session_that_has_no_annotation(client, databases):
    cache = client.cache("behind", shards=1)
    cached = cache.cached(lambda session, product: f"price:{product}")(untyped_price)
    writer = cache.behind(lambda batch: None, gate=None, auto_flush=False)
    before = prices_in(cached, databases)
    with pytest.raises(Refused, match="pass the session"):
        writer.set(cached.key(product=1), 60)
    assert prices_in(cached, databases) == before
    with Session(databases[0]) as session:
        writer.set(cached.key(session, 1), 60)
    assert prices_in(cached, databases) == [60, 7]


def test_untyped_session_gets_an_unsaved_value_without_the_check(client, databases, monkeypatch):
    monkeypatch.setattr(keys.FunctionKeys, "lacks_database", lambda *_: False)
    cache = client.cache("behind", shards=1)
    cached = cache.cached(lambda session, product: f"price:{product}")(untyped_price)
    cache.behind(lambda batch: None, gate=None, auto_flush=False).set(cached.key(product=1), 60)
    assert prices_in(cached, databases) == [60, 60]


def test_saved_value_may_omit_an_ignored_argument_that_has_no_annotation(cache, databases):
    cached = cache.cached("code:{name}", ignore=["context"])(lambda context, name: "loaded")
    cache.set(cached.key(name="ann"), "written")
    assert cached(object(), "ann") == "written"
    with Session(databases[0]) as session:
        assert cached(session, "ann") == "loaded"


def test_write_behind_may_omit_an_annotated_argument_that_is_no_session(client):
    cache = client.cache("behind", shards=1)

    @cache.cached(lambda self, request, product: f"tax:{product}")
    def tax(self, request: Request, product: int) -> int:
        return 0

    cache.behind(lambda batch: None, gate=None, auto_flush=False).set(tax.key(product=1), 2)
    assert tax(object(), Request({"type": "http"}), 1) == 2


def test_write_behind_needs_the_instance_only_if_the_method_uses_it(client, databases):
    cache = client.cache("behind", shards=1, ttl=600)
    writer = cache.behind(lambda batch: None, gate=None, auto_flush=False)

    class Repository:
        def __init__(self, session):
            self.session = session

        @cache.cached("price:{product}")
        def price(self, product: int) -> int:
            return price_in(self.session)

        @cache.cached("tax:{product}")
        def tax(self, product: int) -> int:
            return 0

        @classmethod
        @cache.cached("fee:{product}")
        def fee(cls, product: int) -> int:
            return len(cls.__name__)

    for unknown in Repository.price.key(product=1), "price:1":
        with pytest.raises(Refused, match="pass the session"):
            writer.set(unknown, 60)
    with Session(databases[0]) as first, Session(databases[1]) as second:
        writer.set(Repository.price.key(Repository(first), 1), 60)
        assert [Repository(each).price(1) for each in (first, second)] == [60, 7]
    writer.set("tax:1", 2)
    writer.set(Repository.fee.key(product=1), 3)
    assert [Repository(None).tax(1), Repository.fee(1)] == [2, 3]
    entry = Repository.tax.entry(Repository(None), 1)
    assert entry.fresh_until - entry.read_began == pytest.approx(600)


def test_write_behind_serves_every_database_without_the_check(client, databases, monkeypatch):
    monkeypatch.setattr(keys.FunctionKeys, "lacks_database", lambda *_: False)
    cache = client.cache("behind", shards=1)
    cached = cache.cached("price:{product}")(price)
    cache.behind(lambda batch: None, gate=None, auto_flush=False).set("price:1", 60)
    assert prices_in(cached, databases) == [60, 60]


def test_key_of_one_character_shows_its_database(cache, databases):
    cached = cache.cached("{product}")(price)
    with Session(databases[0]) as first, Session(databases[1]) as second:
        for_first, _ = cached.key(first, 1), cached.key(second, 1)
    cache.set(for_first, 62)
    assert prices_in(cached, databases) == [62, 7]


def test_key_is_remembered_for_as_long_as_its_caller_keeps_it(client, monkeypatch):
    monkeypatch.setattr(codecs, "_MAX_KEYS", 5)
    cache = client.cache("many")
    cached = cache.cached(lambda product: f"stock:{product}")(stock)
    values = {cached.key(product): 6 for product in range(20)}
    for product in range(20, 500):
        cached.key(product)
    cache.set_many(values)
    assert [cached(product) for product in range(20)] == [6] * 20
    assert len(cache._function_codecs._by_object) < 50


def test_written_entry_is_refreshed_in_the_callers_thread(client):
    cache = client.cache("stale", ttl=600, stale=600)
    cache.set("thread", 0)
    cache.invalidate("thread", hard=False)
    assert cache.get("thread", threading.get_ident) == threading.get_ident()


# clear() with a key function


def stock(product: int) -> int:
    return loaded(5)


def code(name: str) -> str:
    return loaded("new")


def values_after_clear(cache):
    stocks = cache.cached(lambda product: f"stock:{product}")(stock)
    codes = cache.cached(lambda name: f"code:{name}")(code)
    cache.set("login", "plain")
    cache.set(codes.key("ann"), "written")
    cache.set("stock:1", 99)  # It is not written through key(), so it is no hit.
    cache.set(stocks.key(2), 6)
    cache.set(stocks.key(10**2000), 7)
    assert [stocks(1), stocks(2), stocks(3), codes("bob")] == [5, 6, 5, "new"]
    stocks.clear()
    left = [cache.peek(key) for key in ("login", "code:ann", "code:bob", "stock:1")]
    assert [stocks.entry(each).status for each in (1, 2, 3, 10**2000)] == ["loaded"] * 4
    return [each and each.value for each in left]


def test_clear_leaves_the_other_values(cache):
    assert values_after_clear(cache) == ["plain", "written", "new", 99]


def test_clear_removes_them_without_the_owner(cache, monkeypatch):
    monkeypatch.setattr(KeyScope, "covers", lambda *_: True)
    assert values_after_clear(cache) == [None] * 4


def test_clear_fences_a_load_in_progress(cache):
    @cache.cached(lambda: "stock")
    def cleared():
        if loaded(len(loads)) == 0:
            cleared.clear()
        return loads[-1]

    assert cleared() == 1


def test_clear_spares_a_value_that_replaces_a_result_during_it(cache, monkeypatch):
    stocks = cache.cached(lambda product: "stock", ignore=["product"])(stock)
    read_headers = clear._read_headers

    async def then_set(io, entries):
        found = await read_headers(io, entries)
        if entries:
            cache.set("stock", 99)
        return found

    stocks(1)
    monkeypatch.setattr(clear, "_read_headers", then_set)
    stocks.clear()
    assert cache.peek("stock").value == 99


def test_loader_clears_ahead_only_the_functions_entries(cache, monkeypatch):
    stocks = cache.cached(lambda product: f"stock:{product}")(stock)
    cache.set("login", "plain")
    stocks(1)
    seen, begin = [], clear._Attempt._begin

    async def then_load(attempt):
        await begin(attempt)
        seen.extend(cache.get("page", lambda: [stocks.entry(1).status, cache.peek("login").value]))

    monkeypatch.setattr(clear._Attempt, "_begin", then_load)
    stocks.clear()
    assert seen == ["loaded", "plain"]


# Services, scripts and closures


def test_service_may_hold_loggers_caches_and_cached_properties(cache):
    class Rates:
        def __init__(self):
            self.log = logging.getLogger("rates")
            self.adapter = logging.LoggerAdapter(self.log, {"request": object()})
            self.cache, self.local = cache, LocalCache(10)

        @functools.cached_property
        def http(self):
            return threading.Lock()

        @cache.cached("rate:{name}")
        def rate(self, name: str) -> int:
            return self.http and loaded(2)

    rates = Rates()
    assert [rates.rate("EUR"), rates.rate("EUR"), Rates().rate("EUR"), loads] == [2, 2, 2, [2]]
    rates.account = "acme"
    assert Rates.rate.entry(rates, "EUR").reason == "omitted_argument"


@pytest.mark.parametrize(("is_checked", "expected"), [(True, [1, 2]), (False, [1, 1])])
def test_assigned_cached_property_keeps_results_apart(cache, monkeypatch, is_checked, expected):
    if not is_checked:
        monkeypatch.setattr(inputs, "_of_constant", lambda _: None)

    class Service:
        shop = functools.cached_property(lambda _: 0)

        def __init__(self, shop):
            self.shop = shop

        @cache.cached("shop")
        def get(self) -> int:
            return self.shop

    assert [Service(shop).get() for shop in (1, 2)] == expected


def test_generic_repository_gets_hits_for_its_own_type(cache):
    class Repository[Row]:
        @cache.cached("table")
        def table(self) -> str:
            return loaded(self.__orig_class__.__args__[0].__name__)

    assert [Repository[kind]().table() for kind in (int, str) * 2] == ["int", "str"] * 2
    assert loads == ["int", "str"]


SCRIPT = """
import multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor
from fencepost import Client

client = Client.from_url(sys.argv[1], namespace=sys.argv[2], timeout=60)

@client.cache("reports").cached()
def total(year: int) -> int:
    return os.getpid()

def chart(year):
    return total(year)

if __name__ == "__main__":
    with client, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        print(total(2026) == pool.submit(chart, 2026).result())
"""


def test_script_shares_results_with_its_process_pool(tmp_path, server_url, namespace):
    (script := tmp_path / "report.py").write_text(SCRIPT)
    command = [sys.executable, script, server_url, namespace]
    assert subprocess.check_output(command, text=True) == "True\n"


@pytest.mark.parametrize(("complete_key", "warnings"), [(False, 1), (True, 0)])
def test_private_closure_warns_once_at_its_first_load(cache, caplog, complete_key, warnings):
    config = {"title": "Lamps"}
    page = cache.cached(complete_key=complete_key)(lambda number: config["title"])
    page.invalidate(1)
    assert not caplog.text
    assert [page(1), page(2)] == ["Lamps"] * 2
    assert caplog.text.count("only this process can recognize") == warnings


# entry() and negative_ttl


@pytest.mark.anyio
async def test_entry_has_the_times_of_the_result(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:

        @client.cache("feeds", ttl=600, jitter=0).cached(negative_ttl=60)
        async def feed(shop: int) -> int | None:
            return shop or None

        first, second, missing = await feed.entry(7), await feed.entry(shop=7), await feed.entry(0)
    assert [(each.value, each.status) for each in (first, second)] == [(7, "loaded"), (7, "hit")]
    assert second.fresh_until - second.read_began == pytest.approx(600, abs=0.01)
    assert missing.fresh_until - missing.read_began == pytest.approx(60, abs=0.01)


@pytest.mark.parametrize(("of_cache", "own", "count"), [(None, 600, 1), (600, None, 2)])
def test_negative_ttl_overrides_that_of_the_cache(client, of_cache, own, count):
    cache = client.cache("users", negative_ttl=of_cache)
    user = cache.cached(negative_ttl=own)(lambda: loaded(None))
    assert (user(), user(), len(loads)) == (None, None, count)
    with pytest.raises(Refused, match="negative_ttl"):
        cache.cached(negative_ttl=-1)(stock)
