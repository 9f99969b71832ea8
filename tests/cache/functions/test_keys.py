"""Reaching a cached function's entries: partial arguments, templates and complete keys."""

import datetime
import enum
import functools
import logging
import sqlite3
import uuid
from contextlib import closing
from dataclasses import dataclass
from decimal import Decimal

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session, sessionmaker

from fencepost import Refused
from fencepost.cache import SourceView
from fencepost.integrations.sqlalchemy import invalidate_on_commit


class Shade(enum.StrEnum):
    RED = "red"


@pytest.fixture
def cache(client):
    return client.cache("app", beta=0)


@pytest.mark.parametrize("key", ["{id}:{lang}", lambda session, id, lang, **_: f"{id}:{lang}"])
def test_key_needs_only_its_own_arguments(cache, key, caplog):
    @cache.cached(key)
    def page(session: Session, id: int, lang: str = "en", *, request) -> str: ...

    assert page.key(1) == page.key(id=1) == page.key(None, 1) == page.key(Session(), 1) == "1:en"
    assert page.key(1, "de") == page.key(1, lang="de") == page.key(None, 1, "de") == "1:de"
    for mistake in ({}, {"lang": "de"}, {"id": 1, "language": "de"}):
        with pytest.raises(TypeError):
            page.key(**mistake)
    assert not caplog.records


class Repository:
    def __init__(self, held):
        self.held = held


class Slotted:
    __slots__ = ("held",)
    __init__ = Repository.__init__


@dataclass
class User:
    name: str


ENGINE = create_engine("sqlite://")
HARMLESS = [None, User, Session(ENGINE), ENGINE, sessionmaker(ENGINE), (), logging.getLogger()]
DATA = [7, 1.5, "ann", User("Ann"), lambda: 1, {"a": 1}, Shade.RED, {1}]


@pytest.mark.parametrize(
    "wrap", [lambda value: value, Slotted, lambda value: Repository(Repository(value))]
)
def test_template_may_omit_only_databases_classes_and_none(cache, wrap):
    page = cache.cached("page:{number}")(lambda user, number: number)
    for value in HARMLESS:
        assert page(wrap(value), 1) == 1
        loads = cache.stats()["loads"]
        assert (page(wrap(value), 1), cache.stats()["loads"]) == (1, loads)
    for value in DATA:
        assert page.entry(wrap(value), 1).reason == "omitted_argument"


def test_complete_key_omits_an_argument_on_purpose(cache):
    page = cache.cached("page:{number}", complete_key=True)(lambda user, number: user)
    assert [page("ann", 1), page("bob", 1)] == ["ann", "ann"]


@pytest.mark.parametrize("annotation", [int, str | None, Shade, User, datetime.datetime])
def test_annotation_shows_an_omission_at_decoration(cache, annotation):
    def search(query: str, user: annotation = None): ...

    with pytest.raises(Refused, match=r"add \{user\} to the template"):
        cache.cached("search:{query}")(search)


class Idle(SourceView):
    def age(self):
        return None

    def has_written(self):
        return False


def test_connection_of_a_driver_needs_session_which_excuses_nothing_else(cache, caplog):
    def price(db, id):
        return 49

    declared = cache.cached("declared:{id}", session=lambda db, id: db and Idle())(price)
    with closing(sqlite3.connect(":memory:")) as connection:
        assert not cache.cached("price:{id}")(price).entry(connection, 1).published
        assert "pass session=" in caplog.text
        assert declared.entry(connection, 1).published
        assert declared.entry(Repository(connection), 2).published
    assert declared.entry("tenant", 1).reason == "omitted_argument"


def test_ambiguous_positional_arguments_are_refused(cache):
    page = cache.cached("page:{number}")(lambda db, number=1: number)
    for method in (page.key, page.invalidate):
        with pytest.raises(Refused, match="by name: number"):
            method(2)
    assert page.key(number=2) == "page:2"


def test_invalidate_carries_a_revision_unless_the_function_takes_one(cache):
    cache.cached("row:{id}")(lambda session, id: 1).invalidate(1, revision=7)
    assert cache.explain("row:1").revision_floor == 7
    text = cache.cached("text:{revision}")(lambda revision: 1)
    text(3)
    text.invalidate(revision=3)
    assert (cache.peek("text:3"), cache.explain("text:3").revision_floor) == (None, None)


IDS = [
    *(
        42,
        "ann",
        "my-post",
        "a@b.org",
        "@ann",
        "'tis",
        "17",
        "a:b",
        "é",
        "",
        None,
        True,
        1.5,
        (1, 2),
    ),
    *(uuid.UUID(int=5), Decimal(3), datetime.date(2020, 1, 2), Shade.RED),
]


