"""Reaching a cached function's entries: partial arguments, templates and complete keys."""

import datetime
import enum
import uuid
from decimal import Decimal

import pytest
from sqlalchemy.orm import Session

from fencepost import RefreshRejected, Refused
from fencepost.cache import Loaded
from fencepost.integrations.sqlalchemy import invalidate_on_commit


class Shade(enum.StrEnum):
    RED = "red"


@pytest.fixture
def cache(client):
    return client.cache("app", beta=0)


def test_template_without_fields_may_leave_out_only_sessions(cache):
    @cache.cached("tags")
    def tags(session) -> list[str]:
        return ["a"]

    assert tags(Session()) == cache.peek(tags.key()).value == ["a"]
    with pytest.raises(Refused, match="complete_key=True"):
        tags(7)
    assert cache.cached("all", complete_key=True)(lambda request: 1)(object()) == 1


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


def test_ambiguous_positional_arguments_warn(cache, caplog):
    page = cache.cached("page:{number}")(lambda db, number=1: number)
    assert page.key(2) == "page:1"
    assert "by name" in caplog.text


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


@pytest.mark.parametrize("tag", ["team:{other}", "team:{id.missing}"])
def test_tag_that_cannot_be_filled_in_warns(cache, caplog, tag):
    cache.cached("role:{id}", tags=[tag])(lambda id: 1)(1)
    assert cache.peek("role:1").tags == (tag,)
    assert tag in caplog.text


@pytest.mark.parametrize("id", IDS, ids=repr)
def test_key_filled_in_by_hand_reaches_the_entry_or_warns(cache, caplog, id):
    title = cache.cached("article:{id}:{lang}")(lambda id, lang: 1)
    title.invalidate(id, "en")
    cache.invalidate("unrelated-key")
    title(id, "en")
    assert not caplog.records
    cache.invalidate(f"article:{id}:en")
    assert cache.peek(title.key(id, "en")) is None or "key()" in caplog.text


@pytest.mark.parametrize("id", ["my-post", "17", 17, "é 1", 1.5, None, uuid.UUID(int=7)], ids=repr)
def test_invalidation_of_a_key_filled_in_by_hand_reaches_the_entry(cache, id):
    title = cache.cached("article:{id}:{lang}")(lambda id, lang: 1)
    for _ in range(2):
        title(id, "de-AT")
        title("other", "de-AT")
        cache.invalidate(f"article:{id}:de-AT")
        assert [bool(cache.peek(title.key(each, "de-AT"))) for each in (id, "other")] == [
            False,
            True,
        ]


def test_refresh_of_a_key_filled_in_by_hand_warns(cache, caplog):
    title = cache.cached("article:{id}")(lambda id: 1)
    title.refresh(17)
    assert not caplog.records
    cache.refresh("article:my-post", lambda: 2)
    assert "key()" in caplog.text


def test_write_behind_of_a_key_filled_in_by_hand_warns(client, caplog):
    cache = client.cache("drafts", shards=1, on_down="raise")
    title, writer = (
        cache.cached("article:{id}")(lambda id: 1),
        cache.behind(lambda batch: None, gate=None),
    )
    writer.set(title.key("my-post"), 2)
    assert "key()" not in caplog.text
    writer.set("article:my-post", 3)
    assert "key()" in caplog.text


@pytest.mark.parametrize("prefix", [False, True])
def test_annotations_decide_in_a_process_that_only_invalidates(cache, caplog, prefix):
    @cache.cached("item:{shop}:{code}:{lang}")
    def item(shop: int, code: str, lang: str): ...

    for code, warns in (("tea", False), ("17", True)):
        cache.clear(f"item:1:{code}:") if prefix else cache.invalidate(f"item:1:{code}:en")
        assert ("item.key()" in caplog.text) == warns


@pytest.mark.parametrize("key", ["price:{id}", None])
@pytest.mark.parametrize("complete", [True, False])
def test_closure_that_logs_a_request_id_is_cached_with_a_complete_key(cache, caplog, key, complete):
    logged = []

    def handle(request_id):
        @cache.cached(key, complete_key=complete)
        def price(id: int) -> int:
            logged.append(request_id)
            return 5

        return price(1)

    assert handle("a") == handle("b") == 5
    assert logged == (["a"] if complete else ["a", "b"])
    assert ("complete_key=True" in caplog.text) == bool(key and not complete)


@pytest.mark.parametrize("key", [None, "price:{product}"])
@pytest.mark.parametrize(
    ("called", "given"), [(42, "42"), ("42", 42), (uuid.UUID(int=1), str(uuid.UUID(int=1)))]
)
def test_invalidation_also_reaches_the_annotated_type(cache, key, called, given, caplog):
    @cache.cached(key)
    def price(product: type(called) | None, currency: str = "EUR") -> int:
        return 1

    price(called)
    price.invalidate(product=given)
    assert cache.peek(price.key(called)) is None
    assert not caplog.messages
    assert price.key(given) != price.key(called)
    assert "may miss" in caplog.text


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


def test_key_warns_once_if_only_the_calls_show_another_type(cache, caplog):
    @cache.cached()
    def price(product):
        return 1

    price(42)
    assert cache.peek(price.key("42")) is cache.peek(price.key("43")) is None
    [message] = caplog.messages
    assert "product is str here, but int in its calls" in message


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
        None,
        True,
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


@pytest.mark.parametrize("count", [2, 4, 30])
def test_forms_of_variadic_arguments_are_bounded(cache, caplog, count):
    @cache.cached()
    def total(*ids, **filters) -> int:
        return 1

    texts = [str(number) for number in range(count)]
    total(*texts, shop="7")
    total(*texts, shop=7)
    total.invalidate(*range(count), shop=7)
    assert cache.peek(total.key(*texts, shop="7")) is None
    is_missed = cache.peek(total.key(*texts, shop=7)) is not None
    assert is_missed == ("too many arguments" in caplog.text) == (count == 30)


@pytest.mark.parametrize(
    ("arguments", "commands"),
    [
        ((1,), 3),
        ((1, 2), 4),
        ((1, 2, 3), 8),
        ((1, 20, None, None, False, None, True), 4),
        (range(8), 2),
    ],
)
def test_commands_of_an_invalidation(client, cache, monkeypatch, arguments, commands):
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
    assert verbs.count("invalidate") == commands


@pytest.mark.parametrize("route", ["function", "key", "commit"])
@pytest.mark.parametrize("annotation", [int, int | str, object])
def test_revision_applies_only_to_forms_that_mean_the_same_row(client, route, annotation):
    cache = client.cache("app", on_rejected="raise")

    @cache.cached("user:{id_or_name}")
    def user(id_or_name: annotation):
        return Loaded("row", revision=1)

    user("42")
    if route == "function":
        user.invalidate(42, revision=9)
    elif route == "key":
        cache.invalidate(user.key(42), revision=9)
    else:
        with Session() as session, session.begin():
            invalidate_on_commit(session, cache, user.key(42), revision=9)
    assert cache.peek(user.key("42")) is None
    with pytest.raises(RefreshRejected):
        user("42" if annotation is int else 42)
    if annotation is not int:
        assert user("42") == "row"
