"""Writes to a cache and to PostgreSQL. Each round checks that its last write has reached SQL."""

import asyncio
import itertools
import os
import pickle
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from time import perf_counter
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm

from benches.clients import Round, RunRound, Stopwatch

PRODUCTS = 200
TTL = 600
Value = dict[str, Any]


class Base(orm.DeclarativeBase):
    """The base of the benchmark's model."""


class Product(Base):
    """The row that each write changes."""

    __tablename__ = "product"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    price: orm.Mapped[int]


def _save(engine: sa.Engine, value: Value) -> None:
    with orm.Session(engine) as session, session.begin():
        session.get_one(Product, value["id"]).price = value["price"]


def _save_many(engine: sa.Engine, values: Iterable[Value]) -> None:
    with engine.begin() as connection:
        connection.execute(sa.text("UPDATE product SET price = :price WHERE id = :id"), [*values])


def _rounds(
    engine: sa.Engine, write: Callable[[Value], object], flush: Callable[[], object] | None
) -> RunRound:
    # The ORM would skip the UPDATE of a price that the other client has already written.
    numbers = itertools.count(os.getpid() % 1000 * 10**6)

    def run(seconds: float) -> Round:
        watch = Stopwatch()
        while not watch.latencies or perf_counter() < watch.started + seconds:
            for number in itertools.islice(numbers, PRODUCTS if flush else 1):
                value = {"id": number % PRODUCTS, "name": "Oak desk", "price": number}
                started = perf_counter()
                write(value)
                watch.latencies.append(perf_counter() - started)
            if flush:
                flush()
        result = watch.stop()
        with orm.Session(engine) as session:
            assert session.get_one(Product, value["id"]).price == value["price"]
        return result

    return partial(asyncio.to_thread, run)


async def fencepost(url: str, database: str, workload: str) -> AsyncIterator[RunRound]:
    from fencepost import Client

    engine = sa.create_engine(database)
    save = partial(_save, engine)
    with Client.from_url(url) as client:
        cache = client.cache("products", ttl=TTL, shards=16 if workload == "behind" else 0)
        if workload == "through":
            yield _rounds(engine, lambda value: cache.write_through(value["id"], value, save), None)
        elif workload == "around":
            yield _rounds(
                engine, lambda value: cache.write_around(value["id"], partial(save, value)), None
            )
        else:
            writer = cache.behind(
                lambda batch: _save_many(engine, (each.value for each in batch)), gate=None
            )
            drain = partial(writer.drain, 30)
            yield _rounds(engine, lambda value: writer.set(value["id"], value), drain)


async def redis_py(url: str, database: str, workload: str) -> AsyncIterator[RunRound]:
    import redis

    engine = sa.create_engine(database)

    def through(value: Value) -> None:
        _save(engine, value)
        client.set(f"product:{value['id']}", pickle.dumps(value), ex=TTL)

    def around(value: Value) -> None:
        _save(engine, value)
        client.delete(f"product:{value['id']}")

    def behind(value: Value) -> None:
        key = f"product:{value['id']}"
        client.pipeline().set(key, pickle.dumps(value)).sadd("dirty", key).execute()

    def flush() -> None:
        _save_many(engine, map(pickle.loads, client.mget(client.spop("dirty", PRODUCTS))))

    with redis.Redis.from_url(url) as client:
        write = {"through": through, "around": around, "behind": behind}[workload]
        yield _rounds(engine, write, flush if write is behind else None)
