"""A value that is written to a function's key reaches only the calls that it was meant for."""

import uuid
from dataclasses import dataclass
from typing import Literal, NewType

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from fencepost import RefreshRejected, Refused
from fencepost.cache import Codec, Loaded


@dataclass
class Public:
    name: str


@dataclass
class Account(Public):
    password_hash: str = "example-hash"


WRITES = {
    "set": lambda cache, key, value: cache.set(key, value).published,
    "set_many": lambda cache, key, value: cache.set_many({key: value, "other": Public("Bob")}),
    "refresh": lambda cache, key, value: cache.refresh(key, lambda: value).published,
    "write_through": lambda cache, key, value: cache.write_through(key, value, id).published,
}


@pytest.fixture
def cache(client):
    return client.cache("app", beta=0, intent=600)


def profile(id: int) -> Public:
    return Public("loaded")


@pytest.mark.parametrize("options", [{}, {"type": Public}], ids=["untyped", "typed"])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_value_of_an_undeclared_class_only_removes_the_entry(client, write, options):
    cache = client.cache("app", beta=0, intent=600, **options)
    read = cache.cached("user:{id}")(profile)
    write(cache, read.key(1), Public("written"))
    assert read(1) == Public("written")
    assert not write(cache, "user:1", Account("hidden"))
    assert cache.peek("user:1") is None
    assert read(1) == Public("loaded")


def test_control_readers_get_the_hash_without_the_check(cache, monkeypatch):
    monkeypatch.setattr(Codec, "may_stand_in", lambda self, value: True)
    read = cache.cached()(lambda id: Public("loaded"))
    cache.set(read.key(1), Account("hidden"))
    assert "example-hash" in repr(read(1))


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_removal_keeps_the_revision_of_the_write(cache, write):
    read = cache.cached("user:{id}")(profile)
    if write is not WRITES["refresh"]:
        write(cache, read.key(1), Loaded(Account("hidden"), revision=9))
        with pytest.raises(RefreshRejected):
            cache.set(read.key(1), Loaded(Public("old"), revision=8))


def test_write_behind_refuses_what_it_cannot_give_to_readers(client):
    cache, saved = client.cache("app", type=Public, shards=1, on_down="raise"), []
    read, plain = cache.cached("user:{id}")(profile), cache.cached("plain:{id}")(lambda id: 1)
    writer = cache.behind(saved.extend, gate=None)
    for key, value in ((read.key(1), Account("hidden")), (plain.key("7"), 2)):
        with pytest.raises(Refused, match="annotate each parameter"):
            writer.set(key, value)
    writer.set(read.key("1"), Public("written"))
    assert read(1) == read("1") == Public("written")
    writer.drain()
    assert (len(saved), read(1)) == (1, Public("written"))


def test_digits_without_an_annotation_only_remove_the_entry(cache):
    show = cache.cached("show:{value}")(lambda value: repr(value))
    show(7)
    assert not cache.set(show.key("7"), "written").published
    assert (cache.peek("show:7"), show(7), show("7")) == (None, "7", "'7'")


@pytest.mark.parametrize(
    ("written", "other"),
    [(7, "7"), ([1], ["1"]), ("1.5", 1.5), (uuid.UUID(int=1), str(uuid.UUID(int=1)))],
)
def test_write_reaches_only_the_call_that_key_was_given(cache, written, other):
    show = cache.cached("show:{value}")(lambda value: repr(value))
    cache.set(show.key(written), "written")
    assert (show(other), show(written)) == (repr(other), "written")
    key = show.key(other)
    assert show.key(written) == key
    cache.set(key, "of either")
    assert (show(other), show(written)) == (repr(other), repr(written))


def test_write_reaches_only_the_database_and_the_closure_that_key_was_given(cache):
    acme, globex = (Session(sa.create_engine(f"sqlite:///{name}.db")) for name in ("a", "b"))
    sales = cache.cached("sales:{year}")(lambda db, year: "loaded")
    cache.set(sales.key(acme, 1), "written")
    cache.set(sales.key(year=2), "for none")
    assert [sales(acme, 1), sales(globex, 1), sales(globex, 2)] == ["written", "loaded", "loaded"]

    def closure(tenant):
        return cache.cached()(lambda: tenant)

    cache.set(closure("a").key(), "written")
    assert [closure("b")(), closure("a")()] == ["b", "written"]


@pytest.mark.parametrize("form", ["key", "by hand", "session=", "complete"])
def test_write_through_reaches_only_the_database_that_it_saved_to(
    cache, open_client, tmp_path, form
):
    engines = [sa.create_engine(f"sqlite:///{tmp_path}/{n}", poolclass=sa.NullPool) for n in "ab"]
    acme, globex = map(Session, engines)
    session = (lambda db, year: db[0]) if form == "session=" else None
    sales = cache.cached("sales:{year}", session=session, complete_key=form == "complete")(
        lambda db, year: "loaded"
    )

    def save(value):
        with engines[0].begin() as connection:
            connection.exec_driver_sql("CREATE TABLE sales (year INT)")

    if form == "key":
        assert cache.write_through(sales.key(year=1), "written", save).published
    else:
        assert open_client().cache("app").write_through("sales:1", "written", save).published
    with acme, globex:
        results = [sales([each], 1) for each in (globex, acme) * 2]
    assert results == ["written" if form == "complete" else "loaded", "written"] * 2


@pytest.mark.parametrize("hint", [NewType("Zip", str), Literal["7", "8"]])
def test_parameter_with_another_spelling_of_one_type_gets_a_written_value(cache, hint):
    def city(code):
        return "loaded"

    city.__annotations__["code"] = hint
    cached = cache.cached("city:{code}")(city)
    cache.set(cached.key("7"), "written")
    assert cached("7") == "written"


def test_write_from_a_process_without_the_function_is_a_hit(cache, open_client):
    read = cache.cached("count:{id}")(lambda id: 0)
    open_client().cache("app").set("count:1", 5)
    assert read(1) == 5


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_write_to_a_key_filled_in_by_hand_leaves_no_older_result(cache, write):
    titles = iter(["old", "new"])
    title = cache.cached("page:{path}")(lambda path: next(titles))
    title("news:local")
    write(cache, "page:news:local", "new")
    assert title("news:local") == "new"
