"""A transactional outbox: a job that is sent if the application's transaction commits, and only then.

    from fencepost.jobs import outbox

    with Session(engine) as session, session.begin():
        session.add(order)
        outbox.add(session, welcome, 7)                      # or welcome.after(hours=24)

    await outbox.AsyncRelay(client, engine).run()            # beside the workers, as many as you like

With an async session: ``await session.run_sync(outbox.add, welcome, 7)``. The job's row stands in the
application's own database, so it is there with the order or not at all; a relay carries it over, once
(``fencepost.jobs.relay`` says why). ``once`` is the other end: an effect in SQL that a job has once,
though its worker was lost and the job ran again.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, ParamSpec

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    Connection,
    Engine,
    Integer,
    LargeBinary,
    MetaData,
    String,
    Table,
    Text,
    delete,
    func,
    insert,
    select,
)
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.functions import FunctionElement

from fencepost._core.aio import run_to_completion
from fencepost._core.keys import shorten, unescape
from fencepost._core.port import run_sync
from fencepost.errors import (
    ClientClosed,
    FencepostError,
    LeaseLost,
    LockTimeout,
    OutcomeUnknown,
    Overloaded,
    Refused,
    Unavailable,
)
from fencepost.jobs.protocol import ms
from fencepost.jobs.relay import Row, relay
from fencepost.jobs.task import Task, Timing
from fencepost.sql import guards, transactions
from fencepost.sql.transactions import transact, transact_async

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine
    from sqlalchemy.orm import Session

    from fencepost.client import AsyncClient, Client
    from fencepost.jobs.job import Job

P = ParamSpec("P")
log = logging.getLogger("fencepost.jobs")
_PASSING: Final = (Unavailable, OutcomeUnknown, Overloaded)
_LOCK: Final = {"ttl": 5.0, "wait": 2.0}

metadata: Final = MetaData()

outbox: Final = Table(
    "fencepost_outbox",
    metadata,
    Column("number", BigInteger().with_variant(Integer, "sqlite"), primary_key=True),
    Column("id", String(255), nullable=False),
    Column("namespace", Text, nullable=False),
    Column("queue", String(255), nullable=False),
    Column("task", String(255), nullable=False),  # for people
    Column("due", String(40), nullable=False),  # and for how long its id is remembered, if it is
    Column("moves", Boolean, nullable=False),
    Column("record", LargeBinary, nullable=False),
    Column("at_ms", BigInteger, nullable=False),  # when it was written, by the database's clock
)


class _now_ms(FunctionElement[int]):  # it is written like a function of SQL
    """Milliseconds since 1970 by the database's clock."""

    type = BigInteger()
    inherit_cache = True


@compiles(_now_ms, "sqlite")
def _of_sqlite(*_: Any, **__: Any) -> str:
    return "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)"


@compiles(_now_ms, "postgresql")
def _of_postgres(*_: Any, **__: Any) -> str:
    return "CAST(EXTRACT(EPOCH FROM clock_timestamp()) * 1000 AS BIGINT)"


def create_tables(engine: Engine) -> None:
    """Create the tables of the outbox and of ``once`` where they are missing."""
    transactions.create_tables(engine, metadata)
    guards.create_tables(engine)


async def create_tables_async(engine: AsyncEngine) -> None:
    """The same on an async engine."""
    await transactions.create_tables_async(engine, metadata)
    await guards.create_tables_async(engine)


def add(
    where: Session | Connection,
    task: Task[P, Any] | Timing[P, Any],
    *args: P.args,
    **kwargs: P.kwargs,
) -> str:
    """Have a job sent if this transaction commits.

    Args:
        where: The session or connection whose transaction it is.
        task: What is to run; or ``task.after(…)``, ``task.at(…)``, ``task.named(…)``.
        *args: Its arguments.
        **kwargs: Likewise.

    Returns:
        The job's id, for ``jobs.handle(id)``. That knows it once a relay has carried the job over: until
        then there is nothing to cancel or to move, and ``result(wait=…)`` waits for it.

    Raises:
        Refused: The arguments can't be stored, ``task`` is none, or there is no transaction: an
            AUTOCOMMIT engine, or an async session without ``run_sync``.
    """
    if not isinstance(task, Task | Timing):
        raise Refused(f"outbox.add takes a task or task.after(…), got {task!r}")
    message = task.message(*args, **kwargs)
    new = message.new
    queue = message.task.queue
    row = {
        "id": new.id,
        # Not that of whoever carries it: applications with a namespace each may share a database.
        "namespace": queue._client.namespace,  # noqa: SLF001  # its parts share it
        "queue": queue.name,
        "task": message.task.name,
        "due": f"{new.when} {ms(new.remember)}" if new.remember else new.when,
        "moves": new.moves,
        "record": new.record,
        "at_ms": _now_ms(),
    }
    guards.execute(guards.connection_of(where, outbox), insert(outbox).values(row))
    return unescape(new.id)


