"""A key covers every parameter, or says which it ignores."""

import asyncio
import datetime
import functools
import inspect
import logging
import sqlite3
import threading
import types
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field

import django.http
import flask
import pytest
import sqlalchemy as sa
from django.db import models
from fastapi import Request, Response
from fastapi.datastructures import QueryParams
from sqlalchemy.orm import DeclarativeBase, Session, make_transient_to_detached, relationship

from fencepost import AsyncClient, Refused
from fencepost.cache import Loaded
from fencepost.cache.functions import inputs, keys, omissions
from support.until import until, until_sync

loads = []


@pytest.fixture(autouse=True)
def _forget():
    loads.clear()
    keys.warn_once.cache_clear()


@pytest.fixture
def cache(client):
    return client.cache("app", ttl=600, beta=0)


@pytest.fixture
def sessions():
    """The sessions of two tenants, whose databases are named a and b."""
    return [Session(sa.create_engine(f"sqlite:///{name}")) for name in "ab"]


def loaded(value):
    loads.append(value)
    return value


class Base(DeclarativeBase): ...


class User(Base):
    __tablename__ = "user"
    id = sa.Column(sa.Integer, primary_key=True)


@dataclass
class Page:
    number: int


class KeyMaker:
    def __call__(self, topic, viewer):
        return f"posts:{topic}"

    def method(self, topic, viewer):
        return f"posts:{topic}"


def posts(topic, viewer) -> str:
    return loaded(f"{topic} for {getattr(viewer, 'id', viewer)}")


