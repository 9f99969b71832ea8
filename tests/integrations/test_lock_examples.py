"""Each example of the manual that uses SQL under a lock, as printed, in two concurrent requests."""

import asyncio
import contextlib
import re
import textwrap
import threading
from typing import Annotated

import httpx
import pytest
import sqlalchemy as sa
from fastapi import BackgroundTasks, Depends, FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase

from fencepost import AsyncClient
from fencepost.sql import guards
from support.examples import ROOT, blocks, example, twice

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
ROUTES = {"row lock": "session: Database):\n    invoice", "both locks": "client.lock("}
on_servers = pytest.mark.parametrize("database_url", ["postgres", "mariadb"], indirect=True)


class Base(DeclarativeBase): ...


class Member(Base):
    __tablename__ = "member"
    id = sa.Column(sa.Integer, primary_key=True)


class Invoice(Base):
    __tablename__ = "invoice"
    id = sa.Column(sa.Integer, primary_key=True)
    paid = sa.Column(sa.Boolean, default=False)


class Payment(Base):
    __tablename__ = "payment"
    id = sa.Column(sa.Integer, primary_key=True)
    invoice_id = sa.Column(sa.Integer)


@pytest.fixture
def engine(database_url):
    engine = sa.create_engine(database_url, poolclass=sa.NullPool)
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Member).values(id=1))
        connection.execute(sa.insert(Invoice).values(id=42))
    return engine


def count(engine, table):
    with engine.connect() as connection:
        return connection.scalar(sa.select(sa.func.count()).select_from(table))


def async_engine(engine, **options):
    driver = "postgresql+psycopg" if engine.dialect.name == "postgresql" else "mysql+aiomysql"
    return create_async_engine(engine.url.set(drivername=driver), poolclass=sa.NullPool, **options)


def test_every_such_example_has_a_test():
    """``django_project/test_locks.py`` runs the one for Django."""
    found = [
        page.name
        for page in PAGES
        for code in blocks(page)
        if ".lock(" in code and re.search(r"\b(session|connection|objects)\b", code)
    ]
    assert found == ["django-guards.md", "fastapi.md", *["locks.md"] * 3, "stored-data.md"]


def test_every_session_of_the_manual_ends_with_its_route():
    code = "".join(block for page in PAGES for block in blocks(page))
    assert {*re.findall(r"Depends\(get_session(.*?)\)", code)} == {', scope="function"'}


async def pay_twice(engine, client, route, model):
    """Return the statuses and the receipts. A dependency of both requests first reads ``model``."""
    both, receipts = asyncio.Barrier(2), []
    names = globals() | {"engine": engine, "client": client, "send_receipt": receipts.append}
    names |= {"Annotated": Annotated, "BackgroundTasks": BackgroundTasks}
    main = example("fastapi.md", "async def get_session")
    exec(re.search(r"async def get_session.*?Database = .*?\n", main, re.DOTALL)[0], names)

    Database = names["Database"]

    async def authorize(session: Database):
        row = await session.get(model, 42 if model is Invoice else 1)
        await both.wait()
        return row

    app = names["app"] = FastAPI(dependencies=[Depends(authorize)])
    exec(route, names)
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://site.test") as browser:
        replies = await asyncio.gather(*(browser.post("/invoices/42/pay") for _ in range(2)))
    return sorted(reply.status_code for reply in replies), receipts


@pytest.fixture
async def lock_client(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:
        yield client


@on_servers
@pytest.mark.parametrize("model", [Member, Invoice])
@pytest.mark.parametrize("locks", ROUTES)
async def test_route_pays_once_after_a_dependency_has_read(engine, lock_client, locks, model):
    route = example("fastapi.md", ROUTES[locks])
    statuses, receipts = await pay_twice(async_engine(engine), lock_client, route, model)
    assert (statuses, count(engine, Payment)) == ([200, 200], 1)
    assert receipts == ([42] if "send_receipt" in route else [])


@pytest.mark.parametrize(
    ("database_url", "model"),
    [("postgres", Invoice), ("mariadb", Member)],
    indirect=["database_url"],
)
async def test_control_route_with_a_plain_read_pays_twice(engine, lock_client, model):
    route = example("fastapi.md", ROUTES["both locks"])
    route = route.replace(", with_for_update=True, populate_existing=True", "")
    sessions = async_engine(engine)
    if engine.dialect.name != "postgresql":
        sa.event.listen(sessions.sync_engine, "connect", snapshot_isolation("OFF"))
    await pay_twice(sessions, lock_client, route, model)
    assert count(engine, Payment) == 2


def snapshot_isolation(value):
    """Return a listener for MariaDB, where the default is ON from 11.6."""
    return lambda connection, _: connection.cursor().execute(
        f"SET innodb_snapshot_isolation = {value}"
    )


@on_servers
@pytest.mark.parametrize(("level", "second"), [("REPEATABLE READ", 500), ("READ COMMITTED", 200)])
async def test_snapshot_isolation_fails_the_second_request(engine, lock_client, level, second):
    sessions = async_engine(engine, isolation_level=level)
    if engine.dialect.name != "postgresql":
        sa.event.listen(sessions.sync_engine, "connect", snapshot_isolation("ON"))
    route = example("fastapi.md", ROUTES["both locks"])
    assert await pay_twice(sessions, lock_client, route, Invoice) == ([200, second], [42])
    assert count(engine, Payment) == 1


@on_servers
@pytest.mark.parametrize("is_locked", [True, False], ids=["printed", "control"])
def test_lock_around_a_transaction_pays_once(engine, client, is_locked):
    code = example("locks.md", "INSERT INTO payment")
    if not is_locked:  # Neither request commits before both have read.
        both = threading.Barrier(2)
        sa.event.listen(engine, "commit", lambda _: both.wait(60))
        code = code.replace('client.lock("invoice:42")', "nullcontext()")
    names = {"engine": engine, "client": client, "text": sa.text}
    twice(lambda: exec(code, names | {"nullcontext": contextlib.nullcontext}))
    assert count(engine, Payment) == (1 if is_locked else 2)


@on_servers
async def test_tasks_of_two_requests_add_their_lines_in_turn(engine, lock_client):
    code = example("locks.md", "async def add_line")
    sessions, seen = async_engine(engine), []
    source = f"async def add_lines(session, lines):\n{textwrap.indent(code, '    ')}"
    names = {"client": lock_client, "asyncio": asyncio}
    exec(source, names)

    async def request():
        async with AsyncSession(sessions) as session:
            await names["add_lines"](session, [Payment(invoice_id=42) for _ in range(3)])
            seen.append(count(engine, Payment))  # The lock is still held.
            await session.commit()

    await asyncio.gather(request(), request())
    assert (seen, count(engine, Payment)) == ([0, 3], 6)


@on_servers
def test_gate_and_key_run_a_step_once(engine, client):
    code = example("locks.md", "pass_gate(connection")
    step = textwrap.dedent(re.search(r"^ +with client.lock.*\n(?: .*\n)+", code, re.MULTILINE)[0])
    guards.create_tables(engine)
    printed = []
    names = vars(guards) | {"engine": engine, "client": client}
    twice(lambda: exec(step, names | {"print": lambda _, first: printed.append(first)}))
    assert printed == [True, False]


@on_servers
def test_gate_is_deleted_with_its_resource(engine, client):
    code = example("stored-data.md", "client.lock(")
    guards.create_tables(engine)
    names = {"engine": engine, "client": client, "guards": guards, "delete": sa.delete}
    twice(lambda: exec(code, names | {"invoices": Invoice.__table__}))
    assert (count(engine, Invoice), count(engine, guards.gates)) == (0, 0)