def backlog(where: Session | Connection) -> tuple[int, float]:
    """How many jobs wait to be carried over, and for how many seconds the oldest has waited."""
    count, oldest = where.execute(
        select(func.count(), func.max(_now_ms() - outbox.c.at_ms)).select_from(outbox)
    ).one()
    return count, max(float(oldest or 0), 0.0) / 1000


def once(job: Job, where: Session | Connection) -> guards.Once:
    """Claim a job's effect in the caller's transaction: it is had once, however often the job runs.

    Args:
        job: As ``this_job()`` tells it; its id is the key, so jobs that are sent under one id
            (``task.named``) have one effect between them.
        where: The session or connection whose transaction has the effect.

    Returns:
        ``first``: have the effect, in this transaction. Else it was had; ``result`` is what was left.
    """
    return guards.once(where, _key(job))


def keep_result(job: Job, where: Session | Connection, result: str) -> None:
    """Leave a result for the same job when it runs again, in the transaction that had the effect."""
    guards.keep_result(where, _key(job), result)


def _key(job: Job) -> str:
    key = f"job:{job.queue}:{job.id}"
    return key if len(key) <= 255 else shorten(key)


# -- the rows


def _read(connection: Connection, most: int) -> list[Row]:
    one = outbox.c
    columns = (one.number, one.id, one.namespace, one.queue, one.due, one.moves, one.record)
    query = select(*columns, one.at_ms, _now_ms() - one.at_ms).order_by(one.number).limit(most)
    return [Row(*row) for row in connection.execute(query)]


def _delete(connection: Connection, numbers: Sequence[int]) -> None:
    connection.execute(delete(outbox).where(outbox.c.number.in_(numbers)))


class _Store:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def read(self, most: int) -> list[Row]:
        return transact(self._engine, lambda one: _read(one, most), write=False)

    def delete(self, numbers: Sequence[int]) -> None:
        transact(self._engine, lambda one: _delete(one, numbers), write=True)


class _AsyncStore:
    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine

    async def read(self, most: int) -> list[Row]:
        return await transact_async(self._engine, lambda one: _read(one, most), write=False)

    async def delete(self, numbers: Sequence[int]) -> None:
        await transact_async(self._engine, lambda one: _delete(one, numbers), write=True)


class _ThreadStore:
    """The rows, read in threads; who is cancelled leaves no transaction behind that still runs."""

    def __init__(self, engine: Engine) -> None:
        self._store = _Store(engine)

    async def read(self, most: int) -> list[Row]:
        found: list[Row] = await run_to_completion(self._store.read, most)
        return found

    async def delete(self, numbers: Sequence[int]) -> None:
        await run_to_completion(self._store.delete, numbers)


# -- relays


def _named(engine: Engine | AsyncEngine) -> str:
    """What a database is called, whoever connects to it how; another one may have the name elsewhere."""
    url = engine.url.set(drivername=engine.dialect.name, username=None, password=None)
    schemas = engine.get_execution_options().get("schema_translate_map")
    return hashlib.sha256(f"{url} {schemas}".encode()).hexdigest()[:16]


