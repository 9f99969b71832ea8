"""Fencing checks in Redis and SQL reject writes from a stale holder."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import (
    BigInteger,
    Column,
    Engine,
    Integer,
    MetaData,
    String,
    Table,
    create_engine,
    insert,
    select,
    update,
)
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from fencepost._core.keys import gate_of
from fencepost.errors import FenceRefused, Refused, ServerError
from fencepost.lock.fenced import FENCED_SET
from fencepost.sql.guards import (
    create_tables,
    create_tables_async,
    fence_guard,
    fence_values,
    forget_done,
    keep_result,
    once,
    pass_gate,
)
from fencepost.sql.transactions import transact
from support.adapters.lock import LockAdapter, each_api, renewed
from support.require import require
from support.servers.valkey import ServerProcess, find_binary

OpenAdapter = Callable[..., LockAdapter]


@dataclass(frozen=True)
class Actor:
    """A fencing token and the id of its holder."""

    fence: int
    token: str = "me"


@pytest.fixture
def doc(namespace: str) -> str:
    return f"{namespace}:doc"


# Fencing in Redis


@each_api
async def test_paused_holder_is_refused_at_the_resource(
    api: LockAdapter, rival: LockAdapter, doc: str
) -> None:
    """The process pauses between ``check()`` and the write."""
    paused = await api.call(api.lock(ttl=600).acquire)
    paused.check()
    await rival.lock().force_release()  # The holder does not know that it lost the lock.
    async with rival.lock() as newer:
        await rival.client.fenced_set(doc, "new", newer)
        assert not paused.lost
        with pytest.raises(FenceRefused) as caught:
            await api.call(api.client.fenced_set, doc, "old", paused)
        assert caught.value.fence == newer.fence
        assert await rival.command("GET", doc) == b"new"
        # The newest holder can write repeatedly.
        await rival.client.fenced_set(doc, "newer", newer)
    assert await rival.command("GET", doc) == b"newer"


async def test_control_paused_holder_overwrites_without_fencing(
    rival: LockAdapter, doc: str
) -> None:
    paused = await rival.lock(ttl=600).acquire()
    paused.check()
    await rival.lock().force_release()
    async with rival.lock():
        await rival.command("SET", doc, "new")
        await rival.command("SET", doc, "old")
    assert await rival.command("GET", doc) == b"old"


@each_api
async def test_fenced_set_applies_ttl_and_remember(api: LockAdapter, doc: str) -> None:
    async def put(**more: Any) -> None:
        await api.call(api.client.fenced_set, doc, "v", Actor(7), **more)

    await put()
    gate = gate_of(doc)
    assert [await api.command("PTTL", key) for key in (doc, gate)] == [-1, -1]
    await put(ttl=60)
    assert 50_000 < await api.command("PTTL", doc) <= 60_000
    assert await api.command("PTTL", gate) == -1
    await put(ttl=60, remember=600)
    assert 500_000 < await api.command("PTTL", gate) <= 600_000
    await put()
    assert [await api.command("PTTL", key) for key in (doc, gate)] == [-1, -1]
    for bad in ({"ttl": 0}, {"ttl": -1}, {"remember": 0.0004}, {"ttl": 60, "remember": 6}):
        with pytest.raises(Refused):
            await put(**bad)


@each_api
async def test_equal_fence_from_another_holder_is_refused(api: LockAdapter, doc: str) -> None:
    """A server that restarts empty with its clock behind can issue a token twice."""
    await api.call(api.client.fenced_set, doc, "first", Actor(7, "a"))
    with pytest.raises(FenceRefused) as caught:
        await api.call(api.client.fenced_set, doc, "second", Actor(7, "b"))
    assert await api.command("GET", doc) == b"first"
    lease = await api.call(api.lock().acquire, floor=caught.value.fence + 1)
    await api.call(api.client.fenced_set, doc, "third", lease)
    assert await api.command("GET", doc) == b"third"
    await api.call(lease.release)


async def test_control_equal_fences_without_holder_check(rival: LockAdapter, doc: str) -> None:
    text = FENCED_SET.plain
    guard = " or (last == offered and stored[2] ~= token)"
    assert text.count(guard) == 1
    script = FENCED_SET.with_text(text.replace(guard, ""))
    for token in ("a", "b"):
        await rival.client.port.run(script((gate_of(doc), doc), (7, token, 0, token, 0)))
    assert await rival.command("GET", doc) == b"b"  # The real script rejects this write.


@each_api
async def test_fenced_script_rejects_older_holders(api: LockAdapter, doc: str) -> None:
    add = api.client.fenced_script(
        "local n = redis.call('INCRBY', KEYS[1], ARGV[1])\nreturn {n, #KEYS, #ARGV}"
    )

    async def run(actor: Actor, by: Any) -> Any:
        return await api.call(add.run, actor, [doc], [by])

    assert await run(Actor(7), 2) == [2, 1, 1]
    assert await run(Actor(8, "b"), 3) == [5, 1, 1]
    with pytest.raises(FenceRefused) as caught:
        await run(Actor(7), 2)
    assert caught.value.fence == 8
    assert await api.command("GET", doc) == b"5"
    with pytest.raises(ServerError, match="not an integer"):
        await run(Actor(9, "c"), "x")
    with pytest.raises(FenceRefused):  # The failed script had already recorded its token.
        await run(Actor(8, "b"), 1)
    other = await api.call(add.run, Actor(1), [doc], [1], gate=f"{{{doc}}}:mine")
    assert other == [6, 1, 1]


@pytest.mark.parametrize("text", ["", "  \n", "#!lua name=x\nreturn 1"])
def test_invalid_script_is_rejected(client, text: str) -> None:
    with pytest.raises(Refused):
        client.fenced_script(text)


def test_script_without_keys_requires_gate(client) -> None:
    with pytest.raises(Refused, match="gate="):
        client.fenced_script("return 1").run(Actor(1), [])


@pytest.mark.parametrize(
    ("key", "gate"),
    [
        ("doc", "{doc}:fence"),
        ("a:b", "{a:b}:fence"),
        ("{user}:doc", "{user}:doc:fence"),
        ("x{user}y", "x{user}y:fence"),
        ("a{b", "{a{b}:fence"),
        ("ä", "{ä}:fence"),
    ],
)
async def test_fence_key_shares_the_slot_of_its_value(key: str, gate: str) -> None:
    assert gate_of(key) == gate
    assert _slot(key) == _slot(gate)


def _slot(key: str) -> str:
    """Return the part of a key that a cluster hashes."""
    start = key.find("{")
    end = key.find("}", start + 1) if start >= 0 else -1
    return key[start + 1 : end] if end > start + 1 else key


@pytest.mark.parametrize("key", ["", "a}b", "{}", "{}a"])
def test_key_without_a_usable_hash_tag_is_rejected(key: str) -> None:
    with pytest.raises(Refused):
        gate_of(key)


async def test_second_holder_after_an_empty_restart(
    namespace: str, open_adapter: OpenAdapter
) -> None:
    """Two holders overlap until the next renewal, and fencing rejects the older one."""
    require("valkey", find_binary("valkey") is not None)
    engine = create_engine("sqlite://")
    create_tables(engine)
    with ServerProcess("valkey") as server:
        api = open_adapter("async", server.url)
        first = await api.lock(ttl=600).acquire()
        server.restart(empty=True)
        second = await api.lock(wait=60).acquire()
        assert not first.lost
        assert not second.lost  # Both holders consider their lease valid.
        with engine.begin() as connection:
            pass_gate(connection, "x", second)
        with engine.begin() as connection, pytest.raises(FenceRefused):
            pass_gate(connection, "x", first)
        await renewed(first)
        assert first.lost
        await second.release()
        await api.close()
    engine.dispose()


# Fencing in SQL

tables = MetaData()
invoices = Table(
    "invoices",
    tables,
    Column("id", Integer, primary_key=True),
    Column("state", String(20), nullable=False),
    Column("fence", BigInteger),
    Column("token", String(64)),
)


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = create_engine(database_url)
    tables.create_all(engine)
    create_tables(engine)
    with engine.begin() as connection:
        connection.execute(insert(invoices).values(id=42, state="new"))
    yield engine
    engine.dispose()


def state_of(engine: Engine) -> Any:
    with engine.connect() as connection:
        return connection.execute(select(invoices.c.state)).scalar_one()


@pytest.mark.parametrize("with_token", [False, True], ids=["fence", "fence and token"])
def test_fence_guard_rejects_older_holders(engine: Engine, with_token: bool) -> None:
    token = invoices.c.token if with_token else None

    def write(actor: Actor, state: str) -> int:
        with engine.begin() as connection:
            return connection.execute(
                update(invoices)
                .where(invoices.c.id == 42, fence_guard(invoices.c.fence, actor, token))
                .values({invoices.c.state: state, **fence_values(invoices.c.fence, actor, token)})
            ).rowcount

    assert write(Actor(7, "a"), "a") == 1  # The row has no token yet.
    assert write(Actor(9, "b"), "b") == 1
    assert write(Actor(7, "a"), "a again") == 0
    assert write(Actor(9, "b"), "b again") == 1
    assert state_of(engine) == "b again"
    assert write(Actor(9, "c"), "c") == (0 if with_token else 1)


def test_pass_gate_rejects_older_holders(engine: Engine) -> None:
    def act(actor: Actor, state: str) -> None:
        with engine.begin() as connection:
            pass_gate(connection, "invoices", actor)
            connection.execute(update(invoices).values(state=state))

    act(Actor(7, "a"), "a")
    act(Actor(7, "a"), "a again")
    act(Actor(9, "b"), "b")
    for late in (Actor(7, "a"), Actor(9, "c")):
        with pytest.raises(FenceRefused) as caught:
            act(late, "late")
        assert caught.value.fence == 9
    assert state_of(engine) == "b"
    with engine.begin() as connection:
        pass_gate(connection, "another scope", Actor(1))
        for bad in ("", "x" * 256, None):
            with pytest.raises(Refused):
                pass_gate(connection, bad, Actor(1))  # type: ignore[arg-type]


def test_rollback_undoes_pass_gate(engine: Engine) -> None:
    def fails() -> None:
        with engine.begin() as connection:
            pass_gate(connection, "x", Actor(9))
            raise KeyError("mine")

    with pytest.raises(KeyError):
        fails()
    with engine.begin() as connection:
        pass_gate(connection, "x", Actor(7, "a"))


def test_once_returns_the_stored_result(engine: Engine) -> None:
    def charge() -> Any:
        with engine.begin() as connection:
            claimed = once(connection, "charge:42")
            if not claimed.first:
                return claimed.result
            connection.execute(update(invoices).values(state=invoices.c.state + "+"))
            keep_result(connection, "charge:42", "receipt 1")
            return "charged"

    assert [charge() for _ in range(3)] == ["charged", "receipt 1", "receipt 1"]
    assert state_of(engine) == "new+"
    with engine.begin() as connection:
        for hours in (0, 12, -12):  # One hour ago, in several time zones.
            zone = timezone(timedelta(hours=hours))
            assert forget_done(connection, datetime.now(zone) - timedelta(hours=1)) == 0
        with pytest.raises(Refused, match="zone"):
            forget_done(connection, datetime.now())
        assert forget_done(connection, datetime.now(UTC) + timedelta(days=1)) == 1
    assert charge() == "charged"
    with engine.begin() as connection:
        with pytest.raises(Refused):
            once(connection, "")
        with pytest.raises(Refused, match="once"):
            keep_result(connection, "charge:43", "receipt 2")


def test_guards_accept_an_orm_session(engine: Engine) -> None:
    with Session(engine) as session, session.begin():
        pass_gate(session, "x", Actor(9))
        assert once(session, "k").first
        keep_result(session, "k", "receipt 1")
    with engine.begin() as connection, pytest.raises(FenceRefused):
        pass_gate(connection, "x", Actor(7))
    with Session(engine) as session, session.begin():
        assert once(session, "k").result == "receipt 1"
        assert forget_done(session, datetime.now(UTC) + timedelta(days=1)) == 1


def test_rollback_undoes_once(engine: Engine) -> None:
    def fails() -> None:
        with engine.begin() as connection:
            assert once(connection, "k").first
            raise KeyError("mine")

    for _ in range(2):
        with pytest.raises(KeyError):
            fails()


def test_concurrent_once_has_one_winner(engine: Engine) -> None:
    firsts: list[bool] = []
    gate = threading.Barrier(6)

    def worker() -> None:
        gate.wait(30)

        def work(connection: Any) -> bool:
            first = once(connection, "k").first
            if first:
                connection.execute(update(invoices).values(state=invoices.c.state + "+"))
            return first

        firsts.append(transact(engine, work, write=True))

    threads = [threading.Thread(target=worker) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(firsts) == [False] * 5 + [True]
    assert state_of(engine) == "new+"


def test_concurrent_holders_commit_in_fence_order(engine: Engine) -> None:
    passed: list[int] = []
    gate = threading.Barrier(6)

    def worker(fence: int) -> None:
        gate.wait(30)

        def work(connection: Any) -> None:
            pass_gate(connection, "x", Actor(fence, f"t{fence}"))
            passed.append(fence)
            connection.execute(update(invoices).values(state=str(fence)))

        try:
            transact(engine, work, write=True)
        except FenceRefused:
            return

    threads = [threading.Thread(target=worker, args=(fence,)) for fence in range(1, 7)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert passed == sorted(passed)
    assert passed[-1] == 6
    assert state_of(engine) == "6"


async def test_tables_on_an_async_engine(tmp_path: Path) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'db'}")
    async with AsyncSession(engine) as session, session.begin():
        with pytest.raises(Refused, match="create_tables"):
            await session.run_sync(pass_gate, "x", Actor(7))
        with pytest.raises(Refused, match="run_sync"):
            pass_gate(session, "x", Actor(7))  # type: ignore[arg-type]
    await create_tables_async(engine)
    async with engine.begin() as connection:
        await connection.run_sync(pass_gate, "x", Actor(7))
        assert (await connection.run_sync(once, "k")).first
    await engine.dispose()
