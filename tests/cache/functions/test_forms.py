"""An invalidation removes every form of a call, but leaves change records for at most four."""

import datetime
import enum
import itertools
import uuid
from decimal import Decimal
from unittest import mock

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from fencepost._core.aio import clock
from fencepost.cache import Loaded, SourceView
from fencepost.cache.functions import forms, templates
from fencepost.cache.protocol import write
from fencepost.errors import RefreshRejected, Unavailable
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from support.until import until_sync

MIXES = [*itertools.product((42, "42"), (1, "1"), (20, "20"), (False, "False"))]
ID = uuid.UUID(int=7)


class Transaction(SourceView):
    def __init__(self):
        self.began = clock()

    def age(self):
        return clock() - self.began

    def has_written(self):
        return False


def feed(user: int, page: int = 1, size: int = 20, archived: bool = False):
    return "feed"


def unannotated(user, page=1, size=20):
    return "feed"


def nearby(user: int, postcode: str, page: int = 1):
    return "feed"


def priced(language: str, price: Decimal, page: int = 1):
    return "feed"


@pytest.fixture
def cache(open_client):
    return open_client().cache("feeds", retry_invalidations=True, stale=600, remember=3600)


@pytest.fixture
def count_records(open_client, namespace):
    client = open_client()
    return lambda: len(client.command("KEYS", f"*{namespace}:*:m"))


def on_commit(cache, function):
    with Session(sa.create_engine("sqlite://")) as session, session.begin():
        invalidate_on_commit(session, cache, function.key(42))


def after_an_outage(cache, function):
    with mock.patch.object(write, "invalidate", side_effect=Unavailable("down")):
        function.invalidate(42)
        assert all(cache._owes(function.key(*mix)) for mix in MIXES)
    until_sync(lambda: not cache._owed.by_server)


INVALIDATIONS = {
    "function": lambda cache, function: function.invalidate(42),
    "key": lambda cache, function: cache.invalidate(function.key(42)),
    "soft": lambda cache, function: cache.invalidate(function.key(42), hard=False),
    "commit": on_commit,
    "outage": after_an_outage,
}


@pytest.mark.parametrize("key", [None, "feed:{user}:{page}:{size}:{archived}"])
@pytest.mark.parametrize("how", INVALIDATIONS)
def test_all_forms_are_invalidated_with_three_records(cache, count_records, key, how):
    function = cache.cached(key=key)(feed)
    for mix in MIXES:
        function(*mix)
    INVALIDATIONS[how](cache, function)
    entries = [cache.peek(function.key(*mix)) for mix in MIXES]
    assert {entry and entry.status for entry in entries} == {"stale" if how == "soft" else None}
    assert count_records() == 3


def test_control_with_a_record_for_each_form(cache, count_records, monkeypatch):
    monkeypatch.setattr(forms, "_MAX_RECORDS", 32)
    cache.cached()(feed).invalidate(42)
    assert count_records() == len(MIXES)


@pytest.mark.parametrize(
    ("function", "invalidated", "called", "is_stored"),
    [
        (feed, [42], [42], False),
        (feed, [42], ["42"], False),
        (feed, ["42"], [42], False),
        (feed, [42], ["42", "1", "20"], False),
        (feed, [42, "1"], [42, "1"], False),
        (feed, [42, "1"], ["42"], False),
        (feed, ["42", "1", "20", "False"], [42], False),
        (unannotated, [ID], [str(ID)], False),
        (unannotated, [str(ID)], [ID], False),
        (unannotated, ["42", "1"], [42], False),
        (nearby, [42, "10115"], ["42", "10115"], False),
        (nearby, ["42", "10115"], [42, "10115"], False),
        (nearby, [42, 10115], [42, "10115"], False),
        (priced, ["en", 5], ["en", "5"], False),
        (priced, ["en", "5"], ["en", Decimal(5)], False),
        (feed, [42], [42, "1"], False),
        (feed, [43], [42, "1"], True),  # This is the control.
    ],
)
def test_older_transaction_cannot_store_a_likely_form(
    cache, count_records, function, invalidated, called, is_stored
):
    older = Transaction()
    cached = cache.cached(session=lambda *_: older)(function)
    cached.invalidate(*invalidated)
    assert count_records() <= 4
    cached(*called)
    assert (cache.peek(cached.key(*called)) is not None) == is_stored