class _Relay:
    def __init__(self, client: Any, engine: Engine | AsyncEngine, every: float, batch: int) -> None:
        if not 0.01 <= every <= 3600:
            raise Refused(f"every is in seconds, 0.01 to 3600, got {every!r}")
        if type(batch) is not int or not 1 <= batch <= 1000:
            raise Refused(f"batch is a whole number, 1 to 1000, got {batch!r}")
        self._client = client
        self._lock_name = f"fencepost:outbox:{_named(engine)}"
        self._every = every
        self._batch = batch
        self._stopping = False
        self.carried = 0
        """How many rows it has carried over."""

    def _tell(self, error: FencepostError) -> None:
        # No try helps, and a thread of it would keep its process from ending.
        self._stopping = self._stopping or isinstance(error, ClientClosed)
        log.warning("the outbox waits%s: %s", " for another relay" * self._stopping, error)

    def _lock(self) -> Any:
        # So that one of many does the work. Nothing rests on it, so whoever waits in vain looks all the
        # same: what holds it may be the relay of another database, which has the same URL elsewhere.
        return self._client.lock(self._lock_name, **_LOCK)


class AsyncRelay(_Relay):
    """Carries jobs from an outbox into their queues.

    Args:
        client: Of the server that the queues are on.
        engine: Of the database that the outbox is in; a sync one is used in threads.
        every: Seconds between two looks at an outbox that was empty.
        batch: How many rows are carried over at once, 1 to 1000.

    Raises:
        Refused: A value that can't work.
    """

    def __init__(
        self,
        client: AsyncClient,
        engine: AsyncEngine | Engine,
        *,
        every: float = 0.5,
        batch: int = 100,
    ) -> None:
        super().__init__(client, engine, every, batch)
        self._store = _ThreadStore(engine) if isinstance(engine, Engine) else _AsyncStore(engine)
        self._rung = asyncio.Event()

    async def once(self) -> int:
        """Carry over the oldest rows, a batch; how many it were.

        Raises:
            Unavailable: The database or the server could not be reached; nothing is lost.
            OutcomeUnknown: Likewise: do it again.
        """
        count = await relay(self._client.port, self._store, self._batch)
        self.carried += count
        return count

    async def run(self) -> None:
        """Carry rows over until ``stop``, or until its client is closed; of several relays one works, the
        others stand by."""
        while not self._stopping:
            try:
                try:
                    async with self._lock():
                        await self._work()
                except LockTimeout:
                    await self.once()
            except LeaseLost:
                continue
            except _PASSING as error:
                await self._failed(error)

    async def _work(self) -> None:
        while not self._stopping:
            try:
                full = await self.once() == self._batch
            except _PASSING as error:
                await self._failed(error)
                continue
            if not full:
                await self._pause()

    async def _pause(self) -> None:
        try:
            async with asyncio.timeout(self._every):
                await self._rung.wait()
        except TimeoutError:
            return
        self._rung.clear()

    async def _failed(self, error: FencepostError) -> None:
        self._tell(error)
        await self._pause()

    def ring(self) -> None:
        """Look at once: something was committed."""
        self._rung.set()

    def stop(self) -> None:
        """Let ``run`` return."""
        self._stopping = True
        self._rung.set()


class Relay(_Relay):
    """Carries jobs from an outbox into their queues; see ``AsyncRelay``."""

    def __init__(
        self, client: Client, engine: Engine, *, every: float = 0.5, batch: int = 100
    ) -> None:
        super().__init__(client, engine, every, batch)
        self._store = _Store(engine)
        self._rung = threading.Event()

    def once(self) -> int:
        count = run_sync(relay(self._client.port, self._store, self._batch))
        self.carried += count
        return count

    def run(self) -> None:
        while not self._stopping:
            try:
                try:
                    with self._lock() as lease:
                        self._work(lease)
                except LockTimeout:
                    self.once()
            except LeaseLost:
                continue
            except _PASSING as error:
                self._failed(error)

    def _work(self, lease: Any) -> None:
        while not (self._stopping or lease.lost):
            try:
                full = self.once() == self._batch
            except _PASSING as error:
                self._failed(error)
                continue
            if not full:
                self._pause()

    def _pause(self) -> None:
        if self._rung.wait(self._every):
            self._rung.clear()

    def _failed(self, error: FencepostError) -> None:
        self._tell(error)
        self._pause()

    def ring(self) -> None:
        self._rung.set()

    def stop(self) -> None:
        self._stopping = True
        self._rung.set()