def wrapped(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def key_from_locals(topic, viewer):
    return "posts:{topic}".format_map(locals())


OMITTING = {
    "template": "posts:{topic}",
    "lambda": lambda topic, viewer: f"posts:{topic}",
    "rest": lambda topic, *rest, **named: f"posts:{topic}",
    "partial": functools.partial(lambda prefix, topic, viewer: f"{prefix}:{topic}", "posts"),
    "object": KeyMaker(),
    "method": KeyMaker().method,
}
DOUBTFUL = {
    "args": lambda *args: f"posts:{args[0]}",
    "wrapper": wrapped(OMITTING["lambda"]),
    "locals": key_from_locals,
    "builtin": "posts:{}".format,
}


def each(table):
    return pytest.mark.parametrize("key", table.values(), ids=table)


# A key that omits a parameter


@each(OMITTING | DOUBTFUL)
def test_call_with_an_omitted_row_is_not_cached(cache, caplog, key):
    cached = cache.cached(key)(posts)
    assert cached("news", None) == "news for None"
    assert [cached("news", User(id=id)) for id in (1, 2)] == ["news for 1", "news for 2"]
    entry = cached.entry("news", User(id=3))
    assert (entry.value, entry.published, entry.reason) == ("news for 3", False, "omitted_argument")
    assert (cached("news", None), len(loads)) == ("news for None", 4)
    [warning] = caplog.messages
    assert warning.endswith('Otherwise pass ignore=["viewer"]')
    assert "complete_key" not in warning


@each(OMITTING)
def test_control_bob_gets_the_drafts_of_ann_without_the_check(cache, monkeypatch, key):
    monkeypatch.setattr(inputs, "of_omitted", lambda value, connections: "")
    cached = cache.cached(key)(posts)
    assert [cached("news", User(id=id)) for id in (1, 2)] == ["news for 1"] * 2


@each(OMITTING)
def test_omitted_data_reaches_neither_another_call_nor_the_server(cache, client, namespace, key):
    cached, pages = cache.cached(key, tags=["of:{topic}"])(posts), [1, 2, "2", [1], Page(1)] * 2
    assert [cached("a", page) for page in pages] == [f"a for {page}" for page in pages]
    assert cached.refresh("a", 3).value == "a for 3"
    assert client.command("KEYS", f"*{namespace}:*:v") == []


@pytest.mark.anyio
async def test_concurrent_async_calls_share_no_load(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:

        @client.cache("app").cached(lambda topic, viewer: f"posts:{topic}")
        async def drafts(topic, viewer):
            loads.append(viewer)
            await until(lambda: len(loads) == 2)
            return viewer.id

        assert await asyncio.gather(*(drafts("a", User(id=id)) for id in (1, 2))) == [1, 2]


@pytest.mark.parametrize("key", [OMITTING["template"], OMITTING["lambda"]])
@pytest.mark.parametrize(
    "kind",
    [
        *(int, str | None, Page, datetime.timedelta, User, User | None, models.Model),
        *(list[int], Sequence[Page] | None, dict[str, int], tuple[User, ...]),
    ],
    ids=str,
)
def test_annotation_shows_an_omission_at_decoration(cache, key, kind):
    def find(topic: str, viewer: kind):
        return loaded(topic)

    with pytest.raises(Refused, match=r"omits the parameter 'viewer'.* ignore=\[\"viewer\"\]$"):
        cache.cached(key)(find)
    cached = cache.cached(key, ignore=["viewer"])(find)
    assert ([cached("a", 1), cached("a", 2)], loads) == (["a", "a"], ["a"])


@pytest.mark.parametrize(
    "kind", [Session, type[User], Callable[[int], None], dict[str, Session], list, object], ids=str
)
def test_annotation_that_shows_no_data_is_accepted(cache, kind):
    def find(topic: str, viewer: kind):
        return loaded(topic)

    cached = cache.cached(OMITTING["lambda"])(find)
    assert ([cached("a", None), cached("a", None)], loads) == (["a", "a"], ["a"])


def test_refusal_of_a_row_needs_no_related_class(cache):
    class Early(DeclarativeBase): ...

    class Author(Early):
        __tablename__ = "author"
        id = sa.Column(sa.Integer, primary_key=True)
        books = relationship("DefinedLater")

    def find(topic, viewer: Author): ...

    try:
        with pytest.raises(Refused, match="ignore="):
            cache.cached(OMITTING["lambda"])(find)
    finally:
        Early.registry.dispose()


def test_key_function_may_omit_what_a_template_may(cache, caplog, sessions):
    cached = cache.cached(lambda db, log: "name")(lambda db, log: loaded(db.bind.url.database))
    assert [cached(db, logging.getLogger()) for db in sessions * 2] == [*"abab"]
    assert (loads, caplog.text) == ([*"ab"], "")


@pytest.mark.parametrize("key", [lambda held: "page", lambda *args: str(len(args))])
@pytest.mark.parametrize("ignore", [[], ["held"]])
def test_omitted_argument_neither_raises_nor_is_fetched(cache, key, ignore):
    @dataclass
    class Service:
        client: object = field(init=False)

    class Store(Mapping):
        __getitem__ = __iter__ = __len__ = lambda *_: pytest.fail("the store was read")

    class Proxy:
        @property
        def __dict__(self):
            raise LookupError("no request is active")

    cyclic = types.SimpleNamespace(number=1)
    cyclic.parent = cyclic
    cached = cache.cached(key, ignore=ignore)(lambda held: 1)
    for held in Service(), Store(), Proxy(), flask.request, cyclic, threading.Lock():
        assert cached(held) == cached(types.SimpleNamespace(held=held)) == 1


# An instance, a request or a response that the body never mentions


class Shop:
    def __init__(self, id):
        self.id = id

    def price(self):
        return self.id


class Outlet(Shop):
    def unread(self):
        return loaded(types.SimpleNamespace(exec=int).exec())  # SQLModel's session has exec().

    def directly(self):
        return self.id

    def in_a_closure(self):
        return next(self.id for _ in "a")

    def through_super(self):
        parent = super()
        return parent.price()

    def through_locals(self):
        return locals()["self"].id

    def through_eval(self):
        return eval("self.id")

    def through_the_frame(self):
        return inspect.currentframe().f_locals["self"].id

    through_a_wrapper = functools.wraps(unread)(lambda shop: shop.id)

    def through_a_signature(*args):
        return args[0].id

    through_a_signature.__signature__ = inspect.signature(unread)


each_constant_key = pytest.mark.parametrize("key", ["price", lambda self: "price"])


@each_constant_key
def test_key_may_omit_an_instance_that_is_never_mentioned(cache, caplog, key):
    cached = cache.cached(key)(Outlet.unread)
    assert ([cached(Outlet(1)), cached(Outlet(2))], loads, caplog.text) == ([0, 0], [0], "")


@each_constant_key
@pytest.mark.parametrize("name", [n for n in vars(Outlet) if n[0] != "_" and n != "unread"])
def test_instance_that_may_be_read_needs_ignore(cache, caplog, key, name):
    cached = cache.cached(key)(getattr(Outlet, name))
    assert [cached(Outlet(1)), cached(Outlet(2))] == [1, 2]
    [warning] = caplog.messages
    assert '; only if all instances give the same result, pass ignore=["self"].' in warning
    advised = cache.cached(key, ignore=["self"])(getattr(Outlet, name))
    assert [advised(Outlet(3)), advised(Outlet(4))] == [3, 3]


def test_control_instances_share_a_result_if_the_body_is_not_read(cache, monkeypatch):
    monkeypatch.setattr(omissions, "_unread", lambda function, names: names)
    cached = cache.cached("price")(Outlet.directly)
    assert [cached(Outlet(1)), cached(Outlet(2))] == [1, 1]


def test_other_parameter_counts_although_it_is_never_mentioned(cache):
    def orders(session: Session, tenant: Page): ...  # A dependency has selected the tenant.

    with pytest.raises(Refused, match="even indirectly"):
        cache.cached("orders")(orders)


HTTP = [Request, Response | None, django.http.HttpRequest, django.http.JsonResponse, flask.Request]


@pytest.mark.parametrize("key", ["page:{page}", lambda page, http: f"page:{page}"])
@pytest.mark.parametrize("kind", HTTP, ids=str)
def test_key_may_omit_a_request_only_if_it_is_never_mentioned(cache, key, kind):
    def unread(page: int, http: kind):
        return loaded(page)

    def read(page: int, http: kind):
        return http.user

    for given, function in (key, read), (key, wrapped(unread)), (None, unread):
        with pytest.raises(Refused, match=r"key function.* ignore=\[\"http\"\]$"):
            cache.cached(given)(function)
    cached = cache.cached(key)(unread)
    assert ([cached(1, Shop(1)), cached(1, Shop(2))], loads) == ([1, 1], [1])


# ignore=


@each(OMITTING | DOUBTFUL | {"default": None})
def test_ignored_argument_shares_one_entry(cache, client, namespace, caplog, key):
    cached = cache.cached(key, ignore=["viewer"])(posts)
    assert {cached("a", viewer) for viewer in (1, 2, "x", User(id=3), None)} == {"a for 1"}
    assert (len(client.command("KEYS", f"*{namespace}:*:v")), caplog.text) == (1, "")
    cached.invalidate("a", None)
    assert cached("a", 4) == "a for 4"
    cached.clear()
    assert [cached("a", 5), cached("b", 6)] == ["a for 5", "b for 6"]


@pytest.mark.anyio
async def test_async_function_ignores_an_argument(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:

        @client.cache("app", beta=0).cached(ignore=["timeout", "options"])
        async def rate(currency: str, *, timeout: float, **options) -> float:
            return timeout

        assert [await rate("EUR", timeout=1.0), await rate("EUR", timeout=2.0, retries=3)] == [1, 1]
        await rate.invalidate("EUR")
        assert await rate("EUR", timeout=3.0) == 3


def test_advice_keeps_the_names_that_are_already_ignored(cache):
    def rate(currency: str, timeout: float, retries: int): ...

    with pytest.raises(Refused, match=r'ignore=\["timeout", "retries"\]$'):
        cache.cached("rate:{currency}", ignore=["timeout"])(rate)


@pytest.mark.parametrize(
    ("ignore", "message"),
    [
        ("viewer", "must be a list"),
        (None, "must be a list"),
        (iter(["viewer"]), "must be a list"),
        (["veiwer"], "no such parameter.* name only its parameters: topic, viewer"),
        ([["viewer"]], "no such parameter"),
        (["topic", "viewer"], "the template 'posts:{topic}' contains it"),
    ],
)
def test_invalid_ignore_is_refused(cache, ignore, message):
    with pytest.raises(Refused, match=message):
        cache.cached("posts:{topic}", ignore=ignore)(posts)


@dataclass(slots=True)
class Slotted:
    held: object
    timeout: float = 5


def attached_row(db):
    make_transient_to_detached(row := User(id=1))
    return db.merge(row, load=False)


HOLDERS = {
    "itself": lambda db: db,
    "slots": Slotted,
    "attribute": lambda db: types.SimpleNamespace(timeout=5, db=db),
    "nested": lambda db: Slotted(Slotted({"orders": [db]})),
    "behind many rows": lambda db: Slotted([[User(id=n) for n in range(500)], Slotted(db)]),
    "request": lambda db: Request({"type": "http", "state": {"db": db}}),
    "partial": lambda db: Slotted(functools.partial(print, file=db)),
    "method": lambda db: Slotted(db.scalar),
    "row": attached_row,
}


def databases_of(cache, sessions, hold, key="name"):
    names = iter("ab")
    cached = cache.cached(key, ignore=["holder"])(lambda holder: next(names))
    return [cached(hold(db)) for db in sessions * 2]


@pytest.mark.parametrize("key", [None, "name", lambda holder: "name"])
@pytest.mark.parametrize("hold", HOLDERS.values(), ids=HOLDERS)
def test_ignored_argument_keeps_databases_apart(cache, sessions, hold, key):
    assert databases_of(cache, sessions, hold, key) == [*"abab"]


def test_control_databases_share_a_result_if_the_argument_is_not_opened(
    cache, sessions, monkeypatch
):
    monkeypatch.setattr(inputs, "of_ignored", lambda value: "")
    assert databases_of(cache, sessions, Slotted) == [*"aaaa"]


def test_ignore_keeps_closures_apart(cache):
    def closure(shop):
        return cache.cached(ignore=["timeout"])(lambda timeout: shop)

    assert [closure(shop)(5) for shop in "ab"] == [*"ab"]


def test_default_key_advises_a_view_for_the_connection_of_a_driver(cache):
    cached, advice = cache.cached()(lambda db: 1), "ignore=, and pass session="
    with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(Refused, match=advice):
        cached(connection)


# Written values


def test_written_value_is_a_hit_once_each_omitted_parameter_is_ignored(cache):
    cached = cache.cached(OMITTING["lambda"])(posts)
    cache.set(cached.key("a"), "written")
    assert cached("a", 1) == "a for 1"
    cached = cache.cached(OMITTING["lambda"], ignore=["viewer"])(posts)
    cache.set(cached.key("b"), "written")
    assert [cached("b", 1), cached("b", User(id=2))] == ["written"] * 2


def test_value_that_is_written_for_an_omitted_row_serves_no_guest(cache):
    def find(topic, viewer: Shop | None) -> str:
        return "published"

    cached = cache.cached(OMITTING["lambda"])(find)
    cache.set(cached.key("a", Shop(1)), "drafts")
    assert cached("a", None) == "published"


def price(holder: Shop, product: int, timeout: float = 5) -> int:
    return 0


@pytest.mark.parametrize("ignore", [["timeout"], ["timeout", "holder"]])
def test_written_value_serves_only_the_database_that_an_argument_holds(client, sessions, ignore):
    cache = client.cache("behind", shards=1)
    cached = cache.cached("price:{product}", ignore=ignore)(price)
    writer = cache.behind(lambda batch: None, gate=None, auto_flush=False)
    writer.set(cached.key(Slotted(sessions[0]), 1, None), 60)
    assert [cached(Slotted(db), 1) for db in sessions] == [60, 0]


@pytest.mark.parametrize("is_checked", [True, False], ids=["protected", "control"])
def test_write_behind_needs_an_ignored_argument_that_may_hold_a_session(
    client, sessions, monkeypatch, is_checked
):
    cache = client.cache("behind", shards=1)
    cached = cache.cached("price:{product}", ignore=["holder", "timeout"])(price)
    writer = cache.behind(lambda batch: None, gate=None, auto_flush=False)
    if is_checked:
        with pytest.raises(Refused, match="pass the session"):
            writer.set(cached.key(product=1), 60)
    else:
        monkeypatch.setattr(omissions.Omissions, "may_lack_database", lambda *_: False)
        writer.set(cached.key(product=1), 60)
    assert [cached(Slotted(db), 1) for db in sessions] == [0 if is_checked else 60] * 2


# A key function that may use only a part of its arguments


@each(DOUBTFUL)
def test_data_that_a_key_function_may_omit_keeps_results_apart(cache, caplog, key):
    cached = cache.cached(key)(posts)
    pages = [*range(70), "2", None, [1], Page(1), Page(2), QueryParams(a="1"), QueryParams(a="2")]
    assert [cached("a", page) for page in pages * 2] == [f"a for {page}" for page in pages * 2]
    assert (len(loads), caplog.text) == (len(pages), "")
    cached.invalidate("a", 1)
    assert [cached("a", page) for page in pages] == loads[len(pages) :]


def test_control_page_one_serves_page_two_without_the_digest(cache, monkeypatch):
    monkeypatch.setattr(inputs, "of_data", lambda value: "")
    cached = cache.cached(DOUBTFUL["args"])(posts)
    assert [cached("a", 1), cached("a", 2)] == ["a for 1"] * 2


def test_row_that_a_key_function_uses_through_its_args_gets_hits(cache, caplog):
    cached = cache.cached(lambda *args: f"posts:{args[1].id}")(posts)
    assert [cached("a", User(id=id)) for id in (1, 2, 1, 2)] == ["a for 1", "a for 2"] * 2
    assert (len(loads), caplog.text) == (2, "")


def test_each_variadic_argument_is_checked_alone(cache, sessions):
    @cache.cached(lambda *rows, **named: f"posts:{rows[0].id}:{named['blog'].id}")
    def find(*rows, **named):
        return loaded(len(loads))

    one, two = User(id=1), User(id=2)
    for _ in range(2):
        assert [find(one, blog=one, page=page) for page in (1, 2)] == [0, 1]
        assert [find(one, db, blog=two) for db in sessions] == [2, 3]
    assert [find(one, two, blog=one) for _ in range(2)] == [4, 5]
    assert [find(one, blog=one, viewer=two) for _ in range(2)] == [6, 7]


def test_second_load_gets_the_container_of_its_call(cache):
    @cache.cached(lambda *args: f"search:{len(args)}")
    def find(filters):
        return Loaded(filters.pop("page", 1), tags=["search"])  # A new tag repeats the load.

    assert find({"page": 2}) == find({"page": 2}) == 2


def test_background_load_with_altered_data_is_discarded(client, caplog):
    cache, has_changed = client.cache("app", ttl=600, stale=600), threading.Event()

    @cache.cached(lambda *args: f"search:{len(args)}")
    def find(page):
        assert not loads or has_changed.wait(60)
        return loaded(page.number)

    page = Page(1)
    find(page)
    cache.invalidate(find.key(page), hard=False)
    assert find(page) == 1
    page.number = 2
    has_changed.set()
    until_sync(lambda: "so it was discarded" in caplog.text)
    assert find(Page(1)) == 1