class Order(enum.StrEnum):
    NEW = "new"


def ordered(user: int, page: int, order: Order):
    return "feed"


def variadic(*ids):
    return "feed"


@pytest.mark.parametrize(
    ("function", "key", "arguments"),
    [
        (feed, None, [42, 1, 20, False]),
        (unannotated, "feed:{size}:{user}:{page}", [42, -1, None]),
        (unannotated, None, [ID, uuid.UUID("f" * 32), datetime.date(2020, 1, 2)]),
        (unannotated, None, [42, 1.5, datetime.time(12)]),
        (nearby, None, [42, 10115, 1]),
        (priced, None, ["en", Decimal(5), 1]),
        (ordered, None, [42, 1, Order.NEW]),
        (variadic, None, [42, 1, 20]),
    ],
)
@pytest.mark.parametrize("protected", [True, False])
def test_older_transaction_stores_no_mix(cache, monkeypatch, function, key, arguments, protected):
    if not protected:
        monkeypatch.setattr(templates, "typed_form", lambda parts: None)
    older = Transaction()
    cached = cache.cached(key=key, session=lambda *_: older)(function)
    cached.invalidate(*arguments)
    mixes = [*itertools.product(*((each, str(each)) for each in arguments))]
    for mix in mixes:
        cached(*mix)
    stored = [mix for mix in mixes if cache.peek(cached.key(*mix))]
    assert bool(stored) != protected, stored


def test_load_of_a_common_form_lists_no_forms(cache, monkeypatch):
    monkeypatch.setattr(templates, "typed_form", mock.Mock(side_effect=AssertionError))
    older = Transaction()
    for function, *arguments in [(feed, 42), (feed, "42"), (nearby, 42, "10115")]:
        assert cache.cached(session=lambda *_: older)(function)(*arguments) == "feed"


def test_records_are_written_before_rare_forms_are_removed(cache):
    with mock.patch.object(write, "invalidation", wraps=write.invalidation) as build:
        cache.cached()(feed).invalidate(42)
    assert [call.kwargs["recorded"] for call in build.mock_calls] == [True] * 3 + [False] * 13


def test_rare_form_that_is_also_named_gets_its_record(cache):
    function = cache.cached()(feed)
    older = Transaction()
    cache.invalidate(function.key(42, "1"), function.key(42))
    assert not cache.entry(function.key(42, "1"), lambda: "old", session=older).published


def test_rare_form_loses_its_lease(open_client):
    cache = open_client().cache("feeds", on_rejected="raise")
    function = open_client().cache("feeds").cached()(feed)
    with pytest.raises(RefreshRejected):
        cache.get(function.key(42, "1"), lambda: function.invalidate(42) or "old")


def test_every_form_keeps_the_revision(cache):
    function = cache.cached()(feed)
    function.invalidate(42, revision=2)
    for mix in MIXES:
        with pytest.raises(RefreshRejected):
            cache.set(function.key(*mix), Loaded("old", revision=1))


def test_closures_invalidate_each_others_rare_forms_without_records(cache, count_records):
    class Source:
        title = "old"

    def decorate(source):
        @cache.cached()
        def title(user: int, page: int = 1, size: int = 20, archived: bool = False):
            return source.title

        return title

    first = decorate(Source())
    second = decorate(Source())
    assert second(42, "1") == "old"
    Source.title = "new"
    first.invalidate(42)
    assert second(42, "1") == "new"
    assert count_records() <= 3 * 3  # A form has a tag, and a key with and without a suffix.