@pytest.mark.parametrize("id", IDS, ids=repr)
def test_tag_is_filled_in_like_an_f_string_and_kept_literally(cache, id):
    role = cache.cached("role:{id}", tags=["team:{id}"])(lambda id: 1)
    for tag, stays in (("team:other", True), (f"team:{id}", False), ("team:{id}", False)):
        role(id)
        cache.invalidate_tags(tag)
        assert bool(cache.peek(role.key(id))) == stays


def test_tag_that_names_no_parameter_is_refused(cache):
    with pytest.raises(Refused, match="names 'other'"):
        cache.cached("role:{id}", tags=["team:{other}"])(lambda id: 1)


def test_tag_that_the_arguments_do_not_fit_warns(cache, caplog):
    tag = "team:{id.missing}"
    cache.cached("role:{id}", tags=[tag])(lambda id: 1)(1)
    assert cache.peek("role:1") is None
    assert tag in caplog.text


@pytest.mark.parametrize("id", [*IDS[:-5], "https://a.org/", "!", "%3A."], ids=repr)
def test_invalidation_of_a_key_filled_in_by_hand_reaches_the_entry(cache, id):
    title = cache.cached("article:{lang}:{id}")(lambda id, lang: 1)
    for _ in range(2):
        title(id, "de-AT")
        title("other", "de-AT")
        cache.invalidate(f"article:de-AT:{id}")
        assert [bool(cache.peek(title.key(each, "de-AT"))) for each in (id, "other")] == [
            False,
            True,
        ]


def test_process_without_the_function_can_fill_in_a_key(cache, open_client):
    title = cache.cached("article:{id}")(lambda id: 1)
    for id in ("my-post", "17", "é 1", "a/b,c", "50%!", "", 1.5, *IDS[-4:]):
        title(id)
        open_client().cache("app").invalidate(f"article:{id}")
        assert cache.peek(title.key(id)) is None, id


def test_reading_a_cached_property_changes_no_key(cache):
    @dataclass
    class Shop:
        id: int
        title = functools.cached_property(lambda self: f"Shop {self.id}")

    price, shop = cache.cached()(lambda shop: 1), Shop(1)
    assert shop.title
    assert price.key(shop) == price.key(Shop(1))


@pytest.mark.parametrize("key", ["price:{id}", None])
@pytest.mark.parametrize("complete", [True, False])
def test_closure_that_logs_a_request_id_is_cached_with_a_complete_key(cache, key, complete):
    logged = []

    def handle(request_id):
        @cache.cached(key, complete_key=complete)
        def price(id: int) -> int:
            logged.append(request_id)
            return 5

        return price(1)

    assert handle("a") == handle("b") == 5
    assert logged == (["a"] if complete else ["a", "b"])


def test_invalidation_keeps_arguments_that_print_differently(cache, caplog):
    @cache.cached()
    def price(product: int | str, shop: int) -> int:
        return 1

    price(42, 7)
    price.invalidate(42.0, 7)
    price.invalidate(42, "007")
    price.invalidate(42, "seven")
    assert cache.peek(price.key(42, 7))
    assert not caplog.messages


@pytest.mark.parametrize("key", [None, "price:{product}:{shop}"])
@pytest.mark.parametrize("route", ["function", "key", "commit"])
def test_invalidation_removes_every_form_that_prints_alike(open_client, key, route):
    def process():
        cache = open_client().cache("app", beta=0)

        @cache.cached(key)
        def price(product: int, shop) -> int:
            return 1

        return cache, price

    def invalidate(product):
        if route == "function":
            admin.invalidate(product, 7)
        elif route == "key":
            cache.invalidate(admin.key(product, 7))
        else:
            with Session() as session, session.begin():
                invalidate_on_commit(session, cache, admin.key(product, 7), "another")

    cache, admin = process()
    _, web = process()
    web(43, "7")
    moment = datetime.datetime(2020, 1, 2, 3, tzinfo=datetime.UTC)
    values = [
        42,
        -1,
        1.5,
        Shade.RED,
        uuid.UUID(int=5),
        Decimal("3.50"),
        moment,
        moment.date(),
    ]
    for value in values:
        for called, given in ((str(value), value), (value, str(value))):
            web(called, "7")
            assert cache.peek(web.key(called, "7"))
            invalidate(given)
            assert cache.peek(web.key(called, "7")) is None, repr(called)
    assert cache.peek(web.key(43, "7"))


@pytest.mark.parametrize("arguments", [(1,), ("1", 2, 3), (None, "a:b", True), range(30)])
def test_invalidation_is_one_script_whatever_its_arguments(client, cache, monkeypatch, arguments):
    @cache.cached()
    def search(*filters) -> int:
        return 1

    def record(calls, *args):
        verbs.extend(call.verb for call in calls)
        return run_all(calls, *args)

    verbs = []
    run_all = client.port.all
    monkeypatch.setattr(client.port, "all", record)
    search.invalidate(*arguments)
    cache.invalidate(search.key(*arguments))
    assert [verb for verb in verbs if verb != "shards"] == ["invalidate"] * 2
